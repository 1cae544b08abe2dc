//! Completes the successor of a staged rotation and switches to it, while writers wait.

use std::{sync::Arc, time::Instant};

use super::{
    file::StagedFile,
    replay::{Replay, ReplayedGroup},
    state::GroupVersions,
};
use crate::{
    error::Result,
    fs::SyncPoint,
    group::SpaceClass,
    metrics,
    stream::stall::IoSlot,
    write::{
        Wal, Writer,
        index_files::Rotation,
        successor::{
            Rotator,
            create::{SegmentFactory, usual_preallocation},
        },
    },
};

/// Switches to the successor, unless the rotation has to be cancelled.
pub(super) fn commit(wal: &Wal, file: StagedFile, mut replay: Replay) -> Result<()> {
    let mut rotator = wal.rotator();
    let started = Instant::now();
    let Some(replaced) = rotator.commit_staged(file, &mut replay)? else { return Ok(()) };
    drop(rotator);
    metrics::rotated(started.elapsed());
    wal.step_ended.notify_all();
    let mut readers = replay.lifetimes;
    readers.extend(replaced.iter().map(|(_, version)| version.index.lifetime()));
    wal.read_shared.recent().set_tail_readers(readers);
    Ok(())
}

impl Rotator<'_> {
    /// Returns the replaced versions, or `None` if the rotation has to be cancelled.
    fn commit_staged(
        &mut self,
        mut file: StagedFile,
        replay: &mut Replay,
    ) -> Result<Option<GroupVersions>> {
        let wal = self.wal;
        let old = Arc::clone(self.active());
        let sealed_at = file.sealed_at;
        if self.writer.live_tail().is_some()
            && self.writer.stream.offsets().stable_end() < sealed_at.end
        {
            // DURABILITY: the successor's header will record that the data before the sealed length
            // is durable. The tail becomes durable with the successor.
            self.sync(SyncPoint::Seal)?;
        }
        let _io = wal.read_shared.pending_io.begin(IoSlot::Writer);
        let is_detached = self.is_detached();
        let Some(tail) = self.writer.live_tail().filter(|_| !is_detached) else { return Ok(None) };
        file.tail.extend(tail.take(0));
        file.copy_tail(replay, usize::MAX);
        file.flush()?;
        let versions = self.checked_versions(&file, replay)?;

        let Writer { stream, groups, .. } = &*self.writer;
        let successor = Arc::clone(&replay.successor);
        let last_seq = stream.offsets().seq();
        // DURABILITY: this marker proves the whole tail durable, once the file is synced below.
        let marker = groups.encode_marker(self.format, last_seq, replay.oldest, &[]);
        let segment_len = stream.segment_len();
        let built = file.new.finish(marker, |end| usual_preallocation(end, segment_len))?;
        stream.ensure(built.header == successor.header, || {
            format!("the header of the staged segment {} has changed", successor.id())
        })?;
        successor.raise_preallocated_len(built.preallocated_len);

        self.writer.staging.tail = None;
        self.writer.space.file_pool().end_staged();
        let ballast = Some(self.writer.space.ballast());
        let installed = SegmentFactory::of(wal).install(&file.blank, successor.id(), ballast);
        installed.map_err(|failure| self.creation_error(failure))?;

        let batches = std::mem::take(&mut replay.batches);
        wal.read_shared.recent().rotate_past(successor.id(), file.last_batch, batches);
        self.writer.stream.switch_segment(sealed_at, successor, built.end);
        let replaced = publish(versions);
        let has_garbage = last_seq > sealed_at.seq && self.writer.retention.awaits_rotation();
        let versions = std::mem::take(&mut replay.sealed);
        self.record_switch(Rotation { sealed: Some(old), versions }, replay.oldest);
        if has_garbage {
            // State does not release what the tail has dropped.
            self.writer.record_garbage();
        }
        // With this class, the worker shortens the old segment later, without the locks.
        self.settle(SpaceClass::Reclaim, None, !wal.deleter.is_held());
        Ok(Some(replaced))
    }

    /// Returns the versions to publish, after checking that each is up to date, and that the successor
    /// has every batch and needs no obsolete segment.
    fn checked_versions(&self, file: &StagedFile, replay: &mut Replay) -> Result<GroupVersions> {
        let Writer { stream, groups, retention, .. } = &*self.writer;
        let last_seq = file.new.seq();
        let oldest = replay.oldest;
        stream
            .ensure(last_seq == stream.offsets().seq() && oldest >= retention.oldest(), || {
                format!("the staged segment ends at batch {last_seq}, and needs segment {oldest}")
            })?;
        let mut versions = Vec::with_capacity(replay.groups.len());
        for (number, ReplayedGroup { log, version, seq }) in std::mem::take(&mut replay.groups) {
            let log = log.or_else(|| groups.log(number).cloned()).filter(|log| log.seq() == seq);
            stream
                .ensure(log.is_some(), || format!("group {number} lags in the staged segment"))?;
            debug_assert!(
                log.as_ref().is_some_and(|log| log.newest().state == version.state),
                "group {number} has another state in the staged segment"
            );
            versions.extend(log.map(|log| (log, version)));
        }
        Ok(versions)
    }
}

/// Publishes each group's version, and returns the logs with the versions that they had.
fn publish(mut groups: GroupVersions) -> GroupVersions {
    /// The groups that are prefetched together.
    const RUN_LEN: usize = 64;
    for run in groups.chunks_mut(RUN_LEN) {
        run.iter().for_each(|(log, _)| log.prefetch());
        for (log, version) in run {
            log.swap_version(version);
        }
    }
    groups
}
