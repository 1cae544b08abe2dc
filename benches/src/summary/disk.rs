//! Checks the directory to measure, and identifies its file system.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    process::Command,
};

use hardlog::{
    fs::{DiskFs, Fs},
    internal::printable,
};
use hardlog_adapter_core::mount::mount_of;
use tempfile::TempDir;

/// The end of an error message.
pub(super) const ADVICE: &str = "choose another directory with `cargo bench -- DIR`";
/// The free space that the summary needs. A growing log takes the most.
const SPACE_NEEDED: u64 = 1 << 30;
const MEMORY_FILE_SYSTEMS: [&str; 4] = ["tmpfs", "ramfs", "devtmpfs", "mfs"];

/// A writable directory and its file system.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The absolute path of the directory.
    pub dir: PathBuf,
    pub(super) mount: Option<Mount>,
}

/// A mounted file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mount {
    pub(super) device: String,
    /// The type, such as `ext4`.
    pub(super) kind: String,
}

impl Disk {
    /// Examines `dir`.
    ///
    /// # Errors
    /// Fails unless `dir` is a writable directory.
    pub fn of(dir: &Path) -> io::Result<Self> {
        check_writable(dir)?;
        let dir = dir.canonicalize()?;
        let mount =
            mount_of(&dir).map(|it| Mount { device: it.device, kind: it.kind }).or_else(|| {
                let table = Command::new("mount").output().ok()?.stdout;
                find_in_bsd_table(&String::from_utf8_lossy(&table), &dir)
            });
        Ok(Self { dir, mount })
    }

    /// Returns whether the file system is in memory, where a sync does nothing.
    #[must_use]
    pub fn is_memory(&self) -> bool {
        self.mount.as_ref().is_some_and(|mount| MEMORY_FILE_SYSTEMS.contains(&&*mount.kind))
    }

    /// Checks that there is enough free space for the summary.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] otherwise.
    pub fn check_space(&self) -> io::Result<()> {
        // If the free space is unknown, a full disk is reported when a write fails.
        let free = DiskFs::new(&self.dir).free_space().unwrap_or(u64::MAX);
        if free >= SPACE_NEEDED {
            return Ok(());
        }
        let message = format!(
            "cannot measure {}: it has {} MiB free, and the benchmark needs {} MiB. Free some \
             space, or {ADVICE}",
            self.dir.display(),
            free >> 20,
            SPACE_NEEDED >> 20,
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    /// Describes the file system, such as `ext4 on /dev/sda1`.
    pub(super) fn file_system(&self) -> String {
        match &self.mount {
            Some(Mount { kind, device, .. }) if kind == device => kind.clone(),
            Some(Mount { kind, device, .. }) => format!("{kind} on {device}"),
            None => "unknown".to_owned(),
        }
    }
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", printable(&self.dir), self.file_system())
    }
}

/// Checks that the benchmarks can create their files in `dir`.
pub(crate) fn check_writable(dir: &Path) -> io::Result<()> {
    scratch(dir).map(drop)
}

/// Creates a directory in `dir` that is removed on drop.
pub(super) fn scratch(dir: &Path) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix("hardlog-bench-").tempdir_in(dir).map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::NotFound if !dir.exists() => "no such directory".to_owned(),
            io::ErrorKind::StorageFull => "the disk is full".to_owned(),
            io::ErrorKind::PermissionDenied
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::ReadOnlyFilesystem => error.kind().to_string(),
            _ => error.to_string(),
        };
        let advice = "Name a writable directory on the disk to measure";
        io::Error::new(
            error.kind(),
            format!("cannot write to {}: {cause}. {advice}", dir.display()),
        )
    })
}

/// Returns the deepest mount that contains `dir`, from lines such as `/dev/disk3s1 on /mnt (apfs,
/// local)`. Of several on one point, the last is visible.
fn find_in_bsd_table(table: &str, dir: &Path) -> Option<Mount> {
    let above = table.lines().filter_map(|line| {
        let (device, rest) = line.split_once(" on ")?;
        let (point, options) = rest.rsplit_once(" (")?;
        let kind = options.split([',', ')']).next()?.to_owned();
        dir.starts_with(point).then(|| (point.len(), Mount { device: device.to_owned(), kind }))
    });
    above.max_by_key(|(len, _)| *len).map(|(_, mount)| mount)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_mount_table_of_macos_is_understood() {
        let table = "/dev/disk3s1 on / (apfs, local)\n/dev/disk4 on /Volumes/a (2) (hfs)\n\
                     tmpfs on /tmp (tmpfs)";
        let of =
            |dir: &str| Disk { dir: dir.into(), mount: find_in_bsd_table(table, dir.as_ref()) };
        assert_eq!(of("/tmp2").file_system(), "apfs on /dev/disk3s1");
        assert_eq!(of("/Volumes/a (2)").file_system(), "hfs on /dev/disk4");
        assert_eq!(of("/tmp/a").to_string(), "/tmp/a (tmpfs)");
        assert_eq!(of("relative").file_system(), "unknown");
        assert!(of("/tmp/a").is_memory() && !of("/tmp2").is_memory());
    }

    #[test]
    fn a_bad_directory_is_named_with_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        let error = |name| Disk::of(&dir.path().join(name)).unwrap_err().to_string();
        assert!(error("none").contains("none: no such directory"), "{}", error("none"));
        assert!(error("file").contains("file: not a directory"), "{}", error("file"));
        Disk::of(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
