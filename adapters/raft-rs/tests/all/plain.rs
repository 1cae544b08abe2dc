//! Simulates the application in `examples/plain`, whose state machine lags and fails.
//!
//! Each seed mixes power cuts, full disks, a lack of descriptors, partitions, compactions, retiring
//! leaders and new members. The founders are in no entry, and every second seed starts from migrated
//! logs. All nodes must apply the same entries and know the founders. All five must catch up once the
//! faults end, unless the [control](crate::control) stalls too.
//!
//! `HARDLOG_SEED` sets the first seed, and `HARDLOG_ROUNDS` their number.

#[path = "../../examples/plain/server.rs"]
mod server;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    ops::RangeInclusive,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    rc::Rc,
};

use hardlog::fs::{
    Fs,
    sim::{Call, EMFILE, Effect, Fault, Model, Rng, SimFs, When},
};
use hardlog_effort::{budget, payloads::Payloads, setting};
use hardlog_raft_rs::raft::{
    Config, SnapshotStatus, StateRole,
    eraftpb::{
        ConfChange, ConfChangeType, Entry, Message, MessageType, Snapshot, SnapshotMetadata,
    },
};

use self::server::{Machine, Result, Server, Store};
use crate::{
    control,
    fixtures::{is_full, logger, migrate_founders, open_shared, voters},
};

const IDS: RangeInclusive<u64> = 1..=5;
const FOUNDERS: [u64; 3] = [1, 2, 3];
const FAULTY_TICK_COUNT: usize = 400;
const HEALTHY_TICK_COUNT: usize = 2000;
const ELECTION_TICKS: usize = 10;
/// A snapshot is larger than a segment.
const SNAPSHOT_WORD_COUNT: usize = 8 << 10;
const INJECTED: &str = "the state machine failed";

#[derive(Clone, Default)]
struct State {
    index: u64,
    hash: u64,
    installed: SnapshotMetadata,
}

/// What outlives the nodes.
#[derive(Default)]
struct World {
    flushed: BTreeMap<u64, State>,
    /// The hash at each index that any node has applied.
    applied: BTreeMap<u64, u64>,
    /// The node whose next flush fails, and whether that flush still takes effect.
    failing: Option<(u64, bool)>,
    install_count: u64,
    full_count: u64,
}

struct Database {
    id: u64,
    state: State,
    world: Rc<RefCell<World>>,
}

impl Machine for Database {
    fn applied_index(&self) -> u64 {
        self.state.index
    }

    fn apply(&mut self, entry: &Entry) -> Result {
        let mut hasher = DefaultHasher::new();
        (self.state.hash, entry.term, &entry.data[..]).hash(&mut hasher);
        self.state.hash = hasher.finish();
        self.state.index += 1;
        let first = *self.world.borrow_mut().applied.entry(entry.index).or_insert(self.state.hash);
        assert_eq!((self.state.index, self.state.hash), (entry.index, first), "node {}", self.id);
        Ok(())
    }

    fn flush(&mut self) -> Result {
        let mut world = self.world.borrow_mut();
        let failure = world.failing.take_if(|(id, _)| *id == self.id);
        if failure.is_none_or(|(_, takes_effect)| takes_effect) {
            world.flushed.insert(self.id, self.state.clone());
        }
        failure.map_or(Ok(()), |_| Err(INJECTED.into()))
    }

    fn serialize(&self) -> Vec<u8> {
        self.state.hash.to_le_bytes().repeat(SNAPSHOT_WORD_COUNT)
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result {
        let installed = snapshot.get_metadata().clone();
        let hash = u64::from_le_bytes(snapshot.get_data()[..8].try_into()?);
        self.state = State { index: installed.index, hash, installed };
        self.world.borrow_mut().install_count += 1;
        self.flush()
    }

    fn installed(&self) -> SnapshotMetadata {
        self.state.installed.clone()
    }
}

#[derive(Default)]
struct Cluster {
    seed: u64,
    rng: Rng,
    config: Config,
    kept_count: u64,
    world: Rc<RefCell<World>>,
    disks: BTreeMap<u64, SimFs>,
    nodes: BTreeMap<u64, Server<Database>>,
    wire: Vec<Message>,
    isolated: Option<u64>,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let disks = IDS.map(|id| (id, SimFs::new(seed * 8 + id))).collect();
        if seed.is_multiple_of(2) {
            migrate_founders(&FOUNDERS, &disks);
        }
        let config = Config {
            pre_vote: rng.below(2) == 0,
            check_quorum: true,
            election_tick: ELECTION_TICKS,
            max_size_per_msg: 1 << 20,
            ..Config::default()
        };
        let kept_count = [0, 5, u64::MAX][rng.below(3)];
        Self { seed, config, kept_count, disks, rng, ..Self::default() }
    }

    /// Runs a step that yields node `id`. Only an injected fault may make it fail.
    fn attempt(&mut self, id: u64, step: impl FnOnce(&mut Self) -> Result<Server<Database>>) {
        match catch_unwind(AssertUnwindSafe(|| step(self))) {
            Ok(Ok(node)) => {
                let known = node.raft.prs().conf().to_conf_state().voters;
                assert!(known.is_empty() || known.contains(&FOUNDERS[0]), "node {id}: {known:?}");
                self.nodes.insert(id, node);
            }
            // raft-rs panics if a read fails.
            _ if self.disks[&id].free_space().is_err() => self.cut_power(id),
            Ok(Err(error)) if is_full(&*error) => {
                self.world.borrow_mut().full_count += 1;
            }
            Ok(Err(error)) if error.to_string().contains(&format!("os error {EMFILE}")) => {}
            Ok(Err(error)) => assert_eq!(error.to_string(), INJECTED),
            Err(panic) => resume_unwind(panic),
        }
    }

    fn start(&mut self, id: u64) {
        if self.nodes.contains_key(&id) {
            return;
        }
        self.attempt(id, |cluster| {
            let log = open_shared(&cluster.disks[&id])?;
            if FOUNDERS.contains(&id) {
                log.initialize(voters(&FOUNDERS))?;
            }
            let world = Rc::clone(&cluster.world);
            let state = world.borrow().flushed.get(&id).cloned().unwrap_or_default();
            let config = Config { id, ..cluster.config.clone() };
            server::start(config, Store { log, machine: Database { id, state, world } }, &logger())
        });
    }

    fn cut_power(&mut self, id: u64) {
        let images = self.disks[&id].crash_images(Model::Strict, 6, &mut self.rng);
        let mut images: Vec<_> = images.filter(|image| image.harmed.is_none()).collect();
        self.nodes.remove(&id);
        self.disks.insert(id, images.swap_remove(self.rng.below(images.len())).fs);
    }

    fn with(&mut self, id: u64, action: impl FnOnce(&mut Server<Database>) -> Result) {
        let Some(mut node) = self.nodes.remove(&id) else { return };
        self.attempt(id, |cluster| {
            action(&mut node)?;
            server::process(node, &mut cluster.wire)
        });
    }

    /// As [`with`](Self::with), for a call that raft-rs may reject.
    fn call<T>(&mut self, id: u64, call: impl FnOnce(&mut Server<Database>) -> T) {
        self.with(id, |node| {
            call(node);
            Ok(())
        });
    }

    fn tick(&mut self) {
        for id in IDS {
            // raft-rs's own generator has no seed.
            let timeout = ELECTION_TICKS + self.rng.below(ELECTION_TICKS);
            self.call(id, |node| {
                node.raft.set_randomized_election_timeout(timeout);
                node.tick()
            });
            if self.nodes.get(&id).is_some_and(|node| node.raft.state == StateRole::Leader) {
                self.request(id);
            }
        }
        for message in std::mem::take(&mut self.wire) {
            let Message { from, to, .. } = message;
            let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
            let mut status = SnapshotStatus::Failure;
            if self.isolated.is_none_or(|id| id != from && id != to) {
                status = SnapshotStatus::Finish;
                self.call(to, |node| node.step(message));
            }
            if is_snapshot {
                self.call(from, |node| node.report_snapshot(to, status));
            }
        }
    }

    fn request(&mut self, leader: u64) {
        let command = Payloads::new(self.seed).distinct(self.rng.next_u64(), 3200);
        match self.rng.below(60) as u64 {
            node_id @ 2..=5 => {
                let addition = ConfChange { node_id, ..ConfChange::default() };
                self.call(leader, |node| node.propose_conf_change(Vec::new(), addition));
            }
            // This is longer than a segment.
            59 => self.call(leader, |node| node.propose(Vec::new(), command.repeat(12))),
            40.. => self.call(leader, |node| node.propose(Vec::new(), command)),
            _ => {}
        }
    }

    fn inject_fault(&mut self) {
        let id = 1 + self.rng.below(IDS.count()) as u64;
        let disk = self.disks[&id].clone();
        let kept_count = self.kept_count;
        match self.rng.below(200) {
            0..70 => self.start(id),
            70..75 => disk.cut_at(disk.ops() + self.rng.below(4) as u64),
            75 => IDS.for_each(|id| self.cut_power(id)),
            76..81 => disk.set_capacity(Some(disk.used())),
            81..96 => disk.set_capacity(None),
            96..99 => self.isolated = Some(id),
            99..104 => self.isolated = None,
            104..112 => self.world.borrow_mut().failing = Some((id, self.rng.below(2) == 0)),
            112..127 => self.with(id, |node| node.mut_store().compact(kept_count)),
            127..135 if id != FOUNDERS[0] => self.retire(id),
            135..150 => {
                // A read on a real disk reopens the file if its descriptor is not cached.
                let next_read = When::Kind(Call::Read, disk.count(Call::Read));
                disk.inject(Fault::once(next_read, Effect::Fail(EMFILE)));
            }
            _ => {}
        }
    }

    /// If the node leads, it removes itself. A later request adds it again.
    fn retire(&mut self, node_id: u64) {
        if self.nodes.get(&node_id).is_some_and(|node| node.raft.state == StateRole::Leader) {
            let mut removal = ConfChange { node_id, ..ConfChange::default() };
            removal.set_change_type(ConfChangeType::RemoveNode);
            self.call(node_id, |node| node.propose_conf_change(Vec::new(), removal));
        }
    }

    fn catches_up(&mut self) -> bool {
        self.isolated = None;
        self.disks.values().for_each(SimFs::clear_faults);
        let goal = self.world.borrow().applied.len() as u64 + 1;
        (0..HEALTHY_TICK_COUNT).any(|_| {
            self.disks.values().for_each(|disk| disk.set_capacity(None));
            IDS.for_each(|id| self.start(id));
            self.tick();
            IDS.into_iter().all(|id| {
                self.nodes.get(&id).is_some_and(|node| node.raft.raft_log.applied >= goal)
            })
        })
    }
}

#[test]
fn an_application_survives_outages_full_disks_and_new_members() {
    let first = setting("HARDLOG_SEED", 1);
    let count = setting("HARDLOG_ROUNDS", budget(6, 20));
    let mut install_count = 0;
    let mut full_count = 0;
    let mut stall_count = 0;
    for seed in first..first + count {
        println!("seed {seed}");
        let mut cluster = Cluster::new(seed);
        for _ in 0..FAULTY_TICK_COUNT {
            cluster.inject_fault();
            cluster.tick();
        }
        if !cluster.catches_up() {
            let is_live = control::catches_up(&cluster.disks, &cluster.config, &mut cluster.rng);
            assert!(!is_live, "only the control catches up in seed {seed}");
            stall_count += 1;
        }
        install_count += cluster.world.borrow().install_count;
        full_count += cluster.world.borrow().full_count;
    }
    println!("installs: {install_count}, full disks: {full_count}, library stalls: {stall_count}");
    assert!(stall_count <= count / 20, "{stall_count}");
    assert!(install_count > count && full_count >= count / 2, "{install_count}, {full_count}");
}
