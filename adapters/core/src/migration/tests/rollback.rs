//! A start that finds the old store beside the log, as after a rollback.

use super::{super::record::RECORD_FILE, *};

/// A log that was copied from a store with one entry, whose marker has been lost since.
struct Migrated {
    _root: tempfile::TempDir,
    dir: PathBuf,
    old: PathBuf,
    marker: PathBuf,
    marker_text: Vec<u8>,
}

impl Migrated {
    /// `run` is what the node has done on the log. Earlier releases leave no record.
    fn new(has_record: bool, run: impl FnOnce(&mut Log)) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        fs::create_dir(&old).unwrap();
        fs::write(old.join("store"), "").unwrap();
        let (mut log, _) = start(&dir, options(), &old, true).unwrap();
        run(&mut log);
        log.close().unwrap();
        let marker = marker::Marker::of(&(&old).into()).unwrap().unwrap().path;
        let marker_text = fs::read(&marker).unwrap();
        fs::remove_file(&marker).unwrap();
        if !has_record {
            fs::remove_file(dir.join(RECORD_FILE)).unwrap();
        }
        Self { _root: root, dir, old, marker, marker_text }
    }

    fn start(&self, copy: impl FnOnce(&mut Migration) -> Result<()>) -> Result<()> {
        let was_marked = self.marker.exists();
        let mut once = MigrateOnce::begin(&self.dir, options(), &self.old)?;
        let copied = once.migration().map_or(Ok(()), copy);
        let result = once.finish_after(copied, |_, _| false).map(drop);
        assert!(result.is_ok() || self.marker.exists() == was_marked, "a refused store was marked");
        assert!(!staging_of(&self.dir).exists());
        result
    }

    /// The store has the copied entry, and then `commands` in `term`.
    fn start_with(&self, term: u64, vote: u64, commands: &[&str]) -> Result<()> {
        self.start(|migration| {
            let mut copy = migration.start_log(None)?;
            copy.log().save_vote(term, vote)?;
            copy.append(&[Entry::new(1, 1, "copied")])?;
            for (index, command) in (2..).zip(commands) {
                copy.append(&[Entry::new(index, term, command.to_string())])?;
            }
            copy.finish();
            Ok(())
        })
    }
}

fn lead_term_2(log: &mut Log) {
    log.save_vote(2, 1).unwrap();
    log.append_commands(2, ["new", "last"]).unwrap();
}

fn compact(log: &mut Log) {
    lead_term_2(log);
    log.trim_prefix(4).unwrap();
}

#[test]
fn a_store_is_compared_with_its_record_without_a_copy() {
    let copied = StoreState { last: Some(EntryId::new(1, 1)), ..StoreState::default() };
    for (state, opens) in [
        (copied.clone(), true),
        (StoreState::default(), true),
        (StoreState { last: Some(EntryId::new(2, 1)), ..copied.clone() }, false),
        (StoreState { last: Some(EntryId::new(1, 2)), ..copied.clone() }, false),
        (StoreState { vote: Some(vec![1]), ..copied.clone() }, false),
        (StoreState { commit: Some(1), ..copied.clone() }, false),
    ] {
        let node = Migrated::new(true, compact);
        let result = node.start(|migration| {
            assert!(!migration.note_source(None, Ok(state.clone()))?);
            assert!(!staging_of(&node.dir).exists(), "a full disk would stop the start");
            Ok(())
        });
        let is_refused = matches!(result, Err(MigrationError::OldStoreAhead { .. }));
        assert_eq!((is_refused, node.marker.exists()), (!opens, opens), "{state:?}: {result:?}");
    }
}

fn used_store() -> StoreState {
    let (last, vote) = (Some(EntryId::new(9, 2)), Some(vec![2, 171]));
    StoreState { last, vote, commit: Some(7), has_entries: true }
}

/// A node that was migrated from [`used_store`].
fn migrated_from_used_store() -> Migrated {
    let node = marked(true, |_| {});
    let (log, _) = Log::open(&node.dir, options()).unwrap();
    record::Record::write(&node.dir, &log, &used_store()).unwrap();
    node
}

#[test]
fn a_store_whose_entries_are_deleted_is_accepted_unless_it_has_anything_newer() {
    let node = migrated_from_used_store();
    let emptied = StoreState { last: None, has_entries: false, ..used_store() };
    let compacted_to =
        |index, term| StoreState { last: Some(EntryId::new(index, term)), ..emptied.clone() };
    for (state, opens) in [
        (emptied.clone(), true),
        (StoreState { commit: None, ..emptied.clone() }, true),
        (compacted_to(5, 1), true),
        (StoreState { vote: None, commit: None, ..compacted_to(5, 1) }, true),
        (StoreState { has_entries: true, ..compacted_to(5, 1) }, false),
        (compacted_to(10, 2), false),
        (compacted_to(5, 3), false),
        (StoreState { vote: Some(vec![3, 171]), ..emptied.clone() }, false),
        (StoreState { commit: Some(8), ..emptied.clone() }, false),
    ] {
        let result = node.start(|it| it.note_source(None, Ok(state.clone())).map(drop));
        let is_refused = matches!(result, Err(MigrationError::OldStoreAhead { .. }));
        assert_eq!((result.is_ok(), is_refused), (opens, !opens), "{state:?}: {result:?}");
    }
}

#[test]
fn the_text_of_a_record_is_stable() {
    let root = tempfile::tempdir().unwrap();
    let log = Log::create(root.path().join("log"), options()).unwrap();
    record::Record::write(root.path(), &log, &used_store()).unwrap();
    let expected = format!("log {}\nlast entry 9 2 0\nvote 02 ab\ncommit 7\n", log.log_id());
    assert_eq!(fs::read_to_string(root.path().join("SOURCE")).unwrap(), expected);
}

#[test]
fn without_a_record_a_store_is_refused_if_it_has_a_vote_or_an_entry_that_the_log_lacks() {
    // The term, the vote, the commands after the copied one, and whether the log opens.
    let stores: [(u64, u64, &[&str], bool); 8] = [
        (1, 2, &[], true),
        (2, 1, &["new"], true),
        (2, 1, &["new", "last", "more"], false),
        (2, 1, &["other"], false),
        (2, 1, &["other", "last"], false),
        (1, 2, &["overwritten or committed"], false),
        (2, 3, &[], false),
        (3, 1, &[], false),
    ];
    for (term, vote, commands, opens) in stores {
        let node = Migrated::new(false, lead_term_2);
        let result = node.start_with(term, vote, commands);
        let is_refused = matches!(result, Err(MigrationError::OldStoreAhead { .. }));
        assert_eq!((is_refused, node.marker.exists()), (!opens, opens), "{term} {commands:?}");
    }
}

#[test]
fn without_a_record_a_compacted_entry_stops_the_start_until_the_store_is_marked() {
    let node = Migrated::new(false, compact);
    let error = node.start_with(2, 1, &["other"]).unwrap_err();
    assert!(matches!(error, MigrationError::NotCompared { .. }), "{error}");
    assert!(error.to_string().contains(node.marker.to_str().unwrap()), "{error}");
    fs::write(&node.marker, "").unwrap();
    node.start_with(2, 1, &["other"]).unwrap();
}

/// The error of a damaged store passed for that of a deleted one.
#[test]
fn an_unreadable_store_stops_the_start_whatever_its_error_says() {
    for has_record in [true, false] {
        let node = Migrated::new(has_record, |_| {});
        for cause in [
            "Permission denied",
            "Corruption: 000012.sst: No such file or directory",
            "hard state not found",
            "No space left on device",
        ] {
            let refused = node.start(|_| Err(MigrationError::from_source(cause)));
            let text = refused.unwrap_err().to_string();
            assert!(text.contains(cause) && text.contains(node.marker.to_str().unwrap()), "{text}");
        }
    }
}

#[test]
fn a_function_that_finds_no_old_store_lets_the_node_start() {
    for (exists_at_first, has_record) in [(false, true), (false, false), (true, true)] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        let start = |options| MigrateOnce::begin(&dir, options, &old)?.finish().map(drop);
        if exists_at_first {
            fs::create_dir(&old).unwrap();
            assert!(matches!(start(options()), Err(MigrationError::EmptySource)));
        }
        start(options().create_if_missing(true)).unwrap();
        if !has_record {
            fs::remove_file(dir.join(RECORD_FILE)).unwrap();
        }
        fs::create_dir_all(&old).unwrap();
        fs::write(old.join("state machine"), "").unwrap();
        start(options()).unwrap();
        start(options()).unwrap();
    }
}

/// A migrated node whose old store has kept its marker.
fn marked(has_record: bool, run: impl FnOnce(&mut Log)) -> Migrated {
    let node = Migrated::new(has_record, run);
    fs::write(&node.marker, &node.marker_text).unwrap();
    node
}

/// Reads a store whose entries are all in term 1, as an adapter does.
fn store_of(entry_count: u64) -> impl Fn(&mut Migration) -> Result<()> {
    move |migration| {
        let state = StoreState { last: Some(EntryId::new(entry_count, 1)), ..Default::default() };
        if migration.note_source(None, Ok(state))? {
            let mut copy = migration.start_log(None)?;
            (1..=entry_count)
                .try_for_each(|index| copy.append(&[Entry::new(index, 1, "copied")]))?;
            copy.finish();
        }
        Ok(())
    }
}

fn unreadable(_: &mut Migration) -> Result<()> {
    Err(MigrationError::from_source("the store is locked"))
}

/// The old release knows nothing of the marker, so a rollback need not remove it.
#[test]
fn a_marked_store_that_has_changed_is_refused_until_it_is_deleted() {
    for variant in 0..8 {
        let [has_record, has_origin, is_emptied] = [1, 2, 4].map(|bit| variant & bit != 0);
        let node = marked(has_record, lead_term_2);
        if !has_origin {
            fs::remove_file(node.dir.join(origin::ORIGIN_FILE)).unwrap();
        }
        if is_emptied {
            fs::write(&node.marker, "").unwrap();
        }
        let refused = node.start(store_of(2));
        assert!(matches!(refused, Err(MigrationError::OldStoreAhead { .. })), "{refused:?}");
        fs::remove_file(node.old.join("store")).unwrap();
        node.start(|_| panic!("only the marker is left")).unwrap();
    }
}

#[test]
fn a_marked_store_that_is_unreadable_stops_the_start_until_its_marker_is_emptied() {
    let lost_marker = Migrated::new(true, |_| {});
    lost_marker.start(store_of(1)).unwrap();
    for node in [marked(true, |_| {}), marked(false, |_| {}), lost_marker] {
        let refused = node.start(unreadable);
        assert!(matches!(refused, Err(MigrationError::NotCompared { .. })), "{refused:?}");
        fs::write(&node.marker, "").unwrap();
        node.start(unreadable).unwrap();
    }
}

#[test]
fn a_compacted_log_without_a_record_opens_beside_its_unchanged_store_and_gains_one() {
    for is_emptied in [false, true] {
        let node = marked(false, compact);
        if is_emptied {
            fs::write(&node.marker, "").unwrap();
        }
        node.start(store_of(1)).unwrap();
        node.start(|migration| {
            store_of(1)(migration)?;
            assert!(migration.copied().is_empty());
            Ok(())
        })
        .unwrap();
        let refused = node.start(store_of(2));
        assert!(matches!(refused, Err(MigrationError::OldStoreAhead { .. })), "{refused:?}");
    }
}

/// A member that was created on the log has no store until it is rolled back.
#[test]
fn a_locked_store_stops_a_member_that_never_had_one() {
    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("log"), root.path().join("old"));
    Log::create(&dir, options()).unwrap().close().unwrap();
    start(&dir, options(), &old, false).unwrap();
    fs::create_dir(&old).unwrap();
    fs::write(old.join("store"), "").unwrap();
    let marker = old.join("migrated-to-hardlog");
    let node = Migrated { _root: root, dir, old, marker, marker_text: Vec::new() };
    let refused = node.start(unreadable);
    assert!(matches!(refused, Err(MigrationError::NotCompared { .. })), "{refused:?}");
    fs::write(&node.marker, "").unwrap();
    node.start(unreadable).unwrap();
}

/// The log has taken over the path at which the old release looks for its store.
#[test]
fn a_store_that_an_old_release_has_created_in_the_logs_directory_is_refused() {
    let node = marked(true, |_| {});
    fs::write(node.dir.join("notes"), "").unwrap();
    node.start(store_of(1)).unwrap();
    fs::write(node.dir.join("store"), "").unwrap();
    let refused = node.start(store_of(1));
    assert!(matches!(refused, Err(MigrationError::OldStoreInLog { .. })), "{refused:?}");
}

#[test]
fn a_vote_in_another_encoding_is_compared_by_its_value() {
    let node = migrated_from_used_store();
    for (vote, opens) in [([171, 2], true), ([171, 3], false), ([2, 171], false)] {
        let mut once = MigrateOnce::begin(&node.dir, options(), &node.old).unwrap();
        once.recode_vote(|stored| Some(stored.iter().rev().copied().collect()));
        let state = StoreState { vote: Some(vote.into()), ..used_store() };
        once.migration().unwrap().note_source(None, Ok(state)).unwrap();
        assert_eq!(once.finish().is_ok(), opens, "{vote:?}");
    }
}
