//! The report that recovery returns.

use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    entry::{EntryId, Index, LogId},
    envelope::{KeyId, Mode},
    error::{Damage, Evidence, shell_quote},
    hard_state::data_loss::DataLoss,
    segment::{
        length::LengthVerdict,
        verdict::{Row, Verdict},
    },
};

/// The number of groups that a report names in one list.
const LISTED_MAX: usize = 20;

/// A corrupt range of a segment that contained only markers. No batch was lost.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingMarkers {
    /// Path of the segment.
    pub file: PathBuf,
    /// Offset at which a marker was expected.
    pub from: u64,
    /// Offset of the next batch.
    pub to: u64,
    /// The evidence that this range was durable.
    pub evidence: Evidence,
}

/// An unhealthy group in a multi-group store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupReport {
    /// The application's key for the group, or `None` for the directory's default log (group 0).
    pub key: Option<u64>,
    /// Set if the group is corrupt. It cannot be opened until it is repaired from a replica.
    pub damage: Option<Damage>,
    /// Lowest index that recovery may have lost. Stays set until the application calls
    /// [`Batch::acknowledge_loss`](crate::Batch::acknowledge_loss).
    pub maybe_lost: Option<Index>,
    /// Entries with corrupt payloads, which should be fetched from a peer.
    pub faulty: Vec<EntryId>,
}

/// What [`Log::open`](crate::Log::open) found in the directory, and what it changed.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The unique ID of the log.
    pub log_id: LogId,
    /// A number that grows each time the log is opened. It is the id of the new active segment.
    pub incarnation: u64,
    /// The previously active segment and the end of its valid data. `None` for a new log.
    pub end: Option<(PathBuf, u64)>,
    /// The classification of the bytes after that end.
    #[doc(hidden)]
    pub verdict: Option<Verdict>,
    /// The row of the decision table that produced the verdict. `None` if the end of the segment
    /// was recorded explicitly.
    #[doc(hidden)]
    pub row: Option<Row>,
    /// Whether that segment used a recycled file (`Options::reuse_files`). If so, stale bytes may
    /// follow the end, and `dropped_bytes` counts only bytes that a valid batch header attributes
    /// to this segment.
    pub reused_file: bool,
    /// Number of bytes after the end that recovery ignored, including any unused space between
    /// them. They are not erased.
    pub dropped_bytes: u64,
    /// Number of valid batches after the end. They are out of sequence and were not applied.
    pub batches_beyond: u64,
    /// Number of valid batches that were not proven durable. Recovery copied them to the new
    /// segment, so they are durable now.
    pub batches_again: usize,
    /// Lowest index that the lost bytes may have affected. Stays set until the application calls
    /// [`Batch::acknowledge_loss`](crate::Batch::acknowledge_loss).
    pub maybe_lost: Option<Index>,
    /// The first index of the log, and one past the last.
    pub window: (Index, Index),
    /// Entries whose payloads are damaged (`OnDamage::Faulty`).
    pub faulty: Vec<EntryId>,
    /// The marked snapshot, if it is missing or corrupt. Only [`Log::examine`](crate::Log::examine)
    /// opens a log in that state.
    pub lost_snapshot: Option<EntryId>,
    /// Number of groups besides the default log. `None` in a single-log store.
    pub group_count: Option<usize>,
    /// The unhealthy groups of a multi-group store.
    pub groups: Vec<GroupReport>,
    /// Number of corrupt batches whose entries have been truncated, refilled or trimmed. It may omit
    /// those in segments that were loaded from their index files.
    pub harmless_damage: usize,
    /// Ranges of the scanned segments in which only markers were lost, newest segment first.
    pub missing_markers: Vec<MissingMarkers>,
    /// Segments that were scanned because their index file was missing or invalid.
    pub scanned: Vec<u64>,
    /// Obsolete files that were deleted, left by trims, interrupted recoveries or unfinished work.
    pub removed: Vec<String>,
    /// Files that do not belong to the log. They were not touched.
    pub foreign: Vec<String>,
    /// Set to the cause if no new segment could be created. The log is then read-only, and the next
    /// write retries.
    pub read_only: Option<String>,
    /// Duration of the open.
    pub took: Duration,
    /// How the directory stores payloads.
    pub mode: Mode,
    /// In an encrypted directory, the master key that the next open needs. After an open with a new
    /// master key, this is still the previous one if no segment could be created (`read_only`).
    pub key_id: Option<KeyId>,
    /// The previous master key, if this open has replaced it with `key_id`.
    pub rotated_from: Option<KeyId>,
    pub(crate) length: LengthVerdict,
    /// Whether this is the application's first open of a backup or of a log restored from one.
    pub(crate) is_restored: bool,
    /// The offset of an unreadable sector among the dropped bytes.
    pub(crate) unreadable: Option<u64>,
    /// The key of each log that has lost more than an unproven tail, and that loss.
    pub(crate) losses: Vec<(Option<u64>, DataLoss)>,
}

impl RecoveryReport {
    /// Returns whether the directory comes from a backup, or its newest segment was truncated, for
    /// example by an interrupted copy. Every group may then have forgotten a synced term or vote,
    /// and must not vote again under its old identity.
    ///
    /// Only the first open reports this here. [`Log::data_loss`](crate::Log::data_loss) keeps the
    /// record.
    #[must_use]
    pub fn vote_maybe_lost(&self) -> bool {
        self.is_restored || self.length == LengthVerdict::Truncated
    }

    /// Returns whether the log ended cleanly, has no known loss or corruption, and is writable.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        !matches!(self.verdict, Some(Verdict::Unproven | Verdict::Corrupt))
            && self.maybe_lost.is_none()
            && self.losses.is_empty()
            && self.faulty.is_empty()
            && self.lost_snapshot.is_none()
            && self.groups.is_empty()
            && self.read_only.is_none()
    }

    /// Describes the mode and the master key, unless the directory is plain.
    fn fmt_mode(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.mode != Mode::Plain {
            write!(f, "\n  {}", self.mode)?;
        }
        if let Some(id) = self.key_id {
            write!(f, " with master key {id}")?;
        }
        self.rotated_from.map_or(Ok(()), |id| write!(f, ", rotated from master key {id}"))
    }

    /// Describes how the newest segment ended.
    fn fmt_tail(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Some((path, offset)), Some(verdict)) = (&self.end, self.verdict) else {
            return Ok(());
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let end = offset.saturating_add(self.dropped_bytes);
        match verdict {
            Verdict::CleanEnd => write!(f, "\n  {name} ends cleanly at {offset:#x}")?,
            Verdict::Unproven if self.length == LengthVerdict::Truncated => {
                write!(f, "\n  {name} is truncated after {offset:#x}")?
            }
            Verdict::Unproven if let Some(why) = self.unreadable.map(Evidence::Unreadable) => {
                write!(f, "\n  {name} is damaged after {offset:#x}: {why}; check the disk")?
            }
            Verdict::Unproven if self.reused_file => write!(
                f,
                "\n  {name} ends at {offset:#x} in a recycled file, followed by data of an \
                 older segment; any lost writes were not proven durable \
                 (normal after a power failure)"
            )?,
            Verdict::Unproven => write!(
                f,
                "\n  {name}: unproven tail at {offset:#x}: ignored what lies between there and \
                 {end:#x}, which was not proven durable (normal after a power failure)"
            )?,
            Verdict::MarkersMissing => write!(f, "\n  {name}: only markers are missing")?,
            Verdict::Corrupt => write!(f, "\n  {name}: damaged at {offset:#x}")?,
        }
        self.length.warning().map_or(Ok(()), |warning| write!(f, "\n  {name}: {warning}"))
    }

    /// Describes `maybe_lost`, which can be the index of an entry that the log has.
    fn fmt_maybe_lost(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(index) = self.maybe_lost else { return Ok(()) };
        let (_, next) = self.window;
        write!(f, "\n  maybe lost: ")?;
        if index < next {
            let last = next - 1;
            write!(f, "writes that followed or replaced {index}..{last}, which the log has")?;
        } else {
            write!(f, "entries from index {index} on")?;
        }
        // After a worse loss, that call would end the protection.
        if self.losses.is_empty() { write!(f, " (until acknowledge_loss)") } else { Ok(()) }
    }

    /// Describes the recorded losses that restrict voting.
    fn fmt_losses(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (loss, what, rule) in [
            (DataLoss::Vote, "a vote may be lost", "under the old id"),
            (DataLoss::SyncedData, "synced data was lost", "before catching up"),
        ] {
            let logs = || self.losses.iter().filter(|(_, found)| *found == loss);
            if logs().next().is_none() {
                continue;
            }
            write!(f, "\n  {what}")?;
            if self.group_count.is_some() {
                let name = |key: Option<u64>| key.map_or("default".to_owned(), |it| it.to_string());
                let names: Vec<_> = logs().take(LISTED_MAX).map(|(key, _)| name(*key)).collect();
                let count = logs().count();
                let more = if count > LISTED_MAX { ", …" } else { "" };
                write!(f, " in {count} of the logs ({}{more})", names.join(", "))?;
            }
            write!(f, ": in a cluster, do not call acknowledge_loss or vote {rule}")?;
        }
        if let Some((path, _)) = self.end.as_ref().filter(|_| !self.losses.is_empty()) {
            let dir = shell_quote(path.parent().unwrap_or(Path::new(".")));
            write!(f, "\n  next, also for the only copy: wal-tool verify {dir}")?;
        }
        Ok(())
    }

    /// Describes the unhealthy groups, up to a limit.
    fn fmt_groups(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for GroupReport { key, damage, maybe_lost, faulty } in self.groups.iter().take(LISTED_MAX) {
            let name = key.map_or_else(|| "default log".to_owned(), |key| format!("group {key}"));
            match damage {
                Some(damage) if key.is_some() => write!(f, "\n  {damage}")?,
                Some(damage) => write!(f, "\n  {name}: {damage:#}")?,
                None => {}
            }
            if key.is_none() {
                // The report lists the default log's lost and faulty entries separately.
                continue;
            }
            if let Some(index) = maybe_lost {
                write!(f, "\n  {name}: maybe lost: the last writes from index {index} on")?;
            }
            if let Some(first) = faulty.first() {
                let count = faulty.len();
                let index = first.index;
                write!(f, "\n  {name}: {count} entries are faulty, the first is {index}")?;
            }
        }
        let more = self.groups.len().saturating_sub(LISTED_MAX);
        if more > 0 { write!(f, "\n  {more} more groups are unhealthy") } else { Ok(()) }
    }
}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, next) = self.window;
        write!(f, "log {}: ", self.log_id)?;
        match self.group_count {
            None if first < next => write!(f, "entries {first}..{}", next - 1)?,
            None => write!(f, "no entries, the next index is {next}")?,
            Some(count) => {
                write!(f, "{count} group{}", if count == 1 { "" } else { "s" })?;
                if first < next {
                    write!(f, ", entries {first}..{} in the default log", next - 1)?;
                }
            }
        }
        let ms = self.took.as_secs_f64() * 1e3;
        write!(f, ", incarnation {}, opened in {ms:.1} ms", self.incarnation)?;
        self.fmt_mode(f)?;
        self.fmt_tail(f)?;
        if self.is_restored {
            write!(f, "\n  the log comes from a backup, and lacks all later votes and entries")?;
        }
        if self.batches_again > 0 {
            let count = self.batches_again;
            write!(f, "\n  {count} valid batches were not proven durable and were copied")?;
        }
        self.fmt_maybe_lost(f)?;
        if let [first, ..] = *self.faulty {
            let count = self.faulty.len();
            write!(f, "\n  {count} entries are faulty, the first is {}", first.index)?;
        }
        if let Some(id) = self.lost_snapshot {
            write!(f, "\n  the snapshot of entry {} (term {}) is missing", id.index, id.term)?;
        }
        self.fmt_groups(f)?;
        self.fmt_losses(f)?;
        if self.harmless_damage > 0 {
            write!(f, "\n  {} damaged batches contain no live data", self.harmless_damage)?;
        }
        for MissingMarkers { file, from, to, evidence } in &self.missing_markers {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let range = format_args!("between {from:#x} and {to:#x}");
            write!(f, "\n  {name}: only markers are missing {range}: {evidence}")?;
        }
        if !self.scanned.is_empty() {
            write!(f, "\n  rebuilt the index files of segments {:?}", self.scanned)?;
        }
        if !self.removed.is_empty() {
            write!(f, "\n  leftovers removed: {}", self.removed.join(", "))?;
        }
        if !self.foreign.is_empty() {
            let names = self.foreign.join(", ");
            write!(f, "\n  unrecognized files, left alone: {}", names.escape_debug())?;
        }
        if let Some(why) = &self.read_only {
            write!(f, "\n  READ ONLY for now: {why}")?;
        }
        Ok(())
    }
}
