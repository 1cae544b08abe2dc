//! Measures the disk usage of directory trees, copies them, and evicts them from the page cache.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path};

use crate::device::SECTOR;

/// Returns the bytes allocated to all files under `dir`. Holes in sparse files do not count.
///
/// # Errors
/// Returns any I/O error.
pub fn used(dir: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for found in fs::read_dir(dir)? {
        let found = found?;
        let about = match found.metadata() {
            Ok(about) => about,
            // The store may delete files during the traversal.
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) => return Err(e),
        };
        sum += if about.is_dir() { used(&found.path())? } else { about.blocks() * SECTOR };
    }
    Ok(sum)
}

/// Recursively copies `from` to `to` and syncs each file.
///
/// # Errors
/// Returns any I/O error.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for found in fs::read_dir(from)? {
        let found = found?;
        let target = to.join(found.file_name());
        if found.file_type()?.is_dir() {
            copy(&found.path(), &target)?;
        } else {
            fs::copy(found.path(), &target)?;
            fs::File::open(&target)?.sync_all()?;
        }
    }
    Ok(())
}

/// Syncs the files under `dir` and removes them from the page cache. On systems other than Linux,
/// they stay in the cache.
///
/// # Errors
/// Returns any I/O error.
pub fn evict(dir: &Path) -> io::Result<()> {
    for found in fs::read_dir(dir)? {
        let found = found?;
        if found.file_type()?.is_dir() {
            evict(&found.path())?;
            continue;
        }
        let file = fs::File::open(found.path())?;
        file.sync_data()?;
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copied_directory_has_the_same_contents_and_disk_usage() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("below")).unwrap();
        fs::write(from.join("below/file"), vec![7; 100_000]).unwrap();
        copy(&from, &to).unwrap();
        assert_eq!(fs::read(to.join("below/file")).unwrap(), vec![7; 100_000]);
        fs::File::open(from.join("below/file")).unwrap().sync_all().unwrap();
        assert!(used(&to).unwrap() >= 100_000);
        assert_eq!(used(&from).unwrap(), used(&to).unwrap());
    }
}
