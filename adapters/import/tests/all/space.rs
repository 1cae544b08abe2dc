//! Checks, conversions, writes and reverts on a volume with little space.

use std::{fs, ops::Range, path::Path};

use hardlog::fs::sim::Rng;
use hardlog_effort::files::flip;
use hardlog_raft_engine::{Config, Engine, convert};
use serde_json::{Value, json};

use crate::{
    conversion::files,
    fixtures::{random_entry, run_program},
    subject::{Contents, Op, ours, temp_dir, theirs},
    volume::Volume,
};

fn settings(dir: &Path) -> Value {
    json!({ "dir": dir, "target-file-size": "1MB" })
}

/// Batches with one entry of 256 KiB each.
fn appends(indexes: Range<u64>) -> impl Iterator<Item = [(u64, Op); 1]> {
    let mut entry = random_entry(&mut Rng::new(1), 1, 256 << 10, false);
    indexes.map(move |index| {
        entry.index = index;
        [(1, Op::Append(vec![entry.clone()]))]
    })
}

/// The free space that an error asks for.
pub(crate) fn needed_len(error: &str) -> u64 {
    let (_, rest) = error.split_once("needs about ").expect(error);
    rest.split_once(' ').unwrap().0.parse::<u64>().unwrap() << 20
}

fn write_source(dir: &Path, mib: u64) {
    let engine = theirs::Subject::open(&settings(dir)).unwrap();
    appends(0..4 * mib).for_each(|ops| engine.write(&ops, 0, false));
}

/// Makes the originals stale, so that a revert must write a copy.
fn convert_and_vote(dir: &Path) -> Contents {
    let engine = ours::Subject::open(&settings(dir)).unwrap();
    engine.write(&[(1, Op::Put(b"vote".to_vec(), vec![1]))], 0, true);
    engine.contents()
}

#[test]
fn a_half_switched_node_is_predicted_and_goes_back_without_free_space() {
    let Some(volume) = Volume::mount(256 << 20) else { return };
    let home = volume.path();
    let [catalog, log] = ["catalog", "log"].map(|name| home.join(name));
    write_source(&catalog, 3);
    write_source(&log, 16);
    let check = || {
        run_program(
            home,
            "--check catalog --no-spill-dir log --no-spill-dir --target-file-size 1MB",
        )
    };
    assert_eq!(check().0, 0);
    volume.leave(20 << 20);
    let (code, text) = check();
    assert!(code == 1 && text.contains("space for catalog and log: about"), "{text}");
    let expected = convert_and_vote(&catalog);
    let error = ours::Subject::open(&settings(&log)).err().unwrap().to_string();
    assert!(error.contains("--revert") && !error.contains("trim"), "{error}");
    volume.restore();
    volume.leave(0);
    fs::remove_file(catalog.join("LOCK")).unwrap();
    let (code, text) = run_program(home, "--revert catalog");
    assert!(code == 0 && !text.contains("ERROR"), "{text}");
    assert!(theirs::Subject::read_directory(&settings(&catalog)) == expected);
    // The space that each error asks for is enough.
    volume.restore();
    volume.leave(needed_len(&error));
    let expected = convert_and_vote(&log);
    fs::remove_file(log.join("raft-engine-original/verified")).unwrap();
    volume.restore();
    volume.leave(0);
    let (code, error) = run_program(home, "--revert log");
    assert!(code == 1 && error.contains("raft-engine-original keeps 17 MiB"), "{error}");
    volume.restore();
    volume.leave(needed_len(&error));
    assert_eq!(run_program(home, "--revert log").0, 0);
    assert!(theirs::Subject::read_directory(&settings(&log)) == expected);
}

#[test]
fn the_forecast_for_two_directories_allows_for_the_dead_files_that_the_first_keeps() {
    let Some(volume) = Volume::mount(256 << 20) else { return };
    let dirs = ["dead", "live"].map(|name| volume.path().join(name));
    dirs.iter().for_each(|dir| write_source(dir, 16));
    theirs::Subject::open(&settings(&dirs[0])).unwrap().write(&[(1, Op::Compact(44))], 0, true);
    let (_, text) = run_program(
        volume.path(),
        "--check dead --no-spill-dir live --no-spill-dir --target-file-size 1MB",
    );
    volume.leave(needed_len(&text.replace("live: about", "needs about")));
    for dir in &dirs {
        ours::Subject::open(&settings(dir)).unwrap();
    }
}

#[test]
fn a_write_takes_the_space_of_verified_originals_and_names_the_others() {
    let Some(volume) = Volume::mount(256 << 20) else { return };
    let dirs = ["own", "other", "gap", "earlier"].map(|name| volume.path().join(name));
    dirs.iter().for_each(|dir| write_source(dir, 8));
    fs::remove_file(dirs[2].join("0000000000000003.raftlog")).unwrap();
    let engines = dirs.each_ref().map(|dir| ours::Subject::open(&settings(dir)).unwrap());
    let [own, other, gap, earlier] = dirs.map(|dir| dir.join("raft-engine-original"));
    fs::remove_file(earlier.join("verified")).unwrap();
    volume.leave(0);
    appends(32..68).for_each(|ops| engines[0].write(&ops, 0, false));
    let error =
        appends(68..200).find_map(|ops| engines[0].try_write(&ops, 0, false).err()).unwrap();
    assert!(matches!(hardlog::Error::find_in(&error), Some(hardlog::Error::Full { .. })));
    assert_eq!(
        (own.exists() || other.exists(), files(&gap).len(), files(&earlier).len()),
        (false, 8, 9)
    );
    for (dir, mib) in [(gap, 8), (earlier, 9)] {
        assert!(
            error.to_string().contains(&format!("{} keeps {mib} MiB", dir.display())),
            "{error}"
        );
    }
}

#[test]
fn a_check_reads_every_entry_and_changes_nothing() {
    let home = temp_dir();
    let home = home.path();
    ["sound", "damaged", "converted"].iter().for_each(|name| write_source(&home.join(name), 1));
    flip(&home.join("damaged/0000000000000001.raftlog"), 1000);
    assert_eq!(run_program(home, "--in-place converted --no-spill-dir").0, 0);
    let state = || (files(&home.join("sound")), fs::read_dir(home.join("sound")).unwrap().count());
    let before = state();
    let cases = [
        ("sound --no-spill-dir converted --no-spill-dir", 0, "converted: already converted"),
        ("damaged --no-spill-dir sound --no-spill-dir", 1, "entry 0 of region 1 is damaged"),
        ("sound --no-spill-dir missing --no-spill-dir", 1, "missing: will not convert"),
        ("sound --spill-dir sound", 1, "the same number"),
        ("", 2, "Usage"),
    ];
    for (args, expected_code, part) in cases {
        let (code, text) = run_program(home, &format!("--check {args}"));
        assert!(code == expected_code && text.contains(part), "{text}");
    }
    assert!(state() == before);
}

#[test]
fn an_oversized_entry_is_named() {
    let home = temp_dir();
    write_source(home.path(), 1);
    let config = serde_json::from_value(settings(home.path())).unwrap();
    let error = Engine::open_with_options(config, |it| it.batch_max(200 << 10)).unwrap_err();
    assert!(error.to_string().contains("entry 0 of region 1: with its 262"), "{error}");
}

#[test]
fn the_forecast_suffices_for_entries_that_are_long_for_their_segments() {
    let loads = [(60 << 10, 8), (300 << 10, 40), (1100 << 10, 20), (8 << 20, 1), (6 << 20, 3)];
    for ((len, count), size) in loads.into_iter().flat_map(|it| [(it, "32KB"), (it, "2MB")]) {
        let Some(volume) = Volume::mount(256 << 20) else { return };
        let settings = json!({ "dir": volume.path().join("log"), "target-file-size": size });
        let engine = theirs::Subject::open(&settings).unwrap();
        let mut entry = random_entry(&mut Rng::new(1), 1, len, false);
        for index in 1..=count {
            entry.index = index;
            engine.write(&[(1, Op::Append(vec![entry.clone()]))], 0, false);
        }
        drop(engine);
        let config: Config = serde_json::from_value(settings.clone()).unwrap();
        volume.leave(convert::check(&config, &config.to_options()).unwrap().unwrap().needed_len);
        let error = ours::Subject::open(&settings).err();
        assert!(error.is_none(), "{count} entries of {len} bytes, {size}: {error:?}");
    }
}
