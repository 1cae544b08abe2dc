//! A start that finds the old store without its marker, as after a rollback.

use super::{super::record::RECORD_FILE, *};

/// A log that was copied from a store with one entry, whose marker has been lost since.
struct Unmarked {
    _root: tempfile::TempDir,
    dir: PathBuf,
    old: PathBuf,
    marker: PathBuf,
}

impl Unmarked {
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
        fs::remove_file(&marker).unwrap();
        if !has_record {
            fs::remove_file(dir.join(RECORD_FILE)).unwrap();
        }
        Self { _root: root, dir, old, marker }
    }

    fn start(&self, copy: impl FnOnce(&mut Migration) -> Result<()>) -> Result<()> {
        let mut once = MigrateOnce::begin(&self.dir, options(), &self.old)?;
        let copied = once.migration().map_or(Ok(()), copy);
        let result = once.finish_after(copied, |_, _| false).map(drop);
        assert!(result.is_ok() || !self.marker.exists(), "a refused store was marked");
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
        let node = Unmarked::new(true, compact);
        let result = node.start(|migration| {
            assert!(!migration.note_source(None, Ok(state.clone()))?);
            assert!(!staging_of(&node.dir).exists(), "a full disk would stop the start");
            Ok(())
        });
        let is_refused = matches!(result, Err(MigrationError::OldStoreAhead { .. }));
        assert_eq!((is_refused, node.marker.exists()), (!opens, opens), "{state:?}: {result:?}");
    }
}

#[test]
fn the_text_of_a_record_is_stable() {
    let root = tempfile::tempdir().unwrap();
    let log = Log::create(root.path().join("log"), options()).unwrap();
    let state =
        StoreState { last: Some(EntryId::new(9, 2)), vote: Some(vec![2, 171]), commit: Some(7) };
    record::Record::write(root.path(), &log, &state).unwrap();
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
        let node = Unmarked::new(false, lead_term_2);
        let result = node.start_with(term, vote, commands);
        let is_refused = matches!(result, Err(MigrationError::OldStoreAhead { .. }));
        assert_eq!((is_refused, node.marker.exists()), (!opens, opens), "{term} {commands:?}");
    }
}

#[test]
fn without_a_record_a_compacted_entry_stops_the_start_until_the_store_is_marked() {
    let node = Unmarked::new(false, compact);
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
        let node = Unmarked::new(has_record, |_| {});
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
