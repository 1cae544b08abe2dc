//! Starts a node whose log or snapshot is damaged: first as a patient, then as a member.
//!
//! ```text
//!   a log that does not open ─ mend ─▶ log without a snapshot ─ fetch ─▶ member
//!   a vote that may be forgotten, a disk that was put back ─▶ gives what it has, for ever
//! ```
//! Above: `start`. Below: the [`Ward`]. All of it runs on the node's own thread, so the handle works
//! from the beginning, and says how the node stands.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog::{Error as LogError, Log, LogId, LogReader, SnapshotStore, repair::Patient};

use super::{
    Desk, Handle, NodeConfig, Runner,
    mend::Mended,
    relocation::is_relocated,
    start::{Booted, Seed, open, ready_or_refused},
    ward::Ward,
};
use crate::{
    boot,
    error::Error,
    heal::{Asker, Giver},
    identity,
    membership::Membership,
    message::NodeId,
    numbers::{self, Numbers},
    state_machine::StateMachine,
    status::Standing,
    transport::Place,
};

/// How often a node whose disk is full looks for room.
const ROOM_EVERY: Duration = Duration::from_secs(2);

/// What a start has found.
pub(super) enum Found {
    /// An open log. Its snapshot may be bad.
    Log(Log),
    /// A log that does not open.
    Patient(Box<Patient>),
}

/// What the others have to know of a log, and what they can get from it.
pub(super) struct Source {
    pub(super) log_id: LogId,
    pub(super) incarnation: u64,
    pub(super) seen: Bytes,
    pub(super) numbers: Bytes,
    /// What the log was opened with is not known to be durable.
    pub(super) in_doubt: bool,
    /// There is nothing to give, so the node connects to nobody: its peers would only refuse it.
    pub(super) silent: bool,
    members: Membership,
    /// Whether the addresses of `members` are ignored.
    relocated: bool,
    reader: LogReader,
    snapshots: SnapshotStore,
}

impl Source {
    pub(super) fn of(log: &Log, config: &NodeConfig) -> Result<Self, Error> {
        Ok(Self {
            log_id: log.log_id(),
            incarnation: log.incarnation(),
            seen: log.meta(boot::SEEN_SLOT).unwrap_or_default(),
            numbers: log.meta(numbers::SLOT).unwrap_or_default(),
            in_doubt: log.durable() < log.written(),
            silent: false,
            members: boot::members(|slot| log.meta(slot))?,
            relocated: is_relocated(config, |slot| log.meta(slot))?,
            reader: log.reader(),
            snapshots: log.snapshots(),
        })
    }

    fn of_patient(patient: &Patient, config: &NodeConfig) -> Result<Self, Error> {
        Ok(Self {
            log_id: patient.log_id(),
            incarnation: patient.incarnation(),
            seen: patient.meta(boot::SEEN_SLOT).unwrap_or_default(),
            numbers: patient.meta(numbers::SLOT).unwrap_or_default(),
            in_doubt: false,
            silent: false,
            members: boot::members(|slot| patient.meta(slot))?,
            relocated: is_relocated(config, |slot| patient.meta(slot))?,
            reader: patient.reader().map_err(Error::Log)?,
            snapshots: patient.snapshots(),
        })
    }

    /// Where the log has the others, besides the places that the node was told.
    fn add_places(&self, places: &mut BTreeMap<NodeId, Vec<Place>>) {
        for (id, member) in self.members.members() {
            let (known, place) = (places.entry(*id).or_default(), member.address.map(Place::At));
            known.extend(place.filter(|place| !self.relocated && !known.contains(place)));
        }
    }

    pub(super) fn giver(&self, raft: &crate::Config) -> Giver {
        let (log, snapshots) = (self.reader.clone(), self.snapshots.clone());
        Giver::new(log, snapshots, raft.append_bytes_max, raft.snapshot_chunk_bytes)
    }
}

impl Seed {
    /// How a node stands that `error` keeps from starting, if it is to stay up all the same.
    pub(super) fn despite(&self, error: &Error) -> Option<Standing> {
        match error {
            _ if !self.heals => None,
            // The log itself is open: it is the snapshot.
            Error::Log(LogError::Corrupt { .. }) => Some(Standing::Patient),
            Error::VoteInDoubt | Error::Disowned { .. } => Some(Standing::Replace),
            _ => None,
        }
    }

    /// Gets the node going and runs it.
    pub(super) fn recover<S: StateMachine>(self, found: Found, machine: S) -> Option<Log> {
        let Handle { inbox, board, .. } = self.handle.clone();
        match self.heal(found, machine) {
            Ok(runner) => runner?.run(),
            Err(error) => {
                inbox.close();
                board.failed(&error);
                None
            }
        }
    }

    /// None if the node is to end before it is a member.
    fn heal<S: StateMachine>(mut self, found: Found, machine: S) -> Result<Option<Runner>, Error> {
        let log = match found {
            Found::Log(log) => log,
            Found::Patient(patient) => match self.mend(patient)? {
                Some(log) => log,
                None => return Ok(None),
            },
        };
        let Booted { mut log, mut machine, mut boot } = self.boot(log, machine)?;
        if let Err(error) = &boot
            && self.despite(error) == Some(Standing::Patient)
        {
            self.stands(Standing::Patient);
            let mut ward = self.ward(&Source::of(&log, &self.config)?, Standing::Patient)?;
            let fetched = ward.fetch_snapshot(&mut log);
            drop(ward);
            match fetched {
                Ok(true) => Booted { log, machine, boot } = self.boot(log, machine)?,
                Ok(false) => return Ok(None),
                Err(error) => boot = Err(error),
            }
        }
        match boot {
            Err(error) if self.despite(&error) == Some(Standing::Replace) => {
                self.only_give(&log, &error)?;
                Ok(None)
            }
            boot => self.grow(log, &boot?, machine).map(Some),
        }
    }

    /// None if the node is to end before its log is open.
    fn mend(&mut self, mut patient: Box<Patient>) -> Result<Option<Log>, Error> {
        let owner = identity::check(|slot| patient.meta(slot), self.config.id, self.config.cluster);
        let mut refused_by = match owner {
            Err(Error::Disowned { by }) => Some(by),
            owner => owner.map(|_| None)?,
        };
        loop {
            let source = Source::of_patient(&patient, &self.config)?;
            let never_again = patient.vote_in_doubt() || refused_by.is_some();
            let standing = if never_again { Standing::Replace } else { Standing::Patient };
            match refused_by {
                _ if patient.vote_in_doubt() => self.is_replaced(refused_by, patient.why()),
                Some(by) => self.is_replaced(refused_by, &Error::Disowned { by }),
                None => self.stands(standing),
            }
            let mut ward = self.ward(&source, standing)?;
            if patient.vote_in_doubt() {
                ward.serve();
                return Ok(None);
            }
            match ward.mend(patient, refused_by) {
                Ok(Mended::Log(mut log)) => {
                    drop(ward);
                    ready_or_refused(&self.config, &mut log)?;
                    return Ok(Some(log));
                }
                Ok(Mended::Stopped) => return Ok(None),
                // It is mended all the same: others may need what it has, and it remembers who refused it.
                Ok(Mended::Refused(again, by)) => (patient, refused_by) = (again, Some(by)),
                Err(Error::Log(error @ LogError::Full { .. })) => {
                    tracing::warn!(%error, "the disk is full: the node waits for room to mend its log");
                    if !ward.serve_for(ROOM_EVERY) {
                        return Ok(None);
                    }
                    drop(ward);
                    // As after a restart: what came is still there.
                    match open(&self.config, self.heals)?.0 {
                        Found::Log(log) => return Ok(Some(log)),
                        Found::Patient(again) => patient = again,
                    }
                }
                // It goes on giving: an operator has to decide.
                Err(error @ (Error::NotMended(_) | Error::VoteInDoubt)) => {
                    match error {
                        Error::VoteInDoubt => self.is_replaced(None, &error),
                        _ => {
                            tracing::error!(%error, "the node takes no part, and gives what it has")
                        }
                    }
                    ward.serve();
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The node never takes part again, as `error` says. It gives what it has until it is to end.
    pub(super) fn only_give(&mut self, log: &Log, error: &Error) -> Result<(), Error> {
        let refused_by = match error {
            Error::Disowned { by } => Some(*by),
            _ => None,
        };
        self.is_replaced(refused_by, error);
        let silent = log.next_log_index() == 1;
        let source = Source { silent, ..Source::of(log, &self.config)? };
        self.ward(&source, Standing::Replace)?.serve();
        Ok(())
    }

    fn is_replaced(&self, refused_by: Option<NodeId>, why: &dyn std::error::Error) {
        // Without the advice for a log that somebody could repair.
        let error = format!("{why:#}");
        tracing::error!(%error, "the node never takes part again, and gives what it has");
        self.handle.board.is_replaced(refused_by);
    }

    pub(super) fn stands(&self, standing: Standing) {
        self.handle.board.update(|status| status.standing = standing);
    }

    /// The node as others see it before it is a member.
    fn ward(&mut self, source: &Source, standing: Standing) -> Result<Ward, Error> {
        let listener = self.listener()?;
        let numbers =
            Numbers::from_slot(&source.numbers, self.pace(source.incarnation), source.in_doubt)?;
        let promises = standing != Standing::Replace;
        let numbers = Arc::new(if promises { numbers } else { numbers.without_promises() });
        let giver = source.giver(&self.config.raft);
        let desk = Arc::new(Desk::new(giver, &self.handle));
        let mut transport = self.transport(source, listener, (&numbers, &desk), None)?;
        let mut places = self.contacts.places(&self.config);
        source.add_places(&mut places);
        if !source.silent {
            transport.set_places(&places).map_err(Error::Network)?;
        }
        let pace = self.healing.pace(&self.config.raft).unwrap_or_default();
        let (handle, asker, tick) = (self.handle.clone(), Asker::new(pace), self.config.raft.tick);
        let (begun, retired) = (Instant::now(), standing == Standing::Replace);
        let (first, given) = (0, begun);
        Ok(Ward { handle, transport, numbers, desk, asker, tick, begun, retired, first, given })
    }
}
