//! Migration from stores in redb, and from one codec to another.

use std::{
    fs,
    io::Result,
    ops::{Bound, RangeBounds, RangeInclusive},
    path::Path,
    sync::Arc,
};

use hardlog::{Log, Options};
use hardlog_openraft::{Bincode, MessagePack, v0_9, v0_10};
use openraft::{
    RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage, RaftLogStorageExt},
    type_config::alias::{EntryOf, LogIdOf, VoteOf},
};
use redb::{Database, ReadableDatabase, TableDefinition};

use crate::{
    app::{Advanced as C, Config09},
    log::{entry, id},
};

#[expect(dead_code, reason = "the test calls run, not main")]
#[path = "../../examples/migrate/main.rs"]
mod example;

const LOG: TableDefinition<u64, Vec<u8>> = TableDefinition::new("log");

type Store = v0_10::LogStore<C, MessagePack>;

/// A log with its entries in redb. It ends at index 200, and any write to it fails the test.
#[derive(Clone)]
struct RedbLog {
    db: Arc<Database>,
    purged: Option<u64>,
    term: u64,
    /// Whether the term rises between reads, as in a running node.
    is_running: bool,
}

impl RedbLog {
    fn create(path: &Path, purged: Option<u64>, indexes: impl Iterator<Item = u64>) -> Self {
        let db = Arc::new(Database::create(path).unwrap());
        let write = db.begin_write().unwrap();
        let mut table = write.open_table(LOG).unwrap();
        for index in indexes {
            table.insert(index, serde_json::to_vec(&entry(3, 2, index)).unwrap()).unwrap();
        }
        drop(table);
        write.commit().unwrap();
        Self { db, purged, term: 7, is_running: false }
    }
}

impl RaftLogReader<C> for RedbLog {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> Result<Vec<EntryOf<C>>> {
        if let Bound::Excluded(end) = range.end_bound() {
            let count = (0..*end).filter(|index| range.contains(index)).count();
            assert!(count <= 2, "a read of {count} large entries could exhaust the memory");
        }
        let rows = self
            .db
            .begin_read()
            .unwrap()
            .open_table(LOG)
            .unwrap()
            .range_owned((range.start_bound().cloned(), range.end_bound().cloned()))
            .unwrap();
        rows.map(|row| Ok(serde_json::from_slice(&row.unwrap().1.value())?)).collect()
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>> {
        Ok(Some(VoteOf::<C>::new_committed(self.term, 2)))
    }
}

impl RaftLogStorage<C> for RedbLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<C>> {
        self.term += u64::from(self.is_running);
        let last_purged_log_id = self.purged.map(|index| id(3, 2, index));
        Ok(LogState { last_purged_log_id, last_log_id: Some(id(3, 2, 200)) })
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<C>>> {
        Ok(Some(id(3, 2, 190)))
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, _: &VoteOf<C>) -> Result<()> {
        panic!("wrote to the source")
    }

    async fn append<I>(&mut self, _: I, _: IOFlushed<C>) -> Result<()> {
        panic!("wrote to the source")
    }

    async fn truncate_after(&mut self, _: Option<LogIdOf<C>>) -> Result<()> {
        panic!("wrote to the source")
    }

    async fn purge(&mut self, _: LogIdOf<C>) -> Result<()> {
        panic!("wrote to the source")
    }
}

fn options() -> Options {
    Options::new().segment_size(1 << 20)
}

async fn contents(store: &mut impl RaftLogStorage<C>) -> String {
    let mut reader = store.get_log_reader().await;
    let entries = serde_json::to_string(&reader.try_get_log_entries(..).await.unwrap()).unwrap();
    let ids = (store.get_log_state().await.unwrap(), store.read_committed().await.unwrap());
    format!("{:?} {ids:?} {entries}", reader.read_vote().await.unwrap())
}

#[tokio::test]
async fn the_copy_equals_the_source_and_accepts_appends() {
    for (purged, first) in [(None, 0), (None, 1), (Some(50), 51), (Some(200), 201)] {
        let dir = tempfile::tempdir().unwrap();
        let mut old = RedbLog::create(&dir.path().join("old.redb"), purged, first..=200);
        let to = dir.path().join("log");
        Store::migrate(&mut old, &to, options()).await.unwrap();
        assert!(
            hardlog::inspect::list_files(&hardlog::fs::DiskFs::new(&to)).unwrap().is_backup_copy
        );
        hardlog::internal::unmark_copy(&hardlog::fs::DiskFs::new(&to)).unwrap();
        let (log, _) = Log::open(&to, options()).unwrap();
        let mut new = Store::open(log).unwrap();
        assert_eq!(contents(&mut new).await, contents(&mut old).await);
        new.blocking_append([entry(7, 2, 201)]).await.unwrap();
    }
}

#[tokio::test]
async fn an_empty_source_leaves_no_target() {
    let dir = tempfile::tempdir().unwrap();
    let mut old = Store::open(Log::create(dir.path().join("old"), options()).unwrap()).unwrap();
    let error = Store::migrate(&mut old, dir.path().join("log"), options()).await.unwrap_err();
    assert!(error.to_string().contains("no entries and no vote"), "{error}");
    assert!(!dir.path().join("log").exists());
}

#[tokio::test]
async fn an_incomplete_or_changing_source_leaves_no_target() {
    for (missing, expected) in
        [(70, "entry 70 is missing"), (200, "entry 200 is missing"), (201, "stop the node")]
    {
        let dir = tempfile::tempdir().unwrap();
        let indexes = (0..=200).filter(|index| *index != missing);
        let mut old = RedbLog::create(&dir.path().join("old.redb"), None, indexes);
        old.is_running = true;
        let error = Store::migrate(&mut old, dir.path().join("log"), options()).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}

#[tokio::test]
async fn the_example_keeps_its_state_machine_and_applies_each_entry_once() {
    assert_eq!(example::run(tempfile::tempdir().unwrap().path()).await.unwrap(), 101);
}

#[tokio::test]
async fn a_purged_bincode_log_and_its_snapshot_convert_to_message_pack() {
    use openraft09::{
        RaftLogReader, RaftSnapshotBuilder, Vote,
        storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
        testing::{blank_ent, log_id},
    };

    use crate::app::Lines;

    let dir = tempfile::tempdir().unwrap();
    let entries: Vec<_> = (0..100).map(|index| blank_ent::<Config09>(3, 2, index)).collect();
    let notes = Lines(vec!["state".to_owned()]);
    let mut old = v0_9::LogStore::<Config09, Bincode>::new(
        Log::create(dir.path().join("old"), options()).unwrap(),
    );
    let mut machine = v0_9::StateMachine::open(&old, notes.clone()).unwrap();
    old.save_vote(&Vote::new(7, 2)).await.unwrap();
    old.blocking_append(entries.clone()).await.unwrap();
    machine.apply(entries[..20].to_vec()).await.unwrap();
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    old.purge(log_id(3, 2, 9)).await.unwrap();

    let to = dir.path().join("new");
    v0_9::LogStore::<Config09, MessagePack>::migrate(&mut old, &to, options()).await.unwrap();
    hardlog::internal::unmark_copy(&hardlog::fs::DiskFs::new(&to)).unwrap();
    let mut new =
        v0_9::LogStore::<Config09, MessagePack>::open(Log::open(&to, options()).unwrap().0)
            .unwrap();
    let mut machine = v0_9::StateMachine::open(&new, Lines::default()).unwrap();
    machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
    let reopened = v0_9::StateMachine::open(&new, Lines::default()).unwrap();
    assert_eq!(*reopened.app().read().unwrap(), notes);
    assert_eq!(new.read_vote().await.unwrap(), Some(Vote::new(7, 2)));
    assert_eq!(new.try_get_log_entries(..).await.unwrap(), entries[10..]);
}

#[tokio::test]
async fn a_migration_at_start_up_opens_the_old_store_only_once() {
    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("log"), root.path().join("old.redb"));
    let source = RedbLog::create(&old, None, 0..=200);
    let opened = Store::open_or_migrate(&dir, options(), &old, async || Result::Ok(source.clone()));
    let mut store = Store::open(opened.await.unwrap().0).unwrap();
    assert_eq!(contents(&mut store).await, contents(&mut source.clone()).await);
    drop(store);

    let unchanged = async || Result::Ok(source.clone());
    Store::open_or_migrate(&dir, options(), &old, unchanged).await.unwrap();
    let rolled_back = async || Result::Ok(RedbLog { term: 8, ..source.clone() });
    let error = Store::open_or_migrate(&dir, options(), &old, rolled_back).await.unwrap_err();
    assert!(matches!(error, hardlog_openraft::MigrationError::OldStoreAhead { .. }), "{error}");

    let stale = async || Err::<RedbLog, _>("the old store was opened again");
    fs::remove_dir_all(&dir).unwrap();
    let error = Store::open_or_migrate(&dir, options(), &old, stale).await.unwrap_err();
    assert!(matches!(error, hardlog_openraft::MigrationError::AlreadyMigrated { .. }), "{error}");
}

#[tokio::test]
async fn a_restored_old_store_is_refused_if_its_vote_has_changed() {
    for has_record in [true, false] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old.redb"));
        let marker = root.path().join("old.redb.migrated-to-hardlog");
        let source = RedbLog::create(&old, None, 0..=200);
        for term in [7, 7, 6, 8] {
            let open_old = async || Result::Ok(RedbLog { term, ..source.clone() });
            let opened = Store::open_or_migrate(&dir, options(), &old, open_old).await;
            if opened.is_ok() && !has_record {
                fs::remove_file(dir.join("SOURCE")).unwrap();
            }
            let was_marked = fs::remove_file(&marker).is_ok();
            let opens = term == 7 || term == 6 && !has_record;
            assert_eq!([opened.is_ok(), was_marked], [opens; 2], "term {term}, {has_record}");
        }
    }
}

/// The comparison took an entry that the log had purged for an equal one.
#[tokio::test]
async fn a_restored_old_store_with_new_entries_is_refused_after_a_purge() {
    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("log"), root.path().join("old"));
    Log::create(&old, options()).unwrap().close().unwrap();
    let open_old = async || Store::open(hardlog_openraft::open_log(&old, options()).unwrap().0);
    let append = async |indexes: RangeInclusive<u64>, term| {
        let entries = indexes.map(|index| entry(term, 2, index));
        open_old().await.unwrap().blocking_append(entries).await.unwrap();
    };
    append(0..=10, 1).await;
    let (mut log, _) = Store::open_or_migrate(&dir, options(), &old, open_old).await.unwrap();
    log.append_commands(3, ["trial"; 90]).unwrap();
    log.trim_prefix(90).unwrap();
    log.close().unwrap();

    let marker = old.join("migrated-to-hardlog");
    fs::remove_file(&marker).unwrap();
    Store::open_or_migrate(&dir, options(), &old, open_old).await.unwrap();
    fs::remove_file(&marker).unwrap();
    append(11..=50, 2).await;
    let error = Store::open_or_migrate(&dir, options(), &old, open_old).await.unwrap_err();
    assert!(matches!(error, hardlog_openraft::MigrationError::OldStoreAhead { .. }), "{error}");
}
