//! The methods of [`Log`] for entries that were lost or whose payloads are damaged.

use std::sync::Arc;

use super::{Log, Ticket};
use crate::{
    batch::{Batch, Op},
    core::Wait,
    entry::{Entry, FaultyEntry, Index},
    error::{Error, InvalidBatch, Result},
    hard_state::data_loss::DataLoss,
    open::truncated_snapshots,
    read::{LogReader, published::PublishedLog},
    write::Wal,
};

/// # Lost and faulty entries
impl Log {
    /// The most severe loss that an open or a repair has found. The log keeps this record across
    /// restarts, trims, backups and repairs, until [`Log::acknowledge_loss`]. The
    /// [crate documentation](crate#after-a-restart) says what a Raft node must do about it.
    ///
    /// A loss that `hardlog-raft` or an adapter has noted in its metadata slots counts too, until
    /// it clears them.
    #[must_use]
    pub fn data_loss(&self) -> Option<DataLoss> {
        self.reader.data_loss()
    }

    /// The lowest index that recovery may have dropped although it was acknowledged. It stays set,
    /// also across restarts, until [`Log::acknowledge_loss`] or a trim past it.
    ///
    /// After a repair, entries from this index on may be unconfirmed copies from a replica, unless
    /// their term is 0. The repair lowers [`HardState::commit`](crate::HardState::commit) to exclude
    /// them. If the commit index is kept elsewhere, the application must do that.
    #[must_use]
    pub fn maybe_lost(&self) -> Option<Index> {
        self.reader.maybe_lost()
    }

    /// Clears [`Log::data_loss`], whatever its severity, and [`Log::maybe_lost`].
    ///
    /// After [`DataLoss::Vote`], call it before appending. It moves the snapshots of the lost entries
    /// to `quarantine/`; to continue from the newest one instead, run `wal-tool repair` first.
    ///
    /// # Errors
    /// `Io`, `Poisoned`. `Full` if a small trim would not fit either, or in an added group if a vote
    /// would not. A large trim may still fit, so do not end the program for that.
    pub fn acknowledge_loss(&mut self) -> Result<Ticket> {
        self.write(Batch::new().acknowledge_loss())
    }

    /// The entries that are known to be faulty; see
    /// [`LogReader::faulty_entries`](crate::LogReader::faulty_entries).
    #[must_use]
    pub fn faulty_entries(&self) -> Vec<FaultyEntry> {
        self.reader.faulty_entries()
    }

    /// Restores a faulty entry from a peer's copy, after checking its id and checksum.
    /// [`Batch::refill`](crate::Batch::refill) does the same as part of a batch.
    ///
    /// If the log has no [checksum](FaultyEntry::checksum) for the entry, only the id is compared.
    /// That is enough in Raft, where a leader writes one entry for each index.
    ///
    /// If all terms are 0, neither the id nor the checksum identifies the entry, so the digest of its
    /// batch must confirm the copy. If several payloads of that batch are damaged, refill them with
    /// one [`Batch`]. A segment without digests cannot confirm anything:
    /// refill only entries there that both nodes know to be committed.
    ///
    /// ```
    /// # use hardlog::{Entry, Log, LogReader};
    /// /// Restores this log's faulty entries from another node's log.
    /// fn repair_from(log: &mut Log, peer: &LogReader) -> hardlog::Result<()> {
    ///     for faulty in log.faulty_entries() {
    ///         let entry = peer.at(faulty.id.index)?;
    ///         if faulty.matches(&entry) {
    ///             log.refill(&entry)?;
    ///         }
    ///     }
    ///     log.sync()
    /// }
    /// ```
    ///
    /// # Errors
    /// `Invalid` unless the log has a faulty entry with this id and checksum, or if a copy without a
    /// term is not confirmed; `Full`, `Io`, `Poisoned`.
    pub fn refill(&mut self, entry: &Entry) -> Result<Ticket> {
        let index = entry.id.index;
        let was_listed = self.reader.published.faulty.contains(entry.id);
        let is_same = |found| self.reader.published.is_same_entry(&found, entry);
        match self.reader.published.faulty_entry(index) {
            Some(faulty) if faulty.matches(entry) => {
                self.reader.published.confirm_copies(&[entry])?
            }
            // The entry has become readable again, which the caller could not know.
            None if was_listed && self.at(index).is_ok_and(is_same) => {}
            Some(faulty) if faulty.id == entry.id => {
                return Err(Error::Invalid(InvalidBatch::OtherBytes(index)));
            }
            _ => return Err(Error::Invalid(InvalidBatch::NotFaulty(index))),
        }
        self.wal().prepare_refill(Wait::Yes)?;
        self.put_large(&[Op::Refill(entry.clone())])
    }
}

/// Rejects refills whose payload differs from the original entry's, and records the damage that the
/// others repair. With `Wait::No`, that may fail with `WouldBlock`. Also removes the snapshots that
/// must not outlive the record of a loss.
#[inline(always)]
pub(super) fn prepare_ops(
    wal: &Wal,
    log: &Arc<PublishedLog>,
    ops: &[Op<'_>],
    wait: Wait,
) -> Result<()> {
    let mut has_refill = false;
    let mut of_faulty = Vec::new();
    for op in ops {
        if matches!(op, Op::AcknowledgeLoss) {
            truncated_snapshots::remove_lost(wal, log, ops)?;
        }
        let Op::Refill(entry) = op else { continue };
        has_refill = true;
        if check_refill(log, entry)? {
            of_faulty.push(entry);
        }
    }
    if has_refill {
        log.confirm_copies(&of_faulty)?;
        wal.prepare_refill(wait)?;
    }
    Ok(())
}

/// Rejects a refill whose payload is known to differ from the original entry's. Returns whether that
/// entry is faulty.
fn check_refill(log: &Arc<PublishedLog>, entry: &Entry) -> Result<bool> {
    let index = entry.id.index;
    let faulty = log.faulty_entry(index);
    let differs = match faulty {
        Some(faulty) => faulty.id == entry.id && !faulty.matches(entry),
        None => match (LogReader { published: Arc::clone(log) }).at(index) {
            Ok(found) => found.id == entry.id && !log.is_same_entry(&found, entry),
            // The entry may be intact, and there is nothing to compare the refill with.
            Err(e @ Error::Io { .. }) => return Err(e),
            Err(_) => false,
        },
    };
    if differs {
        return Err(Error::Invalid(InvalidBatch::OtherBytes(index)));
    }
    Ok(faulty.is_some_and(|faulty| faulty.id == entry.id))
}
