//! Admission control on a full disk: which write may use which part of the ballast.
//!
//! | need | may use |
//! |---|---|
//! | new entries | no ballast; they wait until all of it is restocked |
//! | rewrites | the rewrite pool, while both standby files are available |
//! | votes and opens | half of a standby file's capacity |
//! | marks and small trims | three quarters of it |
//! | removals and large trims | all of it |
//!
//! INVARIANT: while a standby file is missing, the active segment holds only as many batches as fit
//! in the other one, and all of them stay in memory. A successor can therefore always replace it.

use std::io::{self, ErrorKind};

use crate::{
    batch::PAGE,
    error::{Error, Result},
    group::SpaceClass,
    stream::{Growth, Room, WriteLen, stall::IoSlot},
    write::{Wal, Writer, usage::pool_target},
};

/// The writer's state while the disk is full.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskFull {
    /// The active segment was created on the full disk, so a successor would offer no more room.
    pub(super) has_rotated: bool,
    /// Bytes of batches in the active segment, if that takes the place of a missing standby file.
    pub(super) standby_used: Option<u64>,
    /// During a reclamation pass: the bytes that other writes may still take from its space.
    pub(super) pass_allowance: Option<u64>,
}

impl Writer {
    pub(super) fn standby_used(&self) -> Option<u64> {
        self.full?.standby_used
    }

    /// Runs `allocate`, and once more without the preallocated segments if the disk is full.
    fn retry_without_file_pool<T>(
        &mut self,
        allocate: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<T> {
        match allocate(self) {
            Err(Error::Full { .. }) if self.file_pool.release_all() => allocate(self),
            result => result,
        }
    }
}

impl Wal {
    /// Decides whether a write fits in the active segment, or what has to happen first.
    ///
    /// # Errors
    /// `Full` or `Io`; nothing was written.
    #[inline(always)]
    pub(super) fn admit(
        &self,
        writer: &mut Writer,
        len: WriteLen,
        need: SpaceClass,
    ) -> Result<Room> {
        if writer.full.is_none() {
            let keep_free = if need >= SpaceClass::Rewrite { self.options.reserve() } else { 0 };
            match writer.stream.room(len, keep_free) {
                Err(Error::Full { .. }) => {}
                room => return room,
            }
        }
        self.admit_on_full_disk(writer, len, need)
    }

    #[cold]
    fn admit_on_full_disk(
        &self,
        writer: &mut Writer,
        len: WriteLen,
        need: SpaceClass,
    ) -> Result<Room> {
        let _io = self.read_shared.pending_io.begin(IoSlot::Writer);
        let is_in_pass = self.set_full(writer).pass_allowance.is_some();
        match need {
            SpaceClass::Vote | SpaceClass::Trim | SpaceClass::Reclaim => {
                self.admit_metadata(writer, len, need)
            }
            SpaceClass::Rewrite if is_in_pass => self.admit_rewrite(writer, len),
            SpaceClass::Entries if is_in_pass => {
                Err(self.no_room("space is being reclaimed; retry"))
            }
            SpaceClass::Rewrite | SpaceClass::Entries => self.admit_entries(writer, len),
        }
    }

    /// Leaves the full-disk state if the ballast and a whole segment can be allocated.
    fn admit_entries(&self, writer: &mut Writer, len: WriteLen) -> Result<Room> {
        self.restock(writer)?;
        let room = writer.retry_without_file_pool(|writer| {
            if writer.stream.halted().is_none() {
                writer.stream.active().reserve(self.options.segment_size, 0)?;
            }
            writer.stream.room(len, self.options.reserve())
        })?;
        if room == Room::Here {
            self.clear_full(writer);
        }
        Ok(room)
    }

    fn admit_rewrite(&self, writer: &mut Writer, len: WriteLen) -> Result<Room> {
        if !self.complete_standby(writer) {
            return Err(
                self.no_room("the reserve for rewrites is used up; trim the oldest entries")
            );
        }
        loop {
            match writer.retry_without_file_pool(|writer| writer.stream.room(len, 0)) {
                Err(Error::Full { .. }) if writer.file_pool.ballast.draw_from_pool() => {}
                room => return room,
            }
        }
    }

    fn admit_metadata(&self, writer: &mut Writer, len: WriteLen, need: SpaceClass) -> Result<Room> {
        let capacity = writer.file_pool.ballast.batch_capacity(writer.state_len);
        let share = match need {
            SpaceClass::Vote => capacity / 2,
            SpaceClass::Trim => capacity / 4 * 3,
            SpaceClass::Reclaim | SpaceClass::Rewrite | SpaceClass::Entries => capacity,
        };
        if writer.standby_used().is_some_and(|used| used + len.batch as u64 > share) {
            // Space may have been freed meanwhile.
            let _ = self.restock_standby(writer, writer.state_len);
            if need == SpaceClass::Reclaim {
                self.complete_standby(writer);
            }
            if writer.standby_used().is_some() {
                return Err(self.no_room(
                    "the reserve for this kind of write is used up; trim at least half of a log, \
                     remove a group or free disk space",
                ));
            }
        }
        let full = *self.set_full(writer);
        if full.pass_allowance == Some(0) {
            return Ok(Room::AfterReclaim);
        }
        // Trims must fit even while a hold or a reader prevents the segment's replacement.
        let protects_trims = need == SpaceClass::Vote && writer.stream.growth == Growth::Fixed;
        let keep_free = if protects_trims { capacity / 4 } else { 0 };
        let room = match writer.retry_without_file_pool(|writer| writer.stream.room(len, keep_free))
        {
            Err(Error::Full { .. }) if writer.stream.has_writes() || !full.has_rotated => {
                Room::InSuccessor
            }
            room => room?,
        };
        if room == Room::Here {
            let marker = len.marker.map_or(0, |len| len as u64 + self.fs.block());
            let (full, batch) = (self.set_full(writer), len.batch as u64);
            full.standby_used = full.standby_used.map(|used| used + batch);
            full.pass_allowance =
                full.pass_allowance.map(|left| left.saturating_sub(batch + marker));
        }
        Ok(room)
    }

    pub(super) fn no_room(&self, cause: &'static str) -> Error {
        Error::io("write to", self.root(), io::Error::new(ErrorKind::StorageFull, cause))
    }

    /// Enters the full-disk state.
    pub(super) fn set_full<'a>(&self, writer: &'a mut Writer) -> &'a mut DiskFull {
        writer.full.get_or_insert_with(|| {
            writer.stream.growth = Growth::AsNeeded;
            self.wake.now();
            DiskFull::default()
        })
    }

    pub(super) fn clear_full(&self, writer: &mut Writer) {
        self.set_standby_used(writer, None);
        (writer.full, writer.stream.growth) = (None, Growth::WholeSegment);
    }

    /// Sets [`DiskFull::standby_used`] and the modes that depend on it.
    pub(super) fn set_standby_used(&self, writer: &mut Writer, used: Option<u64>) {
        let Some(full) = &mut writer.full else { return };
        full.standby_used = used;
        self.read_shared.recent().keeps_active = used.is_some();
        let is_standby =
            writer.stream.active().preallocated_len() >= writer.file_pool.ballast.standby_len();
        let is_fixed = used.is_some() && is_standby;
        writer.stream.growth = if is_fixed { Growth::Fixed } else { Growth::AsNeeded };
    }

    /// Grows the standby files before a batch increases the size of State to `state_len`.
    pub(super) fn reserve_state(
        &self,
        writer: &mut Writer,
        state_len: u64,
        adds_groups: bool,
    ) -> Result<()> {
        let Err(e) = self.restock_standby(writer, state_len) else { return Ok(()) };
        // A metadata slot may hold a vote, so it may grow while that leaves enough room for trims.
        let capacity = writer.file_pool.ballast.batch_capacity(state_len);
        let fits = capacity >= state_len + writer.standby_used().unwrap_or(0);
        if fits && !adds_groups { Ok(()) } else { Err(e) }
    }

    /// Restores all of the ballast.
    ///
    /// # Errors
    /// `Full`.
    pub(crate) fn restock(&self, writer: &mut Writer) -> Result<()> {
        let target = pool_target(writer, self.options.segment_size);
        if writer.full.is_some() {
            writer.file_pool.ballast.shrink_pool(target);
        }
        self.restock_standby(writer, writer.state_len)?;
        // Restocking ignores other errors. On a full disk, entries would then take the space.
        if writer.full.is_some() && writer.file_pool.ballast.standby_count() < 2 {
            return Err(self.no_room("the reserve in tmp/ could not be created again; retry"));
        }
        writer.retry_without_file_pool(|writer| writer.file_pool.ballast.restock_pool(target))
    }

    /// Grows the rewrite pool along with the data in the active segment.
    pub(super) fn top_up_pool(&self, writer: &mut Writer) {
        if writer.full.is_none() {
            let _io = self.read_shared.pending_io.begin(IoSlot::Writer);
            let target = pool_target(writer, self.options.segment_size);
            // If this fails, entries may still fill the space that the segment has allocated.
            let _ = writer.file_pool.ballast.restock_pool(target);
        }
    }

    pub(super) fn restock_standby(&self, writer: &mut Writer, state_len: u64) -> Result<()> {
        let _io = self.read_shared.pending_io.begin(IoSlot::Writer);
        let restocked = writer
            .retry_without_file_pool(|writer| writer.file_pool.ballast.restock_standby(state_len));
        if writer.file_pool.ballast.standby_count() == 2 {
            self.set_standby_used(writer, None);
        }
        restocked
    }

    /// Recreates missing standby files, from the pool if necessary. Returns whether both exist.
    pub(super) fn complete_standby(&self, writer: &mut Writer) -> bool {
        let is_complete = |writer: &Writer| writer.file_pool.ballast.standby_count() == 2;
        while !is_complete(writer)
            && self.restock_standby(writer, writer.state_len).is_err()
            && !is_complete(writer)
            && writer.file_pool.ballast.draw_from_pool()
        {}
        is_complete(writer)
    }

    /// Returns the unused tail of the segment that was just sealed to a depleted pool. Otherwise
    /// each restart during a reclamation pass would waste the rest of a standby file.
    pub(super) fn release_sealed_tail(&self, writer: &mut Writer, written: u64) {
        let [.., sealed, _] = writer.stream.chain() else { return };
        let is_short =
            writer.file_pool.ballast.pool_len() < pool_target(writer, self.options.segment_size);
        if is_short && !self.is_held() {
            let len = (written + PAGE).next_multiple_of(self.fs.block());
            writer.file_pool.ballast.owe_pool(sealed.release_tail(&*self.fs, len).unwrap_or(0));
        }
    }
}

#[cfg(test)]
mod tests;
