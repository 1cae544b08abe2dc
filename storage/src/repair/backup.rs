//! File copies made during a repair: the backup and the quarantined files.
//!
//! INVARIANT: a copy gets its final name only after it is synced, and an existing file with
//! identical contents is accepted. An interrupted copy can therefore be restarted.

use std::{collections::BTreeSet, io};

use crate::{
    backup::{copy::FileLocation, copy_in_order, files_in_copy_order},
    directory::{Inventory, copy_mark::mark_as_copy},
    entry::LogId,
    error::{Error, Result},
    fs::{Dir, Fs, write_full},
    layout::segment_name,
    maintenance::quarantine::quarantine_file,
    repair::{Refusal, RepairError},
    segment::file::SegmentFile,
};

/// Hard-links a file of the log into the backup. If the function returns an error, the file is
/// copied instead.
pub type Linker<'a> = &'a dyn Fn(Dir, &str) -> io::Result<()>;

/// Returns whether the log `log_id` must still be copied to `to`, which then holds nothing, or the
/// files of an interrupted backup of its current state. `log` lists the files of the log, whose
/// lock the caller holds.
///
/// # Errors
/// `Refused` if `to` holds anything else, including the log itself. The same log in an earlier
/// state is accepted if `allows_earlier`.
pub(crate) fn needs_backup(
    to: &dyn Fs,
    log: &Inventory,
    log_id: LogId,
    allows_earlier: bool,
) -> Result<bool, RepairError> {
    let found = match Inventory::of(to, to.lock_state(), &[Dir::Root, Dir::Snapshots]) {
        Err(e) if e.is_not_found() => return Ok(true),
        other => other?,
    };
    let taken = Err(Refusal::PlaceTaken(to.root().display().to_string()).into());
    // The lock identifies the log's own directory under any path.
    if found.lock.is_held() || found.foreign.iter().any(|name| name != "lost+found") {
        return taken;
    }
    let newest = |files: &Inventory| files.segments.keys().next_back().copied();
    let names = |files: &Inventory| -> BTreeSet<String> {
        files_in_copy_order(files).into_iter().flatten().map(|file| file.name).collect()
    };
    // A backup copies the newest segment before the others.
    let has_newest = found.segments.is_empty() || newest(&found) == newest(log);
    if has_newest && names(&found).is_subset(&names(log)) {
        return Ok(true);
    }
    // An unreadable file shows nothing, so the directory counts as taken.
    let is_of_log = |id| SegmentFile::open(to, id).is_ok_and(|file| file.header.log_id == log_id);
    let is_earlier = newest(&found) < newest(log) && found.segments.into_keys().any(is_of_log);
    if is_earlier && allows_earlier { Ok(false) } else { taken }
}

/// Copies all files of the log to `to`. Index files, snapshots and all segments except the newest
/// are immutable, so they are hard-linked if `link` succeeds.
pub(crate) fn backup(
    from: &dyn Fs,
    to: &dyn Fs,
    inventory: &Inventory,
    link: Option<Linker<'_>>,
) -> Result<(), RepairError> {
    to.make_dirs().map_err(|e| Error::io("make directories in", to.root(), e))?;
    let mut parts = files_in_copy_order(inventory);
    // Skip the files that an interrupted backup has already copied. Refuse to overwrite a file
    // that has the same name but other contents.
    for part in &mut parts {
        for file in std::mem::take(part) {
            if !file.at(to).exists()? {
                part.push(file);
            } else if !file.at(from).has_same_contents(file.at(to))? {
                let place = file.at(to).path().display().to_string();
                return Err(Refusal::PlaceTaken(place).into());
            }
        }
    }
    // Only now is it certain that `to` is not another node's log.
    mark_as_copy(to)?;
    let newest = inventory.segments.keys().next_back().map(|&id| segment_name(id));
    Ok(copy_in_order(to, parts, |file| {
        let link = link.filter(|_| newest.as_ref() != Some(&file.name));
        if link.is_none_or(|link| link(file.dir, &file.name).is_err()) {
            file.at(from).copy_to(file.at(to), None)?;
        }
        Ok(())
    })?)
}

/// Preserves a file in `quarantine/` and writes `note` next to it. The caller must sync the
/// directory.
pub(crate) fn quarantine_with_note(fs: &dyn Fs, dir: Dir, name: &str, note: &str) -> Result<()> {
    let note_name = format!("{}.note", quarantine_file(fs, dir, name)?);
    let at = FileLocation::new(fs, Dir::Quarantine, &note_name);
    if at.exists()? {
        return Ok(());
    }
    at.write_atomically(|out| write_full(out, note.as_bytes(), 0).map_err(|e| at.error("write", e)))
}
