//! A command that creates a log is killed, and is then repeated.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Child, Stdio},
    thread,
    time::Duration,
};

use hardlog::{Log, internal::layout::segment_name};
use hardlog_effort::files::{names, tree};

use crate::{code, directories as logs, drills, installed, keys::succeed, text, tool};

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

/// Checks that no program uses the destination `new` or the output in `staging`, by any path.
fn assert_is_called_unfinished(home: &Path, staging: &str) {
    let mut paths = vec![(home.to_owned(), "new/"), (home.join(staging), ".")];
    paths.extend(["new", staging].map(|path| (home.to_owned(), path)));
    #[cfg(unix)]
    {
        std::os::unix::fs::symlink(staging, home.join("link")).expect("create the link");
        paths.push((home.to_owned(), "link"));
    }
    let before = tree(home);
    for (from, path) in paths {
        assert_no_service_starts(&from.join(path));
        for command in ["status", "verify", "repair", "truncate --after 1", "trim --before 1"] {
            let output = tool(&from, &format!("{command} {path}"));
            let message = text(&output.stderr);
            assert!(code(&output) > 1 && message.contains("interrupted"), "{command}: {output:?}");
        }
    }
    assert!(tree(home) == before);
    drop(fs::remove_file(home.join("link")));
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
            let moved = if kind.is_empty() { " --move" } else { "" };
            let import = format!("{kind}import new rows{moved}");
            let mut child = start(home, &format!("{kind}import"), &export, staging);
            #[cfg(unix)]
            {
                let claim = fs::metadata(home.join(format!("{staging}.lock"))).expect("stat it");
                assert_eq!(std::os::unix::fs::MetadataExt::mode(&claim) & 0o777, 0o644);
            }
            let second = tool(home, &import);
            assert!(code(&second) == 6 && text(&second.stderr).contains(staging), "{second:?}");
            child.kill().and_then(|()| child.wait()).expect("kill the process");
            assert_is_called_unfinished(home, staging);
            succeed(home, &import);
            assert_eq!(succeed(home, &format!("{kind}export new")), export);
            assert!(tree(home).keys().all(|path| !path.to_string_lossy().contains(".partial")));
        }
    }
}

#[cfg(unix)]
#[test]
fn a_signal_that_is_handled_leaves_the_destination_as_protected_as_a_kill() {
    use rustix::process::{Pid, Signal, kill_process};

    for signal in [Signal::TERM, Signal::INT] {
        for staging in ["new.partial", "new/.partial"] {
            let home = drills::set_up(&[("n1", logs::healthy())]);
            let home = home.path();
            let export = succeed(home, "export n1");
            fs::write(home.join("rows"), &export).expect("write the file");
            if staging == "new/.partial" {
                fs::create_dir(home.join("new")).expect("create the directory");
            }
            let mut child = start(home, "import", &export, staging);
            // Waiting would close the input, which ends the command in another way.
            let _input = child.stdin.take();
            kill_process(Pid::from_child(&child), signal).expect("send the signal");
            assert!(!child.wait().expect("wait for the process").success());
            assert_no_service_starts(&home.join("new"));
            succeed(home, "import new rows --move");
            assert_eq!(succeed(home, "export new"), export);
            assert!(tree(home).keys().all(|path| !path.to_string_lossy().contains(".partial")));
        }
    }
}

/// Leaves `new` as a restore does that is killed after it has moved `count` files into place.
fn interrupt_move(home: &Path, count: usize) {
    fs::create_dir(home.join("new")).expect("create the directory");
    succeed(home, "restore kept staged");
    let mut names = names(&home.join("staged"));
    names.retain(|name| name != "LOCK");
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
        assert_is_called_unfinished(home, "new/.partial");
        succeed(home, "restore kept new");
        drills::assert_is_restored_from(home, "new", "n1");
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

/// Leaves the backup `kept` as a command does that is killed just before its rename.
fn interrupt_backup(home: &Path) {
    succeed(home, "backup n1 kept");
    fs::rename(home.join("kept"), home.join("kept.partial")).expect("move the directory");
    fs::write(home.join("kept.partial.lock"), "").expect("write the claim");
}

#[test]
fn a_restore_does_not_delete_the_unfinished_backup_that_it_reads() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    interrupt_backup(home);
    let before = tree(home);
    for source in ["kept.partial", "kept.partial/log"] {
        let output = tool(home, &format!("restore {source} kept"));
        assert!(text(&output.stderr).contains("interrupted"), "{output:?}");
    }
    assert_no_service_starts(&home.join("kept.partial/log"));
    assert!(tree(home) == before);
}

#[test]
fn a_destination_that_is_created_after_the_kill_stays_claimed_until_the_repeat() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    interrupt_backup(home);
    fs::create_dir(home.join("kept")).expect("create the directory");
    assert_no_service_starts(&home.join("kept"));
    #[cfg(unix)]
    {
        std::os::unix::fs::symlink("kept", home.join("link")).expect("create the link");
        assert_no_service_starts(&home.join("link"));
    }
    succeed(home, "backup n1 kept");
    assert!(tree(home).keys().all(|path| !path.to_string_lossy().contains(".partial")));
}

#[test]
fn a_repeat_removes_the_claim_of_output_that_is_already_in_place() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    for command in ["backup n1 kept", "export n1 -o rows"] {
        succeed(home, command);
        let before = tree(home);
        let name = command.rsplit(' ').next().expect("the command names its output");
        fs::write(home.join(format!("{name}.partial.lock")), "").expect("write the claim");
        assert_eq!(code(&tool(home, command)), 6);
        assert!(tree(home) == before);
    }
    succeed(home, "snapshot export n1 -o snapshot");
    succeed(home, "snapshot import new snapshot");
    fs::write(home.join("new.partial.lock"), "").expect("write the claim");
    succeed(home, "snapshot import new snapshot");
    assert!(!home.join("new.partial.lock").exists());
}

#[test]
fn the_log_of_a_backup_that_is_killed_while_it_moves_files_is_not_used() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    succeed(home, "backup n1 kept");
    fs::write(home.join("kept/.partial.lock"), "manifest.json\nlog\n").expect("write the claim");
    assert_no_service_starts(&home.join("kept/log"));
    assert_no_service_starts(&home.join("kept/log/below"));
    for (from, command) in [("kept/log", "verify ."), (".", "recover kept/log --output kept")] {
        let output = tool(&home.join(from), command);
        assert!(text(&output.stderr).contains("interrupted"), "{output:?}");
    }

    // An earlier release does not know claims.
    fs::write(home.join("kept/log/LOCK"), "").expect("write the file");
    let before = tree(home);
    let output = tool(home, "backup n1 kept");
    assert!(code(&output) == 6 && text(&output.stderr).contains(".partial*"), "{output:?}");
    assert!(tree(home) == before);

    fs::remove_file(home.join("kept/log/LOCK")).expect("remove the file");
    fs::remove_dir_all(home.join("kept/log")).expect("remove the directory");
    assert_no_service_starts(&home.join("kept/log"));
    succeed(home, "backup n1 kept");
}

#[test]
fn a_claim_in_the_parent_does_not_affect_a_log_that_it_does_not_list() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    succeed(home, "backup n1 kept");
    interrupt_move(home, 0);
    succeed(home, "restore kept new/log");
    Log::open(home.join("new/log"), logs::options()).expect("open the log");
    assert_eq!(code(&tool(home, "restore kept new")), 6);
    succeed(home, "verify new/log");
}

#[test]
fn nothing_is_written_into_unfinished_output_or_imported_from_it() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    succeed(home, "backup n1 whole");
    succeed(home, "snapshot export n1 -o snapshot");
    succeed(home, "export n1 -o rows.partial");
    fs::write(home.join("rows.partial.lock"), "").expect("write the claim");
    interrupt_backup(home);
    let before = tree(home);
    for command in [
        "export n1 -o kept.partial/rows",
        "restore whole kept.partial/new",
        "snapshot import kept.partial/log snapshot",
        "import rows rows.partial",
    ] {
        let output = tool(home, command);
        assert!(text(&output.stderr).contains("interrupted"), "{command}: {output:?}");
        assert!(tree(home) == before, "{command}");
    }
}
