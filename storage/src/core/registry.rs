//! The writer's registry of groups: which ones exist, and which have written since the last marker.
//!
//! ```text
//!   number ──▶ log, whose newest version has the group's last sequence number
//!                ╰─▶ links in batches, lists in markers, rows in State
//! ```
//!
//! A single log consists of group 0 only. The writer lock protects the registry.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak, atomic::Ordering},
};

use crate::{
    batch::{
        Format,
        groups::{
            GroupNumber, IDLE_SEQS, NewGroup, SharedState, seq_distance, summary::MarkerSummary,
            write::GroupOps,
        },
    },
    cpu::prefetch::prefetch_at,
    group::{Effect, GroupList, Version},
    layout::SegmentId,
    read::published::{PublishedLog, ReadShared},
    segment::Segment,
    stream::offsets::WriteOffsets,
};

/// The most creations that wait for a marker. They fit in its page.
const UNMARKED_CREATIONS_MAX: usize = 64;

/// The logs of all groups at one time, in the order of their numbers.
pub(crate) type Logs = Arc<Vec<Arc<PublishedLog>>>;

/// Groups in the order of their numbers, each with one of its versions.
pub(crate) type GroupVersions = Vec<(Arc<PublishedLog>, Arc<Version>)>;

/// The oldest sealed segment with a live entry of `logs`, or `limit` if that is older.
pub(crate) fn oldest_live(logs: &Logs, limit: SegmentId) -> SegmentId {
    logs.iter().filter_map(|log| log.newest().index.oldest()).fold(limit, SegmentId::min)
}

/// All existing groups.
#[derive(Debug, Default)]
pub(crate) struct GroupRegistry {
    /// Group 0 always exists. A task that visits all logs takes a snapshot, which costs the writer
    /// nothing unless it adds or removes a group meanwhile.
    logs: Logs,
    /// The logs of removed groups that may still have readers.
    removed: Vec<Weak<PublishedLog>>,
    /// The next group number.
    next: GroupNumber,
    /// Numbers from `next` on that snapshot files have, because a group's creation was lost.
    taken: BTreeSet<GroupNumber>,
    /// The sequence number of the last batch before the newest marker.
    marker: u64,
    /// The groups that have written since that marker, each with the number of its last batch.
    writers: Vec<(GroupNumber, u64)>,
    /// The groups that were created since that marker.
    created: Vec<(GroupNumber, NewGroup)>,
    /// The offset of the first batch after that marker.
    marked_at: Option<u64>,
}

impl GroupRegistry {
    pub(crate) fn new(list: GroupList, read_shared: &Arc<ReadShared>) -> Self {
        let GroupList { groups, next } = list;
        let publish = |group| Arc::new(PublishedLog::new(group, Arc::clone(read_shared)));
        let mut logs: Vec<_> = groups.into_iter().map(publish).collect();
        logs.sort_unstable_by_key(|log| log.number);
        debug_assert_eq!(logs[0].number, 0, "the default log is missing");
        // A repair by an earlier release may have recorded a number that is in use.
        let unused = logs.last().map_or(1, |last| last.number.saturating_add(1));
        let next = next.unwrap_or(0).max(unused);
        Self { logs: Arc::new(logs), next, ..Self::default() }
    }

    /// The number of groups, including group 0.
    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.logs.len()).unwrap_or(u32::MAX)
    }

    /// The default log, which every directory has.
    pub(crate) fn group0(&self) -> &Arc<PublishedLog> {
        &self.logs[0]
    }

    pub(crate) const fn logs(&self) -> &Logs {
        &self.logs
    }

    /// The log of an existing group.
    pub(crate) fn log(&self, number: GroupNumber) -> Option<&Arc<PublishedLog>> {
        self.logs.get(self.position_of(number)).filter(|log| log.number == number)
    }

    /// Allocates `count` consecutive group numbers and returns the first, or `None` if exhausted.
    pub(crate) fn allocate_numbers(&mut self, count: usize) -> Option<GroupNumber> {
        let mut first = self.next;
        let count = GroupNumber::try_from(count).ok()?;
        while let Some(taken) = self.taken.range(first..first.checked_add(count)?).next_back() {
            first = taken + 1;
        }
        self.next = first + count;
        Some(first)
    }

    /// Keeps these numbers from being allocated, so that no new group inherits their snapshots.
    pub(crate) fn skip_numbers(&mut self, numbers: BTreeSet<GroupNumber>) {
        self.taken = numbers;
    }

    /// The oldest sealed segment with a live entry, or `limit` if that is older or there is none.
    pub(crate) fn oldest_live(&self, limit: SegmentId) -> SegmentId {
        oldest_live(&self.logs, limit)
    }

    /// What State and markers record about the directory, given the oldest segment that it needs.
    pub(crate) const fn shared_state(&self, oldest: SegmentId) -> SharedState {
        SharedState { next_group: self.next, oldest_segment: oldest }
    }

    /// Encodes the marker after batch `seq`. `batch` holds that batch's changes if they have not
    /// been applied yet, and is empty otherwise.
    pub(crate) fn encode_marker(
        &self,
        format: Format,
        seq: u64,
        oldest: SegmentId,
        batch: &[(&GroupOps<'_>, &Effect)],
    ) -> Vec<u8> {
        let mut now: Vec<GroupNumber> = batch.iter().map(|(part, _)| part.number).collect();
        now.sort_unstable();
        let before = self.writers.iter().filter(|(number, _)| now.binary_search(number).is_err());
        let before = before.map(|&(number, last)| (number, seq_distance(seq, last)));
        let parts = || batch.iter().map(|(part, _)| *part);
        let hard_states =
            batch.iter().filter(|(part, effect)| effect.changes_hard_state && !part.is_destroyed);
        let created = parts().filter_map(|part| Some((part.number, part.created?)));
        let summary = MarkerSummary {
            since: Some(self.marker),
            shared: self.shared_state(oldest),
            writers: before.chain(now.iter().map(|&number| (number, 0))).collect(),
            created: self.created.iter().copied().chain(created).collect(),
            destroyed: parts().filter(|part| part.is_destroyed).map(|part| part.number).collect(),
            hard_states: hard_states.map(|(part, effect)| (part.number, &effect.after)).collect(),
        };
        let group0 = self.group0().version();
        let changed = batch.iter().find(|(part, _)| part.number == 0);
        format.encode_marker(&summary, changed.map_or(&group0.state, |(_, effect)| &effect.after))
    }

    /// Records that a marker was written after batch `seq`.
    pub(crate) fn record_marker(&mut self, seq: u64) {
        debug_assert!(seq >= self.marker, "marker {seq} follows marker {}", self.marker);
        self.marker = seq;
        self.writers.clear();
        self.created = Vec::new();
        self.marked_at = None;
    }

    /// Whether `count` more creations can wait for a later marker.
    pub(crate) const fn can_defer_marker(&self, count: usize) -> bool {
        self.created.len() + count <= UNMARKED_CREATIONS_MAX
    }

    pub(crate) const fn has_unmarked_creations(&self) -> bool {
        !self.created.is_empty()
    }

    /// Whether the next batch, which has these `effects`, needs a marker because one of its groups
    /// has not written for a long time or because 1 MiB was written since the last marker. If a
    /// page is damaged later, the marker identifies the groups that wrote to it.
    pub(crate) fn is_marker_due<'a>(
        &mut self,
        mut effects: impl Iterator<Item = &'a Effect>,
        offsets: &WriteOffsets,
    ) -> bool {
        const MARKER_INTERVAL: u64 = 1 << 20;
        let from = *self.marked_at.get_or_insert(offsets.end());
        // If the write offset is below `from`, the log has rotated. The distance then counts as 0,
        // because a new segment starts with a marker.
        offsets.end().saturating_sub(from) >= MARKER_INTERVAL
            || effects.any(|effect| seq_distance(offsets.seq() + 1, effect.before) >= IDLE_SEQS)
    }

    /// Starts to load what [`Self::record_write`] needs.
    #[inline(always)]
    pub(crate) fn prefetch_writer(&self, log: &PublishedLog) {
        let at = log.writer_position.load(Ordering::Relaxed);
        prefetch_at(self.writers.as_ptr().wrapping_add(at).addr(), 1);
    }

    /// Records that a group wrote the batch `seq`.
    #[inline(always)]
    pub(crate) fn record_write(&mut self, log: &PublishedLog, seq: u64) {
        // The position is stale if it dates from before the last marker.
        match self.writers.get_mut(log.writer_position.load(Ordering::Relaxed)) {
            Some((number, last)) if *number == log.number => *last = seq,
            _ => {
                log.writer_position.store(self.writers.len(), Ordering::Relaxed);
                self.writers.push((log.number, seq));
            }
        }
    }

    /// Registers a new group.
    pub(crate) fn add(&mut self, log: &Arc<PublishedLog>, created: NewGroup) {
        let number = log.number;
        debug_assert!(self.log(number).is_none(), "group number {number} is assigned twice");
        let at = self.position_of(number);
        Arc::make_mut(&mut self.logs).insert(at, Arc::clone(log));
        self.created.push((number, created));
    }

    /// Unregisters removed groups. A marker follows their removal, and clears the list of writers.
    pub(crate) fn remove(&mut self, numbers: impl Iterator<Item = GroupNumber>) {
        let mut positions = Vec::new();
        for number in numbers {
            let at = self.position_of(number);
            if let Some(gone) = self.logs.get(at).filter(|log| log.number == number) {
                self.removed.push(Arc::downgrade(gone));
                positions.push(at);
            }
        }
        if positions.is_empty() {
            return;
        }
        // One pass for all groups, because each removal would move the rest of the list.
        positions.sort_unstable();
        let mut positions = positions.into_iter().peekable();
        let mut all = 0..;
        Arc::make_mut(&mut self.logs).retain(|_| {
            let at = all.next();
            positions.next_if(|removed| Some(*removed) == at).is_none()
        });
    }

    /// Moves the empty logs of removed groups to a new segment, so that their readers keep no
    /// older one open.
    pub(crate) fn advance_removed(&mut self, active: &Arc<Segment>) {
        self.removed.retain(|log| log.upgrade().inspect(|log| log.advance_to(active)).is_some());
    }

    fn position_of(&self, number: GroupNumber) -> usize {
        self.logs.partition_point(|log| log.number < number)
    }
}
