//! What an open found and did, for people and for programs.

use std::{fmt, path::PathBuf, time::Duration};

use crate::{
    entry::{EntryId, Index, LogId},
    error::{Damage, Evidence},
    segment::{
        length::LengthVerdict,
        verdict::{Row, Verdict},
    },
};

/// A place where only markers are missing: nothing but they stood there, and the batches go on behind.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingMarkers {
    /// The segment.
    pub file: PathBuf,
    /// Where a marker was expected.
    pub from: u64,
    /// Where the next batch stands.
    pub to: u64,
    /// What proves that the bytes between were durable.
    pub evidence: Evidence,
}

/// A group that is not well, in a directory of many.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupReport {
    /// By which the program knows it; None for the log that every directory has.
    pub key: Option<u64>,
    /// Why nobody gets its handle until it is removed.
    pub damage: Option<Damage>,
    /// Lowest index that an open may have lost; stands until it is acknowledged.
    pub maybe_lost: Option<Index>,
    /// Entries whose payloads are damaged: ask a peer for them.
    pub faulty: Vec<EntryId>,
}

/// What [`Log::open`](crate::Log::open) found, decided and did.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Names the log.
    pub log_id: LogId,
    /// Number of the new active segment.
    pub incarnation: u64,
    /// The segment that was active, and where its valid batches end; None for a new log.
    pub end: Option<(PathBuf, u64)>,
    /// What the bytes behind that end mean.
    pub verdict: Option<Verdict>,
    /// The row of the decision table that said so; None where the end was stated.
    pub row: Option<Row>,
    /// The file of that segment had been another one's before (`Options::reuse_files`): old bytes may
    /// stand behind the end, and `dropped_bytes` counts none that no valid head says are of this one.
    pub reused_file: bool,
    /// Bytes behind the end that open went on without (they are left where they are).
    pub dropped_bytes: u64,
    /// Valid batches found behind the end: not in order, so not counted.
    pub batches_beyond: u64,
    /// Batches that were valid and not proven durable: written again, and durable now.
    pub batches_again: usize,
    /// Lowest index that the lost bytes can have touched; stands until it is acknowledged.
    pub maybe_lost: Option<Index>,
    /// First index of the window, and one past the last.
    pub window: (Index, Index),
    /// Entries whose payloads are damaged (`OnDamage::Faulty`).
    pub faulty: Vec<EntryId>,
    /// The marked snapshot, if it is missing or bad. Only [`Log::examine`](crate::Log::examine) opens a log
    /// all the same.
    pub lost_snapshot: Option<EntryId>,
    /// How many groups were added and live; None in the directory of a single log.
    pub group_count: Option<usize>,
    /// Where there are many groups: those that are not well.
    pub groups: Vec<GroupReport>,
    /// Damage that does not matter: truncated, refilled, or below the window.
    pub harmless_damage: usize,
    /// Where only markers were missing, in what was scanned, the newest segment first.
    pub missing_markers: Vec<MissingMarkers>,
    /// Segments whose index file was missing or bad and which were scanned.
    pub scanned: Vec<u64>,
    /// Files removed: leftovers of trims, of recoveries that were cut off, of unfinished work.
    pub removed: Vec<String>,
    /// Names that are none of this log's: left alone.
    pub foreign: Vec<String>,
    /// Why the log can only be read: no new segment could be made. The next write tries again.
    pub read_only: Option<String>,
    /// How long it took.
    pub took: Duration,
    pub(crate) length: LengthVerdict,
}

impl RecoveryReport {
    /// Returns whether the newest segment was truncated in a way that no crash explains, for
    /// example by an interrupted copy. Every group may then have forgotten a synced term or vote,
    /// and must not vote again under its old identity.
    ///
    /// Only the open that finds the truncated file reports this, so record it durably.
    #[must_use]
    pub fn vote_maybe_lost(&self) -> bool {
        self.length == LengthVerdict::Truncated
    }

    /// Whether nothing but an ordinary clean end was found.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        !matches!(self.verdict, Some(Verdict::Unproven | Verdict::Corrupt))
            && self.maybe_lost.is_none()
            && self.faulty.is_empty()
            && self.lost_snapshot.is_none()
            && self.groups.is_empty()
            && self.read_only.is_none()
    }
}

impl RecoveryReport {
    /// Describes how the newest segment ended.
    fn fmt_tail(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let (Some((path, offset)), Some(verdict)) = (&self.end, self.verdict) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let dropped = self.dropped_bytes;
            match verdict {
                Verdict::CleanEnd => write!(f, "\n  {name} ends cleanly at {offset:#x}")?,
                Verdict::Unproven if self.vote_maybe_lost() => {
                    write!(f, "\n  {name} is truncated after {offset:#x}")?
                }
                Verdict::Unproven if self.reused_file => write!(
                    f,
                    "\n  {name} ends at {offset:#x}, in a file that was used before: behind it stand bytes of an older segment, and nothing states whether any that are gone were durable (an ordinary power cut leaves this)"
                )?,
                Verdict::Unproven => write!(
                    f,
                    "\n  {name}: unproven tail at {offset:#x}: {dropped} bytes dropped; nothing states that they were durable (an ordinary power cut leaves this)"
                )?,
                Verdict::MarkersMissing => write!(f, "\n  {name}: only markers are missing")?,
                Verdict::Corrupt => write!(f, "\n  {name}: damaged at {offset:#x}")?,
            }
            if let Some(warning) = self.length.warning() {
                write!(f, "\n  {name}: {warning}")?;
            }
        }
        Ok(())
    }

    /// The groups that are not well, the first of them by name.
    fn say_groups(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NAMED: usize = 20;
        for GroupReport { key, damage, maybe_lost, faulty } in self.groups.iter().take(NAMED) {
            let name = key.map_or_else(|| "own log".to_owned(), |key| format!("group {key}"));
            match damage {
                Some(damage) if key.is_some() => write!(f, "\n  {damage}")?,
                Some(damage) => write!(f, "\n  {name}: {damage:#}")?,
                None => {}
            }
            if let Some(index) = maybe_lost.filter(|_| key.is_some()) {
                write!(f, "\n  {name}: maybe lost from index {index} on, until acknowledged")?;
            }
            if let Some(first) = faulty.first().filter(|_| key.is_some()) {
                let (count, index) = (faulty.len(), first.index);
                write!(f, "\n  {name}: {count} entries are faulty, the first is {index}")?;
            }
        }
        match self.groups.len().checked_sub(NAMED) {
            None | Some(0) => Ok(()),
            Some(more) => write!(f, "\n  {more} more groups are not well"),
        }
    }
}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, next) = self.window;
        let last = next.checked_sub(1).filter(|_| next > first);
        write!(f, "log {}: ", self.log_id)?;
        match (self.group_count, last) {
            (None, Some(last)) => write!(f, "entries {first}..={last}")?,
            (None, None) => write!(f, "no entries, the next is {next}")?,
            (Some(count), last) => {
                write!(f, "{count} group{}", if count == 1 { "" } else { "s" })?;
                if let Some(last) = last {
                    write!(f, ", entries {first}..={last} in the log without a key")?;
                }
            }
        }
        let ms = self.took.as_secs_f64() * 1e3;
        write!(f, ", incarnation {}, opened in {ms:.1} ms", self.incarnation)?;
        self.fmt_tail(f)?;
        if self.batches_again > 0 {
            let again = self.batches_again;
            write!(f, "\n  {again} batches were valid and not proven durable: written again")?;
        }
        if let Some(index) = self.maybe_lost {
            write!(f, "\n  maybe lost: from index {index} on, until acknowledged")?;
        }
        if let [first, ..] = *self.faulty {
            let count = self.faulty.len();
            write!(f, "\n  {count} entries are faulty, the first is {}", first.index)?;
        }
        if let Some(id) = self.lost_snapshot {
            write!(f, "\n  the snapshot of entry {} (term {}) is missing", id.index, id.term)?;
        }
        self.say_groups(f)?;
        if self.harmless_damage > 0 {
            write!(f, "\n  {} damaged batches that no longer count", self.harmless_damage)?;
        }
        for missing in &self.missing_markers {
            let name = missing.file.file_name().unwrap_or_default().to_string_lossy();
            let MissingMarkers { from, to, evidence, .. } = missing;
            write!(f, "\n  {name}: only markers are missing at {from:#x}..{to:#x}: {evidence}")?;
        }
        if !self.scanned.is_empty() {
            write!(f, "\n  index files made again for segments {:?}", self.scanned)?;
        }
        if !self.removed.is_empty() {
            write!(f, "\n  leftovers removed: {}", self.removed.join(", "))?;
        }
        if !self.foreign.is_empty() {
            write!(f, "\n  not of this log, left alone: {}", self.foreign.join(", "))?;
        }
        if let Some(why) = &self.read_only {
            write!(f, "\n  READ ONLY for now: {why}")?;
        }
        Ok(())
    }
}
