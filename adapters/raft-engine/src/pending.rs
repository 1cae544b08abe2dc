//! Keeps readers from seeing a synced batch before its sync, because a power cut could undo it.
//!
//! The log shows a batch at once, so that the next write to a region can share its sync. The writer
//! therefore *announces* it first. A reader takes its result, and then holds that back until each
//! announced batch that it may include is durable.
//!
//! Readers wait for the writer, and not in the log's commit queue. There they would count as members
//! of the next commit group, which its leader would then wait for.

use std::sync::{
    Arc, Mutex, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use hardlog::{
    Index, Syncer, Ticket,
    internal::{Group, lock_unpoisoned},
};

use crate::{Error, Result};

/// Higher than any index. A batch without entries gives it as its first index, and a read that
/// depends on the whole region gives it as its last.
pub(crate) const NO_INDEX: Index = Index::MAX;

/// A synced batch that is about to be written, or may not be durable.
struct Pending {
    /// The first group that shows it, and the sequence number of that before it does.
    witness: (Group, u64),
    /// Its regions in ascending order, each with the lowest index that it writes.
    regions: Vec<(u64, Index)>,
    /// Set when its writer is done: to the ticket, unless it was not written.
    outcome: OnceLock<Option<Ticket>>,
}

/// The announced batches.
pub(crate) struct Syncs {
    pub(crate) syncer: Syncer,
    pending: Mutex<Vec<Arc<Pending>>>,
    has_pending: AtomicBool,
}

/// Readers may wait until this is dropped, which must follow the batch's sync.
pub(crate) struct Announcement<'a> {
    syncs: &'a Syncs,
    pending: Arc<Pending>,
    pub(crate) ticket: Option<Ticket>,
}

impl Syncs {
    pub(crate) fn new(syncer: Syncer) -> Self {
        Self { syncer, pending: Mutex::default(), has_pending: AtomicBool::new(false) }
    }

    /// Announces a batch whose regions the caller has locked. If the write fails, the caller must drop
    /// the result before those locks.
    pub(crate) fn announce(&self, first: &Group, regions: Vec<(u64, Index)>) -> Announcement<'_> {
        let witness = (first.clone(), first.seq());
        let pending = Arc::new(Pending { witness, regions, outcome: OnceLock::new() });
        let mut all = lock_unpoisoned(&self.pending);
        all.push(Arc::clone(&pending));
        self.has_pending.store(true, Ordering::Release);
        Announcement { syncs: self, pending, ticket: None }
    }

    /// Blocks a reader, which holds no lock, until it may return what it has read. That is the entries
    /// up to `last` of one region, or anything about all regions.
    ///
    /// # Errors
    /// `Io` if the sync of such a batch has failed.
    pub(crate) fn wait(&self, region: Option<u64>, last: Index) -> Result<()> {
        if !self.has_pending.load(Ordering::Acquire) {
            return Ok(());
        }
        let may_be_included = |pending: &&Arc<Pending>| {
            let Pending { witness: (group, seq), regions, .. } = &***pending;
            let find = |id| regions.binary_search_by_key(&id, |(id, _)| *id);
            region.is_none_or(|id| find(id).is_ok_and(|at| regions[at].1 <= last))
                && group.seq() != *seq
        };
        let batches: Vec<_> =
            lock_unpoisoned(&self.pending).iter().filter(may_be_included).cloned().collect();
        let mut tickets = batches.iter().filter_map(|pending| *pending.outcome.wait());
        // DURABILITY: the reader may act on the batch once this returns. It syncs only if the writer's
        // sync has failed.
        tickets.try_for_each(|ticket| self.syncer.wait(ticket)).map_err(Error::from_log)
    }
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        self.pending.outcome.get_or_init(|| self.ticket);
        let durable = Some(self.syncs.syncer.durable());
        let mut all = lock_unpoisoned(&self.syncs.pending);
        all.retain(|pending| pending.outcome.get().is_none_or(|ticket| *ticket > durable));
        self.syncs.has_pending.store(!all.is_empty(), Ordering::Release);
    }
}

/// The result of a read whose signature in raft-engine has no error.
///
/// # Panics
/// If the read depends on a batch whose sync has failed. raft-engine panics in that sync.
pub(crate) fn infallible<T>(read: Result<T>) -> T {
    read.unwrap_or_else(|error| {
        panic!("cannot read a region whose last write could not be synced: {error}")
    })
}
