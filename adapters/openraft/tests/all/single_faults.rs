//! The offline tools on the logs of both openraft versions, whose tags name the leaders.

use std::io::Cursor;

use futures_util::stream;
use hardlog::{EntryId, Index, fs::sim::SimFs};
use hardlog_openraft::{Bincode, v0_9, v0_10};
use openraft::{
    RaftLogReader as _, RaftSnapshotBuilder as _,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage as _, RaftStateMachine as _},
    type_config::alias::{EntryOf, VoteOf},
};
use openraft09::{
    CommittedLeaderId, EntryPayload, LogId, RaftLogReader as _, RaftSnapshotBuilder as _,
    SnapshotMeta, Vote,
    storage::{RaftLogStorage as _, RaftLogStorageExt as _, RaftStateMachine as _},
};

use crate::{
    app::{Advanced, Config09, Lines},
    log::id,
    matrix::{self, Client},
    now,
    tools::options,
};

fn open(disk: &SimFs) -> hardlog::Log {
    let options = options().create_if_missing(true);
    hardlog::Log::open_on(std::sync::Arc::new(disk.clone()), options).unwrap().0
}

/// The leader of a term. One of them is node 0, whose entries have no tag.
const fn leader(term: u64) -> u64 {
    term % 3
}

struct Follower10 {
    store: v0_10::LogStore<Advanced, Bincode>,
    machine: v0_10::StateMachine<Advanced, Lines, Bincode>,
    marked: Option<EntryId>,
}

impl Follower10 {
    fn open(disk: &SimFs) -> Result<Self, String> {
        let store = v0_10::LogStore::inline(open(disk));
        let machine = v0_10::StateMachine::open(&store, Lines::default());
        Ok(Self { machine: machine.map_err(|e| e.to_string())?, store, marked: None })
    }

    fn entry(EntryId { index, term, .. }: EntryId, command: String) -> EntryOf<Advanced> {
        EntryOf::<Advanced>::new_normal(id(term, leader(term), index), command)
    }

    fn vote(&mut self, term: u64) {
        now(self.store.save_vote(&VoteOf::<Advanced>::new_committed(term, leader(term)))).unwrap();
    }

    fn apply(&mut self, entries: Vec<EntryOf<Advanced>>) {
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        now(self.machine.apply(stream::iter(entries))).unwrap();
    }

    fn purge(&mut self, EntryId { index, term, .. }: EntryId) {
        now(self.store.purge(id(term, leader(term), index))).unwrap();
    }
}

impl Client for Follower10 {
    fn create(disk: &SimFs) -> Self {
        let mut follower = Self::open(disk).unwrap();
        (0..2).for_each(|index| follower.append(EntryId::new(index, 1), String::new(), index));
        follower
    }

    fn append(&mut self, id: EntryId, command: String, commit: Index) {
        self.vote(id.term);
        now(self.store.append([Self::entry(id, command)], IOFlushed::noop())).unwrap();
        let next = now(self.machine.applied_state()).unwrap().0.map_or(0, |last| last.index + 1);
        if next <= commit {
            let mut reader = now(self.store.get_log_reader());
            let entries = now(reader.try_get_log_entries(next..=commit)).unwrap();
            now(self.store.save_committed(entries.last().map(|last| last.log_id))).unwrap();
            self.apply(entries);
        }
    }

    fn take_snapshot(&mut self, id: EntryId) {
        now(now(self.machine.get_snapshot_builder()).build_snapshot()).unwrap();
        if let Some(older) = self.marked.replace(id) {
            self.purge(older);
        }
    }

    fn install(&mut self, id: EntryId) {
        let mut sender = Self::open(&SimFs::new(0)).unwrap();
        sender.apply(vec![Self::entry(id, "state".to_owned())]);
        let sent = now(now(sender.machine.get_snapshot_builder()).build_snapshot()).unwrap();
        self.vote(id.term);
        now(self.machine.install_snapshot(&sent.meta, sent.snapshot)).unwrap();
        self.purge(id);
        self.marked = None;
    }

    fn close(self) {
        let handle = self.store.handle();
        drop(self);
        now(handle.close()).unwrap();
    }

    fn start(disk: &SimFs) -> Result<(), String> {
        let Self { mut store, mut machine, .. } = Self::open(disk)?;
        let applied = now(machine.applied_state()).map_err(|e| e.to_string())?.0;
        let state = now(store.get_log_state()).map_err(|e| e.to_string())?;
        if applied < state.last_purged_log_id {
            return Err(format!("{applied:?} is applied, but the log is {state:?}"));
        }
        let mut reader = now(store.get_log_reader());
        now(reader.try_get_log_entries(..)).map(drop).map_err(|e| e.to_string())
    }
}

struct Follower9 {
    store: v0_9::LogStore<Config09, Bincode>,
    machine: v0_9::StateMachine<Config09, Lines, Bincode>,
    marked: Option<EntryId>,
}

impl Follower9 {
    fn open(disk: &SimFs) -> Result<Self, String> {
        let store = v0_9::LogStore::inline(open(disk));
        let machine = v0_9::StateMachine::open(&store, Lines::default());
        Ok(Self { machine: machine.map_err(|e| e.to_string())?, store, marked: None })
    }

    fn log_id(id: EntryId) -> LogId<u64> {
        LogId::new(CommittedLeaderId::new(id.term, leader(id.term)), id.index)
    }

    fn vote(&mut self, term: u64) {
        now(self.store.save_vote(&Vote::new_committed(term, leader(term)))).unwrap();
    }
}

impl Client for Follower9 {
    fn create(disk: &SimFs) -> Self {
        let mut follower = Self::open(disk).unwrap();
        (0..2).for_each(|index| follower.append(EntryId::new(index, 1), String::new(), index));
        follower
    }

    fn append(&mut self, id: EntryId, command: String, commit: Index) {
        self.vote(id.term);
        let payload = EntryPayload::Normal(command);
        let entry = openraft09::Entry { log_id: Self::log_id(id), payload };
        now(self.store.blocking_append([entry])).unwrap();
        let next = now(self.machine.applied_state()).unwrap().0.map_or(0, |last| last.index + 1);
        if next <= commit {
            let entries = now(self.store.try_get_log_entries(next..=commit)).unwrap();
            now(self.store.save_committed(entries.last().map(|last| last.log_id))).unwrap();
            now(self.machine.apply(entries)).unwrap();
        }
    }

    fn take_snapshot(&mut self, id: EntryId) {
        now(now(self.machine.get_snapshot_builder()).build_snapshot()).unwrap();
        if let Some(older) = self.marked.replace(id) {
            now(self.store.purge(Self::log_id(older))).unwrap();
        }
    }

    fn install(&mut self, id: EntryId) {
        self.vote(id.term);
        let meta = SnapshotMeta { last_log_id: Some(Self::log_id(id)), ..Default::default() };
        now(self.store.purge(Self::log_id(id))).unwrap();
        let data = Box::new(Cursor::new(b"state\n".to_vec()));
        now(self.machine.install_snapshot(&meta, data)).unwrap();
        self.marked = None;
    }

    fn close(self) {
        let handle = self.store.handle();
        drop(self);
        now(handle.close()).unwrap();
    }

    fn start(disk: &SimFs) -> Result<(), String> {
        let Self { mut store, mut machine, .. } = Self::open(disk)?;
        let mut helper = openraft09::StorageHelper::new(&mut store, &mut machine);
        now(helper.get_initial_state()).map(drop).map_err(|e| e.to_string())
    }
}

#[test]
fn after_any_single_fault_the_advice_keeps_or_names_every_entry_of_0_10() {
    matrix::run::<Follower10>();
}

#[test]
fn after_any_single_fault_the_advice_keeps_or_names_every_entry_of_0_9() {
    matrix::run::<Follower9>();
}
