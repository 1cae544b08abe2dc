//! The result types of verification: a summary of each log, a row for each segment and snapshot,
//! and the overall outcome.

use std::{fmt, path::PathBuf, time::Duration};

use bytes::Bytes;

use crate::{
    assess::{
        contents::Contents,
        finding::{Code, Finding, ReadFailure, Severity},
        group::HiddenHardState,
    },
    batch::{Class, SnapshotMark, groups::GroupNumber},
    clients::Client,
    entry::{EntryId, Index, LogId},
    envelope::{KeyId, Mode},
    fs::LockState,
    hard_state::{HardState, data_loss::DataLoss},
    layout::{SegmentId, SnapshotName},
    segment::flipped::Correction,
    snapshot::continuity::{KnownId, Tags},
};

/// The state of a log, as an open would recover it.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Summary {
    /// The id of the log, or `None` if no segment header is readable.
    pub log_id: Option<LogId>,
    /// The index range (first index and one past the last), or `None` if damage hides it.
    pub window: Option<(Index, Index)>,
    /// The id of the entry just before the first, if known.
    pub prev: Option<EntryId>,
    /// Id of the last entry, if known.
    pub last: Option<EntryId>,
    /// Term, vote and commit.
    pub hard_state: HardState,
    /// The number of metadata slots in use.
    pub slots: usize,
    /// The metadata slots: key, class, value. In an encrypted log, slots that could not be
    /// decrypted are omitted, which without the key means all of them.
    pub meta: Vec<(u64, Class, Bytes)>,
    /// The newest snapshot mark.
    pub mark: Option<SnapshotMark>,
    /// The lowest index that may have been lost, until the application acknowledges the loss.
    pub maybe_lost: Option<Index>,
    /// The record of losses, apart from those in slots.
    pub(super) loss: Option<DataLoss>,
    /// The hard state that damage may have destroyed, unless `loss` already accounts for it.
    pub(super) hidden: HiddenHardState,
    /// Something shows that the log was written to, even if that batch is lost.
    pub(super) is_used: bool,
}

impl Summary {
    /// Returns the value of a metadata slot, if it is in [`Self::meta`].
    #[must_use]
    pub fn slot(&self, key: u64) -> Option<Bytes> {
        self.slot_with_class(key).map(|(_, value)| value)
    }

    /// Returns whether `own` is the id of the last entry of `snapshot`. It was read from this log
    /// when that started at `first`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_entry_of(&self, snapshot: EntryId, own: EntryId, first: Index) -> bool {
        self.tags().is_same_entry(KnownId::Covered(snapshot), KnownId::in_log(own, first))
    }

    pub(super) fn client(&self) -> Option<Client> {
        Client::of(|key| self.slot(key))
    }

    pub(super) fn is_raft_node(&self) -> bool {
        self.client() == Some(Client::Node)
    }

    pub(super) fn slot_with_class(&self, key: u64) -> Option<(Class, Bytes)> {
        self.meta.iter().find(|slot| slot.0 == key).map(|(_, class, value)| (*class, value.clone()))
    }

    fn slot_of(&self, key: u64, class: Class) -> Option<&Bytes> {
        self.meta.iter().find(|slot| (slot.0, slot.1) == (key, class)).map(|slot| &slot.2)
    }

    pub(super) fn tags(&self) -> Tags {
        Tags::of(self.client())
    }

    /// Returns what [`Log::data_loss`](crate::Log::data_loss) will be after the next open. A loss
    /// that an earlier release noted only in a slot is visible only if that is in [`Self::meta`].
    #[must_use]
    pub fn data_loss(&self) -> Option<DataLoss> {
        let slots = |class| move |key| self.slot_of(key, class);
        self.loss.max(DataLoss::in_slots(slots(Class::Ordered), slots(Class::Promise)))
    }
}

impl fmt::Debug for Summary {
    /// Omits the slots' values, which are decrypted.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Summary")
            .field("log_id", &self.log_id)
            .field("window", &self.window)
            .field("prev", &self.prev)
            .field("last", &self.last)
            .field("hard_state", &self.hard_state)
            .field("slots", &self.slots)
            .field("mark", &self.mark)
            .field("maybe_lost", &self.maybe_lost)
            .field("data_loss", &self.data_loss())
            .finish_non_exhaustive()
    }
}

/// The state and health of one group of a store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupSummary {
    /// The key by which the application identifies the group; `None` for the default log (group 0).
    pub key: Option<u64>,
    /// The group's internal number, which is never reused within the store.
    pub number: u32,
    /// The state of the group's log.
    pub log: Summary,
    /// The approximate total size of its live payloads, in bytes.
    pub bytes: u64,
    /// About how often the term or the tag of those entries changes.
    pub(super) change_count: u64,
    /// The oldest segment with a live entry of the group. It and all newer segments must be kept.
    pub oldest: Option<SegmentId>,
    /// The worst damage found in the group. `Whole` shows that the group is healthy only if
    /// [`verified`](Self::verified) is set.
    pub condition: Condition,
    /// Whether all of the group's data was read and every finding was recorded. This is false after
    /// a quick verification, after a read error, for a single segment file, and if findings were
    /// omitted.
    pub verified: bool,
}

/// The health of a group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// No damage was found.
    #[default]
    Whole,
    /// Some entries have corrupt payloads, which a peer can supply.
    Lacking,
    /// The damage goes beyond payloads.
    Corrupt,
}

impl Condition {
    /// Returns the lowercase name used in `wal-tool` output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Whole => "whole",
            Self::Lacking => "lacking",
            Self::Corrupt => "corrupt",
        }
    }
}

/// The role of a segment in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The newest segment, which receives writes while the log is open.
    Active,
    /// A segment whose final length is recorded by its successor.
    Sealed,
    /// An obsolete segment, left over from a trim or a recovery.
    Leftover,
    /// Neither copy of the segment header is readable.
    Unreadable,
}

impl Role {
    /// Returns the lowercase name used in `wal-tool` output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Sealed => "sealed",
            Self::Leftover => "leftover",
            Self::Unreadable => "unreadable",
        }
    }
}

/// Describes one segment file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SegmentReport {
    /// The segment id.
    pub id: SegmentId,
    /// The path of the file.
    pub file: PathBuf,
    /// Its role in the log.
    pub role: Role,
    /// The file length in bytes.
    pub len: u64,
    /// The offset at which its valid data ends.
    pub end: u64,
    /// The offset from which the file may hold data of an earlier segment, unless it is known not
    /// to be recycled.
    pub stale_from: Option<u64>,
    /// Its creation time, relative to the Unix epoch.
    pub created: Duration,
    /// The log's next index when the segment was created.
    pub begins: Option<Index>,
    /// The first and last index of its live entries, or `None` if it has none.
    pub live: Option<(Index, Index)>,
    /// Counts from scanning the segment, or `None` if it was not scanned, for example because a
    /// quick verification used its index file.
    pub contents: Option<Contents>,
    /// Whether it has a valid index file.
    pub indexed: bool,
    /// The number of groups that have live entries in it, and the number of those entries.
    pub needed: (usize, u64),
    /// The sequence of its last batch, as its successor records it.
    pub(crate) last_seq: Option<u64>,
    pub(crate) corrections: Vec<Correction>,
}

/// Describes one snapshot file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotReport {
    /// The name of the file.
    pub name: String,
    /// The key of its group. `None` for the default log (group 0), or if the group was removed.
    pub group: Option<u64>,
    /// The last entry that it covers. Taken from the file name if the file is damaged.
    pub id: EntryId,
    /// The file length in bytes.
    pub file_len: u64,
    /// The payload length in bytes, or `None` if the header or trailer was not read successfully.
    pub len: Option<u64>,
    /// Whether the log's latest snapshot mark refers to this file.
    pub marked: bool,
    /// Whether its header and trailer are valid and, if it was read in full, all its chunks.
    pub sound: bool,
}

/// The overall result of a verification. The discriminant is the exit code of `wal-tool`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// There are no warnings or errors.
    Clean = 0,
    /// There are only warnings: problems that an open repairs or that affect no live data.
    Heals = 1,
    /// There is damage that an open does not repair.
    Damaged = 3,
    /// An I/O error prevented a complete verification.
    Unreadable = 4,
    /// A file was written in a newer format than this version supports.
    NewerFormat = 7,
}

impl Outcome {
    /// The exit code of `wal-tool`.
    #[must_use]
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Returns the uppercase name used in `wal-tool` output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Clean => "CLEAN",
            Self::Heals => "HEALS ON OPEN",
            Self::Damaged => "DAMAGED",
            Self::Unreadable => "UNREADABLE",
            Self::NewerFormat => "NEWER FORMAT",
        }
    }
}

/// The result of verifying a log. [`Display`](fmt::Display) prints a one-line summary.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The directory.
    pub path: PathBuf,
    /// Whether a process has the log open.
    pub lock: LockState,
    /// The state of the selected group's log; see [`VerifyOptions::group`](super::VerifyOptions).
    pub summary: Summary,
    /// The default log (group 0), followed by the other groups in the order they were added. Empty
    /// if no group was ever added.
    pub groups: Vec<GroupSummary>,
    /// A row per segment, oldest first.
    pub segments: Vec<SegmentReport>,
    /// Snapshot files, oldest first.
    pub snapshots: Vec<SnapshotReport>,
    /// The problems found, sorted by file and offset.
    pub findings: Vec<Finding>,
    /// The number of findings that were dropped because there were too many.
    pub omitted: u64,
    /// The files that could not be read.
    pub troubles: Vec<ReadFailure>,
    /// The names of files in the directory that do not belong to the log.
    pub foreign: Vec<String>,
    /// The total size of the log's files, in bytes.
    pub bytes: u64,
    /// Whether this was a quick verification, which reads only what an open reads.
    pub quick: bool,
    /// Files that should have been read from the device were read through the page cache, because
    /// the system has no direct reads for them. Damage beneath a cached page was then not found.
    pub cached: bool,
    /// The duration of the verification.
    pub took: Duration,
    /// The mode of the directory, or `Plain` if no segment header is readable.
    pub mode: Mode,
    /// The master key that an encrypted directory needs.
    pub key_id: Option<KeyId>,
    /// The directory is encrypted and was read without its key. Checksums were verified, but no
    /// entry, metadata slot or snapshot was authenticated.
    pub unauthenticated: bool,
    /// The number of bytes in sectors that the disk cannot read. The findings name them.
    pub unreadable_bytes: u64,
    /// The directory is a backup or was restored from one, and has not been opened since.
    pub is_backup_copy: bool,
    /// So many reads failed with a media error that the verification stopped retrying them.
    pub(crate) is_disk_failing: bool,
    /// The sequence number of the last valid batch, or `None` if the newest segment was not read.
    pub(crate) last_seq: Option<u64>,
}

impl VerifyReport {
    /// Returns the overall result.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let newer = |trouble: &ReadFailure| matches!(trouble, ReadFailure::NewerFormat { .. });
        if self.troubles.iter().any(newer) {
            Outcome::NewerFormat
        } else if self.count(Severity::Error) > 0 {
            Outcome::Damaged
        } else if !self.troubles.is_empty() {
            Outcome::Unreadable
        } else if self.count(Severity::Warning) > 0 || self.omitted > 0 {
            Outcome::Heals
        } else {
            Outcome::Clean
        }
    }

    /// Returns the findings which show that synced data is gone although the directory opens: a
    /// corrupt group (W106) or a truncated segment (W107).
    pub fn losses(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| matches!(finding.code, Code::W106 | Code::W107))
    }

    /// Returns whether the log with this key may lack entries or state that it once had, so that an
    /// export of it is incomplete.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lost_data(&self, key: Option<u64>) -> bool {
        // A reader of a snapshot finds its damage. The other two describe what the application wrote.
        let ignored = [Code::W501, Code::W503, Code::W404, Code::W504];
        let errors = self.errors().filter(|finding| !ignored.contains(&finding.code));
        errors.chain(self.losses()).any(|it| it.groups.is_empty() || it.groups.contains(&key))
    }

    /// Returns the most severe [loss](Summary::data_loss) of any log in the directory. The
    /// default log of a multi-group store counts only if it was ever written to.
    #[must_use]
    pub fn data_loss(&self) -> Option<DataLoss> {
        let recorded = self.logs_in_use().filter_map(Summary::data_loss).max();
        // The missing end of the newest segment may have held a vote.
        recorded.max(self.losses().any(|it| it.code == Code::W107).then_some(DataLoss::Vote))
    }

    /// Returns whether any log may have lost a vote: the newest segment is truncated (W107), or an
    /// open or a repair has recorded such a loss.
    #[must_use]
    pub fn vote_maybe_lost(&self) -> bool {
        self.data_loss() == Some(DataLoss::Vote)
    }

    /// Returns the result for a directory that must not only open but be complete, such as a backup.
    /// It is [`Self::outcome`], except that [losses](Self::losses) and a
    /// [lost vote](Self::vote_maybe_lost) count as damage.
    #[must_use]
    pub fn outcome_as_copy(&self) -> Outcome {
        let has_loss = self.losses().next().is_some() || self.vote_maybe_lost();
        match self.outcome() {
            Outcome::Clean | Outcome::Heals if has_loss => Outcome::Damaged,
            outcome => outcome,
        }
    }

    /// Returns the default log, unless the application of a multi-group store ignores it.
    pub(super) fn default_log_in_use(&self) -> Option<&Summary> {
        let log = self.groups.first().map_or(&self.summary, |group| &group.log);
        (log.is_used || self.added().next().is_none()).then_some(log)
    }

    /// Returns the logs whose losses matter.
    pub(super) fn logs_in_use(&self) -> impl Iterator<Item = &Summary> {
        self.default_log_in_use().into_iter().chain(self.added().map(|group| &group.log))
    }

    /// Returns whether a batch of this group may be lost, or could not be read.
    pub(super) fn may_have_lost_changes(&self, number: GroupNumber) -> bool {
        let is_lost = |finding: &Finding| {
            (finding.is_gap() || finding.is_lost_file() || finding.code == Code::W106)
                && (finding.numbers.is_empty() || finding.numbers.contains(&number))
        };
        self.omitted > 0 || !self.troubles.is_empty() || self.findings.iter().any(is_lost)
    }

    /// Returns all groups except the default log (group 0).
    pub fn added(&self) -> impl Iterator<Item = &GroupSummary> {
        self.groups.iter().filter(|group| group.number > 0)
    }

    /// Returns the snapshot files of the group `number`, oldest first.
    pub(crate) fn snapshots_of(
        &self,
        number: GroupNumber,
    ) -> impl Iterator<Item = &SnapshotReport> {
        let group = |file: &SnapshotReport| SnapshotName::parse(&file.name).map(|name| name.group);
        // The files are sorted by group.
        let from = self.snapshots.partition_point(|file| group(file) < Some(number));
        self.snapshots[from..].iter().take_while(move |file| group(file) == Some(number))
    }

    /// Returns the number of the group with this key, or 0 for `None` or an unknown key.
    pub(crate) fn number_of(&self, key: Option<u64>) -> GroupNumber {
        self.groups.iter().find(|group| group.key == key).map_or(0, |group| group.number)
    }

    /// Returns the number of findings with exactly this severity.
    #[must_use]
    pub fn count(&self, severity: Severity) -> usize {
        self.findings.iter().filter(|finding| finding.severity == severity).count()
    }

    /// Returns the commit index of the log that `finding` affects.
    #[must_use]
    pub fn commit_of(&self, finding: &Finding) -> Index {
        let group = self.groups.iter().find(|group| finding.groups.contains(&group.key));
        group.map_or(&self.summary, |group| &group.log).hard_state.commit
    }

    /// Returns the errors that affect committed, and therefore acknowledged, entries. Commit index 0
    /// shows no entry.
    pub fn acknowledged(&self) -> impl Iterator<Item = &Finding> {
        self.errors().filter(|finding| {
            finding.indexes.is_some_and(|(first, _)| first.max(1) <= self.commit_of(finding))
        })
    }
}

impl fmt::Display for VerifyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.outcome().name())?;
        match self.summary.window {
            Some((first, next)) if first < next => write!(f, ": log {first}..{}", next - 1)?,
            Some((first, _)) => write!(f, ": empty log, the next entry is {first}")?,
            None => write!(f, ": index range unknown")?,
        }
        let HardState { term, commit, .. } = self.summary.hard_state;
        let segments = self.segments.len();
        write!(f, ", term {term}, commit {commit}, {segments} segments, {} bytes", self.bytes)?;
        if !self.groups.is_empty() {
            write!(f, ", {} groups", self.added().count())?;
        }
        let worst = self.findings.iter().max_by_key(|finding| finding.severity);
        match (worst.filter(|worst| worst.severity > Severity::Note), self.troubles.first()) {
            (Some(worst), _) => {
                let errors = self.count(Severity::Error);
                let warnings = self.count(Severity::Warning);
                write!(f, ", {errors} errors, {warnings} warnings; {worst}")
            }
            (None, Some(trouble)) => write!(f, "; {trouble}"),
            _ if self.data_loss() > Some(DataLoss::UnprovenTail) => {
                write!(f, "; a loss of synced data is recorded, which wal-tool verify explains")
            }
            _ if self.quick => write!(f, ", a quick check found no problems"),
            _ if self.unauthenticated => write!(f, ", no problems found without the key"),
            _ if self.cached => write!(f, ", no problems found through the page cache"),
            _ => write!(f, ", no problems found"),
        }
    }
}
