//! The calls whose behaviour differs from raft-engine's, or that the comparison cannot cover.

use std::sync::mpsc::channel;

use hardlog::fs::sim::Call;
use hardlog_effort::budget;
use hardlog_raft_engine::{
    Engine, Error, LogBatch, MessageExt, Resolution, Result, get_perf_context, take_perf_context,
};
use protobuf::well_known_types::{BytesValue, UInt64Value};

use crate::model::{self, Model, Op, Raw, append, create, open, put};

#[test]
fn what_makes_raft_engine_panic_is_an_error_that_writes_nothing() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(1, append(5..9, 10))]);
    for entries in [append(4..6, 10), append(10..11, 10)] {
        let written = model::write(&engine, &[(0, put("a", 1, 500)), (1, entries)], true);
        assert!(matches!(written, Err(Error::InvalidArgument(_))), "{written:?}");
    }
    let mut batch = LogBatch::default();
    for indexes in [[1, 3], [u64::MAX - 1, u64::MAX]] {
        let added = batch.add_entries_with::<Raw, Raw>(1, &indexes.map(|index| (index, vec![])));
        assert!(matches!(added, Err(Error::InvalidArgument(_))));
    }
    assert_eq!(batch, LogBatch::default());
    let mut entries = Vec::new();
    assert_eq!(engine.fetch_entries_to_with::<Raw, Raw>(1, 8, 6, None, &mut entries).unwrap(), 0);
    let fetched = engine.fetch_entries_to_with::<Raw, Raw>(1, 5, u64::MAX, None, &mut entries);
    assert!(matches!(fetched, Err(Error::EntryNotFound)));
    assert!(Model::read(&engine) == expected);
    drop(engine);
    assert!(Model::read(&open(&fs).unwrap()) == expected);
    assert_eq!(model::group_keys(&fs), [1]);
}

#[test]
fn generic_code_needs_only_the_bound_of_raft_engine_0_4() {
    struct Numbers<const OFFSET: u64>;
    impl<const OFFSET: u64> MessageExt for Numbers<OFFSET> {
        type Entry = UInt64Value;

        fn index(entry: &UInt64Value) -> u64 {
            entry.value + OFFSET
        }
    }
    fn round_trip<M: MessageExt>(engine: &Engine, entry: M::Entry) -> Result<bool> {
        let mut batch = LogBatch::default();
        batch.add_entries::<M>(1, std::slice::from_ref(&entry))?;
        engine.write(&mut batch, true)?;
        Ok(engine.get_entry::<M>(1, M::index(&entry))? == Some(entry))
    }
    let (_, engine) = create(1);
    take_perf_context();
    assert!(round_trip::<Numbers<0>>(&engine, UInt64Value::default()).unwrap());
    assert!(!take_perf_context().log_write_duration.is_zero());
    assert!(get_perf_context().log_write_duration.is_zero());
    assert!(matches!(engine.get_entry::<Numbers<1>>(1, 0), Err(Error::Corruption(_))));
}

#[test]
fn creating_a_region_or_a_companion_costs_no_sync() {
    let fs = hardlog::fs::sim::SimFs::new(1);
    let options = model::options().segment_size(8 << 20).create_if_missing(true);
    let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
    model::write(&engine, &[(0, put("a", 1, 1))], true).unwrap();
    let before = fs.count(Call::Sync);
    for id in 1..=20 {
        model::write(&engine, &[(id, append(1..2, 10)), (id, put("a", 1, 500))], false).unwrap();
    }
    assert_eq!(fs.count(Call::Sync), before);
    engine.write(&mut LogBatch::default(), true).unwrap();
    assert_eq!(fs.count(Call::Sync), before + 1);
}

#[test]
fn a_batch_may_be_far_larger_than_a_file() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    let len = budget(100 << 10, 4 << 20);
    expected.write(&engine, &[(1, append(1..11, len)), (1, put("a", 1, len))]);
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
}

#[test]
fn cleaning_is_skipped_if_it_would_make_the_batch_too_large() {
    let fs = hardlog::fs::sim::SimFs::new(1);
    let options = model::options().batch_max(16 << 10).create_if_missing(true);
    let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
    let mut expected = Model::default();
    expected.write(&engine, &[(1, put("cold", 1, 10_000))]);
    for version in 0..6 {
        expected.write(&engine, &[(1, put("hot", version, 10_000))]);
    }
    assert!(matches!(model::write(&engine, &[(1, put("a", 1, 20_000))], true), Err(Error::Full)));
    drop(engine);
    assert!(Model::read(&open(&fs).unwrap()) == expected);
}

#[test]
fn a_purge_names_the_regions_that_hold_back_space() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(1, append(1..41, 10)), (2, put("large", 1, 30_000))]);
    assert!(engine.purge_expired_files().unwrap().is_empty());
    for index in 1..200 {
        let ready = |id, len| (id, append(index..index + 1, len));
        expected.write(
            &engine,
            &[ready(3, 1500), ready(4, 2000), ready(5, 900), (5, Op::Compact(index))],
        );
    }
    assert_eq!(engine.purge_expired_files().unwrap(), [4, 3]);
    drop(engine);
    let engine = open(&fs).unwrap();
    assert_eq!(engine.purge_expired_files().unwrap(), [4, 3]);
    let segments_len = || hardlog::inspect::list_files(&fs).unwrap().bytes();
    let before = segments_len();
    assert_eq!([3, 4].map(|id| engine.compact_to(id, 195)), [194; 2]);
    assert!(engine.purge_expired_files().unwrap().is_empty());
    assert!(segments_len() < before / 3);
}

#[test]
fn reads_do_not_wait_for_a_stalled_write() {
    let (fs, engine) = create(1);
    model::write(&engine, &[(1, append(1..2, 10)), (1, put("a", 1, 500))], true).unwrap();
    let (stalled, has_stalled) = channel();
    let (resume, resumed) = channel::<()>();
    fs.on_step(move |_, _| {
        let _ = stalled.send(());
        let _ = resumed.recv();
    });
    std::thread::scope(|scope| {
        scope.spawn(|| model::write(&engine, &[(1, put("a", 2, 500))], true).unwrap());
        has_stalled.recv().unwrap();
        let found = (engine.last_index(1), model::values(&engine, 1).len(), engine.raft_groups());
        drop(resume);
        assert_eq!(found, (Some(1), 1, vec![1]));
    });
}

#[test]
fn the_first_index_has_advanced_once_a_read_finds_its_entry_compacted() {
    // The log shows a batch in its regions in turn, so the last one lags longest.
    const LAST: u64 = 200;
    let fs = hardlog::fs::sim::SimFs::new(1);
    let options = model::options().segment_size(8 << 20).create_if_missing(true);
    let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
    let write = |index| {
        let ready = |id| [(id, append(index..index + 1, 1)), (id, Op::Compact(index))];
        model::write(&engine, &(0..=LAST).flat_map(ready).collect::<Vec<_>>(), false).unwrap();
    };
    write(1);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (2..100).for_each(write));
        while !writer.is_finished() {
            let first = engine.first_index(LAST).unwrap();
            let is_found = if first.is_multiple_of(2) {
                engine.get_entry_with::<Raw, Raw>(LAST, first).unwrap().is_some()
            } else {
                let found = &mut Vec::new();
                engine
                    .fetch_entries_to_with::<Raw, Raw>(LAST, first, first + 1, None, found)
                    .is_ok()
            };
            assert!(is_found || engine.first_index(LAST) > Some(first));
        }
    });
}

#[test]
fn merged_batches_equal_one_batch_with_all_changes() {
    let add = |batch: &mut LogBatch, number: u8| {
        batch.put(1, vec![number; 2], vec![number; 3]).unwrap();
        batch.add_entries_with::<Raw, Raw>(1, &[(number.into(), vec![number; 4])]).unwrap();
        batch.delete(2, vec![number; 5]);
    };
    let [mut whole, mut first, mut second] = [(); 3].map(|()| LogBatch::default());
    add(&mut whole, 1);
    add(&mut whole, 2);
    add(&mut first, 1);
    add(&mut second, 2);
    first.merge(&mut second).unwrap();
    assert_eq!((first, second), (whole, LogBatch::default()));
}

#[test]
fn a_batch_with_an_entry_and_a_put_allocates_only_their_two_buffers() {
    struct Values;
    impl MessageExt for Values {
        type Entry = BytesValue;

        fn index(_: &BytesValue) -> u64 {
            1
        }
    }
    for len in [1, 300, 100_000] {
        let entries = [BytesValue { value: vec![7; len], ..BytesValue::default() }];
        let [key, value] = [5, 30].map(|len| vec![7; len]);
        let allocations = allocation_counter::measure(|| {
            let mut batch = LogBatch::default();
            batch.add_entries::<Values>(1, &entries).unwrap();
            batch.put(1, key, value).unwrap();
        });
        assert_eq!(allocations.count_total, 2, "{len}");
    }
}
