//! Output paths: new files are never created inside a log, and an empty directory is filled in
//! place.

use std::{fs, os::unix::fs::symlink, path::Path};

use hardlog_effort::files::{copy_dir, flip, list, walk};

use crate::{code, directories as logs, drills, text, tool};

#[test]
fn output_is_never_created_inside_a_log() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    for name in ["n1", "n2"] {
        logs::write_to(&logs::healthy(), &home.join(name));
    }
    symlink("n1", home.join("link")).expect("create the symlink");
    // Simulate a log whose snapshots are on another disk.
    fs::rename(home.join("n2/snapshots"), home.join("big")).expect("rename the path");
    symlink(home.join("big"), home.join("n2/snapshots")).expect("create the symlink");
    assert_eq!(code(&tool(home, "backup n1 kept")), 0);
    fs::write(home.join("n1.ndjson"), tool(home, "export n1").stdout).expect("write the file");
    let snapshot = tool(home, "snapshot export n1").stdout;
    fs::write(home.join("snapshot.ndjson"), snapshot).expect("write the file");

    let before = walk(home, |_| true);
    let cases = [
        ("", "backup n1 n1/backup"),
        ("", "backup n1 n1/snapshots/backup"),
        ("", "backup n1 kept/../n1/backup"),
        ("", "backup n1 link/backup"),
        ("", "backup n2 n2/snapshots/backup"),
        ("", "backup n2 big/backup"),
        ("", "backup n1 n2/backup"),
        ("n1", "backup . backup"),
        ("n1", "backup . ./tmp/backup"),
        ("n1/snapshots", "backup .. backup"),
        ("", "restore kept n1/back"),
        ("", "restore kept n1/quarantine"),
        ("", "import n1/new n1.ndjson"),
        ("", "recover n1 --output n1/new"),
        ("", "bundle n1 -o n1/out"),
        ("", "export n1 -o n1/out"),
        ("", "snapshot export n1 -o n1/snapshots/out"),
        ("", "snapshot import n1/new snapshot.ndjson"),
    ];
    for (from, command) in cases {
        let output = tool(&home.join(from), command);
        let printed = text(&output.stderr);
        assert_eq!(code(&output), 6, "{command}: {output:?}");
        assert!(printed.contains("is inside the log"), "{command}: {printed}");
        assert_eq!(walk(home, |_| true), before, "{command}");
    }
    for (from, command) in [("n1", "backup . ../beside"), ("", "backup n1 n1/../another")] {
        assert_eq!(code(&tool(&home.join(from), command)), 0, "{command}");
    }
}

/// An empty volume is a mount point, which a rename cannot replace, and may contain `lost+found`.
#[test]
fn an_empty_directory_is_filled_in_place() {
    use std::os::unix::fs::MetadataExt;
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::healthy(), &home.join("n1"));
    assert_eq!(code(&tool(home, "backup n1 kept")), 0);
    let volume = home.join("volume");
    fs::create_dir_all(volume.join("lost+found")).expect("create the directory");
    let inode = || fs::metadata(&volume).expect("read the file metadata").ino();
    let before = inode();
    let output = tool(home, "restore kept volume");
    assert_eq!((code(&output), inode()), (0, before), "{output:?}");
    drills::assert_is_restored_from(home, "volume", "n1");
    assert!(!volume.join(".partial").exists());
    assert_eq!(code(&tool(home, "restore kept volume")), 6, "nothing is overwritten");

    let here = home.join("here");
    fs::create_dir(&here).expect("create the directory");
    assert_eq!(code(&tool(&here, "restore ../kept .")), 0);
    drills::assert_is_restored_from(&here, ".", "../n1");
    assert_eq!(code(&tool(home, "verify here")), 0);
}

/// `/dev/shm` is a separate file system, so files cannot be renamed between it and the log.
#[test]
fn a_log_with_snapshots_on_another_disk_can_be_copied_and_repaired() {
    let (home, memory) = match tempfile::tempdir_in("/dev/shm") {
        Ok(memory) => (tempfile::tempdir().expect("create a temporary directory"), memory),
        Err(e) => return eprintln!("skipped: no /dev/shm: {e}"),
    };
    let home = home.path();
    logs::write_to(&logs::healthy(), &home.join("n1"));
    logs::write_to(&logs::healthy(), &home.join("peer"));
    let plain = walk(&home.join("n1/snapshots"), |_| true);
    let name = Path::new(&plain[0]).file_name().expect("the path has a file name").to_owned();
    for place in ["snapshots", "quarantine"] {
        let (from, to) = (home.join("n1").join(place), memory.path().join(place));
        copy_dir(&from, &to);
        fs::remove_dir_all(&from).expect("remove the directory");
        symlink(to, from).expect("create the symlink");
    }
    let export = tool(home, "export peer").stdout;
    for command in ["verify n1", "backup n1 kept", "restore kept back", "verify back"] {
        assert_eq!(code(&tool(home, command)), 0, "{command}");
    }
    assert!(!home.join("back/snapshots").is_symlink());
    drills::assert_is_restored_from(home, "back", "peer");

    let snapshot = tool(home, "snapshot export n1").stdout;
    fs::write(home.join("snapshot.ndjson"), snapshot).expect("write the file");
    let file = memory.path().join("snapshots").join(name);
    let corrupt = || {
        flip(&file, 5000);
        assert_eq!(code(&tool(home, "snapshot verify n1")), 3);
    };
    corrupt();
    assert_eq!(code(&tool(home, "snapshot import n1 snapshot.ndjson")), 0);
    assert_eq!(code(&tool(home, "snapshot verify n1")), 0);
    corrupt();
    let plan = text(&tool(home, "repair n1 --from-replica peer --json").stdout);
    let digest = plan.split("\"digest\": \"").nth(1).and_then(|rest| rest.get(..16));
    let digest = digest.unwrap_or_else(|| panic!("{plan}"));
    let command = format!("repair n1 --from-replica peer --apply --plan-digest {digest}");
    let output = tool(home, &command);
    assert_eq!(code(&output), 0, "{output:?}");
    assert_eq!(list(&memory.path().join("quarantine")).len(), 2);
    assert!(tool(home, "export n1").stdout == export);
}

#[cfg(unix)]
#[test]
fn only_the_owner_can_read_an_output_with_payloads() {
    use std::os::unix::fs::PermissionsExt;

    let home = tempfile::tempdir().expect("create a temporary directory");
    crate::directories::write_to(&crate::directories::healthy(), &home.path().join("n1"));
    for (command, file) in [("bundle", "a"), ("export", "b"), ("snapshot export", "c")] {
        tool(home.path(), &format!("{command} n1 -o {file}"));
        let found = std::fs::metadata(home.path().join(file)).expect("the output exists");
        assert_eq!(found.permissions().mode() & 0o777, 0o600, "{command}");
    }
}
