//! Completes the successor of a staged rotation and switches to it, while writers wait.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use super::{
    file::StagedFile,
    replay::{Replay, ReplayedGroup},
};
use crate::{
    batch::groups::GroupNumber,
    core::{
        Writer,
        registry::{GroupVersions, prefetched},
    },
    error::Result,
    fs::{SyncPoint, lock_unpoisoned as lock},
    maintenance::index_files::UnfinishedRotation,
    metrics,
    read::published::PublishedLog,
    stream::stall::IoSlot,
    write::rotation::{Rotation, Rotator, Shorten, create::SegmentFactory},
};

/// Switches to the successor, unless the rotation has to be cancelled.
pub(super) fn commit(rotation: &Rotation, file: StagedFile, mut replay: Replay) -> Result<()> {
    let mut rotator = rotation.rotator();
    let started = Instant::now();
    let segment = rotator.active().id();
    let Some(replaced) = rotator.commit_staged(file, &mut replay)? else { return Ok(()) };
    drop(rotator);
    metrics::rotated(started.elapsed());
    rotation.stager.step_ended.notify_all();
    let mut versions = replay.lifetimes;
    versions.reserve_exact(replaced.len());
    for (_, version) in prefetched(replaced) {
        versions.push(version.index.lifetime());
    }
    // Without this, a busy worker would let the tails accumulate.
    rotation.release_staged_tails();
    lock(&rotation.stager.tail_readers).push((segment, versions));
    Ok(())
}

impl Rotator<'_> {
    /// Returns the replaced versions, or `None` if the rotation has to be cancelled.
    fn commit_staged(
        &mut self,
        mut file: StagedFile,
        replay: &mut Replay,
    ) -> Result<Option<GroupVersions>> {
        let core = self.core;
        let old = Arc::clone(self.active());
        let sealed_at = file.sealed_at;
        if self.writer.live_tail().is_some()
            && self.writer.stream.offsets().stable_end() < sealed_at.end
        {
            // DURABILITY: the successor's header will record that the data before the sealed length
            // is durable. The tail becomes durable with the successor.
            self.sync(SyncPoint::Seal)?;
        }
        let _io = core.read_shared.pending_io.begin(IoSlot::Writer);
        if self.is_detached() {
            return Ok(None);
        }
        let Some(tail) = self.writer.live_tail() else { return Ok(None) };
        file.tail.extend(tail.take(0));
        file.copy_tail(replay, usize::MAX);

        let Writer { stream, groups, .. } = &*self.writer;
        let successor = Arc::clone(&replay.successor);
        let last_seq = file.new.seq();
        let oldest = replay.oldest;
        self.check_successor(last_seq, oldest)?;
        // DURABILITY: this marker proves the whole tail durable, once the file is synced below.
        let marker = groups.encode_marker(self.format, last_seq, oldest, &[]);
        let last_batch = file.last_batch;
        let (blank, built) = file.finish(&*core.fs, marker, stream.segment_len())?;
        stream.ensure(built.header == successor.header, || {
            format!("the header of the staged segment {} has changed", successor.id())
        })?;
        successor.raise_preallocated_len(built.preallocated_len);

        self.writer.staged_tail = None;
        self.writer.space.file_pool.staged.end();
        SegmentFactory::of(core).install(&blank, successor.id(), Some(&mut self.writer))?;

        let batches = std::mem::take(&mut replay.batches);
        core.read_shared.recent().rotate_past(successor.id(), last_batch, batches);
        self.writer.stream.switch_segment(sealed_at, successor, built.end);
        let replaced = self.publish_replayed(std::mem::take(&mut replay.groups))?;
        let has_garbage = last_seq > sealed_at.seq && self.writer.retention.awaits_rotation();
        let versions = std::mem::take(&mut replay.sealed);
        self.record_switch(UnfinishedRotation { sealed: Some(old), versions }, oldest);
        if has_garbage {
            // State does not release what the tail has dropped.
            self.writer.record_garbage();
        }
        // The old segment keeps the tail, which lies after the sealed length.
        self.settle(Shorten::Later, None, false);
        Ok(Some(replaced))
    }

    /// Publishes each group's version, and returns the logs with the versions that they had.
    fn publish_replayed(
        &self,
        replayed: BTreeMap<GroupNumber, ReplayedGroup>,
    ) -> Result<GroupVersions> {
        /// The groups that are prefetched together.
        const RUN_LEN: usize = 64;
        let Writer { stream, groups, .. } = &*self.writer;
        let mut replaced = Vec::with_capacity(replayed.len());
        let mut replayed = replayed.into_iter();
        let mut run = Vec::with_capacity(RUN_LEN);
        while replayed.len() > 0 {
            run.extend(replayed.by_ref().take(RUN_LEN));
            run.iter().filter_map(|(_, group)| group.log.as_ref()).for_each(PublishedLog::prefetch);
            for (number, ReplayedGroup { log, mut version, seq }) in run.drain(..) {
                let log =
                    log.or_else(|| groups.log(number).cloned()).filter(|log| log.seq() == seq);
                stream.ensure(log.is_some(), || format!("group {number} lags behind its tail"))?;
                let log = log.expect("checked above");
                debug_assert!(log.newest().state == version.state, "group {number} has changed");
                log.swap_version(&mut version);
                replaced.push((log, version));
            }
        }
        Ok(replaced)
    }
}
