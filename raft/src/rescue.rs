//! The last way out of a cluster that can elect nobody any more: one node goes on alone, and others join
//! it anew.
//!
//! A majority may be lost for good, or may have forgotten its votes: its disks died, or were put back to
//! older copies. Or the only voter forgot the end of its log. Nobody can prove then what was acknowledged,
//! so no node may decide it. A person may: what this one log holds goes on, and the rest is given up.
//!
//! Only one log goes on. Two that are of different moments could hold different committed entries.
//!
//! [`Restore`] does the same with a backup, and gives the result a new identity.
//!
//! Above: programs that offer it to their operators. Below: the slots of the log.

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

/// No vote or entry that was forgotten is of so late a term.
const TERMS_AHEAD: u64 = 1_000_000;

/// A log that can go on without the other nodes of its cluster.
///
/// ```
/// # use hardlog::{Log, Options};
/// # let dir = tempfile::tempdir()?;
/// # let mut log = Log::create(dir.path().join("log"), Options::new())?;
/// # assert!(hardlog_raft::rescue::Rescue::of(&log).is_err(), "no node was ever started on it");
/// # let go_on = |log: &mut Log| {
/// let rescue = hardlog_raft::rescue::Rescue::of(log)?;
/// println!("node {} goes on without {:?}", rescue.id, rescue.others);
/// rescue.carry_out(log)
/// # };
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rescue {
    /// The node that goes on.
    pub id: NodeId,
    /// Its cluster.
    pub cluster: u64,
    /// The other members. None of them may ever start again with the log that it has.
    pub others: Vec<NodeId>,
    /// The last entry that is kept.
    pub last: Option<EntryId>,
    membership: Membership,
}

impl Rescue {
    /// What would go on. Changes nothing.
    ///
    /// # Errors
    /// `Nameless` if no node was ever started on this log, `Configuration` if its members cannot be read.
    pub fn of(log: &Log) -> Result<Self, Error> {
        let (id, cluster) = identity::owner(log).ok_or(Error::Nameless)?;
        let known = boot::members(|slot| log.meta(slot))?;
        let own = known.members().get(&id).cloned().unwrap_or_default();
        let others = known.members().keys().copied().filter(|other| *other != id).collect();
        let membership = Membership::of([(id, own)]);
        Ok(Self { id, cluster, others, last: log.last_id(), membership })
    }

    /// Makes the node the only member of its cluster, and has it forget what it promised to the others. Its
    /// next start leads. Other nodes then join it with new numbers and empty directories.
    ///
    /// # Errors
    /// Those of the log; `Configuration` if its term is the last one.
    pub fn carry_out(self, log: &mut Log) -> Result<(), Error> {
        let found = log.hard_state();
        let term = found.term.saturating_add(TERMS_AHEAD);
        if term >= TERM_MAX {
            return Err(Error::Configuration);
        }
        let mut batch = Batch::new();
        let (mut next, mut commit) = (log.next_log_index(), found.commit);
        // A log that lost its end may end before its snapshot.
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
        // DURABILITY: before anybody is told that the others are not needed any more.
        log.sync().map_err(Error::Log)
    }
}
