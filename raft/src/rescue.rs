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
mod stored;

use hardlog::{
    Batch, Class, Entry, EntryId, HardState, Log,
    internal::slots::{DISOWNED_SLOT, NUMBERS_SLOT, SEEN_SLOT},
};

pub use self::{
    restore::{Restore, RestoreError},
    stored::check_snapshot,
};
use crate::{
    boot::{self, TERMS_AHEAD},
    core::TERM_MAX,
    error::Error,
    identity,
    membership::{Configuration, Membership},
    message::NodeId,
    origin::Origin,
    payload::Payload,
    restriction,
};

/// A plan to make one node the only member of its cluster.
///
/// ```
/// # use hardlog::{Log, Options};
/// # let dir = tempfile::tempdir()?;
/// # let mut log = Log::create(dir.path().join("log"), Options::new())?;
/// # assert!(hardlog_raft::rescue::Rescue::plan(&log).is_err(), "no node was ever started on it");
/// # let go_on = |log: &mut Log| {
/// let rescue = hardlog_raft::rescue::Rescue::plan(log)?;
/// println!("node {} continues without {:?}", rescue.id, rescue.others);
/// rescue.apply(log)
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
    /// `Nameless` if no node was ever started on this log, `Configuration` if its membership cannot
    /// be decoded, or `SnapshotAhead` if a sole voter's rescue would discard a newer snapshot.
    pub fn plan(log: &Log) -> Result<Self, Error> {
        let (id, cluster) = identity::owner(log).ok_or(Error::Nameless)?;
        let known = boot::members(|slot| log.meta(slot))?;
        if known.is_sole_voter(id) {
            boot::LogEnd::of(log).check_sole_voter(&log.snapshots())?;
        }
        let own = known.members().get(&id).cloned().unwrap_or_default();
        let others = known.members().keys().copied().filter(|other| *other != id).collect();
        let membership = Membership::of([(id, own)]);
        Ok(Self { id, cluster, others, last: log.last_id(), membership })
    }

    /// Makes the node the only member of its cluster, and clears its vote. Every other node that it
    /// knows of counts as removed.
    ///
    /// At its next start the node takes a snapshot, continues at a much higher index than any lost
    /// entry can have, and becomes leader. Other nodes can then join with new ids and empty
    /// directories.
    ///
    /// # Errors
    /// If writing the log fails, or `Configuration` if the term would exceed its maximum.
    pub fn apply(self, log: &mut Log) -> Result<(), Error> {
        // An earlier release may have adopted a snapshot without its term.
        let snapshot_term = log.snapshot_mark().map_or(0, |mark| mark.id.term);
        let term = log.hard_state().term.max(snapshot_term).saturating_add(TERMS_AHEAD);
        if term >= TERM_MAX {
            return Err(Error::Configuration);
        }
        // A log that lost its tail may end before its snapshot.
        if let Some(mark) = log.snapshot_mark().filter(|mark| mark.id.index >= log.next_log_index())
        {
            boot::adopt_snapshot(log, mark.id, Some(mark))?;
        }
        let next = log.next_log_index();
        let mut batch = Batch::new();
        batch.save_hard_state(HardState { term, vote: None, ..log.hard_state() });
        batch.append([Entry::new(next, term, Payload::membership(&self.membership))]);
        let alone = Configuration { index: next, membership: self.membership };
        boot::put_configurations(&mut batch, &[alone]);
        boot::put_past_members(&mut batch, &known_nodes(log)?);
        Origin::rescued(log.log_id(), term).store(None, &mut batch);
        restriction::clear(&mut batch, log);
        for slot in [SEEN_SLOT, DISOWNED_SLOT, NUMBERS_SLOT] {
            batch.save_meta(slot, Class::Promise, Vec::new());
        }
        log.write(&batch).map_err(Error::Log)?;
        // DURABILITY: sync before the operator is told that the other nodes can be discarded.
        log.sync().map_err(Error::Log)
    }
}

/// Every node that the log's owner has met or has seen in a configuration.
fn known_nodes(log: &Log) -> Result<Vec<NodeId>, Error> {
    let slot = |slot| log.meta(slot);
    let mut ids = boot::past_members(slot)?.unwrap_or_default();
    ids.extend(boot::seen_peers(log)?.keys());
    for configuration in boot::stored_configurations(slot)? {
        ids.extend(configuration.membership.members().keys());
    }
    Ok(ids)
}
