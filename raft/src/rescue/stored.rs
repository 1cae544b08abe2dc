//! Reads the entry ids and snapshots of a log that is not open.

use std::{ops::ControlFlow, sync::Arc};

use hardlog::{
    EntryId, Index, LogId, MasterKey, Mode, Options, SnapshotStore,
    fs::Fs,
    inspect::{LiveEntries, LiveItem},
};

use crate::{boot, error::Error};

/// Checks that the stopped node in `fs` could restore its state without a snapshot from a peer.
/// Changes no file. It passes if damage hides the log's index range, since such a log does not open.
///
/// # Errors
/// Those with which the node's start would fail: `NoSnapshot`, or `Log`, which holds `Corrupt` if
/// no snapshot is usable.
pub fn check_snapshot(
    fs: &Arc<dyn Fs>,
    entries: &LiveEntries,
    keys: &[MasterKey],
) -> Result<(), Error> {
    let report = entries.report();
    let summary = &report.summary;
    let Some((log_id, (first, _))) = summary.log_id.zip(summary.window) else { return Ok(()) };
    let store = snapshots(fs, log_id, report.mode, keys);
    boot::usable_snapshot(&store, summary.mark, first, |index| id_at(entries, &**fs, index))?;
    Ok(())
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

/// The id of the entry at `index`, which may be the one before the first, if it can be read.
pub(super) fn id_at(entries: &LiveEntries, fs: &dyn Fs, index: Index) -> Option<EntryId> {
    let mut id = entries.report().summary.prev.filter(|prev| prev.index == index);
    // A read error is reported later, if it concerns a needed entry.
    let _ = entries.entries(fs, index..=index, &mut |row| {
        if let LiveItem::Entry(entry) = row {
            id = Some(entry.id);
        }
        ControlFlow::Break(())
    });
    id
}
