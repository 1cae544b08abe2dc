//! Starts and stops processes, and computes the disk state that each crash leaves.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hardlog::{
    EntryId, Error as LogError, Log, Options, Ticket,
    fs::sim::{Rng, SimFs},
};

use super::{
    Stage,
    events::{Event, Sent},
    loss,
    patient::Bed,
    torn_tail::TornTail,
};
use crate::{
    error::Error,
    message::{Message, NodeId},
    rollback::Connected,
    sim::{
        Micros,
        machine::{Birth, Machine, Worker},
        network::{between, chance},
        watch::{Checks, End, Started, breach},
    },
    trace::What,
};

/// The number of crash images from which a power cut chooses.
const IMAGES_MAX: usize = 6;
/// The ticks, beyond its configured limit, that a leader has to detect a stalled disk.
const NOTICE_TICKS: u64 = 3;

/// A node's disk, its process if one is running, and its fault state.
pub(in crate::sim) struct Seat {
    pub(in crate::sim) machine: Option<Machine>,
    pub(in crate::sim) disk: SimFs,
    /// Incremented at each start and stop, so that events for an earlier process are ignored.
    pub(in crate::sim) life: u64,
    /// The length of this node's tick. Clocks run at different rates.
    pub(in crate::sim) tick: Micros,
    pub(in crate::sim) ticks: u64,
    pub(in crate::sim) paused: bool,
    pub(in crate::sim) late_ticks: u32,
    pub(in crate::sim) backlog: Vec<(Sent, Message)>,
    /// The processes with which a handshake was made, and whether it succeeded.
    pub(super) met: BTreeMap<(NodeId, u64), bool>,
    /// The connected peers that can receive rollback counters.
    pub(super) connected: BTreeMap<NodeId, Connected>,
    pub(in crate::sim) round_planned: bool,
    pub(in crate::sim) round_missed: bool,
    pub(in crate::sim) syncing: bool,
    pub(in crate::sim) working: Vec<Worker>,
    /// The disk completes no sync before this time.
    pub(in crate::sim) hangs_until: Micros,
    /// The tick since which a stalled sync has been pending, and the durable watermark at that
    /// tick.
    hangs_since: Option<(u64, Ticket)>,
    /// The factor by which syncs are slowed.
    pub(in crate::sim) slowness: u64,
    /// Time added to every sync.
    pub(in crate::sim) sync_delay: Micros,
    /// Losses that only `maybe_lost` protects.
    pub(super) torn_tails: Vec<TornTail>,
    /// The number of the disk call at which the power fails.
    pub(in crate::sim) cut_at: Option<u64>,
    /// Whether a log was created on this disk, so that the next start must find it.
    pub(super) born: bool,
    how_it_ended: End,
    /// Whether an I/O fault has been injected since the last crash.
    pub(in crate::sim) faulted: bool,
    /// Whether the disk was corrupted arbitrarily. If its log fails to open, the node is retired.
    pub(in crate::sim) damaged: bool,
    /// The entries whose payloads were corrupted, until a later process finds them repaired.
    pub(in crate::sim) owed: BTreeSet<EntryId>,
    /// The generation of the process that was running when they were corrupted.
    pub(super) owed_in: u64,
    /// Whether the node lost its tail and has not caught up. Until then it is not reliable.
    pub(in crate::sim) forgetful: bool,
    /// Whether a process has started since the tail was lost.
    pub(super) knows_loss: bool,
    /// The disk of the staging log, present while the node's log has a gap.
    pub(super) torn: Option<SimFs>,
    /// The repair in progress while the node is in recovery mode and has no `machine`.
    pub(super) bed: Option<Bed>,
    /// Whether the disk was wiped or rolled back, so that votes and acknowledgements may be lost.
    pub(in crate::sim) amnesiac: bool,
    /// The peers that knew a newer state of the disk at that time, and so must reject it.
    pub(super) known_by: BTreeSet<NodeId>,
    /// Whether a peer has rejected the wiped or rolled-back disk.
    pub(in crate::sim) noticed: bool,
    /// An earlier copy of the disk.
    pub(in crate::sim) backup: Option<SimFs>,
    /// It uses protocol version 3, as release 0.1.0 does, until it is upgraded.
    pub(in crate::sim) is_old: bool,
    /// It runs either earlier release: it votes despite `maybe_lost` and exchanges no peer states.
    pub(in crate::sim) is_legacy: bool,
    /// Whether the node started without a membership, to be added later.
    pub(super) joining: bool,
    /// Whether the node has been shut down permanently.
    pub(in crate::sim) retired: bool,
    /// Whether automatic restarts are disabled.
    pub(in crate::sim) stays_down: bool,
    /// Whether `Lab::fill` has made the disk full.
    pub(in crate::sim) full: bool,
    /// The recovery verdict of the last start, with optional details.
    pub(in crate::sim) verdict: (String, Option<String>),
}

impl Seat {
    pub(super) fn new(disk: SimFs, tick: Micros, joining: bool) -> Self {
        Self {
            machine: None,
            disk,
            life: 0,
            tick,
            ticks: 0,
            paused: false,
            late_ticks: 0,
            backlog: Vec::new(),
            met: BTreeMap::new(),
            connected: BTreeMap::new(),
            round_planned: false,
            round_missed: false,
            syncing: false,
            working: Vec::new(),
            hangs_until: 0,
            hangs_since: None,
            slowness: 1,
            sync_delay: 0,
            torn_tails: Vec::new(),
            cut_at: None,
            born: false,
            how_it_ended: End::Kill,
            faulted: false,
            damaged: false,
            owed: BTreeSet::new(),
            owed_in: 0,
            forgetful: false,
            torn: None,
            bed: None,
            knows_loss: false,
            amnesiac: false,
            known_by: BTreeSet::new(),
            noticed: false,
            backup: None,
            is_old: false,
            is_legacy: false,
            joining,
            retired: false,
            stays_down: false,
            full: false,
            verdict: Default::default(),
        }
    }

    /// Returns the disk of the staging log, if the node's log has a gap.
    pub(in crate::sim) fn given(&self) -> Option<&SimFs> {
        self.torn.as_ref()
    }

    pub(super) fn disk_had_faults(&self) -> bool {
        self.faulted || self.damaged
    }

    /// Records that an I/O fault was injected into the disk.
    pub(in crate::sim) fn has_faults(&mut self) {
        self.faulted = true;
        if let Some(machine) = &mut self.machine {
            machine.was_full = true;
        }
    }

    /// Resets all per-process state, and returns the process if one was running.
    fn vacate(&mut self) -> Option<Machine> {
        self.life += 1;
        self.bed = None;
        self.paused = false;
        self.late_ticks = 0;
        self.backlog.clear();
        self.met.clear();
        self.connected.clear();
        self.round_planned = false;
        self.round_missed = false;
        self.syncing = false;
        self.working.clear();
        self.hangs_since = None;
        self.cut_at = None;
        self.machine.take()
    }
}

impl Stage {
    /// Stops a process, and schedules its restart after a random delay.
    pub(in crate::sim) fn end(&mut self, id: NodeId, end: End) {
        let wait = between(&mut self.rng, self.setting.restart_after);
        self.end_for(id, end, wait);
    }

    /// Stops a process, and schedules its restart after `wait` unless the node must stay down.
    pub(in crate::sim) fn end_for(&mut self, id: NodeId, end: End, wait: Micros) {
        self.tell_end(id, end);
        self.is_left(id);
        let Some(seat) = self.seats.get_mut(&id) else { return };
        if let Some(machine) = seat.vacate() {
            self.checks.ended(id, &machine);
            seat.how_it_ended = end;
            // Dropping the process tells pending callers that their outcome is unknown.
            drop(machine);
        } else if end == End::PowerCut {
            seat.how_it_ended = end;
        }
        seat.full = false;
        let (damaged, setting) = (seat.damaged, &self.setting);
        let mut left = |disk: &SimFs| match end {
            End::Kill => disk.kill_image(),
            End::PowerCut => survivor(disk, damaged, setting, &mut self.rng),
        };
        seat.torn = seat.torn.as_ref().map(&mut left);
        seat.disk = left(&seat.disk);
        seat.disk.set_capacity(None);
        seat.faulted = false;
        let (life, now) = (seat.life, self.now);
        let down = seat.stays_down || seat.retired;
        self.trace.note(now, &[id, 9, end as u64], || format!("node {id} ends: {end:?}"));
        if !down {
            self.plan(now + wait, Event::Start(id, life));
        }
    }

    /// Closes the peers' connections to a stopping process.
    fn is_left(&mut self, id: NodeId) {
        self.seats.values_mut().for_each(|seat| drop(seat.connected.remove(&id)));
    }

    /// Starts a node's process, or its recovery mode if its log has a gap.
    pub(in crate::sim) fn start(&mut self, id: NodeId) {
        if !self.is_ready(id) {
            return;
        }
        let machine = self.make(id);
        let seed = self.rng.next_u64();
        let forgets = self.setting.forgets_losses;
        if self.seats.get(&id).is_some_and(|seat| seat.born && !seat.damaged) {
            self.rehearse(id);
        }
        let Some(seat) = self.seats.get_mut(&id).filter(|seat| !seat.retired) else { return };
        if seat.born {
            self.setting.tracer.note(0, || What::fault("restart", [id]));
        }
        if seat.forgetful && std::mem::replace(&mut seat.knows_loss, true) && forgets {
            loss::forget(&seat.disk, &self.setting.options);
        }
        let voters = if seat.joining { Vec::new() } else { (1..=self.setting.size).collect() };
        seat.life += 1;
        seat.maybe_upgrade(&mut self.rng);
        self.starts += 1;
        let shadow = Checks::watch_disk(&seat.disk);
        let started = Machine::start(Birth {
            id,
            voters,
            config: self.setting.config.clone(),
            policy: seat.policy(self.setting.policy),
            options: self.setting.options.clone().create_if_missing(!seat.born),
            heals: self.setting.heals && !seat.is_old,
            disk: seat.disk.clone(),
            machine,
            seed,
            snapshot_every_bytes: self.setting.snapshot_every_bytes,
            keep_behind: self.setting.keep_behind,
            pace: self.setting.pace(seed),
            voice: self.setting.tracer.of(id),
        });
        match started {
            Ok((machine, _)) if seat.cut_at.is_some_and(|at| machine.ops() >= at) => {
                drop(machine);
                seat.born = true;
                self.end(id, End::PowerCut);
            }
            Ok((mut machine, report)) => {
                machine.was_full = seat.faulted;
                self.trace.note(self.now, &[id, 10], || format!("node {id} starts: {report}"));
                seat.born = true;
                if let What::Recover { verdict, detail, .. } = What::recovered(&report) {
                    seat.verdict = (verdict.into_owned(), detail.map(Into::into));
                }
                let end = seat.how_it_ended;
                let check = match seat.amnesiac {
                    false => self.checks.started(id, &machine, shadow, end),
                    true => Ok(Started::Fine),
                };
                seat.machine = Some(machine);
                let (life, tick) = (seat.life, seat.tick);
                let first = 1 + self.rng.next_u64() % tick;
                self.plan(self.now + first, Event::Tick(id, life));
                self.meet(id);
                match check {
                    Ok(Started::Fine) => self.after(id),
                    Ok(Started::Lost) => self.retire(id, "it lost what it had promised"),
                    Ok(Started::Failed) => self.end(id, End::Kill),
                    Err(breach) => self.judge(Err(breach)),
                }
            }
            Err(error) => self.did_not_start(id, &error),
        }
    }

    fn did_not_start(&mut self, id: NodeId, error: &Error) {
        let text = format!("node {id} does not start: {error}");
        self.trace.note(self.now, &[id, 11], || text.clone());
        self.tell_refused(id, &text);
        let Some(seat) = self.seats.get_mut(&id) else { return };
        seat.verdict = ("refused".to_owned(), Some(text.clone()));
        let power = seat.cut_at.is_some_and(|at| seat.disk.ops() >= at);
        if power {
            return self.end(id, End::PowerCut);
        }
        if seat.damaged {
            return self.retire(id, &text);
        }
        if seat.faulted || matches!(error, Error::Log(LogError::Full { .. })) {
            return self.end(id, End::Kill);
        }
        self.judge(breach(15, text));
    }

    /// Shuts a node down permanently. An operator would replace it.
    pub(in crate::sim) fn retire(&mut self, id: NodeId, why: &str) {
        self.trace.note(self.now, &[id, 12], || format!("node {id} is retired: {why}"));
        self.tell_retired(id, why);
        self.is_left(id);
        if let Some(seat) = self.seats.get_mut(&id) {
            seat.retired = true;
            drop(seat.vacate());
        }
    }

    /// Sometimes checks, on a copy of the disk, that an interrupted and repeated recovery has the
    /// same result as an uninterrupted one (rule 16).
    fn rehearse(&mut self, id: NodeId) {
        if !chance(&mut self.rng, 300) {
            return;
        }
        let Some(seat) = self.seats.get(&id) else { return };
        let options = self.setting.options.clone();
        let Some((expected, calls)) = look(&seat.disk.kill_image(), &options) else { return };
        let again = seat.disk.kill_image();
        again.cut_at(self.rng.next_u64() % calls.max(1));
        drop(look(&again, &options));
        // After a kill, the expected state includes unsynced data that a power cut could lose.
        let left = if seat.how_it_ended == End::Kill || chance(&mut self.rng, 500) {
            again.kill_image()
        } else {
            survivor(&again, false, &self.setting, &mut self.rng)
        };
        let found = look(&left, &options).map(|(found, _)| found);
        if found.as_ref() != Some(&expected) {
            let what =
                format!("node {id}: {found:?} after a recovery was cut off, else {expected:?}");
            self.judge(breach(16, what));
        }
    }

    /// Checks that a leader with a stalled disk steps down in time (rule 18).
    pub(super) fn hung_leader(&mut self, id: NodeId) {
        let (now, max) = (self.now, self.setting.config.disk_ticks_max);
        let Some(seat) = self.seats.get_mut(&id) else { return };
        let hangs = seat.syncing && seat.hangs_until > now;
        let leads = seat.machine.as_ref().filter(|machine| machine.is_leader());
        let waits = leads.filter(|_| self.checks.waits_for_disk(id));
        let Some(durable) = waits.filter(|_| hangs && max > 0).map(|m| m.log().durable()) else {
            seat.hangs_since = None;
            return;
        };
        // A rotation syncs the old segment even during a stall, which restarts the count.
        let (since, _) = match seat.hangs_since {
            Some((since, before)) if before == durable => (since, before),
            _ => (seat.ticks, durable),
        };
        seat.hangs_since = Some((since, durable));
        let max = seat.machine.as_ref().map_or(max, |machine| machine.core().stall_ticks_max());
        if seat.ticks - since > u64::from(max) + NOTICE_TICKS {
            self.judge(breach(18, format!("node {id} leads on while its disk hangs")));
        }
    }

    /// Pauses a process for `length`. It then resumes with its state intact.
    pub(in crate::sim) fn pause(&mut self, id: NodeId, length: Micros) {
        let now = self.now;
        let Some(seat) = self.seats.get_mut(&id) else { return };
        if seat.machine.is_some() && !seat.paused {
            seat.paused = true;
            let life = seat.life;
            self.trace.note(now, &[id, 13, length], || format!("node {id} is paused"));
            self.setting.tracer.note(0, || What::fault("pause", [id]));
            self.plan(now + length, Event::Resume(id, life));
        }
    }
}

/// The hard state, last id, first index and entry fingerprints of a log.
type Found = (hardlog::HardState, Option<hardlog::EntryId>, u64, Vec<u64>);

/// Opens a log, and returns its contents and the number of disk calls made.
fn look(disk: &SimFs, options: &Options) -> Option<(Found, u64)> {
    let (log, _) = Log::open_on(Arc::new(disk.clone()), options.clone()).ok()?;
    let range = log.first_log_index()..log.next_log_index();
    let mut entries = Vec::new();
    for entry in log.entries(range, u64::MAX) {
        let entry = entry.ok()?;
        entries.push(entry.term() ^ (entry.payload.len() as u64) << 32);
    }
    let found = (log.hard_state(), log.last_id(), log.first_log_index(), entries);
    Some((found, disk.ops()))
}

/// Chooses one of the states that a power cut can leave. States with a sector corrupted by a failed
/// writeback are eligible only if `damage` is set, because such a log may fail to open.
fn survivor(disk: &SimFs, damage: bool, setting: &super::Setting, rng: &mut Rng) -> SimFs {
    let at = rng.below(IMAGES_MAX);
    let mut images = disk
        .crash_images(setting.model, IMAGES_MAX, rng)
        .filter(|image| damage || image.harmed.is_none());
    let mut last = None;
    for _ in 0..=at {
        match images.next() {
            Some(image) => last = Some(image.fs),
            None => break,
        }
    }
    last.unwrap_or_else(|| disk.kill_image())
}
