//! The header and the events of a trace.
//!
//! The serde names of these types define the file format. Fields that are `None` are omitted.

use std::borrow::Cow;

use hardlog::{Index, RecoveryReport, Term, internal::Verdict};
use serde::{Deserialize, Serialize};

use super::{NAME, VERSION};
use crate::{membership::Configuration, message::NodeId, role::RoleName};

/// A short string in an event.
pub type Text = Cow<'static, str>;

/// The first line of a trace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Format and version.
    trace: String,
    /// The producer: `sim`, `kv`, `suite`, or the name of a service.
    pub source: Text,
    /// The seed, if the trace is from a simulator run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
    /// The nodes that were known at the start of the trace.
    pub nodes: Vec<NodeId>,
    /// The clock that the timestamps come from.
    pub clock: Time,
    /// The start time in microseconds since 1970. Set only if [`Header::clock`] is [`Time::Unix`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_unix_us: Option<u64>,
}

/// The clock of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Time {
    /// Simulated time.
    Virtual,
    /// Real time.
    Unix,
}

impl Header {
    /// Creates the header for a simulator run.
    #[must_use]
    pub fn of_run(source: impl Into<Text>, seed: u64, nodes: Vec<NodeId>) -> Self {
        Self { seed: Some(seed), ..Self::now(source, nodes, Time::Virtual, None) }
    }

    /// Creates the header for a real-time trace that starts now.
    #[must_use]
    pub fn of_process(source: impl Into<Text>, nodes: Vec<NodeId>) -> Self {
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        Self::now(source, nodes, Time::Unix, Some(now))
    }

    fn now(
        source: impl Into<Text>,
        nodes: Vec<NodeId>,
        clock: Time,
        start_unix_us: Option<u64>,
    ) -> Self {
        let trace = format!("{NAME}{VERSION}");
        Self { trace, source: source.into(), seed: None, nodes, clock, start_unix_us }
    }
}

/// An event, with its time and node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Microseconds since the trace began.
    #[serde(rename = "t")]
    pub at: u64,
    /// The node, or 0 for the environment: tests, clients and the network.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// The event's sequence number in the trace, starting at 1.
    #[serde(rename = "q")]
    pub number: u64,
    /// The kind of event and its fields.
    #[serde(flatten)]
    pub what: EventKind,
}

/// A node's role in a trace. Unlike [`RoleName`], it distinguishes learners and stopped nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The node follows a leader or is waiting for one.
    Follower,
    /// The node is requesting pre-votes.
    PreCandidate,
    /// The node is requesting votes.
    Candidate,
    /// The node is the leader.
    Leader,
    /// The node receives the log but is not a voter.
    Learner,
    /// The node is not running.
    Down,
}

impl Role {
    /// Returns the name used in trace files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Learner => "learner",
            Self::Down => "down",
        }
    }
}

impl Role {
    /// Converts the core's role. A follower is a learner unless `votes` is true.
    #[must_use]
    pub fn of(role: RoleName, votes: bool) -> Self {
        match role {
            RoleName::Follower if !votes => Self::Learner,
            RoleName::Follower => Self::Follower,
            RoleName::PreCandidate => Self::PreCandidate,
            RoleName::Candidate => Self::Candidate,
            RoleName::Leader => Self::Leader,
        }
    }
}

/// A summary of a sent message, without its payload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// The message id, which its `recv` or `lost` event repeats. See
    /// [`message_id`](super::message_id).
    pub m: u64,
    /// The receiver.
    pub to: NodeId,
    /// The message type, such as `append`.
    pub kind: Text,
    /// The sender's term.
    pub term: Term,
    /// The index of the entry that precedes the entries sent, also in a rejection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<Index>,
    /// The index of the first entry sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first: Option<Index>,
    /// The last index sent or acknowledged. In a vote request, the sender's last index, and in the
    /// messages of a snapshot, its index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<Index>,
    /// The sender's commit index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<Index>,
    /// Whether a reply is a rejection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reject: Option<bool>,
    /// The term of the follower's conflicting entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict_term: Option<Term>,
    /// The first index of that term, or otherwise the index from which the leader should retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict_index: Option<Index>,
    /// The offset of a snapshot chunk. In a reply, the offset of the next chunk expected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The number of bytes of entry payloads or snapshot data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
}

/// The kind of an event, with its fields. `lab/README.md` has an example of each one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "e", rename_all = "kebab-case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "the comment of each variant describes its fields")]
pub enum EventKind {
    /// A node started, or its role, term or leader changed. `why` gives the cause.
    ///
    /// In `why`, "it" is the node `n`, except in `it leads`, which means a message from the node in
    /// `leader`. The other values are:
    ///
    /// - Elections: `it starts`, `a later term`, `no leader was heard`, `a majority would vote for
    ///   it`, `a majority would not vote for it`, `a majority votes for it`, `a majority votes
    ///   against it`, `it was told to take over`, `there is no later term`.
    /// - Stepping down: `no majority was heard`, `it cannot commit`, `its disk hangs`, `its disk is
    ///   full`, `it lacks descriptors or memory`, `more than a batch of its log holds`. Earlier
    ///   releases also wrote `it cannot read an entry that others need` and `no peer can repair its
    ///   faulty entry`.
    /// - Membership: `the membership changed`, `it is no voter any more`, `it was removed`.
    ///
    /// For the role `down`, `why` is the name of a fault or the error that stopped the node.
    Role {
        term: Term,
        role: Role,
        #[serde(skip_serializing_if = "Option::is_none")]
        leader: Option<NodeId>,
        #[serde(skip_serializing_if = "Option::is_none")]
        why: Option<Text>,
    },
    /// A candidate started a round of requests, with the index and term of its last entry.
    ///
    /// `pre` marks a pre-vote, in which case `term` is the term that the candidate would start.
    AskVote { term: Term, pre: bool, last_index: Index, last_term: Term },
    /// A node granted or refused a vote or, with `pre`, a pre-vote.
    ///
    /// If the vote is denied, `why` is `older term`, `voted for another`, `another leads this
    /// term`, `its log is behind`, `a leader is alive`, `its own disk hangs`, `it lost entries and
    /// has not caught up`, `it may have lost entries and waits for the other voters`, `no voter
    /// here, and its log is behind` or `there is no such term`. "It" is the voter `n`, except that
    /// the log which is behind is the candidate's.
    Vote {
        term: Term,
        #[serde(rename = "for")]
        candidate: NodeId,
        granted: bool,
        pre: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        why: Option<Text>,
    },
    /// A message was sent. Its id `m` is unique within a simulated run.
    Send(Sent),
    /// A message was received. One that the network duplicates has two such events.
    Recv { m: u64, from: NodeId, kind: Text },
    /// A message was lost. If a real node's connection broke, it may still have arrived.
    ///
    /// `lost` is recorded under the sender's id, and its `why` is `link cut`, `dropped`, `queue
    /// full`, `node down`, `connection lost`, `nobody knows where it is` (an unknown address) or
    /// `its disk forgot promises` (a wiped or rolled-back sender).
    Lost { m: u64, to: NodeId, why: Text },
    /// The commit index advanced, and `term` is the term of that entry. The index can decrease only
    /// after the node's next `recover`.
    Commit { index: Index, term: Term },
    /// The entries from `first` to `last` were applied.
    Apply { first: Index, last: Index },
    /// A snapshot changed state.
    ///
    /// `what` is `taken` (a snapshot of this node's state is complete on disk), `sending`,
    /// `received` (a peer's snapshot is complete on disk) or `installed` (the log now starts after
    /// it).
    Snapshot { what: Text, index: Index, term: Term },
    /// The newest configuration in the log, committed or not, and the index of its entry.
    /// `outgoing` lists the old voters during joint consensus.
    Members {
        index: Index,
        voters: Vec<NodeId>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        outgoing: Vec<NodeId>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        learners: Vec<NodeId>,
    },
    /// A batch was written to the log, but is not durable yet.
    ///
    /// `batch` counts the batches since the node started. `term` and `vote` appear if the batch
    /// contains them.
    Write {
        #[serde(skip_serializing_if = "Option::is_none")]
        first: Option<Index>,
        #[serde(skip_serializing_if = "Option::is_none")]
        last: Option<Index>,
        #[serde(skip_serializing_if = "Option::is_none")]
        term: Option<Term>,
        #[serde(skip_serializing_if = "Option::is_none")]
        vote: Option<NodeId>,
        batch: u64,
    },
    /// All earlier writes became durable, `us` microseconds after the oldest of them.
    Sync { us: u64 },
    /// The log rotated to a new segment.
    Rotate { segment: u64 },
    /// The entries after this index were truncated.
    TrimTail { after: Index },
    /// The entries before this index were trimmed.
    TrimPrefix { first: Index },
    /// The log was opened, or the node reloaded its state from the log.
    Recover {
        verdict: Text,
        first: Index,
        last: Index,
        #[serde(skip_serializing_if = "Option::is_none")]
        detail: Option<Text>,
    },
    /// A fault was injected or ended.
    ///
    /// In a `fault` event, `nodes` lists the affected nodes and `what` is one of these:
    ///
    /// | `what` | Meaning |
    /// |---|---|
    /// | `crash`, `restart` | The process was killed or exited, with its unsynced writes in the page cache, or was started again |
    /// | `power`, `power-soon` | The node lost power, or will during one of its next file system calls |
    /// | `retired` | The simulator shut the node down permanently; `detail` gives the reason |
    /// | `pause`, `resume`, `hang` | The simulator suspended or resumed a process, or raft-lab sent SIGSTOP |
    /// | `cut` | `detail` lists all failed links; `1>2` means that messages from node 1 to node 2 are lost |
    /// | `partition` | raft-lab split real processes into the groups in `detail` |
    /// | `heal` | All links that were cut or partitioned work again |
    /// | `disconnect`, `connect` | One node lost all its connections in both directions, or got them back |
    /// | `clog` | One link from this node delays its messages for up to two seconds |
    /// | `disk-hang`, `disk-slow`, `disk-error`, `disk-full` | The disk completes no syncs, takes longer for them, will fail a call, or has no free space |
    /// | `mend` | One of those disk faults, or a `hang`, ended. Corrupt data stays corrupt |
    /// | `rot`, `tear` | Stored bytes were corrupted, or the last write was torn |
    /// | `gap` | A batch header was corrupted or a sealed segment deleted |
    /// | `lost-end` | The log lost its last entries, although they had been synced |
    /// | `wiped`, `put-back` | The disk was replaced by an empty one, or by an older copy of itself |
    /// | `copy-started` | A second process was started on a copy of the disk while the original kept running |
    ///
    /// More fault names may be added.
    Fault {
        what: Text,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        nodes: Vec<NodeId>,
        #[serde(skip_serializing_if = "Option::is_none")]
        detail: Option<Text>,
    },
    /// A client sent a request. A `call` without a `return` was never answered.
    ///
    /// On a real node, `client` is the node's id, `serial` counts the requests since it started,
    /// and a command is shown only by its size.
    Call { client: u64, serial: u64, op: Text },
    /// A client received a response.
    Return {
        client: u64,
        serial: u64,
        ok: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        result: Option<Text>,
    },
    /// An invariant of Raft or of the log was violated.
    ///
    /// `rule` is the number of a rule in `raft/src/sim/watch.rs`. It is `raft` if the node itself
    /// detected a protocol violation and stopped, for example because a leader tried to replace a
    /// committed entry.
    Violation { rule: Text, text: Text },
    /// An annotation. `what` is `test` (a test started), `pass` or `fail` (its result), or `note`.
    Mark { what: Text, text: Text },
    /// A kind that this version does not know. A [`Reader`](super::Reader) skips it.
    #[serde(other)]
    Unknown,
}

impl EventKind {
    /// Creates an [`EventKind::Fault`] event that affects `nodes`.
    pub fn fault(what: impl Into<Text>, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self::Fault { what: what.into(), nodes: nodes.into_iter().collect(), detail: None }
    }

    /// Creates an [`EventKind::Mark`] event.
    pub fn mark(what: impl Into<Text>, text: impl Into<Text>) -> Self {
        Self::Mark { what: what.into(), text: text.into() }
    }

    /// Creates an [`EventKind::Recover`] event from the report of opening a log.
    #[must_use]
    pub fn recovered(report: &RecoveryReport) -> Self {
        let (first, next) = report.window;
        let verdict = match report.verdict {
            None => "new",
            Some(Verdict::CleanEnd) => "clean-end",
            Some(Verdict::Unproven) => "unproven-tail",
            Some(Verdict::MarkersMissing) => "markers-missing",
            Some(Verdict::Corrupt) => "corrupt",
        };
        let details = [
            (report.dropped_bytes > 0).then(|| format!("{} bytes dropped", report.dropped_bytes)),
            report.maybe_lost.map(|index| format!("maybe lost from {index} on")),
            (!report.faulty.is_empty()).then(|| format!("{} entries faulty", report.faulty.len())),
            report.read_only.as_ref().map(|why| format!("read only: {why}")),
        ];
        let details: Vec<String> = details.into_iter().flatten().collect();
        Self::Recover {
            verdict: verdict.into(),
            first,
            last: next.saturating_sub(1),
            detail: (!details.is_empty()).then(|| details.join(", ").into()),
        }
    }

    /// Creates an [`EventKind::Members`] event from a configuration.
    #[must_use]
    pub fn members(configuration: &Configuration) -> Self {
        let membership = &configuration.membership;
        Self::Members {
            index: configuration.index,
            voters: membership.voters().iter().collect(),
            outgoing: membership.outgoing().iter().collect(),
            learners: membership.learners().keys().copied().collect(),
        }
    }
}
