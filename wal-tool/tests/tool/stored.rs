//! The backups and exports of each release, which `tests/fixtures/releases/write.sh` has made.

use std::io::read_to_string;

use hardlog::{Entry, Groups, HardState, Log, Options};
use hardlog_effort::unpack_releases;

use crate::keys::succeed;

/// Checks what `writer.rs` has written through hardlog-raft-rs, and the entries appended since.
fn check_and_append(mut log: Log, appended: u64) -> hardlog::Result<()> {
    assert_eq!((log.first_log_index(), log.next_log_index()), (5, 10 + appended));
    assert_eq!(log.hard_state(), HardState { term: 3, vote: Some(2), commit: 7 });
    assert_eq!(
        log.meta(1).as_deref(),
        Some(&b"\x06\0\0\0\0\0\0\0\x08\x01\x08\x02\x08\x03\x10\x04"[..])
    );
    let entry = |index| {
        let term = if index < 8 { 2 } else { 3 };
        let data = format!("entry {index} of term {term};").repeat(50);
        let mut entry = Entry::new(index, term, format!("\x07\0\0\0context{data}"));
        entry.id.tag = 256;
        entry
    };
    for index in 5..10 + appended {
        assert_eq!(log.at(index)?, entry(index));
    }
    check_snapshot(&log)?;
    log.append(&[entry(10 + appended)])?;
    log.close()
}

fn check_snapshot(log: &Log) -> hardlog::Result<()> {
    let id = log.snapshot_mark().expect("a snapshot is marked").id;
    let data = read_to_string(log.snapshots().open(id)?).expect("read the snapshot");
    assert_eq!((id.index, id.term, &*data), (5, 2, "state"));
    Ok(())
}

#[test]
fn the_backups_and_exports_of_every_release_give_the_same_log() -> hardlog::Result<()> {
    for (name, count, command) in [
        ("backup", 9, "restore backup new"),
        ("export", 9, "import new ./export"),
        ("snapshot-export", 9, "snapshot import new snapshot-export"),
        ("groups-backup", 8, "restore groups-backup new"),
        ("groups-export", 6, "import new groups-export"),
    ] {
        let root = tempfile::tempdir().expect("create a temporary directory");
        for home in unpack_releases(name, count, root.path()) {
            succeed(&home, command);
            let new = home.join("new");
            for appended in [0, 1] {
                if name.starts_with("groups") {
                    let (groups, _) = Groups::open(&new, Options::new())?;
                    [7, 8]
                        .iter()
                        .try_for_each(|key| check_and_append(groups.get(*key)?, appended))?;
                    groups.close()?;
                } else if name.starts_with("snapshot") {
                    let (mut log, _) = Log::open(&new, Options::new())?;
                    check_snapshot(&log)?;
                    log.append(&[Entry::new(6 + appended, 2, "next")])?;
                    log.close()?;
                } else {
                    check_and_append(Log::open(&new, Options::new())?.0, appended)?;
                }
            }
        }
    }
    Ok(())
}
