//! Repairing a log that fails to open, from a running cluster or from a copy of another node.
//!
//! [`Log::examine`](crate::Log::examine) returns a [`DamagedLog`], which collects the missing data
//! from the peers. An offline repair has two phases: plan, then apply.
//!
//! [`plan()`] reports the damage, the steps of the repair, the entries that would be lost, and a
//! digest of all three. [`apply()`] then proceeds in this order:
//!
//! 1. Plan again, and check the digest and the accepted loss.
//! 2. Lock the directory, back it up, and quarantine the damaged files.
//! 3. Write a new segment in `tmp/`, sync it, check it, and rename it into place.
//! 4. Delete the replaced files, open the log, compare it with the plan, and verify it.
//!
//! Existing files are never modified. Like every open, a repair writes one new segment: a State
//! batch, the entries that the retained segments do not hold intact, and a marker. The rename is
//! the only commit point, so an interrupted repair can be planned and run again. Intact older
//! segments stay in place as predecessors of the new one.
//!
//! In a multi-group store, a repair rebuilds the default log or the group that
//! [`RepairOptions::for_group`] selects. Without a selection, it also restores every other damaged
//! group that the replica can supply without loss. All remaining groups stay as they are.
//!
//! A repair keeps the directory's mode and master key. It copies local entries as they are stored,
//! and re-encodes what it takes from the replica, which may have another mode and other keys. See
//! [`RepairRequest::with_keys`].
//!
//! INVARIANT: planning takes no lock and writes nothing. The same files yield one plan.
//!
//! INVARIANT: an entry that is corrupt, or that a lost batch may have replaced, is never treated as
//! intact. It is either fetched from a replica or dropped and reported. The exceptions keep an
//! earlier state of the log and report `maybe_lost`: a group whose vote is lost too, and a log
//! that is repaired without a replica ([`Step::Rewind`]). A companion of hardlog-raft-engine keeps
//! its intact entries, and the plan reports the others, which get empty payloads.
//!
//! INVARIANT: a readable entry is dropped only if the caller accepts the exact range, or if it is
//! uncommitted and the plan names it as replaced by the replica's. A group that is not selected may
//! also drop those that its snapshot covers.
//!
//! Repair cannot make a node safe again after it has lost acknowledged entries. In that case the
//! log records the [loss](crate::Log::data_loss), and [`Plan::next_steps`] lists the options.
//!
//! # What a plan keeps
//!
//! With a replica, a loss can start before the damage, if a lost batch may have truncated those
//! entries. Lost entries are never replaced by those of a later term than that in the damaged node's
//! hard state.
//! A deposed leader's uncommitted entries may stay until the next leader replaces them.
//!
//! If the log needs a snapshot and the replica has a different one, the log continues from the
//! replica's. If the replica has trimmed the lost entries and has no snapshot, they stay lost,
//! unless the damaged log shows that it had trimmed them too. If a lost batch may have held that
//! trim, the plan offers to drop the start of the log instead of its end. An added group must be
//! selected for that.
//!
//! Unmarked snapshots past the new end of the log move to `quarantine/`. Like any open, a repair
//! deletes temporary files, segments without live entries and the snapshots of removed groups. A
//! repeated repair completes an incomplete backup, and keeps a complete one.
//!
//! A group that left neither a readable batch nor a snapshot cannot be detected. Damage to the
//! newest State can hide a group's vote if that State recorded earlier damage, or an earlier
//! release wrote it.
//!
//! # Space
//!
//! The new segment holds at most 3 GiB. If the disk has no room for it or for the backup, the repair
//! fails with `Full` before the rename, and can be repeated.
//!
//! A repair of groups sorts the entries in a temporary file. With little more free space than it
//! requires, it reads the log repeatedly instead.
//!
//! # Encryption
//!
//! To plan for an encrypted log, call `options.for_group(group).with_keys(&keys).plan(fs)`. The
//! other calls use the keys in their `Options`. The library copies from an encrypted replica into
//! an unencrypted log unless [`RepairRequest::allow_plaintext`] forbids it. wal-tool does not
//! compress what it copies into an encrypted log, because compression may be off on purpose.
//!
//! The checksum of an entry that fails authentication is not trusted, so the replica's entry is
//! matched by its id alone. A slot that fails is removed, and no older value is substituted. The
//! log then records a lost vote.

mod apply;
mod backup;
mod build;
mod check;
mod copy;
mod damaged_log;
mod fingerprints;
mod format;
pub(crate) mod losses;
mod next_steps;
mod opened;
mod peer_entries;
mod plan;
mod reader;
mod recover;
mod replica;
mod salvage;
mod termless;

use std::{fmt, ops::RangeInclusive, sync::Arc};

use bytes::Bytes;

use crate::{
    entry::{EntryId, Index, LogId},
    envelope::MasterKey,
    error::Error,
    fs::{Fs, LockState, reread::Reread},
    inspect::{Finding, GroupSummary, Outcome, ReadFailure, VerifyReport},
    layout::SegmentId,
    options::Options,
};

pub use self::{
    apply::{Applied, ApplyOptions, apply},
    backup::Linker,
    damaged_log::{DamagedLog, Examined},
    peer_entries::MissingData,
    plan::plan,
    recover::{Recovered, recover},
};

/// Wraps `fs` so that [`plan()`], [`apply()`] and [`recover()`] can work on a disk with unreadable
/// sectors. A sector that fails three reads, one second apart, is treated as corrupt.
#[must_use]
pub fn retry_reads(fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
    Arc::new(Reread::new(fs))
}

/// What a repair may use and drop. The default requests a plain repair without a replica.
#[derive(Clone, Copy, Debug, Default)]
pub struct RepairOptions<'a> {
    /// The directory of a healthy peer, from which lost entries and snapshots are copied.
    pub replica: Option<&'a dyn Fs>,
    /// Drop all entries after this index.
    pub keep_to: Option<Index>,
    /// Drop all entries before this index. If the log has a snapshot mark, it must cover them,
    /// unless the application has already trimmed past it. Otherwise the caller must know that the
    /// application no longer needs them.
    pub keep_from: Option<Index>,
}

impl<'a> RepairOptions<'a> {
    /// Directs the repair at the group with this key, and leaves all other groups as they are.
    /// With `None`, the request is the same as for [`plan()`], [`apply()`] and [`recover()`].
    #[must_use]
    pub const fn for_group(&self, key: Option<u64>) -> RepairRequest<'a> {
        RepairRequest {
            repair_options: *self,
            group: key,
            keys: &[],
            allows_plaintext: true,
            may_cut: |_, _| false,
            rewrite_all: false,
            peer_slots: None,
        }
    }

    const fn is_manual_edit(&self) -> bool {
        self.keep_to.is_some() || self.keep_from.is_some()
    }
}

/// A repair request for one group. [`RepairOptions::for_group`] creates it.
#[derive(Clone, Copy, Debug)]
pub struct RepairRequest<'a> {
    repair_options: RepairOptions<'a>,
    group: Option<u64>,
    keys: &'a [MasterKey],
    allows_plaintext: bool,
    may_cut: fn(&GroupSummary, bool) -> bool,
    /// Set for `recover`, which writes every entry of the selected log as a single log, whether or
    /// not it is damaged.
    rewrite_all: bool,
    /// Set for repair from peers. The replica is then the staging log, which holds entries fetched
    /// for this specific damage and wins any conflict. The given slots are written to the new
    /// segment with `Class::Promise`.
    peer_slots: Option<&'a [(u64, Bytes)]>,
}

impl<'a> RepairRequest<'a> {
    /// Supplies the master keys of an encrypted log and of an encrypted replica, in any order.
    /// [`Self::apply`] and [`Self::recover`] also use the keys in their [`Options`].
    #[must_use]
    pub const fn with_keys(self, keys: &'a [MasterKey]) -> Self {
        Self { keys, ..self }
    }

    /// Sets whether data may be copied from an encrypted replica into an unencrypted log, as it may
    /// by default. If not, a plan that needs such a copy fails with [`Refusal::Plaintext`].
    #[must_use]
    pub const fn allow_plaintext(self, allows_plaintext: bool) -> Self {
        Self { allows_plaintext, ..self }
    }

    /// Lets a request without a replica or a group rebuild each damaged group that `may_cut` accepts.
    /// It gets the group, and whether the rebuild drops entries.
    #[doc(hidden)]
    #[must_use]
    pub const fn cut_groups(self, may_cut: fn(&GroupSummary, bool) -> bool) -> Self {
        Self { may_cut, ..self }
    }

    /// Returns `options` with the keys of this request added.
    fn add_keys(&self, options: &Options) -> Options {
        options.clone().keys(options.master_keys().iter().chain(self.keys).cloned())
    }
}

/// A range of entries that a plan drops, or that is already lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The first index of the range.
    pub first: Index,
    /// The last index of the range, or `None` if the end of the log is unknown.
    pub last: Option<Index>,
    /// How many of the entries are still intact.
    pub complete: u64,
    /// How many of the entries the disk records as committed. This is a lower bound.
    pub committed: u64,
}

impl Loss {
    /// Represents all entries of the groups that a plan drops, whose ranges are unknown.
    const WHOLE_GROUPS: Self = Self { first: 0, last: None, complete: 0, committed: 0 };

    /// Combines this range with a `later` one.
    const fn through(self, later: Self) -> Self {
        let complete = self.complete.saturating_add(later.complete);
        let committed = self.committed.saturating_add(later.committed);
        Self { first: self.first, last: later.last, complete, committed }
    }

    /// Formats the range as an argument for `--accept-loss`: `47102..48230`, or `47102..`.
    #[must_use]
    pub fn range(&self) -> String {
        match self.last {
            Some(last) => format!("{}..{last}", self.first),
            None => format!("{}..", self.first),
        }
    }

    /// Returns whether `accepted` is exactly this range. `u64::MAX` means an unknown end.
    #[must_use]
    pub fn is(&self, accepted: &RangeInclusive<Index>) -> bool {
        (*accepted.start(), *accepted.end()) == (self.first, self.last.unwrap_or(Index::MAX))
    }
}

/// One step of a repair plan.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Keep the named file, unmodified, in `quarantine/`.
    Quarantine(String),
    /// Copy a snapshot from the replica. The fields are its last entry and its payload length.
    FetchSnapshot(EntryId, u64),
    /// Mark this snapshot as the current one, or clear the mark if `None`.
    FallBack(Option<EntryId>),
    /// Write a new segment. The fields are its id, its predecessor, and the first and last index of
    /// the entries written to it.
    Write(SegmentId, Option<SegmentId>, Option<(Index, Index)>),
    /// Write a new segment of a multi-group store. The fields are its id, its predecessor, and the
    /// number of groups other than group 0.
    WriteGroups(SegmentId, Option<SegmentId>, u64),
    /// Copy this inclusive range of entries from the replica.
    Fetch(Index, Index),
    /// Delete the named file. If it holds damaged data, an earlier step has quarantined it.
    Remove(String),
    /// Open and close the log, which runs normal recovery.
    Open,
    /// Rebuild the log of the group with this key. The steps that directly follow and that concern
    /// entries or snapshots apply to that group.
    RebuildGroup(u64),
    /// Drop the group with this internal number, because no record of its key survives.
    DropGroup(u32),
    /// Keep this inclusive range of entries as uncommitted, although a lost batch may have replaced
    /// them. The third field counts the `Ordered` slots that get their values from before that batch.
    Rewind(Index, Index, u64),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Quarantine(name) => write!(f, "keep {name} unmodified in quarantine/"),
            Self::FetchSnapshot(id, len) => write!(
                f,
                "copy the snapshot of entry {} (term {}), {len} bytes, from the replica",
                id.index, id.term
            ),
            Self::FallBack(Some(id)) => {
                write!(f, "use the snapshot of entry {} (term {})", id.index, id.term)
            }
            Self::FallBack(None) => {
                f.write_str("use no snapshot: the log is replayed from its first entry, so any earlier state must be durable elsewhere")
            }
            Self::Write(id, after, entries) => {
                write!(f, "write segment {id}")?;
                match after {
                    Some(after) => write!(f, " after segment {after}")?,
                    None => f.write_str(" to replace all others")?,
                }
                match entries {
                    Some((first, last)) => write!(f, ", with entries {first}..{last}"),
                    None => f.write_str(", without entries"),
                }
            }
            Self::WriteGroups(id, after, groups) => {
                write!(f, "write segment {id}")?;
                if let Some(after) = after {
                    write!(f, " after segment {after}")?;
                }
                let s = if *groups == 1 { "" } else { "s" };
                write!(f, ", with the surviving data of {groups} group{s}")
            }
            Self::Fetch(one, last) if one == last => write!(f, "copy entry {one} from the replica"),
            Self::Fetch(first, last) => write!(f, "copy entries {first}..{last} from the replica"),
            Self::Remove(name) => write!(f, "remove {name}"),
            Self::Open => f.write_str("open the log once, and close it"),
            Self::RebuildGroup(key) => write!(f, "rebuild the log of group {key}"),
            Self::Rewind(first, last, slots) => {
                write!(f, "keep entries {first}..{last} as uncommitted, because ")?;
                f.write_str("a lost batch may have replaced them")?;
                match slots {
                    0 => Ok(()),
                    _ => write!(f, "; drop the later changes of metadata slots: {slots}"),
                }
            }
            Self::DropGroup(number) => {
                write!(f, "drop the group with internal number {number}, whose key is lost")
            }
        }
    }
}

/// The result of a repair for an added group, which is any group but the default log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum GroupOutcome {
    /// The group loses nothing. Entries that are already unreadable stay so, unless it is rebuilt.
    Kept,
    /// The group can be opened, but its last batches may be lost. Its log reports that until the
    /// application acknowledges the loss.
    Doubtful,
    /// The group lost batches or its snapshot, or may have lost a vote. It cannot be opened.
    Corrupt,
}

/// The part of a repair plan that describes one added group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupPlan {
    /// The key by which the application identifies the group.
    pub key: u64,
    /// The result of the repair for the group.
    pub fate: GroupOutcome,
    /// The first index of its log and one past the last, as far as they are known.
    pub window: (Index, Index),
    /// Whether the repair writes the group's log again.
    pub rebuilt: bool,
    /// Why the group stays damaged, or `None` if it has no damage after the repair.
    pub obstacle: Option<Obstacle>,
    /// The entries at its end that are dropped. For the selected group, see [`Plan::loss`].
    pub loss: Option<Loss>,
    /// The entries at its start that a snapshot replaces, because some of them are lost.
    pub trimmed: Option<Loss>,
    /// The loss that its log records after the repair.
    pub data_loss: Option<crate::DataLoss>,
    /// A newer value of one of its metadata slots may have been lost.
    pub slots_doubtful: bool,
    /// The index from which the replica's committed entries, or its snapshot, replace uncommitted
    /// local ones, because the log ends with entries of a deposed leader.
    pub replaced_from: Option<Index>,
}

/// The reason why a repair leaves a damaged group as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// The request names no replica, or it selects, trims or truncates another log.
    #[error("this plan does not repair them")]
    NotRequested,
    /// The replica has no group with this key.
    #[error("the replica has no group with the same key")]
    NotInReplica,
    /// The replica holds a different entry at this index.
    #[error("the replica has a different entry {0}")]
    ReplicaConflicts(Index),
    /// Neither log has a usable entry at this index.
    #[error("the replica cannot supply entry {0}")]
    EntriesLost(Index),
    /// Neither log has the snapshot that the group needs.
    #[error("the replica cannot supply the lost snapshot")]
    SnapshotLost,
    /// A newer term, vote or `Class::Promise` slot may have been lost.
    #[error("a vote may have been lost, and no replica can supply it")]
    VoteMayBeLost,
    /// No record of the group's first index, snapshot mark and metadata survives.
    #[error("the first index and the metadata are lost, and no replica can supply them")]
    StateLost,
    /// The new segment has no room left for the group.
    #[error("the new segment is full; run the repair again")]
    SegmentFull,
}

/// What a repair would do and what it would lose. A plan is valid until the directory changes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Plan {
    /// The id of the log, or `None` if no segment header is readable.
    pub log_id: Option<LogId>,
    /// The key of the selected group, or `None` for the default log.
    pub group: Option<u64>,
    /// The selected log is the default log of a multi-group store, and nothing shows that it was
    /// ever written to. What it may have lost then concerns no application.
    pub is_unused_default_log: bool,
    /// Whether a process has the log open.
    pub lock: LockState,
    /// The outcome of verifying the log before the repair.
    pub outcome: Outcome,
    /// The whole report of that verification.
    #[doc(hidden)]
    pub report: VerifyReport,
    /// The problems that verification found.
    pub findings: Vec<Finding>,
    /// The files that could not be read.
    pub troubles: Vec<ReadFailure>,
    /// The index range before the repair (first index and one past the last), if known.
    pub before: Option<(Index, Index)>,
    /// The index range after the repair.
    pub after: Option<(Index, Index)>,
    /// The highest commit index recorded anywhere on disk.
    pub commit: Index,
    /// The entries at the end of the log that are dropped or already lost.
    pub loss: Option<Loss>,
    /// The entries at the start of the log that are dropped: because of
    /// [`RepairOptions::keep_from`], because the snapshot covers them and some are damaged, or
    /// because they may have been lost together with the record of the log's first index.
    pub trimmed: Option<Loss>,
    /// The index to which [`RepairOptions::keep_from`] could trim the log, to drop the damage with
    /// the entries before it instead of those after it.
    pub usable_from: Option<Index>,
    /// The index from which the replica's entries replace uncommitted ones of a deposed leader.
    pub replaced_from: Option<Index>,
    /// The index from which entries may have been lost: the tail is unproven, nothing shows that
    /// the replica has all the lost entries, or a [`Step::Rewind`] keeps the ones that they replaced.
    pub unproven: Option<Index>,
    /// The lowest index that the repaired log will report as possibly lost, until the application
    /// acknowledges the loss.
    pub maybe_lost: Option<Index>,
    /// The loss that the repaired log will record, even if no entry is dropped. `None` if it will
    /// record none, or if the plan leaves it as it is.
    pub data_loss: Option<crate::DataLoss>,
    /// A newer term, vote or `Class::Promise` slot may have been lost, so the node could vote twice
    /// in one term. The repaired log records this as [`DataLoss::Vote`](crate::DataLoss::Vote).
    pub vows_doubtful: bool,
    /// A newer value of a metadata slot may have been lost. For the groups that are not selected,
    /// see [`GroupPlan::slots_doubtful`].
    pub slots_doubtful: bool,
    /// The result for each added group, ordered by key. The other fields that describe entries and
    /// hard state refer to the log that [`Plan::group`] names.
    pub groups: Vec<GroupPlan>,
    /// The keys of the groups that only the replica has, if the damage may have destroyed the
    /// record that added them to this directory. The repair does not restore them.
    pub replica_only_groups: Vec<u64>,
    /// How many compared entries of openraft logs have the replica's id, but another checksum.
    /// Unless a `HashMap` or an upgrade explains that, the replica belongs to another cluster.
    pub differing_entries: u64,
    /// The steps in execution order. Empty if there is nothing to do.
    pub steps: Vec<Step>,
    /// The reason why the log cannot be repaired, if it cannot.
    pub hopeless: Option<String>,
    /// An estimate of the bytes to be written, excluding the backup.
    pub bytes: u64,
    /// Identifies the plan, as 16 hexadecimal digits. See [`ApplyOptions::digest`].
    pub digest: String,
    /// The result of [`Plan::to_accept`].
    pub(crate) dropped: Option<Loss>,
    /// [`RepairOptions::keep_from`] drops entries from a log that has no snapshot mark.
    pub(crate) is_trim_uncovered: bool,
    /// The entries of [`Plan::trimmed`] are already lost, and no snapshot covers them.
    pub(crate) is_start_lost: bool,
    pub(crate) is_data_gone: bool,
    /// The new segment was planned with a replica.
    pub(crate) has_replica: bool,
    pub(crate) work: Option<Box<plan::RepairWork>>,
}

impl Plan {
    /// Returns whether applying the plan would change nothing. Added groups may still be damaged;
    /// see [`GroupPlan::obstacle`].
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.hopeless.is_none()
    }

    /// Returns the number of groups that the plan drops because their keys are lost.
    #[must_use]
    pub fn dropped_group_count(&self) -> usize {
        self.steps.iter().filter(|step| matches!(step, Step::DropGroup(_))).count()
    }

    /// Returns the range that the caller must confirm in [`ApplyOptions::accept`], if any.
    ///
    /// If the plan drops entries at both ends, the range extends from the first entry of
    /// [`Plan::trimmed`] to the last of [`Plan::loss`]. Its counts omit the entries that are kept.
    /// If the plan [drops a group](Step::DropGroup) or [cuts one](GroupPlan::loss), the range is `0..`.
    #[must_use]
    pub fn to_accept(&self) -> Option<&Loss> {
        self.dropped.as_ref()
    }

    /// Returns whether groups stay damaged, and repeating the repair with the same replica would
    /// restore none of them.
    #[must_use]
    pub fn needs_another_replica(&self) -> bool {
        let mut obstacles = self.groups.iter().filter_map(|group| group.obstacle).peekable();
        obstacles.peek().is_some()
            && obstacles.all(|it| !matches!(it, Obstacle::NotRequested | Obstacle::SegmentFull))
    }
}

/// The reason why a repair did not complete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// A safety check refused the repair. The log is unchanged.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// An error from the log or the file system.
    #[error(transparent)]
    Log(#[from] Error),
    /// The repair was applied, but the log that then opened is not the planned one, as described.
    #[error(
        "the repaired log differs from the plan: {0}; do not start the node: check the disk, and \
         repeat the repair on its backup or replace the node"
    )]
    Diverged(String),
}

/// A safety check that refused a repair.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The directory has changed since the plan was made.
    #[error("the plan has changed (its digest is {now}, not {given}): review the new plan")]
    PlanChanged {
        /// The digest that the caller passed.
        given: String,
        /// The digest of the current plan.
        now: String,
    },
    /// The plan drops this range of entries, and the caller has not accepted the loss.
    #[error("entries {0} would be dropped: confirm with --accept-loss {0}")]
    LossNotAccepted(String),
    /// The accepted range differs from the range that the plan drops.
    #[error("the plan drops {planned}, but the accepted loss is {given}")]
    OtherLoss {
        /// The range that the plan drops.
        planned: String,
        /// The range that the caller accepted.
        given: String,
    },
    /// The requested operation is impossible, for the given reason.
    #[error("{0}")]
    Hopeless(String),
    /// The replica and the local log hold different entries at the same index.
    #[error("the replica conflicts: its entry {index} is {theirs}, but the local entry is {ours}")]
    ReplicaConflicts {
        /// Index of the entry.
        index: Index,
        /// The term or checksum of the local entry. Checksums are omitted if either log is
        /// encrypted.
        ours: String,
        /// The term or checksum of the replica's entry.
        theirs: String,
    },
    /// The destination of the backup or of the recovered log already holds other data.
    #[error("{0} already holds other data; choose another destination")]
    PlaceTaken(String),
    /// The plan would decrypt the replica's data, which [`RepairRequest::allow_plaintext`] forbids.
    #[error(
        "cannot copy from the replica: it is encrypted, but the log is not; pass --plaintext to \
         store its data unencrypted"
    )]
    Plaintext,
}

#[cfg(test)]
mod tests;
