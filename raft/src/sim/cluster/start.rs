//! Starts the process of a host, and checks the outcome.

use std::sync::{Arc, Mutex};

use hardlog::{Error as LogError, RecoveryReport, fs::sim::SimFs};

use super::{PatientBug, SimCluster, events::Event, loss};
use crate::{
    config::Config,
    error::Error,
    message::NodeId,
    restriction,
    sim::{
        durability::DurabilityTracker,
        process::{NodeParams, NodeProcess, Start},
        recovery::Recovery,
        watch::{Checks, End, Started, violation},
    },
    trace::EventKind,
};

impl SimCluster {
    /// Starts a node's process, or its recovery mode if it has to fetch data first.
    pub(in crate::sim) fn start(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.retired || host.recovery.is_some() {
            return;
        }
        // Release the lock of an earlier repair.
        host.staging = host.staging.as_ref().map(SimFs::kill_image);
        let is_intact = host.initialized && !host.damaged && host.staging.is_none();
        let state_machine = self.new_state_machine(id);
        let seed = self.rng.next_u64();
        if is_intact {
            self.check_interrupted_recovery(id);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.initialized {
            self.setting.tracer.note(0, || EventKind::fault("restart", [id]));
        }
        let knew_loss = host.tail_lost && std::mem::replace(&mut host.knows_loss, true);
        if knew_loss && self.setting.forgets_losses {
            loss::forget(&host.disk, &self.setting.options);
        }
        host.generation += 1;
        self.starts += 1;
        let durability = Checks::watch_disk(&host.disk);
        let Some(params) = self.params(id, seed) else { return };
        let staging = params.staging.clone();
        match NodeProcess::start(params, state_machine) {
            Ok(Start::Running(process, report)) => self.on_running(*process, &report, durability),
            Ok(Start::Recovering(recovery)) => self.on_recovering(id, recovery, staging),
            Err(error) => self.on_start_failed(id, &error),
        }
    }

    /// Returns the parameters with which a node starts now.
    pub(super) fn params(&self, id: NodeId, seed: u64) -> Option<NodeParams> {
        let host = self.hosts.get(&id)?;
        let setting = &self.setting;
        Some(NodeParams {
            id,
            cluster: host.cluster,
            configured: host.configured.clone(),
            config: Config {
                joining: host.joining,
                abstain: host.abstains,
                ..setting.config.clone()
            },
            policy: setting.policy,
            options: setting.options.clone().create_if_missing(!host.initialized),
            heals: setting.heals,
            believes_slots: setting.patient_bug == Some(PatientBug::SlotsBelieved),
            disk: host.disk.clone(),
            staging: host.staging.clone().unwrap_or_else(|| SimFs::new(seed)),
            seed,
            snapshot_every_bytes: setting.snapshot_every_bytes,
            keep_behind: setting.keep_behind,
            snapshots_kept: setting.snapshots_kept,
            counter_config: setting.counter_config(seed),
            node_tracer: setting.tracer.of(id),
        })
    }

    fn on_running(
        &mut self,
        mut process: NodeProcess,
        report: &RecoveryReport,
        durability: Arc<Mutex<DurabilityTracker>>,
    ) {
        let id = process.core().id();
        let is_checked = self.is_checked(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.initialized = true;
        if host.cut_at.is_some_and(|at| process.ops() >= at) {
            drop(process);
            return self.stop_process(id, End::PowerCut);
        }
        host.abstains = false;
        let was_repaired = host.staging.take().is_some() && !host.damaged;
        if let Some(term) = restriction::tail_lost_term(process.log()).filter(|_| was_repaired) {
            host.tail_lost = true;
            host.knows_loss = true;
            self.checks.lost_end(id, Some(term));
        }
        process.had_io_fault = host.faulted;
        self.trace.note(self.now, &[id, 10], || format!("node {id} starts: {report}"));
        if let EventKind::Recover { verdict, detail, .. } = EventKind::recovered(report) {
            host.verdict = (verdict.into_owned(), detail.map(Into::into));
        }
        let last_stop = host.last_stop;
        let check = match is_checked {
            true => self.checks.started(id, &process, durability, last_stop),
            false => Ok(Started::Fine),
        };
        host.process = Some(process);
        let generation = host.generation;
        let first_tick = self.now + 1 + self.rng.next_u64() % host.tick;
        self.schedule(first_tick, Event::Tick(id, generation));
        self.connect_to_peers(id);
        match check {
            Ok(Started::Fine) => self.after(id),
            Ok(Started::Lost) => self.retire(id, "it lost durable state"),
            Ok(Started::Failed) => {
                self.stop_process(id, End::Kill);
                // This recovery was not checked, so the next one answers for the earlier crash.
                self.hosts.entry(id).and_modify(|host| host.last_stop = last_stop);
            }
            Err(violation) => self.record_check(Err(violation)),
        }
    }

    /// Only injected damage justifies recovery mode (rule 15).
    fn on_recovering(&mut self, id: NodeId, recovery: Box<Recovery>, staging: SimFs) {
        self.trace.note(self.now, &[id, 28], || format!("node {id} enters recovery mode"));
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.staging.is_some() || host.damaged {
            host.staging = Some(staging);
            host.recovery = Some(recovery);
            let generation = host.generation;
            return self.schedule(self.now, Event::RepairTick(id, generation));
        }
        drop(recovery);
        self.on_start_failed(id, &Error::NotMended("no damage was injected".to_owned()));
    }

    fn on_start_failed(&mut self, id: NodeId, error: &Error) {
        let text = format!("node {id} does not start: {error}");
        self.trace.note(self.now, &[id, 11], || text.clone());
        self.trace_refused(id, &text);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.verdict = ("refused".to_owned(), Some(text.clone()));
        if host.cut_at.is_some_and(|at| host.disk.ops() >= at) {
            return self.stop_process(id, End::PowerCut);
        }
        let was_removed = self.checks.memberships.was_removed(id);
        if host.damaged || was_removed && matches!(error, Error::OtherFounders { .. }) {
            return self.retire(id, &text);
        }
        if host.faulted || matches!(error, Error::Log(LogError::Full { .. })) {
            return self.stop_process(id, End::Kill);
        }
        self.record_check(violation(15, text));
    }
}
