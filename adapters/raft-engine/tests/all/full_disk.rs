//! Key-values on a full disk.

use std::sync::{Arc, mpsc::channel};

use hardlog::fs::sim::{Model as Disk, Rng, SimFs};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_raft_engine::{Config, Engine, Error, Resolution};

use crate::model::{self, Model, Op, append, companions, create, open, put};

fn is_full<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Io(e)) if e.kind() == std::io::ErrorKind::StorageFull)
}

/// Limits the disk to what is used, as if another process took all space that the log frees.
fn take_free_space(fs: &SimFs) {
    fs.set_capacity(Some(fs.used()));
}

/// Limits the disk, and appends to region 1 until that fails. Returns the next index.
fn fill(fs: &SimFs, engine: &Engine, expected: &mut Model) -> u64 {
    fs.set_capacity(Some(fs.used() + (600 << 10)));
    for index in 1.. {
        let ops = [(1, append(index..index + 1, 2000))];
        let written = model::write(engine, &ops, true);
        if is_full(&written) {
            return index;
        }
        written.unwrap();
        expected.apply(&ops);
    }
    unreachable!("the disk is finite");
}

#[test]
fn a_put_in_the_batch_that_compacts_works_wherever_the_map_is_stored() {
    // The map stays in its slot, outgrows it, or already has a companion.
    for (old_len, new_len) in [(10, 20), (10, 400), (10, 9000), (500, 20), (5000, 400)] {
        let (fs, engine) = create(1);
        let mut expected = Model::default();
        expected.write(&engine, &[(1, put("applied", 1, old_len)), (1, put("old", 1, old_len))]);
        let next = fill(&fs, &engine, &mut expected);
        let before = expected.clone();
        let ops = [
            (1, put("applied", 2, new_len)),
            (1, Op::Delete("old".into())),
            (1, Op::Compact(next)),
        ];
        model::write(&engine, &ops, false).unwrap();
        expected.apply(&ops);
        for image in fs.crash_images(Disk::Strict, 8, &mut Rng::new(1)) {
            let found = Model::read(&open(&image.fs).unwrap());
            assert!(found == before || found == expected, "{old_len} {new_len}");
        }
        assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
        engine.purge_expired_files().unwrap();
        // The space is free again, and the long head moves to the companion.
        expected.write(&engine, &[(1, append(next..next + 20, 2000)), (1, put("new", 1, 300))]);
        assert_eq!(companions(&fs).len(), 1);
        drop(engine);
        assert!(Model::read(&open(&fs).unwrap()) == expected, "{old_len} {new_len}");
    }
}

#[test]
fn a_refused_batch_changes_nothing_and_can_be_written_again() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(1, put("a", 1, 500)), (2, put("a", 1, 5))]);
    let next = fill(&fs, &engine, &mut expected);
    let with_entries = [(1, put("a", 2, 500)), (1, append(next..next + 1, 2000))];
    let too_long = [(2, put("a", 2, 70_000)), (3, put("a", 2, 5))];
    let mut batches = [model::batch(&with_entries), model::batch(&too_long)];
    for batch in &mut batches {
        assert!(is_full(&engine.write(batch, true)));
        assert!(Model::read(&engine) == expected);
    }
    assert_eq!(engine.purge_expired_files().unwrap(), [1]);
    fs.set_capacity(None);
    for batch in &mut batches {
        engine.write(batch, true).unwrap();
    }
    expected.apply(&[with_entries, too_long].concat());
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
}

#[test]
fn random_batches_on_a_full_disk_are_applied_whole_or_not_at_all() {
    for seed in 0..budget(3, 30) {
        let payloads = Payloads::colliding(seed);
        let mut rng = Rng::new(seed);
        let (mut fs, mut engine) = create(seed);
        let mut expected = Model::default();
        fill(&fs, &engine, &mut expected);
        let mut refused_count = 0;
        for step in 0..60 {
            take_free_space(&fs);
            let ops = expected.random_batch(&payloads, &mut rng);
            match model::write(&engine, &ops, true) {
                written if is_full(&written) => refused_count += 1,
                written => written.map(|_| expected.apply(&ops)).unwrap(),
            }
            if step % 10 == 9 {
                fs = fs.kill_image();
                engine = open(&fs).unwrap();
            }
            assert!(Model::read(&engine) == expected, "seed {seed}, step {step}");
        }
        assert!((1..60).contains(&refused_count), "seed {seed}: {refused_count} refused");
        fs.set_capacity(None);
        expected.write(&engine, &[(9, append(1..9, 2000))]);
        crate::tools::assert_sound([&fs]);
    }
}

#[test]
fn deletions_free_a_disk_that_values_have_filled() {
    // The one value that remains is the newest, or the oldest and so in the way of a trim.
    for keeps_oldest in [false, true] {
        let (fs, engine) = create(1);
        fs.set_capacity(Some(fs.used() + (1 << 20)));
        let mut expected = Model::default();
        for number in 0.. {
            let ops = [(0, put(&format!("{number:04}"), 1, 6000))];
            match model::write(&engine, &ops, true) {
                written if is_full(&written) => break,
                written => written.map(|_| expected.apply(&ops)).unwrap(),
            }
        }
        take_free_space(&fs);
        let mut keys: Vec<_> = expected.0[&0].values.keys().cloned().collect();
        keys.remove(if keeps_oldest { 0 } else { keys.len() - 1 });
        let deletions: Vec<_> = keys.into_iter().map(|key| (0, Op::Delete(key))).collect();
        for ops in deletions.chunks(20) {
            expected.write(&engine, ops);
            assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
        }
        engine.purge_expired_files().unwrap();
        expected.write(&engine, &[(0, put("large", 1, 70_000)), (1, append(1..2, 10))]);
        assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
    }
}

#[test]
fn a_deletion_leaves_room_in_the_head_for_votes_and_compactions() {
    for count in [2, 6, 14] {
        let (fs, engine) = create(1);
        let mut expected = Model::default();
        for number in 0..count {
            expected.write(&engine, &[(1, put(&format!("{number:02}"), 1, 4300))]);
        }
        expected.write(&engine, &[(1, put("large", 1, 70_000))]);
        expected.write(&engine, &[(1, put("vote", 1, 10))]);
        let next = fill(&fs, &engine, &mut expected);
        take_free_space(&fs);
        expected.write(&engine, &[(1, Op::Delete("large".into()))]);
        expected.write(&engine, &[(1, put("vote", 2, 11))]);
        expected.write(&engine, &[(1, Op::Compact(next)), (1, put("applied", 1, 2048))]);
        assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected, "{count}");
    }
}

#[test]
fn a_deletion_shortens_a_head_that_is_too_long_to_borrow_for() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(2, put("old", 1, 10))]);
    fill(&fs, &engine, &mut expected);
    take_free_space(&fs);
    expected.write(&engine, &[(2, put("a", 1, 3500))]);
    // These batches use up the space that can be borrowed.
    for number in 0.. {
        let key = number.to_string();
        let ops = [(1, Op::Delete("none".into())), (1, put(&key, 1, 3000))];
        match model::write(&engine, &ops, false) {
            written if is_full(&written) => break,
            written => written.map(|_| expected.apply(&ops)).unwrap(),
        }
    }
    expected.write(&engine, &[(2, Op::Delete("old".into()))]);
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
}

/// Writes the batches that `ops` returns for 1, 2, and so on, until the disk is full.
fn fill_with(fs: &SimFs, engine: &Engine, ops: impl Fn(u64) -> Vec<(u64, Op)>) -> Model {
    let mut expected = Model::default();
    for number in 1.. {
        if fs.used() > 6 * SEGMENT_LEN {
            take_free_space(fs);
        }
        let ops = ops(number);
        match model::write(engine, &ops, false) {
            written if is_full(&written) => break,
            written => written.map(|_| expected.apply(&ops)).unwrap(),
        }
    }
    engine.sync().unwrap();
    take_free_space(fs);
    expected
}

/// The space that a batch can borrow follows the length of a segment.
const SEGMENT_LEN: u64 = 4 << 20;

fn open_large(fs: &SimFs) -> Engine {
    let options = model::options().segment_size(SEGMENT_LEN).create_if_missing(true);
    model::open_with(fs, options, &Resolution::default()).unwrap()
}

#[test]
fn a_large_put_in_the_batch_that_compacts_is_atomic_with_it() {
    let fs = SimFs::new(1);
    let engine = open_large(&fs);
    let before = fill_with(&fs, &engine, |index| vec![(1, append(index..index + 1, 50_000))]);
    let last = engine.last_index(1).unwrap();
    // The put needs a new region and a new companion.
    let ops = [(1, Op::Compact(last)), (0, put("snapshot", 1, 3 << 20))];
    let mut after = before.clone();
    let (sender, images) = channel();
    fs.on_step(move |fs, _| drop(sender.send(fs.kill_image())));
    after.write(&engine, &ops);
    fs.clear_hook();
    let mut rng = Rng::new(1);
    for killed in images.try_iter().step_by(budget(16, 1)).chain([fs.kill_image()]) {
        let cut = killed.crash_images(Disk::Strict, 1, &mut rng).map(|image| image.fs);
        for fs in cut.collect::<Vec<_>>().into_iter().chain([killed]) {
            let engine = open_large(&fs);
            let mut found = Model::read(&engine);
            if found == before {
                found.write(&engine, &ops);
            }
            assert!(found == after);
            engine.purge_expired_files().unwrap();
            model::write(&engine, &[(1, append(last + 1..last + 2, 50_000))], true).unwrap();
        }
    }
}

#[test]
fn regions_that_share_all_segments_can_each_compact_with_a_large_put() {
    const REGION_COUNT: u64 = 50;
    let fs = SimFs::new(1);
    let engine = open_large(&fs);
    let mut expected = fill_with(&fs, &engine, |number| {
        let index = number / REGION_COUNT;
        vec![(number % REGION_COUNT, append(index..index + 1, 20_000))]
    });
    for id in 0..REGION_COUNT * 3 / 4 {
        expected.write(&engine, &[(id, put("snapshot", 1, 100_000)), (id, Op::Compact(u64::MAX))]);
    }
    engine.purge_expired_files().unwrap();
    expected.write(&engine, &[(0, append(1..2, 20_000))]);
    assert!(Model::read(&open_large(&fs.kill_image())) == expected);
}

#[test]
fn deletions_free_space_behind_any_amount_of_current_values() {
    for (value_len, restarts) in [(1 << 20, false), (5000, true)] {
        let mut fs = SimFs::new(1);
        let mut engine = open_large(&fs);
        let key = |number: u64| format!("{number:05}");
        let mut expected = fill_with(&fs, &engine, |n| vec![(0, put(&key(n), 1, value_len))]);
        // The values that remain are the oldest, and fill more than a segment.
        let count = expected.0[&0].values.len() as u64;
        assert!(count / 3 * value_len as u64 > SEGMENT_LEN);
        let deletions: Vec<_> =
            (count / 3 + 1..=count).map(|n| (0, Op::Delete(key(n).into()))).collect();
        for ops in deletions.chunks(500) {
            expected.write(&engine, ops);
            if restarts {
                fs = fs.kill_image();
                engine = open_large(&fs);
            }
        }
        engine.purge_expired_files().unwrap();
        expected.write(&engine, &[(0, put("large", 1, 1 << 20)), (1, append(1..2, 10))]);
        assert!(Model::read(&open_large(&fs.kill_image())) == expected);
    }
}

#[test]
fn single_deletions_in_any_order_lead_out_of_a_full_disk() {
    let cases = [(1, 1000, 1), (1, 1000, 7919), (20, 1000, 7919), (1, 100, 7919)];
    for (region_count, value_len, stride) in cases.into_iter().take(budget(2, 4)) {
        let fs = SimFs::new(1);
        let options = model::options().segment_size(512 << 10).create_if_missing(true);
        let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
        fs.set_capacity(Some(4 << 20));
        let key = |number: u64| format!("{number:015}");
        let write = |number, op| model::write(&engine, &[(number % region_count, op)], false);
        let count = (0..).find(|&n| is_full(&write(n, put(&key(n), 1, value_len)))).unwrap();
        take_free_space(&fs);
        for step in 0..count / 2 {
            let number = step * stride % count;
            write(number, Op::Delete(key(number).into())).unwrap_or_else(|error| {
                panic!("{region_count}, {value_len}, {stride}: {step} of {count}: {error}")
            });
        }
        write(0, append(1..2, 20_000)).unwrap();
        let found = Model::read(&open(&fs.kill_image()).unwrap());
        let found_count: usize = found.0.values().map(|region| region.values.len()).sum();
        assert_eq!(found_count as u64, count - count / 2);
    }
}

#[test]
fn a_purge_names_regions_on_a_volume_that_is_smaller_than_its_threshold() {
    // The last application purges only after a refused write.
    for (region_count, interval, refusals) in [(4, 30, 0..1), (100, 30, 0..1), (100, 1500, 1..20)] {
        let fs = SimFs::new(1);
        fs.set_capacity(Some(3 << 20));
        let options = model::options().create_if_missing(true);
        let disk = Arc::new(fs.clone());
        let engine = Engine::open_on(disk, Config::default(), options, &Resolution::default());
        let engine = engine.unwrap();
        let compact = || {
            for id in engine.purge_expired_files().unwrap() {
                engine.compact_to(id, u64::MAX);
            }
        };
        let mut refused_count = 0;
        for number in 0..1500 {
            let index = number / region_count;
            let ops = [(number % region_count, append(index..index + 1, 4000))];
            if is_full(&model::write(&engine, &ops, false)) {
                refused_count += 1;
                assert!(engine.get_used_size() as u64 > fs.used() / 10 * 9);
                compact();
                model::write(&engine, &ops, false).unwrap();
            } else if number % interval == 0 {
                compact();
            }
        }
        assert!(refusals.contains(&refused_count), "{region_count}: {refused_count}");
    }
}

/// No region has much garbage when they have filled the volume together.
#[test]
fn many_small_maps_are_overwritten_on_a_tight_volume() {
    for (region_count, capacity) in [(24, 1 << 20), (60, 1900 << 10)] {
        let (fs, engine) = create(1);
        fs.set_capacity(Some(capacity));
        let mut expected = Model::default();
        for step in 0..budget(600_u64, 5000) {
            let key = (step / region_count % 3).to_string();
            let ops = [(1 + step % region_count, put(&key, step.to_le_bytes()[0], 208))];
            model::write(&engine, &ops, false).unwrap();
            expected.apply(&ops);
        }
        assert!(Model::read(&engine) == expected);
    }
}

#[test]
fn a_write_on_a_full_disk_cleans_only_some_of_many_companions_unless_it_would_be_refused() {
    let fs = SimFs::new(1);
    let engine = open_large(&fs);
    for id in 100..140 {
        let ops = [(id, put("cold", 1, 9000)), (id, put("hot", 1, 6000))];
        model::write(&engine, &ops, false).unwrap();
        model::write(&engine, &[(id, put("hot", 2, 6000))], false).unwrap();
    }
    let uncleaned_count = || companions(&fs).iter().filter(|(_, len)| len / 1000 == 21).count();
    assert_eq!(uncleaned_count(), 40);
    // These puts stay in their heads once the disk is full.
    let write = |round: u64| {
        let ops: Vec<_> = (1..15).map(|id| (id, put(&round.to_string(), 1, 3900))).collect();
        model::write(&engine, &ops, false).unwrap();
        uncleaned_count()
    };
    write(0);
    take_free_space(&fs);
    assert!((1..).map(write).find(|count| *count < 40) > Some(0));
    fill_with(&fs, &engine, |index| vec![(1, append(index..index + 1, 50_000))]);
    assert_eq!(uncleaned_count(), 0);
}

/// The puts that find the disk full must not lengthen the heads of all regions.
#[test]
fn the_oldest_values_of_many_regions_can_be_deleted_from_a_disk_that_they_have_filled() {
    const REGION_COUNT: u64 = 2000;
    for (value_len, compacts) in
        [(1000, false), (1000, true), (200, false)].into_iter().take(budget(2, 3))
    {
        let fs = SimFs::new(1);
        let engine = open_large(&fs);
        let entries: Vec<_> = (0..REGION_COUNT)
            .flat_map(|id| [(id, append(1..4, 20)), (id, put("vote", 1, 20))])
            .collect();
        model::write(&engine, &entries, false).unwrap();
        fs.set_capacity(Some(64 << 20));
        let key = |number: u64| format!("{number:015}");
        let write = |number, op| model::write(&engine, &[(number % REGION_COUNT, op)], false);
        let is_refused = |number, len| {
            // These compactions drop nothing.
            let ops =
                [put(&key(number), 1, len)].into_iter().chain(compacts.then_some(Op::Compact(1)));
            let ops: Vec<_> = ops.map(|op| (number % REGION_COUNT, op)).collect();
            is_full(&model::write(&engine, &ops, false))
        };
        let count = (0..).find(|number| is_refused(*number, value_len)).unwrap();
        (0..REGION_COUNT).for_each(|id| _ = write(id, put("vote", 2, 21)).unwrap());
        // Short puts must not take the space of deletions either.
        (count..).find(|number| is_refused(*number, 30)).unwrap();
        for number in 0..count / 2 {
            write(number, Op::Delete(key(number).into()))
                .unwrap_or_else(|error| panic!("{value_len}: {number} of {count}: {error}"));
        }
        write(0, append(4..5, 20_000)).unwrap();
    }
}

/// The log cannot tell these puts from votes, so they can leave deletions nothing to borrow.
#[test]
fn deletions_resume_after_short_puts_have_taken_their_space() {
    const REGION_COUNT: u64 = 1000;
    const LARGE: u64 = REGION_COUNT;
    let fs = SimFs::new(1);
    let engine = open_large(&fs);
    let write = |id, op| model::write(&engine, &[(id, op)], false);
    (1..150).for_each(|index| _ = write(LARGE, append(index..index + 1, 50_000)).unwrap());
    (0..REGION_COUNT).for_each(|id| _ = write(id, append(1..4, 20)).unwrap());
    let capacity = Some(32 << 20);
    fs.set_capacity(capacity);
    let key = |number: u64| format!("{number:015}");
    let is_refused =
        |number, len| is_full(&write(number % REGION_COUNT, put(&key(number), 1, len)));
    let count = (0..).find(|number| is_refused(*number, 1000)).unwrap();
    (count..count + 10 * REGION_COUNT).for_each(|number| _ = is_refused(number, 30));
    let delete = |engine: &Engine, number| {
        model::write(engine, &[(number % REGION_COUNT, Op::Delete(key(number).into()))], false)
    };
    let first = (0..count / 2).find(|number| is_full(&delete(&engine, *number)));
    let first = first.expect("the puts have left room for all deletions");
    engine.sync().unwrap();
    for remedy in [Some(Op::Compact(u64::MAX)), Some(Op::Clean), None] {
        let fs = fs.kill_image();
        fs.set_capacity(capacity);
        let engine = open_large(&fs);
        assert!(is_full(&delete(&engine, first)));
        match remedy.clone() {
            Some(op) => _ = model::write(&engine, &[(LARGE, op)], false).unwrap(),
            None => fs.set_capacity(Some(40 << 20)),
        }
        for number in first..count / 2 {
            delete(&engine, number).unwrap_or_else(|error| panic!("{remedy:?} {number}: {error}"));
            assert_eq!(engine.get(number % REGION_COUNT, key(number).as_bytes()), None);
        }
    }
}

#[test]
fn a_purge_shortens_the_heads_that_a_full_disk_has_lengthened() {
    let fs = SimFs::new(1);
    let engine = open_large(&fs);
    let mut expected = Model::default();
    (2..10).for_each(|id| expected.write(&engine, &[(id, put("large", 1, 5000))]));
    for ids in [2..6, 6..10] {
        take_free_space(&fs);
        for len in [50_000, 1000] {
            let next = || engine.last_index(1).map_or(1, |last| last + 1);
            while model::write(&engine, &[(1, append(next()..next() + 1, len))], false).is_ok() {}
        }
        // Together, they take most of what all heads may grow by.
        ids.for_each(|id| expected.write(&engine, &[(id, put("a", 1, 3500))]));
        fs.set_capacity(None);
        engine.purge_expired_files().unwrap();
    }
    assert!(companions(&fs).iter().all(|(_, len)| *len > 8500));
    let mut found = Model::read(&open_large(&fs.kill_image()));
    found.0.remove(&1);
    assert!(found == expected);
}

#[test]
fn a_companion_that_gains_the_most_garbage_is_cleaned_first() {
    let fs = SimFs::new(1);
    let engine = open_large(&fs);
    let write = |id, op| model::write(&engine, &[(id, op)], false).unwrap();
    // Region 100 starts with the least garbage.
    for id in 100..200 {
        let hot_len = if id == 100 { 12_000 } else { 13_000 };
        write(id, put("cold", 1, 9000));
        write(id, put("deleted", 1, 9000));
        write(id, put("hot", 1, hot_len));
        write(id, put("hot", 2, hot_len));
    }
    fill_with(&fs, &engine, |index| vec![(1, append(index..index + 1, 50_000))]);
    let shortest = || companions(&fs).iter().map(|(_, len)| *len).min().unwrap();
    assert!(shortest() > 30_000);
    write(100, Op::Delete("deleted".into()));
    assert!(shortest() < 25_000, "{}", shortest());
}

#[test]
fn puts_that_free_nothing_leave_room_for_votes_and_compactions() {
    const REGION_COUNT: u64 = 300;
    for (plain_len, record_len) in [(2000, 20), (2000, 1000), (200, 20), (100, 20), (100, 1000)] {
        let fs = SimFs::new(1);
        let engine = open_large(&fs);
        let mut expected = fill_with(&fs, &engine, |number| {
            let index = number / REGION_COUNT;
            vec![(number % REGION_COUNT, append(index..index + 1, 8000))]
        });
        for number in 0.. {
            let ops = [(number % REGION_COUNT, put(&number.to_string(), 1, plain_len))];
            match model::write(&engine, &ops, false) {
                written if is_full(&written) => break,
                written => written.map(|_| expected.apply(&ops)).unwrap(),
            }
        }
        // The log cannot tell a short put from a vote.
        let voter_count = if plain_len > 128 { REGION_COUNT } else { 0 };
        for id in 0..voter_count {
            let ops = [(id, put("vote", 1, 20))];
            model::write(&engine, &ops, false)
                .unwrap_or_else(|error| panic!("{plain_len}, vote of region {id}: {error}"));
            expected.apply(&ops);
        }
        for id in 0..REGION_COUNT {
            let ops = [(id, Op::Compact(u64::MAX)), (id, put("truncated", 1, record_len))];
            model::write(&engine, &ops, true)
                .unwrap_or_else(|error| panic!("{plain_len}, {record_len}, region {id}: {error}"));
            expected.apply(&ops);
        }
        engine.purge_expired_files().unwrap();
        expected.write(&engine, &[(0, append(1..2, 8000))]);
        assert!(Model::read(&open_large(&fs.kill_image())) == expected);
    }
}

#[test]
fn new_keys_between_compactions_do_not_stop_reclamation() {
    const COUNT: u64 = 100;
    let fs = SimFs::new(1);
    let options = model::options().segment_size(1 << 20).create_if_missing(true);
    let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
    let fits = |ops: &[(u64, Op)]| match model::write(&engine, ops, false) {
        written if is_full(&written) => false,
        written => written.map(|_| true).unwrap(),
    };
    for number in 0.. {
        if fs.used() > 6 << 20 {
            take_free_space(&fs);
        }
        let (id, index) = (number % COUNT, number / COUNT);
        if !fits(&[(id, append(index..index + 1, 8000)), (id, put("vote", 1, 20))]) {
            break;
        }
    }
    engine.sync().unwrap();
    take_free_space(&fs);
    let mut key = 0;
    let mut left: Vec<u64> = (0..COUNT).collect();
    let compacts = |id| fits(&[(id, Op::Compact(u64::MAX)), (id, put("tr", 1, 1000))]);
    left.retain(|&id| {
        while fits(&[(key % COUNT, put(&format!("{key:06}"), 1, 100))]) {
            key += 1;
        }
        let is_compacted = compacts(id);
        fits(&[(id, put("vote", 2, 21))]);
        !is_compacted
    });
    engine.purge_expired_files().unwrap();
    left.retain(|&id| !compacts(id));
    assert_eq!(left.len(), 0, "regions cannot compact");
}

/// The median allocations of a compaction with a large put, on a full disk with `count` regions.
fn allocations_of_a_compaction(count: u64) -> u64 {
    let fs = SimFs::new(1);
    // The worker never runs, so the disk stays full.
    let options = model::options().background(true).manual_worker(true);
    let options = options.segment_size(SEGMENT_LEN).create_if_missing(true);
    let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
    for id in 0..count {
        model::write(&engine, &[(id, put("truncated", 1, 400))], false).unwrap();
    }
    fill_with(&fs, &engine, |number| {
        let index = number / count;
        vec![(number % count, append(index..index + 1, 8000)), (number % count, put("vote", 1, 9))]
    });
    let compact = |id| {
        take_free_space(&fs);
        let ops = [(id, Op::Compact(u64::MAX)), (id, put("truncated", 2, 400))];
        allocation_counter::measure(|| _ = model::write(&engine, &ops, false).unwrap()).count_total
    };
    let mut counts: Vec<_> = (0..21).map(compact).collect();
    // The disk is still full, so an append succeeds only by reclaiming a segment.
    let oldest =
        || fs.names(hardlog::fs::Dir::Root).into_iter().filter(|it| it.ends_with(".wal")).min();
    let before = oldest();
    let written = model::write(&engine, &[(0, append(1..2, 8000))], false);
    assert!(is_full(&written) || written.is_ok() && oldest() > before, "{written:?}");
    counts.sort_unstable();
    counts[counts.len() / 2]
}

#[test]
fn a_compaction_on_a_full_disk_does_not_visit_the_other_regions() {
    let few = allocations_of_a_compaction(50);
    let many = allocations_of_a_compaction(800);
    assert!(many <= few + few / 10, "{few} allocations with few regions, {many} with many");
}

#[test]
fn a_refused_append_does_not_repeat_a_pass_that_found_nothing() {
    let fs = SimFs::new(1);
    let options = model::options().background(true).segment_size(1 << 20).create_if_missing(true);
    let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
    let next = fill(&fs, &engine, &mut Model::default());
    let ops = [(1, append(next..next + 200, 2000))];
    let refuse = || assert!(is_full(&model::write(&engine, &ops, false)));
    let excess_after_a_put = |version| {
        model::write(&engine, &[(1, put("vote", version, 9))], false).unwrap();
        let [first, second] = [(); 2].map(|()| allocation_counter::measure(refuse).count_total);
        first.saturating_sub(second)
    };
    // The background worker may interfere with some of the attempts.
    assert_eq!((0..10).map(excess_after_a_put).min(), Some(0));
}
