//! Every way to go back to an old store, and the healthy histories that resemble one.

use std::time::{Duration, SystemTime};

use super::*;

/// The terms of the entries that are migrated.
const MIGRATED: [u64; 3] = [1, 1, 1];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    File,
    /// Only the journal beside the file is written.
    Journal,
    Directory,
    /// The log is inside the old store's directory.
    Nested,
}

/// The record that is missing at the second upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missing {
    Nothing,
    Marker,
    /// An earlier release has migrated the store.
    Baseline,
}

struct Node {
    _root: tempfile::TempDir,
    dir: PathBuf,
    old: PathBuf,
    data: PathBuf,
}

impl Node {
    /// A migrated node on which a leader of term 5 has overwritten the last copied entry.
    fn new(layout: Layout, missing: Missing) -> Self {
        let root = tempfile::tempdir().unwrap();
        let old = root.path().join("old");
        let dir = if layout == Layout::Nested { &old } else { root.path() }.join("log");
        let data = match layout {
            Layout::File => old.clone(),
            Layout::Journal => with_suffix(&old, "-wal"),
            Layout::Directory | Layout::Nested => old.join("table/data"),
        };
        fs::create_dir_all(data.parent().unwrap()).unwrap();
        fs::write(if layout == Layout::Journal { &old } else { &data }, "").unwrap();
        let node = Self { _root: root, dir, old, data };
        let mut log = node.start(1, &MIGRATED, "copied").unwrap();
        log.save_vote(5, 1).unwrap();
        log.truncate_from(3).unwrap();
        log.append_commands(5, ["new"; 5]).unwrap();
        log.close().unwrap();
        match missing {
            Missing::Nothing => assert!(!node.reads_old_store()),
            Missing::Marker => fs::remove_file(node.marker()).unwrap(),
            Missing::Baseline => fs::remove_file(node.dir.join(baseline::BASELINE_FILE)).unwrap(),
        }
        node
    }

    fn marker(&self) -> PathBuf {
        marker::Marker::of(&(&self.old).into()).unwrap().unwrap().path
    }

    fn write_old_store(&self) {
        let later = SystemTime::now() + Duration::from_secs(60);
        fs::File::create(&self.data).unwrap().set_modified(later).unwrap();
    }

    fn begin(&self) -> MigrateOnce {
        MigrateOnce::begin(&self.dir, options(), &self.old).unwrap()
    }

    fn reads_old_store(&self) -> bool {
        self.begin().migration().is_some()
    }

    /// The old store has voted in `term`, has entries of `terms`, and stores no commit index.
    fn start(&self, term: u64, terms: &[u64], payload: &'static str) -> Result<Log> {
        let mut once = self.begin();
        if let Some(migration) = once.migration() {
            let mut copy = migration.start_log(None)?;
            copy.log().save_vote(term, 1)?;
            for (index, term) in (1..).zip(terms) {
                copy.append(&[Entry::new(index, *term, payload)])?;
            }
            copy.finish();
        }
        Ok(once.finish()?.0)
    }
}

fn written_nodes() -> impl Iterator<Item = (Node, String)> {
    let cases = [
        (Layout::File, Missing::Nothing),
        (Layout::File, Missing::Baseline),
        (Layout::Journal, Missing::Nothing),
        (Layout::Directory, Missing::Marker),
        (Layout::Nested, Missing::Nothing),
    ];
    cases.into_iter().map(|(layout, missing)| {
        let node = Node::new(layout, missing);
        node.write_old_store();
        (node, format!("{layout:?}, {missing:?}"))
    })
}

#[test]
fn an_old_store_on_which_the_node_has_run_is_refused() {
    let stores: [(u64, &[u64]); 4] =
        [(6, &MIGRATED), (1, &[1, 1, 1, 1]), (2, &[1, 1, 1, 2]), (2, &[1, 2])];
    for (node, case) in written_nodes() {
        for first in [1, 7] {
            let (mut log, _) = Log::open(&node.dir, options()).unwrap();
            log.trim_prefix(first).unwrap();
            log.close().unwrap();
            for (term, terms) in stores {
                let result = node.start(term, terms, "copied");
                let is_refused = matches!(result, Err(MigrationError::OldStoreAhead { .. }));
                assert!(is_refused, "{case}, {first}, {terms:?}");
            }
        }
    }
}

/// The state machine shares the store, and the operator deletes its entries in the end.
#[test]
fn an_old_store_that_was_written_but_not_used_as_a_log_is_read_once() {
    for (node, case) in written_nodes() {
        for terms in [&MIGRATED[..], &[]] {
            assert!(node.reads_old_store(), "{case}");
            node.start(1, terms, "encoded differently").expect(&case);
            assert!(!node.reads_old_store(), "{case}");
            fs::write(&node.data, "changed").unwrap();
        }
    }
}

#[test]
fn a_marked_store_that_is_unreadable_or_deleted_does_not_stop_the_node() {
    let node = Node::new(Layout::Directory, Missing::Nothing);
    node.write_old_store();
    for copied in [Err(MigrationError::from_source("unknown column family")), Ok(())] {
        node.begin().finish_after(copied, |_, _| false).unwrap();
        assert!(node.reads_old_store());
    }
    fs::remove_file(&node.data).unwrap();
    assert!(!node.reads_old_store());
}

#[test]
fn both_remedies_in_the_error_message_work() {
    let node = Node::new(Layout::File, Missing::Nothing);
    node.write_old_store();
    let last_index = || node.start(6, &[1, 6], "copied").ok()?.last_log_index();
    assert_eq!(last_index(), None);
    fs::write(node.marker(), "").unwrap();
    assert_eq!(last_index(), Some(7));
    fs::remove_file(node.marker()).unwrap();
    fs::remove_dir_all(&node.dir).unwrap();
    assert_eq!(last_index(), Some(2));
}
