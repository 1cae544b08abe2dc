//! New files of a log keep the group access that an operator has given it.

use std::io::Write;

use super::*;
use crate::{Entry, EntryId, Log, Options};

const SEGMENT: &str = "00000000000000000001.wal";

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

/// Returns the directory, and all files and directories in it.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(dir).into_iter().flatten();
    let below = children.flat_map(|child| tree(&child.unwrap().path()));
    below.chain([dir.to_owned()]).collect()
}

fn set_modes(dir: &Path, file_mode: u32, dir_mode: u32) {
    for path in tree(dir) {
        let mode = if path.is_dir() { dir_mode } else { file_mode };
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
}

/// Writes segments, index files and snapshots, and trims so that segments are recycled. Returns the
/// paths that did not exist before.
fn write_files(log: &mut Log, dir: &Path) -> Vec<PathBuf> {
    let before = tree(dir);
    for _ in 0..3 {
        let first = log.next_log_index();
        for index in first..first + 8 {
            log.append(&[Entry::new(index, 1, vec![7; 20_000])]).unwrap();
            log.sync().unwrap();
        }
        let mut writer = log.snapshots().begin(EntryId::new(first, 1), b"").unwrap();
        writer.write_all(b"state").unwrap();
        log.mark_snapshot(writer.commit().unwrap()).unwrap();
        log.trim_prefix(first).unwrap();
        log.reclaim().unwrap();
    }
    let new: Vec<_> = tree(dir).into_iter().filter(|path| !before.contains(path)).collect();
    for extension in ["wal", "idx", "snap"] {
        assert!(
            new.iter().any(|path| path.extension().unwrap_or_default() == extension),
            "{new:?}"
        );
    }
    new
}

fn assert_modes(paths: &[PathBuf], file_mode: u32, dir_mode: u32) {
    for path in paths {
        let expected = if path.is_dir() { dir_mode } else { file_mode };
        assert_eq!(fs::metadata(path).unwrap().mode() & 0o777, expected, "{path:?}");
    }
}

#[test]
fn new_files_follow_a_grant_and_a_revocation_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    set_modes(dir, 0o600, 0o755);
    let mut log = Log::create(dir, options()).unwrap();
    assert_modes(&write_files(&mut log, dir), 0o600, 0o700);

    set_modes(dir, 0o640, 0o750);
    fs::remove_dir_all(dir.join("snapshots")).unwrap();
    assert_modes(&write_files(&mut log, dir), 0o640, 0o750);

    set_modes(dir, 0o600, 0o700);
    assert_modes(&write_files(&mut log, dir), 0o600, 0o700);
}

#[test]
fn a_new_file_gets_the_group_of_the_segments_but_no_access_for_others() {
    let (dir, disk) = new_disk();
    disk.create(Dir::Root, SEGMENT).unwrap();
    let segment = dir.path().join("log").join(SEGMENT);
    fs::set_permissions(&segment, fs::Permissions::from_mode(0o666)).unwrap();
    // Only root can choose any group.
    let _ = std::os::unix::fs::chown(&segment, None, Some(61_234));
    disk.create(Dir::Quarantine, "new").unwrap();
    let new = fs::metadata(dir.path().join("log/quarantine/new")).unwrap();
    assert_eq!(new.mode() & 0o777, 0o660);
    assert_eq!(new.gid(), fs::metadata(segment).unwrap().gid());
}

/// The group bits of such a file are the limit of its list. Alone, they would admit the group.
#[cfg(target_os = "linux")]
#[test]
fn a_new_file_gets_the_access_control_list_of_the_segments() {
    const NO_ID: u32 = u32::MAX;
    // The tag, permissions and id for the owner, one named user, the group, the mask and others.
    const ENTRIES: [(u16, u16, u32); 5] =
        [(1, 6, NO_ID), (2, 4, 61_235), (4, 0, NO_ID), (16, 4, NO_ID), (32, 0, NO_ID)];
    let mut acl = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in ENTRIES {
        acl.extend(
            [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat(),
        );
    }
    let (dir, disk) = new_disk();
    let open = |name| fs::File::open(dir.path().join("log").join(name)).unwrap();
    disk.create(Dir::Root, SEGMENT).unwrap();
    match system::set_acl(&open(SEGMENT), Some(&acl)) {
        Err(error) if error.kind() == ErrorKind::Unsupported => return,
        result => result.unwrap(),
    }
    disk.create(Dir::Tmp, "new").unwrap();
    assert_eq!(system::acl(&open("tmp/new")).unwrap(), Some(acl));
}

#[test]
fn root_gives_new_files_the_owner_and_group_that_the_log_has_now() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let give = |uid, gid| {
        tree(dir).iter().try_for_each(|path| std::os::unix::fs::chown(path, Some(uid), Some(gid)))
    };
    if give(61_234, 61_234).is_err() {
        return eprintln!("skipped: needs root");
    }
    let mut log = Log::create(dir, options()).unwrap();
    for (uid, gid) in [(61_234, 61_236), (61_235, 61_237)] {
        give(uid, gid).unwrap();
        set_modes(dir, 0o640, 0o750);
        fs::remove_dir_all(dir.join("snapshots")).unwrap();
        for path in write_files(&mut log, dir) {
            let metadata = fs::metadata(&path).unwrap();
            assert_eq!((metadata.uid(), metadata.gid()), (uid, gid), "{path:?}");
        }
    }
}

#[test]
fn the_access_of_a_log_outlasts_its_only_segment() {
    let (dir, disk) = new_disk();
    disk.create(Dir::Root, SEGMENT).unwrap();
    set_modes(&dir.path().join("log").join(SEGMENT), 0o640, 0);
    disk.create(Dir::Tmp, "first").unwrap();
    disk.rename((Dir::Root, SEGMENT), (Dir::Quarantine, SEGMENT)).unwrap();
    disk.create(Dir::Tmp, "second").unwrap();
    assert_modes(&[dir.path().join("log/tmp/second")], 0o640, 0);
}
