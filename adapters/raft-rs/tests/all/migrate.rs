//! Migration from a store in redb and from raft-rs's `MemStorage`.

use std::{fs, ops::RangeInclusive, path::Path};

use hardlog::{Groups, Log, Options};
use hardlog_raft_rs::{
    LogStorage, Migration, MigrationError, Node, Source, copy_log, migrate,
    raft::{
        Config, GetEntriesContext, RaftState, Result, Storage,
        eraftpb::{Entry, Snapshot},
        storage::MemStorage,
    },
};
use protobuf::Message;
use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};

use crate::fixtures::{all_entries, decode, hard_state, logger, snapshot, voters, with_data};

/// Key 0 holds the hard state. The next key is the last compacted entry, and the rest are the log.
const TABLE: TableDefinition<u64, Vec<u8>> = TableDefinition::new("raft");

struct RedbStorage(Database);

impl RedbStorage {
    fn create(path: &Path, entries: &[Entry]) -> Self {
        let db = Database::create(path).unwrap();
        let write = db.begin_write().unwrap();
        let mut table = write.open_table(TABLE).unwrap();
        table.insert(0, hard_state(7, 1, 105).write_to_bytes().unwrap()).unwrap();
        for entry in entries {
            table.insert(entry.index, entry.write_to_bytes().unwrap()).unwrap();
        }
        drop(table);
        write.commit().unwrap();
        Self(db)
    }

    fn table(&self) -> ReadOnlyTable<u64, Vec<u8>> {
        self.0.begin_read().unwrap().open_table(TABLE).unwrap()
    }

    fn get<M: Message>(&self, key: u64) -> Option<M> {
        Some(decode(&self.table().get(key).unwrap()?.value()))
    }
}

impl Storage for RedbStorage {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(self.get(0).unwrap(), voters(&[1])))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        _: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        Ok((low..high).take(50).filter_map(|index| self.get(index)).collect())
    }

    fn term(&self, index: u64) -> Result<u64> {
        Ok(self.get::<Entry>(index).unwrap().term)
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.table().range(1..).unwrap().next().unwrap().unwrap().0.value() + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.table().last().unwrap().unwrap().0.value())
    }

    fn snapshot(&self, _: u64, _: u64) -> Result<Snapshot> {
        panic!("building a snapshot would write to the source")
    }
}

fn options() -> Options {
    Options::new().segment_size(1 << 20)
}

fn entries(first: u64) -> Vec<Entry> {
    let mut entries: Vec<_> =
        (first..=300).map(|i| with_data(i, 1 + i / 100, &format!("set {i}"))).collect();
    entries[5].context = "context".into();
    entries
}

#[test]
fn a_node_continues_from_a_migrated_store_which_stays_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("old.redb"), dir.path().join("log"));
    let old = RedbStorage::create(&from, &entries(100));
    let before = fs::read(&from).unwrap();
    migrate(&Source::new(&old, 110), &to, options()).unwrap();
    assert!(hardlog::inspect::list_files(&hardlog::fs::DiskFs::new(&to)).unwrap().is_backup_copy);
    hardlog::internal::unmark_copy(&hardlog::fs::DiskFs::new(&to)).unwrap();
    assert!(fs::read(&from).unwrap() == before);

    let new = LogStorage::new(Log::open(&to, options()).unwrap().0).unwrap();
    assert_eq!(all_entries(&new), entries(100)[1..]);
    assert_eq!(new.term(100), Ok(2));
    assert_eq!(new.initial_state().unwrap().hard_state, hard_state(7, 1, 110));
    assert_eq!(new.conf_state().unwrap(), (110, voters(&[1])));
    let mut node = Node::new(&Config { applied: 110, ..Config::new(1) }, new, &logger()).unwrap();
    node.campaign().unwrap();
    let ready = node.ready();
    node.mut_store().save(&ready).unwrap();
    let applied: Vec<_> = node.advance(ready).committed_entries().iter().map(|e| e.index).collect();
    assert_eq!(applied, Vec::from_iter(111..=301));
    node.close().unwrap();
}

#[test]
fn an_inconsistent_source_leaves_no_target() {
    let dir = tempfile::tempdir().unwrap();
    let mut entries = entries(100);
    entries.remove(120);
    let old = RedbStorage::create(&dir.path().join("old.redb"), &entries);
    for (applied, expected) in [(110, "entry 220 is missing"), (301, "the log ends at 300")] {
        let error =
            migrate(&Source::new(&old, applied), dir.path().join("log"), options()).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}

#[test]
fn groups_migrate_together_with_their_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().join("logs");
    let compacted = MemStorage::new_with_conf_state(voters(&[1, 2]));
    compacted.wl().append(&entries(1)).unwrap();
    compacted.wl().set_hardstate(hard_state(4, 2, 150));
    compacted.wl().compact(151).unwrap();
    let error = migrate(&Source::new(&compacted, 150), &to, options()).unwrap_err();
    assert!(error.to_string().contains("with_snapshot"), "{error}");

    let state = snapshot(150, 2, &[1, 2], "state");
    let mut migration = Migration::begin(&to, options()).unwrap();
    copy_log(&Source::new(&compacted, 150).with_snapshot(&state), &mut migration, Some(7)).unwrap();
    copy_log(&Source::new(&MemStorage::new(), 0), &mut migration, Some(8)).unwrap();
    migration.finish_move().unwrap();
    let (groups, _) = Groups::open(&to, options()).unwrap();
    let [full, empty] = [7, 8].map(|key| LogStorage::new(groups.get(key).unwrap()).unwrap());
    assert_eq!(full.snapshot(0, 2), Ok(state));
    assert_eq!(all_entries(&full), entries(1)[150..]);
    assert!(!empty.is_initialized());
}

/// Many stores take their founders from the configuration, so they have them at a wrong path too.
#[test]
fn an_empty_source_is_refused_even_if_it_has_founders() {
    let dir = tempfile::tempdir().unwrap();
    for old in [MemStorage::new(), MemStorage::new_with_conf_state(voters(&[1, 2, 3]))] {
        let result = migrate(&Source::new(&old, 0), dir.path().join("log"), options());
        assert!(matches!(result, Err(MigrationError::EmptySource)), "{result:?}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}

#[test]
fn a_migration_at_start_up_copies_only_once() {
    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("log"), root.path().join("old.redb"));
    let source = RedbStorage::create(&old, &entries(100));
    for copy_count in [1, 0] {
        let copy = |migration: &mut Migration| {
            copy_log(&Source::new(&source, 105), migration, None)?;
            assert_eq!(migration.copied().len(), copy_count);
            Ok(())
        };
        let (log, _) = hardlog_raft_rs::open_or_migrate(&dir, options(), &old, copy).unwrap();
        assert_eq!(log.last_log_index(), source.last_index().ok());
    }
}

#[test]
fn an_unmarked_store_is_compared_although_the_state_machine_has_passed_its_end() {
    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("log"), root.path().join("old"));
    fs::create_dir(&old).unwrap();
    let redb = RedbStorage::create(&old.join("redb"), &entries(100));
    hardlog_raft_rs::open_or_migrate(&dir, options(), &old, |migration| {
        copy_log(&Source::new(&redb, 105), migration, None)
    })
    .unwrap();
    let mut newer = Snapshot::default();
    newer.mut_metadata().index = 9000;
    let reopen = |storage: &MemStorage| {
        fs::remove_file(old.join("migrated-to-hardlog")).unwrap();
        hardlog_raft_rs::open_or_migrate(&dir, options(), &old, |migration| {
            copy_log(&Source::new(storage, 9000).with_snapshot(&newer), migration, None)
        })
    };
    let storage = MemStorage::new();
    assert_eq!(reopen(&storage).unwrap().0.last_log_index(), redb.last_index().ok());
    storage.wl().set_hardstate(hard_state(8, 2, 0));
    assert!(matches!(reopen(&storage), Err(MigrationError::OldStoreAhead { .. })));
}

#[test]
fn files_that_cannot_be_compared_stop_even_a_member_that_never_had_an_old_store() {
    for has_old_store in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        let start = |copy: fn(&mut Migration) -> std::result::Result<(), MigrationError>| {
            hardlog_raft_rs::open_or_migrate(&dir, options().create_if_missing(true), &old, copy)
        };
        if has_old_store {
            fs::create_dir(&old).unwrap();
        }
        start(|migration| copy_log(&Source::new(&MemStorage::new(), 0), migration, None)).unwrap();
        match has_old_store {
            true => fs::remove_file(old.join("migrated-to-hardlog")).unwrap(),
            false => fs::create_dir(&old).unwrap(),
        }
        // The state machine keeps its database there.
        fs::write(old.join("database"), "").unwrap();
        let failed = start(|_| Err(MigrationError::from_source("no such table"))).err();
        let panicked = start(|_| panic!("no such column family")).err();
        for error in [failed, panicked] {
            let is_not_compared = error.map(|it| matches!(it, MigrationError::NotCompared { .. }));
            assert_eq!(is_not_compared, Some(true));
        }
        fs::write(old.join("migrated-to-hardlog"), "").unwrap();
        start(|_| panic!("no such column family")).unwrap();
    }
}

/// The comparison took an entry that one side had compacted for an equal one.
#[test]
fn a_rollback_is_refused_whichever_side_has_compacted() {
    for (compacts_old, has_record) in [(false, true), (true, true), (false, false), (true, false)] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        fs::create_dir(&old).unwrap();
        let storage = MemStorage::new_with_conf_state(voters(&[1]));
        let append = |indexes: RangeInclusive<u64>, term| {
            storage.wl().set_hardstate(hard_state(term, 1, *indexes.end()));
            let entries: Vec<_> = indexes.map(|index| with_data(index, term, "old")).collect();
            storage.wl().append(&entries).unwrap();
        };
        let upgrade = || {
            hardlog_raft_rs::open_or_migrate(&dir, options(), &old, |migration| {
                copy_log(&Source::new(&storage, 0), migration, None)
            })
        };
        append(1..=10, 1);
        let (mut log, _) = upgrade().unwrap();
        log.save_vote(3, 1).unwrap();
        log.append_commands(3, ["trial"; 90]).unwrap();
        if !compacts_old {
            log.trim_prefix(90).unwrap();
        }
        log.close().unwrap();
        if !has_record {
            fs::remove_file(dir.join("SOURCE")).unwrap();
        }
        fs::remove_file(old.join("migrated-to-hardlog")).unwrap();
        append(11..=50, 2);
        if compacts_old {
            storage.wl().apply_snapshot(snapshot(50, 2, &[1], "state")).unwrap();
        }
        match upgrade().map(drop) {
            Err(MigrationError::OldStoreAhead { .. }) if has_record => {}
            Err(MigrationError::NotCompared { .. }) if !has_record => {}
            other => panic!("{other:?}; compacts old: {compacts_old}, record: {has_record}"),
        }
    }
}

/// An operator deploys the old release again, which ignores the marker.
#[test]
fn a_rollback_that_touches_no_file_is_refused() {
    for has_record in [true, false] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        fs::write(&old, "").unwrap();
        let storage = MemStorage::new_with_conf_state(voters(&[1]));
        let upgrade = |index, term| {
            storage.wl().set_hardstate(hard_state(term, 1, index));
            storage.wl().append(&[with_data(index, term, "old")]).unwrap();
            let copy = |migration: &mut _| copy_log(&Source::new(&storage, 0), migration, None);
            hardlog_raft_rs::open_or_migrate(&dir, options(), &old, copy).map(drop)
        };
        upgrade(1, 1).unwrap();
        if !has_record {
            fs::remove_file(dir.join("SOURCE")).unwrap();
        }
        let refused = upgrade(2, 5);
        assert!(matches!(refused, Err(MigrationError::OldStoreAhead { .. })), "{refused:?}");
    }
}

#[test]
fn an_unchanged_store_is_accepted_whatever_the_state_machine_has_applied() {
    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("log"), root.path().join("old.redb"));
    let redb = RedbStorage::create(&old, &entries(100));
    for applied in [110, 200, 9000] {
        let copy = |migration: &mut _| copy_log(&Source::new(&redb, applied), migration, None);
        let (mut log, _) = hardlog_raft_rs::open_or_migrate(&dir, options(), &old, copy).unwrap();
        log.trim_prefix(301).unwrap();
        log.close().unwrap();
        fs::remove_file(root.path().join("old.redb.migrated-to-hardlog")).unwrap();
    }
}
