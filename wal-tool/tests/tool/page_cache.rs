//! A backup and a restore leave no cold data in the page cache, for which a container is charged.

use std::{fs, path::Path, process::Command};

use hardlog::{Log, Options};
use hardlog_effort::files::{newest, with_extension};
use rustix::fs::{Advice, fadvise};

use crate::{
    keys::{json, succeed},
    text,
};

const SEGMENT_LEN: u64 = 32 << 20;
const SEGMENT_COUNT: u64 = 3;

/// Returns the bytes of the segments in `dir` that are cached, or `None` without `fincore`.
fn cached_len(dir: &Path) -> Option<u64> {
    let segments = with_extension(dir, "wal");
    let output = Command::new("fincore").args(["-bno", "RES"]).args(segments).output().ok()?;
    assert!(output.status.success(), "{output:?}");
    let lens = text(&output.stdout);
    Some(lens.split_whitespace().map(|len| len.parse::<u64>().expect("a number")).sum())
}

#[test]
fn a_backup_and_a_restore_bypass_the_page_cache() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let dir = home.join("log");
    let options = Options::new().segment_size(SEGMENT_LEN).background(false);
    let mut log = Log::create(&dir, options).expect("create the log");
    while log.incarnation() < SEGMENT_COUNT {
        log.append_commands(1, [vec![7; 1 << 20]]).expect("append an entry");
    }
    log.close().expect("close cleanly");
    for path in with_extension(&dir, "wal") {
        let file = fs::File::open(path).expect("open the segment");
        file.sync_all().expect("sync the segment");
        fadvise(&file, 0, None, Advice::DontNeed).expect("evict the segment");
    }
    if cached_len(&dir) != Some(0) || json(home, "verify log")["cached"] == true {
        return eprintln!("skipped: needs fincore, and a file system with direct reads");
    }
    succeed(home, "backup log backup");
    // The advice in the text output reads one header, to see whether its command needs a key.
    succeed(home, "restore backup restored --json");
    // The quick check reads the newest segment and both ends of the others, with read-ahead.
    fs::remove_file(newest(&dir, "wal")).expect("remove the newest segment");
    assert!(cached_len(&dir) < Some(SEGMENT_LEN / 2), "{:?}", cached_len(&dir));
    assert_eq!(cached_len(&home.join("backup/log")), Some(0));
    assert_eq!(cached_len(&home.join("restored")), Some(0));
}
