//! Moves the snapshots of dropped or lost entries to `quarantine/`. Once the log had grown again, such
//! a snapshot would pass for one of the new entries.

use std::io::ErrorKind;

use crate::{
    batch::{Op, groups::GroupNumber},
    directory::Inventory,
    error::{Error, Result},
    fs::{Access, Dir},
    hard_state::data_loss::DataLoss,
    layout::SnapshotName,
    maintenance::{delete::old_snapshots::marks_in, quarantine::quarantine_file},
    read::published::PublishedLog,
    snapshot::continuity::{is_past_log, may_cover_lost_entries},
    write::Wal,
};

/// Removes each unmarked snapshot that lies past the end of its log and has a namesake in
/// `quarantine/`, where an interrupted truncation has put it. Returns the removed paths.
pub(super) fn remove(wal: &Wal, found: &Inventory) -> Result<Vec<String>> {
    let fs = &*wal.fs;
    let mut removed = Vec::new();
    for name in past_the_end(wal, found) {
        let file = name.file_name();
        match fs.open(Dir::Quarantine, &file, Access::Read) {
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::NotFound => continue,
            Err(e) => return Err(Error::io("open", fs.file_path(Dir::Quarantine, &file), e)),
        }
        // The namesake may be an older file with other contents.
        move_to_quarantine(wal, name)?;
        removed.push(format!("{}/{file}", Dir::Snapshots.name()));
    }
    Ok(removed)
}

/// Removes the snapshots that may cover lost entries of a log that records a lost vote, before
/// `ops` acknowledge that. Until then a repair can continue from them. After a lesser loss the node
/// follows a leader, and may be installing such a file.
#[cold]
pub(crate) fn remove_lost(wal: &Wal, log: &PublishedLog, ops: &[Op<'_>]) -> Result<()> {
    wal.check_process()?;
    let state = log.newest().state.clone();
    if state.data_loss() != Some(DataLoss::Vote) {
        return Ok(());
    }
    let mark = marks_in(ops).chain(state.mark).max_by_key(|mark| mark.id.index);
    for file in wal.snapshots.of_group(log.number).list()? {
        if may_cover_lost_entries(file.id, state.first..state.next, mark) {
            tracing::warn!(id = ?file.id, "moving a snapshot of lost entries to quarantine/");
            make_dirs(wal)?;
            move_to_quarantine(wal, SnapshotName::new(log.number, file.id))?;
        }
    }
    Ok(())
}

/// Moves the snapshots of the groups from number `next_group` on, if a lost vote is recorded. The lost
/// end of the log may have added those groups, and a later open would take them for removed ones.
pub(super) fn keep_of_lost_groups(wal: &Wal, found: &Inventory, next_group: GroupNumber) {
    if wal.group0.version().state.data_loss() != Some(DataLoss::Vote) {
        return;
    }
    for (name, _) in found.snapshot_files().filter(|(name, _)| name.group >= next_group.max(1)) {
        tracing::warn!(file = name.file_name(), "moving a snapshot of a lost group to quarantine/");
        // The other groups must open even if the disk is full.
        if let Err(error) = make_dirs(wal).and_then(|()| move_to_quarantine(wal, name)) {
            tracing::warn!(%error, "cannot quarantine the snapshot; copy it before the next open");
        }
    }
}

fn make_dirs(wal: &Wal) -> Result<()> {
    wal.fs.make_dirs().map_err(|e| Error::io("make directories in", wal.fs.root(), e))
}

fn move_to_quarantine(wal: &Wal, name: SnapshotName) -> Result<()> {
    let fs = &*wal.fs;
    quarantine_file(fs, Dir::Snapshots, &name.file_name())?;
    // DURABILITY: the quarantined name, before the original is removed.
    fs.sync_names(Dir::Quarantine)?;
    wal.snapshots.remove(name)?;
    // DURABILITY: the file must not reappear after the log has grown past its index.
    fs.sync_names(Dir::Snapshots)
}

fn past_the_end(wal: &Wal, found: &Inventory) -> Vec<SnapshotName> {
    let writer = wal.writer();
    let is_past = |name: &SnapshotName| {
        // The end of a corrupt group's log is unknown.
        let log = writer.groups.log(name.group).filter(|log| log.corruption.is_none());
        log.map(|log| log.version())
            .is_some_and(|it| is_past_log(name.index, it.state.next, it.state.mark))
    };
    found.snapshot_files().map(|(name, _)| name).filter(is_past).collect()
}
