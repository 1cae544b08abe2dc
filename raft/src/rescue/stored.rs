//! Reads the entry ids and snapshots of a log that is not open.

use std::{cell::Cell, ops::ControlFlow, sync::Arc};

use hardlog::{
    EntryId, Index, LogId, MasterKey, Mode, Options, SnapshotStore,
    fs::Fs,
    inspect::{LiveEntries, LiveItem},
};

use crate::{boot, error::Error, identity};

/// Checks that the stopped node in `fs` could restore its state without a snapshot from a peer.
/// Changes no file. It passes if damage hides the log's index range, since such a log does not open.
///
/// # Errors
/// Those with which the node's start would fail: `NoSnapshot`, `SnapshotAhead`, or `Log`, which
/// holds `Corrupt` if no snapshot is usable.
pub fn check_snapshot(
    fs: &Arc<dyn Fs>,
    entries: &LiveEntries,
    keys: &[MasterKey],
) -> Result<(), Error> {
    let report = entries.report();
    let summary = &report.summary;
    let Some((log_id, (first, _))) = summary.log_id.zip(summary.window) else { return Ok(()) };
    let store = snapshots(fs, log_id, report.mode, keys);
    let choose = |id_at: IdAt<'_>| boot::usable_snapshot(&store, summary.mark, first, id_at);
    with_ids(entries, &**fs, choose).map_err(Error::Log)??;
    check_end(entries, &**fs, &store)
}

/// Fails if the log names no other voter, and ends before one of its snapshots.
pub(super) fn check_end(
    entries: &LiveEntries,
    fs: &dyn Fs,
    store: &SnapshotStore,
) -> Result<(), Error> {
    let summary = &entries.report().summary;
    let Some((log_id, (_, next))) = summary.log_id.zip(summary.window) else { return Ok(()) };
    let owner = summary.slot(identity::NODE_SLOT).and_then(|value| identity::decode(&value));
    let members = boot::members(|slot| summary.slot(slot))?;
    if !members.is_empty() && owner.is_some_and(|(id, _)| !members.is_sole_voter(id)) {
        return Ok(());
    }
    let index = next.saturating_sub(1);
    let last = with_ids(entries, fs, |id_at| id_at(index)).map_err(Error::Log)?;
    let last = last.unwrap_or(EntryId::new(index, 0));
    boot::LogEnd { log_id, last, mark: summary.mark }.check_sole_voter(store)
}

pub(super) fn snapshots(
    fs: &Arc<dyn Fs>,
    log_id: LogId,
    mode: Mode,
    keys: &[MasterKey],
) -> SnapshotStore {
    let keys = if mode == Mode::Encrypted { keys } else { &[] };
    SnapshotStore::new(Arc::clone(fs), log_id, &Options::new().keys(keys.iter().cloned()))
}

/// Returns the id of the entry at an index, which may be the one before the first, unless it is lost.
pub(super) type IdAt<'a> = &'a dyn Fn(Index) -> Option<EntryId>;

/// Runs `decide` with the log's ids. Fails if one could not be read, because it then seemed lost.
pub(super) fn with_ids<T>(
    entries: &LiveEntries,
    fs: &dyn Fs,
    decide: impl FnOnce(IdAt<'_>) -> T,
) -> hardlog::Result<T> {
    let failure = Cell::new(None);
    let decision = decide(&|index| {
        let mut id = entries.report().summary.prev.filter(|prev| prev.index == index);
        let read = entries.entries(fs, index..=index, &mut |row| {
            if let LiveItem::Entry(entry) = row {
                id = Some(entry.id);
            }
            ControlFlow::Break(())
        });
        if let Err(error @ hardlog::Error::Io { .. }) = read {
            failure.set(Some(error));
        }
        id
    });
    failure.take().map_or(Ok(decision), Err)
}
