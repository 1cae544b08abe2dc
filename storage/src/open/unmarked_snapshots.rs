//! Limits the snapshots that were committed but never marked. A crash between the two steps leaves
//! such a file, and only a later mark would release it. Repeated crashes could fill the disk so that
//! no later snapshot fits.

use std::collections::BTreeMap;

use crate::{
    batch::groups::GroupNumber, directory::Inventory, failures::report, fs::Dir,
    hard_state::data_loss::DataLoss, layout::SnapshotName, write::Wal,
};

/// Removes the snapshots that are newer than their group's mark, except for the newest
/// `snapshots_kept`. Returns the removed paths. After a failure, the next open tries again.
pub(super) fn remove_surplus(wal: &Wal, found: &Inventory) -> Vec<String> {
    let mut by_group: BTreeMap<GroupNumber, Vec<SnapshotName>> = BTreeMap::new();
    for (name, _) in found.snapshot_files() {
        by_group.entry(name.group).or_default().push(name);
    }
    let kept = wal.options.snapshots_kept.max(1);
    by_group.retain(|_, names| names.len() > kept);
    // A backup may be copying the files.
    if by_group.is_empty() || wal.fs.is_pinned() {
        return Vec::new();
    }
    let mut removed = Vec::new();
    // A damaged group keeps all files, because its repair may need one whose mark was lost.
    for log in wal.logs().iter().filter(|log| log.corruption.is_none()) {
        let Some(mut names) = by_group.remove(&log.number) else { continue };
        let state = &log.version().state;
        let marked = state.mark.map(|mark| SnapshotName::new(log.number, mark.id));
        let lacks_marked = marked.is_some_and(|marked| !names.contains(&marked));
        if lacks_marked || state.data_loss() >= Some(DataLoss::SyncedData) {
            continue;
        }
        names.retain(|name| Some(*name) > marked);
        for &name in &names[..names.len().saturating_sub(kept)] {
            // DURABILITY: no directory sync. If the file reappears, the next open removes it again.
            match wal.snapshots.remove(name) {
                Ok(()) => removed.push(format!("{}/{}", Dir::Snapshots.name(), name.file_name())),
                Err(e) => report(&*wal.fs, "delete snapshots", &e),
            }
        }
    }
    removed
}
