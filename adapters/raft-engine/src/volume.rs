//! Finds the mount that holds a path, and the space that it shares with other paths.
//!
//! A file's device number shows neither: a bind mount keeps it, and each subvolume of btrfs has its
//! own. Linux describes the mounts in `/proc`. Without that, the device number has to do.

use std::path::Path;

#[cfg(feature = "convert")]
use hardlog_adapter_core::mount::mount_id;
use hardlog_adapter_core::mount::mount_of;

/// Returns a number that is equal for the directories that share their free space.
pub(crate) fn volume_of(dir: &Path) -> Option<u64> {
    mount_of(dir).map(|mount| device_number(mount.numbers)).or_else(|| device_of(dir))
}

/// Whether `dir` is on overlayfs, which copies a file of a lower layer in order to rename it.
#[cfg(feature = "convert")]
pub(crate) fn is_layered(dir: &Path) -> bool {
    mount_of(dir).is_some_and(|mount| mount.kind == "overlay")
}

/// Whether the file `path` is a mount of its own, and not a plain part of its parent `dir`.
#[cfg(feature = "convert")]
pub(crate) fn is_separate(path: &Path, dir: &Path) -> bool {
    mount_id(path).zip(mount_id(dir)).is_some_and(|(own, other)| own != other)
}

/// Linux's encoding of a device in `st_dev`.
const fn device_number((major, minor): (u64, u64)) -> u64 {
    (minor & 0xff) | (major << 8) | ((minor & !0xff) << 12)
}

#[cfg(unix)]
fn device_of(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().as_ref().map(std::os::unix::fs::MetadataExt::dev)
}

#[cfg(not(unix))]
fn device_of(_path: &Path) -> Option<u64> {
    None
}
