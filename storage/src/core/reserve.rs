//! Gives a write its space, and on a full disk decides which part of the ballast it may use.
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

mod demand;
mod restock;
mod transitions;
pub(crate) mod waiters;

use std::{
    io::{self, ErrorKind},
    sync::Arc,
};

use self::waiters::{NO_GROUP, Waiters};
use crate::{
    batch::groups::GroupNumber,
    core::{Wait, wake::Wake},
    error::{Error, Result, kinds::Reclaiming},
    fs::{Fs, OUT_OF_INODES},
    group::SpaceClass,
    options::Options,
    space::{
        Layout,
        disk::{DiskEvent, DiskState},
        reserve::base_len,
    },
    stream::{
        Growth, Room, Stream, WriteLen, ballast::Ballast, file_pool::FilePool, stall::IoSlot,
    },
};

/// The ballast and the file pool, and the rules for using their space. The writer lock protects
/// this state.
#[derive(Debug)]
pub(crate) struct SpaceReserve {
    fs: Arc<dyn Fs>,
    /// The file system's block size.
    block: u64,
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
    /// The bytes that writes have made garbage since the last complete pass began. They are counted
    /// only until there is [enough for another pass](Self::has_new_garbage).
    garbage_len: u64,
    pub(crate) waiters: Waiters,
    /// The bytes that the running pass must free for a snapshot.
    claimed_len: u64,
    /// Only [`Self::record`] changes this.
    disk: DiskState,
    /// Reset when the disk is no longer full.
    full: FullDiskUse,
    /// The number of passes that have ended, without those for borrowing batches.
    pub(crate) pass_count: u64,
    /// A hold has prevented the last of them.
    pub(crate) was_pass_held: bool,
    /// The background worker is zero-filling the active segment, so extending it would wait.
    pub(crate) is_filling: bool,
}

/// What writes and passes have used and found since the disk became full.
#[derive(Debug, Default)]
struct FullDiskUse {
    /// The active segment was created on the full disk, so a successor would offer no more room.
    has_rotated: bool,
    /// Bytes of batches in the active segment, if that segment takes the place of a missing standby
    /// file.
    standby_used: Option<u64>,
    /// During a pass: the bytes that other writes may still use. The limit keeps them from
    /// consuming the space that the pass needs.
    pass_allowance: u64,
    /// Says why the last pass could not make room, and what to do about it.
    advice: Option<String>,
    /// The free space that the file system reported when an attempt to resume last failed.
    probed_free: Option<u64>,
}

/// The length of a write and what it needs the space for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SpaceRequest {
    pub(crate) class: SpaceClass,
    pub(crate) len: WriteLen,
    /// The first group that it writes to.
    pub(crate) group: GroupNumber,
    /// A group whose obsolete snapshots must be deleted before the write may mark another one.
    pub(crate) held_mark: Option<GroupNumber>,
    /// The bytes by which it lengthens State.
    pub(crate) state_growth: u64,
    /// Whether it creates groups, which need more room in the standby files than their State.
    pub(crate) adds_groups: bool,
}

impl SpaceRequest {
    /// A request that leaves State and the snapshots as they are.
    pub(crate) const fn new(class: SpaceClass, len: WriteLen) -> Self {
        Self { class, len, group: 0, held_mark: None, state_growth: 0, adds_groups: false }
    }

    /// A request for the space of entries that are written later.
    pub(crate) const fn reservation(len: WriteLen) -> Self {
        Self { group: NO_GROUP, ..Self::new(SpaceClass::Entries, len) }
    }

    pub(crate) const fn is_reservation(self) -> bool {
        self.group == NO_GROUP
    }

    /// The request once the standby files have been sized for it.
    const fn without_growth(self) -> Self {
        Self { state_growth: 0, ..self }
    }
}

impl SpaceReserve {
    /// [`Self::restock`] creates the ballast.
    pub(crate) fn new(
        fs: &Arc<dyn Fs>,
        options: &Options,
        worker_wake: &Arc<Wake>,
        has_entries: bool,
    ) -> Self {
        let block = fs.block();
        Self {
            fs: Arc::clone(fs),
            block,
            worker_wake: Arc::clone(worker_wake),
            ballast: Ballast::new(fs, base_len(options, block)),
            file_pool: FilePool::new(fs, options),
            state_len: 0,
            disk: DiskState::default(),
            full: FullDiskUse::default(),
            pass_count: 0,
            was_pass_held: false,
            entry_len: if has_entries { u64::MAX } else { 0 },
            entry_len_max: 0,
            garbage_len: u64::MAX,
            waiters: Waiters::default(),
            claimed_len: 0,
            is_filling: false,
        }
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.disk.is_full()
    }

    pub(crate) fn layout(&self, stream: &Stream) -> Layout {
        Layout {
            segment_len: stream.segment_len(),
            state_len: self.state_len,
            block: self.block,
            base_len: self.ballast.base_len,
            standby_len: self.ballast.standby_len,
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

    pub(crate) fn no_room(&self, cause: &'static str) -> Error {
        let cause = if self.fs.is_out_of_inodes() { OUT_OF_INODES } else { cause };
        Error::io("write to", self.fs.root(), io::Error::new(ErrorKind::StorageFull, cause))
    }

    // ---- room for a write

    /// Decides whether a write fits in the active segment, or what has to happen first. This does
    /// no I/O unless the disk is full or State grows. A caller that cannot wait may get space that
    /// is allocated but not zero-filled. The space stays unused until [`Self::charge`].
    ///
    /// # Errors
    /// `Full` or `Io`; nothing was written.
    #[inline(always)]
    pub(crate) fn claim(
        &mut self,
        stream: &mut Stream,
        request: SpaceRequest,
        wait: Wait,
    ) -> Result<Room> {
        if request.state_growth > 0 {
            self.reserve_state(stream, request)?;
        }
        Ok(match self.is_full() {
            true => self.claim_on_full_disk(stream, request)?,
            false => match stream.check_room(request.len, keep_free(stream, request)) {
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
        })
    }

    /// Like [`Self::claim`], but makes room in the active segment at once, so that no other write can
    /// take it. For `doublings`, see [`Stream::with_lengthening`].
    #[cold]
    pub(crate) fn claim_in_place(
        &mut self,
        stream: &mut Stream,
        request: SpaceRequest,
        doublings: u32,
    ) -> Result<Room> {
        let room = self.claim(stream, request, Wait::No)?;
        if !matches!(room, Room::AfterExtension(_) | Room::InSuccessor) {
            return Ok(room);
        }
        let in_place = stream.with_lengthening(request.len, doublings, |stream| {
            // A longer segment needs a longer pool than two short ones.
            self.entry_len_max = 0;
            self.extend_for(stream, request)?;
            self.claim(stream, request, Wait::No)
        });
        match in_place {
            Err(Error::Full { .. }) => self.claim(stream, request, Wait::No),
            room => room,
        }
    }

    /// Accounts for a write for which [`Self::claim`] has just found room.
    #[inline(always)]
    pub(crate) fn charge(&mut self, stream: &Stream, request: SpaceRequest) {
        if request.class > SpaceClass::Rewrite {
            // `segment::length` relies on this.
            debug_assert!(
                stream.offsets().end() + request.len.batch as u64 + stream.options.reserve()
                    <= stream.active().preallocated_len(),
                "{request:?} at {:?} uses the segment reserve",
                stream.offsets()
            );
            self.entry_len = self.entry_len.saturating_add(request.len.batch as u64);
        } else if request.class < SpaceClass::Rewrite {
            self.charge_metadata(stream, request.len);
        }
    }

    fn charge_metadata(&mut self, stream: &Stream, len: WriteLen) {
        let batch = len.batch as u64;
        let written = batch + len.marker.map_or(0, |len| len as u64 + self.block);
        // The next State replaces all of it.
        self.record_garbage(written);
        self.full.standby_used = self.full.standby_used.map(|used| used + batch);
        self.full.pass_allowance = self.full.pass_allowance.saturating_sub(written);
        let fits = |used| used <= self.layout(stream).standby_capacity();
        debug_assert!(
            self.full.standby_used.is_none_or(fits),
            "the other standby file is too short for {:?}",
            self.full
        );
    }

    /// Whether the rewrite pool is long enough for a write.
    #[inline(always)]
    fn covers(&self, request: SpaceRequest) -> bool {
        request.class != SpaceClass::Entries
            || self.entry_len.saturating_add(request.len.with_reserved()) <= self.entry_len_max
    }

    /// Extends the rewrite pool and the active segment for a write, or enters the full-disk state.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn extend_for(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<()> {
        if self.is_full() {
            return Ok(());
        }
        match self.try_extend_for(stream, request) {
            // Admission then applies the rules for a full disk.
            Err(Error::Full { .. }) => self.record(stream, DiskEvent::AllocationFailed),
            result => _ = result?,
        }
        Ok(())
    }

    fn try_extend_for(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<Room> {
        if !self.covers(request) {
            self.check_reported_space(self.missing_len(stream, request.without_growth()))?;
            self.restock_pool(stream, request.len.with_reserved())?;
        }
        let keep_free = keep_free(stream, request);
        match self.or_release(|_| stream.room(request.len, keep_free)) {
            // The disk is not full only because the file cannot grow as far ahead as usual.
            Err(Error::Full { .. }) => {
                self.record(stream, DiskEvent::GrowthLimited);
                stream.allocate_step(request.len, keep_free)?;
                stream.room(request.len, keep_free)
            }
            room => room,
        }
    }

    #[cold]
    fn claim_on_full_disk(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<Room> {
        let pending_io = Arc::clone(&stream.pending_io);
        let _io = pending_io.begin(IoSlot::Writer);
        let is_in_pass = self.disk.is_reclaiming();
        match request.class {
            // Using the ballast would leave the waiting write without room too.
            SpaceClass::Vote
                if request.len.reserved > 0 && self.competes_on_full_disk(request.class) =>
            {
                self.claim_for_entries(stream, request)
            }
            SpaceClass::Vote | SpaceClass::Trim | SpaceClass::Reclaim => {
                self.claim_for_metadata(stream, request)
            }
            SpaceClass::Rewrite if is_in_pass => self.claim_for_rewrite(stream, request.len, 0),
            // `segment::length` relies on the segment reserve after new entries.
            SpaceClass::Borrowing => {
                self.claim_for_rewrite(stream, request.len, keep_free(stream, request))
            }
            SpaceClass::Entries if is_in_pass => {
                let cause = io::Error::new(ErrorKind::StorageFull, Reclaiming);
                Err(Error::io("write to", self.fs.root(), cause))
            }
            SpaceClass::Rewrite | SpaceClass::Entries => self.claim_for_entries(stream, request),
        }
    }

    /// Adds the reason why reclamation cannot make room, if it is known, to an error of a full disk.
    pub(crate) fn with_advice(&self, error: Error) -> Error {
        let advice = self.full.advice.as_ref().filter(|_| !error.is_reclaiming());
        match (error, advice) {
            (Error::Full { op, path, source }, Some(advice)) => {
                let source = io::Error::new(source.kind(), format!("{source}; {advice}"));
                Error::Full { op, path, source }
            }
            (error, _) => error,
        }
    }

    /// Finds room for entries, and leaves the full-disk state, if the ballast can be allocated and
    /// the active segment can grow by a step.
    fn claim_for_entries(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<Room> {
        self.restock(stream)?;
        let len = request.len;
        let keep_free = stream.reserve_after(len);
        let grows_in_place = stream.growth_for(len, keep_free).is_some();
        let extends_pool = len.with_reserved() > self.layout(stream).pool_step();
        if extends_pool || !grows_in_place {
            self.check_demand(stream, request)?;
            self.restock_pool(stream, len.with_reserved())?;
        }
        let room = self.or_release(|_| {
            if grows_in_place {
                stream.allocate_step(len, keep_free)?;
            }
            stream.room(len, keep_free)
        })?;
        if room == Room::Here {
            self.record(stream, DiskEvent::EntriesFit);
        }
        Ok(room)
    }

    /// Finds room for a rewrite during a pass.
    fn claim_for_rewrite(&mut self, stream: &mut Stream, len: WriteLen, keep: u64) -> Result<Room> {
        if !self.complete_standby(stream) {
            let cause = "the reserve for rewrites is used up; trim the oldest entries";
            return Err(self.no_room(cause));
        }
        self.room_from_pool(stream, len, keep)
    }

    /// Moves space from the rewrite pool to the active segment until a write fits.
    fn room_from_pool(&mut self, stream: &mut Stream, len: WriteLen, keep: u64) -> Result<Room> {
        loop {
            let room = self.or_release(|_| stream.room(len, keep));
            let is_full = matches!(room, Err(Error::Full { .. }));
            let drawn =
                if is_full { self.ballast.draw_from_pool(self.ballast.base_len) } else { 0 };
            if drawn == 0 {
                return room;
            }
            // Take all of it, before another process does. After a failure, the next attempt
            // reserves what it needs, or reports the error.
            let _ = stream.active().reserve(stream.active().disk_len() + drawn, 0);
        }
    }

    /// Finds room for a write without entries, within its class's share of a standby file.
    fn claim_for_metadata(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<Room> {
        let SpaceRequest { len, class, .. } = request;
        let layout = self.layout(stream);
        let capacity = layout.standby_capacity();
        let share = layout.standby_share(class);
        if self.full.standby_used.is_some_and(|used| used + len.batch as u64 > share) {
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
        if self.disk.is_reclaiming() && self.full.pass_allowance == 0 {
            return Ok(Room::AfterReclaim);
        }
        // Trims must fit even while a hold or a reader prevents the segment's replacement.
        let protects_trims = class == SpaceClass::Vote && stream.growth == Growth::Fixed;
        let keep_free = if protects_trims { (capacity - share) / 2 } else { 0 };
        // A rotation in the middle of a pass would cost the pool far more than this write.
        let room = match self.disk.is_reclaiming() && !self.is_using_standby() {
            true => self.room_from_pool(stream, len, 0),
            false => self.or_release(|_| stream.room(len, keep_free)),
        };
        match room {
            Err(Error::Full { .. }) if stream.has_writes() || !self.full.has_rotated => {
                Ok(Room::InSuccessor)
            }
            room => room,
        }
    }

    /// Checks that State stays within its limit after a write, and grows the standby files to hold
    /// it.
    fn reserve_state(&mut self, stream: &mut Stream, request: SpaceRequest) -> Result<()> {
        let len = self.state_len.saturating_add(request.state_growth);
        if len > stream.active().header.format.state_len_max() {
            let what = "the combined metadata of all groups would exceed 448 MiB";
            return Err(Error::Options { what });
        }
        let Err(e) = self.restock_standby(stream, len) else { return Ok(()) };
        // The standby files could not grow. A metadata slot may hold a vote, so State may still
        // grow as long as that leaves enough room for trims. New groups are rejected.
        let layout = Layout { state_len: len, ..self.layout(stream) };
        let used = self.full.standby_used.unwrap_or(0);
        let fits = layout.admits_growth(request.class, request.state_growth, used);
        if fits && !request.adds_groups { Ok(()) } else { Err(e) }
    }

    /// Records a change in the length of State, which that of the segments follows.
    #[inline(always)]
    pub(crate) fn record_state_growth(&mut self, stream: &mut Stream, growth: i64) {
        if growth != 0 {
            self.state_len = self.state_len.saturating_add_signed(growth);
            self.resize_segments(stream);
        }
    }

    #[cold]
    fn resize_segments(&self, stream: &mut Stream) {
        let format = stream.active().header.format;
        let len_min = format.segment_len_min(self.state_len, stream.options.large_segment_size);
        stream.sizing.set_len_min(len_min);
    }

    // ---- rotation

    /// Decides whether a successor for a write of this class may be created in free space.
    ///
    /// # Errors
    /// `Full` if it needs a standby file.
    pub(crate) fn admit_new_file(&mut self, stream: &mut Stream, class: SpaceClass) -> Result<()> {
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
    pub(crate) fn record_failed_allocation(&mut self, stream: &mut Stream) -> bool {
        self.record(stream, DiskEvent::AllocationFailed);
        !self.full.has_rotated
    }

    /// Restocks the ballast after a rotation, and returns whether it is complete. If the successor
    /// is a standby file, `used` is the bytes of batches in it.
    pub(crate) fn record_rotation(&mut self, stream: &mut Stream, used: Option<u64>) -> bool {
        self.full.has_rotated = used.is_some();
        self.set_standby_used(stream, used);
        self.resize_segments(stream);
        let is_restocked = self.restock(stream).is_ok();
        if is_restocked {
            self.restore_reserved_room(stream);
        } else {
            self.record(stream, DiskEvent::AllocationFailed);
        }
        is_restocked
    }
}

/// The bytes at the end of a segment that a write may not use: the segment reserve for new and
/// rewritten entries and for the room of waiting writes, and none for other writes.
#[inline(always)]
fn keep_free(stream: &Stream, request: SpaceRequest) -> u64 {
    let keeps_reserve = request.class >= SpaceClass::Rewrite || request.len.reserved > 0;
    if keeps_reserve { stream.reserve_after(request.len) } else { 0 }
}

#[cfg(test)]
mod tests;
