//! Checks, when a writer takes the lock, that the file system behaves as the log requires.
//!
//! A probe that cannot run, for example on a full or read-only disk, finds nothing.

use std::{
    fs,
    io::{self, ErrorKind},
};

use rustix::{fs::AtFlags, io::Errno};

use super::{
    dirs::{Dirs, create_file},
    system,
};
use crate::fs::{Dir, RENAME_PROBE};

const LOSES_RENAMED_FILES: &str = "this file system cannot use an open file after it is renamed, \
    like a Windows drive under WSL or a bind mount of Docker Desktop; move the log to a native \
    file system or a Docker volume";

/// Fails if the log cannot work on its file system, and warns if a guarantee does not hold there.
/// The caller holds the lock, so no other process uses [`RENAME_PROBE`].
pub(super) fn check_file_system(dirs: &Dirs) -> io::Result<()> {
    let Ok(tmp) = dirs.get(Dir::Tmp) else { return Ok(()) };
    if let Some(file_system) = system::copy_on_write_name(&tmp) {
        tracing::warn!(
            path = %dirs.path.display(),
            file_system,
            "a copy-on-write file system may not honour the log's reserved space, so votes and \
             trims can fail if it fills up; keep free space on it"
        );
    }
    let adopt = |file: &fs::File| dirs.try_hand_over(&tmp, RENAME_PROBE[0], file);
    check_new_file(&tmp, adopt, |file| rustix::fs::fstat(file).map(drop))
}

/// Fails if `adopt` cannot give a new file to the log's owner, or if `stat` no longer finds the
/// open file after its rename. Every segment is renamed into place while it is open.
fn check_new_file(
    tmp: &fs::File,
    adopt: impl Fn(&fs::File) -> io::Result<()>,
    stat: impl Fn(&fs::File) -> Result<(), Errno>,
) -> io::Result<()> {
    // DURABILITY: nothing is synced. The next probe deletes a file that a crash leaves.
    let delete = || RENAME_PROBE.map(|name| rustix::fs::unlinkat(tmp, name, AtFlags::empty()));
    // The files rarely exist.
    let _ = delete();
    let Ok(file) = create_file(tmp, RENAME_PROBE[0]) else { return Ok(()) };
    let refusal = adopt(&file).err().filter(|error| error.kind() == ErrorKind::PermissionDenied);
    let is_lost = rustix::fs::renameat(tmp, RENAME_PROBE[0], tmp, RENAME_PROBE[1]).is_ok()
        && matches!(stat(&file), Err(Errno::NOENT | Errno::STALE));
    drop(file);
    // One of the names is missing, and the next probe deletes a leftover.
    let _ = delete();
    refusal.map_or(Ok(()), Err)?;
    if is_lost { Err(io::Error::new(ErrorKind::Unsupported, LOSES_RENAMED_FILES)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_that_loses_renamed_files_is_refused_and_no_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        let tmp = fs::File::open(dir.path()).unwrap();
        // An earlier probe was killed.
        fs::write(dir.path().join(RENAME_PROBE[0]), b"").unwrap();
        let stat_by_old_name =
            |_: &fs::File| rustix::fs::statat(&tmp, RENAME_PROBE[0], AtFlags::empty()).map(drop);
        let error = check_new_file(&tmp, |_| Ok(()), stat_by_old_name).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

        check_new_file(&tmp, |_| Ok(()), |file| rustix::fs::fstat(file).map(drop)).unwrap();
        check_new_file(&tmp, |_| Ok(()), |_| Err(Errno::IO)).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
