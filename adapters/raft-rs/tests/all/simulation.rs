//! A differential simulation of the plain store and of `Node`, on simulated disks and in virtual time.
//!
//! Each seed mixes power cuts, full disks, partitions, start orders, snapshots, leader transfers,
//! learners and joint membership changes, under its own options of raft-rs. It saves with `save`,
//! with `save_async`, or in the loop of `examples/counter.rs`. A quarter of the seeds start from
//! migrated logs. No disk loses synced data. All nodes must apply the same entries, and a read on any
//! node must see every entry that was applied before it began.
//!
//! Once the faults and the grace period have ended, every member must catch up. raft-rs itself can
//! stall after a membership change, so a stall is a failure only if the same logs catch up without
//! `Node`, or in the [control](crate::control). The same holds after each of the [outages] that follow.
//!
//! `HARDLOG_SEED` sets the first seed, and `HARDLOG_ROUNDS` their number.
//!
//! Reads are not checked in the loop of the example, and only that loop must outlast a shortage.

mod outages;
mod random;
mod server;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::Duration,
};

use hardlog::fs::{
    Fs,
    sim::{Model, Rng, SimFs, is_power_off},
};
use hardlog_effort::{budget, payloads::Payloads, setting};
use hardlog_raft_rs::raft::{
    Config, INVALID_ID, SnapshotStatus,
    eraftpb::{Message, MessageType},
};

use self::{
    outages::OUTAGES,
    server::{Driver, Output, Raft, Server},
};
use crate::{
    control,
    counter::program::Result,
    fixtures::{is_shortage, migrate_founders, open, voters},
    tools,
};

const IDS: RangeInclusive<u64> = 1..=5;
const FAULTY_TICKS_MAX: usize = 400;
/// The ticks between the last faults, which are enough for an election.
const QUIET_TICK_COUNT: usize = 50;
/// The ticks between writes during the last faults.
const WRITE_INTERVAL: usize = 8;
/// The ticks after the last fault in which the members must catch up.
const HEALTHY_TICK_COUNT: usize = 3000;
/// Long enough to span several sectors, so that a power cut can tear it.
const COMMAND_LEN: usize = 1500;

struct Cluster {
    rng: Rng,
    payloads: Payloads,
    config: Config,
    driver: Driver,
    grace_period: Option<Duration>,
    disks: BTreeMap<u64, SimFs>,
    servers: BTreeMap<u64, Server>,
    wire: Vec<Message>,
    /// The nodes on one side of a partition.
    separated: BTreeSet<u64>,
    /// The node whose asynchronous saves do not finish for now.
    slow: Option<u64>,
    /// The hash at each index that any node has applied.
    applied: BTreeMap<u64, u64>,
    counts: Counts,
}

/// Shows that the seeds reach the situations that they are meant to test.
#[derive(Debug, Default)]
struct Counts {
    recoveries: u64,
    reads: u64,
    /// The calls that a shortage has failed.
    shortages: u64,
    /// The seeds whose last shortage has failed a call.
    failing_outages: u64,
    joint_memberships: u64,
    learner_memberships: u64,
    /// The seeds in which the plain library stalls too.
    library_stalls: u64,
}

impl Cluster {
    fn new(seed: u64, is_plain: bool, counts: Counts) -> Self {
        let mut rng = Rng::new(seed);
        let config = random::config(&mut rng);
        let is_async = rng.below(3) == 0;
        let is_example = !is_plain && !is_async && rng.below(2) == 0;
        let driver = Driver { is_plain, is_async, is_example };
        let disks: BTreeMap<_, _> = IDS.map(|id| (id, SimFs::new(seed * 8 + id))).collect();
        let founders: Vec<u64> = IDS.take([1, 3, 3, 5][rng.below(4)]).collect();
        if seed.is_multiple_of(4) {
            migrate_founders(&founders, &disks);
        } else {
            for id in &founders {
                open(&disks[id]).bootstrap(voters(&founders)).unwrap();
            }
        }
        Self {
            // Without real data loss, even a node that never waits must be safe.
            grace_period: (rng.below(2) == 0).then_some(Duration::ZERO),
            rng,
            payloads: Payloads::new(seed),
            config,
            driver,
            disks,
            servers: BTreeMap::new(),
            wire: Vec::new(),
            separated: BTreeSet::new(),
            slow: None,
            applied: BTreeMap::new(),
            counts,
        }
    }

    fn random_id(&mut self) -> u64 {
        random::id(&mut self.rng)
    }

    fn last_applied(&self) -> u64 {
        self.applied.keys().next_back().copied().unwrap_or(0)
    }

    fn is_without_power(&self, id: u64) -> bool {
        self.disks[&id].free_space().is_err_and(|error| is_power_off(&error))
    }

    /// Starts a node unless it is running. It may lose power meanwhile.
    fn start(&mut self, id: u64) {
        if self.servers.contains_key(&id) {
            return;
        }
        let config = Config { id, ..self.config.clone() };
        let start = || Server::start(&self.disks[&id], &config, self.driver);
        // raft-rs panics if a read fails.
        match catch_unwind(AssertUnwindSafe(start)) {
            Ok(Ok(mut server)) => {
                server.set_grace_period(self.grace_period);
                self.counts.recoveries += u64::from(server.recovery().is_some());
                self.servers.insert(id, server);
            }
            _ if self.is_without_power(id) => self.cut_power(id),
            Ok(Err(error)) if is_shortage(&*error) => self.counts.shortages += 1,
            Ok(Err(error)) => panic!("node {id} does not start: {error}"),
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Stops a node, and replaces its disk with one of the states that a power cut may leave.
    fn cut_power(&mut self, id: u64) {
        let images = self.disks[&id].crash_images(Model::Strict, 8, &mut self.rng);
        let mut images: Vec<_> = images.filter(|image| image.harmed.is_none()).collect();
        self.servers.remove(&id);
        self.rng.shuffle(&mut images);
        // Few states have a torn write, so prefer those.
        let is_torn = |disk: &SimFs| {
            let copy = disk.kill_image();
            copy.set_capacity(None);
            open(&copy).log().maybe_lost().is_some()
        };
        let torn = images.iter().take(3).position(|image| is_torn(&image.fs));
        self.disks.insert(id, images.swap_remove(torn.unwrap_or(0)).fs);
    }

    /// Runs an action on a running node, handles its Readies, and checks the results.
    fn with(&mut self, id: u64, action: impl FnOnce(&mut Server) -> Result) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        let mut output = Output::default();
        let run = || action(server).and_then(|()| server.process(&mut output));
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(())) => {}
            _ if self.is_without_power(id) => self.cut_power(id),
            // The application stops, and is started again later.
            Ok(Err(error)) if is_shortage(&*error) => {
                self.servers.remove(&id);
                self.counts.shortages += 1;
            }
            Ok(Err(error)) => panic!("node {id} failed: {error}"),
            Err(panic) => resume_unwind(panic),
        }
        self.counts.shortages += output.retry_count;
        self.wire.extend(output.messages);
        for (index, hash) in output.applied {
            let first = *self.applied.entry(index).or_insert(hash);
            assert_eq!(first, hash, "node {id} applied other entries up to {index}");
        }
        for read in output.reads {
            let needed = u64::from_le_bytes(*read.request_ctx.first_chunk().unwrap());
            assert!(read.index >= needed, "node {id} read at {}, before {needed}", read.index);
            self.counts.reads += 1;
        }
        for members in output.memberships {
            self.counts.joint_memberships += u64::from(!members.voters_outgoing.is_empty());
            self.counts.learner_memberships += u64::from(!members.learners.is_empty());
        }
    }

    /// As [`with`](Self::with), for a call whose result does not matter.
    fn call<T>(&mut self, id: u64, call: impl FnOnce(&mut Raft) -> T) {
        self.with(id, |server| {
            call(&mut server.node);
            Ok(())
        });
    }

    /// Ticks every node and delivers the messages. With `is_lossy`, some are dropped or delayed,
    /// and asynchronous saves take longer.
    fn tick(&mut self, is_lossy: bool) {
        for id in IDS {
            let Some(server) = self.servers.get_mut(&id) else { continue };
            server.tick(&self.config, &mut self.rng);
            let is_sync_due = !is_lossy || (self.rng.below(2) == 0 && self.slow != Some(id));
            self.with(id, |server| if is_sync_due { server.sync() } else { Ok(()) });
        }
        for message in std::mem::take(&mut self.wire) {
            let (from, to) = (message.from, message.to);
            let fate = if is_lossy { self.rng.below(20) } else { usize::MAX };
            if fate == 0 {
                self.wire.push(message);
                continue;
            }
            let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
            let mut status = SnapshotStatus::Failure;
            if fate > 1 && self.separated.contains(&from) == self.separated.contains(&to) {
                status = SnapshotStatus::Finish;
                self.with(to, |server| {
                    server.step(message);
                    Ok(())
                });
            }
            if is_snapshot {
                self.call(from, |node| node.report_snapshot(to, status));
            }
        }
    }

    fn leaders(&self) -> Vec<u64> {
        IDS.filter(|id| self.servers.get(id).is_some_and(Server::is_leader)).collect()
    }

    /// Sends a random request to a leader, or a read to any node. The node may reject it.
    fn request(&mut self, leader: u64) {
        // raft-rs identifies a read by its context.
        let context = [self.last_applied(), self.rng.next_u64()].map(u64::to_le_bytes).concat();
        let other = self.random_id();
        match self.rng.below(100) {
            0..5 => {
                let change = random::change(&mut self.rng);
                self.call(leader, |node| node.propose_conf_change(Vec::new(), change));
            }
            5 => self.call(leader, |node| node.transfer_leader(other)),
            6..20 => self.call(leader, |node| node.read_index(context)),
            20..30 => self.call(other, |node| node.read_index(context)),
            30..55 => self.write(leader),
            _ => {}
        }
    }

    fn write(&mut self, leader: u64) {
        let command = self.payloads.distinct(self.rng.next_u64(), COMMAND_LEN);
        self.call(leader, |node| node.propose(Vec::new(), command));
    }

    fn schedule_power_cut(&mut self, id: u64) {
        let disk = &self.disks[&id];
        disk.cut_at(disk.ops() + self.rng.below(4) as u64);
    }

    fn inject_fault(&mut self) {
        let id = self.random_id();
        match self.rng.below(200) {
            0..40 => self.start(id),
            40..46 => self.schedule_power_cut(id),
            46 => IDS.for_each(|id| self.schedule_power_cut(id)),
            47 => self.cut_power(id),
            48..50 => drop(self.separated.insert(id)),
            50..53 => self.separated.clear(),
            53..59 => {
                let keep = self.rng.below(10) as u64;
                self.with(id, |server| server.snapshot(keep));
            }
            59..61 => self.disks[&id].set_capacity(Some(self.disks[&id].used())),
            61..67 => self.disks[&id].set_capacity(None),
            67..70 => self.slow = self.slow.xor(Some(id)),
            70..72 => self.depose_slow_leader(),
            _ => {}
        }
    }

    /// A leader learns of a later term while its disk is slow, as from a node that campaigns.
    fn depose_slow_leader(&mut self) {
        let Some(leader) = self.leaders().pop() else { return };
        self.slow = Some(leader);
        self.write(leader);
        self.call(leader, |node| {
            let term = node.raft.term + 1;
            node.raft.become_follower(term, INVALID_ID);
        });
    }

    /// Starts all nodes without faults, and returns whether every member applies a new entry.
    fn catches_up(&mut self) -> bool {
        self.separated.clear();
        self.grace_period = Some(Duration::ZERO);
        for id in IDS {
            self.disks[&id].cut_at(u64::MAX);
            if self.is_without_power(id) {
                self.cut_power(id);
            }
            self.start(id);
            self.servers.get_mut(&id).unwrap().set_grace_period(self.grace_period);
        }
        let goal = self.last_applied() + 1;
        let has_caught_up = |server: &Server| server.applied >= goal && server.recovery().is_none();
        for tick in 0..HEALTHY_TICK_COUNT {
            self.tick(false);
            for leader in self.leaders() {
                let mut members = self.servers[&leader].node.raft.prs().iter();
                if members.all(|(id, _)| has_caught_up(&self.servers[id])) {
                    return true;
                }
                drop(members);
                if tick % 20 == 0 {
                    self.call(leader, |node| node.propose(Vec::new(), b"new".to_vec()));
                }
            }
        }
        false
    }

    fn describe(&self) -> String {
        let line = |(id, server): (&u64, &Server)| {
            let node = &server.node;
            let (raft, log) = (&node.raft, &node.raft.raft_log);
            let position = (log.last_term(), log.last_index(), log.committed);
            let members = raft.prs().conf();
            let (role, recovery) = ((raft.state, raft.term), server.recovery());
            format!("node {id}: {role:?}, log {position:?}, {members:?}, {recovery:?}\n")
        };
        self.servers.iter().map(line).collect()
    }

    /// Makes requests for `tick_count` ticks, and calls `before_tick` before each.
    fn serve(&mut self, tick_count: usize, before_tick: fn(&mut Self)) {
        for _ in 0..tick_count {
            before_tick(self);
            for leader in self.leaders() {
                self.request(leader);
            }
            self.tick(true);
        }
    }

    /// Ends the faults with a power cut that follows a partition or a leader's retirement. Later
    /// faults would often end a stall.
    fn inject_last_faults(&mut self) {
        self.slow = None;
        self.disks.values().for_each(|disk| disk.set_capacity(None));
        IDS.for_each(|id| self.start(id));
        self.separated.clear();
        self.serve(QUIET_TICK_COUNT, |_| {});
        match self.leaders().first().copied() {
            Some(leader) if self.rng.below(3) == 0 => self.cut_power_during_retirement(leader),
            Some(leader) => self.cut_power_after_partition(leader),
            None => IDS.for_each(|id| self.cut_power(id)),
        }
    }

    /// A member is isolated long enough to campaign. Then it loses power, alone or with all others.
    fn cut_power_after_partition(&mut self, leader: u64) {
        let members = self.servers[&leader].node.raft.prs().iter();
        let members: Vec<u64> = members.map(|(id, _)| *id).collect();
        let isolated = members[self.rng.below(members.len())];
        self.separated.insert(isolated);
        self.write_for(self.config.max_election_tick());
        let is_total = self.rng.below(4) == 0;
        IDS.filter(|id| is_total || *id == isolated).for_each(|id| self.schedule_power_cut(id));
        self.write_for(2 * self.config.max_election_tick());
    }

    /// The leader gives up its vote while a client writes. The others lose power at some stage of
    /// the change, so they may never learn that it was committed.
    fn cut_power_during_retirement(&mut self, leader: u64) {
        let change = random::retirement(&mut self.rng, leader);
        self.call(leader, |node| node.propose_conf_change(Vec::new(), change));
        for _ in 0..self.rng.below(3) {
            self.tick(false);
        }
        for id in IDS.filter(|id| *id != leader) {
            self.schedule_power_cut(id);
        }
        self.write_for(QUIET_TICK_COUNT);
    }

    /// As [`serve`](Self::serve), but without the requests that could cause an election.
    fn write_for(&mut self, tick_count: usize) {
        for tick in 0..tick_count {
            if tick % WRITE_INTERVAL == 0 {
                self.leaders().into_iter().for_each(|leader| self.write(leader));
            }
            self.tick(true);
        }
    }

    fn run(mut self) -> Counts {
        // A sole voter, which needs no reply to lead again, rarely stays alone for long.
        if self.driver.is_async && self.rng.below(2) == 0 {
            IDS.for_each(|id| self.start(id));
            self.write_for(self.config.max_election_tick());
            self.depose_slow_leader();
            self.write_for(self.config.max_election_tick());
            self.slow = None;
        }
        let tick_count = self.rng.below(FAULTY_TICKS_MAX);
        self.serve(tick_count, Self::inject_fault);
        self.inject_last_faults();
        let mut has_caught_up = self.catches_up();
        for outage in OUTAGES {
            if has_caught_up {
                outage(&mut self);
                has_caught_up = self.catches_up();
            }
        }
        if !has_caught_up {
            self.require_library_stall();
        }
        tools::assert_sound(self.disks.values());
        self.counts
    }

    /// Fails unless raft-rs stalls on the same logs without the adapter.
    fn require_library_stall(&mut self) {
        let stalled = self.describe();
        self.servers.clear();
        self.wire.clear();
        let is_live = control::catches_up(&self.disks, &self.config, &mut self.rng);
        assert!(!is_live, "only the control catches up from\n{stalled}");
        if !self.driver.is_plain {
            self.driver.is_plain = true;
            assert!(!self.catches_up(), "only the plain store catches up from\n{stalled}");
        }
        self.counts.library_stalls += 1;
    }
}

#[test]
fn a_node_is_as_safe_and_as_available_as_the_plain_library() {
    check_seeds(false);
}

#[test]
fn the_plain_store_is_as_safe_and_as_available_as_a_synced_one() {
    check_seeds(true);
}

#[expect(clippy::print_stdout, reason = "names the seed that fails")]
fn check_seeds(is_plain: bool) {
    let first = setting("HARDLOG_SEED", 1);
    let count = setting("HARDLOG_ROUNDS", budget(10, 30));
    let mut counts = Counts::default();
    for seed in first..first + count {
        println!("seed {seed}");
        counts = Cluster::new(seed, is_plain, counts).run();
    }
    println!("{counts:?}");
    assert!(is_plain || counts.recoveries > count / 2, "{counts:?}");
    assert!(counts.reads > count && counts.shortages >= count / 10, "{counts:?}");
    assert!(counts.joint_memberships.min(counts.learner_memberships) >= count / 4, "{counts:?}");
    assert!(counts.failing_outages >= count / 4, "{counts:?}");
    assert!(counts.library_stalls <= count / 4, "{counts:?}");
}
