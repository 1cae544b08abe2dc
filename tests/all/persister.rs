//! Runs the persister on the first page of the API reference as a cluster, through power cuts.
//!
//! `persister/page.rs` is that code, verbatim. Here the name `Log` refers to a wrapper that opens a
//! simulated disk in place of a directory.

#[path = "../../adapters/core/tests/tools/matrix.rs"]
mod matrix;
#[path = "../../adapters/core/tests/tools/mod.rs"]
mod tools;

use std::{
    cell::RefCell,
    io::{Read, Write},
    ops::{Deref, DerefMut},
    path::Path,
    sync::Arc,
};

use hardlog::{
    Batch, Class, DataLoss, Entry, EntryId, Error, Options, Result,
    fs::sim::{Model, Rng, SimFs},
};
use hardlog_effort::payloads::Payloads;

include!("persister/page.rs");

const NODE_COUNT: usize = 3;
/// Long enough to span several sectors, so that a power cut can tear it.
const COMMAND_LEN: usize = 1500;

thread_local! {
    /// The disk of the node that starts next.
    static DISK: RefCell<SimFs> = RefCell::new(SimFs::new(0));
}

struct Log(hardlog::Log);

impl Log {
    fn create(_: &Path, options: Options) -> Result<Self> {
        let disk = Arc::new(DISK.with_borrow(SimFs::clone));
        hardlog::Log::create_on(disk, simulated(options)).map(Self)
    }

    fn open(_: &Path, options: Options) -> Result<(Self, hardlog::RecoveryReport)> {
        let disk = Arc::new(DISK.with_borrow(SimFs::clone));
        hardlog::Log::open_on(disk, simulated(options)).map(|(log, report)| (Self(log), report))
    }
}

impl Deref for Log {
    type Target = hardlog::Log;

    fn deref(&self) -> &hardlog::Log {
        &self.0
    }
}

impl DerefMut for Log {
    fn deref_mut(&mut self) -> &mut hardlog::Log {
        &mut self.0
    }
}

fn simulated(options: Options) -> Options {
    options.segment_size(64 << 10).background(false)
}

fn start_on(disk: &SimFs, is_first_start: bool) -> Log {
    DISK.set(disk.clone());
    start(Path::new("log"), is_first_start).unwrap()
}

/// Elects the node with the newest log in `term`, and moves it to the front.
fn elect(nodes: &mut [(SimFs, Log)], term: u64) {
    nodes.sort_by_key(|(_, log)| std::cmp::Reverse(log.last_id().map(|id| (id.term, id.index))));
    for (_, log) in nodes {
        assert!(may_vote(log), "a node does not vote in term {term}: {:?}", log.data_loss());
        vote(log, term, 1).unwrap();
    }
}

/// Sends the leader's entries after `committed` to a follower.
fn replicate(leader: &Log, follower: &mut Log, term: u64, committed: u64) -> Result<bool> {
    let prev = leader.id_at(committed).unwrap_or_default();
    let entries = leader.entries(committed + 1..u64::MAX, u64::MAX).collect::<Result<_>>()?;
    follow(follower, term, prev, entries)
}

/// The payloads in the snapshot and the committed entries.
fn applied(log: &Log) -> Vec<u8> {
    let (mut state, entries) = restore(log).unwrap();
    entries.iter().for_each(|entry| state.extend(&entry.payload));
    state
}

/// Returns a state that a power cut may leave, a torn one if there is any, and whether it is torn.
fn cut_power(disk: &SimFs, rng: &mut Rng) -> (SimFs, bool) {
    let images = disk.crash_images(Model::Strict, 8, rng).filter(|image| image.harmed.is_none());
    let mut disks: Vec<_> = images.map(|image| image.fs).collect();
    rng.shuffle(&mut disks);
    let torn = disks.iter().position(|disk| {
        let opened = hardlog::Log::open_on(Arc::new(disk.kill_image()), simulated(Options::new()));
        opened.unwrap().0.data_loss().is_some()
    });
    (disks.swap_remove(torn.unwrap_or(0)), torn.is_some())
}

#[test]
fn a_cluster_elects_a_leader_after_every_power_cut_of_all_nodes() {
    let mut rng = Rng::new(1);
    let disks = (0..NODE_COUNT as u64).map(SimFs::new);
    let mut nodes: Vec<_> = disks.map(|disk| (disk.clone(), start_on(&disk, true))).collect();
    let mut state = Vec::new();
    let mut committed = 0;
    let mut total_tear_count = 0;
    for term in 1..=12 {
        let command = Payloads::colliding(0).incompressible(term, COMMAND_LEN);
        elect(&mut nodes, term);
        let ((_, leader), followers) = nodes.split_first_mut().unwrap();
        leader.append_commands(term, [command.clone()]).unwrap();
        leader.sync().unwrap();
        for (_, follower) in followers.iter_mut() {
            assert!(replicate(leader, follower, term, committed).unwrap());
        }
        committed = leader.next_log_index() - 1;
        for (_, log) in &mut nodes {
            commit(log, committed).unwrap();
            assert!(applied(log).starts_with(&state), "term {term} has lost a command");
        }
        state = applied(&nodes[0].1);
        let id = nodes[0].1.id_at(committed).unwrap();
        save_snapshot(&mut nodes[rng.below(NODE_COUNT)].1, id, &state).unwrap();

        // The power fails while all nodes write the next entry.
        let ((_, leader), followers) = nodes.split_first_mut().unwrap();
        leader.append_commands(term, [command]).unwrap();
        for (disk, follower) in followers {
            disk.cut_at(disk.ops() + 1 + rng.below(2) as u64);
            drop(replicate(leader, follower, term, committed));
        }
        let cuts: Vec<_> = nodes.iter().map(|(disk, _)| cut_power(disk, &mut rng)).collect();
        total_tear_count += u32::from(cuts.iter().all(|(_, is_torn)| *is_torn));
        nodes = cuts.into_iter().map(|(disk, _)| (disk.clone(), start_on(&disk, false))).collect();
    }
    elect(&mut nodes, 13);
    tools::assert_sound(nodes.iter().map(|(disk, _)| disk));
    assert!(total_tear_count > 0, "no power cut has torn a write on every node");
}

impl matrix::Client for Log {
    fn create(disk: &SimFs) -> Self {
        let mut log = start_on(disk, true);
        assert!(follow(&mut log, 1, EntryId::default(), vec![Entry::new(1, 1, "first")]).unwrap());
        log
    }

    fn append(&mut self, id: EntryId, command: String, committed: u64) {
        vote(self, id.term, 1).unwrap();
        let prev = self.last_id().unwrap();
        assert!(follow(self, id.term, prev, vec![Entry::with_id(id, command)]).unwrap());
        commit(self, committed).unwrap();
    }

    fn take_snapshot(&mut self, id: EntryId) {
        save_snapshot(self, id, b"state").unwrap();
    }

    fn install(&mut self, id: EntryId) {
        advance_term(self, id.term).unwrap();
        save_snapshot(self, id, b"state").unwrap();
    }

    fn close(self) {
        self.0.close().unwrap();
    }

    fn start(disk: &SimFs) -> std::result::Result<(), String> {
        restore(&start_on(disk, false)).map(drop).map_err(|e| e.to_string())
    }
}

#[test]
fn after_any_single_fault_the_advice_keeps_or_names_every_entry() {
    matrix::run::<Log>();
}

#[test]
fn a_node_starts_after_a_torn_write_although_trims_have_used_up_the_room_for_votes() {
    const CAPACITY: Option<u64> = Some(2 << 20);
    let disk = SimFs::new(1);
    disk.set_capacity(CAPACITY);
    let mut log = start_on(&disk, true);
    while log.append_commands(1, vec!["x"; 100]).is_ok() {}
    for first in 2.. {
        log.trim_prefix(first).unwrap();
        log.sync().unwrap();
        if log.save_term(first).is_err() {
            break;
        }
    }
    let mut rng = Rng::new(1);
    let torn = loop {
        let first = log.first_log_index();
        log.trim_prefix(first + 1).unwrap();
        if let (torn, true) = cut_power(&disk, &mut rng) {
            break torn;
        }
        log.sync().unwrap();
    };
    torn.set_capacity(CAPACITY);
    let mut log = start_on(&torn, false);
    assert_eq!(log.data_loss(), None);
    let (next, term) = (log.next_log_index(), log.hard_state().term);
    assert!(matches!(log.save_term(term + 1), Err(Error::Full { .. })));

    // Acknowledgements must not take the room of large trims, however many power cuts need one.
    while log.acknowledge_loss().is_ok() {}
    log.sync().unwrap();
    let mut batch = Batch::new();
    log.write(batch.trim_prefix(next).save_meta(1, Class::Ordered, vec![1; COMMAND_LEN])).unwrap();
    let (torn, is_torn) = cut_power(&torn, &mut rng);
    assert!(is_torn);
    torn.set_capacity(CAPACITY);
    let mut log = start_on(&torn, false);
    assert_eq!(log.data_loss(), Some(DataLoss::UnprovenTail));
    log.trim_prefix(next).unwrap();
    assert!(may_vote(&log));
    vote(&mut log, term + 1, 1).unwrap();
}

#[test]
fn a_snapshot_of_a_later_term_raises_the_term() {
    let mut log = start_on(&SimFs::new(1), true);
    save_snapshot(&mut log, EntryId::new(5, 3), b"state").unwrap();
    assert_eq!(log.hard_state().term, 3);
}

#[test]
fn outdated_messages_change_nothing_and_a_later_term_is_durable() {
    let disk = SimFs::new(1);
    let mut log = start_on(&disk, true);
    let entries = || vec![Entry::new(1, 1, "a"), Entry::new(2, 1, "b")];
    assert!(follow(&mut log, 1, EntryId::default(), entries()).unwrap());
    commit(&mut log, 2).unwrap();
    commit(&mut log, 1).unwrap();
    advance_term(&mut log, 3).unwrap();
    advance_term(&mut log, 2).unwrap();
    assert!(!follow(&mut log, 1, EntryId::default(), entries()).unwrap());
    let state = start_on(&cut_power(&disk, &mut Rng::new(1)).0, false).hard_state();
    assert_eq!((state.term, state.commit), (3, 2));
}

#[test]
fn the_first_page_shows_the_code_that_is_tested() {
    let lines = include_str!("../../storage/src/lib.rs").lines();
    let page = lines.filter_map(|line| line.strip_prefix("//!"));
    let page: Vec<_> = page.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    let tested: Vec<_> = include_str!("persister/page.rs").lines().collect();
    assert!(page.windows(tested.len()).any(|shown| shown == tested));
}
