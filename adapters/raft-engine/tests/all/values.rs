//! Maps of all sizes: their contents, their cost, and the groups that store them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use hardlog::{
    Groups, MasterKey,
    fs::sim::{Call, EIO, Effect, Fault, Rng, SimFs, When},
};
use hardlog_adapter_core::key_values::{HEAD_SLOT, Header};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_raft_engine::{Engine, Resolution};

use crate::model::{self, Model, Op, append, companions, create, group_keys, open, put};

fn scan(engine: &Engine, id: u64, range: [Option<&[u8]>; 2], reverse: bool) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let add = |key: &[u8], _: &[u8]| {
        keys.push(key.to_vec());
        keys.len() < 5
    };
    engine.scan_raw_messages(id, range[0], range[1], reverse, add).unwrap();
    keys
}

#[test]
fn random_batches_and_scans_match_the_model() {
    for seed in 0..budget(4, 36) {
        let payloads = Payloads::colliding(seed);
        let mut rng = Rng::new(seed);
        // An encrypted log has to decrypt a head for each use.
        let keys = (seed % 6 == 3).then(|| MasterKey::new([7; 32]));
        let fs = SimFs::new(seed);
        let open = |compresses| {
            let options = model::options().keys(keys.clone()).compression(compresses);
            model::open_with(&fs, options.create_if_missing(true), &Resolution::default()).unwrap()
        };
        let mut engine = open(false);
        let mut expected = Model::default();
        for step in 0..300 {
            let ops = expected.random_batch(&payloads, &mut rng);
            expected.write(&engine, &ops);
            match rng.below(30) {
                0 => {
                    engine.close().unwrap();
                    engine = open(step % 3 > 0);
                }
                1 => drop(engine.purge_expired_files().unwrap()),
                _ => {}
            }
            assert!(Model::read(&engine) == expected, "seed {seed}, step {step}");
            let bounds = [(); 2].map(|()| format!("key {}", rng.below(8)).into_bytes());
            let range = bounds.each_ref().map(|key| (rng.below(2) == 0).then_some(&key[..]));
            let keys = expected.0.get(&1).into_iter().flat_map(|region| region.values.keys());
            let keys = keys.filter(|key| {
                range[0].is_none_or(|start| key[..] >= *start)
                    && range[1].is_none_or(|end| key[..] < *end)
            });
            assert!(scan(&engine, 1, range, false).iter().eq(keys.clone().take(5)));
            assert!(scan(&engine, 1, range, true).iter().eq(keys.rev().take(5)));
        }
        crate::tools::assert_sound(keys.is_none().then_some(&fs));
    }
}

#[test]
fn a_large_map_stays_within_a_multiple_of_its_size() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    let key_count = budget(3000, 100_000);
    let large_len = budget(200 << 10, 4 << 20);
    let mut ops: Vec<_> = (0..key_count).map(|n| (0, put(&format!("{n:08}"), 0, 30))).collect();
    ops.push((0, put("large", 0, large_len)));
    expected.write(&engine, &ops);
    let live_len = companions(&fs)[0].1;
    for version in 1..=10 {
        for _ in 0..20 {
            expected.write(&engine, &[(0, put("hot", version, large_len / 20))]);
        }
        assert!(companions(&fs)[0].1 < 4 * live_len, "round {version}");
    }
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
    let deletions = expected.0[&0].values.keys().map(|key| (0, Op::Delete(key.clone())));
    let deletions: Vec<_> = deletions.collect();
    expected.write(&engine, &deletions[1..]);
    // A write cleans only the entries before its own.
    expected.write(&engine, &[(0, put("next", 0, 300))]);
    assert!(companions(&fs)[0].1 < 1000);
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
}

#[test]
fn deleting_a_large_value_frees_it_and_small_hot_keys_write_no_entries() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(1, put("cold", 1, 500)), (1, put("large", 1, 300_000))]);
    expected.write(&engine, &[(1, append(1..2, 10)), (1, Op::Delete("large".into()))]);
    let before = companions(&fs);
    assert!(before[0].1 < 1000, "{before:?}");
    for version in 0..100 {
        expected.write(&engine, &[(1, put("vote", version, 30)), (1, put("commit", version, 30))]);
    }
    assert_eq!(companions(&fs), before);
}

#[test]
fn a_cleaning_leaves_a_short_head_in_its_slot() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(1, append(1..2, 10)), (1, put("vote", 1, 30))]);
    (0..400).for_each(|_| expected.write(&engine, &[(1, put("hot", 1, 1000))]));
    assert!(companions(&fs)[0].1 < 300_000, "nothing was cleaned");
    let (groups, _) = Groups::open_on(Arc::new(fs.kill_image()), model::options()).unwrap();
    let head = groups.get(1).unwrap().meta(HEAD_SLOT).unwrap();
    assert!(Header::decode(&head).unwrap().1.any(|record| record.key == b"vote"));
}

#[test]
fn each_put_is_written_once_and_kept_until_space_is_needed() {
    for has_entries in [false, true] {
        let (fs, engine) = create(1);
        let mut expected = Model::default();
        expected.write(&engine, &[(1, put("vote", 1, 20))]);
        if has_entries {
            expected.write(&engine, &[(1, append(1..2, 9))]);
        }
        // Each record has 1,004 bytes, and its batch's trailer 9.
        for count in 1..=200 {
            expected.write(&engine, &[(1, put(["a", "b"][count % 2], 1, 1000))]);
            assert_eq!(companions(&fs)[0].1, 1013 * count as u64);
        }
        (0..100).for_each(|_| expected.write(&engine, &[(1, put("a", 2, 1000))]));
        assert!(companions(&fs)[0].1 < 60_000);
        assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
    }
}

#[test]
fn a_pass_over_a_large_map_continues_between_writes_and_restarts() {
    let (mut fs, mut engine) = create(1);
    let mut expected = Model::default();
    let mut rng = Rng::new(1);
    let mut longest = 0;
    for step in 0..1200_u16 {
        let key = rng.below(200).to_string();
        let op = if step % 9 == 0 {
            Op::Delete(key.into())
        } else {
            put(&key, step.to_le_bytes()[0], 4000)
        };
        expected.write(&engine, &[(1, op)]);
        if step % 100 == 99 {
            fs = fs.kill_image();
            engine = open(&fs).unwrap();
            assert!(Model::read(&engine) == expected, "step {step}");
            longest = companions(&fs)[0].1.max(longest);
        }
    }
    assert!((1..3 * 200 * 4000).contains(&longest), "{longest}");
}

#[test]
fn a_region_may_have_the_key_of_a_companion_as_its_id() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(u64::MAX, put("a", 1, 500))]);
    let id = companions(&fs)[0].0;
    assert_eq!(engine.first_index(id), None);
    expected.write(&engine, &[(id, append(5..9, 10)), (id, put("a", 2, 500))]);
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
    for cleaned in [u64::MAX, id] {
        expected.write(&engine, &[(cleaned, Op::Clean)]);
        assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
        engine.purge_expired_files().unwrap();
        assert!(Model::read(&engine) == expected);
    }
    assert!(group_keys(&fs).is_empty());
}

#[test]
fn an_empty_companion_that_cannot_be_removed_hides_no_region() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(1, put("a", 1, 500))]);
    let id = companions(&fs)[0].0;
    expected.write(&engine, &[(id, append(5..9, 10)), (1, Op::Clean)]);
    let killed = fs.kill_image();
    // The writes of the open fail from each in turn, and one of them is that of the removal.
    let counted = killed.kill_image();
    drop(open(&counted).unwrap());
    let mut kept_count = 0;
    for nth in 0..counted.count(Call::Write) {
        let fs = killed.kill_image();
        fs.inject(Fault::from_then_on(When::Kind(Call::Write, nth), Effect::Fail(EIO)));
        let Ok(engine) = open(&fs) else { continue };
        assert!(Model::read(&engine) == expected, "write {nth}");
        kept_count += usize::from(group_keys(&fs).contains(&id));
    }
    assert!(kept_count > 0);
}

#[test]
fn cleaned_regions_do_not_accumulate_without_purges() {
    let (fs, engine) = create(1);
    for first in (0..3000).step_by(100) {
        for op in [put("a", 1, 1), Op::Clean] {
            let ops: Vec<_> = (first..first + 100).map(|id| (id, op.clone())).collect();
            model::write(&engine, &ops, false).unwrap();
        }
    }
    assert!(engine.is_empty());
    assert!(group_keys(&fs).len() < 1100);
}

#[test]
fn a_scan_sees_one_moment_and_may_write_to_its_region() {
    let key = |number: usize| format!("{number:03}");
    for seed in 0..budget(40, 400) {
        let rng = &mut Rng::new(seed);
        let (_, engine) = create(1);
        let count = [3, 64, 128, 300][rng.below(4)];
        let mut expected = Model::default();
        let puts: Vec<_> = (0..count).map(|at| (1, put(&key(2 * at), 1, 200))).collect();
        expected.write(&engine, &puts);
        // These stay in the head.
        let short = [put(&key(2), 1, 5), put(&key(5), 1, 5), Op::Delete(key(4).into())];
        expected.write(
            &engine,
            &[append(1..2, 1)].into_iter().chain(short).map(|op| (1, op)).collect::<Vec<_>>(),
        );
        let mut seen = Vec::new();
        let write = |key_seen: &[u8], value: &[u8]| {
            seen.push((key_seen.to_vec(), value.to_vec()));
            let op = match rng.below(200) {
                0 => Op::Clean,
                1..60 => Op::Delete(key(rng.below(2 * count)).into()),
                _ => put(&key(rng.below(2 * count)), 2, [5, 400, 9000][rng.below(3)]),
            };
            // A purge removes the groups of a cleaned region.
            let purges = matches!(op, Op::Clean) && rng.below(2) == 0;
            model::write(&engine, &[(1, op)], false).unwrap();
            !purges || engine.purge_expired_files().is_ok()
        };
        let is_reverse = seed % 2 == 1;
        engine.scan_raw_messages(1, None, None, is_reverse, write).unwrap();
        if is_reverse {
            seen.reverse();
        }
        assert!(seen.into_iter().eq(expected.0.remove(&1).unwrap().values), "seed {seed}");
    }
}

#[test]
fn a_write_during_a_scan_does_not_copy_the_map() {
    let bytes_of_a_write = |count| {
        let (_, engine) = create(1);
        let puts: Vec<_> = (0..count).map(|key| (1, put(&key.to_string(), 1, 30))).collect();
        model::write(&engine, &puts, true).unwrap();
        let mut least = u64::MAX;
        for _ in 0..5 {
            let write = |_: &[u8], _: &[u8]| {
                let write = || _ = model::write(&engine, &[(1, put("1", 2, 30))], false).unwrap();
                least = least.min(allocation_counter::measure(write).bytes_total);
                false
            };
            engine.scan_raw_messages(1, None, None, false, write).unwrap();
        }
        least
    };
    assert!(bytes_of_a_write(3000) < 2 * bytes_of_a_write(100));
}

#[test]
fn threads_that_share_regions_with_a_purger_keep_batches_atomic() {
    let (fs, engine) = create(1);
    let is_done = AtomicBool::new(false);
    let writer = |number: u8| {
        for round in 0..budget(60, 250) {
            let len = [10, 300][usize::from(round % 2)];
            let mut ids = [1, 2, 3];
            ids.rotate_left(number.into());
            let change = |id| match round % 5 {
                0 => vec![(id, Op::Clean)],
                _ => vec![(id, put("a", round ^ number, len)), (id, put("b", round ^ number, len))],
            };
            model::write(&engine, &ids.map(change).concat(), round % 7 == 0).unwrap();
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                engine.purge_expired_files().unwrap();
                let mut values = Vec::new();
                let add = |_: &[u8], value: &[u8]| {
                    values.push(value.to_vec());
                    true
                };
                engine.scan_raw_messages(2, None, None, false, add).unwrap();
                assert!(values.is_empty() || values[0] == values[1]);
                thread::yield_now();
            }
        });
        let results =
            [0, 1, 2].map(|number| scope.spawn(move || writer(number))).map(|it| it.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok));
    });
    let last = Model::read(&engine);
    assert!(last.0[&1] == last.0[&2] && last.0[&2] == last.0[&3]);
    drop(engine);
    assert!(Model::read(&open(&fs).unwrap()) == last);
}
