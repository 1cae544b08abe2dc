//! The decisions of start-up, without threads, sockets or clocks. The simulator runs them too.

use std::path::Path;

use bytes::Bytes;
use hardlog::{
    Error as LogError, Log, Options, RecoveryReport,
    fs::Fs,
    inspect::{self, Code, Finding, Outcome, VerifyOptions},
    repair::{DamagedLog, Examined},
};

use crate::{
    boot::{self, Boot},
    config::{Config, ConfigError},
    error::Error,
    identity,
    membership::Membership,
    message::NodeId,
    restriction,
    safeguards::{Protection, Safeguards},
    state_machine::StateMachine,
    status::{RecoveryState, VotingRestriction},
};

/// The result of opening the log.
pub(crate) enum OpenedLog {
    /// The log is open, but its snapshot may be corrupt.
    Log(Log),
    /// The log must be repaired before it can be opened.
    Damaged(Box<DamagedLog>),
}

/// The settings that decide how a node starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Startup {
    id: NodeId,
    cluster: u64,
    abstain: bool,
    /// The settings allow the node to start without a log.
    is_first_start: bool,
    pub(crate) protection: Protection,
    /// The largest batch that the log must accept.
    pub(crate) batch_needed: u64,
    /// Whether damage found at start-up leads to recovery mode. That needs repair from peers, and
    /// a peer.
    pub(crate) can_recover: bool,
}

impl Startup {
    /// The start-up of a node that does not repair its log from peers.
    pub(crate) fn new(id: NodeId, cluster: u64, raft: &Config, log: &Options) -> Self {
        // A log opens with a key only if it is encrypted.
        let own = Safeguards { encryption: !log.master_keys().is_empty(), application: 0 };
        Self {
            id,
            cluster,
            abstain: raft.abstain,
            is_first_start: log.creates_if_missing(),
            protection: Protection { own, dropped: Safeguards::default() },
            batch_needed: raft.batch_needed(),
            can_recover: false,
        }
    }

    /// Sets the application's safeguards, and those that the operator drops.
    pub(crate) fn with_safeguards(
        self,
        application: u32,
        dropped: Safeguards,
    ) -> Result<Self, ConfigError> {
        let own = Safeguards { application, ..self.protection.own };
        if dropped.without(own) != dropped {
            return Err(ConfigError(
                "a safeguard is both in use and dropped; remove its setting, or remove it from the \
                 dropped ones (--drop-safeguards in hardlog-kv)",
            ));
        }
        Ok(Self { protection: Protection { own, dropped }, ..self })
    }

    /// Enables recovery mode if the node has a peer. `configured` is the number of nodes in its
    /// settings, including itself. A node that started alone may have others in its log on `fs`.
    /// `examine` calls [`Log::examine`] on that log.
    pub(crate) fn with_repair(
        self,
        configured: usize,
        fs: &dyn Fs,
        options: &Options,
        examine: impl FnOnce() -> hardlog::Result<Examined>,
    ) -> Self {
        let has_others = |members: Membership| members.members().keys().any(|id| *id != self.id);
        let can_recover =
            configured > 1 || stored_members(fs, options, examine).is_some_and(has_others);
        Self { can_recover, ..self }
    }

    /// Prepares a log that was just opened or examined. `on_open` is called first if it is open.
    pub(crate) fn accept(
        self,
        examined: Examined,
        on_open: impl FnOnce(&RecoveryReport),
    ) -> Result<(OpenedLog, RecoveryReport), Error> {
        // If a used log accepted the setting, it could stay on until the day that the log is missing.
        if self.is_first_start && is_used(&examined)? {
            return Err(Error::UsedLog);
        }
        match examined {
            Examined::Open(mut log, report) => {
                on_open(&report);
                self.prepare(&mut log)?;
                Ok((OpenedLog::Log(log), *report))
            }
            Examined::Patient(damaged) => {
                self.check_safeguards(|slot| damaged.meta(slot))?;
                Ok((OpenedLog::Damaged(damaged), RecoveryReport::default()))
            }
            _ => Err(Error::NotMended("unsupported kind of corruption".to_owned())),
        }
    }

    fn check_safeguards(self, slot: impl Fn(u64) -> Option<Bytes>) -> Result<(), Error> {
        let checked = self.protection.check(Safeguards::stored(slot).unwrap_or_default());
        checked.map_err(|lacking| Error::DropsSafeguards { application: lacking.application })
    }

    /// Checks the log's safeguards, batch limit and owner, and syncs the recovered state.
    pub(crate) fn prepare(self, log: &mut Log) -> Result<(), Error> {
        self.check_safeguards(|slot| log.meta(slot))?;
        // A larger write would fail on every retry.
        if self.batch_needed > log.batch_max() {
            let batch_max = log.batch_max();
            return Err(Error::BatchTooSmall { needed: self.batch_needed, batch_max });
        }
        match sync_recovered(log) {
            Err(Error::Log(error)) if error.is_shortage() => {
                tracing::warn!(%error, "waiting for space, descriptors or memory to participate in Raft");
            }
            other => other?,
        }
        // The loss that an operator has accepted may include the identity. Peers still recognize
        // the log by its id.
        if self.abstain && log.maybe_lost().is_some() && log.meta(identity::NODE_SLOT).is_none() {
            identity::claim(log, self.id, self.cluster).map_err(Error::Log)?;
        }
        match identity::establish(log, self.id, self.cluster) {
            // The node can still serve repairs. `boot` reports the rejection.
            Err(Error::Disowned { .. }) if self.can_recover => Ok(()),
            Ok(()) if self.abstain => {
                restriction::record(log, VotingRestriction::Abstain).map_err(Error::Log)
            }
            result => result,
        }
    }

    /// Restores the state machine from the prepared log in `dir`. `first` is used only at the
    /// node's first start.
    pub(crate) fn boot<S: StateMachine>(
        self,
        machine: &mut S,
        log: &mut Log,
        first: &Membership,
        dir: &Path,
    ) -> Result<Boot, Error> {
        identity::check(|slot| log.meta(slot), self.id, self.cluster)?;
        if self.is_first_start {
            boot::correct_first_membership(log, first)?;
        }
        self.protection.keep_dropped(log, self.is_first_start).map_err(Error::Log)?;
        let boot = Boot::load(machine, log, self.id, first)?;
        boot::forget_peers_before_joining(log)?;
        boot.check_faulty_entries(log, self.id, dir)?;
        Ok(boot)
    }

    /// The recovery state in which the node keeps running after [`Self::boot`] has failed with
    /// `error`, or `None` if it must stop.
    pub(crate) fn standing_after_error(self, error: &Error) -> Option<RecoveryState> {
        match error {
            _ if !self.can_recover => None,
            // The log is already open, so the corruption is in the snapshot.
            Error::Log(LogError::Corrupt { .. }) => Some(RecoveryState::Patient),
            Error::VoteInDoubt | Error::Disowned { .. } => Some(RecoveryState::Replace),
            _ => None,
        }
    }

    /// Checks the owner of a log that needs a repair. Returns the peer, if any, that has rejected
    /// it as rolled back.
    pub(crate) fn check_damaged(self, damaged: &DamagedLog) -> Result<Option<NodeId>, Error> {
        match identity::check(|slot| damaged.meta(slot), self.id, self.cluster) {
            Err(Error::Disowned { by }) => Ok(Some(by)),
            owner => owner.map(|_| None),
        }
    }
}

fn is_used(examined: &Examined) -> Result<bool, Error> {
    let Examined::Open(log, _) = examined else { return Ok(true) };
    // A log that has lost all of its writes looks new, except for its snapshots.
    Ok(!identity::is_fresh(log) || !log.snapshots().list().map_err(Error::Log)?.is_empty())
}

/// The members of a log that is not open. The subsequent open reports any problem with
/// the directory or the keys.
fn stored_members(
    fs: &dyn Fs,
    options: &Options,
    examine: impl FnOnce() -> hardlog::Result<Examined>,
) -> Option<Membership> {
    let quick = VerifyOptions::new().quick(true);
    let report = inspect::verify_with_keys(fs, quick, options.master_keys(), &mut |_| {}).ok()?;
    let newest = report.segments.last().map(|segment| &segment.file);
    let may_hide_slot = |it: &Finding| it.code == Code::W201 && Some(&it.file) == newest;
    // Without the newest slots, only the older segments or a snapshot have the members.
    if report.outcome() == Outcome::Damaged
        && (report.summary.window.is_none() || report.findings.iter().any(may_hide_slot))
        && let Ok(Examined::Patient(damaged)) = examine()
    {
        return boot::salvaged_members(&damaged).ok();
    }
    boot::members(|key| report.summary.slot(key)).ok()
}

/// Syncs the recovered state if necessary. It is already durable unless the open had no space for a
/// new segment, in which case some of it may be only in the page cache. If the disk is still full,
/// the driver defers all replies that depend on that state.
pub(crate) fn sync_recovered(log: &Log) -> Result<(), Error> {
    if log.durable() < log.written() {
        // DURABILITY: the recovered state must be durable before any reply depends on it.
        log.sync().map_err(Error::Log)?;
    }
    Ok(())
}
