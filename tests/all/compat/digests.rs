//! Format compatibility for digests: their fixtures in `tests/fixtures/digests/`, and the first
//! segment with digests in a log of an earlier release.

use std::{fs, path::Path, sync::Arc};

use hardlog::{
    Groups, Log, OnDamage,
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
    repair::{ApplyOptions, RepairOptions, apply},
};
use hardlog_effort::budget;
use hardlog_tests::evidence::{self, DIGESTS};

use super::{
    append, entries, entry,
    envelopes::{features, options_for},
    find, groups, list_fixtures, load, options, read_by_python,
};

/// The kinds of fixtures that earlier releases have written.
const EARLIER_KINDS: [&str; 4] = ["v1", "groups", "envelopes", "packed"];

const GROUPS: u64 = 1;
const ENCRYPTED: u64 = 4;

#[test]
fn the_engine_and_a_second_reader_read_each_fixture_as_it_was_written() {
    for (name, path) in list_fixtures("digests", 6) {
        check_fixture(&name, &path);
    }
}

/// Checks what both readers find in a fixture that has digests.
pub(super) fn check_fixture(name: &str, path: &Path) {
    let expected = fs::read_to_string(path.join("expected.txt")).unwrap();
    let sim = load(&path.join("data"));
    assert_eq!(features(&sim) & DIGESTS, DIGESTS, "{name}");
    assert_eq!(dump(&sim), expected, "{name}");
    let script = if features(&sim) & GROUPS == 0 { "reader.py" } else { "groups.py" };
    if features(&sim) & ENCRYPTED == 0
        && let Some(read) = read_by_python(script, &path.join("data"))
    {
        assert_eq!(read, expected, "{name}");
    }
}

/// Returns the entries of each log that opens, the default log first.
fn contents(groups: &Groups) -> Vec<Vec<String>> {
    let added = groups.list().into_iter().map(|info| groups.get(info.key));
    let logs = std::iter::once(groups.default_log()).chain(added);
    logs.map(|log| log.map(|log| entries(&log)).unwrap_or_default()).collect()
}

fn open(sim: &SimFs) -> hardlog::Result<Groups> {
    let options = options_for(features(sim)).on_damage(OnDamage::Faulty);
    Groups::open_on(Arc::new(sim.clone()), options).map(|(groups, _)| groups)
}

/// Opens the directory, and appends one entry to its default log.
fn open_and_append(sim: &SimFs) -> hardlog::Result<()> {
    let groups = open(sim)?;
    let mut log = groups.default_log()?;
    log.append(&[entry(log.next_log_index(), u64::MAX, 700)])?;
    log.sync()
}

#[test]
fn every_earlier_fixture_gets_digests_and_survives_a_power_cut_at_each_step() {
    let mut upgraded_count = 0;
    for (name, path) in EARLIER_KINDS.into_iter().flat_map(|kind| list_fixtures(kind, 1)) {
        let original = load(&path.join("data"));
        assert_eq!(features(&original) & DIGESTS, 0, "{name}");
        let Ok(before) = open(&original.kill_image()).map(|groups| contents(&groups)) else {
            assert_eq!(name, "rotten-head");
            continue;
        };
        let finished = original.kill_image();
        let first_call = finished.ops();
        open_and_append(&finished).unwrap();
        let end = finished.ops();
        assert_eq!(features(&finished), features(&original) | DIGESTS, "{name}");
        let after = contents(&open(&finished).unwrap());
        assert_eq!(after[0][..after[0].len() - 1], before[0], "{name}");
        assert_eq!(after[1..], before[1..], "{name}");
        for cut in (first_call..=end).rev().step_by(budget(9, 1)) {
            let sim = original.kill_image();
            sim.cut_at(cut);
            let is_acknowledged = open_and_append(&sim).is_ok();
            for image in sim.crash_images(Model::Strict, budget(2, 12), &mut Rng::new(cut)) {
                let found = contents(&open(&image.fs).unwrap());
                let is_right = found == after || found == before && !is_acknowledged;
                assert!(is_right, "{name}, call {cut}: {found:?}");
            }
        }
        upgraded_count += 1;
    }
    assert!(upgraded_count >= 27, "{upgraded_count}");
}

#[test]
fn a_repair_of_a_log_without_digests_writes_them() {
    let sim = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(sim.clone()), options()).unwrap();
    append(&mut log, 1..6, 1, 100);
    log.close().unwrap();
    let (name, at) = find(&sim, &entry(5, 1, 100));
    let mut bytes = sim.read_file(Dir::Root, &name).unwrap();
    evidence::remove_digests(&mut bytes);
    sim.write_file(Dir::Root, &name, &bytes);
    sim.flip_bit(Dir::Root, &name, at, 0);
    let how = ApplyOptions { accept: Some(5..=5), options: options(), ..ApplyOptions::default() };
    apply(&(Arc::new(sim.clone()) as _), &RepairOptions::default(), &how).unwrap();
    assert_eq!(features(&sim) & DIGESTS, DIGESTS);
    assert_eq!(contents(&open(&sim).unwrap())[0].len(), 4);
}

pub(super) fn dump(sim: &SimFs) -> String {
    let dump_with = if features(sim) & GROUPS == 0 { super::dump_with } else { groups::dump_with };
    dump_with(Arc::new(sim.kill_image()), options_for(features(sim)))
}
