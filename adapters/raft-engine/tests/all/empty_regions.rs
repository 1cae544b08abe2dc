//! Regions that an application drops by compacting them and deleting their keys, without `Clean`.

use std::{ops::Range, sync::mpsc::channel};

use hardlog::fs::sim::{Model as Disk, Rng, SimFs};
use hardlog_raft_engine::{Engine, Error, Resolution};

use crate::model::{self, Model, Op, Raw, append, put};

/// Enough regions for an eviction.
const DROPPED: Range<u64> = 100..1200;

fn open(fs: &SimFs) -> Engine {
    let options = model::options().segment_size(1 << 20).create_if_missing(true);
    model::open_with(fs, options, &Resolution::default()).unwrap()
}

/// Writes regions that have only entries, only a head, and only a companion.
fn write_live(engine: &Engine) -> Model {
    let mut live = Model::default();
    live.write(engine, &[(1, append(1..3, 10)), (2, put("", 1, 0)), (3, put("a", 1, 900))]);
    live
}

/// Creates and drops regions. Some have had a key in their head, and some a companion.
fn drop_regions(engine: &Engine, ids: Range<u64>) {
    let create = |id| match id % 100 {
        0 => (id, put("a", 1, 900)),
        1 => (id, put("a", 1, 9)),
        _ => (id, append(1..2, 10)),
    };
    let empty = |id| [(id, Op::Compact(2)), (id, Op::Delete("a".into()))];
    model::write(engine, &ids.clone().map(create).collect::<Vec<_>>(), false).unwrap();
    model::write(engine, &ids.flat_map(empty).collect::<Vec<_>>(), false).unwrap();
}

fn without_empty(mut model: Model) -> Model {
    model.0.retain(|_, region| *region != model::Region::default());
    model
}

#[test]
fn a_purge_removes_their_groups_but_only_a_reopen_shows_that() {
    let fs = SimFs::new(1);
    let engine = open(&fs);
    let mut live = write_live(&engine);
    drop_regions(&engine, DROPPED);
    let mut listed = Model::read(&engine);
    engine.purge_expired_files().unwrap();
    assert_eq!(model::group_keys(&fs).len(), 4, "three regions and a companion");
    assert!(Model::read(&engine) == listed);
    let fetch = |id| engine.fetch_entries_to_with::<Raw, Raw>(id, 1, 2, None, &mut Vec::new());
    assert!(matches!(fetch(102), Err(Error::EntryNotFound)));
    let ops = [(102, Op::Clean), (103, append(2..3, 10)), (200, put("b", 1, 900))];
    listed.write(&engine, &ops);
    live.apply(&ops);
    assert!(Model::read(&engine) == listed && engine.raft_groups().len() == listed.0.len());
    assert_eq!(fetch(102).unwrap(), 0);
    drop(engine);
    assert!(Model::read(&open(&fs)) == live);
}

#[test]
fn a_few_are_kept_and_those_of_earlier_runs_count() {
    let fs = SimFs::new(1);
    let engine = open(&fs);
    drop_regions(&engine, 0..1000);
    engine.purge_expired_files().unwrap();
    drop_regions(&engine, 1000..1100);
    drop(engine);
    let engine = open(&fs);
    assert_eq!(engine.raft_groups().len(), 1100);
    engine.purge_expired_files().unwrap();
    assert!(!engine.is_empty());
    drop(engine);
    assert!(open(&fs).is_empty());
}

#[test]
fn they_do_not_fill_a_disk_even_without_a_purge() {
    // The smaller disk is so full that the removal takes a standby file.
    for capacity in [12 << 20, 24 << 20] {
        let fs = SimFs::new(1);
        let engine = open(&fs);
        fs.set_capacity(Some(capacity));
        for first in (0..7000).step_by(500) {
            drop_regions(&engine, first..first + 500);
        }
        assert!(model::group_keys(&fs).len() < 7000);
    }
}

#[test]
fn a_crash_during_the_eviction_keeps_the_batch_that_emptied_them_atomic() {
    let fs = SimFs::new(1);
    let engine = open(&fs);
    let mut before = write_live(&engine);
    before.write(&engine, &DROPPED.map(|id| (id, append(1..2, 10))).collect::<Vec<_>>());
    let mut ops: Vec<_> = DROPPED.map(|id| (id, Op::Compact(2))).collect();
    ops.push((2, put("flushed", 1, 9)));
    model::write(&engine, &ops, false).unwrap();
    let after = without_empty(Model::read(&engine));
    let (sender, images) = channel();
    fs.on_step(move |fs, _| drop(sender.send(fs.kill_image())));
    engine.purge_expired_files().unwrap();
    fs.clear_hook();
    let mut rng = Rng::new(1);
    for killed in images.try_iter() {
        for image in killed.crash_images(Disk::Strict, 2, &mut rng) {
            let found = without_empty(Model::read(&open(&image.fs)));
            assert!(found == before || found == after);
        }
    }
}

#[test]
fn a_region_that_is_written_during_the_eviction_keeps_its_entry() {
    let fs = SimFs::new(1);
    let engine = open(&fs);
    drop_regions(&engine, DROPPED);
    let last = DROPPED.end - 1;
    std::thread::scope(|scope| {
        let (stalled, has_stalled) = channel();
        let (resume, resumed) = channel::<()>();
        fs.on_step(move |_, _| {
            let _ = stalled.send(());
            let _ = resumed.recv();
        });
        // This write holds the region's lock, and the region is still empty.
        scope.spawn(|| model::write(&engine, &[(last, append(2..3, 10))], false).unwrap());
        has_stalled.recv().unwrap();
        scope.spawn(|| engine.purge_expired_files().unwrap());
        // No event shows that the search has ended. If it has not, the test only proves less.
        std::thread::sleep(std::time::Duration::from_millis(100));
        drop(resume);
    });
    drop(engine);
    assert_eq!(open(&fs).raft_groups(), [last]);
}
