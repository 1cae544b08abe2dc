//! Executes one run. It draws a plan, runs clients against the cluster while injecting faults, then
//! stops the faults and checks that the cluster converges.

mod situations;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, atomic::Ordering},
};

use hardlog::fs::{
    Dir,
    sim::{Rng, SimFs},
};

use super::{
    Micros,
    book::{self, Book, LAST_VALUE, Library, Page},
    client::{Clients, History},
    lock,
    network::{Weather, between},
    operator::Operator,
    plan::{Bug, Kind, Plan},
    stage::Stage,
    watch::{Breach, breach},
};
use crate::{
    core::RoleName,
    message::NodeId,
    sessions::{Request, Sessions},
    trace::{Header, Recording, Tracer},
};

/// The time within which the cluster must converge after faults have stopped.
const PEACE: Micros = 60_000_000;

/// The options of a run.
#[derive(Clone, Debug, Default)]
pub struct Ask {
    /// A bug to plant.
    pub bug: Option<Bug>,
    /// Whether to keep the text trace.
    pub text: bool,
    /// Whether to keep the structured trace.
    pub events: bool,
    /// Whether to capture each node's files at the end of the fault phase.
    pub disks: bool,
    /// A deliberate misuse to add.
    pub wrong: Option<Wrong>,
}

/// A deliberate misuse of the Raft core, which tests that the checks detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wrong {
    /// Leaders serve reads without confirming their leadership.
    LocalReads,
    /// Clocks drift by more than lease reads allow for.
    Drift,
    /// Nodes accept peers whose disk was wiped or rolled back.
    Identity,
    /// Clients retry commands without session deduplication.
    Retries,
}

impl Wrong {
    /// All variants, with their command-line names.
    pub const ALL: [(&'static str, Self); 4] = [
        ("local-reads", Self::LocalReads),
        ("drift", Self::Drift),
        ("identity", Self::Identity),
        ("retries", Self::Retries),
    ];
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The first rule violation, if any.
    pub breach: Option<Breach>,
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
    pub situations: u64,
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
        self.situations += other.situations;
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

type Pages = Arc<Mutex<BTreeMap<NodeId, Arc<Mutex<Page>>>>>;

struct Play {
    stage: Stage,
    plan: Plan,
    clients: Clients,
    operator: Operator,
    pages: Pages,
    library: Arc<Mutex<Library>>,
    tally: Tally,
    disks: Disks,
}

/// Runs the simulation for one seed.
#[must_use]
pub fn run(seed: u64, ask: &Ask) -> Outcome {
    run_into(seed, ask, &mut None)
}

/// Like [`run`], but stores the trace in `recording` so that it survives a panic.
pub(super) fn run_into(seed: u64, ask: &Ask, recording: &mut Option<Recording>) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, ask.bug);
    if ask.wrong.is_none() {
        plan.add_incidents(&mut Rng::new(!seed), ask.bug);
    }
    if ask.events {
        let nodes = (1..=plan.setting.size).collect();
        let (tracer, kept) = Tracer::to_memory(&Header::of_run("sim", seed, nodes));
        plan.setting.tracer = tracer;
        *recording = Some(kept);
    }
    plan.setting.text = ask.text;
    if let Some(wrong) = ask.wrong {
        plan.go_wrong(wrong);
    }
    let mut play = Play::new(plan, seed, rng.next_u64());
    match play.plan.situation {
        Some(situation) => {
            let check = play.enact(situation);
            play.stage.judge(check);
        }
        None => play.chaos(),
    }
    if ask.disks {
        play.disks = files(&play.stage);
    }
    if play.stage.breach.is_none() {
        play.peace();
    }
    let outcome = play.outcome(seed);
    Outcome { events: recording.as_ref().map(Recording::bytes).unwrap_or_default(), ..outcome }
}

impl Play {
    fn new(plan: Plan, seed: u64, stage_seed: u64) -> Self {
        let (pages, library) = (Pages::default(), Arc::<Mutex<Library>>::default());
        let (shelf, shared) = (Arc::clone(&pages), Arc::clone(&library));
        let sessions = plan.sessions;
        let make = Box::new(move |id| -> Box<dyn crate::StateMachine> {
            let page = Arc::<Mutex<Page>>::default();
            lock(&shelf).insert(id, Arc::clone(&page));
            let library = Arc::clone(&shared);
            let book = Book { page, library };
            match sessions {
                Some(limits) => Box::new(Sessions::new(book, limits)),
                None => Box::new(book),
            }
        });
        let mut stage = Stage::new(plan.setting.clone(), stage_seed, make);
        stage.trace.note(0, &[seed], || format!("seed {seed}: {plan:?}"));
        let clients = Clients::new(plan.habits.clone());
        let operator = Operator::new(plan.churn);
        let (tally, disks) = (Tally::default(), Disks::new());
        Self { stage, plan, clients, operator, pages, library, tally, disks }
    }

    /// Runs the clients and injects random faults for the planned duration.
    fn chaos(&mut self) {
        let end = self.plan.length;
        let mut next_fault = self.gap();
        while self.stage.breach.is_none() {
            let next = self.clients.next_at().min(self.operator.next_at).min(next_fault).min(end);
            self.stage.run_until(next);
            self.compare();
            if next >= end {
                break;
            }
            if next >= next_fault {
                if !self.plan.kinds.is_empty() {
                    let kind = self.plan.kinds[self.stage.rng.below(self.plan.kinds.len())];
                    match kind {
                        Kind::Members | Kind::Transfer => {
                            self.operator.wish(kind, &mut self.stage);
                        }
                        other => self.stage.befall(other),
                    }
                    self.tally.faults += 1;
                }
                next_fault = next + self.gap();
            }
            self.operator.act(&mut self.stage);
            let pages = lock(&self.pages).clone();
            self.clients.act(&mut self.stage, &pages);
        }
    }

    fn gap(&mut self) -> Micros {
        between(&mut self.stage.rng, self.plan.gap)
    }

    fn compare(&mut self) {
        if let Some(breach) = lock(&self.library).breach.take() {
            self.stage.judge(Err(breach));
        }
    }

    /// Stops the faults. The remaining nodes must then converge, and serve a write and a read.
    fn peace(&mut self) {
        if self.plan.core_only {
            self.keep_a_majority();
        }
        self.stage.end_of_faults(Weather::fine());
        let end = self.stage.now() + PEACE;
        let done = Arc::<std::sync::atomic::AtomicU64>::default();
        let mut asked = Micros::MAX;
        while self.stage.breach.is_none() {
            let next = self.stage.now() + 100_000;
            self.stage.run_until(next);
            self.compare();
            self.stage.settle_debts();
            self.handle_absent_nodes();
            self.stage.retire_the_noticed();
            let tidy = self.plan.core_only || self.operator.tidy(&mut self.stage);
            if tidy && done.load(Ordering::Relaxed) >= 2 && self.agreed() {
                break;
            }
            if next > end {
                let seen = self.describe();
                self.stage.judge(breach(19, seen));
            }
            // Retry periodically, because the leader may have changed.
            if asked == Micros::MAX || next - asked > 3_000_000 {
                asked = next;
                self.ask(&done);
            }
        }
        self.clients.finish();
        self.all_is_there();
        self.all_is_whole();
    }

    /// Turns off removed nodes, and ends an unlimited grace period if a node may never report. After
    /// torn tails the cluster must recover without that, because it would void the guarantee.
    fn handle_absent_nodes(&mut self) {
        let tears = self.plan.kinds.contains(&Kind::TornTail);
        let flagged = |seat: &super::stage::Seat| {
            seat.machine.as_ref().map_or(!seat.retired, |node| node.core().maybe_lost().is_some())
        };
        let members = self.stage.checks.rolls.members_in_force();
        if !tears || !members.iter().filter_map(|id| self.stage.seats.get(id)).any(flagged) {
            self.stage.turn_off_strangers();
        }
        let ids = self.stage.ids();
        let all_report =
            ids.iter().all(|id| self.stage.is_sound(*id) && !self.stage.seats[id].is_legacy);
        let unlimited = self.plan.setting.policy.maybe_lost_grace.is_none();
        if unlimited && !tears && !all_report {
            ids.into_iter().for_each(|id| self.end_grace(id));
        }
    }

    /// Permanently stops random nodes, keeping a majority of each configuration in force.
    fn keep_a_majority(&mut self) {
        let mut ids = self.stage.ids();
        self.stage.rng.shuffle(&mut ids);
        for id in ids {
            if self.stage.can_spare(Some(id), None) || !self.stage.is_sound(id) {
                if let Some(seat) = self.stage.seats.get_mut(&id) {
                    seat.stays_down = true;
                }
                self.stage.end(id, super::watch::End::Kill);
            }
        }
    }

    /// Submits a write and then a read. `done` reaches 2 once both have succeeded.
    fn ask(&mut self, done: &Arc<std::sync::atomic::AtomicU64>) {
        let sessions = self.plan.sessions.is_some();
        let Some(leader) = self.stage.leader() else { return };
        let Some(machine) = self.stage.machine(leader) else { return };
        let (wrote, read) = (Arc::clone(done), Arc::clone(done));
        let last = book::encode(0, LAST_VALUE, 0);
        let last = if sessions { Request::Plain(last).encode() } else { last };
        machine.propose(&last, move |result| {
            if result.is_ok() {
                wrote.fetch_max(1, Ordering::Relaxed);
            }
        });
        machine.read(move |result| {
            if result.is_ok() && read.load(Ordering::Relaxed) >= 1 {
                read.fetch_max(2, Ordering::Relaxed);
            }
        });
        self.stage.round_soon(leader);
    }

    /// Returns whether there is one leader, no membership change is in progress, and all remaining
    /// members have identical logs and state machines.
    fn agreed(&self) -> bool {
        let Some(leader) = self.stage.leader() else { return false };
        let seats = &self.stage.seats;
        let Some(leading) = seats.get(&leader).and_then(|seat| seat.machine.as_ref()) else {
            return false;
        };
        let (core, applied) = (leading.core(), leading.applied());
        if core.configurations().len() > 1 || core.membership().is_joint() {
            return false;
        }
        let state = (core.last_id(), core.commit(), applied);
        if state.1 != state.0.index || state.2 != state.0.index {
            return false;
        }
        let service = leading.service();
        for (id, seat) in seats.iter().filter(|(id, _)| core.membership().contains(**id)) {
            match &seat.machine {
                Some(_) if seat.amnesiac => return false, // Not rejected yet.
                Some(machine) => {
                    let core = machine.core();
                    let same = (core.last_id(), core.commit(), machine.applied()) == state;
                    let leads = core.role() == RoleName::Leader;
                    // A leader that uses protocol version 3 cannot report its last index.
                    let answers = !self.stage.seats[&leader].is_old;
                    let bug = self.plan.setting.forgets_losses;
                    let forgetful = seat.forgetful && answers && !bug;
                    let status = machine.status();
                    let flagged = status.maybe_lost.is_some() && answers && !seat.is_old;
                    if flagged || status.catching_up {
                        return false;
                    }
                    if forgetful || !machine.log().lacks().is_empty() {
                        return false;
                    }
                    if !same || leads != (*id == leader) || machine.service() != service {
                        return false;
                    }
                }
                None if seat.retired || seat.stays_down => {}
                None => return false,
            }
        }
        true
    }

    fn describe(&self) -> String {
        let mut text = format!("no agreement {} s after faults stopped:", PEACE / 1_000_000);
        for (id, seat) in &self.stage.seats {
            text += &match &seat.machine {
                Some(machine) => {
                    let core = machine.core();
                    let first = machine.log().first_log_index();
                    format!(
                        "\n  node {id}{}: {:?} term {} log {first}..={:?} commit {} applied {} {:?} {:?} {:?}",
                        if seat.amnesiac { " (which lost its disk)" } else { "" },
                        core.role(),
                        core.term(),
                        core.last_id(),
                        core.commit(),
                        machine.applied(),
                        core.configurations(),
                        core.followers(),
                        (core.maybe_lost(), core.election_wait(), machine.status().catching_up),
                    )
                }
                None => format!("\n  node {id}: down, retired {}", seat.retired),
            };
        }
        text
    }

    /// Checks that every acknowledged write was applied at its index (rule 5).
    fn all_is_there(&mut self) {
        let library = Arc::clone(&self.library);
        let library = lock(&library);
        for (index, value) in &self.clients.acked {
            let applied = library.applied.get(index).map(|(value, _)| *value);
            if applied != Some(*value) {
                let what = format!("{value} was done at {index}, where {applied:?} stands");
                self.stage.judge(breach(5, what));
            }
        }
    }

    /// Checks that no member has faulty entries and that every log is unchanged on disk (rule 23).
    fn all_is_whole(&mut self) {
        if !self.plan.setting.heals || self.stage.breach.is_some() {
            return;
        }
        let leader = self.stage.leader().and_then(|id| self.stage.machine(id));
        let members = leader.map(|leader| leader.core().membership().clone()).unwrap_or_default();
        for id in self.stage.ids() {
            let seat = self.stage.seats.get(&id).filter(|seat| !seat.amnesiac);
            if let Some(machine) = seat.and_then(|seat| seat.machine.as_ref()) {
                let check = self.stage.checks.is_whole(id, machine, members.contains(id));
                self.stage.judge(check);
            }
        }
    }

    fn outcome(mut self, seed: u64) -> Outcome {
        let seats = &self.stage.seats;
        let marked = |seat: &&super::stage::Seat| {
            seat.machine.as_ref().is_some_and(|machine| machine.log().snapshot_mark().is_some())
        };
        let tally = Tally {
            committed: self.stage.checks.committed(),
            writes: self.clients.acked.len() as u64,
            reads: self.clients.reads_done,
            terms: self.stage.checks.terms_led() as u64,
            starts: self.stage.starts,
            rotten: self.stage.rotten,
            lost_ends: self.stage.lost_ends,
            torn: self.stage.torn,
            torn_tails: self.stage.torn_tails,
            retired: seats.values().filter(|seat| seat.retired).count() as u64,
            snapshots: seats.values().filter(marked).count() as u64,
            changes: self.operator.changes,
            transfers: self.operator.transfers,
            wiped: seats.values().filter(|seat| seat.amnesiac).count() as u64,
            again: self.clients.again,
            leases: u64::from(self.plan.setting.config.lease_drift_percent.is_some()),
            millis: self.stage.now() / 1000,
            ..self.tally
        };
        let breach = self.stage.breach.clone();
        let disks = if breach.is_some() { files(&self.stage) } else { self.disks };
        Outcome {
            seed,
            breach,
            trace: self.stage.trace.digest(),
            history: std::mem::take(&mut self.clients.history),
            tally,
            lines: self.stage.trace.take_lines(),
            events: Vec::new(),
            disks,
        }
    }
}

/// Returns the files on all disks, including unsynced writes.
pub(super) fn files(stage: &Stage) -> Disks {
    let of = |seat: &super::stage::Seat| {
        let mut files = files_of(&seat.disk, "");
        // Put the staging log where a real node keeps it.
        files.extend(seat.given().iter().flat_map(|disk| files_of(disk, "healing/")));
        files
    };
    stage.seats.iter().map(|(id, seat)| (*id, of(seat))).collect()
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
