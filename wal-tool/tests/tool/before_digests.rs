//! What release 0.1.6 does with logs of this release, and the ways back that Upgrading describes.
//!
//! `HARDLOG_EARLIER_TOOL` is the wal-tool of that release. `.ci/releases` builds it.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use hardlog::{Groups, Log, Options};

use crate::{code, directories as logs, keys::succeed, text};

fn earlier(home: &Path, arguments: &str) -> Output {
    let program = std::env::var_os("HARDLOG_EARLIER_TOOL").expect("set HARDLOG_EARLIER_TOOL");
    Command::new(program).current_dir(home).args(arguments.split(' ')).output().expect("run it")
}

fn assert_accepted(home: &Path, arguments: &str) {
    let output = earlier(home, arguments);
    assert_eq!(code(&output), 0, "{arguments}: {output:?}");
}

/// Opens `n1`, and appends enough for several segments. With `trims`, only one entry stays.
fn run(home: &Path, digests: bool, trims: bool) {
    let options = logs::options().digests(digests).create_if_missing(true);
    let (mut log, _) = Log::open(home.join("n1"), options).expect("open the log");
    for _ in 0..40 {
        let next = log.next_log_index();
        log.append(&logs::entries(next..next + 20, 1)).expect("append entries");
        if trims {
            log.trim_prefix(next + 19).expect("trim the log");
        }
        log.sync().expect("sync the log");
    }
    log.close().expect("close the log");
}

fn segments(home: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(home.join("n1")).expect("list the directory");
    let paths = entries.map(|entry| entry.expect("read the directory").path());
    let segments = paths.filter(|path| path.extension().is_some_and(|it| it == "wal"));
    segments.map(|path| (path.clone(), fs::read(path).expect("read the segment"))).collect()
}

#[test]
#[ignore = "needs the program of an earlier release"]
fn a_log_with_digests_in_any_segment_is_refused_and_stays_unchanged() {
    for runs in [&[true][..], &[false, true], &[true, false], &[false, true, false]] {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let home = home.path();
        runs.iter().for_each(|digests| run(home, *digests, false));
        let before = segments(home);
        for command in ["verify n1", "repair n1", "export n1", "recover n1 --output n2"] {
            let output = earlier(home, command);
            let printed = text(&output.stdout) + &text(&output.stderr);
            assert!(code(&output) > 1, "{runs:?} {command}: {output:?}");
            assert!(printed.contains("newer"), "{runs:?} {command}: {printed}");
            assert!(segments(home) == before, "{runs:?} {command}");
        }
    }
}

#[test]
#[ignore = "needs the program of an earlier release"]
fn a_log_is_accepted_once_no_segment_has_digests() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    run(home, false, false);
    assert_accepted(home, "verify n1");
    run(home, true, true);
    run(home, false, true);
    assert_accepted(home, "verify n1");
}

#[test]
#[ignore = "needs the program of an earlier release"]
fn an_export_of_a_log_with_digests_can_be_imported() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    run(home, true, false);
    let (groups, _) = Groups::open(home.join("n1"), logs::options()).expect("open the log");
    let mut idle = groups.add(7).expect("add a group");
    idle.append(&logs::entries(1..9, 2)).expect("append entries");
    idle.save_vote(3, 1).expect("save the vote");
    drop(idle);
    groups.close().expect("close the log");
    succeed(home, "export n1 --all-groups -o rows");
    assert_accepted(home, "import n2 rows");
    assert_accepted(home, "verify n2");
    let contents = |name: &str| {
        let options = Options::new().background(false);
        let (groups, _) = Groups::open(home.join(name), options).expect("open the log");
        [groups.default_log(), groups.get(7)].map(|log| {
            let log = log.expect("open the group");
            let indexes = log.first_log_index()..log.next_log_index();
            let entries: Vec<_> = indexes.map(|at| log.at(at).expect("read the entry")).collect();
            (entries, log.hard_state())
        })
    };
    assert!(contents("n2") == contents("n1"));
}
