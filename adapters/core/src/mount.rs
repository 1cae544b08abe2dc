//! Finds the mount that holds a path. Only Linux tells, so elsewhere the result is `None`.
//!
//! The kernel names the mount of an open file, so no mount points are compared.

use std::{fs, path::Path};

/// A line of `/proc/self/mountinfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The major and minor number of the file system as a whole.
    pub numbers: (u64, u64),
    /// The type, such as `ext4`.
    pub kind: String,
    /// The source, such as `/dev/sda1`.
    pub device: String,
}

/// Returns the mount that holds `path`.
#[must_use]
pub fn mount_of(path: &Path) -> Option<Mount> {
    let prefix = format!("{} ", mount_id(path)?);
    // The paths in it need not be UTF-8.
    let table = fs::read("/proc/self/mountinfo").ok()?;
    let table = String::from_utf8_lossy(&table);
    let line = table.lines().find(|line| line.starts_with(&prefix))?;
    let (major, minor) = line.split(' ').nth(2)?.split_once(':')?;
    let mut words = line.split_once(" - ")?.1.split(' ').map(str::to_owned);
    let numbers = (major.parse().ok()?, minor.parse().ok()?);
    Some(Mount { numbers, kind: words.next()?, device: words.next()? })
}

/// Returns the number of the mount that holds `path`.
#[cfg(unix)]
#[must_use]
pub fn mount_id(path: &Path) -> Option<u64> {
    let file = fs::File::open(path).ok()?;
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(&file);
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{descriptor}")).ok()?;
    info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()
}

/// Returns `None`.
#[cfg(not(unix))]
#[must_use]
pub fn mount_id(_path: &Path) -> Option<u64> {
    None
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[test]
    fn a_path_is_on_the_deepest_mount_above_it() {
        let kind = |path: &str| super::mount_of(path.as_ref()).map(|mount| mount.kind);
        assert_eq!(kind("/proc/self/fd").as_deref(), Some("proc"));
        assert!(kind("/proc/..").is_some_and(|kind| kind != "proc"));
    }
}
