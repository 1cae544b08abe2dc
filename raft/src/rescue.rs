//! Forces a single-node cluster after a permanent loss of quorum. New nodes can then join it.
//!
//! A cluster cannot elect a leader if a majority of its disks have failed or were rolled back, or
//! if its only voter has lost the tail of its log. No node can then prove which writes were
//! acknowledged, so recovery is never automatic. An operator can choose to keep one node's log, and
//! accept the loss of everything that it does not contain.
//!
//! Rescue only one log. Two logs from different times could hold different committed entries.
//!
//! [`Restore`] does the same with a backup, and gives the result a new identity.

mod restore;

use hardlog::{
    Batch, Class, Entry, EntryId, HardState, Log,
    hard_state::slots::{ABSTAIN_SLOT, DISOWNED_SLOT, NUMBERS_SLOT, SEEN_SLOT},
};

pub use self::restore::{Restore, RestoreError};
use crate::{
    boot,
    core::TERM_MAX,
    error::Error,
    identity,
    membership::{Configuration, Membership},
    message::NodeId,
    payload::Payload,
};

/// How far to advance the term, so that it exceeds that of any lost vote or entry.
const TERMS_AHEAD: u64 = 1_000_000;

/// A plan to make one node the only member of its cluster.
///
/// ```
/// # use hardlog::{Log, Options};
/// # let dir = tempfile::tempdir()?;
/// # let mut log = Log::create(dir.path().join("log"), Options::new())?;
/// # assert!(hardlog_raft::rescue::Rescue::of(&log).is_err(), "no node was ever started on it");
/// # let go_on = |log: &mut Log| {
/// let rescue = hardlog_raft::rescue::Rescue::of(log)?;
/// println!("node {} continues without {:?}", rescue.id, rescue.others);
/// rescue.carry_out(log)
/// # };
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rescue {
    /// The surviving node.
    pub id: NodeId,
    /// Its cluster.
    pub cluster: u64,
    /// The other members. None of them may ever be started again with its existing log.
    pub others: Vec<NodeId>,
    /// The last entry that is kept.
    pub last: Option<EntryId>,
    membership: Membership,
}

impl Rescue {
    /// Plans a rescue of `log`, without changing it.
    ///
    /// # Errors
    /// `Nameless` if no node was ever started on this log, or `Configuration` if its membership
    /// cannot be decoded.
    pub fn of(log: &Log) -> Result<Self, Error> {
        let (id, cluster) = identity::owner(log).ok_or(Error::Nameless)?;
        let known = boot::members(|slot| log.meta(slot))?;
        let own = known.members().get(&id).cloned().unwrap_or_default();
        let others = known.members().keys().copied().filter(|other| *other != id).collect();
        let membership = Membership::of([(id, own)]);
        Ok(Self { id, cluster, others, last: log.last_id(), membership })
    }

    /// Makes the node the only member of its cluster, and clears its vote and its records of peers.
    /// It becomes leader on its next start. Other nodes can then join with new ids and empty
    /// directories.
    ///
    /// # Errors
    /// If writing the log fails, or `Configuration` if the term would exceed its maximum.
    pub fn carry_out(self, log: &mut Log) -> Result<(), Error> {
        let found = log.hard_state();
        let term = found.term.saturating_add(TERMS_AHEAD);
        if term >= TERM_MAX {
            return Err(Error::Configuration);
        }
        let mut batch = Batch::new();
        let (mut next, mut commit) = (log.next_log_index(), found.commit);
        // A log that lost its tail may end before its snapshot.
        if let Some(mark) = log.snapshot_mark().filter(|mark| mark.id.index >= next) {
            batch.reset(mark.id.index + 1, Some(mark.id)).mark_snapshot(mark);
            (next, commit) = (mark.id.index + 1, mark.id.index);
        }
        batch.save_hard_state(HardState { term, vote: None, commit });
        batch.append([Entry::new(next, term, Payload::membership(&self.membership))]);
        let alone = Configuration { index: next, membership: self.membership };
        boot::put_configurations(&mut batch, &[alone]);
        for slot in [SEEN_SLOT, DISOWNED_SLOT, ABSTAIN_SLOT, NUMBERS_SLOT] {
            batch.save_meta(slot, Class::Promise, Vec::new());
        }
        log.write(&batch).map_err(Error::Log)?;
        // DURABILITY: sync before the operator is told that the other nodes can be discarded.
        log.sync().map_err(Error::Log)
    }
}
