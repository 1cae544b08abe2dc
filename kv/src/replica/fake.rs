//! A fake replica for unit tests. It applies proposals immediately, holds them until the test
//! releases them, or rejects them with a chosen error.

use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::{
    Damage, Health, Order, OrderDone, OrderRefusal, Peer, Progress, Proposal, ReadDone, Refusal,
    Replica, Role, Status, WriteDone,
};
use hardlog_raft::{Command, StateMachine};

use crate::{
    limits::CLIENT_MEMORY,
    members::Members,
    server::Server,
    store::{Machine, Store, View},
};

enum Call {
    Write(Bytes, WriteDone),
    Read(ReadDone),
}

struct State {
    store: Machine,
    view: View,
    holding: bool,
    held: Vec<Call>,
    refusal: Option<Refusal>,
    last_leader: Option<u64>,
    term: u64,
    applied: u64,
    /// The commit index, if it is ahead of `applied`.
    commit: u64,
    read_calls: usize,
    propose_calls: usize,
    orders: Vec<Order>,
    forced: Vec<u64>,
    snapshots: usize,
    health: Health,
    damage: Damage,
    progress: Progress,
}

pub(crate) struct FakeReplica {
    state: Mutex<State>,
}

impl Default for FakeReplica {
    fn default() -> Self {
        let store = Store::new();
        let state = State {
            view: store.view(),
            store: Machine::new(store, CLIENT_MEMORY),
            holding: false,
            held: Vec::new(),
            refusal: None,
            last_leader: Some(1),
            term: 7,
            applied: 0,
            commit: 0,
            read_calls: 0,
            propose_calls: 0,
            orders: Vec::new(),
            forced: Vec::new(),
            snapshots: 0,
            health: Health::default(),
            damage: Damage::default(),
            progress: Progress::default(),
        };
        Self { state: Mutex::new(state) }
    }
}

impl FakeReplica {
    /// A server on this replica, as the first of two nodes.
    pub(crate) fn server(self: &Arc<Self>) -> Server {
        let members = "1=127.0.0.1:7001@1,2=127.0.0.1:7002@2".parse().unwrap();
        Server::new(1, Arc::clone(self) as Arc<dyn Replica>, self.view(), members, 10)
    }

    pub(crate) fn view(&self) -> View {
        self.state.lock().unwrap().view.clone()
    }

    /// Reports `commit` as the commit index until that many writes are applied.
    pub(crate) fn set_commit(&self, commit: u64) {
        self.state.lock().unwrap().commit = commit;
    }

    /// Starts a later term.
    pub(crate) fn next_term(&self) {
        self.state.lock().unwrap().term += 1;
    }

    /// Undoes [`refuse`](Self::refuse).
    pub(crate) fn lead(&self) {
        self.state.lock().unwrap().refusal = None;
    }

    /// Sets the health to report.
    pub(crate) fn set_health(&self, health: Health) {
        self.state.lock().unwrap().health = health;
    }

    /// Sets the recovery state to report.
    pub(crate) fn set_damage(&self, damage: Damage) {
        self.state.lock().unwrap().damage = damage;
    }

    /// Installs a snapshot of the current state with its last `cut` bytes removed.
    pub(crate) fn reinstall(&self, cut: usize) -> std::io::Result<()> {
        let (store, mut bytes) = (&mut self.state.lock().unwrap().store, Vec::new());
        store.snapshot().write_to(&mut bytes)?;
        store.restore(&mut &bytes[..bytes.len() - cut])
    }

    pub(crate) fn set_progress(&self, progress: Progress) {
        self.state.lock().unwrap().progress = progress;
    }

    /// Returns the administrative commands received.
    pub(crate) fn orders(&self) -> Vec<Order> {
        self.state.lock().unwrap().orders.clone()
    }

    /// Returns the nodes that were removed by force.
    pub(crate) fn forced(&self) -> Vec<u64> {
        self.state.lock().unwrap().forced.clone()
    }

    /// Returns the number of snapshot requests.
    pub(crate) fn snapshots(&self) -> usize {
        self.state.lock().unwrap().snapshots
    }

    /// Queues all further reads and writes, without answering them, until [`FakeReplica::release`].
    pub(crate) fn hold(&self) {
        self.state.lock().unwrap().holding = true;
    }

    /// Completes the held calls in order. Later calls are held again.
    pub(crate) fn release(&self) {
        let held = std::mem::take(&mut self.state.lock().unwrap().held);
        held.into_iter().for_each(|call| self.execute(call));
    }

    /// Drops the held calls without running their callbacks.
    pub(crate) fn forget(&self) {
        drop(std::mem::take(&mut self.state.lock().unwrap().held));
    }

    /// Returns the number of held calls.
    pub(crate) fn held(&self) -> usize {
        self.state.lock().unwrap().held.len()
    }

    /// Returns the number of calls to `read`.
    pub(crate) fn read_calls(&self) -> usize {
        self.state.lock().unwrap().read_calls
    }

    /// Returns the number of calls to `propose`, regardless of their size.
    pub(crate) fn propose_calls(&self) -> usize {
        self.state.lock().unwrap().propose_calls
    }

    /// Rejects all further requests with `refusal`.
    pub(crate) fn refuse(&self, refusal: Refusal) {
        let mut state = self.state.lock().unwrap();
        state.refusal = Some(refusal);
        if let Refusal::NotLeader { leader: Some(leader) } = refusal {
            state.last_leader = Some(leader);
        }
    }

    fn submit(&self, call: Call) {
        let mut state = self.state.lock().unwrap();
        if state.holding {
            state.held.push(call);
        } else {
            drop(state);
            self.execute(call);
        }
    }

    fn execute(&self, call: Call) {
        let mut state = self.state.lock().unwrap();
        match (call, state.refusal) {
            (Call::Write(_, done), Some(refusal)) => done(Err(refusal)),
            (Call::Read(done), Some(refusal)) => done(Err(refusal)),
            (Call::Read(done), None) => done(Ok(())),
            (Call::Write(op, done), None) => {
                state.applied += 1;
                let command = Command { index: state.applied, term: state.term, data: op };
                let answer = state.store.apply(&[command]).pop().unwrap();
                done(Ok(answer));
            }
        }
    }
}

impl Replica for FakeReplica {
    fn propose(&self, proposals: Vec<Proposal>) {
        self.state.lock().unwrap().propose_calls += 1;
        for Proposal { entry, done } in proposals {
            self.submit(Call::Write(entry, done));
        }
    }

    fn read(&self, done: ReadDone) {
        self.state.lock().unwrap().read_calls += 1;
        self.submit(Call::Read(done));
    }

    fn health(&self) -> Health {
        self.state.lock().unwrap().health
    }

    fn progress(&self) -> Progress {
        self.state.lock().unwrap().progress.clone()
    }

    fn damage(&self) -> Damage {
        self.state.lock().unwrap().damage
    }

    fn members(&self, known: &Members) -> Members {
        known.clone()
    }

    fn peers(&self) -> Vec<Peer> {
        let peer = |id, matched, active| Peer { id, votes: true, matched, active };
        vec![peer(1, None, true), peer(2, Some(7), true)]
    }

    fn last_leader(&self) -> Option<u64> {
        self.state.lock().unwrap().last_leader
    }

    fn order(&self, order: Order, done: OrderDone) {
        self.state.lock().unwrap().orders.push(order);
        done(match self.state.lock().unwrap().refusal {
            Some(refusal) => Err(OrderRefusal::Refused(refusal)),
            None => Ok(9),
        });
    }

    fn remove_by_force(&self, id: u64, done: OrderDone) {
        self.state.lock().unwrap().forced.push(id);
        done(Ok(9));
    }

    fn take_snapshot(&self) {
        self.state.lock().unwrap().snapshots += 1;
    }

    fn status(&self) -> Status {
        let state = self.state.lock().unwrap();
        let (role, leader) = match state.refusal {
            None => (Role::Leader, Some(1)),
            Some(Refusal::NotLeader { leader }) => (Role::Follower, leader),
            Some(_) => (Role::Candidate, None),
        };
        let (commit, applied) = (state.commit.max(state.applied), state.applied);
        let last = commit;
        let (term, first, incarnation, snapshot) = (state.term, 1, 3, 0);
        Status { id: 1, role, term, leader, commit, applied, first, last, incarnation, snapshot }
    }
}
