//! Entries whose ids are known and whose bytes are bad, as the open, reads and the scrubber find them.
//!
//! ```text
//!   a read fails ─▶ bad bytes ──────────────────────────▶ a hole: id, checksum, place ─▶ lacks()
//!                ╰▶ an error of the disk, three times ──╯                                   │
//!                    with a second between                        refill ◀── a peer's bytes ╯
//! ```
//!
//! Above: `read`, which asks here when a read fails; `write`, which has index files say which segments
//! have bad payloads, so that the next open scans them and finds the holes again. Below: memory.
//! INVARIANT: a hole is open as long as the bytes that count are the bad ones. A refill, a truncation
//! or a copy in another segment puts others in their place, and then a read decides.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use super::published::PublishedLog;
use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader},
    entry::{Entry, Index, Lack},
    error::{Error, Reason, Result},
    fs::reread::{self, FAILURES},
    group::Version,
    layout::SegmentId,
    metrics,
    options::OnDamage,
};

/// Damage that is found so soon after other damage is told later, together.
const QUIET: Duration = Duration::from_secs(60);
/// So far apart are failures that count.
const RETRY_INTERVAL: Duration = if cfg!(test) { Duration::from_millis(10) } else { reread::APART };

/// Where the bytes that count are looked for: a row of a segment, or the batch that refilled the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PayloadSource {
    segment: SegmentId,
    offset: u32,
    refill: bool,
}

/// A lacking entry; its place is None where the index of the segment could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FaultyEntry {
    faulty_entry: Lack,
    spot: Option<PayloadSource>,
}

/// How often the disk failed to give an entry.
#[derive(Clone, Copy, Debug)]
struct ReadFailures {
    count: u32,
    /// None where that is long enough ago.
    last: Option<Instant>,
}

impl ReadFailures {
    fn is_due(&self, now: Instant) -> bool {
        self.last.is_none_or(|last| now.duration_since(last) >= RETRY_INTERVAL)
    }
}

/// What is known to be bad.
#[derive(Debug, Default)]
pub(crate) struct FaultyEntries {
    /// Whether anything was ever noted: as a rule not, and then nobody takes the lock.
    any: AtomicBool,
    noted: Mutex<FaultyState>,
}

#[derive(Debug, Default)]
struct FaultyState {
    holes: BTreeMap<Index, FaultyEntry>,
    failures: BTreeMap<Index, ReadFailures>,
    /// Segments with bad entries.
    marked: BTreeMap<SegmentId, DamageMark>,
    /// Segments that the scrubber should read now: where one entry is bad, others may be.
    suspects: Vec<SegmentId>,
    /// What was found and not told yet.
    untold: Option<PendingWarning>,
    /// When an entry was told of as soon as it was found.
    told: Option<Instant>,
    /// Somebody looks for damage, and tells of it in the end.
    is_searched: bool,
}

/// What the index file of a segment with bad entries says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DamageMark {
    /// The next open must scan the segment: payloads are bad, and it finds them so. Where a head is bad, a
    /// scan would end: the index file alone still knows what stands there.
    is_scanned: bool,
    /// The file says so already.
    is_written: bool,
}

/// Damaged entries that are told with one line.
#[derive(Debug)]
struct PendingWarning {
    count: u64,
    first: Index,
    last: Index,
    /// What is wrong with the first that was found.
    error: String,
}

impl FaultyEntries {
    fn noted(&self) -> MutexGuard<'_, FaultyState> {
        self.noted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_empty(&self) -> bool {
        !self.any.load(Ordering::Acquire)
    }

    /// Notes segments in which an open has found bad payloads.
    pub(crate) fn mark(&self, segments: impl IntoIterator<Item = SegmentId>) {
        for segment in segments {
            let mark = DamageMark { is_scanned: true, is_written: false };
            self.noted().marked.entry(segment).or_insert(mark);
            self.any.store(true, Ordering::Release);
        }
    }

    /// Whether the next open must scan the segment.
    pub(crate) fn is_marked(&self, segment: SegmentId) -> bool {
        !self.is_empty() && self.noted().marked.get(&segment).is_some_and(|mark| mark.is_scanned)
    }

    /// Segments whose index file does not say yet what [`Self::is_marked`] does.
    pub(crate) fn unwritten_marks(&self) -> Vec<SegmentId> {
        if self.is_empty() {
            return Vec::new();
        }
        let noted = self.noted();
        noted.marked.iter().filter(|(_, mark)| !mark.is_written).map(|(&id, _)| id).collect()
    }

    /// The index file says now whether the next open must scan the segment.
    pub(crate) fn mark_written(&self, segment: SegmentId, is_scanned: bool) {
        if let Some(mark) = self.noted().marked.get_mut(&segment) {
            mark.is_written = mark.is_scanned == is_scanned;
        }
    }

    /// Segments to be scrubbed before their time.
    pub(crate) fn take_suspects(&self) -> Vec<SegmentId> {
        if self.is_empty() { Vec::new() } else { std::mem::take(&mut self.noted().suspects) }
    }

    /// The scrubber has read the segment.
    pub(crate) fn scrubbed(&self, segment: SegmentId) {
        if !self.is_empty() {
            self.noted().suspects.retain(|&id| id != segment);
        }
    }

    /// Notes a hole. False where it was known.
    fn note(&self, hole: FaultyEntry, has_bad_payload: bool) -> bool {
        let mut noted = self.noted();
        noted.failures.remove(&hole.faulty_entry.id.index);
        let is_new = noted.holes.insert(hole.faulty_entry.id.index, hole) != Some(hole);
        if let Some(spot) = hole.spot.filter(|_| is_new) {
            let mark = noted.marked.get(&spot.segment).copied();
            if hole.faulty_entry.checksum.is_none() {
                let is_written = mark.is_none_or(|mark| !mark.is_scanned && mark.is_written);
                noted.marked.insert(spot.segment, DamageMark { is_scanned: false, is_written });
            } else if has_bad_payload && mark.is_none() {
                noted
                    .marked
                    .insert(spot.segment, DamageMark { is_scanned: true, is_written: false });
            }
            if !noted.suspects.contains(&spot.segment) {
                noted.suspects.push(spot.segment);
            }
        }
        self.any.store(true, Ordering::Release);
        is_new
    }

    /// Tells of a damaged entry: at once, or together with others where damage was told of shortly before.
    fn hear(&self, index: Index, error: &Error) {
        let mut noted = self.noted();
        let new =
            || PendingWarning { count: 0, first: index, last: index, error: format!("{error:#}") };
        let untold = noted.untold.get_or_insert_with(new);
        untold.count += 1;
        (untold.first, untold.last) = (untold.first.min(index), untold.last.max(index));
        drop(noted);
        self.warn_if_due();
    }

    /// Tells of what was found, unless others were told of shortly before.
    pub(crate) fn warn_if_due(&self) {
        let mut noted = self.noted();
        let is_late = noted.told.is_none_or(|told| told.elapsed() >= QUIET);
        if noted.untold.is_some() && !noted.is_searched && is_late {
            noted.told = Some(Instant::now());
            drop(noted);
            self.warn_pending();
        }
    }

    /// From now on damage is told of by [`Self::warn_pending`] alone.
    pub(crate) fn defer_warnings(&self) {
        self.noted().is_searched = true;
    }

    /// Tells of all damage that was found since the last time, with one line.
    pub(crate) fn warn_pending(&self) {
        let untold = {
            let mut noted = self.noted();
            noted.is_searched = false;
            noted.untold.take()
        };
        if let Some(PendingWarning { count, first, last, error }) = untold {
            tracing::error!(count, first, last, %error, "the disk has damaged entries");
        }
    }

    /// Forgets a hole, unless another one was noted in its place.
    fn close(&self, hole: &FaultyEntry) {
        let (mut noted, index) = (self.noted(), hole.faulty_entry.id.index);
        if noted.holes.get(&index) == Some(hole) {
            noted.holes.remove(&index);
        }
    }

    fn get(&self, index: Index) -> Option<FaultyEntry> {
        if self.is_empty() { None } else { self.noted().holes.get(&index).copied() }
    }

    /// Counts a failure of the disk at `now`. True once that is damage.
    fn record_failure(&self, index: Index, now: Instant) -> bool {
        self.any.store(true, Ordering::Release);
        let mut noted = self.noted();
        let failures = noted.failures.entry(index).or_insert(ReadFailures { count: 0, last: None });
        if failures.is_due(now) {
            *failures = ReadFailures { count: failures.count + 1, last: Some(now) };
        }
        failures.count >= FAILURES
    }

    /// Entries that the disk failed to give, and that may be asked for again.
    fn due_for_retry(&self, now: Instant) -> Vec<Index> {
        if self.is_empty() {
            return Vec::new();
        }
        let noted = self.noted();
        noted.failures.iter().filter(|(_, f)| f.is_due(now)).map(|(&index, _)| index).collect()
    }

    /// The caller has waited: what failed may be asked for again.
    fn waited(&self) {
        self.noted().failures.values_mut().for_each(|failures| failures.last = None);
    }
}

impl PublishedLog {
    /// The entries of the window whose bytes are known to be bad.
    pub(crate) fn faulty_entries(&self) -> Vec<Lack> {
        if self.faulty.is_empty() {
            return Vec::new();
        }
        let holes: Vec<FaultyEntry> = self.faulty.noted().holes.values().copied().collect();
        let version = self.version();
        holes
            .iter()
            .filter(|hole| self.is_open(&version, hole))
            .map(|hole| hole.faulty_entry)
            .collect()
    }

    /// What is known of the entry at `index`, if its bytes are bad.
    pub(crate) fn faulty_entry(&self, index: Index) -> Option<Lack> {
        let version = self.version();
        let inside = (version.state.first..version.state.next).contains(&index);
        if !inside || self.read(&version, index).is_ok() {
            return None;
        }
        self.faulty.get(index).map(|hole| hole.faulty_entry)
    }

    /// Reads again what the disk failed to give a while ago.
    pub(crate) fn retry_failed_reads(&self, now: Instant) {
        for index in self.faulty.due_for_retry(now) {
            let version = self.version();
            let inside = (version.state.first..version.state.next).contains(&index);
            if !inside || self.read(&version, index).is_ok() {
                self.faulty.noted().failures.remove(&index);
            }
        }
    }

    /// Waits until each entry that the disk failed to give was read, or is known to be damaged.
    pub(crate) fn resolve_failed_reads(&self, wait: impl Fn(Duration)) {
        for _ in 1..FAILURES {
            if self.faulty.is_empty() || self.faulty.noted().failures.is_empty() {
                return;
            }
            wait(reread::APART);
            self.faulty.waited();
            self.retry_failed_reads(Instant::now());
        }
    }

    /// Whether the bad bytes are still those that count.
    fn is_open(&self, version: &Version, hole: &FaultyEntry) -> bool {
        let id = hole.faulty_entry.id;
        let inside = (version.state.first..version.state.next).contains(&id.index);
        let is_open = inside
            && version.index.id(id.index) == Some(id)
            && (hole.spot == spot(version, id.index) || self.read(version, id.index).is_err());
        if !is_open {
            self.faulty.close(hole);
        }
        is_open
    }

    /// What a failed read of the entry at `index` comes to. The disk may have failed in what was read
    /// along with it, so that is left out now.
    pub(super) fn handle_read_error(
        &self,
        version: &Version,
        index: Index,
        e: Error,
    ) -> Result<Entry> {
        let e = match e {
            e @ Error::Io { .. } => match self.read_narrow(version, index) {
                Ok(entry) => return Ok(entry),
                Err(_) => e,
            },
            e => e,
        };
        let Some(id) = version.index.id(index) else { return Err(e) };
        let spot = spot(version, index);
        let reason = match &e {
            Error::Corrupt(damage) => Some(damage.reason),
            _ => None,
        };
        let is_bad = match &e {
            Error::Io { .. } => {
                let is_known = |hole: FaultyEntry| hole.faulty_entry.id == id && hole.spot == spot;
                self.faulty.get(index).is_some_and(is_known)
                    || self.faulty.record_failure(index, Instant::now())
            }
            _ => matches!(reason, Some(Reason::Payload | Reason::BatchHead)),
        };
        if !is_bad {
            return Err(e);
        }
        let lack = Lack { id, checksum: self.stated(version, index) };
        if self
            .faulty
            .note(FaultyEntry { faulty_entry: lack, spot }, reason == Some(Reason::Payload))
        {
            metrics::damaged(1);
            self.faulty.hear(index, &e);
        }
        Err(match self.shared.on_damage {
            OnDamage::Faulty => Error::Faulty { id },
            OnDamage::Refuse => e,
        })
    }

    /// The checksum that a sound head states for the payload of `index`.
    fn stated(&self, version: &Version, index: Index) -> Option<u32> {
        if let Some((segment, offset)) = version.index.refill_location(index) {
            return self.find_refill(version, (segment, offset), index).ok().map(|(at, _)| at.crc);
        }
        let stretch = version.index.find(index, version.state.next).ok()??;
        let salt = stretch.segment.header.salt;
        let found =
            self.on_disk(&stretch, (BATCH_HEADER_LEN, BATCH_HEADER_LEN), index, |region, run| {
                let bytes = region.bytes.get(usize::try_from(run.batch - region.base).ok()?..)?;
                let head = BatchHeader::peek(bytes, salt, run.batch)?;
                let sound = head.is_crc_valid(bytes.get(..head.metadata_len())?, salt, run.batch);
                Some(sound.then(|| run.payload(index).crc))
            });
        found.ok().flatten()
    }
}

/// Where the bytes of an entry of the window are looked for.
fn spot(version: &Version, index: Index) -> Option<PayloadSource> {
    if let Some((segment, offset)) = version.index.refill_location(index) {
        return Some(PayloadSource { segment: segment.id(), offset, refill: true });
    }
    let stretch = version.index.find(index, version.state.next).ok()??;
    let (segment, offset) = (stretch.segment.id(), stretch.row.offset);
    Some(PayloadSource { segment, offset, refill: false })
}

#[cfg(test)]
mod tests;
