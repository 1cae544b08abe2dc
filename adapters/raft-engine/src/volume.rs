//! Finds the mount that holds a path, and the space that it shares with other paths.
//!
//! A file's device number shows neither: a bind mount keeps it, and each subvolume of btrfs has its
//! own. Linux describes the mounts in `/proc`. Without that, the device number has to do.

use std::{fs, path::Path};

/// A line of `/proc/self/mountinfo`.
struct Mount {
    /// The device of the file system as a whole.
    device: u64,
    #[cfg(feature = "convert")]
    is_overlay: bool,
}

/// Returns a number that is equal for the directories that share their free space.
pub(crate) fn volume_of(dir: &Path) -> Option<u64> {
    mount_of(dir).map(|mount| mount.device).or_else(|| device_of(dir))
}

/// Whether `dir` is on overlayfs, which copies a file of a lower layer in order to rename it.
#[cfg(feature = "convert")]
pub(crate) fn is_layered(dir: &Path) -> bool {
    mount_of(dir).is_some_and(|mount| mount.is_overlay)
}

/// Whether the file `path` is a mount of its own, and not a plain part of its parent `dir`.
#[cfg(feature = "convert")]
pub(crate) fn is_separate(path: &Path, dir: &Path) -> bool {
    mount_id(path).zip(mount_id(dir)).is_some_and(|(own, other)| own != other)
}

fn mount_of(path: &Path) -> Option<Mount> {
    let prefix = format!("{} ", mount_id(path)?);
    // The paths in it need not be UTF-8.
    let table = fs::read("/proc/self/mountinfo").ok()?;
    let table = String::from_utf8_lossy(&table);
    let line = table.lines().find(|line| line.starts_with(&prefix))?;
    let (major, minor) = line.split(' ').nth(2)?.split_once(':')?;
    Some(Mount {
        device: device_number(major.parse().ok()?, minor.parse().ok()?),
        #[cfg(feature = "convert")]
        is_overlay: line.contains(" - overlay "),
    })
}

/// Linux's encoding of a device in `st_dev`.
const fn device_number(major: u64, minor: u64) -> u64 {
    (minor & 0xff) | (major << 8) | ((minor & !0xff) << 12)
}

#[cfg(unix)]
fn mount_id(path: &Path) -> Option<u64> {
    use std::os::fd::AsRawFd;

    let file = fs::File::open(path).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()
}

#[cfg(unix)]
fn device_of(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().as_ref().map(std::os::unix::fs::MetadataExt::dev)
}

#[cfg(not(unix))]
fn mount_id(_path: &Path) -> Option<u64> {
    None
}

#[cfg(not(unix))]
fn device_of(_path: &Path) -> Option<u64> {
    None
}
