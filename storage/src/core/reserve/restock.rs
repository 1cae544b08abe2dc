//! Keeps the standby files and the rewrite pool at their target sizes.

use std::sync::Arc;

use super::SpaceReserve;
use crate::{
    batch::PAGE,
    error::Result,
    segment::Segment,
    space::{
        Layout,
        disk::{DiskEvent, DiskState},
        reserve::Pass,
    },
    stream::{Growth, Stream, stall::IoSlot},
};

/// A store whose standby files are longer than this has no rewrite pool until its first entry.
const EAGER_POOL_STANDBY_MAX: u64 = 4 << 20;

impl SpaceReserve {
    /// Creates or grows the standby files and the rewrite pool to their target sizes.
    ///
    /// # Errors
    /// `Full`.
    pub(crate) fn restock(&mut self, stream: &mut Stream) -> Result<()> {
        self.shrink_pool(stream);
        let standby = self.restock_standby(stream, self.state_len);
        let pool = self.restock_pool(stream, 0);
        if standby.is_err() {
            self.record(stream, DiskEvent::BallastShort);
        }
        // `restock_standby` only logs errors other than `Full`, so a standby file may still be
        // missing. Fail in that case, or new entries would take the space that the file needs.
        if standby.is_ok() && self.is_full() && !self.has_both_standby_files() {
            return Err(self.no_room("the reserve in tmp/ could not be created again; retry"));
        }
        standby.and(pool)
    }

    /// Repairs ballast files that another program has changed, and restocks the ballast. On a full
    /// disk, leaves the full-disk state if enough space has been freed.
    pub(crate) fn audit(&mut self, stream: &mut Stream) -> Result<()> {
        self.audit_files(stream);
        self.waiters.age();
        if !self.is_full() {
            return self.restock(stream);
        }
        self.resume_if_room(stream);
        Ok(())
    }

    pub(super) fn audit_files(&mut self, stream: &Stream) {
        let _io = stream.pending_io.begin(IoSlot::Writer);
        self.ballast.audit();
    }

    /// The bytes of the rewrite pool and the active segment that remain once both standby files
    /// exist. Negative if they do not suffice for that.
    pub(crate) fn spare_len(&self, stream: &Stream) -> i64 {
        let missing = (2 - self.ballast.standby_count() as u64) * self.ballast.standby_len;
        (self.ballast.pool_len() + stream.unused_len()).cast_signed()
            - (missing + self.ballast.rename_len).cast_signed()
    }

    /// An upper bound for the bytes of live entries.
    pub(crate) const fn entry_len(&self) -> u64 {
        self.entry_len
    }

    /// Records that the live entries take at most `len` bytes. None may have been written since.
    pub(crate) fn limit_entries(&mut self, len: u64) {
        self.entry_len = self.entry_len.min(len);
    }

    /// Whether the worker should restock, so that no write has to wait for the rewrite pool.
    pub(crate) fn is_pool_short(&self, stream: &Stream) -> bool {
        let left = self.entry_len_max.saturating_sub(self.entry_len);
        self.disk == DiskState::Available && left < self.pool_lead(stream, 0).1 / 2
    }

    /// The bytes of future entries that the pool must cover before a batch of `len` bytes, and those
    /// that it should cover.
    pub(super) fn pool_lead(&self, stream: &Stream, len: u64) -> (u64, u64) {
        // On a full disk, each write extends the pool itself.
        let len = if self.is_full() { len } else { len.max(self.reserved_len(stream)) };
        if len == 0 && self.entry_len == 0 && self.ballast.standby_len > EAGER_POOL_STANDBY_MAX {
            return (0, 0);
        }
        let step = self.layout(stream).pool_step();
        let least = len.max(step);
        let room = stream.segment_len().saturating_sub(stream.offsets().end());
        // The pool doubles with the entries, except in a small log, whose size matters more.
        let doubled = self.entry_len.saturating_sub(4 * step).min(room);
        let doubled = doubled.min(stream.options.segment_size);
        let saves_space = self.is_full() || stream.sizing.is_yielding();
        (least, if saves_space { least } else { doubled.max(least) })
    }

    fn shrink_pool(&mut self, stream: &Stream) {
        let overhead = self.layout(stream).overhead();
        let written = stream.chain().iter().map(|segment| data_len(stream, segment, overhead));
        self.entry_len = self.entry_len.min(written.sum::<u64>().max(1));
        let target = self.pool_target(stream, self.layout(stream), self.pool_lead(stream, 0).1);
        // The target of a large log varies with its segments, and its pool does not follow each dip.
        if self.is_full() || !stream.is_large() || self.ballast.pool_len() > 2 * target {
            self.ballast.shrink_pool(target);
        }
    }

    /// Grows the rewrite pool for a batch with `len` bytes of entries, and further if it can.
    pub(super) fn restock_pool(&mut self, stream: &mut Stream, len: u64) -> Result<()> {
        let pending_io = Arc::clone(&stream.pending_io);
        let _io = pending_io.begin(IoSlot::Writer);
        let layout = self.layout(stream);
        let (least, wanted) = self.pool_lead(stream, len);
        self.entry_len_max = if layout.can_rewrite { 0 } else { u64::MAX };
        let mut lead = wanted;
        if self.ballast.grow_pool(self.pool_target(stream, layout, lead)).is_ok() {
            self.record(stream, DiskEvent::BallastComplete);
        } else {
            self.record(stream, DiskEvent::BallastShort);
            lead = least;
            let target = self.pool_target(stream, layout, lead);
            // What a pass has freed must return to the pool, even if that stays short.
            let usual = self.pool_target(stream, layout, lead.min(layout.pool_step()));
            self.or_release(|space| space.ballast.grow_pool(target))
                .inspect_err(|_| self.ballast.grow_pool_toward(usual))?;
        }
        self.entry_len_max = self.entry_len_max.max(self.entry_len.saturating_add(lead));
        if layout.can_rewrite {
            stream.covered_end = (stream.offsets().end() + lead).next_multiple_of(PAGE);
        }
        Ok(())
    }

    /// The length of a pool with which a pass can rewrite all segments after `added` more bytes of
    /// entries, whatever is trimmed by then.
    pub(super) fn pool_target(&self, stream: &Stream, layout: Layout, added: u64) -> u64 {
        let mut pass = Pass::new(layout);
        let fits =
            stream.offsets().end() + added <= layout.long_segment_len() || stream.grows_for(added);
        for segment in stream.chain() {
            let added = if fits && segment.sealed().is_none() { added } else { 0 };
            let live = data_len(stream, segment, layout.overhead());
            pass.add(live + added, segment.disk_len() + added);
        }
        if !fits {
            pass.add(added, added);
        }
        pass.limit(self.entry_len.saturating_add(added));
        pass.pool_len() + self.ballast.rename_len
    }

    pub(crate) fn has_both_standby_files(&self) -> bool {
        self.ballast.standby_count() == 2
    }

    /// Whether the active segment takes the place of a missing standby file.
    pub(crate) fn is_using_standby(&self) -> bool {
        self.full.standby_used.is_some()
    }

    /// Sets the used bytes of a standby file, and the modes that depend on it.
    pub(super) fn set_standby_used(&mut self, stream: &mut Stream, used: Option<u64>) {
        if !self.is_full() {
            return;
        }
        self.full.standby_used = used;
        let is_standby = stream.active().preallocated_len() >= self.ballast.standby_len;
        stream.growth = if used.is_some() && is_standby { Growth::Fixed } else { Growth::AsNeeded };
    }

    pub(super) fn restock_standby(&mut self, stream: &mut Stream, state_len: u64) -> Result<()> {
        let restocked = self.or_release(|space| space.resize_standby(stream, state_len));
        if self.has_both_standby_files() {
            self.set_standby_used(stream, None);
        }
        let _io = stream.pending_io.begin(IoSlot::Writer);
        self.ballast.sync_standby();
        restocked
    }

    fn resize_standby(&mut self, stream: &Stream, state_len: u64) -> Result<()> {
        let _io = stream.pending_io.begin(IoSlot::Writer);
        let layout = Layout { state_len, ..self.layout(stream) };
        // Only a complete pair can shrink, and the disk may have no room to complete it otherwise.
        // Another process can take what the pool gives up, so only a pass risks that.
        let is_too_long = layout.with_resized_standby().standby_len < self.ballast.standby_len;
        if is_too_long && self.disk.is_reclaiming() && !self.has_both_standby_files() {
            self.ballast.pay_from_pool(|ballast| ballast.create_standby(0).is_ok());
        }
        // The disk may be nearly full, and two short files are more useful than one long file.
        let least = layout.base_len + state_len - state_len % PAGE;
        self.ballast.create_standby(least.min(layout.standby_len_min()))?;
        if !self.has_both_standby_files() {
            return Ok(());
        }
        let before = self.ballast.standby_len;
        // A recycled segment may be longer, with space that belongs to the pool.
        self.ballast.resize_standby(before)?;
        let resized = Layout { standby_len: before, ..layout }.with_resized_standby();
        if resized.standby_len > before {
            // Longer standby files never return their space, and admit more slots, which would
            // lengthen them again. They wait until rewrites, and entries on a full disk, have room.
            let for_entries = if self.is_full() { resized.resume_len() } else { 0 };
            let target = self.pool_target(stream, resized, self.pool_lead(stream, 0).0);
            let pool_len = self.ballast.pool_len();
            let growth = 2 * (resized.standby_len - before);
            self.check_reported_space((target + for_entries).saturating_sub(pool_len) + growth)?;
            self.ballast.grow_pool(target + for_entries)?;
            let grown = self.ballast.resize_standby(resized.standby_len);
            if self.ballast.standby_len == before {
                // A write repeats this attempt after each step, so it must not undo the pool's growth.
                self.ballast.shrink_pool(pool_len);
            } else {
                self.shrink_pool(stream);
                self.entry_len_max = self.entry_len_max.min(self.entry_len);
            }
            return grown;
        }
        self.ballast.resize_standby(resized.standby_len)
    }

    /// Recreates missing standby files, with space from the rewrite pool if necessary. Returns
    /// whether both exist.
    pub(crate) fn complete_standby(&mut self, stream: &mut Stream) -> bool {
        if !self.has_both_standby_files() && self.restock_standby(stream, self.state_len).is_err() {
            self.ballast.pay_from_pool(|ballast| ballast.create_standby(0).is_ok());
            let _io = stream.pending_io.begin(IoSlot::Writer);
            self.ballast.sync_standby();
        }
        if self.has_both_standby_files() {
            self.set_standby_used(stream, None);
        }
        self.has_both_standby_files()
    }
}

/// The bytes of batches and markers in a segment. `overhead` is that of a new segment.
fn data_len(stream: &Stream, segment: &Segment, overhead: u64) -> u64 {
    let end = segment.sealed().map_or(stream.offsets().end(), |sealed| sealed.len);
    // The initial contents may include copied batches.
    end.saturating_sub(segment.header.initial_synced_len.min(overhead))
}
