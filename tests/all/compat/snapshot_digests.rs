//! Format compatibility for snapshots with digests: their fixture in
//! `tests/fixtures/snapshot-digests/`.
//!
//! `cargo test -p hardlog-tests make_fixtures -- --ignored` writes it if it is missing.

use std::{fs, sync::Arc};

use hardlog::{Log, fs::Dir};

use super::{digests, fixtures, list_fixtures, load, options, store};

/// The offset of the checksum type in a snapshot's header.
const CHECKSUM_TYPE: usize = 12;

#[test]
fn snapshots_of_both_checksum_types_are_intact() {
    for (kind, checksum_type) in [("guarded-end", 1), ("snapshot-digests", 2)] {
        let sim = load(&fixtures(kind).join("all-kinds/data"));
        let name = sim.names(Dir::Snapshots).remove(0);
        assert_eq!(sim.read_file(Dir::Snapshots, &name).unwrap()[CHECKSUM_TYPE], checksum_type);
        let (log, _) = Log::open_on(Arc::new(sim), options()).unwrap();
        let mark = log.snapshot_mark().unwrap();
        assert_eq!(log.snapshots().verify(mark.id).unwrap().mark, Some(mark), "{kind}");
    }
    for (name, path) in list_fixtures("snapshot-digests", 1) {
        digests::check_fixture(&name, &path);
    }
}

#[test]
#[ignore = "writes fixtures that are missing"]
fn make_fixtures() {
    let dir = fixtures("snapshot-digests").join("all-kinds");
    if !dir.exists() {
        let sim = super::all_kinds();
        store(&sim, &dir.join("data"));
        fs::write(dir.join("expected.txt"), digests::dump(&sim)).unwrap();
    }
}
