//! A state machine that outlives its node, as one on disk does.

use std::{
    io::{self, Read},
    path::Path,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use hardlog::{Entry, EntryId, HardState, Index, Log, Options};

use super::{
    cluster::{propose, temp_dir, until},
    futures::{block_on, single},
};
use crate::{
    Command, Config, Error, FrozenSnapshot, Node, ProposeError, RoleName, StateMachine,
    boot::Boot,
    core::Identity,
    identity,
    membership::Membership,
    payload::Payload,
    rescue::Rescue,
    sessions::{Limits, Session, SessionError, Sessions},
};

#[derive(Clone, Debug, Default)]
struct State {
    count: u64,
    last_applied: Option<EntryId>,
    restores: u32,
    fails: bool,
}

#[derive(Clone, Default)]
pub(super) struct Counter(Arc<Mutex<State>>);

impl Counter {
    /// A machine that has applied the entries up to `last`.
    pub(super) fn at(last: EntryId) -> Self {
        Self(Arc::new(Mutex::new(State { last_applied: Some(last), ..State::default() })))
    }

    pub(super) fn count(&self) -> u64 {
        self.state().count
    }

    fn state(&self) -> State {
        self.0.lock().unwrap().clone()
    }

    fn set(&self, state: State) {
        *self.0.lock().unwrap() = state;
    }
}

impl StateMachine for Counter {
    fn apply(&mut self, _commands: &[Command]) -> Vec<Bytes> {
        unreachable!("the node calls `try_apply`")
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(self.state().count.to_le_bytes().to_vec())
    }

    fn restore(&mut self, _from: &mut dyn Read) -> io::Result<()> {
        unreachable!("the node calls `restore_at`")
    }

    fn last_applied(&self) -> Option<EntryId> {
        self.state().last_applied
    }

    fn try_apply(&mut self, commands: &[Command]) -> io::Result<Vec<Bytes>> {
        let mut state = self.0.lock().unwrap();
        if state.fails {
            return Err(io::Error::other("the disk has failed"));
        }
        for command in commands {
            state.count += 1;
            state.last_applied = Some(EntryId::new(command.index, command.term));
        }
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn restore_at(&mut self, id: EntryId, from: &mut dyn Read) -> io::Result<()> {
        let mut count = [0; 8];
        from.read_exact(&mut count)?;
        let (count, restores) = (u64::from_le_bytes(count), self.state().restores + 1);
        self.set(State { count, last_applied: Some(id), restores, fails: false });
        Ok(())
    }

    fn flush(&mut self, applied: EntryId) -> io::Result<()> {
        let mut state = self.0.lock().unwrap();
        if state.fails {
            return Err(io::Error::other("the disk has failed"));
        }
        state.last_applied = Some(applied);
        Ok(())
    }
}

/// Starts a sole voter, and waits until it has applied its log.
fn start(dir: &Path, machine: impl StateMachine) -> Node {
    let is_new = hardlog::inspect::list_files(&hardlog::fs::DiskFs::new(dir)).is_err();
    let node = Node::start(single(dir).first_start(is_new), machine).unwrap();
    until("the node leads", || node.handle().status().role == RoleName::Leader);
    block_on(node.handle().read_async()).unwrap();
    node
}

fn take_snapshot(node: &Node) {
    let applied = node.handle().status().applied;
    node.handle().take_snapshot();
    until("the snapshot is marked", || node.handle().status().snapshot >= applied);
}

#[test]
fn each_command_is_applied_once_from_whichever_state_has_survived() {
    let (dir, counter) = (temp_dir(), Counter::default());
    let node = start(dir.path(), counter.clone());
    let mut survivors = vec![counter.state()];
    for count in 1..=4 {
        propose(&node.handle(), "add").unwrap();
        if count == 2 {
            take_snapshot(&node);
        }
        survivors.push(counter.state());
    }
    drop(node);
    for survivor in survivors {
        counter.set(survivor.clone());
        drop(start(dir.path(), counter.clone()));
        let State { count, restores, .. } = counter.state();
        assert_eq!((count, restores), (4, u32::from(survivor.count < 2)), "from {survivor:?}");
    }
}

#[test]
fn a_snapshot_after_an_entry_without_a_command_needs_no_restore() {
    let (dir, counter) = (temp_dir(), Counter::default());
    propose(&start(dir.path(), counter.clone()).handle(), "add").unwrap();
    take_snapshot(&start(dir.path(), counter.clone()));
    drop(start(dir.path(), counter.clone()));
    assert_eq!((counter.state().count, counter.state().restores), (1, 0));
}

#[test]
fn a_session_still_recognizes_the_commands_that_the_machine_had_applied() {
    let (dir, counter) = (temp_dir(), Counter::default());
    let machine = || Sessions::new(counter.clone(), Limits::default());
    let node = start(dir.path(), machine());
    let mut session = block_on(Session::open(&node.handle())).unwrap();
    let (before, after) = (session.command("add"), session.command("add"));
    block_on(before.propose(&node.handle())).unwrap();
    take_snapshot(&node);
    block_on(after.propose(&node.handle())).unwrap();
    drop(node);
    let node = start(dir.path(), machine());
    assert_eq!(block_on(before.propose(&node.handle())), Ok(Bytes::new()));
    assert_eq!(block_on(after.propose(&node.handle())), Err(SessionError::ReplyNotKept));
    assert_eq!((counter.state().count, counter.state().restores), (2, 0));
}

#[test]
fn a_failed_apply_stops_the_node_and_is_repeated_at_the_next_start() {
    let (dir, counter) = (temp_dir(), Counter::default());
    let node = start(dir.path(), counter.clone());
    counter.set(State { fails: true, ..counter.state() });
    assert_eq!(propose(&node.handle(), "add"), Err(ProposeError::Unknown));
    until("the error is reported", || node.handle().status().error.is_some());
    assert!(node.handle().status().error.unwrap().contains("the disk has failed"));
    drop(node);
    counter.set(State { fails: false, ..counter.state() });
    drop(start(dir.path(), counter.clone()));
    assert_eq!(counter.state().count, 1);
}

#[test]
fn a_machine_with_entries_that_no_log_can_supply_is_refused() {
    let (dir, counter) = (temp_dir(), Counter::default());
    propose(&start(dir.path(), counter.clone()).handle(), "add").unwrap();
    let is_refused = |log: &Path| {
        let started = Node::start(single(log).first_start(log != dir.path()), counter.clone());
        matches!(started, Err(Error::StateMachineAhead { .. }))
    };
    let new = temp_dir();
    assert!(is_refused(new.path()) && is_refused(new.path()));
    let last = counter.state().last_applied.unwrap();
    let with_last = |id| counter.set(State { last_applied: Some(id), ..counter.state() });
    with_last(EntryId::new(last.index + 9, last.term));
    assert!(is_refused(dir.path()));

    with_last(EntryId::new(last.index, last.term + 9));
    let node = Node::start(single(dir.path()), counter.clone()).unwrap();
    until("the node stops", || node.handle().status().error.is_some());
    assert_eq!(counter.state().count, 1);
}

/// The log of node 1, with three commands of term 1 and a stored commit index of 1.
pub(super) fn log_with_old_commit_index(dir: &Path) -> Log {
    let mut log = Log::create(dir.join("log"), Options::new().segment_size(1 << 20)).unwrap();
    identity::establish(&mut log, 1, 7).unwrap();
    log.save_hard_state(HardState { term: 2, vote: None, commit: 0 }).unwrap();
    log.append(&[1, 2, 3].map(|index| Entry::new(index, 1, Payload::command(b"add")))).unwrap();
    log.save_hard_state(HardState { term: 2, vote: None, commit: 1 }).unwrap();
    log
}

pub(super) fn load(counter: &Counter, log: &mut Log) -> Result<Boot, Error> {
    Boot::load(&mut counter.clone(), log, 1, &Membership::of_voters((1..=3).collect()))
}

/// The commit index with which node 1 of three starts.
pub(super) fn start_commit(counter: &Counter, log: &mut Log) -> Index {
    let identity = Identity { id: 1, voters: (1..=3).collect(), seed: 1 };
    load(counter, log).unwrap().core(log, identity, Config::production()).commit()
}

#[test]
fn a_node_starts_with_the_machines_last_entry_as_committed_if_its_log_has_it() {
    let (dir, counter) = (temp_dir(), Counter::default());
    let mut log = log_with_old_commit_index(dir.path());
    for (index, term, commit) in [(1, 1, 1), (2, 1, 2), (3, 1, 3), (3, 2, 1), (4, 1, 1)] {
        counter.set(State { last_applied: Some(EntryId::new(index, term)), ..State::default() });
        assert_eq!(start_commit(&counter, &mut log), commit, "with the machine at {index}.{term}");
    }
}

/// A node led in an earlier term than its machine's, answered reads from it, and skipped commands.
#[test]
fn a_machine_may_be_ahead_only_in_a_term_that_the_log_has_reached() {
    let dir = temp_dir();
    let mut log = log_with_old_commit_index(dir.path());
    for (index, term) in (4..=6).flat_map(|index| (1..=4).map(move |term| (index, term))) {
        let loaded = load(&Counter::at(EntryId::new(index, term)), &mut log);
        let is_refused = matches!(loaded, Err(Error::StateMachineAhead { .. }));
        assert_eq!(is_refused, term > log.hard_state().term, "with the machine at {index}.{term}");
    }
}

#[test]
fn a_rescue_flushes_the_machine_before_its_snapshot() {
    let (dir, counter) = (temp_dir(), Counter::default());
    let mut log = log_with_old_commit_index(dir.path());
    Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
    let rescue = log.last_id();
    counter.set(State { last_applied: rescue, fails: true, ..State::default() });
    assert!(matches!(load(&counter, &mut log), Err(Error::Snapshot(_))));
    assert!(log.snapshot_mark().is_none());
    counter.set(State::default());
    load(&counter, &mut log).unwrap();
    assert_eq!((counter.state().count, counter.state().last_applied), (3, rescue));
}
