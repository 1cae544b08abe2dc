//! Executes one run. It draws a plan, runs clients against the cluster while injecting faults, then
//! stops the faults and checks that the cluster converges.

mod convergence;
mod elections;
mod forks;
mod incidents;
mod leaders;
mod mistakes;
mod overload;
mod stalls;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use hardlog::fs::{
    Dir,
    sim::{Rng, SimFs},
};

pub use super::plan::Misuse;
use super::{
    Micros,
    client::{Clients, History},
    cluster::SimCluster,
    disk_machine::{DiskMachine, MachineFile},
    lock,
    network::{between, chance},
    operator::Operator,
    plan::{Bug, Kind, Plan},
    register_machine::{AppliedHistory, RegisterMachine, Registers, RegistersByNode},
    watch::Violation,
};
use crate::{
    message::NodeId,
    sessions::Sessions,
    state_machine::StateMachine,
    trace::{Header, Recording, Tracer},
};

/// The options of a run.
#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// A bug to plant.
    pub bug: Option<Bug>,
    /// Whether to keep the text trace.
    pub text: bool,
    /// Whether to keep the structured trace.
    pub events: bool,
    /// Whether to capture each node's files at the end of the fault phase.
    pub disks: bool,
    /// A deliberate misuse to add.
    pub wrong: Option<Misuse>,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The first rule violation, if any.
    pub breach: Option<Violation>,
    /// The digest of the trace.
    pub trace: u64,
    /// The operations that clients observed.
    pub history: History,
    /// Statistics that show what the run exercised.
    pub tally: Tally,
    /// The text trace, if requested.
    pub lines: Vec<String>,
    /// The structured trace (see [`crate::trace`]), if requested.
    pub events: Vec<u8>,
    /// Each node's files after a violation or, if requested, at the end of the fault phase.
    pub disks: Disks,
}

/// Each node's files, as paths relative to its directory and contents.
pub type Disks = BTreeMap<NodeId, Vec<(String, Vec<u8>)>>;

/// Checks the disks that only ordinary use has touched at the end of a run, and panics if one is
/// wrong. Their nodes are still running.
pub type FinalCheck = fn(&[&SimFs]);

/// Statistics of one or more runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Entries that were committed.
    pub committed: u64,
    /// Acknowledged client writes.
    pub writes: u64,
    /// Reads that were answered.
    pub reads: u64,
    /// Terms that had a leader.
    pub terms: u64,
    /// Processes that were started.
    pub starts: u64,
    /// Faults that were drawn, including those that could not be applied.
    pub faults: u64,
    /// Entries whose payload was corrupted.
    pub rotten: u64,
    /// Logs that lost their tail.
    pub lost_ends: u64,
    /// Power cuts that destroyed synced entries.
    pub torn_tails: u64,
    /// Scripted incidents.
    pub incidents: u64,
    /// Logs that had a gap.
    pub torn: u64,
    /// Nodes that were shut down permanently.
    pub retired: u64,
    /// Nodes that have a snapshot at the end.
    pub snapshots: u64,
    /// Membership changes that a leader accepted.
    pub changes: u64,
    /// Leadership transfers that were started.
    pub transfers: u64,
    /// Disks that were wiped or rolled back.
    pub wiped: u64,
    /// Session commands that were retried or duplicated.
    pub again: u64,
    /// Runs that used lease reads.
    pub leases: u64,
    /// Virtual time, in milliseconds.
    pub millis: u64,
}

impl Tally {
    /// Adds `other` to these totals.
    pub fn add(&mut self, other: &Self) {
        self.committed += other.committed;
        self.writes += other.writes;
        self.reads += other.reads;
        self.terms += other.terms;
        self.starts += other.starts;
        self.faults += other.faults;
        self.rotten += other.rotten;
        self.lost_ends += other.lost_ends;
        self.torn += other.torn;
        self.torn_tails += other.torn_tails;
        self.incidents += other.incidents;
        self.retired += other.retired;
        self.snapshots += other.snapshots;
        self.changes += other.changes;
        self.transfers += other.transfers;
        self.wiped += other.wiped;
        self.again += other.again;
        self.leases += other.leases;
        self.millis += other.millis;
    }
}

struct Run {
    cluster: SimCluster,
    plan: Plan,
    clients: Clients,
    operator: Operator,
    node_registers: RegistersByNode,
    applied_history: Arc<Mutex<AppliedHistory>>,
    tally: Tally,
    disks: Disks,
}

/// Runs the simulation for one seed.
#[must_use]
pub fn run(seed: u64, options: &RunOptions) -> Outcome {
    run_into(seed, options, None, &mut None)
}

/// Like [`run`], but stores the trace in `recording` so that it survives a panic.
pub(super) fn run_into(
    seed: u64,
    options: &RunOptions,
    final_check: Option<FinalCheck>,
    recording: &mut Option<Recording>,
) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, options.bug);
    if options.wrong.is_none() {
        let mut rng = Rng::new(!seed);
        plan.add_incidents(&mut rng, options.bug);
        if options.bug.is_none() && plan.incident.is_none() {
            plan.add_whole_node_faults(&mut rng);
        }
        if options.bug.is_none() && chance(&mut rng, 300) {
            plan.machine_sync_every = Some([1, 1, 7, u64::MAX][rng.below(4)]);
        }
    }
    if options.events {
        let nodes = (1..=plan.setting.size).collect();
        let (tracer, kept) = Tracer::to_memory(&Header::of_run("sim", seed, nodes));
        plan.setting.tracer = tracer;
        *recording = Some(kept);
    }
    plan.setting.text = options.text;
    if let Some(wrong) = options.wrong {
        plan.add_misuse(wrong);
    }
    let mut play = Run::new(plan, seed, rng.next_u64());
    match play.plan.incident {
        Some(incident) => {
            let check = play.run_incident(incident);
            play.cluster.record_check(check);
        }
        None => play.run_faults(),
    }
    if options.disks {
        play.disks = files(&play.cluster);
    }
    if play.cluster.violation.is_none() && !play.cluster.is_forked {
        play.converge();
    }
    if let Some(check) = final_check {
        check(&play.undamaged_disks());
    }
    let outcome = play.outcome(seed);
    Outcome { events: recording.as_ref().map(Recording::bytes).unwrap_or_default(), ..outcome }
}

impl Run {
    fn new(plan: Plan, seed: u64, cluster_seed: u64) -> Self {
        let (node_registers, applied_history) =
            (RegistersByNode::default(), Arc::<Mutex<AppliedHistory>>::default());
        let (by_node, shared) = (Arc::clone(&node_registers), Arc::clone(&applied_history));
        let (sessions, sync_every) = (plan.sessions, plan.machine_sync_every);
        let mut files = BTreeMap::<NodeId, MachineFile>::new();
        let state_machine_factory = Box::new(move |id| -> Box<dyn StateMachine> {
            let registers = Arc::<Mutex<Registers>>::default();
            lock(&by_node).insert(id, Arc::clone(&registers));
            let applied_history = Arc::clone(&shared);
            let register_machine = RegisterMachine { registers, applied_history };
            let machine: Box<dyn StateMachine> = match sync_every {
                Some(every) => {
                    let file = Arc::clone(files.entry(id).or_default());
                    Box::new(DiskMachine::open(register_machine, file, every))
                }
                None => Box::new(register_machine),
            };
            match sessions {
                Some(limits) => Box::new(Sessions::new(machine, limits)),
                None => machine,
            }
        });
        let mut cluster =
            SimCluster::new(plan.setting.clone(), cluster_seed, state_machine_factory);
        cluster.trace.note(0, &[seed], || format!("seed {seed}: {plan:?}"));
        let clients = Clients::new(plan.habits.clone());
        let operator = Operator::new(plan.churn);
        let (tally, disks) = (Tally::default(), Disks::new());
        Self { cluster, plan, clients, operator, node_registers, applied_history, tally, disks }
    }

    /// Runs the clients and injects random faults for the planned duration.
    fn run_faults(&mut self) {
        let end = self.plan.length;
        let mut next_fault = self.gap();
        while self.cluster.violation.is_none() {
            let next = self.clients.next_at().min(self.operator.next_at).min(next_fault).min(end);
            self.cluster.run_until(next);
            self.compare();
            if next >= end {
                break;
            }
            if next >= next_fault {
                if !self.plan.kinds.is_empty() {
                    let kind = self.plan.kinds[self.cluster.rng.below(self.plan.kinds.len())];
                    match kind {
                        Kind::Members | Kind::Transfer => {
                            self.operator.add_intent(kind, &mut self.cluster);
                        }
                        other => self.cluster.inject_fault(other),
                    }
                    self.tally.faults += 1;
                }
                next_fault = next + self.gap();
            }
            self.operator.act(&mut self.cluster);
            self.clients.act(&mut self.cluster, &self.node_registers);
        }
    }

    fn gap(&mut self) -> Micros {
        let (min, max) = self.plan.gap;
        between(&mut self.cluster.rng, min, max)
    }

    fn compare(&mut self) {
        if let Some(violation) = lock(&self.applied_history).violation.take() {
            self.cluster.record_check(Err(violation));
        }
    }

    /// Returns the disks of the running nodes, unless data was damaged or the cluster was forked.
    fn undamaged_disks(&self) -> Vec<&SimFs> {
        let SimCluster { hosts, rotten, lost_ends, torn, torn_tails, checks, .. } = &self.cluster;
        let has_damage =
            rotten + lost_ends + torn + torn_tails > 0 || checks.has_corrupted_snapshots();
        if has_damage || self.cluster.is_forked || self.cluster.violation.is_some() {
            return Vec::new();
        }
        let running = hosts.values().filter(|host| host.process.is_some());
        running.filter(|host| !host.damaged && !host.lost_state).map(|host| &host.disk).collect()
    }

    fn outcome(mut self, seed: u64) -> Outcome {
        let hosts = &self.cluster.hosts;
        let marked = |host: &&super::cluster::Host| {
            host.process.as_ref().is_some_and(|process| process.log().snapshot_mark().is_some())
        };
        let tally = Tally {
            committed: self.cluster.checks.committed(),
            writes: self.clients.acked.len() as u64,
            reads: self.clients.reads_done,
            terms: self.cluster.checks.terms_led() as u64,
            starts: self.cluster.starts,
            rotten: self.cluster.rotten,
            lost_ends: self.cluster.lost_ends,
            torn: self.cluster.torn,
            torn_tails: self.cluster.torn_tails,
            retired: hosts.values().filter(|host| host.retired).count() as u64,
            snapshots: hosts.values().filter(marked).count() as u64,
            changes: self.operator.changes,
            transfers: self.operator.transfers,
            wiped: hosts.values().filter(|host| host.lost_state).count() as u64,
            again: self.clients.retries,
            leases: u64::from(self.plan.setting.config.lease_drift_percent.is_some()),
            millis: self.cluster.now() / 1000,
            ..self.tally
        };
        let violation = self.cluster.violation.clone();
        let disks = if violation.is_some() { files(&self.cluster) } else { self.disks };
        Outcome {
            seed,
            breach: violation,
            trace: self.cluster.trace.digest(),
            history: std::mem::take(&mut self.clients.history),
            tally,
            lines: self.cluster.trace.take_lines(),
            events: Vec::new(),
            disks,
        }
    }
}

/// Returns the files on all disks, including unsynced writes.
pub(super) fn files(cluster: &SimCluster) -> Disks {
    let of = |host: &super::cluster::Host| {
        let mut files = files_of(&host.disk, "");
        // Put the staging log where a real node keeps it.
        files.extend(host.staging_disk().iter().flat_map(|disk| files_of(disk, "healing/")));
        files
    };
    cluster.hosts.iter().map(|(id, host)| (*id, of(host))).collect()
}

fn files_of(disk: &SimFs, within: &str) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    for dir in Dir::ALL {
        for name in disk.names(dir) {
            let bytes = disk.read_file(dir, &name).unwrap_or_default();
            let path = match dir.name() {
                "" => format!("{within}{name}"),
                dir => format!("{within}{dir}/{name}"),
            };
            files.push((path, bytes));
        }
    }
    files
}
