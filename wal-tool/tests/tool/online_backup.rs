//! `wal-tool backup` as a separate process, against a store that keeps deleting its files.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use hardlog::{
    Batch, Groups, Log, Options,
    fs::{DiskFs, Fs},
};
use hardlog_effort::KillOnDrop;

use crate::{TOOL, code, tool};

/// Far more than the backup's limit on open files.
const GROUP_COUNT: u64 = 100;

fn options() -> Options {
    Options::new().segment_size(256 << 10).snapshots_kept(1).background(false)
}

/// Replaces the snapshot of every group, and trims all entries.
fn snapshot_all(logs: &mut [Log]) {
    for log in &mut *logs {
        log.append_commands(1, [vec![7; 3000]]).expect("append the entries");
        let id = log.last_id().expect("the log has an entry");
        let mark = log
            .snapshots()
            .begin(id, b"")
            .expect("begin the snapshot")
            .commit()
            .expect("commit the snapshot");
        log.write(Batch::new().mark_snapshot(mark).trim_prefix(id.index + 1))
            .expect("mark the snapshot and trim the log");
    }
    logs[0].reclaim().expect("reclaim space");
}

fn snapshot_count(home: &Path) -> u64 {
    fs::read_dir(home.join("store/snapshots")).expect("list the directory").count() as u64
}

/// A backup process, killed when dropped.
struct Backup(KillOnDrop);

impl Backup {
    /// Starts a backup and suspends it while it holds its pin.
    fn suspended(home: &Path, target: &str) -> Self {
        let store = DiskFs::new(home.join("store"));
        for _ in 0..100 {
            let mut command = Command::new("sh");
            command.args(["-c", r#"ulimit -n 32; exec "$0" backup store "$1""#, TOOL, target]);
            let child = command.current_dir(home).stdout(Stdio::null()).spawn();
            let mut backup = Self(KillOnDrop(child.expect("start the process")));
            while !store.is_pinned() && backup.state() != 'Z' {}
            backup.signal("STOP");
            while !matches!(backup.state(), 'T' | 'Z') {}
            if store.is_pinned() {
                return backup;
            }
            backup.signal("CONT");
            assert!(backup.0.0.wait().expect("wait for the process").success());
            fs::remove_dir_all(home.join(target)).expect("remove the directory");
        }
        panic!("the backup never pinned the store");
    }

    fn signal(&self, name: &str) {
        let script = format!("kill -{name} {}", self.0.0.id());
        assert!(
            Command::new("sh").args(["-c", &script]).status().expect("run the command").success()
        );
    }

    /// The process state: `T` if stopped, `Z` after it exited.
    fn state(&self) -> char {
        let process = procfs::process::Process::new(self.0.0.id().cast_signed());
        process.and_then(|process| process.stat()).expect("read the state").state
    }
}

#[test]
fn a_backup_pins_files_until_it_finishes_or_is_killed() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let groups = Groups::create(home.join("store"), options()).expect("create the store");
    let mut logs = groups.add_all(0..GROUP_COUNT).expect("add the groups");
    snapshot_all(&mut logs);

    let killed = Backup::suspended(home, "killed");
    snapshot_all(&mut logs);
    assert_eq!(snapshot_count(home), 2 * GROUP_COUNT);
    drop(killed);
    logs[0].reclaim().expect("reclaim space");
    assert_eq!(snapshot_count(home), GROUP_COUNT);

    let mut backup = Backup::suspended(home, "kept");
    logs.pop();
    groups.remove(GROUP_COUNT - 1).expect("remove the group");
    snapshot_all(&mut logs);
    backup.signal("CONT");
    assert!(backup.0.0.wait().expect("wait for the process").success());
    assert!(code(&tool(home, "restore kept restored")) <= 1);
    let (restored, _) = Groups::open(home.join("restored"), options()).expect("open the store");
    for key in 0..GROUP_COUNT - 1 {
        let log = restored.get(key).expect("an intact group");
        let id = log.snapshot_mark().expect("the log has a snapshot mark").id;
        assert!(id.index >= 2 && log.snapshots().verify(id).is_ok());
    }
}
