//! Files go: trimmed segments, their index files, and older snapshots.
//!
//! Above: `log`, the keeper, and each sync. Below: `group::needs`, which says what is superfluous.
//! INVARIANT: a file goes only after the record that allows it is provably durable.
//! Where there are many groups that record is State: it names the oldest segment that any of them needs.

use std::sync::Arc;

use crate::{
    batch::SnapshotMark,
    error::Result,
    fs::{Dir, SyncPoint},
    group::Need,
    layout::{SegmentId, index_name, segment_name},
    segment::Segment,
    snapshot::Marked,
    stream::stall::IoSlot,
    write::{Wal, Writer},
};

impl Wal {
    /// Syncs what is needed so that trimmed files may go, and removes them.
    pub(crate) fn reclaim(&self) -> Result<()> {
        let _span = tracing::debug_span!("reclaim").entered();
        if self.writer().members.are_many() {
            if !self.options.background {
                self.carry_all()?;
            }
            self.sync()?;
            return if self.would_free() > 0 { self.rotate(Need::Room) } else { Ok(()) };
        }
        if self.options.omit_sync != Some(SyncPoint::Trim) {
            self.sync()?;
        }
        if matches!(self.options.omit_sync, Some(SyncPoint::Trim | SyncPoint::TrimMarker)) {
            let mut writer = self.writer();
            let all = writer.stream.reach().seq();
            self.remove_files(&mut writer, all);
            return Ok(());
        }
        {
            let mut writer = self.writer();
            writer.stream.check_poison()?;
            let Some(last) = writer.needs.unproven() else { return Ok(()) };
            if writer.stream.reach().said() < last && !self.marker(&mut writer)? {
                drop(writer);
                // No room for a marker: the successor's State says it as well.
                return self.rotate(Need::Room);
            }
        }
        self.sync()
    }

    /// Removes what the provably durable trims, resets and marks have made superfluous, oldest
    /// first. `stated` is the last sequence whose durability is proven.
    pub(crate) fn remove_files(&self, writer: &mut Writer, stated: u64) {
        if self.is_held() {
            return;
        }
        let Some(needed) = writer.needs.prove(stated, writer.stream.chain()) else { return };
        // Group 0 does not know what others need.
        if !writer.members.are_many() {
            let gone = writer.stream.drop_before(needed.oldest);
            if !gone.is_empty() {
                // Closes them, as far as no reader holds them: else their space would not come free before
                // enough was written to push old versions out of memory.
                self.memory.recent().release(needed.trim, writer.stream.reach().safe());
            }
            self.remove_segments(writer, gone);
        }
        self.retire(needed.mark);
    }

    /// Removes the segments before `oldest`, as State and its marker allow that are durable.
    pub(super) fn remove_before(&self, writer: &mut Writer, oldest: SegmentId) {
        writer.chores.held_back = self.is_held().then_some(oldest);
        if writer.chores.held_back.is_some() {
            return;
        }
        let count = writer.stream.chain().iter().take_while(|s| s.id() < oldest).count();
        let gone = writer.stream.drop_before(count);
        if !gone.is_empty() {
            self.memory.recent().let_go(oldest);
        }
        self.remove_segments(writer, gone);
    }

    /// Removes what somebody had held, as soon as nobody does.
    pub(super) fn let_go(&self) {
        let mut writer = self.writer();
        if !self.is_held()
            && let Some(oldest) = writer.chores.held_back
        {
            self.remove_before(&mut writer, oldest);
        }
    }

    fn remove_segments(&self, writer: &mut Writer, gone: Vec<Arc<Segment>>) {
        for segment in gone {
            let _io = self.memory.pending_io.begin(IoSlot::Writer);
            let id = segment.id();
            if let Err(e) = segment.leave() {
                tracing::warn!(segment = id, error = %e, "a trimmed segment stays until the next open");
                break;
            }
            // DURABILITY: no directory sync: a name that comes back lies below the chain and is
            // recognised as a leftover.
            if !writer.spares.put_by(&segment, writer.stream.active().id())
                && let Err(e) = self.fs.unlink(Dir::Root, &segment_name(id))
                && e.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(segment = id, error = %e, "a trimmed segment could not be removed");
                break;
            }
            let _ = self.fs.unlink(Dir::Root, &index_name(id));
        }
    }

    /// Removes snapshots older than `proven`, a mark that is provably durable.
    pub(crate) fn retire(&self, proven: Option<SnapshotMark>) {
        let Some(mark) = proven else { return };
        if let Err(e) = self.snapshots.remove_older(mark.id, self.options.snapshots_kept) {
            tracing::warn!(error = %e, "older snapshots could not be removed");
        }
    }

    /// The same for all groups, as of the last rotation.
    pub(super) fn retire_marked(&self) {
        let marked = {
            let mut writer = self.writer();
            if self.is_held() { None } else { writer.chores.marked.take() }
        };
        self.retire_all(marked);
    }

    pub(super) fn retire_all(&self, marked: Option<Marked>) {
        let Some(marked) = marked else { return };
        if let Err(e) = self.snapshots.remove_superfluous(&marked, self.options.snapshots_kept) {
            tracing::warn!(error = %e, "older snapshots could not be removed");
        }
    }
}
