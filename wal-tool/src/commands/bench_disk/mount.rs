//! Identifies the file system and device that a directory is on, for `bench-disk`.
//!
//! The information comes from `/proc/self/mountinfo` and `/sys/dev/block`. If those are missing or
//! cannot be parsed, the fields are left empty.

use std::{fs, path::Path};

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
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let path = dir.canonicalize().unwrap_or_else(|_| dir.to_path_buf());
        let Some((mut mount, numbers)) = find(&table, &path) else { return Self::default() };
        // For a partition, the queue attributes are on the parent device.
        let places = ["queue/rotational", "../queue/rotational"];
        let rotational = places
            .iter()
            .find_map(|place| fs::read_to_string(format!("/sys/dev/block/{numbers}/{place}")).ok());
        mount.rotating = rotational.and_then(|rotational| match rotational.trim() {
            "0" => Some(false),
            "1" => Some(true),
            _ => None,
        });
        mount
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

/// Returns the mount that contains `path`, and its `major:minor` device number. The deepest mount
/// point wins; among mounts on the same point, the last one wins.
fn find(table: &str, path: &Path) -> Option<(Mount, String)> {
    let mut best: Option<(usize, Mount, String)> = None;
    for line in table.lines() {
        let Some((front, back)) = line.split_once(" - ") else { continue };
        let front: Vec<&str> = front.split(' ').collect();
        let mut back = back.split(' ');
        let (Some(numbers), Some(place)) = (front.get(2), front.get(4)) else { continue };
        let place = place.replace("\\040", " ");
        if !path.starts_with(&place) || best.as_ref().is_some_and(|(len, ..)| *len > place.len()) {
            continue;
        }
        let mut word = || back.next().unwrap_or_default().to_owned();
        let mount = Mount { kind: word(), device: word(), rotating: None };
        best = Some((place.len(), mount, (*numbers).to_owned()));
    }
    best.map(|(_, mount, numbers)| (mount, numbers))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
22 27 0:21 / /proc rw,relatime - proc proc rw
27 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
25 24 0:23 / /dev/shm rw,relatime - tmpfs tmpfs rw
31 27 8:17 / /my\\040disk rw - xfs /dev/sdb1 rw
32 27 8:33 / /my\\040disk rw - nfs4 server:/x rw
rubbish";

    #[test]
    fn the_deepest_and_most_recent_mount_is_chosen() {
        let of = |path: &str| {
            let (mount, numbers) = find(TABLE, Path::new(path)).expect("a mount contains the path");
            (mount.kind, mount.device, numbers)
        };
        let is = |kind: &str, device: &str, numbers: &str| {
            (kind.to_owned(), device.to_owned(), numbers.to_owned())
        };
        assert_eq!(of("/data/n1"), is("ext4", "/dev/vda", "254:0"));
        assert_eq!(of("/dev/shm/n1"), is("tmpfs", "tmpfs", "0:23"));
        // Paths are compared by component, not by string prefix.
        assert_eq!(of("/dev/shmx"), is("ext4", "/dev/vda", "254:0"));
        assert_eq!(of("/my disk/n1"), is("nfs4", "server:/x", "8:33"));
        assert_eq!(find("", Path::new("/")), None);
    }

    #[test]
    fn memory_and_remote_file_systems_are_recognised() {
        let of = |kind: &str| Mount { kind: kind.to_owned(), ..Mount::default() };
        let all = ["ext4", "tmpfs", "nfs4", "fuse.sshfs", ""];
        let rotational = all.map(|kind| (of(kind).is_memory(), of(kind).is_remote()));
        let (no, memory, remote) = ((false, false), (true, false), (false, true));
        assert_eq!(rotational, [no, memory, remote, remote, no]);
    }
}
