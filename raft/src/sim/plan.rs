//! The plan of a run, drawn from its seed: the cluster, limits, network, disks, clients and faults.
//! Each kind of fault is omitted from some runs, because combining all faults can mask bugs that a
//! single one would expose.

mod incidents;
mod whole_node;

use std::time::Duration;

use hardlog::{
    Options,
    fs::sim::{Model, Rng},
    internal::SyncPoint,
};

pub(super) use self::incidents::Incident;
use super::{
    Micros,
    client::Workload,
    cluster::{NumbersBug, PatientBug, Setting},
    network::{NetworkConditions, between, chance},
};
use crate::{
    config::{Config, Mutation, Policy},
    sessions::Limits,
    trace::Tracer,
};

/// Derives a separate random stream for the choices that concern repair.
const ROT: u64 = 0x726f_7474_656e_2121;

/// A deliberate misuse of the Raft core, which tests that the checks detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Misuse {
    /// Leaders serve reads without confirming their leadership.
    LocalReads,
    /// Clocks drift by more than lease reads allow for.
    Drift,
    /// Nodes accept peers whose disk was wiped or rolled back.
    Identity,
    /// Clients retry commands without session deduplication.
    Retries,
}

impl Misuse {
    /// All variants, with their command-line names.
    pub const ALL: [(&'static str, Self); 4] = [
        ("local-reads", Self::LocalReads),
        ("drift", Self::Drift),
        ("identity", Self::Identity),
        ("retries", Self::Retries),
    ];
}

/// The mix of membership changes that the operator makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Churn {
    /// All kinds of change.
    Any,
    /// Remove one of four voters, or add a fourth.
    AroundFour,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// One node is isolated, or the cluster is split in two.
    Partition,
    /// One link is cut in one or both directions, or all of a node's links in one direction.
    Link,
    /// One link delays its messages for a while.
    Clog,
    /// All links are restored.
    Heal,
    /// One node loses power.
    Power,
    /// A process is killed.
    Kill,
    /// The leader crashes, is paused or can no longer send.
    Leader,
    /// Several or all nodes crash at once.
    Many,
    /// The power fails during one of the next file system calls.
    Cut,
    /// A process is paused for a while.
    Pause,
    /// A disk becomes slow, or stalls its syncs for a while.
    Slow,
    /// A file system call fails.
    Fail,
    /// A disk is full.
    Full,
    /// A log loses its tail, and the node detects the loss.
    LostEnd,
    /// Corruption leaves a gap in a log, so that even the ids of the lost entries are unknown.
    Gap,
    /// A disk loses, corrupts or misdirects data.
    Damage,
    /// Payloads are corrupted on one or all nodes, but each entry keeps an intact copy.
    Rot,
    /// Slow, failing and full disks return to normal.
    Mend,
    /// All nodes take a snapshot, whether or not one is due.
    Snapshots,
    /// A disk is replaced by an empty one.
    Wipe,
    /// A disk is copied, and later rolled back to that copy.
    RollBack,
    /// A copy of a disk is started elsewhere by mistake.
    Beside,
    /// The operator changes the membership.
    Members,
    /// The operator transfers leadership.
    Transfer,
    /// A power cut destroys synced entries, and leaves only `maybe_lost` as evidence.
    TornTail,
    /// One thread of a process stalls, for a few ticks or for seconds, while the others continue.
    Stall,
    /// A node stays down for so long that it may miss several membership changes.
    Absence,
    /// The operator truncates a log or accepts a loss in it, and starts the node with `abstain`.
    Offline,
    /// All snapshots of a node are corrupted.
    SnapshotRot,
}

impl Kind {
    const ALL: [Self; 21] = [
        Self::Partition,
        Self::Link,
        Self::Clog,
        Self::Heal,
        Self::Power,
        Self::Kill,
        Self::Leader,
        Self::Many,
        Self::Cut,
        Self::Pause,
        Self::Slow,
        Self::Fail,
        Self::Full,
        Self::Damage,
        Self::Mend,
        Self::Snapshots,
        Self::Wipe,
        Self::RollBack,
        Self::Beside,
        Self::Members,
        Self::Transfer,
    ];
}

/// A deliberately planted bug, which tests that the simulator detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A bug in the Raft core.
    Core(Mutation),
    /// An omitted sync.
    Omitted(SyncPoint),
    /// A bug in the rollback counters.
    Numbers(NumbersBug),
    /// A lost tail is not persisted, so the next start does not know of it.
    LossForgotten,
    /// A bug in the repair of a log that has a gap.
    Patient(PatientBug),
    /// A node with `maybe_lost` votes like any other.
    MaybeLostIgnored,
    /// A leader retains no entries for a follower that is catching up.
    NoRetention,
}

impl Bug {
    /// All bugs, with their command-line names.
    pub const ALL: [(&'static str, Self); 23] = [
        ("ack-before-sync", Self::Omitted(SyncPoint::Batches)),
        ("self-vote-not-persisted", Self::Core(Mutation::SelfVoteNotSaved)),
        ("vote-reset-on-step-down", Self::Core(Mutation::VoteForgotten)),
        ("commit-over-unsorted-progress", Self::Core(Mutation::UnsortedQuorum)),
        ("commit-of-old-term-by-counting", Self::Core(Mutation::OldTermCounted)),
        ("change-before-own-commit", Self::Core(Mutation::ChangeBeforeOwnCommit)),
        ("truncation-on-stale-append", Self::Core(Mutation::StaleTruncates)),
        ("next-taken-for-match", Self::Core(Mutation::NextTakenForMatch)),
        ("mark-before-snapshot-file", Self::Omitted(SyncPoint::Snapshot)),
        ("directory-sync-left-out", Self::Omitted(SyncPoint::SuccessorName)),
        ("number-told-before-durable", Self::Numbers(NumbersBug::ToldEarly)),
        ("numbers-raised-for-absent-peers", Self::Numbers(NumbersBug::RaisedForAll)),
        ("refill-by-index", Self::Core(Mutation::RefilledByIndex)),
        ("hole-acknowledged", Self::Core(Mutation::HoleAcknowledged)),
        ("vote-after-lost-end", Self::Core(Mutation::VoteAfterLoss)),
        ("lost-end-forgotten", Self::LossForgotten),
        ("stretch-without-anchor", Self::Patient(PatientBug::AnyStretch)),
        ("cut-by-uncommitted-entry", Self::Patient(PatientBug::UncommittedCut)),
        ("slots-believed-after-mend", Self::Patient(PatientBug::SlotsBelieved)),
        ("maybe-lost-ignored", Self::MaybeLostIgnored),
        ("maybe-lost-cleared-at-commit", Self::Core(Mutation::LossClearedAtCommit)),
        ("no-retention-for-catch-up", Self::NoRetention),
        ("no-admission-control", Self::Core(Mutation::NoAdmissionControl)),
    ];
}

impl Bug {
    /// Returns whether the bug can appear only in runs with repair from peers.
    fn needs_repair(self) -> bool {
        matches!(self, Self::Core(Mutation::RefilledByIndex | Mutation::HoleAcknowledged))
            || self.needs_lost_tail()
            || matches!(self, Self::Patient(_))
    }

    /// Returns whether the bug can appear only after a lost tail.
    fn needs_lost_tail(self) -> bool {
        matches!(self, Self::Core(Mutation::VoteAfterLoss) | Self::LossForgotten)
    }
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) setting: Setting,
    pub(super) habits: Workload,
    /// The possible faults. Each is repeated in proportion to its probability.
    pub(super) kinds: Vec<Kind>,
    /// The minimum and maximum time between two faults.
    pub(super) gap: (Micros, Micros),
    /// The duration of the fault phase.
    pub(super) length: Micros,
    /// The mix of membership changes.
    pub(super) churn: Churn,
    /// The limits of the session table, if clients use sessions to deduplicate retries.
    pub(super) sessions: Option<Limits>,
    /// Whether only a majority of the nodes keeps running after the fault phase.
    pub(super) core_only: bool,
    /// A scripted incident that replaces the random faults.
    pub(super) incident: Option<Incident>,
    /// If the state machines are on disk, the number of changes after which they sync.
    pub(super) machine_sync_every: Option<u64>,
}

impl Plan {
    pub(super) fn draw(rng: &mut Rng, bug: Option<Bug>) -> Self {
        let mut kinds = Vec::new();
        for kind in Kind::ALL {
            let weight = if chance(rng, 500) { 0 } else { 1 + rng.below(4) };
            kinds.extend(std::iter::repeat_n(kind, weight));
        }
        // Use a separate generator, so that these draws do not change the rest of a seed's plan.
        let mut own = Rng::new(rng.clone().next_u64() ^ ROT);
        let heals = bug.is_some_and(Bug::needs_repair) || chance(&mut own, 700);
        let fast = chance(rng, 500);
        let plan = Self {
            setting: Setting { heals, ..setting(rng, bug) },
            habits: draw_workload(rng),
            kinds,
            gap: if fast { (5_000, 300_000) } else { (100_000, 1_500_000) },
            length: between(rng, 3_000_000, 8_000_000),
            churn: Churn::Any,
            sessions: chance(rng, 500).then(|| limits(rng)),
            core_only: chance(rng, 300),
            incident: None,
            machine_sync_every: None,
        };
        let plan = match rng.below(100) {
            0..10 => plan.figure_8(rng),
            10..20 => plan.two_changes(rng),
            20..35 => plan.frequent_membership_changes(),
            35..55 => plan.lease(rng),
            _ => plan,
        };
        let mut plan = plan;
        if let Some(Bug::Numbers(bug)) = bug {
            plan = plan.rollbacks(bug);
        } else if heals && (bug.is_some_and(Bug::needs_lost_tail) || chance(&mut own, 50)) {
            plan = plan.losses(&mut own);
        } else if matches!(bug, Some(Bug::Patient(_)))
            || heals && bug.is_none() && chance(&mut own, 50)
        {
            plan = plan.gaps(&mut own);
        } else if heals {
            let (rot, loss, gap) = match bug {
                Some(bug) if bug.needs_repair() => (8, 0, 0),
                Some(_) => (own.below(5), own.below(4), 0),
                None => (own.below(5), own.below(4), own.below(4)),
            };
            plan.kinds.extend(std::iter::repeat_n(Kind::Rot, rot));
            plan.kinds.extend(std::iter::repeat_n(Kind::LostEnd, loss));
            plan.kinds.extend(std::iter::repeat_n(Kind::Gap, gap));
        }
        Self { habits: Workload { sessions: plan.sessions.is_some(), ..plan.habits }, ..plan }
    }

    /// Sets up Figure 8 of the Raft paper, which other plans rarely produce: leaders repeatedly
    /// fail with entries that few nodes have, and few new commands arrive in between.
    fn figure_8(mut self, rng: &mut Rng) -> Self {
        let config = &mut self.setting.config;
        (config.pre_vote, config.check_quorum, config.leader_no_op) = (false, false, false);
        self.setting.size = if chance(rng, 500) { 3 } else { 5 };
        self.setting.snapshot_every_bytes = 1 << 30;
        self.setting.restart_after = (10_000, 400_000);
        self.setting.weather.loss = between(rng, 0, 400);
        self.habits.clients = 1 + rng.next_u64() % 2;
        self.habits.pause = (30_000, 300_000);
        self.habits.reads = 0;
        self.sessions = None;
        self.kinds = vec![Kind::Leader, Kind::Leader, Kind::Leader, Kind::Heal];
        self.gap = (50_000, 700_000);
        self.length = 15_000_000;
        self
    }

    /// Targets lost tails. If a follower loses an acknowledged entry and the leader that committed
    /// it fails, the third node must not be elected.
    fn losses(mut self, rng: &mut Rng) -> Self {
        self.setting.size = if chance(rng, 800) { 3 } else { 5 };
        self.setting.restart_after = (10_000, 600_000);
        self.habits.clients = 1 + rng.next_u64() % 3;
        self.churn = Churn::Any;
        self.kinds = vec![Kind::LostEnd, Kind::LostEnd, Kind::Leader, Kind::Leader, Kind::Leader];
        self.kinds.extend([Kind::Partition, Kind::Link, Kind::Link, Kind::Heal, Kind::Kill]);
        self.gap = (20_000, 400_000);
        self.length = 12_000_000;
        self
    }

    /// Targets the rollback counters: power cuts while one is being raised, or rolled-back nodes
    /// that restart while they reach only some peers.
    fn rollbacks(mut self, bug: NumbersBug) -> Self {
        self.setting.size = 3;
        self.setting.restart_after = (10_000, 100_000);
        if bug == NumbersBug::ToldEarly {
            self.setting.numbers_every = 1;
            self.setting.sync_time = (10_000, 30_000);
            self.kinds = vec![Kind::Power];
        } else {
            self.setting.numbers_every = 500;
            self.kinds = vec![Kind::RollBack; 6];
            self.kinds.extend([Kind::Kill, Kind::Kill, Kind::Leader, Kind::Transfer, Kind::Heal]);
        }
        self.gap = (50_000, 400_000);
        self.length = 10_000_000;
        self
    }

    /// Targets gaps that are repaired while deposed leaders hold uncommitted entries and are cut
    /// off from the new leader.
    fn gaps(mut self, rng: &mut Rng) -> Self {
        self.setting.size = if chance(rng, 800) { 3 } else { 5 };
        self.setting.restart_after = (10_000, 400_000);
        self.habits.clients = 3 + rng.next_u64() % 4;
        self.churn = Churn::Any;
        self.kinds = vec![Kind::Gap; 6];
        self.kinds.extend([Kind::Leader, Kind::Leader, Kind::Leader, Kind::Partition]);
        self.kinds.extend([Kind::Link, Kind::Link, Kind::Link, Kind::Heal, Kind::Members]);
        self.gap = (20_000, 400_000);
        self.length = 12_000_000;
        self
    }

    /// Sets up the single-server membership bug that was published in 2015: two consecutive leaders
    /// of an even-sized cluster each remove a different node, and few nodes learn of either change.
    fn two_changes(mut self, rng: &mut Rng) -> Self {
        let config = &mut self.setting.config;
        (config.check_quorum, config.pre_vote) = (false, false);
        config.leader_no_op = chance(rng, 200);
        self.setting.size = 4;
        self.setting.snapshot_every_bytes = 1 << 30;
        self.setting.restart_after = (10_000, 300_000);
        if chance(rng, 800) {
            (self.setting.weather.loss, self.setting.weather.reply_loss) = (0, 0);
        }
        self.habits.clients = 1;
        self.habits.pause = (500_000, 2_000_000);
        self.habits.reads = 0;
        self.churn = Churn::AroundFour;
        self.kinds = vec![Kind::Leader, Kind::Partition, Kind::Partition];
        self.kinds.extend([Kind::Link, Kind::Link, Kind::Heal, Kind::Heal]);
        self.kinds.extend([Kind::Members; 4]);
        self.gap = (50_000, 600_000);
        self.length = 12_000_000;
        self
    }

    /// Adds frequent membership changes.
    fn frequent_membership_changes(mut self) -> Self {
        self.kinds.extend([Kind::Members; 8]);
        self.kinds.push(Kind::Transfer);
        self.length = 10_000_000;
        self
    }

    /// Adds a deliberate misuse, and the conditions under which it becomes visible.
    pub(super) fn add_misuse(&mut self, wrong: Misuse) {
        match wrong {
            Misuse::LocalReads => {
                self.habits.local_reads = true;
                self.habits.reads = 50;
            }
            Misuse::Drift => self.break_lease(),
            Misuse::Identity => {
                self.setting.identity_checks = false;
                self.kinds.extend([Kind::Wipe, Kind::Wipe, Kind::RollBack, Kind::Leader]);
            }
            Misuse::Retries => {
                self.sessions = Some(Limits::default());
                self.habits.sessions = true;
                self.habits.plain_retries = true;
            }
        }
    }

    /// Enables lease reads, with as much clock drift as the lease tolerates.
    fn lease(mut self, rng: &mut Rng) -> Self {
        let (percent, rates) =
            [(10, (960, 1040)), (20, (900, 1100)), (40, (800, 1250))][rng.below(3)];
        self.setting.config.check_quorum = true;
        self.setting.config.lease_drift_percent = Some(percent);
        self.setting.rates = rates;
        self.habits.reads = 60;
        self
    }

    /// Enables lease reads, with far more clock drift than the lease tolerates.
    fn break_lease(&mut self) {
        let config = &mut self.setting.config;
        (config.check_quorum, config.lease_drift_percent) = (true, Some(10));
        self.setting.rates = (600, 2000);
        // On a clock at half speed, the default grace period would outlast the run.
        self.setting.policy.maybe_lost_grace = Some(Duration::from_secs(1));
        (self.habits.clients, self.habits.reads) = (8, 60);
        self.habits.patience = 60_000;
        self.setting.config.pre_vote = false;
        self.setting.weather = NetworkConditions::reliable();
        self.setting.size = 3;
        (self.setting.sync_time, self.setting.lag) = ((100, 1_000), 0);
        self.habits.pause = (1_000, 8_000);
        self.setting.config.leader_no_op = true;
        // Without transfers, the node with the fastest clock would win most elections.
        self.kinds = vec![Kind::Transfer, Kind::Partition, Kind::Heal];
        self.gap = (100_000, 600_000);
        self.length = 10_000_000;
    }
}

fn limits(rng: &mut Rng) -> Limits {
    Limits {
        sessions_max: [2, 8, 64][rng.below(3)],
        replies_max: 1 + rng.below(4),
        reply_bytes_max: 64,
    }
}

fn setting(rng: &mut Rng, bug: Option<Bug>) -> Setting {
    let size = [3, 3, 3, 3, 5, 5, 2, 4, 1][rng.below(9)];
    let mut options = Options::new()
        .reuse_files(2)
        .background(false)
        .segment_size(if chance(rng, 700) { 32 << 10 } else { 128 << 10 })
        .snapshot_chunk(4096);
    let mut config = config(rng);
    match bug {
        Some(Bug::Core(mutation)) => config.mutation = Some(mutation),
        Some(Bug::Omitted(point)) => options = options.omit_sync(point),
        Some(_) | None => {}
    }
    let slow = chance(rng, 300);
    Setting {
        size,
        config,
        policy: Policy::default(),
        options,
        snapshot_every_bytes: [300, 2000, 20_000, 1 << 30][rng.below(4)],
        keep_behind: [0, 1, 5, 50][rng.below(4)],
        snapshots_kept: None,
        rates: if chance(rng, 500) { (1000, 1000) } else { (800, 1250) },
        identity_checks: true,
        heals: false,
        forgets_losses: bug == Some(Bug::LossForgotten),
        patient_bug: match bug {
            Some(Bug::Patient(bug)) => Some(bug),
            _ => None,
        },
        numbers_every: [1, 10, 50, 500][rng.below(4)],
        numbers_bug: match bug {
            Some(Bug::Numbers(bug)) => Some(bug),
            _ => None,
        },
        weather: draw_network_conditions(rng),
        sync_time: if slow { (1_000, 30_000) } else { (100, 3_000) },
        lag: [0, 0, 500, 5_000][rng.below(4)],
        model: if chance(rng, 600) { Model::Strict } else { Model::Journal },
        restart_after: if chance(rng, 500) { (10_000, 200_000) } else { (100_000, 3_000_000) },
        count_bytes: false,
        text: false,
        tracer: Tracer::off_in_virtual_time(),
    }
}

fn config(rng: &mut Rng) -> Config {
    let profile = if chance(rng, 700) { Config::production() } else { Config::classic() };
    let mut config = Config {
        tick: Duration::from_millis(20),
        snapshot_chunk_bytes: [24, 64, 4096][rng.below(3)],
        // These limits plus one command must fit in a batch, which is half of a small segment.
        unsaved_bytes_max: 6000,
        append_bytes_max: 4000,
        ..profile
    };
    if chance(rng, 300) {
        config.pre_vote = !config.pre_vote;
    }
    if chance(rng, 300) {
        config.check_quorum = !config.check_quorum;
    }
    if chance(rng, 500) {
        config.append_bytes_max = between(rng, 30, 1000);
        config.inflight_max = 1 + rng.below(4);
        config.inflight_bytes_max = between(rng, 100, 4000);
        config.unsaved_bytes_max = between(rng, 200, 4000);
        config.uncommitted_bytes_max = between(rng, 400, 10_000);
    }
    config
}

fn draw_network_conditions(rng: &mut Rng) -> NetworkConditions {
    let mut rate = |max: u64| if chance(rng, 500) { 0 } else { rng.next_u64() % max };
    let (loss, reply_loss, doubled) = (rate(200), rate(200), rate(100));
    let (late, reply_late) = (rate(300), rate(100));
    let delay = [(50, 500), (500, 5_000), (1_000, 30_000)][rng.below(3)];
    NetworkConditions { delay, loss, reply_loss, doubled, late, reply_late }
}

fn draw_workload(rng: &mut Rng) -> Workload {
    Workload {
        clients: 1 + rng.next_u64() % 5,
        keys: 1 + rng.next_u64() % 4,
        pause: [(1_000, 20_000), (5_000, 80_000)][rng.below(2)],
        reads: [0, 30, 60][rng.below(3)],
        padding: [0, 50, 600][rng.below(3)],
        fillers: 0,
        patience: 1_500_000,
        sessions: false,
        plain_retries: false,
        local_reads: false,
    }
}
