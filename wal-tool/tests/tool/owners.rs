//! Writes by a process that neither owns the log nor has all of root's privileges.
//!
//! These tests need root, to take on other identities with `setpriv`.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Output},
};

use hardlog_effort::files::tree;

use crate::{
    TOOL, code, directories as logs,
    keys::{json, succeed},
    text,
};

/// The user that owns the log.
const OWNER: u32 = 61234;
/// Arguments of `setpriv` for that user and another one. Both are in the group 61000.
const AS_OWNER: &str = "--reuid 61234 --regid 61234 --groups 61000";
const AS_OTHER: &str = "--reuid 61235 --regid 61235 --groups 61000";
/// Root that can change owners, but must obey permissions.
const AS_LIMITED_ROOT: &str = "--inh-caps -all --bounding-set -all,+chown";

/// Creates `log` for [`OWNER`], and runs the shell command `then`. Returns `None` if this process
/// cannot take on the other identities.
fn set_up(then: &str) -> Option<tempfile::TempDir> {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let shell = |script: &str| {
        let output = Command::new("sh").args(["-ec", script]).current_dir(home.path()).output();
        output.expect("the shell runs").status.success()
    };
    if !shell(&format!("setpriv {AS_OTHER} true; setpriv {AS_LIMITED_ROOT} true")) {
        eprintln!("skipped: needs root and setpriv");
        return None;
    }
    logs::write_to(&logs::healthy(), &home.path().join("log"));
    let private = format!("chmod 777 .; chown -R {OWNER}:{OWNER} log; chmod -R go= log");
    assert!(shell(&format!("{private}; {then}")), "{then}");
    Some(home)
}

fn run_as(identity: &str, home: &Path, line: &str) -> Output {
    let mut command = Command::new("setpriv");
    command.args(identity.split(' ')).arg(TOOL).args(line.split(' ')).current_dir(home);
    command.env_remove("HARDLOG_KEY_FILE").output().expect("setpriv runs")
}

fn truncate_as(identity: &str, home: &Path, after: u64) -> Output {
    let line = format!("truncate log --after {after}");
    let plan = json(home, &line);
    let [digest, loss] = ["digest", "accept_loss"].map(|it| plan[it].as_str().expect("a string"));
    run_as(identity, home, &format!("{line} --apply --plan-digest {digest} --accept-loss {loss}"))
}

#[test]
fn another_user_can_read_a_log_but_is_refused_a_change_even_with_write_permission() {
    for grant in ["chmod -R a+rwX log", "chgrp -R 61000 log; chmod -R g+rwX log"] {
        let Some(home) = set_up(grant) else { return };
        let home = home.path();
        let before = tree(home);
        assert_eq!(code(&run_as(AS_OTHER, home, "verify log")), 0);
        let output = truncate_as(AS_OTHER, home, 595);
        assert_eq!(code(&output), 4, "{output:?}");
        assert!(text(&output.stderr).contains(&format!("run as user {OWNER}")), "{output:?}");
        assert!(tree(home) == before, "{grant}");
    }
}

#[test]
fn the_members_of_a_group_take_turns_on_a_volume_that_is_shared_with_it() {
    // Kubernetes does this for `fsGroup`.
    let share =
        "rmdir log/quarantine; chgrp -R 61000 log; chmod -R g+rwX log; chmod g+s log log/*/";
    let Some(home) = set_up(share) else { return };
    for (identity, after) in [(AS_OTHER, 595), (AS_OWNER, 590)] {
        let output = truncate_as(identity, home.path(), after);
        assert_eq!(code(&output), 0, "{identity}: {output:?}");
    }
    for path in tree(&home.path().join("log")).into_keys() {
        let mode = fs::metadata(&path).expect("read the metadata").mode();
        assert_eq!(mode & 0o067, 0o060, "{path:?}");
    }
}

/// With an access control list, the group bits are its mask and say nothing about the group.
#[test]
fn a_list_shares_a_log_only_if_it_lets_the_group_write() {
    if Command::new("setfacl").arg("--version").output().is_err() {
        return eprintln!("skipped: needs setfacl");
    }
    for (group_access, expected) in [("-", 4), ("rX", 4), ("rwX", 0)] {
        let grant = format!(
            "chgrp -R 61000 log; chmod g+s log log/*/; \
             setfacl -R -m u:61235:rwX,g::{group_access} log"
        );
        let Some(home) = set_up(&grant) else { return };
        let output = truncate_as(AS_OTHER, home.path(), 595);
        assert_eq!(code(&output), expected, "{group_access}: {output:?}");
        let output = truncate_as(AS_OWNER, home.path(), 590);
        assert_eq!(code(&output), 0, "{group_access}: {output:?}");
    }
}

/// A service may change its user after it has entered its directory.
#[test]
fn a_log_is_created_below_a_directory_that_its_user_cannot_search() {
    let prepare = format!("mkdir -p private/own; chown {OWNER} private/own; chmod 700 private");
    let Some(home) = set_up(&prepare) else { return };
    let own = home.path().join("private/own");
    fs::write(own.join("log.json"), succeed(home.path(), "export log")).expect("write the file");
    let output = run_as(AS_OWNER, &own, "import new log.json --segment-size 65536");
    assert_eq!(code(&output), 0, "{output:?}");
}

#[test]
fn root_that_must_obey_permissions_does_not_lock_itself_out() {
    let prepare = format!("chmod -R a+rwX log; mkdir -m 777 new; chown {OWNER} new");
    let Some(home) = set_up(&prepare) else { return };
    let home = home.path();
    succeed(home, "export log -o log.json");
    let output = run_as(AS_LIMITED_ROOT, home, "import new log.json --segment-size 65536");
    assert_eq!(code(&output), 0, "{output:?}");
    let before = tree(home);
    let output = truncate_as(AS_LIMITED_ROOT, home, 595);
    assert!(text(&output.stderr).contains(&format!("run as user {OWNER}")), "{output:?}");
    assert!(tree(home) == before);
}

#[test]
fn a_stray_file_does_not_decide_the_owner_of_new_files() {
    let Some(home) = set_up("touch log/5.wal") else { return };
    let output = truncate_as("--reuid 0", home.path(), 595);
    assert_eq!(code(&output), 0, "{output:?}");
    for path in tree(&home.path().join("log")).into_keys().filter(|it| !it.ends_with("5.wal")) {
        assert_eq!(fs::metadata(&path).expect("read the metadata").uid(), OWNER, "{path:?}");
    }
}

#[test]
fn a_backup_that_its_user_cannot_read_is_not_called_incomplete() {
    let Some(home) = set_up("true") else { return };
    let home = home.path();
    succeed(home, "backup log backup");
    for private in ["backup/manifest.json", "backup"] {
        let script = format!("chmod -R a+rX backup; chmod go= {private}");
        assert!(Command::new("sh").args(["-ec", &script]).current_dir(home).status().is_ok());
        let output = run_as(AS_OTHER, home, "restore backup new");
        assert!(text(&output.stderr).contains("run wal-tool as its owner"), "{output:?}");
    }
}
