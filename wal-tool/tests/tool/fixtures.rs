//! Opens the format fixtures, which were written on Linux, on the host's real file system.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hardlog::{Entry, Error, Log, OnDamage, Options};
use hardlog_effort::files::{copy_dir, list, names};

use crate::{code, text, tool};

/// The master key of the encrypted fixtures.
pub(crate) const KEY: &str = "the second key of the fixtures..";

/// Returns the name and the log directory of each fixture.
pub(crate) fn all() -> Vec<(String, PathBuf)> {
    let dirs = |dir: &Path| list(dir).into_iter().filter(|path| path.is_dir());
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures");
    let mut all = Vec::new();
    for fixture in dirs(&root).flat_map(|family| dirs(&family)) {
        let name = fixture.strip_prefix(&root).expect("it is below the root").to_string_lossy();
        all.push((name.replace(['/', '\\'], "-"), fixture.join("data")));
    }
    all.sort();
    all
}

/// Formats the index range and the entries as in `expected.txt`.
fn entries(log: &Log) -> String {
    let (first, next) = (log.first_log_index(), log.next_log_index());
    let mut lines = format!("window {first} {next}\n");
    for index in first..next {
        lines += &match log.at(index) {
            Ok(Entry { id, payload }) => {
                let crc = crc32fast::hash(&payload);
                format!("entry {} {} {} {} {crc}\n", id.index, id.term, id.tag, payload.len())
            }
            Err(Error::Faulty { id }) => format!("faulty {} {} {}\n", id.index, id.term, id.tag),
            Err(e) => panic!("{index}: {e}"),
        };
    }
    lines
}

#[test]
fn logs_from_another_system_open_with_the_same_entries_and_accept_appends() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/v1");
    let options = || Options::new().segment_size(32 << 10).on_damage(OnDamage::Faulty);
    let mut checked = 0;
    for name in names(&fixtures) {
        let fixture = fixtures.join(&name);
        let expected = fs::read_to_string(fixture.join("expected.txt")).expect("read the file");
        let dir = home.path().join(&name);
        copy_dir(&fixture.join("data"), &dir);
        let mut log = match Log::open(&dir, options()) {
            Ok((log, _)) => log,
            Err(Error::Corrupt(_)) if expected.starts_with("corrupt") => continue,
            Err(e) => panic!("{name}: {e}"),
        };
        let known = |line: &&str| ["window", "entry", "faulty"].iter().any(|w| line.starts_with(w));
        let expected: String =
            expected.lines().filter(known).map(|line| format!("{line}\n")).collect();
        assert_eq!(entries(&log), expected, "{name}");

        let next = log.next_log_index();
        log.append(&[Entry::new(next, 99, "from here")]).expect("append the entries");
        log.close().expect("close cleanly");
        let output = tool(home.path(), &format!("get {name} {next}"));
        assert_eq!(code(&output), 0, "{name}: {output:?}");
        assert!(text(&output.stdout).contains("from here"), "{name}: {output:?}");
        checked += 1;
    }
    assert!(checked >= 11, "only {checked}");
}
