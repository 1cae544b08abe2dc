//! Decides what an operator should do with a node, from the report on its directory.
//!
//! The first row that applies gives the advice:
//!
//! | Evidence | Advice |
//! |---|---|
//! | A file has a newer format | `Upgrade` |
//! | Too many sectors are unreadable to assess the log | `Replace` |
//! | A file cannot be read, and not because of a bad sector | `RestoreAccess` |
//! | The default log, or every added group, may have lost a vote or has lost its start | `Replace` |
//! | The directory is a backup or another copy | `BackupCopy`, or `Repair` if it is damaged |
//! | A node of `hardlog-raft` lacks only what its peers can supply | `StartAndFetch` |
//! | A log is damaged, and has its vote | `Repair` |
//! | Some groups may have lost a vote, or have lost their start | `ReplaceGroups` |
//! | A log records that synced data was lost | `StartWithoutVoting` |
//! | Anything else | `Start` |

use super::report::{Condition, GroupSummary, Outcome, SnapshotReport, Summary, VerifyReport};
use crate::{
    assess::finding::{Code, Finding, ReadFailure, Severity},
    batch::groups::GroupNumber,
    hard_state::{data_loss::DataLoss, slots},
    layout::SnapshotName,
    snapshot::continuity::{is_past_log, may_cover_lost_entries},
};

/// What to do with the node that owns a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Advice {
    /// Start it. The open recovers from anything that was found.
    Start,
    /// Start it, but do not let it vote until it has caught up, because it has lost synced data.
    StartWithoutVoting,
    /// Start it. It is a node of `hardlog-raft`, which can fetch the damaged data from its peers.
    StartAndFetch,
    /// Repair the directory from a replica.
    Repair,
    /// Start it, and replace the groups that [`VerifyReport::groups_to_replace`] lists.
    ReplaceGroups,
    /// Replace it with a node that has a new id, because it may have lost a vote, cannot rebuild
    /// its state, or has a failing disk.
    Replace,
    /// Remove the cause of a read error, and verify again.
    RestoreAccess,
    /// Verify it with a release that can read its format.
    Upgrade,
    /// Do not start it under its old id while its cluster runs. It is a backup or another copy, so it
    /// lacks all later votes and entries.
    BackupCopy,
}

/// The next step for a directory that has no replica, where that differs from its [`Advice`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnlyCopyStep {
    /// Repair the group with this key, or else the directory, and accept the plan's loss.
    Repair(Option<u64>),
    /// Acknowledge the losses of [`VerifyReport::logs_with_loss`].
    Acknowledge,
    /// The log is that of `hardlog-raft`. It needs a rescue, unless it is a sole voter and has its vote.
    Rescue,
}

impl Summary {
    /// Returns whether the log records a loss, and neither a snapshot nor a trim explains why it
    /// starts after entry 1. An application without terms starts its logs at any index.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lost_start(&self) -> bool {
        self.window.is_some_and(|(first, _)| first > 1)
            && self.prev.is_none()
            && self.mark.is_none()
            && self.data_loss() >= Some(DataLoss::SyncedData)
            && (self.hard_state.term > 0 || self.last.is_some_and(|id| id.term > 0))
    }
}

impl VerifyReport {
    /// Returns what to do if no other copy of the log exists, or `None` if the advice holds then too.
    #[doc(hidden)]
    #[must_use]
    pub fn only_copy_step(&self) -> Option<OnlyCopyStep> {
        let damaged_group = self.groups.iter().find(|group| group.condition != Condition::Whole);
        let advice = self.advice();
        let is_usable = advice == Advice::Start && !self.refuses_new_groups();
        if is_usable || matches!(advice, Advice::RestoreAccess | Advice::Upgrade) {
            None
        } else if let Some(group) = damaged_group {
            Some(OnlyCopyStep::Repair(group.key))
        } else if matches!(self.outcome(), Outcome::Damaged | Outcome::Unreadable) {
            Some(OnlyCopyStep::Repair(None))
        } else if let Some(file) = self.snapshots_of_lost_entries().next() {
            Some(OnlyCopyStep::Repair(file.group))
        } else if self.logs_with_loss().next().is_none() {
            None
        } else if self.is_raft_node() {
            Some(OnlyCopyStep::Rescue)
        } else {
            Some(OnlyCopyStep::Acknowledge)
        }
    }

    /// Returns whether the default log of a multi-group store, even if unused, records a lost vote.
    /// `Groups::add` then fails with [`MaybeLost`](crate::error::GroupError::MaybeLost).
    #[doc(hidden)]
    #[must_use]
    pub fn refuses_new_groups(&self) -> bool {
        let default_log = self.groups.first().filter(|it| it.condition != Condition::Corrupt);
        default_log.is_some_and(|group| group.log.data_loss() == Some(DataLoss::Vote))
    }

    /// Returns the key and the state of each log that has lost more than an unproven tail. In a
    /// backup copy, all have.
    #[doc(hidden)]
    pub fn logs_with_loss(&self) -> impl Iterator<Item = (Option<u64>, &Summary)> {
        let groups = self.groups.iter().map(|group| (group.key, &group.log));
        let logs = groups.chain(self.groups.is_empty().then_some((None, &self.summary)));
        logs.filter(|(_, log)| {
            self.is_backup_copy || log.data_loss() > Some(DataLoss::UnprovenTail)
        })
    }

    /// Returns the snapshots past the end of a log that has lost its end. A repair continues from
    /// them or removes them.
    #[doc(hidden)]
    pub fn snapshots_of_lost_entries(&self) -> impl Iterator<Item = &SnapshotReport> {
        self.snapshots.iter().filter(|file| {
            let name = SnapshotName::parse(&file.name);
            name.and_then(|name| self.log_with_lost_end(name.group)).is_some_and(|log| {
                log.window.is_some_and(|(_, next)| is_past_log(file.id.index, next, log.mark))
            })
        })
    }

    /// Returns the snapshots that an acknowledgement of the losses moves to `quarantine/`.
    #[doc(hidden)]
    pub fn snapshots_to_quarantine(&self) -> impl Iterator<Item = &SnapshotReport> {
        self.snapshots.iter().filter(|file| {
            let name = SnapshotName::parse(&file.name);
            let log = name.and_then(|name| self.log_with_lost_end(name.group));
            let Some(Summary { window: Some((first, next)), mark, .. }) = log else { return false };
            may_cover_lost_entries(file.id, *first..*next, *mark)
        })
    }

    /// Returns the log of the group `number` if it may have lost any number of its last batches.
    /// After an open, only the record of a lost vote shows that the newest segment was truncated.
    pub(crate) fn log_with_lost_end(&self, number: GroupNumber) -> Option<&Summary> {
        let at = self.groups.binary_search_by_key(&number, |group| group.number).ok();
        let log = at.map(|at| &self.groups[at].log).or((number == 0).then_some(&self.summary));
        log.filter(|log| log.data_loss() == Some(DataLoss::Vote))
    }

    /// Returns what to do with the node. A quick verification can miss damage in older segments.
    #[must_use]
    pub fn advice(&self) -> Advice {
        let outcome = self.outcome();
        let is_repairable = |group: &GroupSummary| {
            group.condition != Condition::Whole && !self.has_lost_vote(&group.log)
        };
        let needs_repair = match self.groups.is_empty() {
            true => outcome == Outcome::Damaged || outcome == Outcome::Unreadable,
            false => self.groups.iter().any(is_repairable),
        };
        if outcome == Outcome::NewerFormat {
            Advice::Upgrade
        } else if self.is_disk_failing && !self.troubles.is_empty() {
            Advice::Replace
        } else if !self.troubles.iter().all(|trouble| self.is_bad_sector(trouble)) {
            Advice::RestoreAccess
        } else if self.errors().any(|finding| finding.code == Code::W303) {
            // The files of another log can hide the newest segment. A plan tells the cases apart.
            Advice::Repair
        } else if self.is_node_unusable() {
            Advice::Replace
        } else if self.is_backup_copy {
            if needs_repair { Advice::Repair } else { Advice::BackupCopy }
        } else if outcome == Outcome::Damaged && self.can_fetch_from_peers() {
            Advice::StartAndFetch
        } else if needs_repair {
            Advice::Repair
        } else if self.groups_to_replace().next().is_some() {
            Advice::ReplaceGroups
        } else if self.logs_in_use().any(|log| log.data_loss() == Some(DataLoss::SyncedData)) {
            Advice::StartWithoutVoting
        } else {
            Advice::Start
        }
    }

    /// Returns the added groups that may have lost a vote, which no replica can supply, or whose
    /// repair has left no way to rebuild their state.
    pub fn groups_to_replace(&self) -> impl Iterator<Item = &GroupSummary> {
        self.added().filter(|group| self.is_unusable(&group.log))
    }

    fn is_node_unusable(&self) -> bool {
        let is_truncated = self.findings.iter().any(|finding| finding.code == Code::W107);
        if is_truncated || self.summary.log_id.is_none() {
            return true;
        }
        let added_count = self.added().count();
        self.default_log_in_use().is_some_and(|log| self.is_unusable(log))
            || (added_count > 0 && self.groups_to_replace().count() == added_count)
    }

    fn is_unusable(&self, log: &Summary) -> bool {
        self.has_lost_vote(log) || log.has_lost_start()
    }

    fn has_lost_vote(&self, log: &Summary) -> bool {
        // A repair from peers rebuilds the `Promise` slots of `hardlog-raft`.
        let is_hidden = if self.is_raft_node() { log.hidden.vote } else { log.hidden.any };
        is_hidden || log.data_loss() == Some(DataLoss::Vote)
    }

    /// Returns whether the log is that of a node of `hardlog-raft`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_raft_node(&self) -> bool {
        self.groups.is_empty() && self.summary.is_raft_node()
    }

    /// Returns whether the log may be that of a node of `hardlog-raft` that has lost its identity.
    /// The slots that would prove it are the lost ones. Only a start with `abstain` restores them,
    /// and only until the loss is acknowledged.
    #[doc(hidden)]
    #[must_use]
    pub fn may_lack_identity(&self) -> bool {
        let (log, keys) = (&self.summary, slots::FIRST_MEMBERS_SLOT..=slots::ORIGIN_SLOT);
        let is_lacking = log.meta.len() == log.slots && log.slot(slots::NODE_SLOT).is_none();
        let is_plausible = log.meta.iter().any(|slot| keys.contains(&slot.0))
            || log.data_loss() > Some(DataLoss::UnprovenTail);
        // The mark is lost together with the identity.
        let may_be_node = self.groups.is_empty() && log.client().is_none();
        may_be_node && log.maybe_lost.is_some() && is_lacking && is_plausible
    }

    /// With any other error, an operator should investigate before the node starts.
    fn can_fetch_from_peers(&self) -> bool {
        use Code::{W201, W202, W203, W205, W206, W301, W304, W501, W502, W503, W504};
        let codes = [W201, W202, W203, W205, W206, W301, W304, W501, W502, W503, W504];
        self.is_raft_node() && self.errors().all(|finding| codes.contains(&finding.code))
    }

    /// A segment is known to end with an unproven tail only if all of its good sectors were read.
    fn is_bad_sector(&self, trouble: &ReadFailure) -> bool {
        self.findings.iter().any(|it| it.code == Code::W101 && trouble.concerns(&it.file))
    }

    pub(super) fn errors(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.severity == Severity::Error)
    }
}
