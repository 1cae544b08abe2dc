//! Explicit tests for behavior that the combined test relies on or has found to be wrong.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    thread,
};

use hardlog::{
    Class, DataLoss, EntryId, Error, Groups, HardState, Log, Options,
    backup::backup,
    fs::{Dir, Fs, sim::SimFs},
    internal::layout::{index_name, segment_name},
    repair::{Obstacle, RepairOptions},
};
use hardlog_tests::{evidence, intercept::Intercepted, repair::repair};

fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false)
}

/// The combined test takes steps between the calls of a backup, so their order must be fixed.
#[test]
fn a_backup_reads_a_damaged_source_on_one_thread() {
    let disk = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(disk.clone()), options()).unwrap();
    for _ in 0..3 {
        log.append_commands(1, ["entry"]).unwrap();
        log.rotate_now().unwrap();
    }
    let name = segment_name(1);
    let bytes = disk.read_file(Dir::Root, &name).unwrap();
    let payload = bytes.windows(5).position(|bytes| bytes == b"entry").unwrap();
    disk.flip_bit(Dir::Root, &name, payload as u64, 0);
    let callers = Arc::new(Mutex::new(HashSet::new()));
    let recorded = Arc::clone(&callers);
    let source = Intercepted::new(disk, move |_| {
        recorded.lock().unwrap().insert(thread::current().id());
        Ok(())
    });
    backup(&source, &SimFs::new(2), &mut |_| {}).unwrap();
    assert_eq!(*callers.lock().unwrap(), HashSet::from([thread::current().id()]));
}

/// The open copies the trim, but does not apply it again to the group that is now corrupt. The
/// group's index then referred to the segment that the trim had released.
#[test]
fn a_copied_trim_of_a_newly_corrupt_group_releases_its_segments() {
    let disk = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    let mut log = groups.add(1).unwrap();
    let segments = [(); 3].map(|()| {
        let segment = log.incarnation();
        log.append_commands(1, ["entry"]).unwrap();
        log.rotate_now().unwrap();
        segment
    });
    let [trimmed, lost, _] = segments;
    log.trim_prefix(2).unwrap();
    let disk = disk.kill_image();
    disk.remove_file(Dir::Root, &segment_name(lost));
    disk.remove_file(Dir::Root, &index_name(lost));
    for _ in 0..2 {
        let (groups, _) = Groups::open_on(Arc::new(disk.clone()), options()).unwrap();
        let info = &groups.list()[0];
        assert!(info.damage.is_some());
        assert_ne!(info.oldest, Some(trimmed));
        assert!(!disk.names(Dir::Root).contains(&segment_name(trimmed)));
        groups.default_log().unwrap().rotate_now().unwrap();
        groups.close().unwrap();
    }
}

/// Returns a store and its default log, which has a slot, starts at entry 3 after a marked
/// snapshot, and has a commit index of 1.
fn trimmed_store(disk: &SimFs) -> (Groups, Log) {
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    groups.add(1).unwrap();
    let mut log = groups.default_log().unwrap();
    log.append_commands(1, ["entry"; 3]).unwrap();
    log.save_hard_state(HardState { term: 1, vote: None, commit: 1 }).unwrap();
    log.save_meta(100, Class::Ordered, b"slot").unwrap();
    let mark = log.snapshots().begin(EntryId::new(2, 1), b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    log.trim_prefix(3).unwrap();
    (groups, log)
}

#[test]
fn a_repair_uses_the_state_of_a_corrupt_group_if_no_older_one_is_readable() {
    let disk = SimFs::new(1);
    let (groups, mut log) = trimmed_store(&disk);
    let [lost, name] = [(); 2].map(|()| {
        let name = segment_name(log.incarnation());
        log.append_commands(1, ["entry"]).unwrap();
        log.rotate_now().unwrap();
        name
    });
    drop(log);
    groups.close().unwrap();
    let segment = evidence::segments(&disk).into_iter().find(|found| found.name == name).unwrap();
    let state = segment.headers.iter().find(|header| header.state).unwrap();
    disk.flip_bit(Dir::Root, &name, state.at as u64 + 60, 0);
    disk.remove_file(Dir::Root, &lost);
    let (groups, _) = Groups::open_on(Arc::new(disk.clone()), options()).unwrap();
    assert!(groups.default_log().is_err());
    groups.close().unwrap();
    repair(&disk, &RepairOptions::default()).unwrap();
    let (log, _) = Log::open_on(Arc::new(disk), options()).unwrap();
    assert_eq!((log.first_log_index(), log.maybe_lost()), (3, Some(3)));
    assert_eq!(log.snapshot_mark().map(|mark| mark.id.index), Some(2));
    assert_eq!(log.meta(100).as_deref(), Some(&b"slot"[..]));
}

#[test]
fn a_repair_does_not_raise_the_commit_index_to_the_trimmed_entries() {
    let disk = SimFs::new(1);
    trimmed_store(&disk).0.close().unwrap();
    repair(&disk, &RepairOptions { keep_to: Some(2), ..RepairOptions::default() }).unwrap();
    let (log, _) = Log::open_on(Arc::new(disk), options()).unwrap();
    assert_eq!((log.next_log_index(), log.hard_state().commit), (3, 1));
}

/// Flips a bit in the last batch header of the newest segment for which `is_chosen` is true.
fn damage_header(disk: &SimFs, is_chosen: impl Fn(&evidence::BatchHeader) -> bool) {
    let newest = evidence::segments(disk).pop().unwrap();
    let header = newest.headers.iter().rfind(|header| is_chosen(header)).unwrap();
    disk.flip_bit(Dir::Root, &newest.name, header.at as u64 + 16, 0);
}

/// After a kill, no marker says which group wrote a damaged batch. A repair took the loss for a torn
/// tail, although the next batch proves it synced, and did not ask the replica for the entry.
#[test]
fn a_synced_batch_of_an_unknown_group_is_restored_or_recorded_as_lost() {
    for (key, has_replica) in [(None, false), (None, true), (Some(1), false), (Some(1), true)] {
        let log_of =
            |groups: &Groups| key.map_or_else(|| groups.default_log(), |it| groups.get(it));
        let disk = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
        drop(groups.add_all([1, 2]).unwrap());
        let mut log = log_of(&groups).unwrap();
        let mut other = groups.get(2).unwrap();
        for _ in 0..2 {
            for log in [&mut log, &mut other] {
                log.append_commands(1, ["entry"]).unwrap();
                log.sync().unwrap();
            }
        }
        let [damaged, twin] = [(); 2].map(|()| disk.kill_image());
        damage_header(&damaged, |header| header.seq == log.written().sequence());
        let replica = has_replica.then_some(&twin as _);
        let one_group = RepairOptions { replica, ..Default::default() }.for_group(Some(2));
        assert_eq!(one_group.plan(&damaged).is_err(), has_replica, "it would hide the gap");
        let (plan, _) = repair(&damaged, &RepairOptions { replica, ..Default::default() }).unwrap();
        let planned = key.map_or(plan.data_loss, |_| plan.groups[0].data_loss);
        let (repaired, _) = Groups::open_on(Arc::new(damaged), options()).unwrap();
        let log = log_of(&repaired).unwrap();
        assert_eq!(log.last_log_index(), Some(if has_replica { 2 } else { 1 }), "{plan:?}");
        assert_eq!([planned, log.data_loss()], [Some(DataLoss::SyncedData); 2]);
        assert_eq!(repaired.get(2).unwrap().data_loss(), None);
    }
}

/// A repair or a truncation keeps the slots of the segments that it replaces only in State.
#[test]
fn a_lost_state_after_a_repair_puts_the_slots_in_doubt() {
    let disk = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(disk.clone()), options()).unwrap();
    log.append_commands(1, ["entry"]).unwrap();
    log.rotate_now().unwrap();
    log.save_meta(100, Class::Ordered, b"slot").unwrap();
    log.append_commands(1, ["entry"]).unwrap();
    log.close().unwrap();
    repair(&disk, &RepairOptions { keep_to: Some(1), ..RepairOptions::default() }).unwrap();
    damage_header(&disk, |header| header.state);
    let (plan, _) = repair(&disk, &RepairOptions::default()).unwrap();
    let (log, _) = Log::open_on(Arc::new(disk), options()).unwrap();
    assert_eq!((log.meta(100), plan.slots_doubtful), (None, true));
}

#[test]
fn the_advice_for_a_quarantined_segment_names_the_directory_of_the_log() {
    let disk = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    groups.add(1).unwrap().append_commands(1, ["entry"]).unwrap();
    groups.close().unwrap();
    damage_header(&disk, |header| !header.marker);
    let (groups, _) = Groups::open_on(Arc::new(disk), options()).unwrap();
    groups.default_log().unwrap().rotate_now().unwrap();
    groups.default_log().unwrap().reclaim().unwrap();
    let error = groups.get(1).unwrap_err().to_string();
    assert!(error.contains("quarantine"), "{error}");
    assert!(error.ends_with("wal-tool repair sim --from-replica OTHER"), "{error}");
}

/// A truncated segment undoes the removal of a group, so the replica has another one with its key.
#[test]
fn a_replica_does_not_restore_the_removed_group_that_had_its_key() {
    let disk = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    let mut log = groups.add(1).unwrap();
    log.append_commands(0, ["removed"; 3]).unwrap();
    log.save_commit(3).unwrap();
    log.rotate_now().unwrap();
    drop(log);
    groups.remove(1).unwrap();
    groups.add(1).unwrap().append_commands(0, ["current"; 5]).unwrap();
    let replica = SimFs::new(2);
    groups.default_log().unwrap().sync().unwrap();
    backup(&disk, &replica, &mut |_| {}).unwrap();
    let disk = disk.kill_image();
    let newest = evidence::segments(&disk).pop().unwrap();
    disk.truncate_file(Dir::Root, &newest.name, newest.headers[0].at as u64 + 100);

    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let (plan, _) = repair(&disk, &request).unwrap();
    assert_eq!(plan.groups[0].obstacle, Some(Obstacle::ReplicaConflicts(1)));
    let (groups, _) = Groups::open_on(Arc::new(disk), options()).unwrap();
    assert!(matches!(groups.get(1), Err(Error::Corrupt(_))));
}

/// A sealed segment's last marker is ignored, so only the next State tells who wrote in its gap.
#[test]
fn a_lost_state_does_not_hide_the_loss_that_it_recorded() {
    for (has_replica, is_opened) in [(false, false), (false, true), (true, false), (true, true)] {
        let disk = SimFs::new(1);
        // The last batch and the closing marker must share a segment.
        let options = || options().segment_size(40 << 10);
        let open = || Groups::open_on(Arc::new(disk.clone()), options()).unwrap().0;
        let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
        let mut log = groups.add(1).unwrap();
        log.save_term(1).unwrap();
        log.append_commands(1, ["kept"]).unwrap();
        log.rotate_now().unwrap();
        groups.add(2).unwrap().append_commands(1, [vec![0; 12 << 10]]).unwrap();
        log.append_commands(1, ["lost"]).unwrap();
        drop(log);
        groups.close().unwrap();
        let replica = disk.kill_image();
        damage_header(&disk, |header| !header.marker);
        open().close().unwrap();
        damage_header(&disk, |header| header.state);
        if is_opened {
            open().close().unwrap();
        }

        let replica = has_replica.then_some(&replica as &dyn Fs);
        let request = RepairOptions { replica, ..RepairOptions::default() };
        let plan = request.for_group(Some(1)).plan(&disk).unwrap();
        let wanted = if has_replica { ((1, 3), None) } else { ((1, 2), Some(2)) };
        assert_eq!((plan.after.unwrap(), plan.loss.map(|loss| loss.first)), wanted);
    }
}
