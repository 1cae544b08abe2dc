//! The production [`Replica`]: a hardlog-raft node with the store as its state machine.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use hardlog::{Mode, options::KeyId};
use hardlog_raft::{
    AdminError, Command, FrozenSnapshot, Handle, ProposeError, RoleName, StateMachine,
    core::Refused,
    membership::{Change, ChangeError},
    sessions::Request,
    status::Cluster,
    types::{ChangeRequest, Safeguards},
};

use super::{
    Damage, Health, Order, OrderDone, OrderOptions, OrderRefusal, Peer, Progress, Proposal,
    ReadDone, Refusal, Replica, Role, Status,
};
use crate::{
    access::safeguard_settings,
    members::{Member, Members},
    op::Op,
    store::{Frozen, Store},
};

/// A running node.
#[derive(Clone)]
pub struct RaftReplica {
    handle: Handle,
    /// See [`RaftReplica::with_broken_reads`].
    broken_reads: bool,
    /// The index of the last entry that was appended only to take another snapshot.
    empty_write_index: Arc<AtomicU64>,
}

impl RaftReplica {
    /// Wraps a node's handle. The node's state machine must be a [`Store`].
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self { handle, broken_reads: false, empty_write_index: Arc::default() }
    }

    /// Injects a bug to test the linearizability checker: a node that believes it is the leader
    /// serves reads without confirming its leadership.
    #[doc(hidden)]
    #[must_use]
    pub fn with_broken_reads(self) -> Self {
        Self { broken_reads: true, ..self }
    }

    fn has_no_membership(&self) -> bool {
        self.handle.cluster().membership.members().is_empty()
    }
}

impl Replica for RaftReplica {
    fn propose(&self, proposals: Vec<Proposal>) {
        // The server has chosen to read these writes, and reads no more while too many are pending.
        self.handle.propose_paced(proposals.into_iter().map(|Proposal { entry, done }| {
            (entry, move |result: Result<Bytes, ProposeError>| {
                done(result.map_err(Refusal::from));
            })
        }));
    }

    fn propose_in_term(&self, term: u64, Proposal { entry, done }: Proposal) {
        let done = move |result: Result<Bytes, ProposeError>| done(result.map_err(Refusal::from));
        self.handle.propose_paced_in_term(term, entry, done);
    }

    fn read(&self, done: ReadDone) {
        if self.broken_reads && self.handle.status().role == RoleName::Leader {
            return done(Ok(()));
        }
        self.handle.read(move |result| done(result.map_err(Refusal::from)));
    }

    fn members(&self, known: &Members) -> Members {
        let cluster = self.handle.cluster();
        let members = cluster.membership.members().iter();
        // `cluster.moved` holds the addresses that members have announced. They override the
        // addresses in the log.
        let members = members.map(|(id, member)| (id, cluster.moved.get(id).unwrap_or(member)));
        let members =
            members.filter_map(|(id, member)| Some((*id, addresses_of(*id, member, known)?)));
        // A joining node has no membership until the leader's first message.
        Members::new(members).unwrap_or_else(|| known.clone())
    }

    fn peers(&self) -> Vec<Peer> {
        let cluster = self.handle.cluster();
        let own_id = self.handle.status().id;
        let peer = |id: u64| {
            let follower = cluster.followers.iter().find(|follower| follower.id == id);
            Peer {
                id,
                votes: cluster.membership.is_voter(id),
                matched: follower.map(|follower| follower.matched),
                active: id == own_id || !cluster.silent.contains(&id),
            }
        };
        cluster.membership.members().keys().map(|id| peer(*id)).collect()
    }

    fn order(&self, order: Order, done: OrderDone) {
        self.order_with(order, OrderOptions::default(), done);
    }

    fn order_with(&self, order: Order, options: OrderOptions, done: OrderDone) {
        let change = match order {
            Order::Transfer { to } => {
                return self
                    .handle
                    .transfer_leadership(to, move |result| done(result.map_err(refusal)));
            }
            Order::Add { id, member, votes } => {
                addition(id, member.record(), votes, &self.handle.cluster())
            }
            Order::Remove { id } if options.force => Change::Remove { id },
            Order::Remove { id } => {
                // Only the leader knows which nodes are missing data. Other nodes redirect to it.
                let is_leader = self.handle.status().role == RoleName::Leader;
                if is_leader && let Some(why) = removal_blocker(id, &self.handle.cluster()) {
                    return done(Err(OrderRefusal::Senseless(why)));
                }
                Change::Remove { id }
            }
        };
        let mut request = ChangeRequest::from(change.clone()).force(options.force);
        if let Some(client) = options.client {
            request = request.origin(format!("client {client}"));
        }
        let explain = move |error| change_refusal(&change, error);
        self.handle.request_change(request, move |result| done(result.map_err(explain)));
    }

    fn remove_by_force(&self, id: u64, done: OrderDone) {
        self.order_with(Order::Remove { id }, OrderOptions { client: None, force: true }, done);
    }

    fn damage(&self) -> Damage {
        let status = self.handle.status();
        Damage {
            standing: status.standing,
            lacks: status.lacks,
            waits_for: status.waits_for,
            refused_by: status.disowned_by,
        }
    }

    fn progress(&self) -> Progress {
        let status = self.handle.status();
        let wait = status.election_wait.as_ref();
        Progress {
            voting_restriction: status.voting_restriction,
            maybe_lost: status.maybe_lost,
            awaited_voters: wait.iter().flat_map(|wait| &wait.voters).copied().collect(),
            grace_remaining: wait.and_then(|wait| wait.remaining),
            at_risk_from: status.at_risk_from,
            catching_up: status.catching_up,
            leader_commit: status.leader_commit,
            disk_slow: status.disk_slow,
            removed: status.removed,
            write_block: status.write_block,
            joining: status.term == 0 && self.has_no_membership(),
        }
    }

    fn log_mode(&self) -> Option<(Mode, Option<KeyId>)> {
        let status = self.handle.status();
        Some((status.mode?, status.key_id))
    }

    fn end_grace_period(&self, done: OrderDone) {
        self.handle.end_grace_period(move |result| done(result.map(u64::from).map_err(refusal)));
    }

    fn last_leader(&self) -> Option<u64> {
        self.handle.status().last_leader
    }

    /// The log keeps the snapshots of two indexes, so on a quiet store the older one would keep
    /// deleted values forever. A write without effect gives the same state a second index.
    fn take_snapshot(&self) {
        let status = self.handle.status();
        let is_kept_twice = status.snapshot == self.empty_write_index.load(Ordering::Relaxed);
        if status.snapshot < status.applied || is_kept_twice {
            return self.handle.take_snapshot();
        }
        let entry = Request::Plain(Op::Del { keys: Vec::new() }.encode()).encode();
        let index = Arc::clone(&self.empty_write_index);
        let handle = self.handle.clone();
        // A node that cannot write, such as a follower, still replaces its newest snapshot.
        self.handle.submit(
            entry,
            move |id| index.store(id.index, Ordering::Relaxed),
            move |_| handle.take_snapshot(),
        );
    }

    fn health(&self) -> Health {
        let health = self.handle.health();
        Health { disk_hangs: health.disk_hangs, silent: health.silent }
    }

    fn status(&self) -> Status {
        let status = self.handle.status();
        let role = match status.role {
            RoleName::Leader => Role::Leader,
            RoleName::Follower => Role::Follower,
            RoleName::PreCandidate | RoleName::Candidate => Role::Candidate,
        };
        Status {
            id: status.id,
            role,
            term: status.term,
            leader: status.leader,
            commit: status.commit,
            applied: status.applied,
            first: status.first,
            last: status.last,
            incarnation: status.incarnation,
            snapshot: status.snapshot,
        }
    }
}

/// Returns a node's addresses from the membership, falling back to the configured ones in `known`.
/// The membership stores the client address as text in `member.about`.
fn addresses_of(
    id: u64,
    member: &hardlog_raft::membership::Member,
    known: &Members,
) -> Option<Member> {
    let about = std::str::from_utf8(&member.about).ok();
    let client: Option<SocketAddr> = about.and_then(|about| about.parse().ok());
    match (client, member.address) {
        (Some(client), Some(raft)) => {
            Some(Member { ip: client.ip(), client_port: client.port(), raft_port: raft.port() })
        }
        _ => known.get(id).filter(Member::is_placed),
    }
}

/// Returns the change that `RAFT ADD` requests.
fn addition(
    id: u64,
    member: hardlog_raft::membership::Member,
    votes: bool,
    cluster: &Cluster,
) -> Change {
    let stays_learner = cluster.membership.learners().get(&id) == Some(&false);
    match cluster.membership.members().get(&id) {
        Some(known) if *known != member => Change::Update { id, member },
        Some(_) if votes && stays_learner => Change::Promote { id },
        _ => Change::AddLearner { id, member, promote: votes },
    }
}

/// Returns the reason why node `id` should not be removed yet, if any.
fn removal_blocker(id: u64, cluster: &Cluster) -> Option<String> {
    let other = cluster.lacking.iter().find(|other| **other != id)?;
    cluster.membership.contains(id).then(|| {
        format!(
            "node {other} is missing data, and node {id} may hold the last copy: wait until RAFT \
             INFO on node {other} has shown standing:whole for a few seconds. RAFT REMOVE {id} \
             FORCE removes it immediately, and may lose that data"
        )
    })
}

/// Converts the error of a membership change, and adds the next step if one is known.
fn change_refusal(change: &Change, error: AdminError) -> OrderRefusal {
    match (change, error) {
        (Change::Remove { id }, AdminError::Refused(Refused::NotCaughtUp(absent))) => {
            OrderRefusal::Senseless(format!(
                "removing node {id} would leave no live majority, because node {absent} is down or \
                 lagging: start or remove node {absent} first. RAFT REMOVE {id} FORCE removes it \
                 anyway, and stops the cluster until node {absent} is back"
            ))
        }
        (
            Change::Update { id, .. },
            AdminError::Refused(Refused::Change(ChangeError::Member(_))),
        ) => OrderRefusal::Senseless(format!(
            "node {id} is already a member, and a node with another id waits at that address: \
                 add it under its own id, or append FORCE if node {id} has taken over the address"
        )),
        (_, AdminError::Refused(Refused::LacksSafeguards { id, encryption, application })) => {
            let settings = safeguard_settings(Safeguards { encryption, application });
            OrderRefusal::Senseless(format!(
                "cannot add node {id}: it would expose the data, because it runs without settings \
                 that a member has ({}). Start it with them and an empty directory, or append \
                 FORCE",
                settings.join(", ")
            ))
        }
        (_, AdminError::Refused(Refused::SafeguardsUnknown(id))) => {
            OrderRefusal::Senseless(format!(
                "cannot add node {id}: it has not told the leader whether it has the cluster's \
                 encryption and passwords. Start it first, with this release and all members in \
                 its peers, or append FORCE"
            ))
        }
        _ => refusal(error),
    }
}

fn refusal(error: AdminError) -> OrderRefusal {
    match error {
        AdminError::Refused(Refused::NotLeader { leader }) => {
            OrderRefusal::Refused(Refusal::NotLeader { leader })
        }
        AdminError::Refused(why) => OrderRefusal::Senseless(why.to_string()),
        AdminError::Node(error) => OrderRefusal::Refused(error.into()),
    }
}

impl From<ProposeError> for Refusal {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader { leader },
            ProposeError::Unknown => Self::Unknown,
            ProposeError::TooLarge => Self::TooLarge,
            ProposeError::Busy => Self::Busy,
            ProposeError::Stopped => Self::Stopped,
        }
    }
}

impl StateMachine for Store {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let commands = commands.iter().map(|command| &command.data);
        Self::apply(self, commands).into_iter().map(|outcome| outcome.encode()).collect()
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(self.freeze())
    }

    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        self.install(from)
    }
}

impl FrozenSnapshot for Frozen {
    fn write_to(&self, to: &mut dyn io::Write) -> io::Result<()> {
        Self::write_to(self, to)
    }
}

#[cfg(test)]
mod tests {
    use hardlog_raft::membership::Membership;

    use super::*;

    #[test]
    fn removal_is_blocked_while_another_node_is_missing_data() {
        let mut cluster = Cluster::default();
        cluster.membership =
            Membership::of((1..=3).map(|id| (id, hardlog_raft::membership::Member::default())));
        assert_eq!(removal_blocker(3, &cluster), None);
        cluster.lacking = [2].into();
        let why = removal_blocker(3, &cluster).unwrap();
        assert!(
            why.starts_with("node 2 is missing data") && why.contains("RAFT REMOVE 3 FORCE"),
            "{why}"
        );
        assert_eq!(removal_blocker(2, &cluster), None, "no other node is missing data");
        assert_eq!(removal_blocker(4, &cluster), None, "node 4 is not a member");
    }
}
