//! Decides whether a failed read makes an entry faulty, and whether an entry is still faulty.

use std::time::{Duration, Instant};

use super::{FaultCause, FaultRecord, PayloadSource};
use crate::{
    batch::stored::{Lost, StoredEntry},
    clients::openraft::OpenraftSlots,
    entry::{Entry, FaultyEntry, Index},
    envelope::PlainChecksum,
    error::{Error, Reason, Result},
    fs::reread::{self, FAILURES_MAX},
    group::{Version, index::RowLocation},
    metrics,
    options::OnDamage,
    read::{check_in_range, published::PublishedLog},
    segment::{Segment, lone},
};

impl PublishedLog {
    /// Returns the live entries that are known to be faulty.
    pub(crate) fn faulty_entries(&self) -> Vec<FaultyEntry> {
        let Some(records) = self.faulty.state_if_used().map(|state| state.entries.clone()) else {
            return Vec::new();
        };
        let version = self.version();
        let slots = self.openraft_slots();
        let live = records.values().filter(|faulty| self.is_still_faulty(&version, faulty));
        live.map(|faulty| OpenraftSlots::for_peers(slots, faulty.entry)).collect()
    }

    /// Reads the entry at `index` and returns its ID and checksum if it is faulty.
    pub(crate) fn faulty_entry(&self, index: Index) -> Option<FaultyEntry> {
        let faulty = self.is_unreadable(index).then(|| self.faulty.get(index))??;
        Some(OpenraftSlots::for_peers(self.openraft_slots(), faulty.entry))
    }

    /// Whether a peer's `copy` is the same entry as the intact local entry `own`.
    pub(crate) fn is_same_entry(&self, own: &Entry, copy: &Entry) -> bool {
        let id_decides = OpenraftSlots::id_decides(self.openraft_slots(), own.id);
        own.id == copy.id && (id_decides || own.payload == copy.payload)
    }

    fn openraft_slots(&self) -> Option<OpenraftSlots> {
        let version = self.version();
        OpenraftSlots::detect(version.state.hard_state, |key| {
            let slot = version.state.slots.get(&key)?;
            Some((slot.class, self.slot_value(key, slot)?))
        })
    }

    /// Reads the entry at `index` and returns its record if its live copy is faulty.
    pub(crate) fn read_fault(&self, index: Index) -> Option<FaultRecord> {
        let faulty = self.is_unreadable(index).then(|| self.faulty.get(index))??;
        is_copy_in(&self.version(), &faulty).then_some(faulty)
    }

    /// Clears all suspicion of the copy of `index` that was just read from `version`.
    #[inline]
    pub(in crate::read) fn record_success(&self, version: &Version, index: Index) {
        if !self.faulty.is_empty() {
            self.clear_fault(version, index);
        }
    }

    #[cold]
    fn clear_fault(&self, version: &Version, index: Index) {
        self.faulty.state().failures.remove(&index);
        let Some(faulty) = self.faulty.get(index) else { return };
        if is_copy_in(version, &faulty) || is_refilled(&self.version(), &faulty) {
            self.faulty.remove(&faulty);
        }
    }

    /// Returns whether `index` is in the log and reading it fails.
    fn is_unreadable(&self, index: Index) -> bool {
        let version = self.version();
        check_in_range(&version, index).is_ok() && self.read(&version, index).is_err()
    }

    /// Retries each failed read whose retry interval has passed.
    pub(crate) fn retry_failed_reads(&self, now: Instant) {
        for index in self.faulty.due_for_retry(now) {
            if !self.is_unreadable(index) {
                self.faulty.state().failures.remove(&index);
            }
        }
    }

    /// Retries failed reads, pausing with `wait`, until each has succeeded or its entry is faulty.
    pub(crate) fn resolve_failed_reads(&self, wait: impl Fn(Duration)) {
        for _ in 1..FAILURES_MAX {
            if !self.faulty.has_failed_reads() {
                return;
            }
            wait(reread::RETRY_PAUSE);
            // That was the retry interval, even if only a simulated clock has advanced.
            self.faulty.state().failures.values_mut().for_each(|failures| failures.last = None);
            self.retry_failed_reads(Instant::now());
        }
    }

    /// Returns whether the entry is still faulty, and removes its record if not.
    fn is_still_faulty(&self, version: &Version, faulty: &FaultRecord) -> bool {
        let index = faulty.id().index;
        let is_still_faulty = check_in_range(version, index).is_ok()
            && version.index.id(index) == Some(faulty.id())
            && !is_refilled(version, faulty)
            && (faulty.source == source_of(version, index) || self.read(version, index).is_err());
        if !is_still_faulty {
            self.faulty.remove(faulty);
        }
        is_still_faulty
    }

    /// Handles a failed read of `index` and records the entry if it is faulty. An I/O error may
    /// have come from neighboring bytes, so this first retries with the smallest possible reads.
    pub(in crate::read) fn handle_read_error(
        &self,
        version: &Version,
        index: Index,
        e: Error,
    ) -> Result<StoredEntry> {
        if matches!(e, Error::Io { .. })
            && let Ok((segment, payload)) = self.find_payload(version, index)
            && let Ok(entry) = self.read_payload(segment, &payload, None)
        {
            return Ok(entry);
        }
        let may_lack_header = e.is_unreadable()
            || matches!(&e, Error::Corrupt(damage) if damage.reason == Reason::BatchHead);
        let rescued = may_lack_header.then(|| self.read_past_header(version, index)).flatten();
        rescued.unwrap_or(Err(e)).map_err(|e| self.record_fault(version, index, e))
    }

    /// Returns the entry `index` if it is lone, and has survived the damage to its batch header.
    fn read_past_header(&self, version: &Version, index: Index) -> Option<Result<StoredEntry>> {
        let RowLocation { segment, row, .. } = self.locate(version, index).ok()?;
        let is_located = row.first == index && version.index.refill_location(index).is_none();
        let entry = row.lone.filter(|_| is_located)?;
        let id = version.index.id(index)?;
        let read =
            lone::read_payload(&segment.contents(), &segment.header, row.offset.into(), entry);
        let payload = match read {
            Ok(payload) => payload?,
            Err(e) => return Some(Err(Error::io("read", &segment.path, e))),
        };
        // Only the index still locates the entry, so the segment needs its index file.
        self.shared.damaged_segments.insert(segment.id());
        self.shared.damaged_segments.insert_urgent(segment.id());
        Some(Ok(StoredEntry::plain(Entry { id, payload })))
    }

    /// Records the entry `index` as faulty if the error `e` shows that it is. Returns the error for
    /// the caller.
    pub(in crate::read) fn record_fault(&self, version: &Version, index: Index, e: Error) -> Error {
        let Some(id) = version.index.id(index) else { return e };
        let reason = match &e {
            Error::Io { .. } if e.shows_loss() => None,
            Error::Corrupt(damage) => match damage.reason {
                Reason::Payload | Reason::BatchHead | Reason::Envelope => Some(damage.reason),
                _ => return e,
            },
            _ => return e,
        };
        self.shared.failed_groups().insert(self.number);
        let source = source_of(version, index);
        let known = self.faulty.get(index).filter(|it| it.id() == id && it.source == source);
        let (cause, checksum) = match (reason, known) {
            // An I/O error takes nothing away from what an earlier read has shown.
            (None, Some(known)) => (known.cause, known.checksum),
            (None, None) if !self.faulty.record_failure(index, Instant::now()) => return e,
            _ => {
                let (cause, checksum) = self.diagnose(version, index, reason);
                (cause, checksum.or(known.and_then(|known| known.checksum)))
            }
        };
        let entry =
            FaultyEntry { id, checksum: checksum.map(|sum| self.shared.codec.plain_crc(sum)) };
        let faulty = FaultRecord { entry, checksum, source, cause };
        if let Some(segment) = faulty.segment().filter(|_| cause != FaultCause::Abandoned) {
            self.shared.damaged_segments.insert(segment);
            if known.is_none_or(|known| known.cause != cause) {
                self.shared.damaged_segments.insert_urgent(segment);
            }
        }
        if self.faulty.record(faulty) {
            metrics::count(metrics::DAMAGED_BATCHES, 1);
            self.faulty.queue_warning(index, &e);
        }
        match self.shared.on_damage {
            OnDamage::Faulty => Error::Faulty { id },
            OnDamage::Refuse => e,
        }
    }

    /// Returns why the entry is faulty, and its plaintext checksum if that can be trusted. `reason`
    /// is `None` after an I/O error.
    fn diagnose(
        &self,
        version: &Version,
        index: Index,
        reason: Option<Reason>,
    ) -> (FaultCause, Option<PlainChecksum>) {
        if reason == Some(Reason::Envelope) {
            // The entry was wrong before its CRCs were computed, or they were recomputed. Its
            // checksum may be wrong too, and would then reject every good copy.
            return (FaultCause::Unverified, None);
        }
        if let Ok((_, payload)) = self.find_payload(version, index) {
            let is_mismatch = reason == Some(Reason::Payload);
            let cause = if is_mismatch { FaultCause::Checksum } else { FaultCause::Unverified };
            return (cause, Some(payload.checksum));
        }

        match self.find_abandoned(version, index) {
            Some(lost) => (FaultCause::Abandoned, lost.checksum),
            None => (FaultCause::Unverified, None),
        }
    }

    /// Returns false if the batch at `offset` is known to hold no abandoned entry of any group.
    pub(crate) fn may_hold_abandoned(&self, segment: &Segment, offset: u32) -> bool {
        let region = self.read_sections(segment, offset.into()).ok();
        region.and_then(|it| Some(it.lost_entries(offset.into())?.count())) != Some(0)
    }

    /// Returns what a rewrite recorded about `index` when it abandoned the payload.
    fn find_abandoned(&self, version: &Version, index: Index) -> Option<Lost> {
        let is_refilled = version.index.refill_location(index).is_some();
        let location =
            self.locate(version, index).ok().filter(|it| it.is_rewritten && !is_refilled)?;
        let offset = location.row.offset.into();
        let region = self.read_sections(location.segment, offset).ok()?;
        let found = region.lost_entries(offset)?.find(|it| (it.0, it.1) == (self.number, index));
        found.map(|(.., lost)| lost)
    }
}

/// Returns whether `faulty` describes the copy of its entry that is live in `version`.
fn is_copy_in(version: &Version, faulty: &FaultRecord) -> bool {
    let id = faulty.id();
    check_in_range(version, id.index).is_ok()
        && version.index.id(id.index) == Some(id)
        && match faulty.source {
            Some(source) => Some(source) == source_of(version, id.index),
            None => version.index.refill_location(id.index).is_none(),
        }
}

/// Returns whether a refill has replaced the copy that `faulty` describes. This needs no read, which
/// could fail for lack of resources.
fn is_refilled(version: &Version, faulty: &FaultRecord) -> bool {
    let index = faulty.id().index;
    version.index.refill_location(index).is_some() && faulty.source != source_of(version, index)
}

/// Returns the location of the live copy of `index`.
fn source_of(version: &Version, index: Index) -> Option<PayloadSource> {
    let refill = version.index.refill_location(index);
    let row = || version.index.find(index, version.state.next).ok()?;
    let (segment, offset) = refill.or_else(|| row().map(|it| (it.segment, it.row.offset)))?;
    Some(PayloadSource { segment: segment.id(), offset, refill: refill.is_some() })
}
