//! The state of a host. Stops processes, and computes the disk state that each crash leaves.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hardlog::{
    EntryId, Index, Log, Options, Ticket,
    fs::sim::{Rng, SimFs},
};

use super::{
    SimCluster,
    events::{Event, Sent},
    torn_tail::TornTail,
};
use crate::{
    message::{Message, NodeId},
    rollback::Connected,
    sim::{
        Micros,
        network::{between, chance},
        process::{NodeProcess, ProcessId, Worker},
        recovery::Recovery,
        watch::{End, violation},
    },
    transport::Handshaker,
};

/// The id of the simulated cluster.
const CLUSTER: u64 = 7;
/// The number of crash images from which a power cut chooses.
const IMAGES_MAX: usize = 6;
/// The ticks, beyond its configured limit, that a leader has to detect a stalled disk.
const NOTICE_TICKS: u64 = 3;

/// A node's disk, its process if one is running, and its fault state.
pub(in crate::sim) struct Host {
    pub(in crate::sim) process: Option<NodeProcess>,
    pub(in crate::sim) disk: SimFs,
    /// Incremented at each start and stop, so that events for an earlier process are ignored.
    pub(in crate::sim) generation: u64,
    /// The length of this node's tick. Clocks run at different rates.
    pub(in crate::sim) tick: Micros,
    pub(in crate::sim) ticks: u64,
    /// Whether the Raft thread is not running.
    pub(in crate::sim) paused: bool,
    /// Whether the process's other threads continue during the pause.
    pub(super) other_threads_run: bool,
    /// The background threads that do no work before the given time.
    pub(super) stalled_until: BTreeMap<Worker, Micros>,
    /// Until this time, a leader's lease may rely on this node.
    pub(super) promised_until: Micros,
    /// The cluster id and the peers, including itself, with which the node starts.
    pub(in crate::sim) cluster: u64,
    pub(in crate::sim) configured: Vec<NodeId>,
    /// Whether the operator sets `Config::abstain` for the next start.
    pub(super) abstains: bool,
    pub(in crate::sim) late_ticks: u32,
    pub(in crate::sim) backlog: Vec<(Sent, Message)>,
    /// The processes with which a handshake was made, and whether it succeeded.
    pub(super) handshakes: BTreeMap<ProcessId, bool>,
    /// The connected peers that can receive rollback counters.
    pub(super) connected: BTreeMap<NodeId, Connected>,
    pub(in crate::sim) round_scheduled: bool,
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
    /// The time that the disk needs for each entry, in addition to that of a sync.
    pub(in crate::sim) write_cost: Micros,
    /// The log's next index when the latest sync began.
    synced_end: Index,
    /// The time that the state machine needs for each entry.
    pub(in crate::sim) apply_cost: Micros,
    /// The last index of the call on which the state machine is spending that time.
    pub(super) applying_to: Option<Index>,
    /// Losses that only `maybe_lost` protects.
    pub(super) torn_tails: Vec<TornTail>,
    /// The number of the disk call at which the power fails.
    pub(in crate::sim) cut_at: Option<u64>,
    /// Whether a log was created on this disk, so that the next start must find it.
    pub(super) initialized: bool,
    pub(super) last_stop: End,
    /// Whether an I/O fault has been injected since the last crash.
    pub(in crate::sim) faulted: bool,
    /// Whether the disk was corrupted arbitrarily. If its log fails to open, the node is retired.
    pub(in crate::sim) damaged: bool,
    /// The entries whose payloads were corrupted. An entry is removed once the node has restarted
    /// and no longer reports it as faulty.
    pub(in crate::sim) corrupt_entries: BTreeSet<EntryId>,
    /// The generation of the process that was running when they were corrupted.
    pub(super) corrupted_in: u64,
    /// Whether the node lost its tail and has not caught up. Until then it is not reliable.
    pub(in crate::sim) tail_lost: bool,
    /// Whether a process has started since the tail was lost.
    pub(super) knows_loss: bool,
    /// The disk of the staging log, present from damage that may need recovery mode until the
    /// node runs again.
    pub(super) staging: Option<SimFs>,
    /// Present while the node is in recovery mode. It then has no `process`.
    pub(in crate::sim) recovery: Option<Box<Recovery>>,
    /// Whether the disk was wiped or rolled back, so that votes and acknowledgements may be lost.
    pub(in crate::sim) lost_state: bool,
    /// The peers that knew a newer state of the disk at that time, and so must reject it.
    pub(super) known_by: BTreeSet<NodeId>,
    /// Whether a peer has rejected the wiped or rolled-back disk.
    pub(in crate::sim) rejected_by_peer: bool,
    /// An earlier copy of the disk.
    pub(in crate::sim) backup: Option<SimFs>,
    /// Whether the node started without a membership, to be added later.
    pub(in crate::sim) joining: bool,
    /// Whether the node has been shut down permanently.
    pub(in crate::sim) retired: bool,
    /// Whether automatic restarts are disabled.
    pub(in crate::sim) stays_down: bool,
    /// Whether `Lab::fill` has made the disk full.
    pub(in crate::sim) full: bool,
    /// The recovery verdict of the last start, with optional details.
    pub(in crate::sim) verdict: (String, Option<String>),
}

impl Host {
    pub(super) fn new(disk: SimFs, tick: Micros, joining: bool) -> Self {
        Self {
            process: None,
            disk,
            generation: 0,
            tick,
            ticks: 0,
            paused: false,
            other_threads_run: false,
            stalled_until: BTreeMap::new(),
            promised_until: 0,
            cluster: CLUSTER,
            configured: Vec::new(),
            abstains: false,
            late_ticks: 0,
            backlog: Vec::new(),
            handshakes: BTreeMap::new(),
            connected: BTreeMap::new(),
            round_scheduled: false,
            syncing: false,
            working: Vec::new(),
            hangs_until: 0,
            hangs_since: None,
            slowness: 1,
            sync_delay: 0,
            write_cost: 0,
            synced_end: 0,
            apply_cost: 0,
            applying_to: None,
            torn_tails: Vec::new(),
            cut_at: None,
            initialized: false,
            last_stop: End::Kill,
            faulted: false,
            damaged: false,
            corrupt_entries: BTreeSet::new(),
            corrupted_in: 0,
            tail_lost: false,
            staging: None,
            recovery: None,
            knows_loss: false,
            lost_state: false,
            known_by: BTreeSet::new(),
            rejected_by_peer: false,
            backup: None,
            joining,
            retired: false,
            stays_down: false,
            full: false,
            verdict: Default::default(),
        }
    }

    /// Returns the disk of the staging log, if the node's log has a gap.
    pub(in crate::sim) fn staging_disk(&self) -> Option<&SimFs> {
        self.staging.as_ref()
    }

    /// The handshake state of the process, which may be in recovery mode.
    pub(super) fn handshaker(&self) -> Option<&Handshaker> {
        let running = self.process.as_ref().map(|process| &process.handshaker);
        running.or(self.recovery.as_ref().map(|recovery| &recovery.handshaker))
    }

    /// Returns whether all threads of the process are paused.
    pub(super) fn is_frozen(&self) -> bool {
        self.paused && !self.other_threads_run
    }

    /// Returns whether the node's settings or its log name a peer that it could repair from.
    pub(super) fn knows_a_peer(&self) -> bool {
        let has_others = |process: &NodeProcess| process.core().membership().members().len() > 1;
        self.configured.len() > 1 || self.process.as_ref().is_some_and(has_others)
    }

    pub(super) fn disk_had_faults(&self) -> bool {
        self.faulted || self.damaged
    }

    /// Records that an I/O fault was injected into the disk.
    pub(in crate::sim) fn mark_faulted(&mut self) {
        self.faulted = true;
        if let Some(process) = &mut self.process {
            process.had_io_fault = true;
        }
    }

    /// Returns the time that a sync needs for the new entries. If it takes any, writes wait for it.
    pub(super) fn start_writeback(&mut self) -> Micros {
        let Some(process) = &mut self.process else { return 0 };
        let end = process.log().next_log_index();
        let count = end.saturating_sub(std::mem::replace(&mut self.synced_end, end));
        if self.write_cost > 0 {
            process.block_writes();
        }
        count * self.write_cost
    }

    /// Resets all per-process state, and returns the process if one was running.
    pub(super) fn clear_process(&mut self) -> Option<NodeProcess> {
        self.generation += 1;
        self.recovery = None;
        self.paused = false;
        self.stalled_until.clear();
        self.late_ticks = 0;
        self.backlog.clear();
        self.handshakes.clear();
        self.connected.clear();
        self.round_scheduled = false;
        self.syncing = false;
        self.working.clear();
        self.applying_to = None;
        self.hangs_since = None;
        self.cut_at = None;
        self.process.take()
    }
}

impl SimCluster {
    /// Stops a process, and schedules its restart after a random delay.
    pub(in crate::sim) fn stop_process(&mut self, id: NodeId, end: End) {
        let (min, max) = self.setting.restart_after;
        let wait = between(&mut self.rng, min, max);
        self.stop_for(id, end, wait);
    }

    /// Stops a process, and schedules its restart after `wait` unless the node must stay down.
    pub(in crate::sim) fn stop_for(&mut self, id: NodeId, end: End, wait: Micros) {
        self.trace_end(id, end);
        self.drop_connections(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // Dropping the process tells pending callers that their outcome is unknown. It also writes a
        // marker, which a crash does not, so it comes after the disk's image.
        let process = host.clear_process();
        if let Some(process) = &process {
            self.checks.ended(id, process);
            host.last_stop = end;
        } else if end == End::PowerCut {
            host.last_stop = end;
        }
        host.full = false;
        let (damaged, setting) = (host.damaged, &self.setting);
        let mut left = |disk: &SimFs| match end {
            End::Kill => disk.kill_image(),
            End::PowerCut => crash_image(disk, damaged, setting, &mut self.rng),
        };
        host.staging = host.staging.as_ref().map(&mut left);
        host.disk = left(&host.disk);
        drop(process);
        host.disk.set_capacity(None);
        host.faulted = false;
        let (generation, now) = (host.generation, self.now);
        let down = host.stays_down || host.retired;
        self.trace.note(now, &[id, 9, end as u64], || format!("node {id} ends: {end:?}"));
        if !down {
            self.schedule(now + wait, Event::Start(id, generation));
        }
    }

    /// Closes the peers' connections to a stopping process.
    pub(super) fn drop_connections(&mut self, id: NodeId) {
        self.hosts.values_mut().for_each(|host| drop(host.connected.remove(&id)));
    }

    /// Shuts a node down permanently. An operator would replace it.
    pub(in crate::sim) fn retire(&mut self, id: NodeId, why: &str) {
        self.trace.note(self.now, &[id, 12], || format!("node {id} is retired: {why}"));
        self.trace_retired(id, why);
        self.drop_connections(id);
        if let Some(host) = self.hosts.get_mut(&id) {
            host.retired = true;
            drop(host.clear_process());
        }
    }

    /// Sometimes checks, on a copy of the disk, that an interrupted and repeated recovery has the
    /// same result as an uninterrupted one (rule 16).
    pub(super) fn check_interrupted_recovery(&mut self, id: NodeId) {
        if !chance(&mut self.rng, 300) {
            return;
        }
        let Some(host) = self.hosts.get(&id) else { return };
        let options = self.setting.options.clone();
        let Some((expected, calls)) = read_log_state(&host.disk.kill_image(), &options) else {
            return;
        };
        let interrupted = host.disk.kill_image();
        interrupted.cut_at(self.rng.next_u64() % calls.max(1));
        drop(read_log_state(&interrupted, &options));
        // After a kill, the expected state includes unsynced data that a power cut could lose.
        let left = if host.last_stop == End::Kill || chance(&mut self.rng, 500) {
            interrupted.kill_image()
        } else {
            crash_image(&interrupted, false, &self.setting, &mut self.rng)
        };
        let found = read_log_state(&left, &options).map(|(found, _)| found);
        if found.as_ref() != Some(&expected) {
            let what =
                format!("node {id}: interrupted recovery gave {found:?}, expected {expected:?}");
            self.record_check(violation(16, what));
        }
    }

    /// Checks that a leader with a stalled disk steps down in time (rule 18).
    pub(super) fn check_stalled_leader(&mut self, id: NodeId) {
        let (now, max) = (self.now, self.setting.config.disk_ticks_max);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let hangs = host.syncing && host.hangs_until > now;
        let leads = host.process.as_ref().filter(|process| process.is_leader());
        let waits = leads.filter(|_| self.checks.waits_for_disk(id));
        let Some(durable) = waits.filter(|_| hangs && max > 0).map(|m| m.log().durable()) else {
            host.hangs_since = None;
            return;
        };
        // A rotation syncs the old segment even during a stall, which restarts the count.
        let (since, _) = match host.hangs_since {
            Some((since, before)) if before == durable => (since, before),
            _ => (host.ticks, durable),
        };
        host.hangs_since = Some((since, durable));
        let max = host.process.as_ref().map_or(max, |process| process.core().stall_ticks_max());
        if host.ticks - since > u64::from(max) + NOTICE_TICKS {
            self.record_check(violation(18, format!("node {id} still leads with a stalled disk")));
        }
    }
}

/// The hard state, last id, first index and entry fingerprints of a log.
type LogState = (hardlog::HardState, Option<hardlog::EntryId>, u64, Vec<u64>);

/// Opens a log, and returns its contents and the number of disk calls made.
fn read_log_state(disk: &SimFs, options: &Options) -> Option<(LogState, u64)> {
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
fn crash_image(disk: &SimFs, damage: bool, setting: &super::Setting, rng: &mut Rng) -> SimFs {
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
