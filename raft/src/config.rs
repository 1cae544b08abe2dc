//! The Raft settings of a node, with their units, ranges and defaults.
//!
//! [`Config::production`] enables pre-vote, check-quorum and a no-op at the start of each term.
//! [`Config::classic`] implements only Figure 2 of the Raft paper, as university course test suites
//! expect. The core measures time in ticks, and only the node knows their duration.

use std::time::Duration;

/// Bytes reserved in a batch for the hard state, metadata slots and a snapshot mark.
const BATCH_EXTRA: u64 = 48 << 10;
/// The most bytes of entries or of a snapshot in one message, for any valid settings.
const MESSAGE_DATA_MAX: u64 = 256 << 20;
/// The largest message that a node sends or accepts, with 1 MiB for headers and metadata. It covers
/// all valid settings, because entries may come from a node or an earlier run with other settings.
pub(crate) const MESSAGE_BYTES_MAX: u64 = MESSAGE_DATA_MAX + (1 << 20);
/// The default of [`Policy::request_timeout`].
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The Raft settings of a node. [`Config::check`] validates them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Length of a tick. 20 ms by default.
    pub tick: Duration,
    /// Ticks between two heartbeats of a leader. 3 by default.
    pub heartbeat_ticks: u32,
    /// Smallest election timeout, in ticks. 15 by default; at least twice the heartbeat.
    pub election_ticks_min: u32,
    /// Largest election timeout, in ticks. 30 by default; above the smallest.
    pub election_ticks_max: u32,
    /// Run a pre-vote before incrementing the term, so that a node that returns from a partition
    /// does not depose the leader (dissertation 9.6).
    pub pre_vote: bool,
    /// A leader that has not heard from a majority for an election timeout steps down, and a node
    /// with a live leader denies votes (dissertation 6.2, 4.2.3).
    pub check_quorum: bool,
    /// A new leader appends an empty entry, so that the entries before it commit (section 8).
    pub leader_no_op: bool,
    /// Ticks without a completed sync after which the disk counts as stalled: a leader steps down,
    /// and a follower does not campaign. On a disk that is steadily slow, the limit rises to four
    /// times the recent sync time, or four times what it has recently needed for as many bytes as it
    /// is syncing. 60 by default; 0 for never.
    pub disk_ticks_max: u32,
    /// Largest command that this node proposes, in bytes. 8 MiB by default, and at most 256 MiB.
    /// Must fit one batch of the log. Nodes may have different settings.
    pub command_bytes_max: u64,
    /// Bytes of entries in one AppendEntries, unless a single entry is larger. Each entry counts
    /// with 56 bytes of overhead. 1 MiB by default. Values above 256 MiB act as 256 MiB.
    pub append_bytes_max: u64,
    /// Maximum unacknowledged AppendEntries per peer. 64 by default.
    pub inflight_max: usize,
    /// Maximum bytes of unacknowledged entries per peer. 8 MiB by default.
    pub inflight_bytes_max: u64,
    /// Maximum bytes of uncommitted entries on a leader. Further proposals are refused. 32 MiB by
    /// default.
    pub uncommitted_bytes_max: u64,
    /// Maximum bytes of entries not yet written to the log. Further proposals are refused and
    /// AppendEntries ignored. 4 MiB by default. This, one command and one AppendEntries must
    /// together fit in a batch, or the node does not start: see [`Config::within_batch`].
    pub unsaved_bytes_max: u64,
    /// Maximum pending proposals in a node, and separately the maximum pending reads. 65,536 by default.
    pub pending_max: usize,
    /// Bytes of a snapshot in one message. 512 KiB by default.
    pub snapshot_chunk_bytes: u64,
    /// A guaranteed bound on the clock drift between nodes, in percent. If set, the leader serves
    /// reads from its lease without contacting followers (dissertation 6.4.1). With the default,
    /// `None`, reads wait for a round of heartbeats. At most 50, and requires
    /// [`Config::check_quorum`]. The bound must also hold if a machine is suspended. All nodes need
    /// this setting, and the same tick and minimum election timeout.
    pub lease_drift_percent: Option<u32>,
    /// Also take a snapshot after this many entries, in addition to the interval in bytes. The
    /// default, 0, disables this.
    pub snapshot_every_entries: u64,
    /// Maximum bytes of entries to retain in the log although a snapshot covers them. The default,
    /// `None`, uses the snapshot interval in bytes.
    pub keep_behind_bytes: Option<u64>,
    /// The node is new and will be added to a running cluster. It starts with an empty membership
    /// and learns the real one from a leader. Has an effect only if the log is empty.
    pub joining: bool,
    /// Set after an operator has accepted the loss of entries that this node may have acknowledged.
    /// Unless it is the only voter, the node neither votes nor campaigns until it has caught up
    /// with a leader. This is recorded in the log, so it needs to be set for one start only.
    pub abstain: bool,
    /// Listen and connect beyond loopback, without encryption or authentication.
    pub insecure: bool,
    /// A deliberately injected bug, only for testing the simulator. It has no effect without the
    /// Cargo feature `sim`.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

/// How a node handles power cuts, slow disks and large state. Start from [`Policy::default`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Policy {
    /// How long a node with `maybe_lost` waits for absent voters before it votes without them,
    /// which can lose committed entries. The period starts when a majority without a leader is
    /// reachable. 30 s by default; zero never waits, and `None` waits until an operator ends it.
    pub maybe_lost_grace: Option<Duration>,
    /// Bytes of entries before its latest snapshot that a leader retains for a follower that is
    /// catching up. The default, `None`, is twice the snapshot's size and at least 64 MiB.
    pub catch_up_bytes_max: Option<u64>,
    /// Raises the snapshot interval in bytes to this multiple of the latest snapshot's size. With
    /// 2, snapshots of a state of steady size cost at most half a byte per byte of log. The
    /// default, 0, keeps the configured interval.
    pub snapshot_size_factor: u32,
    /// Whether a leader transfers leadership if its disk is persistently much slower than those of
    /// a quorum of followers, or if its state machine delays commands and a follower's is much
    /// faster. True by default.
    pub slow_leader_transfer: bool,
    /// How long a request may wait for its result. A command or membership change then fails with
    /// `Unknown`, and a read with `Busy`. 10 s by default, plus four times the recent sync time on a
    /// slow disk. A leader refuses a command with `Busy` if it would not finish within this time.
    /// With `None`, only the limits of [`Config`] apply, and requests wait for as long as the node
    /// leads.
    pub request_timeout: Option<Duration>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            maybe_lost_grace: Some(Duration::from_secs(30)),
            catch_up_bytes_max: None,
            snapshot_size_factor: 0,
            slow_leader_transfer: true,
            request_timeout: Some(REQUEST_TIMEOUT),
        }
    }
}

/// Known Raft implementation bugs, injected to check that the simulator detects them. Never set one
/// outside tests.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A candidate's vote for itself is not written.
    SelfVoteNotSaved,
    /// A node that steps down within a term forgets its vote.
    VoteForgotten,
    /// The quorum index is computed from match indexes ordered by node id instead of by value.
    UnsortedQuorum,
    /// A leader commits entries of older terms by counting (Figure 8).
    OldTermCounted,
    /// AppendEntries always truncates the log after its last entry.
    StaleTruncates,
    /// The leader treats sent entries as acknowledged.
    NextTakenForMatch,
    /// A leader changes the membership before an entry of its own term is committed.
    ChangeBeforeOwnCommit,
    /// A faulty entry is refilled with any entry that has the same index.
    RefilledByIndex,
    /// A node acknowledges a faulty entry and the entries after it.
    HoleAcknowledged,
    /// A node with a lost tail votes as if its log were complete.
    VoteAfterLoss,
    /// A node clears `maybe_lost` as soon as it follows a leader and holds its own commit index.
    LossClearedAtCommit,
    /// A leader that cannot commit stays in office.
    NeverYields,
    /// A node votes for a second candidate in one term.
    VotesTwice,
    /// Logs are compared by their length alone.
    LongerLogWins,
    /// A leader accepts commands however long they will have to wait, and whatever room its
    /// disk has.
    NoAdmissionControl,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub &'static str);

impl Default for Config {
    fn default() -> Self {
        Self::production()
    }
}

impl Config {
    /// Pre-vote, check-quorum, and a no-op at the start of each term.
    #[must_use]
    pub fn production() -> Self {
        Self {
            tick: Duration::from_millis(20),
            heartbeat_ticks: 3,
            election_ticks_min: 15,
            election_ticks_max: 30,
            pre_vote: true,
            check_quorum: true,
            leader_no_op: true,
            disk_ticks_max: 60,
            command_bytes_max: 8 << 20,
            append_bytes_max: 1 << 20,
            inflight_max: 64,
            inflight_bytes_max: 8 << 20,
            uncommitted_bytes_max: 32 << 20,
            unsaved_bytes_max: 4 << 20,
            pending_max: 65_536,
            snapshot_chunk_bytes: 512 << 10,
            lease_drift_percent: None,
            snapshot_every_entries: 0,
            keep_behind_bytes: None,
            joining: false,
            abstain: false,
            insecure: false,
            mutation: None,
        }
    }

    /// Only Figure 2 of the Raft paper: no pre-vote, check-quorum, leader stickiness or no-op. The
    /// first command gets index 1.
    #[must_use]
    pub fn classic() -> Self {
        Self {
            pre_vote: false,
            check_quorum: false,
            leader_no_op: false,
            disk_ticks_max: 0,
            ..Self::production()
        }
    }

    /// Lowers the size limits as needed for a log whose batches hold at most `batch_max` bytes.
    /// `batch_max` must be at least 64 KiB for the result to be usable.
    #[must_use]
    pub fn within_batch(mut self, batch_max: u64) -> Self {
        let room = batch_max.saturating_sub(BATCH_EXTRA);
        self.command_bytes_max = self.command_bytes_max.min(room / 2);
        self.unsaved_bytes_max = self.unsaved_bytes_max.min((room / 8 * 3).max(1));
        self.append_bytes_max = self.append_bytes_max.min(room / 8).max(1);
        self
    }

    /// The most bytes of entries in one save: the unsaved entries, plus one more AppendEntries and
    /// one more command.
    pub(crate) fn save_bytes_max(&self) -> u64 {
        self.unsaved_bytes_max
            .saturating_add(self.append_bytes_max)
            .saturating_add(self.command_bytes_max)
    }

    /// The largest batch that the node may have to write.
    pub(crate) fn batch_needed(&self) -> u64 {
        self.save_bytes_max().saturating_add(BATCH_EXTRA)
    }

    /// The largest command that a log can store if its batches hold at most `batch_max` bytes.
    pub(crate) fn command_capacity(batch_max: u64) -> u64 {
        batch_max.saturating_sub(BATCH_EXTRA)
    }

    /// The bytes of entries to put in one message.
    pub(crate) fn entries_bytes_max(&self) -> u64 {
        self.append_bytes_max.min(MESSAGE_DATA_MAX)
    }

    /// The most bytes of entries or of a snapshot in one message.
    pub(crate) fn message_data_max(&self) -> u64 {
        self.append_bytes_max.max(self.command_bytes_max).max(self.snapshot_chunk_bytes)
    }

    /// Whether this bug is injected. Every deliberate bug in this crate depends on this function,
    /// so a build without the simulator contains none of them.
    pub(crate) fn has(&self, mutation: Mutation) -> bool {
        cfg!(any(test, feature = "sim")) && self.mutation == Some(mutation)
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Describes the first violated constraint.
    pub fn check(&self) -> Result<(), ConfigError> {
        let rules = [
            (self.tick.is_zero(), "tick must not be zero"),
            (self.heartbeat_ticks == 0, "heartbeat_ticks must be at least 1"),
            (
                self.election_ticks_min / 2 < self.heartbeat_ticks,
                "election_ticks_min must be at least twice heartbeat_ticks",
            ),
            (
                self.election_ticks_max <= self.election_ticks_min,
                "election_ticks_max must be above election_ticks_min",
            ),
            (self.append_bytes_max == 0, "append_bytes_max must be at least 1"),
            (self.inflight_max == 0, "inflight_max must be at least 1"),
            (self.inflight_bytes_max == 0, "inflight_bytes_max must be at least 1"),
            (self.uncommitted_bytes_max == 0, "uncommitted_bytes_max must be at least 1"),
            (self.unsaved_bytes_max == 0, "unsaved_bytes_max must be at least 1"),
            (self.pending_max == 0, "pending_max must be at least 1"),
            (
                !(1..=16 << 20).contains(&self.snapshot_chunk_bytes),
                "snapshot_chunk_bytes must lie between 1 and 16 MiB",
            ),
            (
                self.lease_drift_percent.is_some_and(|percent| percent > 50 || !self.check_quorum),
                "lease_drift_percent must be at most 50 and needs check_quorum",
            ),
            (
                self.command_bytes_max > MESSAGE_DATA_MAX,
                "command_bytes_max must be at most 256 MiB",
            ),
        ];
        rules.iter().find(|(broken, _)| *broken).map_or(Ok(()), |(_, why)| Err(ConfigError(why)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn production_and_classic_configs_are_valid_and_classic_disables_the_extensions() {
        assert_eq!(Config::production().check(), Ok(()));
        assert_eq!(Config::classic().check(), Ok(()));
        let classic = Config::classic();
        assert!(!classic.pre_vote && !classic.check_quorum && !classic.leader_no_op);
    }

    #[test]
    fn limits_that_would_refuse_every_proposal_are_invalid() {
        assert!(Config { unsaved_bytes_max: 0, ..Config::production() }.check().is_err());
        assert!(Config { uncommitted_bytes_max: 0, ..Config::production() }.check().is_err());
    }

    #[test]
    fn an_election_timeout_below_two_heartbeats_is_refused() {
        let config = Config { election_ticks_min: 5, ..Config::production() };
        assert!(config.check().is_err());
        let config = Config { election_ticks_max: 15, ..Config::production() };
        assert!(config.check().is_err());
    }
}
