//! Decides whether a failed read makes an entry faulty, and whether an entry is still faulty.

use std::time::{Duration, Instant};

use super::{FaultyEntry, PayloadSource};
use crate::{
    entry::{Entry, Index, Lack},
    error::{Error, Reason, Result},
    fs::reread::{self, FAILURES_MAX},
    group::Version,
    metrics,
    options::OnDamage,
    read::{check_in_range, fetch::ReadLens, published::PublishedLog},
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
    ) -> Result<Entry> {
        let e = match e {
            e @ Error::Io { .. } => match self.read_narrow(version, index) {
                Ok(entry) => return Ok(entry),
                Err(_) => e,
            },
            e => e,
        };
        let Some(id) = version.index.id(index) else { return Err(e) };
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
            _ => matches!(reason, Some(Reason::Payload | Reason::BatchHead)),
        };
        if !is_bad {
            return Err(e);
        }
        let lack = Lack { id, checksum: self.recorded_checksum(version, index) };
        if self.faulty.record(FaultyEntry { lack, source }, reason == Some(Reason::Payload)) {
            metrics::damaged(1);
            self.faulty.queue_warning(index, &e);
        }
        Err(match self.shared.on_damage {
            OnDamage::Faulty => Error::Faulty { id },
            OnDamage::Refuse => e,
        })
    }

    /// Returns the payload checksum of `index`, if its batch header is valid.
    fn recorded_checksum(&self, version: &Version, index: Index) -> Option<u32> {
        if let Some((segment, offset)) = version.index.refill_location(index) {
            return self
                .find_refill(version, segment, offset, index)
                .ok()
                .map(|payload| payload.crc);
        }
        let location = self.locate(version, index).ok()?;
        let found = self.on_disk(&location, ReadLens::HEADERS, index, |region, run| {
            Some(region.verified_header(run.batch).map(|_| run.payload(index).crc))
        });
        found.ok().flatten()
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
