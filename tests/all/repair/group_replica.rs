//! Restores groups from a replica, and trims, truncates and recovers one group among others.

use std::{collections::BTreeMap, io::Write, ops::Range, sync::Arc};

use hardlog::{
    Entry, EntryId, Error, Groups, Log,
    fs::{Dir, Fs, sim::SimFs},
    inspect::Outcome,
    repair::{
        Applied, GroupOutcome, Obstacle, Plan, Refusal, RepairError, RepairOptions, RepairRequest,
    },
};
use hardlog_effort::budget;
use hardlog_tests::{
    crash::world::options,
    evidence, files,
    repair::{
        accepting,
        groups::{Damage, Key, Store, read_groups},
        view,
    },
    view::View,
};

use crate::damage::{every_bit, is_thorough};

pub(super) fn shared(fs: &SimFs) -> Arc<dyn Fs> {
    Arc::new(fs.clone())
}

pub(super) fn open(fs: &SimFs) -> Groups {
    Groups::open_on(shared(fs), options()).unwrap().0
}

pub(super) fn from_replica(peer: &SimFs) -> RepairOptions<'_> {
    RepairOptions { replica: Some(peer), ..RepairOptions::default() }
}

/// Plans `request` and applies it, accepting its loss.
pub(super) fn run(fs: &SimFs, request: RepairRequest<'_>) -> Result<Applied, RepairError> {
    let planned = request.plan(fs)?;
    request.apply(&shared(fs), &accepting(&planned))
}

pub(super) fn obstacles(plan: &Plan) -> BTreeMap<u64, Obstacle> {
    plan.groups.iter().filter_map(|group| Some((group.key, group.obstacle?))).collect()
}

/// Deletes the index files and opens the store, which then records all groups that are corrupt.
fn record_damage(fs: &SimFs) {
    let indexes = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".idx"));
    indexes.for_each(|name| fs.remove_file(Dir::Root, &name));
    for _ in 0..2 {
        let _ = Groups::open_on(shared(fs), options()).and_then(|(groups, _)| groups.close());
    }
}

/// Checks the groups after a repair from an identical replica. Returns how many were rebuilt.
fn check_restored(
    fs: &SimFs,
    peer: &SimFs,
    was: &BTreeMap<Key, Option<View>>,
) -> Result<usize, String> {
    let request = from_replica(peer).for_group(None);
    let plan = run(fs, request).map_err(|e| e.to_string())?.plan;
    let again = request.plan(fs).map_err(|e| e.to_string())?;
    if !again.is_empty() || obstacles(&again) != obstacles(&plan) || plan.loss.is_some() {
        return Err(format!(
            "{:?} {:?}, then {:?} {:?}",
            plan.loss, plan.groups, again.steps, again.groups
        ));
    }
    let found = read_groups(fs)?;
    for group in &plan.groups {
        let (found, was) = (&found[&Some(group.key)], was[&Some(group.key)].as_ref().unwrap());
        let is_as_planned = match (found, group.obstacle) {
            (None, Some(Obstacle::VoteMayBeLost)) => group.fate == GroupOutcome::Corrupt,
            // The damage looked like a torn write, which the log reports.
            (Some(found), None) if !group.rebuilt && found.lost.is_some() => {
                found.hard_state == was.hard_state
            }
            (Some(found), None) => {
                (&found.entries, &found.hard_state) == (&was.entries, &was.hard_state)
                    && found.lost.is_some() == (group.fate == GroupOutcome::Doubtful)
            }
            _ => false,
        };
        if !is_as_planned {
            return Err(format!("{group:?}: {:?}", found.as_ref().map(View::brief)));
        }
    }
    Ok(plan.groups.iter().filter(|group| group.rebuilt).count())
}

#[test]
fn a_replica_restores_every_group_whose_vote_is_known() {
    let store = Store::new().unwrap();
    let (peer, was) = (store.fs(), read_groups(&store.fs()).unwrap());
    let (mut rebuilt, mut failures) = ([0; 2], Vec::new());
    for (nth, damage) in store.damages(1).into_iter().enumerate() {
        let is_sector = matches!(damage, Damage::Zero(..) | Damage::Garble(..));
        if !every_bit() && nth % if is_sector { 23 } else { 3 } != 0 {
            continue;
        }
        // A quick run ends as soon as both kinds of repair have rebuilt a group.
        if !is_thorough() && rebuilt.iter().all(|count| *count > 0) {
            break;
        }
        for is_recorded in [false, true] {
            let fs = store.damaged(&damage);
            // Without any index file, the loss of the newest segment cannot be detected.
            if is_recorded && !matches!(&damage, Damage::Missing(name) if *name == store.newest()) {
                record_damage(&fs);
            }
            match check_restored(&fs, &peer, &was) {
                Ok(count) => rebuilt[usize::from(is_recorded)] += count,
                Err(e) => failures.push(format!("{damage:?}, recorded: {is_recorded}: {e}")),
            }
        }
    }
    let first = failures[..failures.len().min(9)].join("\n");
    assert!(failures.is_empty(), "{} failures:\n{first}", failures.len());
    assert!(rebuilt.iter().all(|count| *count > budget(0, 10)), "{rebuilt:?}");
}

#[test]
fn an_interrupted_restore_of_groups_can_be_repeated() {
    let store = Store::new().unwrap();
    let peer = store.fs();
    let rebuilds_several = |damage: &Damage| {
        let plan = from_replica(&peer).for_group(None).plan(&store.damaged(damage)).unwrap();
        plan.groups.iter().filter(|group| group.rebuilt).count() > 1
    };
    let files = store.damages(usize::MAX).into_iter().filter(|d| matches!(d, Damage::Missing(_)));
    let damage = files.rev().find(rebuilds_several).unwrap();
    let states = store.interrupt(&damage, from_replica(&peer), if every_bit() { 12 } else { 1 });
    assert!(states.unwrap() > budget(1, 20));
}

pub(super) const KEYS: [u64; 3] = [7, 8, 9];

pub(super) fn payload(key: u64, index: u64) -> String {
    format!("<{key} {index}>").repeat(100)
}

pub(super) fn append(log: &mut Log, key: u64, indexes: Range<u64>, term: u64) {
    for index in indexes {
        log.append(&[Entry::new(index, term, payload(key, index))]).unwrap();
    }
}

/// A closed store in which each group has voted for `node`, has entries 1..=`last` of term 2, and
/// has a snapshot of entry 4. The groups write in turns. Entries 1..=10 are in sealed segments.
pub(super) fn node(node: u64, keys: &[u64], last: u64) -> SimFs {
    let fs = SimFs::new(node);
    let groups = Groups::create_on(shared(&fs), options().segment_size(128 << 10)).unwrap();
    let mut logs = groups.add_all(keys.iter().copied()).unwrap();
    logs.iter_mut().for_each(|log| _ = log.save_vote(2, node).unwrap());
    for index in 1..=last {
        keys.iter().zip(&mut logs).for_each(|(key, log)| append(log, *key, index..index + 1, 2));
        logs[0].sync().unwrap();
        if index == 10 {
            logs[0].rotate_now().unwrap();
        }
    }
    for log in &mut logs {
        let mut snapshot = log.snapshots().begin(EntryId::new(4, 2), b"").unwrap();
        snapshot.write_all(b"state").unwrap();
        log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
        log.trim_prefix(3).unwrap();
    }
    drop(logs);
    groups.close().unwrap();
    fs
}

/// Corrupts the header of the batch that holds an entry.
pub(super) fn lose_batch(fs: &SimFs, key: u64, index: u64) {
    let needle = payload(key, index);
    let mut segments = evidence::segments(fs).into_iter();
    let found = segments.find_map(|segment| {
        let bytes = fs.read_file(Dir::Root, &segment.name)?;
        let at = files::find_all(&bytes, needle.as_bytes()).next()?;
        Some((segment.headers.iter().rfind(|header| header.at < at)?.at, segment.name))
    });
    let (offset, name) = found.unwrap();
    fs.flip_bit(Dir::Root, &name, offset as u64 + 5, 0);
}

fn assert_complete(fs: &SimFs, key: u64, last: u64) {
    let groups = open(fs);
    let log = groups.get(key).unwrap();
    assert_eq!((log.first_log_index(), log.next_log_index()), (3, last + 1), "group {key}");
    (3..=last).for_each(|index| assert_eq!(log.at(index).unwrap().payload, payload(key, index)));
    assert_eq!((log.hard_state().term, log.hard_state().vote), (2, Some(1)), "the local vote");
    log.snapshots().verify(log.snapshot_mark().unwrap().id).unwrap();
}

/// Applies `change` to group 8 of a replica whose groups have other numbers than the local ones.
fn replica_with(change: fn(&mut Log)) -> SimFs {
    let peer = node(2, &[9, 7, 8], 20);
    let groups = open(&peer);
    change(&mut groups.get(8).unwrap());
    groups.close().unwrap();
    peer
}

#[test]
fn a_group_that_the_replica_cannot_supply_stays_damaged_and_can_be_restored_later() {
    let diverge = |log: &mut Log| {
        log.trim_tail(5).unwrap();
        log.save_vote(3, 2).unwrap();
        append(log, 8, 5..21, 3);
    };
    let healthy = node(3, &KEYS, 20);
    for lost in [6, 15] {
        for (peer, obstacle) in [
            (node(2, &[7, 9], 20), Obstacle::NotInReplica),
            (replica_with(|log| _ = log.trim_tail(6).unwrap()), Obstacle::EntriesLost(lost)),
            (
                replica_with(|log| _ = log.write(hardlog::Batch::new().trim_prefix(17)).unwrap()),
                Obstacle::EntriesLost(lost),
            ),
            (replica_with(diverge), Obstacle::ReplicaConflicts(5)),
        ] {
            for is_recorded in [false, true] {
                let fs = node(1, &KEYS, 20);
                [7, 8].into_iter().for_each(|key| lose_batch(&fs, key, lost));
                if is_recorded {
                    record_damage(&fs);
                }
                let plan = run(&fs, from_replica(&peer).for_group(None)).unwrap().plan;
                assert_eq!(obstacles(&plan), [(8, obstacle)].into(), "{lost} {is_recorded}");
                [7, 9].into_iter().for_each(|key| assert_complete(&fs, key, 20));
                let applied = run(&fs, from_replica(&healthy).for_group(None)).unwrap();
                assert_eq!(obstacles(&applied.plan), [].into(), "{lost} {is_recorded}");
                assert_ne!(applied.report.outcome(), Outcome::Damaged, "{}", applied.report);
                KEYS.into_iter().for_each(|key| assert_complete(&fs, key, 20));
            }
        }
    }
}

#[test]
fn a_replica_that_is_ahead_supplies_no_entry_of_a_later_term() {
    let peer = replica_with(|log| {
        log.save_vote(3, 2).unwrap();
        append(log, 8, 21..25, 3);
    });
    let fs = node(1, &KEYS, 20);
    lose_batch(&fs, 8, 20);
    record_damage(&fs);
    run(&fs, from_replica(&peer).for_group(None)).unwrap();
    assert_complete(&fs, 8, 20);
}

#[test]
fn a_replica_supplies_the_snapshot_of_a_group() {
    let (fs, peer) = (node(1, &KEYS, 20), replica_with(|_| {}));
    let names = fs.names(Dir::Snapshots);
    fs.remove_file(Dir::Snapshots, &names[0]);
    fs.flip_bit(Dir::Snapshots, &names[1], 114, 0);
    let applied = run(&fs, from_replica(&peer).for_group(None)).unwrap();
    assert_eq!(applied.report.outcome(), Outcome::Clean, "{}", applied.report);
    KEYS.into_iter().for_each(|key| assert_complete(&fs, key, 20));
}

#[test]
fn a_possibly_lost_vote_keeps_a_group_closed_unless_it_is_selected() {
    let (fs, peer) = (node(1, &KEYS, 20), node(2, &KEYS, 20));
    fs.remove_file(Dir::Root, &evidence::segments(&fs).pop().unwrap().name);
    for _ in 0..2 {
        let plan = run(&fs, from_replica(&peer).for_group(None)).unwrap().plan;
        assert_eq!(obstacles(&plan), KEYS.map(|key| (key, Obstacle::VoteMayBeLost)).into());
        assert!(KEYS.iter().all(|key| matches!(open(&fs).get(*key), Err(Error::Corrupt(_)))));
    }
    let plan = run(&fs, from_replica(&peer).for_group(Some(8))).unwrap().plan;
    assert!(plan.vows_doubtful && plan.maybe_lost.is_some());
    let groups = open(&fs);
    let log = groups.get(8).unwrap();
    assert_eq!((log.next_log_index(), log.hard_state().vote), (21, Some(1)));
    assert!([7, 9].iter().all(|key| groups.get(*key).is_err()));
}

#[test]
fn a_group_loses_entries_only_if_it_is_selected_and_the_loss_is_accepted() {
    let fs = node(1, &KEYS, 20);
    lose_batch(&fs, 8, 15);
    let plan = run(&fs, RepairOptions::default().for_group(None)).unwrap().plan;
    assert_eq!(obstacles(&plan), [(8, Obstacle::NotRequested)].into());
    let request = RepairOptions::default().for_group(Some(8));
    let refused = request.apply(&shared(&fs), &hardlog::repair::ApplyOptions::default());
    assert!(matches!(refused, Err(RepairError::Refused(Refusal::LossNotAccepted(_)))));
    let loss = run(&fs, request).unwrap().plan.loss.unwrap();
    assert_eq!((loss.first, loss.complete), (15, 5));
    assert_complete(&fs, 8, 14);
    assert!(open(&fs).get(8).unwrap().maybe_lost().is_some());
    let unknown = RepairOptions::default().for_group(Some(5)).plan(&fs);
    assert!(matches!(unknown, Err(RepairError::Log(Error::Group { key: 5, .. }))));
}

#[test]
fn trimming_or_truncating_a_group_leaves_all_others_as_they_were() {
    let peer = node(2, &KEYS, 20);
    let trim = RepairOptions { keep_from: Some(5), ..RepairOptions::default() };
    let truncate = RepairOptions { keep_to: Some(8), ..RepairOptions::default() };
    for (repair_options, kept) in [(trim, 5..21), (truncate, 3..9)] {
        for (lost, is_recorded) in [(6, false), (6, true), (15, false), (15, true)] {
            let fs = node(1, &KEYS, 20);
            lose_batch(&fs, 8, lost);
            if is_recorded {
                record_damage(&fs);
            }
            let mut before = read_groups(&fs.kill_image()).unwrap();
            let refused = repair_options.for_group(Some(8)).plan(&fs);
            assert!(matches!(refused, Err(RepairError::Refused(Refusal::Hopeless(_)))));
            run(&fs, repair_options.for_group(Some(7))).unwrap();
            let mut after = read_groups(&fs).unwrap();
            let (old, new) = (before.remove(&Some(7)).flatten(), after.remove(&Some(7)).flatten());
            assert_eq!(after, before, "{lost} {is_recorded}");
            let (mut old, new) = (old.unwrap(), new.unwrap());
            old.entries.retain(|(id, _)| kept.contains(&id.index));
            assert_eq!(
                (new.entries, new.hard_state, new.mark),
                (old.entries, old.hard_state, old.mark)
            );
            run(&fs, from_replica(&peer).for_group(None)).unwrap();
            assert_complete(&fs, 8, 20);
        }
    }
}

#[test]
fn a_recovered_group_becomes_a_single_log() {
    let (fs, peer) = (node(1, &KEYS, 60), node(2, &[8], 60));
    let was = read_groups(&fs.kill_image()).unwrap().remove(&Some(8)).flatten().unwrap();
    lose_batch(&fs, 8, 55);
    let digest = fs.digest();
    for (repair_options, count) in [(RepairOptions::default(), 52), (from_replica(&peer), 58)] {
        let to = SimFs::new(5);
        let recovered =
            repair_options.for_group(Some(8)).recover(&fs, &shared(&to), &options()).unwrap();
        assert_eq!(recovered.report.outcome(), Outcome::Clean, "{}", recovered.report);
        assert!(recovered.report.groups.is_empty() && recovered.report.snapshots.len() == 1);
        let found = view(&to).unwrap();
        assert_eq!(found.entries, was.entries[..count]);
        assert_eq!(
            (&found.hard_state, found.mark, found.prev),
            (&was.hard_state, was.mark, was.prev)
        );
    }
    assert_eq!(fs.digest(), digest, "the source is only read");
}

/// The open kept the group's state from before the damage, and the worker rewrote those entries.
#[test]
fn rewritten_entries_of_a_corrupt_group_do_not_replace_newer_ones() {
    let replace = |fs: &SimFs| {
        let groups = open(fs);
        let mut log = groups.get(8).unwrap();
        append(&mut log, 8, 21..23, 2);
        log.trim_tail(9).unwrap();
        log.save_term(3).unwrap();
        append(&mut log, 8, 9..12, 3);
        drop(log);
        groups.close().unwrap();
    };
    let (fs, peer) = (node(1, &KEYS, 20), node(2, &KEYS, 20));
    replace(&fs);
    replace(&peer);
    lose_batch(&fs, 8, 21);
    let groups = open(&fs);
    groups.carry_now().unwrap();
    groups.close().unwrap();
    run(&fs, from_replica(&peer).for_group(None)).unwrap();
    let entries = |fs| read_groups(fs).unwrap().remove(&Some(8)).flatten().unwrap().entries;
    assert_eq!(entries(&fs), entries(&peer));
}

#[test]
fn a_segment_of_another_log_is_quarantined_but_never_adopted() {
    // Most segments must agree about the log.
    let with_three_segments = |id| {
        let fs = node(id, &KEYS, 20);
        open(&fs).default_log().unwrap().rotate_now().unwrap();
        fs
    };
    let peer = with_three_segments(2);
    let names: Vec<String> = evidence::segments(&peer).into_iter().map(|file| file.name).collect();
    let replace = |name: &String| {
        let fs = with_three_segments(1);
        fs.remove_file(Dir::Root, name);
        fs.write_file(Dir::Root, name, &peer.read_file(Dir::Root, name).unwrap());
        fs
    };
    let [sealed, .., newest] = &names[..] else { panic!("{names:?}") };
    let refused = run(&replace(newest), from_replica(&peer).for_group(None));
    assert!(matches!(refused, Err(RepairError::Refused(Refusal::Hopeless(_)))), "{refused:?}");
    let fs = replace(sealed);
    run(&fs, from_replica(&peer).for_group(None)).unwrap();
    assert!(fs.names(Dir::Quarantine).contains(sealed));
    KEYS.into_iter().for_each(|key| assert_complete(&fs, key, 20));
}
