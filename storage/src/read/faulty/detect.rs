//! Decides whether a failed read makes an entry faulty, and whether an entry is still faulty.

use std::time::{Duration, Instant};

use super::{FaultyEntry, PayloadSource};
use crate::{
    batch::stored::{Lost, StoredEntry},
    entry::{EntryId, Index, Lack},
    envelope::PlainChecksum,
    error::{Error, Reason, Result},
    fs::reread::{self, FAILURES_MAX},
    group::{Version, index::RowLocation},
    metrics,
    options::OnDamage,
    read::{check_in_range, published::PublishedLog},
};

impl PublishedLog {
    /// Returns the live entries that are known to be faulty.
    pub(crate) fn faulty_entries(&self) -> Vec<Lack> {
        if self.faulty.is_empty() {
            return Vec::new();
        }
        let entries: Vec<FaultyEntry> = self.faulty.state().entries.values().copied().collect();
        let version = self.version();
        entries
            .iter()
            .filter(|faulty| self.is_still_faulty(&version, faulty))
            .map(|faulty| faulty.lack)
            .collect()
    }

    /// Reads the entry at `index` and returns its record if it is faulty.
    pub(crate) fn faulty_entry(&self, index: Index) -> Option<Lack> {
        self.is_unreadable(index).then(|| self.faulty.get(index))?.map(|faulty| faulty.lack)
    }

    /// Like [`Self::faulty_entry`], but returns what a rewrite must record about the entry.
    pub(crate) fn lost_entry(&self, index: Index) -> Option<(EntryId, Lost)> {
        let faulty = self.is_unreadable(index).then(|| self.faulty.get(index))??;
        Some((faulty.lack.id, Lost { mode: self.mode, checksum: faulty.checksum }))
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
            if self.faulty.is_empty() || self.faulty.state().failures.is_empty() {
                return;
            }
            wait(reread::RETRY_PAUSE);
            self.faulty.make_retries_due();
            self.retry_failed_reads(Instant::now());
        }
    }

    /// Returns whether the entry is still faulty, and removes its record if not.
    fn is_still_faulty(&self, version: &Version, faulty: &FaultyEntry) -> bool {
        let id = faulty.lack.id;
        let is_still_faulty = check_in_range(version, id.index).is_ok()
            && version.index.id(id.index) == Some(id)
            && (faulty.source == source_of(version, id.index)
                || self.read(version, id.index).is_err());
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
            && let Ok(entry) = self.read_payload(segment, payload)
        {
            return Ok(entry);
        }
        Err(self.record_fault(version, index, e))
    }

    /// Records the entry `index` as faulty if the error `e` shows that it is. Returns the error for
    /// the caller.
    pub(in crate::read) fn record_fault(&self, version: &Version, index: Index, e: Error) -> Error {
        let Some(id) = version.index.id(index) else { return e };
        self.shared.failed_groups().insert(self.number);
        let source = source_of(version, index);
        let reason = match &e {
            Error::Corrupt(damage) => Some(damage.reason),
            _ => None,
        };
        let is_bad = match &e {
            Error::Io { .. } => {
                let is_known =
                    |faulty: FaultyEntry| faulty.lack.id == id && faulty.source == source;
                self.faulty.get(index).is_some_and(is_known)
                    || self.faulty.record_failure(index, Instant::now())
            }
            _ => matches!(reason, Some(Reason::Payload | Reason::BatchHead | Reason::Envelope)),
        };
        if !is_bad {
            return e;
        }
        let checksum = self.recorded_checksum(version, index);
        let lack = Lack { id, checksum: checksum.map(|sum| self.shared.codec.plain_crc(sum)) };
        if self
            .faulty
            .record(FaultyEntry { lack, checksum, source }, reason == Some(Reason::Payload))
        {
            metrics::damaged(1);
            self.faulty.queue_warning(index, &e);
        }
        match self.shared.on_damage {
            OnDamage::Faulty => Error::Faulty { id },
            OnDamage::Refuse => e,
        }
    }

    /// Returns the plaintext checksum of `index`, if its batch header is valid.
    fn recorded_checksum(&self, version: &Version, index: Index) -> Option<PlainChecksum> {
        match self.find_payload(version, index) {
            Ok((_, payload)) => Some(payload.checksum),
            Err(_) if version.index.refill_location(index).is_some() => None,
            Err(_) => self.lost_checksum(&self.locate(version, index).ok()?, index),
        }
    }

    /// Returns the plaintext checksum of a payload that a rewrite has abandoned.
    fn lost_checksum(&self, location: &RowLocation<'_>, index: Index) -> Option<PlainChecksum> {
        if !location.is_rewritten {
            return None;
        }
        let (segment, offset) = (location.segment, u64::from(location.row.offset));
        // The batch may not have been written to the file yet.
        let cached = self.shared.recent().find_in_row(location, u64::MAX, |batch| {
            Some(self.region(segment, batch.bytes.prefix(), offset))
        });
        let region = cached.or_else(|| self.read_sections(segment, offset).ok())?;
        region.find_lost(offset, index)?.checksum
    }
}

/// Returns the location of the live copy of `index`.
fn source_of(version: &Version, index: Index) -> Option<PayloadSource> {
    if let Some((segment, offset)) = version.index.refill_location(index) {
        return Some(PayloadSource { segment: segment.id(), offset, refill: true });
    }
    let location = version.index.find(index, version.state.next).ok()??;
    let (segment, offset) = (location.segment.id(), location.row.offset);
    Some(PayloadSource { segment, offset, refill: false })
}
