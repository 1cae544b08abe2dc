//! Tests which snapshot is selected for a restore, and which files are deleted.

use super::*;
use crate::fs::sim::{Call, EIO, Effect, Fault, When};

fn ids(store: &SnapshotStore) -> Vec<u64> {
    store.list().unwrap().iter().map(|info| info.id.index).collect()
}

fn id(index: u64) -> EntryId {
    EntryId::new(index, 5)
}

fn with(indexes: &[u64]) -> (SimFs, SnapshotStore) {
    let fs = disk();
    let store = store(&fs);
    for index in indexes {
        put(&store, id(*index), &payload(CHUNK + 1));
    }
    (fs, store)
}

fn corrupt(fs: &SimFs, index: u64) {
    let name = name(id(index));
    let mut bytes = contents(fs, &name);
    bytes[CHUNK / 2] ^= 1;
    fs.write_file(Dir::Snapshots, &name, &bytes);
}

#[test]
fn marked_snapshot_is_preferred_to_newer_and_older_ones() {
    let (_, store) = with(&[20, 30, 40, 50]);
    assert_eq!(store.usable(id(40), 41).unwrap().id, id(40));
    assert_eq!(store.usable(id(40), 1).unwrap().id, id(40));
}

/// Restoring a snapshot that ends before the log starts would skip the entries in between.
#[test]
fn older_snapshot_is_used_only_if_the_log_continues_from_it() {
    let (fs, store) = with(&[20, 30, 40, 50]);
    corrupt(&fs, 40);
    assert_eq!(store.usable(id(40), 31).unwrap().id, id(30));
    assert_eq!(store.usable(id(40), 1).unwrap().id, id(30));
    match store.usable(id(40), 32).unwrap_err() {
        Error::Corrupt(damage) => assert_eq!(damage.reason, Reason::Snapshot),
        other => panic!("{other}"),
    }
    corrupt(&fs, 30);
    assert_eq!(store.usable(id(40), 21).unwrap().id, id(20));
    assert!(store.usable(id(40), 22).is_err());
    corrupt(&fs, 20);
    assert!(store.usable(id(40), 1).is_err());
}

#[test]
fn marked_snapshot_that_stays_unreadable_is_corruption() {
    let (fs, store) = with(&[40]);
    fs.inject(Fault::once(When::Kind(Call::Read, fs.count(Call::Read)), Effect::Fail(EIO)));
    assert_eq!(store.usable(id(40), 41).unwrap().id, id(40));
    assert_eq!(fs.faults_triggered(), 1);
    fs.make_unreadable(Dir::Snapshots, &name(id(40)), 2);
    assert!(matches!(store.usable(id(40), 41), Err(Error::Corrupt(_))));
}

#[test]
fn older_snapshot_of_an_entry_that_the_log_has_replaced_is_skipped() {
    let (fs, store) = with(&[20, 30, 40]);
    corrupt(&fs, 40);
    let id_at = |index| Some(if index < 25 { id(index) } else { EntryId::new(index, 6) });
    assert_eq!(store.usable_matching(id(40), 1, id_at).unwrap().id, id(20));
    assert!(matches!(store.usable_matching(id(40), 31, id_at), Err(Error::Corrupt(_))));
}

#[test]
fn missing_marked_snapshot_is_corruption() {
    let (fs, store) = with(&[30]);
    match store.usable(id(40), 32).unwrap_err() {
        Error::Corrupt(damage) => {
            assert_eq!(
                (damage.reason, damage.evidence),
                (Reason::MissingSnapshot, Evidence::Marked)
            );
            assert!(damage.file.ends_with("snapshots/00000000000000000040-0000000005.snap"));
            assert!(damage.to_string().ends_with("next: wal-tool verify sim"), "{damage}");
        }
        other => panic!("{other}"),
    }
    assert_eq!(store.usable(id(40), 31).unwrap().id, id(30));
    fs.unlink(Dir::Snapshots, &name(id(30))).unwrap();
    assert!(matches!(store.usable(id(40), 0), Err(Error::Corrupt(_))));
}

#[test]
fn remove_older_deletes_oldest_first_and_keeps_newer_files() {
    let (fs, store) = with(&[10, 20, 30, 40, 50]);
    assert_eq!(store.remove_older(id(40), 3).unwrap(), 1);
    assert_eq!(ids(&store), [20, 30, 40, 50]);
    assert_eq!(store.remove_older(id(40), 3).unwrap(), 0);
    assert_eq!(store.remove_older(id(40), 1).unwrap(), 2);
    assert_eq!(ids(&store), [40, 50]);
    // The marked snapshot is kept even if the count is 0.
    assert_eq!(store.remove_older(id(40), 0).unwrap(), 0);
    assert_eq!(ids(&store), [40, 50]);
    fs.write_file(Dir::Snapshots, "notes.txt", &[1]);
    assert_eq!(store.remove_older(id(99), 1).unwrap(), 2);
    assert_eq!(fs.names(Dir::Snapshots), ["notes.txt"]);
}
