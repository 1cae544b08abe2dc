//! Rewrites the live entries of an old segment to the active one, so that its file can be deleted.
//!
//! Entries are read without a lock and checked again under the writer lock. An entry that stays
//! unreadable is eventually rewritten without its payload, and its segment is quarantined.
//!
//! INVARIANT: a rewrite changes no group's log. It skips entries that were trimmed, truncated or
//! refilled after they were read.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    batch::{
        change::AppendedRun,
        groups::{
            GroupNumber,
            write::{RewriteOp, encode_rewrite},
        },
    },
    entry::{Entry, EntryId, Lack},
    error::Result,
    group::{SpaceClass, Version},
    layout::SegmentId,
    read::{
        LogReader,
        batch_cache::{CachedBatch, ReplacedVersions},
        published::PublishedLog,
    },
    stream::{WriteLen, WrittenBatch},
    write::{Wal, Writer, quarantine},
};

/// The most bytes that one batch rewrites, unless a single entry is larger.
const BATCH: u64 = 64 << 10;

/// The number of attempts to read an entry before it is abandoned, and the time between them.
const TRIES: u32 = 10;
const PAUSE: Duration = Duration::from_secs(60);

/// The attempts to rewrite a segment whose remaining live entries are unreadable.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnreadableSegment {
    segment: SegmentId,
    tries: u32,
    last: Instant,
}

impl UnreadableSegment {
    /// Counts another attempt, unless the previous one was less than `pause` ago.
    fn next_attempt(
        before: Option<Self>,
        segment: SegmentId,
        pause: Duration,
        now: Instant,
    ) -> Self {
        match before.filter(|before| before.segment == segment) {
            None => Self { segment, tries: 1, last: now },
            Some(before) if now - before.last < pause => before,
            Some(Self { tries, .. }) => Self { segment, tries: tries + 1, last: now },
        }
    }
}

/// One group's part of a rewrite batch.
struct RewriteItem {
    log: Arc<PublishedLog>,
    content: RewriteContent,
}

enum RewriteContent {
    /// At least one entry.
    Entries(Vec<Entry>),
    /// An entry whose payload is unreadable.
    Lost(Lack),
}

impl RewriteItem {
    fn item(&self) -> RewriteOp<'_> {
        let number = self.log.number;
        match &self.content {
            RewriteContent::Entries(entries) => RewriteOp::Entries(number, entries),
            RewriteContent::Lost(Lack { id, checksum, .. }) => {
                RewriteOp::Lost(number, *id, *checksum)
            }
        }
    }

    /// Splits the entries into runs with the same term and tag.
    fn runs(&self) -> Vec<AppendedRun> {
        let run = |run: &[Entry]| AppendedRun {
            first: run[0].id,
            count: run.len() as u64,
            bytes: run.iter().map(|entry| entry.payload.len() as u64).sum(),
        };
        let kind = |entry: &Entry| (entry.id.term, entry.id.tag);
        match &self.content {
            RewriteContent::Entries(entries) => {
                entries.chunk_by(|a, b| kind(a) == kind(b)).map(run).collect()
            }
            RewriteContent::Lost(lack) => vec![AppendedRun { first: lack.id, count: 1, bytes: 0 }],
        }
    }

    fn ends(&self) -> (EntryId, EntryId) {
        match &self.content {
            RewriteContent::Entries(entries) => (entries[0].id, entries[entries.len() - 1].id),
            RewriteContent::Lost(lack) => (lack.id, lack.id),
        }
    }

    /// Whether all of the entries are still live in `segment`.
    fn is_live_in(&self, segment: SegmentId) -> bool {
        let Version { state, index: map, .. } = &*self.log.version();
        let (first, last) = self.ends();
        let held = map.first_live_range(segment, state.first);
        held.is_some_and(|(from, next)| from == first.index && last.index < next)
    }
}

impl Wal {
    /// Rewrites one batch of a sealed segment's live entries. Returns about how many bytes it
    /// wrote, and 0 if no readable entry is left.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub(crate) fn try_rewrite_batch(&self, from: SegmentId) -> Result<u64> {
        self.rewrite_some(from, || self.take(from))
    }

    /// Like [`Self::try_rewrite_batch`], but eventually abandons unreadable payloads.
    pub(super) fn rewrite_batch(&self, from: SegmentId, now: Instant) -> Result<u64> {
        match self.try_rewrite_batch(from)? {
            0 if self.has_live_entries(from) => self.abandon_unreadable(from, now),
            len => Ok(len),
        }
    }

    pub(super) fn has_live_entries(&self, segment: SegmentId) -> bool {
        self.live_ranges(segment, 0).next().is_some()
    }

    /// Rewrites each group's first unreadable entry without its payload, once reading has failed
    /// [`TRIES`] times and the disk is full or the segments occupy twice their limit.
    fn abandon_unreadable(&self, from: SegmentId, now: Instant) -> Result<u64> {
        let (tries, is_full) = {
            // Without a background worker, every call to `reclaim` counts as an attempt.
            let pause = if self.options.background { PAUSE } else { Duration::ZERO };
            let Writer { tasks, full, .. } = &mut *self.writer();
            let attempts = UnreadableSegment::next_attempt(tasks.unreadable, from, pause, now);
            (tasks.unreadable.insert(attempts).tries, full.is_some())
        };
        let is_due = tries >= TRIES && (is_full || self.usage().exceeds_limit(2));
        if !is_due || self.take_lost(from).is_empty() {
            return Ok(0);
        }
        // A quarantined file would keep the space that a full disk has just spent on rewriting it.
        if !is_full {
            quarantine::quarantine_segments(&*self.fs, &BTreeSet::from([from]))?;
        }
        let rewritten = self.rewrite_some(from, || self.take_lost(from))?;
        tracing::error!(segment = from, count = rewritten, "abandoned unreadable entry payloads");
        Ok(rewritten)
    }

    /// Writes one batch with the items that `take` reads from the sealed segment `from`.
    fn rewrite_some(&self, from: SegmentId, take: impl Fn() -> Vec<RewriteItem>) -> Result<u64> {
        loop {
            let taken = take();
            if taken.is_empty() {
                return Ok(0);
            }
            let items: Vec<_> = taken.iter().map(RewriteItem::item).collect();
            // If the batch exceeds the active segment's limit, admission starts a suitable segment.
            let bytes = encode_rewrite(&items, u64::MAX)?;
            let writer = self.with_room(true, |writer| {
                writer.stream.check_poison()?;
                let is_live = taken.iter().all(|taken| taken.is_live_in(from));
                Ok(is_live.then_some((
                    WriteLen { batch: bytes.len(), marker: None },
                    SpaceClass::Rewrite,
                )))
            })?;
            // Some entries were trimmed, truncated or refilled after they were read.
            let Some(mut writer) = writer else { continue };
            let mut before = ReplacedVersions::default();
            for RewriteItem { log, .. } in &taken {
                before.and(log.number, writer.current_version(log));
            }
            let WrittenBatch { segment, offset, end, seq, bytes } =
                writer.stream.append(bytes, None)?;
            let cached = CachedBatch { segment, offset, end, seq, bytes, before };
            drop(self.read_shared.cache_batch(cached, writer.stream.offsets().stable_end()));
            let mut rewritten = 0;
            for taken in &taken {
                let mut after = Version::clone(&taken.log.version());
                for run in taken.runs() {
                    after.record_rewrite(&run, offset);
                    rewritten += run.bytes + run.count;
                }
                taken.log.publish(Arc::new(after));
            }
            writer.tasks.has_released = true;
            return Ok(rewritten);
        }
    }

    /// The groups from number `first` on that have live entries in a sealed segment, each with its
    /// first live index range there. Empty for a single log, which is never rewritten.
    fn live_ranges(
        &self,
        from: SegmentId,
        first: GroupNumber,
    ) -> impl Iterator<Item = (Arc<PublishedLog>, (u64, u64))> {
        /// The number of groups that are collected while the writer lock is held once.
        const STEP: usize = 256;
        let mut next = self.writer().groups.is_multi_group().then_some(first);
        let next_step = move || {
            let groups = &self.writer().groups;
            let mut logs = groups.logs_from(next?);
            let chunk: Vec<_> = logs.by_ref().take(STEP).cloned().collect();
            next = logs.next().map(|log| log.number);
            Some(chunk)
        };
        std::iter::from_fn(next_step).flatten().filter_map(move |log| {
            let version = log.version();
            let held = version.index.first_live_range(from, version.state.first)?;
            Some((log, held))
        })
    }

    /// Reads one batch of a segment's live entries, resuming at the group that was rewritten last.
    /// An entry whose payload was abandoned earlier is passed on without a payload.
    fn take(&self, from: SegmentId) -> Vec<RewriteItem> {
        let last = self.writer().tasks.last_rewritten.filter(|(segment, _)| *segment == from);
        let first = last.map_or(0, |(_, number)| number);
        let mut taken = self.take_following(from, first);
        if taken.is_empty() && first > 0 {
            taken = self.take_following(from, 0);
        }
        self.writer().tasks.last_rewritten = taken.last().map(|taken| (from, taken.log.number));
        taken
    }

    fn take_following(&self, from: SegmentId, first: GroupNumber) -> Vec<RewriteItem> {
        let (mut taken, mut left) = (Vec::new(), BATCH.min(self.options.segment_size / 16));
        for (log, (first, next)) in self.live_ranges(from, first) {
            let reader = LogReader { published: Arc::clone(&log) };
            // An unreadable entry retains this segment and all later ones until it is abandoned.
            // The count is limited too, because empty entries do not use up the byte limit.
            let next = next.min(first.saturating_add(BATCH / 8));
            let entries: Vec<Entry> =
                reader.entries(first..next, left).map_while(Result::ok).collect();
            let read: u64 = entries.iter().map(|entry| entry.payload.len() as u64 + 64).sum();
            if read > left + BATCH && !taken.is_empty() {
                // A large entry gets a batch of its own.
                break;
            }
            if !entries.is_empty() {
                taken.push(RewriteItem { log, content: RewriteContent::Entries(entries) });
            } else if log.version().index.is_payload_lost(first)
                && let Some(lack) = log.faulty_entry(first)
            {
                taken.push(RewriteItem { log, content: RewriteContent::Lost(lack) });
            }
            left = left.saturating_sub(read);
            if left == 0 {
                break;
            }
        }
        taken
    }

    /// Each group's first live entry in a segment, if that entry is known to be faulty.
    fn take_lost(&self, from: SegmentId) -> Vec<RewriteItem> {
        let lost = |(log, (first, _)): (Arc<PublishedLog>, _)| {
            let content = RewriteContent::Lost(log.faulty_entry(first)?);
            Some(RewriteItem { log, content })
        };
        self.live_ranges(from, 0).filter_map(lost).collect()
    }
}

#[cfg(test)]
mod tests;
