//! The planner: chooses the next step of reclamation from a measurement of the store.
//!
//! It keeps no state, so after a restart it continues from whatever it finds.
//!
//! INVARIANT: no segment is rewritten or sealed that is newer than the application's last write. A
//! store therefore comes to rest when writes stop, however wrong the measurement is.

use super::{Layout, SegmentUsage, Usage, reserve::Pass, sizing::GROWTH_MIN};
use crate::{layout::SegmentId, options::Options};

/// Segments may occupy this multiple of the live data, plus two segments, before a rewrite.
const SPACE_FACTOR: u64 = 2;
/// Reclamation is behind if the segments occupy this multiple of that limit.
const BEHIND_FACTOR: u64 = 2;
/// A segment is rewritten earlier if its live data is at most its capacity divided by this number,
/// because that is cheap.
const CHEAP_DIVISOR: u64 = 16;
/// A segment's capacity counts as at least its length divided by this number.
const CAPACITY_MIN_DIVISOR: u64 = 8;
/// No rewrite is due in a store with at most the capacity of this many segments.
const SMALL_STORE_SEGMENTS: u64 = 3;
/// The number of dead segments that justifies an early rotation of a busy log.
const BUSY_DEAD_COUNT: usize = 4;
/// A log can leave its garbage for later while the disk has room for this many segments.
pub(crate) const AMPLE_FREE_SEGMENTS: u64 = 8;
/// On a full disk, a pass must gain at least the bytes that it rewrites divided by this number.
/// Less could consist only of the reserves at the ends of the segments.
pub(super) const GAIN_DIVISOR: u64 = 4;

/// What reclamation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Keep the segments in proportion to the live data. A busy log with room can wait for trims.
    /// `postponed` is the segment of the last [`Action::Postpone`].
    Tidy { can_wait: bool, postponed: Option<SegmentUsage> },
    /// Let a throttled write proceed.
    CatchUp,
    /// Free the dead segments, and rewrite nothing.
    Release,
    /// Free what a small log has left over.
    Shrink { has_room: bool },
    /// Make room for entries on a full disk.
    Resume(FullDisk),
    /// Gain this many bytes on a full disk, for a batch that borrows them.
    Borrow(FullDisk, u64),
}

/// What the planner needs to know about a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FullDisk {
    pub(crate) free: Free,
    /// The bytes that rewrites can take from the pool and the active segment.
    pub(crate) spare: u64,
    /// Whether a hold prevents deletions.
    pub(crate) is_held: bool,
}

/// The space that the kernel grants beside the complete ballast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Free {
    TooLittle,
    /// Entries fit.
    Enough,
    /// So many entries fit that reclamation can continue in the background.
    Ample,
}

/// The next step, or why there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Move the live entries of this sealed segment to the active one.
    Rewrite(SegmentUsage),
    /// Rotate, so that the active segment can be rewritten or shortened.
    Seal,
    /// Make the dead segments obsolete.
    Release,
    /// Find out what a rewrite of this segment takes, because it may free more than it seems to.
    Measure(SegmentUsage),
    /// This segment is due, but trims may empty it first.
    Postpone(SegmentUsage),
    Done,
    /// A hold prevents the goal.
    Held,
    /// No pass on the full disk would gain enough.
    TooLittleGarbage,
    /// A small log has no room to shrink.
    NoRoomForCopy,
}

/// The most live bytes of a *small* log, whose files follow its data instead of its past writes.
pub(crate) const fn small_len_max(options: &Options) -> u64 {
    options.segment_size / 16
}

/// Whether a batch of `len` bytes would repay a pass over `live` bytes, as that much garbage does.
pub(crate) const fn is_long(layout: Layout, len: u64, live: u64) -> bool {
    layout.can_rewrite && len > GROWTH_MIN && len > live / GAIN_DIVISOR
}

/// The usual limit for the segments of a store with `live` bytes.
const fn usual_len(live: u64, segment_len: u64) -> u64 {
    SPACE_FACTOR * live + 2 * segment_len
}

/// The length of the segments above which reclamation is behind the application.
pub(crate) fn behind_len(live: u64, segment_len: u64, budget: u64) -> u64 {
    (BEHIND_FACTOR * usual_len(live, segment_len)).max(budget.saturating_add(2 * segment_len))
}

/// How much of `len` bytes of segments a store keeps only because of its `budget`.
pub(crate) fn tolerated_len(len: u64, live: u64, segment_len: u64, budget: u64) -> u64 {
    // A segment is deleted up to two rotations after it becomes due.
    len.min(budget.saturating_add(2 * segment_len)).saturating_sub(usual_len(live, segment_len))
}

/// The part of `Options::space_budget` that a volume with `free` bytes can afford. Garbage thus never
/// takes more than it leaves to others, and nothing if the free space is short or unknown.
pub(crate) fn usable_budget(wanted: u64, free: u64, segment_len: u64) -> u64 {
    wanted.min(free.saturating_sub(AMPLE_FREE_SEGMENTS * segment_len))
}

impl Usage {
    /// The next step toward `goal`.
    pub(crate) fn plan(&self, goal: Goal) -> Action {
        match goal {
            Goal::Tidy { can_wait, postponed } => self.tidy(can_wait, postponed),
            // Below twice the limit, the worker can catch up without the writers.
            Goal::CatchUp if !self.is_behind() => Action::Done,
            Goal::CatchUp => self.due().map_or(Action::Done, Action::Rewrite),
            Goal::Release if self.has_new_garbage && !self.split().0.is_empty() => Action::Release,
            Goal::Release => Action::Done,
            Goal::Shrink { has_room } => match self.shrink() {
                Action::Done => Action::Done,
                // A failed rotation would make the disk count as full.
                _ if !has_room => Action::NoRoomForCopy,
                action => action,
            },
            // Rewrites would use up the pool without freeing a segment.
            Goal::Resume(disk) | Goal::Borrow(disk, _) if disk.is_held => Action::Held,
            Goal::Resume(disk) => self.resume(disk),
            Goal::Borrow(_, 0) => Action::Done,
            Goal::Borrow(disk, len) => self.borrow(disk, len),
        }
    }

    fn tidy(&self, can_wait: bool, postponed: Option<SegmentUsage>) -> Action {
        let due = self.due();
        // In a busy log, trims often drop the entries about as soon as a rewrite would have moved
        // them. It waits while each measurement finds a quarter less than the one before.
        let is_shrinking = |due: SegmentUsage| {
            postponed.is_none_or(|before| before.id != due.id || due.live <= before.live / 4 * 3)
        };
        // A budget has already given the trims their time.
        let may_postpone = can_wait && self.budget == 0 && !self.is_behind();
        // An early rotation wastes the rest of the active segment, and a busy log soon rotates anyway.
        let dead_count_min = match self.active().end > self.layout.segment_len / 2 {
            _ if can_wait => BUSY_DEAD_COUNT,
            true => 1,
            false => 2,
        };
        match due {
            Some(due) if !may_postpone || !is_shrinking(due) => Action::Rewrite(due),
            _ if self.has_new_garbage && self.split().0.len() >= dead_count_min => Action::Release,
            Some(due) => Action::Postpone(due),
            None => {
                let old = self.measurable().filter(|segment| self.is_beyond_budget(segment));
                old.map_or(Action::Done, Action::Measure)
            }
        }
    }

    /// The uncertain segment, if it could be rewritten.
    fn measurable(&self) -> Option<SegmentUsage> {
        self.uncertain.filter(|segment| self.layout.can_rewrite && segment.id <= self.last_written)
    }

    /// Whether there is a budget, and the segments from this one on exceed it.
    fn is_beyond_budget(&self, segment: &SegmentUsage) -> bool {
        let newer = self.segments.iter().filter(|it| it.id >= segment.id);
        self.budget > 0 && newer.map(|it| it.len).sum::<u64>() > self.budget
    }

    fn shrink(&self) -> Action {
        // The unused end of a sealed segment is no gain, because the next one would keep as much.
        let mut written = self.clone();
        written.segments.iter_mut().for_each(|segment| segment.len = segment.end);
        let is_old = self.segments[0].id <= self.last_written;
        // Without rewrites, a single log can still move as a whole, because it is small.
        match written.first_source(true, |pass| pass.gain() > pass.live) {
            Some(source) => self.empty(source),
            None if is_old && written.dead_len() > self.layout.rotation_cost() => Action::Release,
            None if self.is_oversized() => Action::Seal,
            None => Action::Done,
        }
    }

    fn resume(&self, disk: FullDisk) -> Action {
        let is_worthwhile =
            |pass: &Pass| disk.free != Free::Ample && pass.gain() > pass.live / GAIN_DIVISOR;
        if let Some(action) = self.pass_step(disk, is_worthwhile) {
            return action;
        }
        match disk.free {
            Free::TooLittle if self.is_oversized() => Action::Seal,
            Free::TooLittle => self.measurable().map_or(Action::TooLittleGarbage, Action::Measure),
            Free::Enough | Free::Ample => Action::Done,
        }
    }

    fn borrow(&self, disk: FullDisk, len: u64) -> Action {
        let dead_len = self.dead_len();
        if dead_len >= len + self.layout.rotation_cost() {
            return Action::Release;
        }
        let step = self.pass_step(disk, |pass| pass.gain() + dead_len > len);
        step.unwrap_or(Action::TooLittleGarbage)
    }

    /// What a pass may cost the pool beside its gain. The copies may be longer than estimated. If the
    /// oldest segment was not filled, the next one may also need a longer pool.
    pub(crate) fn rewrite_risk(&self) -> u64 {
        const ERROR_DIVISOR: u64 = 16;
        let Some(oldest) = self.segments.iter().find(|segment| segment.live > 0) else { return 0 };
        let longest = self.segments.iter().map(|segment| segment.live).fold(oldest.live, u64::max);
        let unfilled = oldest.len.saturating_sub(oldest.end);
        unfilled.min(longest - oldest.live) + longest / ERROR_DIVISOR
    }

    /// The least rewrite pool that must remain after a batch of `len` bytes has borrowed from it.
    pub(crate) fn pool_len_after(&self, len: u64, adds_data: bool) -> u64 {
        let mut pass = Pass::new(self.layout);
        for segment in self.sealed() {
            let written = segment.end.saturating_sub(self.layout.overhead());
            pass.add(segment.live.min(written), segment.len);
        }
        pass.add(self.active().live + len, self.active().len + len);
        pass.pool_len_min(adds_data)
    }

    /// The next step of a pass on a full disk, which rewrites the first run that `accepts` allows.
    fn pass_step(&self, disk: FullDisk, accepts: impl Fn(&Pass) -> bool) -> Option<Action> {
        let dead_len = self.dead_len();
        let source = self.first_source(self.layout.can_rewrite, accepts);
        let keeps_dead = |source: &SegmentUsage| {
            source.live <= disk.spare
                && !self.layout.releases_before(dead_len, self.active().end + source.live)
        };
        if dead_len > 0 && !source.as_ref().is_some_and(keeps_dead) {
            return Some(Action::Release);
        }
        source.map(|source| self.empty(source))
    }

    /// The oldest segment that is not dead, if `accepts` a pass over it and any number of later ones.
    fn first_source(
        &self,
        can_move: bool,
        accepts: impl Fn(&Pass) -> bool,
    ) -> Option<SegmentUsage> {
        let needed = self.split().1;
        let mut pass = Pass::new(self.layout);
        for segment in needed {
            let is_active = segment.id == self.active().id;
            if segment.id > self.last_written
                || is_active && !self.can_seal
                || !can_move && segment.live > 0
            {
                return None;
            }
            // Sealing costs another segment, which stays if it receives any entry.
            let keeps_new = is_active && pass.live + segment.live > 0;
            let sealing_cost = if keeps_new { self.layout.rotation_cost() } else { 0 };
            pass.add(segment.live, segment.len.saturating_sub(sealing_cost));
            if accepts(&pass) {
                return needed.first().copied();
            }
        }
        None
    }

    fn empty(&self, source: SegmentUsage) -> Action {
        if source.id == self.active().id { Action::Seal } else { Action::Rewrite(source) }
    }

    fn dead_len(&self) -> u64 {
        self.split().0.iter().map(|segment| segment.len).sum()
    }

    /// Whether a successor would take less space than the unused end of the active segment.
    fn is_oversized(&self) -> bool {
        self.active().id <= self.last_written && self.unused > self.layout.unused_len_max()
    }

    /// The segment to rewrite next while the disk has room, if that is worthwhile.
    fn due(&self) -> Option<SegmentUsage> {
        let (dead, needed) = self.split();
        let oldest = self.sealed().get(dead.len())?;
        let segment_len = self.layout.segment_len;
        let size = self.capacity_of(segment_len);
        let capacity: u64 = needed.iter().map(|it| self.capacity_of(it.len.max(segment_len))).sum();
        let is_cheap =
            oldest.live <= size / CHEAP_DIVISOR && capacity > self.sealed_live() + 2 * size;
        let is_small = capacity + dead.len() as u64 * size <= SMALL_STORE_SEGMENTS * size;
        let is_allowed = self.layout.can_rewrite && oldest.id <= self.last_written;
        let is_needed = self.room().is_none() && self.has_enough_garbage();
        let is_over_budget = self.occupied_len() > self.budget;
        (is_allowed && is_over_budget && !is_small && (is_cheap || is_needed)).then_some(*oldest)
    }

    /// The part of a segment of `len` bytes that entries can use. A rewrite cannot free the rest,
    /// so counting it as garbage would rewrite a store with a large State after every write.
    fn capacity_of(&self, len: u64) -> u64 {
        len.saturating_sub(self.layout.overhead()).max(len / CAPACITY_MIN_DIVISOR)
    }

    fn sealed_live(&self) -> u64 {
        self.live() - self.active().live
    }

    /// Whether a rewrite of all sealed segments would free at least half as much as it copies.
    /// Otherwise the new segments could exceed the limit too, and be rewritten after every write.
    fn has_enough_garbage(&self) -> bool {
        let live = self.sealed_live();
        let written: u64 = self.sealed()[self.split().0.len()..].iter().map(|it| it.end).sum();
        // Large entries may leave half of each new segment empty.
        let room = self.capacity_of(self.layout.segment_len - self.layout.reserve());
        written > live + live / 2 + (2 * live / room + 1) * self.layout.overhead()
    }

    /// The space of the segments that are not dead, once each has its full length.
    fn occupied_len(&self) -> u64 {
        self.split().1.iter().map(|segment| segment.len.max(self.layout.segment_len)).sum()
    }

    /// The bytes by which the segments can grow within their usual limit, or within the budget.
    pub(crate) fn room(&self) -> Option<u64> {
        let limit = usual_len(self.sealed_live(), self.layout.segment_len).max(self.budget);
        limit.checked_sub(self.occupied_len())
    }

    fn room_until_behind(&self) -> Option<u64> {
        let limit = behind_len(self.sealed_live(), self.layout.segment_len, self.budget);
        limit.checked_sub(self.occupied_len())
    }

    /// Whether the segments occupy more than twice their usual limit, and well over the budget.
    pub(crate) fn is_behind(&self) -> bool {
        self.room_until_behind().is_none()
    }

    /// The first active segment with which [`Self::is_behind`] holds, if nothing is freed.
    pub(crate) fn behind_from(&self) -> SegmentId {
        let count = self.room_until_behind().map_or(0, |room| room / self.layout.segment_len + 1);
        self.active().id.saturating_add(count)
    }

    /// Whether a small, quiet log has enough to free. `spare_len` is the length of the rewrite pool
    /// and of the files for future segments, and `rate` the bytes that it writes in a minute.
    ///
    /// A new segment costs about a MiB of zeros, so the log waits for about as much garbage, which is
    /// `slack`, and for half a minute of its writes.
    pub(crate) fn should_shrink(&self, spare_len: u64, slack: u64, rate: u64) -> bool {
        let layout = self.layout;
        let written: u64 = self.segments.iter().map(|segment| segment.end).sum();
        let unused = self.unused.saturating_sub(layout.reserve() + GROWTH_MIN);
        let kept = 2 * (layout.overhead() + self.live());
        // A single log has no pool, so it can wait longer within the same space.
        let slack = if layout.can_rewrite { slack / 2 } else { 2 * slack };
        let pool = layout.pool_len_max(self.live());
        written + unused + spare_len > kept + pool + slack + rate / 2
    }

    /// The free space that a small log needs in order to shrink.
    pub(crate) fn copies_len(&self) -> u64 {
        2 * (self.layout.resume_len() + self.live())
    }
}
