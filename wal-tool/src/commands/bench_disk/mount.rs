//! Identifies the file system and device that a directory is on, for `bench-disk`.
//!
//! The information comes from `/proc/self/mountinfo` and `/sys/dev/block`. If those are missing or
//! cannot be parsed, the fields are left empty.

use std::{fs, path::Path};

use hardlog_adapter_core::mount::mount_of;

/// A mounted file system.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The file system type, such as `ext4`. Empty if unknown.
    pub(crate) kind: String,
    /// The mount source, such as `/dev/sda1`.
    pub(crate) device: String,
    /// Whether the kernel reports the device as rotational. `None` if unknown.
    pub(crate) rotating: Option<bool>,
}

impl Mount {
    /// Looks up the mount that contains `dir`, following symlinks.
    pub(crate) fn of(dir: &Path) -> Self {
        let Some(mount) = mount_of(dir) else { return Self::default() };
        let (major, minor) = mount.numbers;
        // For a partition, the queue attributes are on the parent device.
        let places = ["queue/rotational", "../queue/rotational"];
        let rotational = places.iter().find_map(|place| {
            fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{place}")).ok()
        });
        let rotating = rotational.and_then(|rotational| match rotational.trim() {
            "0" => Some(false),
            "1" => Some(true),
            _ => None,
        });
        Self { kind: mount.kind, device: mount.device, rotating }
    }

    /// Returns whether this is an in-memory file system.
    pub(crate) fn is_memory(&self) -> bool {
        ["tmpfs", "ramfs", "devtmpfs"].contains(&self.kind.as_str())
    }

    /// Returns whether another machine or a user-space program handles syncs.
    pub(crate) fn is_remote(&self) -> bool {
        let kinds = ["nfs", "cifs", "smb", "ceph", "fuse", "9p", "virtiofs", "glusterfs"];
        kinds.iter().any(|kind| self.kind.starts_with(kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_remote_file_systems_are_recognised() {
        let of = |kind: &str| Mount { kind: kind.to_owned(), ..Mount::default() };
        let all = ["ext4", "tmpfs", "nfs4", "fuse.sshfs", ""];
        let rotational = all.map(|kind| (of(kind).is_memory(), of(kind).is_remote()));
        let (no, memory, remote) = ((false, false), (true, false), (false, true));
        assert_eq!(rotational, [no, memory, remote, remote, no]);
    }
}
