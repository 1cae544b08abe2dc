//! The work and the space that the engine spends on reclamation and on reads.

use std::sync::Arc;

use hardlog::fs::{
    Dir,
    sim::{Call, SimFs},
};
use hardlog_raft_engine::{Config, Engine, ReadableSize, Resolution};

use crate::model::{self, Op, Raw, append};

const SEGMENT_LEN: u64 = 64 << 10;
const THRESHOLD: u64 = 32 * SEGMENT_LEN;

/// Creates an engine in which region 1 keeps one entry in the oldest segment.
fn create(fs: &SimFs) -> Engine {
    create_with(fs, 2)
}

fn create_with(fs: &SimFs, reuse_files: usize) -> Engine {
    let config = Config {
        target_file_size: ReadableSize(SEGMENT_LEN),
        purge_threshold: ReadableSize(THRESHOLD),
        batch_compression_threshold: ReadableSize(0),
        ..Config::default()
    };
    let options =
        config.to_options().reuse_files(reuse_files).background(false).create_if_missing(true);
    let engine = Engine::open_on(Arc::new(fs.clone()), config, options, &Resolution::default());
    let engine = engine.unwrap();
    model::write(&engine, &[(1, append(1..2, 100))], false).unwrap();
    engine
}

/// Appends `count` entries to region 2, of which it keeps 40, and purges. Returns the most segments
/// after any purge, and whether one has named a region.
fn churn(fs: &SimFs, engine: &Engine, count: u64) -> (usize, bool) {
    let mut most = 0;
    let mut has_named = false;
    for index in 40..40 + count {
        let ops = [(2, append(index..index + 1, 5000)), (2, Op::Compact(index - 39))];
        model::write(engine, &ops, false).unwrap();
        if index % 4 == 0 {
            has_named |= !engine.purge_expired_files().unwrap().is_empty();
            most = most.max(segment_count(fs));
        }
    }
    (most, has_named)
}

fn segment_count(fs: &SimFs) -> usize {
    fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count()
}

#[test]
fn old_entries_are_rewritten_only_at_the_threshold_and_the_garbage_names_no_region() {
    let fs = SimFs::new(1);
    let (most, has_named) = churn(&fs, &create(&fs), 700);
    assert!((30..=33).contains(&most) && !has_named, "{most} segments, {has_named}");
}

#[test]
fn spare_files_do_not_count_towards_the_threshold() {
    let named = |reuse_files| {
        let fs = SimFs::new(1);
        let engine = create_with(&fs, reuse_files);
        model::write(&engine, &[(3, append(1..41, 5000))], false).unwrap();
        for index in 1..500 {
            model::write(&engine, &[(2, append(index..index + 1, 5000))], false).unwrap();
        }
        engine.compact_to(2, u64::MAX);
        engine.compact_to(1, u64::MAX);
        engine.purge_expired_files().unwrap();
        (engine.get_used_size() as u64 > THRESHOLD, engine.purge_expired_files().unwrap())
    };
    assert_eq!([named(0), named(40)], [(false, vec![]), (true, vec![])]);
}

#[test]
fn the_garbage_is_freed_when_another_program_fills_the_volume() {
    let fs = SimFs::new(1);
    let engine = create(&fs);
    assert!(churn(&fs, &engine, 250).0 > 20);
    fs.set_capacity(Some(fs.used() + 6 * SEGMENT_LEN));
    engine.purge_expired_files().unwrap();
    assert!(segment_count(&fs) < 10, "{}", segment_count(&fs));
}

/// The configuration has no directory, so the size of its volume is unknown.
#[test]
fn a_volume_that_reports_neither_size_nor_free_space_is_not_taken_for_full() {
    let fs = SimFs::new(1);
    let engine = create(&fs);
    model::write(&engine, &[(2, append(1..41, 5000))], true).unwrap();
    assert!(engine.purge_expired_files().unwrap().is_empty());
    for (free, expected) in [(0, &[][..]), (4096, &[2])] {
        fs.set_capacity(Some(fs.used() + free));
        assert_eq!(engine.purge_expired_files().unwrap(), expected, "{free}");
    }
}

#[test]
fn a_fetch_reads_nothing_after_an_entry_that_exceeds_its_limit() {
    let fs = SimFs::new(1);
    churn(&fs, &create(&fs), 40);
    let reads_until = |end| {
        let fs = fs.kill_image();
        let engine = model::open(&fs).unwrap();
        let before = fs.count(Call::Read);
        let fetched = engine.fetch_entries_to_with::<Raw, Raw>(2, 45, end, Some(128), &mut vec![]);
        assert_eq!(fetched.unwrap(), 1);
        fs.count(Call::Read) - before
    };
    assert_eq!(reads_until(80), reads_until(46));
}
