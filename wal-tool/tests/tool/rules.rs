//! Rules that hold for every command. Each test runs all rows of [`COMMANDS`], which another test
//! compares with the help, so a new command cannot skip a rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs, io,
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, chown},
    },
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use hardlog::{DataLoss, EntryId, Log, fs::sim::SimFs};
use hardlog_effort::files::tree;
use serde_json::Value;

use crate::{
    TOOL, code, directories as logs, installed,
    keys::{COMMANDS, succeed},
    modes::{Kind, damage_entry, home_with_keys, many, single},
    run, text,
};

const KIND: Kind = Kind::Encrypted('a');
/// The user and group of a service.
const SERVICE: u32 = 61234;

/// A log that keeps the snapshots of all entries from 20 to `last`.
fn with_snapshots(last: u64) -> SimFs {
    let disk = single(KIND);
    let options = KIND.options().snapshots_kept(10);
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options).expect("open the log");
    for index in 21..=last {
        let snapshot = log.snapshots().begin(EntryId::new(index, 1), b"").expect("begin it");
        log.mark_snapshot(snapshot.commit().expect("commit it")).expect("mark the snapshot");
    }
    log.close().expect("close cleanly");
    disk
}

/// The directory in which the commands run.
struct Home {
    dir: tempfile::TempDir,
    log: SimFs,
}

impl Home {
    fn new(is_damaged: bool) -> Self {
        let dir = home_with_keys();
        logs::write_to(&with_snapshots(24), &dir.path().join("ahead"));
        succeed(dir.path(), "export ahead --key-file a --plaintext -o log.json");
        succeed(dir.path(), "snapshot export ahead --key-file a --plaintext -o snapshot.json");
        let log = with_snapshots(23);
        if is_damaged {
            damage_entry(&log, None, false);
        }
        let home = Self { dir, log };
        run(home.reset(), "backup log backup");
        home
    }

    /// Undoes the effects of a command, and returns the directory.
    fn reset(&self) -> &Path {
        let home = self.dir.path();
        for name in ["log", "drill", "new", "kept"].map(|name| home.join(name)) {
            drop(fs::remove_file(&name).or_else(|_| fs::remove_dir_all(&name)));
        }
        logs::write_to(&self.log, &home.join("log"));
        logs::write_to(&self.log, &home.join("drill"));
        fs::write(home.join("drill/.lab"), "").expect("write the file");
        home
    }
}

fn lines() -> impl Iterator<Item = (&'static str, String)> {
    COMMANDS.iter().map(|(name, arguments, _)| (*name, format!("{name} {arguments} --key-file a")))
}

/// Returns the files below `dir`, except the lock file, which a writer creates before its checks.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    tree(dir).into_iter().filter(|(path, _)| !path.ends_with("LOCK")).collect()
}

/// If the command makes a plan, returns that and the command that applies it.
fn plan(home: &Path, name: &str, line: &str) -> Option<(Value, String)> {
    let help = succeed(home, &format!("{name} --help"));
    help.contains("--plan-digest").then_some(())?;
    let plan: Value = serde_json::from_slice(&run(home, &format!("{line} --json")).stdout).ok()?;
    let accept = plan["accept_loss"].as_str().map(|range| format!("--accept-loss {range}"));
    let digest = plan["digest"].as_str()?;
    let line = format!("{line} --apply --plan-digest {digest} {}", accept.unwrap_or_default());
    Some((plan, line + if help.contains("--backup") { " --backup kept" } else { "" }))
}

#[test]
fn a_dry_run_and_a_refused_or_failed_command_change_nothing() {
    let home = Home::new(false);
    for input in ["log.json", "snapshot.json"].map(|name| home.dir.path().join(name)) {
        let whole = fs::read(&input).expect("read the export");
        fs::write(input, &whole[..whole.len() - 10]).expect("write the export");
    }
    for (name, line) in lines() {
        let home = home.reset();
        let refused = plan(home, name, &line).map(|_| format!("{line} --apply --plan-digest 0"));
        for line in [line].into_iter().chain(refused) {
            let before = files(home);
            let has_failed = code(&run(home, &line)) != 0;
            let mut after = files(home);
            if !has_failed {
                let is_output = |path: &Path| path.starts_with(home.join("new"));
                after.retain(|path, _| !is_output(path));
            }
            assert!(after == before || name == "corrupt", "{line} changed files");
        }
    }
}

#[test]
fn a_command_deletes_only_the_snapshots_that_its_plan_lists() {
    let home = Home::new(false);
    for (name, line) in lines() {
        let home = home.reset();
        let (plan, line) = plan(home, name, &line).unwrap_or((Value::Null, line));
        let before = files(&home.join("log/snapshots"));
        succeed(home, &line);
        for (path, bytes) in before {
            let name = path.file_name().expect("it is a file").to_string_lossy();
            let is_listed = plan["steps"].to_string().contains(&*name);
            assert!(is_listed || fs::read(&path).ok() == Some(bytes), "{line} changed {name}");
        }
    }
}

#[test]
fn a_closed_pipe_does_not_change_the_exit_code() {
    let home = Home::new(true);
    for (_, line) in lines() {
        let line = line.replace(" -o new", if line.contains("export") { "" } else { " -o new" });
        let expected = code(&run(home.reset(), &line));
        let (_, closed) = io::pipe().expect("create a pipe");
        let mut command = installed();
        command.args(line.split(' ')).current_dir(home.reset());
        command.stdout(closed.try_clone().expect("clone the pipe")).stderr(closed);
        assert_eq!(command.status().expect("the tool runs").code(), Some(expected), "{line}");
    }
}

#[test]
fn root_leaves_all_files_to_the_owner_of_the_log() {
    let home = Home::new(false);
    if chown(home.dir.path().join("a"), Some(SERVICE), None).is_err() {
        return eprintln!("skipped: only root can change the owner of a file");
    }
    for (name, line) in lines() {
        let home = home.reset();
        let (_, line) = plan(home, name, &line).unwrap_or((Value::Null, line));
        fs::remove_dir(home.join("log/quarantine")).expect("remove the directory");
        // The log's own directory stays with root, as a mounted volume often does.
        let mut owned: Vec<_> = tree(&home.join("log")).into_keys().collect();
        owned.extend(tree(&home.join("drill")).into_keys());
        if ["import", "backup", "restore", "recover"].contains(&name) {
            fs::create_dir(home.join("new")).expect("create the directory");
            owned.push(home.join("new"));
        }
        for path in &owned {
            chown(path, Some(SERVICE), Some(SERVICE)).expect("chown");
            // A log is private by default. Otherwise a new subdirectory gets its parent's group.
            let mode = fs::metadata(path).expect("read the metadata").mode() & 0o700;
            let private = std::os::unix::fs::PermissionsExt::from_mode(mode);
            fs::set_permissions(path, private).expect("set the permissions");
        }
        let dirs = ["log", "drill", "new"].map(|name| home.join(name));
        let dirs: Vec<_> = dirs.iter().filter(|dir| dir.exists()).collect();
        succeed(home, &line);
        for path in dirs.into_iter().flat_map(|dir| tree(dir).into_keys()) {
            let found = fs::metadata(&path).expect("read the metadata");
            assert_eq!((found.uid(), found.gid()), (SERVICE, SERVICE), "{line}: {path:?}");
        }
    }
}

/// Returns the directories below `dir` that hold segments.
fn logs_below(dir: &Path) -> BTreeSet<PathBuf> {
    let segments = tree(dir).into_keys().filter(|path| path.extension() == Some("wal".as_ref()));
    let dirs = segments.filter_map(|path| Some(path.parent()?.to_owned()));
    dirs.filter(|dir| !dir.ends_with("quarantine") && !dir.ends_with("tmp")).collect()
}

/// Copies a log as a program does that skips `tmp/` and empty files. Returns whether the copy votes.
fn votes(dir: &Path) -> bool {
    let copy = tempfile::tempdir().expect("create a temporary directory");
    fs::create_dir(copy.path().join("snapshots")).expect("create the directory");
    for (path, bytes) in files(dir).into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let name = path.strip_prefix(dir).expect("it is below the directory");
        if !name.starts_with("tmp") && !name.starts_with("quarantine") {
            fs::write(copy.path().join(name), bytes).expect("write the file");
        }
    }
    let opened =
        Log::open(copy.path(), KIND.options()).or_else(|_| Log::open(&copy, logs::options()));
    let (mut log, _) = opened.expect("open the copy");
    let has_voted = log.save_vote(100, 3).is_ok();
    assert_eq!(has_voted, log.data_loss() != Some(DataLoss::Vote), "{dir:?}");
    has_voted
}

#[test]
fn a_log_that_a_command_creates_votes_only_after_a_move() {
    let home = Home::new(false);
    let variants = [
        ("snapshot import", "snapshot import new snapshot.json --key-file a".to_owned()),
        ("bundle", "bundle log -o new --redact=false".to_owned()),
    ];
    let (mut creators, mut movers) = (BTreeSet::new(), BTreeSet::new());
    for (name, line) in lines().chain(variants) {
        let has_move = succeed(home.dir.path(), &format!("{name} --help")).contains("  --move");
        for is_move in [false].into_iter().chain(has_move.then_some(true)) {
            let home = home.reset();
            let (_, line) = plan(home, name, &line).unwrap_or((Value::Null, line.clone()));
            let before = logs_below(home);
            let printed = succeed(home, &format!("{line}{}", if is_move { " --move" } else { "" }));
            if name == "bundle" {
                let archive = fs::File::open(home.join("new")).expect("open the archive");
                tar::Archive::new(archive).unpack(home.join("kept")).expect("unpack it");
            }
            for dir in logs_below(home).difference(&before) {
                assert_eq!(votes(dir), is_move, "{line}: {dir:?}");
                assert_eq!(printed.contains("--move"), has_move && !is_move, "{line}: {printed}");
                (if is_move { &mut movers } else { &mut creators }).insert(name);
            }
            if name == "recover" {
                assert_eq!(votes(&home.join("log")), !is_move, "a move retires its source");
            }
        }
    }
    let expected = "backup,bundle,import,recover,restore,snapshot import,trim,truncate";
    assert_eq!(creators, expected.split(',').collect());
    assert_eq!(movers, ["import", "recover"].into());
}

#[test]
fn a_running_log_and_a_copy_cannot_be_moved() {
    let fixture = Home::new(false);
    let home = fixture.reset();
    let (_running, _) = Log::open(home.join("log"), KIND.options()).expect("open the log");
    for (source, exit) in [("log", 5), ("backup", 6)] {
        let recover = format!("recover {source} --output new --move --key-file a");
        assert_eq!(code(&run(home, &recover)), exit, "{source}");
        assert!(!home.join("new").exists());
        succeed(home, &format!("export {source} --key-file a --plaintext -o {source}.rows"));
        succeed(home, &format!("import {source}.moved {source}.rows --move"));
        assert!(!votes(&home.join(format!("{source}.moved"))), "{source}");
    }
}

#[test]
fn a_move_retires_a_source_that_has_lost_its_tmp_directory() {
    let fixture = Home::new(false);
    let home = fixture.reset();
    fs::remove_dir_all(home.join("log/tmp")).expect("remove the directory");
    let output = run(home, "recover log --output new --move --key-file a");
    assert!(code(&output) == 0 && output.stderr.is_empty(), "{output:?}");
    assert!(votes(&home.join("new")) && !votes(&home.join("log")));
}

/// Deletes the files that `message` ends with.
fn delete_as_told(home: &Path, message: &[u8]) {
    let message = text(message);
    let (_, files) = message.trim().rsplit_once("then delete ").expect("it has the next step");
    for file in files.split(" and ") {
        fs::remove_file(home.join(file)).expect("remove the file");
    }
}

#[test]
fn a_move_that_cannot_mark_its_source_fails_and_prints_the_last_step() {
    let fixture = Home::new(false);
    let home = fixture.reset();
    // Root ignores permissions, but cannot lock the log without its lock file either.
    drop(fs::remove_file(home.join("log/LOCK")));
    fs::create_dir(home.join("log/LOCK")).expect("create the directory");
    let output = crate::tool(home, "recover log --output new --move --key-file a --json");
    let object: Value = serde_json::from_slice(&output.stdout).expect("parse the JSON");
    assert_eq!((code(&output), &object["exit"], &object["moved"]), (4, &4.into(), &false.into()));
    assert!(votes(&home.join("log")) && !votes(&home.join("new")));
    delete_as_told(home, &output.stderr);
    assert!(votes(&home.join("new")));
}

#[test]
fn repeating_an_interrupted_move_prints_the_way_on() {
    let fixture = Home::new(false);
    let home = fixture.reset();
    let line = "recover log --output new --move --key-file a";
    succeed(home, "recover log --output new --key-file a");
    let refused = text(&run(home, line).stderr);
    assert!(refused.contains("delete it, and repeat the command"), "{refused}");
    hardlog::internal::mark_as_copy(&hardlog::fs::DiskFs::new(home.join("log"))).expect("mark it");
    delete_as_told(home, &run(home, line).stderr);
    assert!(votes(&home.join("new")) && !votes(&home.join("log")));
}

#[test]
fn the_export_of_a_log_that_may_be_open_records_a_lost_vote() {
    let fixture = Home::new(false);
    let home = fixture.reset();
    fs::write(home.join("log/LOCK"), "process 7 on another-host, since 1\n").expect("write it");
    let output = run(home, "export log --key-file a --plaintext -o rows");
    assert!(text(&output.stderr).contains("lost vote"), "{output:?}");
    succeed(home, "import new rows --move");
    assert!(!votes(&home.join("new")));
}

#[test]
fn a_command_that_lacks_descriptors_names_the_cause_and_gives_no_verdict() {
    let fixture = Home::new(false);
    let moving = ("recover", "recover log --output new --move --key-file a".to_owned());
    for (name, line) in lines().chain([moving]) {
        // Below that, the program cannot be loaded.
        for limit in 4.. {
            let home = fixture.reset();
            let script = format!(r#"ulimit -n {limit}; exec "$0" {line}"#);
            let output = Command::new("sh").args(["-c", &script, TOOL]).current_dir(home).output();
            let output = output.expect("the shell runs");
            if name == "recover" && home.join("new").exists() {
                assert!(!votes(&home.join("new")) || !votes(&home.join("log")), "{script}");
            }
            let printed = text(&output.stdout) + &text(&output.stderr);
            assert!(!printed.contains("DAMAGED"), "{script}: {printed}");
            if code(&output) == 0 {
                break;
            }
            let is_named = printed.contains("(os error 24)");
            assert!(code(&output) == 4 && is_named && limit < 64, "{script}: {output:?}");
        }
    }
}

#[test]
fn the_mark_in_tmp_of_an_earlier_release_still_counts() {
    let fixture = Home::new(false);
    let home = fixture.reset();
    fs::write(home.join("log/tmp/backup-copy"), "").expect("write the file");
    let (log, _) = Log::open(home.join("log"), KIND.options()).expect("open the log");
    assert_eq!(log.data_loss(), Some(DataLoss::Vote));
    assert!(!home.join("log/tmp/backup-copy").exists());
}

#[test]
fn a_command_that_copies_a_directory_fails_unless_it_copies_all_groups() {
    let fixture = Home { dir: Home::new(false).dir, log: many(KIND, [7, 8]) };
    let mut copiers = BTreeSet::new();
    for (name, line) in lines().filter(|(_, line)| line.contains(" log ") && line.contains(" new"))
    {
        let home = fixture.reset();
        // A bundle has only reports, and a snapshot belongs to one log.
        if ["bundle", "snapshot export"].contains(&name) {
            continue;
        }
        if code(&run(home, &line)) == 0 {
            let groups = crate::keys::json(home, "groups new --key-file a");
            assert_eq!(
                groups["groups"],
                crate::keys::json(home, "groups log --key-file a")["groups"]
            );
        } else {
            assert!(!home.join("new").exists(), "{line}");
        }
        copiers.insert(name);
    }
    assert_eq!(copiers, ["backup", "export", "recover"].into());
}

/// Returns the wal-tool commands that `output` suggests.
fn suggestions(output: &str) -> Vec<String> {
    let joined = output.replace("\\\n", "");
    let pieces = joined.lines().flat_map(|line| line.split("   ·   "));
    let commands = pieces.filter_map(|piece| {
        let labelled = ["next: ", "to restore: ", "; run "].map(|label| piece.split_once(label));
        let command = labelled.into_iter().flatten().next().map_or(piece.trim(), |(_, rest)| rest);
        let bare = command.rsplit_once("   (").filter(|_| command.ends_with(')'));
        Some(bare.map_or(command, |(bare, _)| bare)).filter(|it| it.starts_with("wal-tool "))
    });
    commands.map(str::to_owned).collect()
}

#[test]
fn a_suggested_command_works_when_pasted_whatever_the_path() {
    let odd = |word: &str| match word {
        "log" | "drill" => OsStr::from_bytes(&[b"./-\xff\n", word.as_bytes()].concat()).into(),
        "new" | "a" => OsString::from(format!("it's   ($HOME) {word}")),
        _ => word.into(),
    };
    let bin = Path::new(TOOL).parent().expect("the path has a parent");
    let search_path = format!("{}:/usr/bin:/bin", bin.display());
    for is_damaged in [false, true] {
        let fixture = Home::new(is_damaged);
        let home = fixture.reset();
        for name in ["log", "drill", "a"] {
            fs::rename(home.join(name), home.join(odd(name))).expect("rename it");
        }
        let mut pasted = BTreeSet::new();
        for (name, arguments, _) in COMMANDS {
            let mut command = installed();
            command.args(name.split(' ')).args(arguments.split(' ').map(odd)).current_dir(home);
            let output = command.env("HARDLOG_KEY_FILE", odd("a")).output().expect("it runs");
            let printed = text(&output.stdout) + &text(&output.stderr);
            for line in suggestions(&printed).into_iter().filter(|it| pasted.insert(it.clone())) {
                let mut shell = Command::new("bash");
                shell.args(["-c", &line]).env("PATH", &search_path).current_dir(home);
                let output = shell.output().expect("bash runs");
                assert!([0, 1, 3].contains(&code(&output)), "{name}: {line}: {output:?}");
            }
            let new = home.join(odd("new"));
            drop(fs::remove_file(&new).or_else(|_| fs::remove_dir_all(&new)));
        }
        assert!(pasted.len() > 5, "{pasted:?}");
    }
}

#[test]
fn suggestions_select_the_group_and_ask_for_a_missing_key() {
    let fixture = Home::new(true);
    let home = fixture.reset();
    let printed = text(&run(home, "verify log").stdout);
    assert!(printed.contains("repair log --key-file KEY-FILE"), "{printed}");
    logs::write_to(&logs::many(), &home.join("many"));
    for line in ["groups many", "snapshot show many --group 12"] {
        let suggested = suggestions(&succeed(home, line)).pop().expect("there is a suggestion");
        assert!(suggested.contains("--group"), "{suggested}");
        succeed(home, suggested.trim_start_matches("wal-tool "));
    }
}
