//! Admission control on a full disk: which write may use which part of the ballast.
//!
//! | Write | May use |
//! |---|---|
//! | new entries | no ballast; they wait until all of it is allocated again |
//! | rewrites and borrowing writes | the rewrite pool, while both standby files are available |
//! | votes, opens, marks, trims and removals | their share of a standby file (`space::reserve`) |
//!
//! See `stream::ballast` for the files. The ballast is separate from the *segment reserve*
//! (`Options::reserve`), the end of each segment that entries may not use. The error messages in
//! this module call the ballast "the reserve".
//!
//! A *pass* is one attempt to reclaim space on a full disk (`write::reclaim`).
//!
//! INVARIANT: while a standby file is missing, the active segment holds only as many batches as fit
//! in the other one, and all of them stay in memory. A successor can therefore always replace it.
//! INVARIANT: entries are admitted only while the rewrite pool can move all entries, including them.

mod restock;

use std::{
    io::{self, ErrorKind},
    sync::Arc,
};

use crate::{
    batch::{PAGE, groups::GroupNumber},
    directory::lacks_space,
    error::{Error, Result, kinds::Reclaiming},
    fs::{Fs, OUT_OF_INODES},
    group::{PlannedBatch, SpaceClass},
    options::Options,
    read::published::ReadShared,
    space::{Layout, reserve::base_len},
    stream::{
        Growth, Room, Stream, WriteLen, ballast::Ballast, file_pool::FilePool, stall::IoSlot,
    },
    write::{Wait, wake::Wake},
};

/// The ballast and the file pool, and the rules for using their space. The writer lock protects
/// this state.
#[derive(Debug)]
pub(crate) struct SpaceReserve {
    fs: Arc<dyn Fs>,
    /// The file system's block size.
    block: u64,
    read_shared: Arc<ReadShared>,
    worker_wake: Arc<Wake>,
    pub(crate) ballast: Ballast,
    /// Files for future segments. They are deleted first when the disk is full.
    pub(crate) file_pool: FilePool,
    /// Bytes of the next State and its marker.
    state_len: u64,
    /// An upper bound for the bytes of live entries, which is 0 only if there are none.
    entry_len: u64,
    /// The value of `entry_len` up to which the rewrite pool is long enough.
    entry_len_max: u64,
    /// Set from a failed allocation until entries can be written again.
    full: Option<DiskFull>,
    /// Says why the last reclamation pass could not make room, and what to do about it.
    pub(super) refusal: Option<String>,
    /// The background worker is zero-filling the active segment, so extending it would wait.
    pub(super) is_filling: bool,
    /// The ballast waits for space, and would take that of a new file for the next segment.
    pub(super) lacks_ballast: bool,
    /// The active segment could not grow as usual. The worker clears this.
    pub(super) is_tight: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct DiskFull {
    /// The active segment was created on the full disk, so a successor would offer no more room.
    has_rotated: bool,
    /// Bytes of batches in the active segment, if that segment takes the place of a missing standby
    /// file.
    standby_used: Option<u64>,
    /// During a reclamation pass: the bytes that other writes may still use. The limit keeps them
    /// from consuming the space that the pass needs.
    pass_allowance: Option<u64>,
    /// A pass found nothing more to reclaim, and no entries were dropped since.
    is_exhausted: bool,
}

/// The length of a write and what it needs the space for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SpaceRequest {
    pub(super) class: SpaceClass,
    pub(super) len: WriteLen,
    /// A group whose obsolete snapshots must be deleted before the write may mark another one.
    pub(super) held_mark: Option<GroupNumber>,
}

impl SpaceReserve {
    /// [`Self::restock`] creates the ballast.
    pub(super) fn new(
        fs: &Arc<dyn Fs>,
        options: &Options,
        read_shared: &Arc<ReadShared>,
        worker_wake: &Arc<Wake>,
        has_entries: bool,
    ) -> Self {
        let block = fs.block();
        Self {
            fs: Arc::clone(fs),
            block,
            read_shared: Arc::clone(read_shared),
            worker_wake: Arc::clone(worker_wake),
            ballast: Ballast::new(fs, base_len(options, block)),
            file_pool: FilePool::new(fs, options),
            state_len: 0,
            full: None,
            entry_len: if has_entries { u64::MAX } else { 0 },
            entry_len_max: 0,
            refusal: None,
            is_filling: false,
            lacks_ballast: false,
            is_tight: false,
        }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.full.is_some()
    }

    pub(super) fn layout(&self, stream: &Stream) -> Layout {
        Layout {
            segment_len: stream.segment_len(),
            state_len: self.state_len,
            block: self.block,
            base_len: self.ballast.base_len,
            standby_len: self.ballast.standby_len(),
            can_rewrite: stream.active().header.format.can_rewrite(),
        }
    }

    /// Runs `allocate`, and once more after deleting the files for future segments if that helps.
    fn or_release<T>(&mut self, mut allocate: impl FnMut(&mut Self) -> Result<T>) -> Result<T> {
        match allocate(self) {
            Err(Error::Full { .. }) if self.file_pool.release_all() => allocate(self),
            result => result,
        }
    }

    pub(super) fn no_room(&self, cause: &'static str) -> Error {
        let cause = if self.fs.is_out_of_inodes() { OUT_OF_INODES } else { cause };
        Error::io("write to", self.fs.root(), io::Error::new(ErrorKind::StorageFull, cause))
    }

    // ---- admission

    /// Decides whether a write fits in the active segment, or what has to happen first. This does
    /// no I/O unless the disk is full. A caller that cannot wait may get space that is allocated
    /// but not zero-filled.
    ///
    /// # Errors
    /// `Full` or `Io`; nothing was written.
    #[inline(always)]
    pub(super) fn admit(
        &mut self,
        stream: &mut Stream,
        request: SpaceRequest,
        wait: Wait,
    ) -> Result<Room> {
        let room = match self.full {
            Some(_) => self.admit_on_full_disk(stream, request)?,
            None => match stream.check_room(request.len, keep_free(stream, request)) {
                Room::Here | Room::AfterExtension(_) if !self.covers(request) => {
                    Room::AfterExtension(Default::default())
                }
                Room::AfterExtension(extension)
                    if !self.is_filling
                        && stream.extend_without_io(extension, wait == Wait::No) =>
                {
                    Room::Here
                }
                room => room,
            },
        };
        if room == Room::Here && request.class > SpaceClass::Rewrite {
            self.entry_len = self.entry_len.saturating_add(request.len.batch as u64);
        }
        Ok(room)
    }

    /// Whether the rewrite pool is long enough for a write.
    #[inline(always)]
    fn covers(&self, request: SpaceRequest) -> bool {
        request.class != SpaceClass::Entries
            || self.entry_len.saturating_add(request.len.batch as u64) <= self.entry_len_max
    }

    /// Extends the rewrite pool and the active segment for a write, or enters the full-disk state.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn extend_for(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<()> {
        if self.is_full() {
            return Ok(());
        }
        match self.try_extend_for(stream, request) {
            // Admission refuses the write that needs the space.
            Err(Error::Full { .. }) => _ = self.set_full(stream),
            result => _ = result?,
        }
        Ok(())
    }

    fn try_extend_for(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<Room> {
        if !self.covers(request) {
            self.restock_pool(stream, request.len.batch as u64)?;
        }
        let keep_free = keep_free(stream, request);
        match self.or_release(|_| stream.room(request.len, keep_free)) {
            // The disk is not full only because the file cannot grow as far ahead as usual.
            Err(Error::Full { .. }) => {
                self.is_tight = true;
                stream.allocate_step(request.len, keep_free)?;
                stream.room(request.len, keep_free)
            }
            room => room,
        }
    }

    #[cold]
    fn admit_on_full_disk(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<Room> {
        let pending_io = Arc::clone(&stream.pending_io);
        let _io = pending_io.begin(IoSlot::Writer);
        let is_in_pass = self.set_full(stream).pass_allowance.is_some();
        match request.class {
            SpaceClass::Vote | SpaceClass::Trim | SpaceClass::Reclaim => {
                self.admit_metadata(stream, request)
            }
            SpaceClass::Rewrite if is_in_pass => self.admit_rewrite(stream, request.len, 0),
            // `segment::length` relies on the segment reserve after new entries.
            SpaceClass::Borrowing => {
                self.admit_rewrite(stream, request.len, keep_free(stream, request))
            }
            SpaceClass::Entries if is_in_pass => {
                let cause = io::Error::new(ErrorKind::StorageFull, Reclaiming);
                Err(Error::io("write to", self.fs.root(), cause))
            }
            SpaceClass::Rewrite | SpaceClass::Entries => self.admit_entries(stream, request.len),
        }
    }

    /// Adds the reason why reclamation cannot make room, if it is known, to an error of a full disk.
    pub(super) fn with_refusal(&self, error: Error) -> Error {
        let refusal = self.refusal.as_ref().filter(|_| !error.is_reclaiming());
        match (error, refusal) {
            (Error::Full { op, path, source }, Some(refusal)) => {
                let source = io::Error::new(source.kind(), format!("{source}; {refusal}"));
                Error::Full { op, path, source }
            }
            (error, _) => error,
        }
    }

    /// Admits entries, and leaves the full-disk state, if the ballast can be allocated and the
    /// active segment can grow by a step.
    fn admit_entries(&mut self, stream: &mut Stream, len: WriteLen) -> Result<Room> {
        self.restock_for(stream, len.batch as u64)?;
        let keep_free = stream.reserve_after(len);
        let room = self.or_release(|_| {
            if !stream.health.is_halted() {
                stream.allocate_step(len, keep_free)?;
            }
            stream.room(len, keep_free)
        })?;
        if room == Room::Here {
            self.clear_full(stream);
        }
        Ok(room)
    }

    /// Admits a rewrite during a pass.
    fn admit_rewrite(&mut self, stream: &mut Stream, len: WriteLen, keep: u64) -> Result<Room> {
        if !self.complete_standby(stream) {
            return Err(
                self.no_room("the reserve for rewrites is used up; trim the oldest entries")
            );
        }
        self.room_from_pool(stream, len, keep)
    }

    /// Moves space from the rewrite pool to the active segment until a write fits.
    fn room_from_pool(&mut self, stream: &mut Stream, len: WriteLen, keep: u64) -> Result<Room> {
        loop {
            let room = self.or_release(|_| stream.room(len, keep));
            let is_full = matches!(room, Err(Error::Full { .. }));
            let drawn = if is_full { self.ballast.draw_from_pool() } else { 0 };
            if drawn == 0 {
                return room;
            }
            // Take all of it, before another process does. After a failure, the next attempt
            // reserves what it needs, or reports the error.
            let _ = stream.active().reserve(stream.active().disk_len() + drawn, 0);
        }
    }

    /// Admits a write without entries, within its class's share of a standby file.
    fn admit_metadata(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<Room> {
        let SpaceRequest { len, class, .. } = request;
        let layout = self.layout(stream);
        let capacity = layout.standby_capacity();
        let share = layout.standby_share(class);
        if self.standby_used().is_some_and(|used| used + len.batch as u64 > share) {
            // This class has used up its share. Try to recreate the missing standby file, because
            // space may have been freed meanwhile. The test below shows whether that has worked.
            let _ = self.restock_standby(stream, self.state_len);
            if class == SpaceClass::Reclaim {
                self.complete_standby(stream);
            }
            if self.is_using_standby() {
                return Err(self.no_room(
                    "the reserve for this kind of write is used up; trim at least half of a log, \
                     remove a group or free disk space",
                ));
            }
        }
        let full = *self.set_full(stream);
        if full.pass_allowance == Some(0) {
            return Ok(Room::AfterReclaim);
        }
        // Trims must fit even while a hold or a reader prevents the segment's replacement.
        let protects_trims = class == SpaceClass::Vote && stream.growth == Growth::Fixed;
        let keep_free = if protects_trims { (capacity - share) / 2 } else { 0 };
        // A rotation in the middle of a pass would cost the pool far more than this write.
        let room = match full.pass_allowance.is_some() && !self.is_using_standby() {
            true => self.room_from_pool(stream, len, 0),
            false => self.or_release(|_| stream.room(len, keep_free)),
        };
        let room = match room {
            Err(Error::Full { .. }) if stream.has_writes() || !full.has_rotated => {
                Room::InSuccessor
            }
            room => room?,
        };
        if room == Room::Here {
            let marker = len.marker.map_or(0, |len| len as u64 + self.block);
            let full = self.set_full(stream);
            let batch = len.batch as u64;
            full.standby_used = full.standby_used.map(|used| used + batch);
            debug_assert!(
                full.standby_used.is_none_or(|used| used <= capacity),
                "the other standby file holds only {capacity} bytes: {full:?}"
            );
            full.pass_allowance =
                full.pass_allowance.map(|left| left.saturating_sub(batch + marker));
        }
        Ok(room)
    }

    /// Checks that State stays within its limit after `batch`, and grows the standby files to hold
    /// it.
    pub(super) fn reserve_state(
        &mut self,
        stream: &mut Stream,
        batch: &PlannedBatch,
        adds_groups: bool,
    ) -> Result<()> {
        let growth = batch.growth;
        if growth <= 0 {
            return Ok(());
        }
        let len = self.state_len.saturating_add_signed(growth);
        if len > stream.active().header.format.state_len_max() {
            let what = "the combined metadata of all groups would exceed 448 MiB";
            return Err(Error::Options { what });
        }
        let Err(e) = self.restock_standby(stream, len) else { return Ok(()) };
        // The standby files could not grow. A metadata slot may hold a vote, so State may still
        // grow as long as that leaves enough room for trims. New groups are rejected.
        let layout = Layout { state_len: len, ..self.layout(stream) };
        let used = self.standby_used().unwrap_or(0);
        let fits = layout.admits_growth(batch.space_class, growth.unsigned_abs(), used);
        if fits && !adds_groups { Ok(()) } else { Err(e) }
    }

    /// Records a change in the length of State, which that of the segments follows.
    #[inline(always)]
    pub(super) fn record_state_growth(&mut self, stream: &mut Stream, growth: i64) {
        if growth != 0 {
            self.state_len = self.state_len.saturating_add_signed(growth);
            self.resize_segments(stream);
        }
    }

    #[cold]
    fn resize_segments(&self, stream: &mut Stream) {
        let format = stream.active().header.format;
        let lead = match stream.options.background {
            true => format.rotation_lead(self.state_len, stream.options.segment_size),
            // Only the worker could write State while the application continues.
            false => 0,
        };
        let len_min = format.segment_len_min(self.state_len, stream.options.large_segment_size);
        stream.set_segment_len_min(len_min, lead);
        // A staged segment starts with one more marker. With large blocks and a very short segment,
        // that could make the next rotation due at once.
        let empty_len = self.layout(stream).rotation_cost();
        if stream.segment_len() - stream.reserve() < empty_len + lead + PAGE {
            stream.set_segment_len_min(len_min, 0);
        }
    }

    // ---- rotation

    /// Decides whether a successor for a write of this class may be created in free space.
    ///
    /// # Errors
    /// `Full` if it needs a standby file.
    pub(super) fn admit_new_file(&mut self, stream: &mut Stream, class: SpaceClass) -> Result<()> {
        if !stream.options.background {
            self.audit_files(stream);
        }
        // The ballast has the first claim on any free space. Only longer standby files can wait.
        let standby = self.restock_standby(stream, self.state_len);
        if !self.has_both_standby_files() {
            standby?;
        }
        if self.is_full() && class != SpaceClass::Entries {
            return Err(self.no_room("the disk is full; trim or free disk space"));
        }
        if self.layout(stream).can_rewrite { self.restock_pool(stream, 0) } else { Ok(()) }
    }

    /// Enters the full-disk state. Returns true unless a standby file is the active segment.
    pub(super) fn record_failed_allocation(&mut self, stream: &mut Stream) -> bool {
        !self.set_full(stream).has_rotated
    }

    /// Restocks the ballast after a rotation, and returns whether it is complete. If the successor
    /// is a standby file, `used` is the bytes of batches in it.
    pub(super) fn record_rotation(&mut self, stream: &mut Stream, used: Option<u64>) -> bool {
        if let Some(full) = &mut self.full {
            full.has_rotated = used.is_some();
        }
        self.set_standby_used(stream, used);
        self.resize_segments(stream);
        let is_restocked = self.restock(stream).is_ok();
        if !is_restocked {
            self.set_full(stream);
        }
        is_restocked
    }

    // ---- reclamation passes

    /// Refuses entries and limits other writes until [`Self::end_pass`].
    pub(super) fn begin_pass(&mut self, stream: &mut Stream) {
        let layout = self.layout(stream);
        let allowance = layout.pass_allowance(self.ballast.pool_len());
        stream.long_segment_len = layout.long_segment_len();
        let full = self.set_full(stream);
        full.pass_allowance = Some(allowance);
        full.is_exhausted = true;
    }

    /// Ends a pass. Unless it `is_complete`, another one may still free a segment.
    pub(super) fn end_pass(&mut self, stream: &mut Stream, is_complete: bool) {
        stream.long_segment_len = 0;
        let full = self.set_full(stream);
        full.pass_allowance = None;
        full.is_exhausted &= is_complete;
        self.resume_if_room(stream);
    }

    /// Whether the disk is full and another pass would probably be futile.
    pub(super) fn is_exhausted(&self) -> bool {
        self.full.is_some_and(|full| full.is_exhausted)
    }

    /// Records that entries were dropped, so that another pass may free a segment.
    pub(super) const fn record_garbage(&mut self) {
        if let Some(full) = &mut self.full {
            full.is_exhausted = false;
        }
    }

    /// Leaves the full-disk state if the active segment could grow as usual. With less space, only
    /// an append that fits does so, and passes continue until then.
    fn resume_if_room(&mut self, stream: &mut Stream) {
        let is_waiting = self.full.is_some_and(|full| full.pass_allowance.is_none());
        let len = stream.next_file_len();
        if is_waiting && self.restock(stream).is_ok() && !lacks_space(&*self.fs, len) {
            self.clear_full(stream);
        }
    }

    fn set_full(&mut self, stream: &mut Stream) -> &mut DiskFull {
        self.full.get_or_insert_with(|| {
            stream.growth = Growth::AsNeeded;
            self.worker_wake.now();
            DiskFull::default()
        })
    }

    fn clear_full(&mut self, stream: &mut Stream) {
        let count = self.ballast.standby_count();
        debug_assert!(self.has_both_standby_files(), "entries resume with {count} standby files");
        self.set_standby_used(stream, None);
        self.full = None;
        stream.growth = Growth::Ahead;
        self.refusal = None;
    }
}

/// The bytes at the end of a segment that a write may not use: the segment reserve for new and
/// rewritten entries, and none for other writes.
#[inline(always)]
fn keep_free(stream: &Stream, request: SpaceRequest) -> u64 {
    if request.class >= SpaceClass::Rewrite { stream.reserve_after(request.len) } else { 0 }
}

#[cfg(test)]
mod tests;
