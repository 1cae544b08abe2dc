//! Starts a node whose log or snapshot is damaged: first in [`RecoveryMode`], then as a member.
//!
//! ```text
//!   damaged log ─ repair ─▶ open log ─ fetch a snapshot if needed ─▶ member
//!   possibly lost vote, or rolled-back directory ─▶ only serves repairs, permanently
//! ```
//! All of this runs on the Raft thread, so the handle is available from the start and reports the
//! recovery state.
//!
//! A node that its peers have rejected keeps serving repairs, because it may hold the only intact
//! copy of an entry. Its damaged log is still repaired, because only an open log can store the slot
//! that records the rejection.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use hardlog::{Log, repair::DamagedLog};

use super::{
    Handle, RepairService, Runner,
    log_repair::RepairOutcome,
    recovery_mode::{DISK_FULL_RETRY, RecoveryMode},
    recovery_steps::LogInfo,
    relocation::is_relocated,
    start::{Booted, NodeContext, TransportParts, open},
    startup::OpenedLog,
};
use crate::{
    error::Error,
    message::NodeId,
    repair::RepairClient,
    restriction::Restriction,
    state_machine::StateMachine,
    status::RecoveryState,
    transport::{Admission, Endpoint, Notice},
};

impl LogInfo {
    /// Adds the addresses stored in the log to the configured endpoints.
    fn add_endpoints(&self, endpoints: &mut BTreeMap<NodeId, Vec<Endpoint>>) {
        for (id, member) in self.members.members() {
            let (known, endpoint) =
                (endpoints.entry(*id).or_default(), member.address.map(Endpoint::At));
            known.extend(endpoint.filter(|endpoint| !self.relocated && !known.contains(endpoint)));
        }
    }
}

impl NodeContext {
    pub(super) fn log_info(&self, log: &Log) -> Result<LogInfo, Error> {
        let mut info = LogInfo::of(log)?;
        info.relocated = is_relocated(&self.config, &info.members, |slot| log.meta(slot));
        Ok(info)
    }

    /// Repairs the node's data and then runs the node.
    pub(super) fn recover<S: StateMachine>(self, opened: OpenedLog, machine: S) -> Option<Log> {
        let Handle { inbox, status_cell, .. } = self.handle.clone();
        match self.repair_and_boot(opened, machine) {
            Ok(runner) => runner?.run(),
            Err(error) => {
                inbox.close();
                status_cell.failed(&error);
                None
            }
        }
    }

    /// Returns `None` if the node shuts down before it can participate.
    fn repair_and_boot<S: StateMachine>(
        mut self,
        opened: OpenedLog,
        machine: S,
    ) -> Result<Option<Runner>, Error> {
        let log = match opened {
            OpenedLog::Log(log) => log,
            OpenedLog::Damaged(damaged) => match self.repair_log(damaged)? {
                Some(log) => log,
                None => return Ok(None),
            },
        };
        let Booted { mut log, mut machine, mut boot } = self.boot_with_retries(log, machine)?;
        if let Err(error) = &boot
            && self.startup.standing_after_error(error) == Some(RecoveryState::Patient)
        {
            let restriction = Restriction::of(&log).map(|known| known.reason);
            self.handle.status_cell.update(|status| status.voting_restriction = restriction);
            self.publish_standing(RecoveryState::Patient);
            let mut mode = self.recovery_mode(&self.log_info(&log)?, RecoveryState::Patient)?;
            let fetched = mode.fetch_snapshot(&mut log);
            drop(mode);
            match fetched {
                Ok(true) => Booted { log, machine, boot } = self.boot_with_retries(log, machine)?,
                Ok(false) => return Ok(None),
                Err(error) => boot = Err(error),
            }
        }
        match boot {
            Err(error)
                if self.startup.standing_after_error(&error) == Some(RecoveryState::Replace) =>
            {
                self.serve_repairs_only(&log, &error)?;
                Ok(None)
            }
            boot => self.start_workers(log, &boot?, machine).map(Some),
        }
    }

    fn boot_with_retries<S: StateMachine>(&self, log: Log, machine: S) -> Result<Booted<S>, Error> {
        let mut booted = self.boot(log, machine)?;
        while booted.boot.as_ref().is_err_and(|error| self.wait_if_shortage(error)) {
            booted = self.boot(booted.log, booted.machine)?;
        }
        Ok(booted)
    }

    /// Repeats `step` while a shortage makes it fail, unless the node shuts down or `Node::start`
    /// can still return the error.
    pub(super) fn with_retries<T>(
        &mut self,
        mut step: impl FnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            match step(self) {
                Err(error) if self.wait_if_shortage(&error) => {}
                result => return result,
            }
        }
    }

    /// Pauses if `error` is a shortage. Returns whether the caller should try again.
    fn wait_if_shortage(&self, error: &Error) -> bool {
        if !self.waits_out_shortages || !error.is_shortage() {
            return false;
        }
        tracing::warn!(%error, "waiting for space, descriptors, threads or memory to continue the recovery");
        self.refuse_requests(DISK_FULL_RETRY)
    }

    /// Returns `None` if the node shuts down while in recovery mode.
    fn repair_log(&mut self, mut damaged: Box<DamagedLog>) -> Result<Option<Log>, Error> {
        let mut refused_by = self.startup.check_damaged(&damaged)?;
        loop {
            let mut info = self.with_retries(|_| LogInfo::of_damaged_log(&damaged))?;
            info.relocated = is_relocated(&self.config, &info.members, |slot| damaged.meta(slot));
            let must_replace = damaged.vote_maybe_lost() || refused_by.is_some();
            let standing =
                if must_replace { RecoveryState::Replace } else { RecoveryState::Patient };
            match refused_by {
                _ if damaged.vote_maybe_lost() => {
                    self.report_must_replace(refused_by, damaged.cause())
                }
                Some(by) => self.report_must_replace(refused_by, &Error::Disowned { by }),
                None => self.publish_standing(standing),
            }
            let mut mode = self.recovery_mode(&info, standing)?;
            if damaged.vote_maybe_lost() {
                mode.serve();
                return Ok(None);
            }
            match mode.repair_log(damaged, refused_by) {
                Ok(RepairOutcome::Log(mut log)) => {
                    drop(mode);
                    self.with_retries(|node| node.startup.prepare(&mut log))?;
                    return Ok(Some(log));
                }
                Ok(RepairOutcome::Stopped) => return Ok(None),
                // Finish the repair anyway: peers may need this node's data, and the repaired log
                // records the rejection.
                Ok(RepairOutcome::Refused(again, by)) => (damaged, refused_by) = (again, Some(by)),
                Err(error) if error.is_shortage() => {
                    if !mode.wait_for_space(&error) {
                        return Ok(None);
                    }
                    drop(mode);
                    // Reopen as after a restart. The data fetched so far is still on disk.
                    let reopen = |node: &mut Self| {
                        open(&node.config, node.startup, &node.handle.status_cell)
                    };
                    match self.with_retries(reopen)?.0 {
                        OpenedLog::Log(log) => return Ok(Some(log)),
                        OpenedLog::Damaged(again) => damaged = again,
                    }
                }
                // Keep serving repairs to peers until an operator intervenes.
                Err(error @ (Error::NotMended(_) | Error::VoteInDoubt)) => {
                    match error {
                        Error::VoteInDoubt => self.report_must_replace(None, &error),
                        _ => {
                            tracing::error!(%error, "repair failed; only serving data to peers")
                        }
                    }
                    mode.serve();
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Marks the node for replacement because of `error`, and serves repairs until it shuts down.
    pub(super) fn serve_repairs_only(&mut self, log: &Log, error: &Error) -> Result<(), Error> {
        let refused_by = match error {
            Error::Disowned { by } => Some(*by),
            _ => None,
        };
        self.report_must_replace(refused_by, error);
        if log.next_log_index() == 1 {
            self.wait_offline();
        } else {
            self.recovery_mode(&self.log_info(log)?, RecoveryState::Replace)?.serve();
        }
        Ok(())
    }

    /// Refuses all requests until the node shuts down, without any contact with peers. A new member
    /// would record the id of an empty log, and then reject the node's real one.
    fn wait_offline(&mut self) {
        self.config.listener = None;
        self.refuse_requests(Duration::MAX);
    }

    /// Refuses all requests for `time`. Returns false if the node is shutting down.
    fn refuse_requests(&self, time: Duration) -> bool {
        let Handle { inbox, status_cell, .. } = &self.handle;
        let started = Instant::now();
        while started.elapsed() < time {
            let mut input = inbox.take(Instant::now() + self.config.raft.tick, false);
            if input.closed {
                return false;
            }
            status_cell.record_iteration(false);
            self.handle.watchdog.report_progress();
            input.redirect(None);
            inbox.take_requests().redirect(None);
        }
        true
    }

    fn report_must_replace(&self, refused_by: Option<NodeId>, why: &dyn std::error::Error) {
        // The alternate format omits the repair advice, which does not apply here.
        let error = format!("{why:#}");
        tracing::error!(%error, "this node must be replaced; only serving data to peers");
        self.handle.status_cell.mark_must_replace(refused_by);
    }

    pub(super) fn publish_standing(&self, standing: RecoveryState) {
        self.handle.status_cell.update(|status| status.standing = standing);
    }

    /// Connects to the peers for repairs only, without participating in Raft.
    fn recovery_mode(
        &mut self,
        info: &LogInfo,
        standing: RecoveryState,
    ) -> Result<RecoveryMode, Error> {
        self.with_retries(|node| node.try_recovery_mode(info, standing))
    }

    fn try_recovery_mode(
        &mut self,
        info: &LogInfo,
        standing: RecoveryState,
    ) -> Result<RecoveryMode, Error> {
        let listener = self.listener()?;
        let counters = info.counters(self.counter_config(info.incarnation))?;
        let may_participate = standing != RecoveryState::Replace;
        let counters =
            Arc::new(if may_participate { counters } else { counters.without_rollback_check() });
        let server = info.repair_server(&self.config.raft);
        let repair_service = Arc::new(RepairService::new(server, &self.handle));
        let parts = TransportParts {
            listener,
            admission: Admission {
                repairs_only: !may_participate,
                ..info.recovery_admission(self.config.peers.keys().copied())
            },
            counters: &counters,
            repair_service: &repair_service,
            deliver: None,
        };
        let mut transport = self.transport(info, parts)?;
        let own = info.members.members().get(&self.config.id);
        if may_participate
            && !info.relocated
            && let Some(address) = own.and_then(|own| own.address)
        {
            transport.announce(&Notice::StoredAddress(address));
        }
        let mut endpoints = self.contacts.endpoints(&self.config);
        info.add_endpoints(&mut endpoints);
        transport.set_endpoints(&endpoints);
        let rate = self.repair.rate(&self.config.raft).unwrap_or_default();
        let (handle, client, tick) =
            (self.handle.clone(), RepairClient::new(rate), self.config.raft.tick);
        let (started, retired) = (Instant::now(), standing == RecoveryState::Replace);
        let (first_missing, last_progress) = (0, started);
        Ok(RecoveryMode {
            handle,
            transport,
            endpoints,
            announced: BTreeMap::new(),
            stored_addresses: BTreeMap::new(),
            counters,
            repair_service,
            client,
            tick,
            started,
            retired,
            first_missing,
            last_progress,
        })
    }
}
