//! Saves the Readies of several groups as one batch with one sync.
//!
//! `write` computes the changes of each Ready, and `Groups::write` applies them atomically.
//!
//! INVARIANT: each group ends in the same state as after [`LogStorage::write`].

use hardlog::{Groups, Ticket};
use tikv_raft::Ready;

use crate::{
    error::Result,
    storage::LogStorage,
    write::{Changes, Installed, Update},
};

/// One group's part of a combined write.
struct GroupUpdate<'a> {
    storage: &'a mut LogStorage,
    update: Update<'a>,
    installed: Option<Installed>,
}

/// Saves the Readies of several groups in one directory, each as [`LogStorage::save`] does, but as
/// one atomic batch with at most one sync.
///
/// Send their persisted messages afterwards. Groups without a Ready can be omitted.
///
/// If the Readies together exceed `Options::batch_max`, they are split into several batches. Each
/// group's Ready is then still atomic, unless it exceeds the limit by itself.
///
/// # Errors
/// As [`LogStorage::save`]. If the error means that nothing was written, the same Readies can be
/// retried. `Invalid` if a log belongs to another directory.
pub fn save_all<'a>(
    groups: &Groups,
    readies: impl IntoIterator<Item = (&'a mut LogStorage, &'a Ready)>,
) -> Result<()> {
    let updates = readies.into_iter().map(|(storage, ready)| (storage, ready.into()));
    let group_updates = write_updates(groups, updates)?;
    let last =
        group_updates.iter().map(|group| &*group.storage).max_by_key(|storage| storage.sync_ticket);
    let Some(last) = last else { return Ok(()) };
    // DURABILITY: as in `LogStorage::save`. Tickets are ordered across groups, so waiting for the
    // latest one covers all of them.
    Ok(last.log.syncer().wait(last.sync_ticket)?)
}

/// As [`save_all`], but does not wait. The writes are visible immediately, and durable once the
/// returned ticket is.
///
/// # Errors
/// As [`LogStorage::write`]; `Invalid` for a log of another directory.
pub fn write_all<'a>(
    groups: &Groups,
    updates: impl IntoIterator<Item = (&'a mut LogStorage, Update<'a>)>,
) -> Result<Ticket> {
    let group_updates = write_updates(groups, updates)?;
    let written = group_updates.iter().map(|group| group.storage.log.written()).max();
    // There were no updates; an empty write still yields a ticket.
    written.map_or_else(|| Ok(groups.write([])?), Ok)
}

fn write_updates<'a>(
    groups: &Groups,
    updates: impl IntoIterator<Item = (&'a mut LogStorage, Update<'a>)>,
) -> Result<Vec<GroupUpdate<'a>>> {
    let prepare = |(storage, update): (&'a mut LogStorage, Update<'a>)| {
        // DURABILITY: each snapshot file is synced before the batch that marks it is written.
        let installed = storage.view.install_snapshot_of(&update)?;
        Ok(GroupUpdate { storage, update, installed })
    };
    let mut group_updates = updates.into_iter().map(prepare).collect::<Result<Vec<_>>>()?;
    write_changes(groups, &mut group_updates)?;
    Ok(group_updates)
}

/// Writes the updates as one batch, or splits them if they exceed the batch limit.
fn write_changes(groups: &Groups, group_updates: &mut [GroupUpdate<'_>]) -> Result<()> {
    let mut logs = Vec::with_capacity(group_updates.len());
    let mut all_changes = Vec::with_capacity(group_updates.len());
    for GroupUpdate { storage, update, installed } in group_updates.iter_mut() {
        all_changes.push(storage.changes(update, installed.as_ref())?);
        logs.push(storage);
    }
    let batches: Vec<_> = all_changes.iter().map(Changes::batch).collect();
    let count = batches.len();
    let written = groups.write(logs.iter_mut().map(|storage| &mut storage.log).zip(&batches));
    match written {
        Ok(ticket) => {
            for (storage, changes) in logs.iter_mut().zip(&all_changes) {
                storage.record_write(changes, ticket);
            }
            Ok(())
        }
        Err(hardlog::Error::TooLarge { .. }) if count > 1 => {
            let (head, tail) = group_updates.split_at_mut(count / 2);
            write_changes(groups, head)?;
            write_changes(groups, tail)
        }
        Err(hardlog::Error::TooLarge { .. }) => {
            for (storage, changes) in logs.iter_mut().zip(&all_changes) {
                let ticket = storage.write_changes(changes)?;
                storage.record_write(changes, ticket);
            }
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}
