//! The single-fault matrix: after any one fault, and after any repair, a read returns the current
//! value or fails.

use std::sync::Arc;

use hardlog::{
    fs::{Dir, Fs, sim::SimFs},
    repair::{ApplyOptions, RepairOptions},
};
use hardlog_effort::budget;
use hardlog_raft_engine::{Engine, Error, Resolution};

use crate::{
    faults::Fault,
    model::{self, Model, Op, append, companions, create, open, open_with, put},
};

/// Writes a map that moves to a companion (1), one that stays in its slot (2), and a region with
/// only entries (3).
fn start(engine: &Engine, expected: &mut Model) {
    let ops = [(1, put("vote", 0, 20)), (2, put("vote", 0, 20)), (3, append(1..2, 900))];
    expected.write(engine, &ops);
    expected.write(engine, &[(1, put("cold", 0, 3000)), (1, put("gone", 0, 600))]);
}

/// Continues the history. All nodes get the same entries and the same lengths of values.
fn finish(engine: Engine, expected: &mut Model, node: u8) {
    for round in 1..14 {
        let index = u64::from(round);
        let version = 20 * node + round;
        expected
            .write(&engine, &[(1, append(index..index + 1, 1500)), (1, put("vote", version, 20))]);
        expected.write(&engine, &[(1, put(&format!("key {}", round % 4), version, 1500))]);
        expected
            .write(&engine, &[(2, append(index..index + 1, 1500)), (2, put("vote", version, 20))]);
        expected.write(&engine, &[(3, append(index + 1..index + 2, 1500))]);
        if round == 9 {
            expected.write(&engine, &[(1, Op::Delete("gone".into())), (2, Op::Compact(4))]);
        }
    }
    // A lost batch of only a put is invisible in the entries.
    expected.write(&engine, &[(2, put("vote", 20 * node + 19, 20))]);
    expected.write(&engine, &[(3, append(15..16, 9000))]);
    engine.close().unwrap();
}

/// Returns the error of the open, if any. Otherwise checks everything that can be read.
fn check(fs: &SimFs, expected: &Model, what: &str) -> Option<String> {
    let engine = match open(fs) {
        Err(error @ (Error::Corruption(_) | Error::Io(_))) => return Some(error.to_string()),
        opened => opened.unwrap_or_else(|error| panic!("{what}: {error}")),
    };
    assert!(engine.raft_groups().iter().eq(expected.0.keys()), "{what}: regions");
    for (&id, region) in &expected.0 {
        assert!(model::values(&engine, id) == region.values, "{what}: values of region {id}");
        match model::entries(&engine, id) {
            Err(Error::Corruption(_) | Error::Io(_)) => {}
            entries => assert!(entries.unwrap() == region.entries, "{what}: entries of {id}"),
        }
    }
    None
}

/// Applies the plan for `group`, whatever it loses. Returns whether there is one.
fn repair(fs: &SimFs, replica: Option<&SimFs>, group: Option<u64>) -> bool {
    let replica = replica.map(|fs| fs as &dyn Fs);
    let request = RepairOptions { replica, ..RepairOptions::default() }.for_group(group);
    let Ok(plan) = request.plan(fs) else { return false };
    let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    let how = ApplyOptions { accept, options: model::options(), ..ApplyOptions::default() };
    request.apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &how).is_ok()
}

/// Follows the advice of an error, and checks that the other regions are untouched.
fn discard(fs: &SimFs, error: &str, expected: &Model, what: &str) -> bool {
    let Some((_, ids)) = error.split_once("--discard ") else { return false };
    let ids = ids.trim_end_matches('`').split(',').map(|id| id.parse().unwrap());
    let resolution = Resolution { discard: ids.collect(), ..Resolution::default() };
    let mut remaining = expected.clone();
    remaining.0.retain(|id, _| !resolution.discard.contains(id));
    open_with(fs, model::options(), &resolution).is_ok() && check(fs, &remaining, what).is_none()
}

/// Accepts the loss of values in region 1, and checks that it changes only keys, and no more of them
/// than the error counts.
fn check_accepted(fs: &SimFs, expected: &Model, what: &str) {
    let error = open(&fs.kill_image()).unwrap_err().to_string();
    let count = error.split_once("cannot be read in ").unwrap().1.split(' ').next().unwrap();
    accept_loss(fs).unwrap_or_else(|error| panic!("{what}: {error}"));
    let mut expected = expected.clone();
    let values = &mut expected.0.get_mut(&1).unwrap().values;
    let current = std::mem::replace(values, model::values(&open(fs).unwrap(), 1));
    let changed = current.iter().filter(|(key, value)| values.get(*key) != Some(value));
    assert!(changed.count() <= count.parse().unwrap(), "{what}: {error}");
    assert_eq!(check(fs, &expected, what), None, "{what}");
}

#[test]
fn no_single_fault_or_repair_gives_an_older_value_or_that_of_a_peer() {
    let (intact, engine) = create(1);
    let mut expected = Model::default();
    start(&engine, &mut expected);
    // A node that was seeded with a copy of this one even has the same companion.
    let clone = intact.kill_image();
    finish(open(&clone).unwrap(), &mut expected.clone(), 2);
    finish(engine, &mut expected, 1);
    let (peer, engine) = create(2);
    start(&engine, &mut Model::default());
    finish(engine, &mut Model::default(), 3);
    let groups = model::group_keys(&intact);
    assert_eq!(groups.len(), 4);
    let [mut opened, mut refused, mut repaired, mut discarded] = [0; 4];
    let [mut applied, mut refused_plans] = [0; 2];
    let mut faults = Fault::all(&intact);
    faults.retain(|fault| !fault.may_destroy_votes(&intact));
    for fault in faults.into_iter().step_by(budget(7, 1)) {
        let what = format!("{fault:?}");
        let fs = fault.apply(&intact);
        let error = check(&fs, &expected, &what);
        *if error.is_some() { &mut refused } else { &mut opened } += 1;
        if error.as_ref().is_some_and(|error| error.contains("this node's backup as the replica")) {
            check_accepted(&fault.apply(&intact), &expected, &what);
        }
        let again = check(&fs, &expected, &format!("{what}, second open"));
        discarded += usize::from(again.is_some_and(|error| discard(&fs, &error, &expected, &what)));
        for (name, replica) in [("peer", Some(&peer)), ("clone", Some(&clone)), ("none", None)] {
            let fs = fault.apply(&intact);
            if replica.is_some_and(|replica| std::ptr::eq(replica, &peer)) {
                // The node has usually tried to start before the repair.
                drop(open(&fs));
            }
            for group in [None].into_iter().chain(groups.iter().copied().map(Some)) {
                let is_applied = repair(&fs, replica, group);
                *if is_applied { &mut applied } else { &mut refused_plans } += 1;
                if is_applied {
                    let what = format!("{what}, repair of {group:?} from {name}");
                    let opens = check(&fs.kill_image(), &expected, &what).is_none();
                    repaired += usize::from(opens && error.is_some());
                    if opens {
                        break;
                    }
                }
            }
        }
    }
    println!("{opened} opened, {refused} refused, {repaired} repaired, {discarded} discarded");
    assert!(opened > 0 && refused > 0 && discarded > 0);
    assert!(applied > refused_plans, "{applied} repairs were applied, and {refused_plans} refused");
}

/// Returns the file and offset of the first stored copy of a value of `len` bytes `version`.
fn find_value(fs: &SimFs, version: u8, len: usize) -> (String, u64) {
    let value = vec![version; len];
    let found = fs.names(Dir::Root).into_iter().find_map(|name| {
        let offset = fs.read_file(Dir::Root, &name)?.windows(len).position(|it| it == value)?;
        Some((name, offset as u64))
    });
    found.unwrap()
}

fn corrupt_value(fs: &SimFs, version: u8, len: usize) {
    let (name, offset) = find_value(fs, version, len);
    fs.flip_bit(Dir::Root, &name, offset + 7, 0);
}

#[test]
fn an_unreadable_sector_costs_a_region_only_if_its_batch_holds_a_current_value() {
    for (version, is_current) in [(201, false), (202, true)] {
        let (fs, engine) = create(1);
        let mut expected = Model::default();
        expected.write(&engine, &[(1, put("b", 1, 13_000))]);
        expected.write(&engine, &[(1, put("a", 201, 12_000))]);
        expected.write(&engine, &[(1, put("a", 202, 12_000))]);
        for index in 1..30 {
            expected.write(&engine, &[(2, append(index..index + 1, 4000))]);
        }
        drop(engine);
        let (name, offset) = find_value(&fs, version, 12_000);
        fs.make_unreadable(Dir::Root, &name, (offset + 6000) / 512);
        fs.evict_clean();
        let error = check(&fs, &expected, "unreadable");
        assert_eq!(error.is_some(), is_current, "{error:?}");
        if let Some(error) = error {
            assert!(error.ends_with("--discard 1`"), "{error}");
            assert!(discard(&fs, &error, &expected, "unreadable"));
        }
    }
}

/// Returns a closed log in whose first segment the key `a` has the versions 201 and 202.
fn two_versions() -> (SimFs, Model) {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    expected.write(&engine, &[(1, put("b", 1, 5000)), (1, put("a", 201, 400))]);
    expected.write(&engine, &[(1, put("a", 202, 400))]);
    for index in 1..30 {
        expected.write(&engine, &[(2, append(index..index + 1, 4000))]);
    }
    (fs, expected)
}

#[test]
fn only_damage_to_a_current_value_stops_the_open() {
    let (fs, expected) = two_versions();
    corrupt_value(&fs, 201, 400);
    assert_eq!(check(&fs, &expected, "obsolete value"), None);
    let (fs, expected) = two_versions();
    corrupt_value(&fs, 202, 400);
    let error = check(&fs, &expected, "current value").unwrap();
    assert!(error.contains("region 1 is damaged") && error.ends_with("--discard 1`"), "{error}");
    let others = Resolution { accepts_loss: false, discard: vec![2] };
    assert!(matches!(open_with(&fs, model::options(), &others), Err(Error::Corruption(_))));
    assert!(discard(&fs, &error, &expected, "current value"));
    assert_eq!(model::group_keys(&fs), [2]);
}

fn accept_loss(fs: &SimFs) -> Result<(), Error> {
    let accepted = Resolution { accepts_loss: true, ..Resolution::default() };
    open_with(fs, model::options(), &accepted).map(drop)
}

#[test]
fn an_accepted_loss_of_a_current_value_costs_only_that_change() {
    // Whether the key has an older value, the companion another key, and the sector is unreadable.
    for case in 0..8 {
        let [has_older, has_other, is_unreadable] = [1, 2, 4].map(|bit| case & bit != 0);
        let (fs, engine) = create(1);
        let mut expected = Model::default();
        let earlier = [(has_other, put("b", 1, 13_000)), (has_older, put("a", 201, 400))];
        for (_, op) in earlier.into_iter().filter(|(is_written, _)| *is_written) {
            expected.write(&engine, &[(1, op)]);
        }
        model::write(&engine, &[(1, put("a", 202, 12_000))], true).unwrap();
        for index in 1..30 {
            expected.write(&engine, &[(1, append(index..index + 1, 4000)), (1, put("vote", 1, 9))]);
        }
        drop(engine);
        if is_unreadable {
            let (name, offset) = find_value(&fs, 202, 12_000);
            fs.make_unreadable(Dir::Root, &name, (offset + 6000) / 512);
            fs.evict_clean();
        } else {
            corrupt_value(&fs, 202, 12_000);
        }
        let error = check(&fs, &expected, "before the consent").unwrap();
        assert!(error.contains("older value") && error.contains("--accept-loss`"), "{error}");
        accept_loss(&fs).unwrap();
        assert_eq!(check(&fs.kill_image(), &expected, &format!("case {case}")), None);
        expected.write(&open(&fs).unwrap(), &[(1, put("c", 3, 400))]);
        assert_eq!(check(&fs, &expected, &format!("case {case}, after a write")), None);
    }
}

#[test]
fn a_damaged_value_costs_no_more_in_a_region_whose_entries_were_cut() {
    let (fs, mut expected) = two_versions();
    expected.write(&open(&fs).unwrap(), &[(1, append(1..5, 100))]);
    truncate(&fs, 1, 2);
    expected.0.get_mut(&1).unwrap().entries.truncate(2);
    corrupt_value(&fs, 202, 400);
    assert!(open(&fs).unwrap_err().to_string().contains("cannot be read in 1 of its records"));
    check_accepted(&fs, &expected, "cut entries");
}

#[test]
fn damage_to_a_value_that_the_head_overrides_costs_nothing() {
    for change in [put("a", 203, 10), Op::Delete("a".into())] {
        let (fs, mut expected) = two_versions();
        expected.write(&open(&fs).unwrap(), &[(1, change)]);
        corrupt_value(&fs, 202, 400);
        // The first open trims the damaged entry, and the second one sees the result.
        assert_eq!(check(&fs, &expected, "overridden value"), None);
        assert_eq!(check(&fs, &expected, "overridden value, second open"), None);
    }
}

#[test]
fn a_deleted_value_that_is_unreadable_for_one_open_stays_deleted() {
    let (fs, engine) = create(1);
    let mut expected = Model::default();
    // The full disk has no room to move this value, so the open cannot trim the damaged one.
    expected.write(&engine, &[(1, put("b", 1, 600_000))]);
    expected.write(&engine, &[(1, put("a", 201, 3000))]);
    expected.write(&engine, &[(1, Op::Delete("a".into()))]);
    for index in 1..30 {
        expected.write(&engine, &[(2, append(index..index + 1, 4000))]);
    }
    drop(engine);
    corrupt_value(&fs, 201, 3000);
    let (name, offset) = find_value(&fs, 201, 2000);
    fs.unlink(Dir::Tmp, "spare-ballast-3").unwrap();
    fs.set_capacity(Some(fs.used()));
    expected.write(&open(&fs).unwrap(), &[(1, put("vote", 1, 10))]);
    fs.flip_bit(Dir::Root, &name, offset - 1, 0);
    find_value(&fs, 201, 3000);
    assert_eq!(check(&fs, &expected, "readable again"), None);
}

#[test]
fn a_running_engine_rewrites_a_damaged_value_from_memory() {
    let (fs, expected) = two_versions();
    let engine = open(&fs).unwrap();
    corrupt_value(&fs, 202, 400);
    assert!(open(&fs.kill_image()).is_err());
    engine.scrub_now();
    engine.purge_expired_files().unwrap();
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == expected);
}

fn truncate(fs: &SimFs, key: u64, last: u64) {
    let request = RepairOptions { keep_to: Some(last), ..RepairOptions::default() };
    let request = request.for_group(Some(key));
    let plan = request.plan(fs).unwrap();
    let loss = plan.to_accept().unwrap();
    let accept = Some(loss.first..=loss.last.unwrap());
    let how = ApplyOptions { accept, options: model::options(), ..ApplyOptions::default() };
    request.apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &how).unwrap();
}

#[test]
fn a_truncated_companion_or_region_needs_consent() {
    let accepted = Resolution { accepts_loss: true, ..Resolution::default() };
    // Only the head of a region with entries says where its companion ends.
    for (ops, why) in [(vec![], "lost synced writes"), (vec![(1, append(1..2, 9))], "keys may be")]
    {
        let (fs, mut expected) = two_versions();
        expected.write(&open(&fs).unwrap(), &ops);
        truncate(&fs, companions(&fs)[0].0, 2);
        assert!(open(&fs).unwrap_err().to_string().contains(why));
        drop(open_with(&fs, model::options(), &accepted).unwrap());
        assert_eq!(open(&fs).unwrap().get(1, b"a"), Some(vec![201; 400]));
    }
    let (fs, _) = two_versions();
    truncate(&fs, 2, 20);
    assert!(open(&fs).unwrap_err().to_string().contains("--accept-loss"));
    drop(open_with(&fs, model::options(), &accepted).unwrap());
    assert_eq!(open(&fs).unwrap().last_index(2), Some(20));
}
