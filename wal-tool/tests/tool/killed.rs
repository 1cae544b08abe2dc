//! A command that creates a log is killed, and is then repeated.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Child, Stdio},
    thread,
    time::Duration,
};

use hardlog::{Log, layout::segment_name};

use crate::{
    code, directories as logs, drills, installed,
    keys::{succeed, tree},
    text, tool,
};

/// Starts `command new`, and returns once it is waiting for the rest of `export` in `staging`.
fn start(home: &Path, command: &str, export: &str, staging: &str) -> Child {
    let mut child = installed();
    child.args(command.split(' ')).arg("new").current_dir(home).stdin(Stdio::piped());
    let mut child = child.spawn().expect("start the process");
    let header = export.split_inclusive('\n').next().expect("the export has a header");
    let input = child.stdin.as_mut().expect("the stream is piped");
    input.write_all(header.as_bytes()).expect("the tool reads its input");
    while !home.join(staging).join(segment_name(1)).exists() {
        assert!(child.try_wait().expect("poll the process").is_none(), "{command} has ended");
        thread::sleep(Duration::from_millis(5));
    }
    child
}

fn assert_no_service_starts(dir: &Path) {
    let home = dir.parent().expect("the directory is in the test's own");
    let before = (tree(home), dir.exists());
    let opened = Log::open(dir, logs::options().create_if_missing(true)).map(drop);
    for refused in [opened, Log::create(dir, logs::options()).map(drop)] {
        let refused = refused.expect_err("the output is unfinished").to_string();
        assert!(refused.contains("interrupted"), "{refused}");
    }
    assert!((tree(home), dir.exists()) == before);
}

fn assert_is_called_unfinished(home: &Path, staging: &str) {
    for path in ["new", "new/", staging] {
        for command in ["status", "verify"] {
            let output = tool(home, &format!("{command} {path}"));
            assert!(
                code(&output) > 1 && text(&output.stderr).contains("interrupted"),
                "{output:?}"
            );
        }
    }
    assert!(!text(&tool(home, "status .").stdout).contains(".partial"));
}

#[test]
fn a_killed_import_can_be_repeated_but_a_running_one_is_left_alone() {
    for kind in ["", "snapshot "] {
        for staging in ["new.partial", "new/.partial"] {
            let home = drills::set_up(&[("n1", logs::healthy())]);
            let home = home.path();
            let export = succeed(home, &format!("{kind}export n1"));
            fs::write(home.join("rows"), &export).expect("write the file");
            let is_in_place = staging == "new/.partial";
            if is_in_place {
                fs::create_dir(home.join("new")).expect("create the directory");
            }
            let import = format!("{kind}import new rows");
            let mut child = start(home, &format!("{kind}import"), &export, staging);
            let second = tool(home, &import);
            assert!(code(&second) == 6 && text(&second.stderr).contains(staging), "{second:?}");
            child.kill().and_then(|()| child.wait()).expect("kill the process");
            assert_no_service_starts(&home.join("new"));
            assert_is_called_unfinished(home, staging);
            succeed(home, &import);
            assert_eq!(succeed(home, &format!("{kind}export new")), export);
            assert!(tree(home).keys().all(|path| !path.to_string_lossy().contains(".partial")));
        }
    }
}

/// Leaves `new` as a restore does that is killed after it has moved `count` files into place.
fn interrupt_move(home: &Path, count: usize) {
    fs::create_dir(home.join("new")).expect("create the directory");
    succeed(home, "restore kept staged");
    let files = fs::read_dir(home.join("staged")).expect("list the directory");
    let mut names: Vec<String> =
        files.map(|it| it.expect("read the directory").file_name().display().to_string()).collect();
    names.retain(|name| name != "LOCK");
    names.sort();
    fs::write(home.join("new/.partial.lock"), names.join("\n")).expect("write the claim");
    for name in names.iter().rev().take(count) {
        fs::rename(home.join("staged").join(name), home.join("new").join(name)).expect("move it");
    }
    fs::rename(home.join("staged"), home.join("new/.partial")).expect("move the directory");
}

#[test]
fn a_restore_that_is_killed_while_it_moves_files_can_be_repeated() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    succeed(home, "backup n1 kept");
    for count in [0, 1, 4, 7, usize::MAX] {
        interrupt_move(home, count);
        assert_no_service_starts(&home.join("new"));
        succeed(home, "restore kept new");
        assert_eq!(succeed(home, "export new"), succeed(home, "export n1"));
        Log::open(home.join("new"), logs::options()).expect("open the log");
        fs::remove_dir_all(home.join("new")).expect("remove the directory");
    }
}

#[test]
fn a_log_that_an_earlier_release_has_opened_since_is_not_deleted() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    succeed(home, "backup n1 kept");
    interrupt_move(home, usize::MAX);
    fs::write(home.join("new/LOCK"), "").expect("write the file");
    let before = tree(home);
    assert_eq!(code(&tool(home, "restore kept new")), 6);
    assert!(tree(home) == before);
}

#[test]
fn staged_output_without_a_claim_is_named_and_kept() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    succeed(home, "backup n1 kept");
    fs::create_dir_all(home.join("new/.partial/data")).expect("create the directory");
    assert_no_service_starts(&home.join("new"));
    let output = tool(home, "restore kept new");
    assert!(code(&output) == 6 && text(&output.stderr).contains("new/.partial"), "{output:?}");
    assert!(home.join("new/.partial/data").exists());
}

#[test]
fn a_killed_export_can_be_repeated() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    for name in ["rows.partial.lock", "rows.partial"] {
        fs::write(home.join(name), "").expect("write the file");
    }
    succeed(home, "export n1 -o rows");
    assert!(!home.join("rows.partial.lock").exists());
}
