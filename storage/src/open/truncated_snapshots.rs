//! Finishes a truncation that was interrupted between the rename of its segment and the removal of
//! the snapshots of the dropped entries. Once the log had grown again, such a snapshot would pass for
//! one of the new entries.

use std::io::ErrorKind;

use crate::{
    directory::Inventory,
    error::{Error, Result},
    fs::{Access, Dir},
    layout::SnapshotName,
    maintenance::quarantine::quarantine_file,
    snapshot::is_past_log,
    write::Wal,
};

/// Removes each unmarked snapshot that lies past the end of its log and has a namesake in
/// `quarantine/`, where a truncation puts it first. Returns the removed paths.
pub(super) fn remove(wal: &Wal, found: &Inventory) -> Result<Vec<String>> {
    let fs = &*wal.fs;
    // DURABILITY: explained at the two calls below.
    let sync = |dir| fs.sync_dir(dir).map_err(|e| Error::io("sync", fs.dir_path(dir), e));
    let mut removed = Vec::new();
    for name in past_the_end(wal, found) {
        let file = name.file_name();
        match fs.open(Dir::Quarantine, &file, Access::Read) {
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::NotFound => continue,
            Err(e) => return Err(Error::io("open", fs.file_path(Dir::Quarantine, &file), e)),
        }
        // The namesake may be an older file with other contents.
        quarantine_file(fs, Dir::Snapshots, &file)?;
        // DURABILITY: the quarantined name, before the original is removed.
        sync(Dir::Quarantine)?;
        wal.snapshots.remove(name)?;
        // DURABILITY: the file must not reappear after the log has grown past its index.
        sync(Dir::Snapshots)?;
        removed.push(format!("{}/{file}", Dir::Snapshots.name()));
    }
    Ok(removed)
}

fn past_the_end(wal: &Wal, found: &Inventory) -> Vec<SnapshotName> {
    let of_default_log = found.snapshots.keys().map(|&(index, term)| (0, index, term));
    let keys = of_default_log.chain(found.group_snapshots.keys().copied());
    let mut names: Vec<_> =
        keys.map(|(group, index, term)| SnapshotName { group, index, term }).collect();
    let writer = wal.writer();
    // The end of a corrupt group's log is unknown.
    let corrupt = writer.groups.logs().iter().filter(|log| log.corruption.is_some());
    let corrupt: Vec<_> = corrupt.map(|log| log.number).collect();
    names.retain(|name| {
        let Some(log) = writer.groups.log(name.group) else { return false };
        let state = &log.version().state;
        is_past_log(name.index, state.next, state.mark) && !corrupt.contains(&name.group)
    });
    names
}
