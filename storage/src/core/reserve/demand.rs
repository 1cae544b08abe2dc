//! Compares the space that writes need with the space that the kernel grants.
//!
//! A long write grows several files. Their sum is checked first, so that a write which is refused
//! has not taken space from other programs meanwhile.

use std::io::ErrorKind;

use super::{SpaceRequest, SpaceReserve};
use crate::{
    directory::{is_reported_to_lack, lacks_space, try_allocation},
    error::{Error, Result},
    fs::{Dir, is_full},
    group::SpaceClass,
    segment::FILL_STEP,
    space::{Layout, disk::DiskState, plan::Free},
    stream::{Stream, WriteLen},
};

/// Waiting writes can reserve a segment divided by this number, or else the longest of them.
const RESERVED_DIVISOR: u64 = 4;

impl SpaceReserve {
    /// About how many bytes the files have to grow for a write.
    pub(super) fn missing_len(&self, stream: &Stream, request: SpaceRequest) -> u64 {
        let mut layout = self.layout(stream);
        let mut for_standby = 0;
        let has_entries = request.class >= SpaceClass::Rewrite;
        let mut for_segment =
            if has_entries { segment_growth(stream, layout, request.len) } else { 0 };
        let entries = if has_entries { request.len.with_reserved() } else { 0 };
        let state_len = layout.state_len + request.state_growth;
        let resized = Layout { state_len, ..layout }.with_resized_standby();
        if request.state_growth > 0 && resized.standby_len > layout.standby_len {
            for_standby = 2 * (resized.standby_len - layout.standby_len);
            for_segment = for_segment.max(resized.resume_len());
            layout = resized;
        }
        let pool_len = self.pool_target(stream, layout, self.pool_lead(stream, entries).0);
        for_standby + for_segment + pool_len.saturating_sub(self.ballast.pool_len())
    }

    /// Checks that `len` bytes can be allocated.
    ///
    /// # Errors
    /// `Full`. Any other failure is left to the call that needs the space.
    fn check_space(&mut self, len: u64) -> Result<()> {
        if len == 0 {
            return Ok(());
        }
        self.or_release(|space| match try_allocation(&*space.fs, len) {
            // The sum may exceed a limit on the size of one file.
            Err(e) if is_full(&e) && e.kind() != ErrorKind::FileTooLarge => {
                Err(Error::io("reserve space in", space.fs.dir_path(Dir::Tmp), e))
            }
            _ => Ok(()),
        })
    }

    /// Like [`Self::check_space`], but trusts a report that there is enough, which is faster.
    pub(super) fn check_reported_space(&mut self, len: u64) -> Result<()> {
        if is_reported_to_lack(&*self.fs, len) { self.check_space(len) } else { Ok(()) }
    }

    /// Checks that the disk has room for a write, without preparing that room.
    ///
    /// # Errors
    /// `Full`.
    pub(crate) fn check_demand(&mut self, stream: &Stream, request: SpaceRequest) -> Result<()> {
        self.check_space(self.missing_len(stream, request.without_growth()))
    }

    /// Asks the kernel how much space there is beside the complete ballast.
    pub(crate) fn probe(&mut self, stream: &mut Stream) -> Free {
        if self.restock(stream).is_err() {
            return Free::TooLittle;
        }
        let wanted = self.waiters.demand.map_or(0, |request| self.missing_len(stream, request));
        let wanted = wanted.max(self.claimed_len);
        let least = self.layout(stream).resume_len().saturating_sub(stream.unused_len());
        let least = least.max(wanted);
        if least > 0 && lacks_space(&*self.fs, least) {
            Free::TooLittle
        } else if lacks_space(&*self.fs, stream.segment_len().max(wanted).saturating_mul(2)) {
            Free::Enough
        } else {
            Free::Ample
        }
    }

    /// Tells each waiting write whether the pass that has just ended has left room for it.
    pub(super) fn assess_waiters(&mut self, stream: &mut Stream) {
        let is_restocked = self.waiters.is_empty() || self.restock(stream).is_ok();
        let mut waiters = std::mem::take(&mut self.waiters);
        // Only the lengths in this range need another call to the kernel.
        let mut unknown = 1..u64::MAX;
        waiters.assess(|request| {
            let len = self.missing_len(stream, request);
            if is_restocked && unknown.contains(&len) {
                match self.check_space(len) {
                    Ok(()) => unknown.start = len + 1,
                    Err(_) => unknown.end = len,
                }
            }
            is_restocked && len < unknown.start
        });
        self.waiters = waiters;
    }

    /// The room that other writes must leave for the waiting ones.
    pub(crate) fn reserved_len(&self, stream: &Stream) -> u64 {
        let has_plenty = self.disk == DiskState::Available;
        let shared = if has_plenty { stream.segment_len() / RESERVED_DIVISOR } else { 0 };
        self.waiters.reserved_len(shared)
    }

    /// Whether a write of `class` has to leave that room on a full disk. Usually only new entries
    /// compete for the space that a pass has freed.
    pub(crate) fn competes_on_full_disk(&self, class: SpaceClass) -> bool {
        match class {
            SpaceClass::Entries => true,
            SpaceClass::Vote => self.waiters.has_starved() && !self.disk.is_reclaiming(),
            _ => false,
        }
    }

    /// Extends a new segment for the waiting writes, whose room the rotation has taken.
    pub(super) fn restore_reserved_room(&mut self, stream: &mut Stream) {
        let len = WriteLen { reserved: self.reserved_len(stream), ..WriteLen::new(0, None) };
        if len.reserved > 0 && !self.is_full() {
            // After a failure, the next write asks for the extension.
            let _ = stream.room(len, stream.reserve_after(len));
        }
    }
}

/// The bytes by which the segments grow for a batch of entries.
fn segment_growth(stream: &Stream, layout: Layout, len: WriteLen) -> u64 {
    stream.growth_for(len, stream.reserve_after(len)).unwrap_or_else(|| {
        let empty = layout.overhead() + layout.reserve();
        // The unused end of the old segment is freed only once its successor exists.
        let filled = (empty + len.with_reserved()).saturating_sub(stream.unused_len());
        filled.max((empty + FILL_STEP).min(layout.segment_len))
    })
}
