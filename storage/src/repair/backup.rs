//! File copies made during a repair: the backup and the quarantined files.
//!
//! INVARIANT: a copy gets its final name only after it is synced, and an existing file with
//! identical contents is accepted. An interrupted copy can therefore be restarted.

use std::io;

use crate::{
    backup::{
        LogFile,
        copy::{FileLocation, copy, exists, have_same_contents, path, write_atomically},
        copy_in_order, files_in_copy_order,
    },
    directory::Inventory,
    error::{Error, Result},
    fs::{Dir, Fs, write_full},
    layout::segment_name,
    repair::{Refusal, RepairError},
    write::quarantine::quarantine_file,
};

/// Hard-links a file of the log into the backup. If the function returns an error, the file is
/// copied instead.
pub type Linker<'a> = &'a dyn Fn(Dir, &str) -> io::Result<()>;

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
            if !exists(file.at(to))? {
                part.push(file);
            } else if !have_same_contents(file.at(from), file.at(to))? {
                let place = path(file.at(to)).display().to_string();
                return Err(Refusal::PlaceTaken(place).into());
            }
        }
    }
    let newest = inventory.segments.keys().next_back().map(|&id| segment_name(id));
    copy_in_order(to, parts, |mut part| {
        // Try to hard-link each file, and keep in `part` only the files that must be copied.
        part.retain(|LogFile { dir, name, .. }| {
            let link = link.filter(|_| newest.as_ref() != Some(name));
            link.is_none_or(|link| link(*dir, name).is_err())
        });
        check_free_space(to, part.iter().map(|file| file.len).sum())?;
        for file in part {
            copy(file.at(from), file.at(to), None)?;
        }
        Ok(())
    })
}

/// Refuses the repair unless `needed` bytes plus a safety margin are free.
pub(crate) fn check_free_space(fs: &dyn Fs, needed: u64) -> Result<(), RepairError> {
    const MARGIN: u64 = 4 << 20;
    let free = fs.free_space().map_err(|e| Error::io("free space of", fs.root(), e))?;
    if free < needed.saturating_add(MARGIN) {
        let place = fs.root().display().to_string();
        return Err(Refusal::NoRoom { place, needed: needed.saturating_add(MARGIN), free }.into());
    }
    Ok(())
}

/// Preserves a file in `quarantine/` and writes `note` next to it. The caller must sync the
/// directory.
pub(crate) fn quarantine_with_note(fs: &dyn Fs, dir: Dir, name: &str, note: &str) -> Result<()> {
    let note_file = format!("{}.note", quarantine_file(fs, dir, name)?);
    let note_file = FileLocation::new(fs, Dir::Quarantine, note_file.as_str());
    if exists(note_file)? {
        return Ok(());
    }
    write_atomically(note_file, &mut |out| {
        write_full(out, note.as_bytes(), 0).map_err(|e| Error::io("write", path(note_file), e))
    })
}
