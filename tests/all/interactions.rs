//! Minimal reproductions of faults that randomized tests found where features interact.

use std::{io::Write, sync::Arc, time::Duration};

use hardlog::{
    Batch, Entry, EntryId, Error, Groups, HardState, Log, Options,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, SimFs, When},
    },
    internal::layout::{index_name, segment_name, snapshot_name},
    repair::{GroupOutcome, RepairOptions},
};
use hardlog_tests::{evidence, repair::repair, view::View};

const STATE_OFFSET: u64 = 8192;

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn create() -> (SimFs, Log) {
    let fs = SimFs::new(1);
    (fs.clone(), Log::create_on(Arc::new(fs), options()).unwrap())
}

fn open(fs: &SimFs) -> Log {
    Log::open_on(Arc::new(fs.clone()), options()).unwrap().0
}

fn open_groups(fs: &SimFs) -> Groups {
    Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0
}

/// A closed store whose default log has an entry from before group 7 was added.
fn store_with_one_group() -> SimFs {
    let (fs, mut log) = create();
    log.append_commands(1, ["default"]).unwrap();
    log.save_term(1).unwrap();
    log.save_commit(1).unwrap();
    log.rotate_now().unwrap();
    log.close().unwrap();
    let groups = open_groups(&fs);
    groups.add(7).unwrap().append_commands(1, ["seven"]).unwrap();
    groups.close().unwrap();
    fs
}

fn assert_both_logs_are_intact(fs: &SimFs) {
    let groups = open_groups(fs);
    assert_eq!(groups.default_log().unwrap().at(1).unwrap().payload, "default");
    assert_eq!(groups.get(7).unwrap().at(1).unwrap().payload, "seven");
}

/// The open copied the acknowledgement to its new segment, and the next open replayed it.
#[test]
fn an_earlier_acknowledgement_does_not_clear_a_later_loss() {
    for has_groups in [false, true] {
        let fs = if has_groups { store_with_one_group() } else { create().0 };
        let mut log = open(&fs);
        log.acknowledge_loss().unwrap();
        log.append_commands(1, ["torn"]).unwrap();
        let fs = fs.kill_image();
        let newest = evidence::segments(&fs).pop().unwrap();
        let at = newest.headers.last().unwrap().at as u64;
        fs.zero(Dir::Root, &newest.name, at..at + 8);
        for _ in 0..3 {
            assert_eq!(open(&fs).maybe_lost(), Some(if has_groups { 2 } else { 1 }));
        }
        let mut log = open(&fs);
        log.acknowledge_loss().unwrap();
        drop(log);
        for _ in 0..2 {
            assert_eq!(open(&fs).maybe_lost(), None);
        }
    }
}

/// A corrupt length made reads skip past the entries that follow the marker.
#[test]
fn entries_after_a_marker_are_readable_whichever_bit_of_its_header_flips() {
    let (fs, mut log) = create();
    log.append_commands(1, ["before"]).unwrap();
    log.save_vote(2, 1).unwrap();
    log.append_commands(2, ["after"]).unwrap();
    log.rotate_now().unwrap();
    let expected = View::of(&log).unwrap();
    log.close().unwrap();
    let sealed = evidence::segments(&fs).remove(0);
    let marker = sealed.headers.iter().find(|header| header.marker && header.seq == 2).unwrap();
    for bit in 0..40 * 8 {
        let fs = fs.kill_image();
        fs.flip_bit(Dir::Root, &sealed.name, marker.at as u64 + u64::from(bit / 8), bit % 8);
        assert_eq!(View::of(&open(&fs)).unwrap(), expected, "bit {bit}");
    }
}

/// No group opened, and the repair found nothing to do.
#[test]
fn a_corrupt_state_from_before_the_first_group_stops_only_the_default_log() {
    let fs = store_with_one_group();
    fs.flip_bit(Dir::Root, &segment_name(1), STATE_OFFSET + 60, 0);
    let groups = open_groups(&fs.kill_image());
    assert!(matches!(groups.default_log(), Err(Error::Corrupt(_))));
    assert_eq!(groups.get(7).unwrap().at(1).unwrap().payload, "seven");
    repair(&fs, &RepairOptions::default()).unwrap();
    assert_both_logs_are_intact(&fs);
}

#[test]
fn a_repair_replaces_the_missing_snapshot_of_the_default_log_among_groups() {
    let fs = store_with_one_group();
    let mut log = open(&fs);
    let mut snapshot = log.snapshots().begin(EntryId::new(1, 1), b"").unwrap();
    snapshot.write_all(b"state").unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.close().unwrap();
    fs.remove_file(Dir::Snapshots, &snapshot_name(1, 1));
    assert!(matches!(open_groups(&fs).default_log(), Err(Error::Corrupt(_))));
    repair(&fs, &RepairOptions::default()).unwrap();
    assert_both_logs_are_intact(&fs);
}

/// The repair dropped all groups without naming them, and the next `add` replaced the default log.
#[test]
fn a_repair_keeps_the_list_of_groups_if_the_newest_state_is_truncated() {
    let fs = store_with_one_group();
    open(&fs).rotate_now().unwrap();
    let newest = evidence::segments(&fs).pop().unwrap();
    fs.truncate_file(Dir::Root, &newest.name, STATE_OFFSET + 101);
    let (plan, _) = repair(&fs, &RepairOptions::default()).unwrap();
    let fates: Vec<_> = plan.groups.iter().map(|group| (group.key, group.fate)).collect();
    assert_eq!(fates, [(7, GroupOutcome::Corrupt)]);
    let groups = open_groups(&fs);
    groups.default_log().unwrap().acknowledge_loss().unwrap();
    groups.add(8).unwrap();
    assert_eq!(groups.list().iter().map(|group| group.key).collect::<Vec<_>>(), [7, 8]);
    assert_eq!(groups.default_log().unwrap().at(1).unwrap().payload, "default");
}

/// Segments that were mostly State looked like garbage, so the worker rewrote them forever.
#[test]
fn the_worker_stops_rewriting_segments_that_are_full_of_live_data() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(32 << 10).manual_worker(true);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut logs = groups.add_all(0..40).unwrap();
    for log in &mut logs {
        log.append_commands(1, [vec![7; 4000]]).unwrap();
    }
    assert_becomes_idle(&fs, &logs[0]);
}

#[test]
fn a_store_whose_state_exceeds_the_segment_size_is_not_rewritten_forever() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options().segment_size(1 << 20)).unwrap();
    groups.add_all(0..1000).unwrap();
    groups.close().unwrap();
    let options = options().background(true).manual_worker(true);
    let mut log = Groups::open_on(Arc::new(fs.clone()), options).unwrap().0.get(0).unwrap();
    for _ in 0..20 {
        log.append_commands(1, [vec![7; 4000]]).unwrap();
    }
    assert_becomes_idle(&fs, &log);
}

fn assert_becomes_idle(fs: &SimFs, log: &Log) {
    let idle = || (0..200).for_each(|_| log.run_worker(Duration::from_secs(1)));
    idle();
    let calls = fs.ops();
    idle();
    assert_eq!(fs.ops(), calls);
}

/// The open sealed the segment before its first marker, which lists the groups. The next open then
/// could not tell whose rows were lost, and stopped all groups.
#[test]
fn a_corrupt_state_page_stops_the_same_groups_at_every_open() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut logs = groups.add_all(0..60).unwrap();
    for log in &mut logs {
        log.append_commands(1, ["x"]).unwrap();
    }
    logs[0].rotate_now().unwrap();
    logs[0].append_commands(1, ["unproven"]).unwrap();
    let fs = fs.kill_image();
    let newest = evidence::segments(&fs).pop().unwrap();
    let last_page = newest.headers.iter().rfind(|header| header.state).unwrap();
    fs.flip_bit(Dir::Root, &newest.name, last_page.at as u64 + 50, 0);
    let corrupt = || {
        let groups = open_groups(&fs).list().into_iter();
        groups.filter(|group| group.damage.is_some()).map(|group| group.key).collect::<Vec<_>>()
    };
    let first = corrupt();
    assert!(!first.is_empty() && !first.contains(&0), "{first:?}");
    assert_eq!((corrupt(), corrupt()), (first.clone(), first));
}

/// The repair took the first append for the start of the log, and dropped the entries that a later
/// leader wrote below it.
#[test]
fn a_repair_without_a_state_keeps_entries_below_the_first_append() {
    let (fs, mut log) = create();
    log.append_commands(1, ["old"; 3]).unwrap();
    log.rotate_now().unwrap();
    log.append_commands(1, ["old"]).unwrap();
    log.trim_tail(1).unwrap();
    log.append_commands(2, ["new"; 5]).unwrap();
    log.close().unwrap();
    assert!(!fs.names(Dir::Root).contains(&segment_name(1)), "the truncation frees this segment");
    fs.flip_bit(Dir::Root, &segment_name(2), STATE_OFFSET + 50, 0);
    repair(&fs, &RepairOptions::default()).unwrap();
    assert_eq!(open(&fs).at(1).unwrap().payload, "new");
}

/// The repair took the first append for the start of the log, and ignored the rewritten entries.
#[test]
fn a_repair_without_a_state_keeps_rewritten_entries() {
    for appends in 0..2 {
        let fs = store_with_one_group();
        let groups = open_groups(&fs);
        let mut log = groups.default_log().unwrap();
        log.rotate_now().unwrap();
        for _ in 0..appends {
            log.append_commands(1, ["later"]).unwrap();
        }
        (0..3).for_each(|_| groups.carry_now().unwrap());
        drop(log);
        groups.close().unwrap();
        let mut segments = evidence::segments(&fs);
        let newest = segments.pop().unwrap();
        segments.iter().for_each(|older| fs.remove_file(Dir::Root, &older.name));
        fs.flip_bit(Dir::Root, &newest.name, STATE_OFFSET + 50, 0);
        assert!(matches!(open_groups(&fs).default_log(), Err(Error::Corrupt(_))));
        repair(&fs, &RepairOptions::default()).unwrap();
        let log = open(&fs);
        assert_eq!(log.at(1).unwrap().payload, "default");
        assert_eq!(log.next_log_index(), 2 + appends);
    }
}

/// The log began after its snapshot but did not mark it, so the state machine could not be rebuilt.
#[test]
fn a_repair_without_a_state_marks_the_snapshot_before_the_log() {
    let (fs, mut log) = create();
    log.append_commands(1, ["old"; 3]).unwrap();
    let mut snapshot = log.snapshots().begin(EntryId::new(3, 1), b"").unwrap();
    snapshot.write_all(b"state").unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.trim_prefix(4).unwrap();
    log.rotate_now().unwrap();
    log.append_commands(1, ["new"]).unwrap();
    log.close().unwrap();
    let mut segments = evidence::segments(&fs);
    let newest = segments.pop().unwrap();
    segments.iter().for_each(|older| fs.remove_file(Dir::Root, &older.name));
    fs.flip_bit(Dir::Root, &newest.name, STATE_OFFSET + 50, 0);
    repair(&fs, &RepairOptions::default()).unwrap();
    let log = open(&fs);
    assert_eq!(log.snapshot_mark().map(|mark| mark.id), Some(EntryId::new(3, 1)));
    assert_eq!(log.at(4).unwrap().payload, "new");
}

/// An interrupted installation leaves a snapshot file that the log contradicts.
#[test]
fn a_repair_without_a_state_ignores_a_snapshot_that_was_never_marked() {
    for (has_predecessor, orphan) in
        [true, false].into_iter().flat_map(|has| [(has, (5, 2)), (has, (9, 1)), (has, (3, 2))])
    {
        let (fs, mut log) = create();
        log.append_commands(1, ["old"; 3]).unwrap();
        log.trim_prefix(4).unwrap();
        log.rotate_now().unwrap();
        log.append_commands(1, ["new"; 3]).unwrap();
        if has_predecessor {
            log.rotate_now().unwrap();
        }
        log.save_term(2).unwrap();
        let snapshot = log.snapshots().begin(EntryId::new(orphan.0, orphan.1), b"").unwrap();
        let _unmarked = snapshot.commit().unwrap();
        let fs = fs.kill_image();
        let mut segments = evidence::segments(&fs);
        let newest = segments.pop().unwrap();
        if !has_predecessor {
            segments.iter().for_each(|older| fs.remove_file(Dir::Root, &older.name));
        }
        fs.flip_bit(Dir::Root, &newest.name, STATE_OFFSET + 50, 0);
        repair(&fs, &RepairOptions::default()).unwrap();
        let log = open(&fs);
        let found = (log.first_log_index(), log.last_log_index(), log.snapshot_mark());
        assert_eq!(found, (4, Some(6), None), "{has_predecessor} {orphan:?}");
    }
}

/// Only the State of the segment that an open creates records what that open may have lost.
#[test]
fn a_repair_without_a_state_keeps_an_unacknowledged_loss() {
    let (fs, mut log) = create();
    log.append_commands(1, ["kept"]).unwrap();
    log.rotate_now().unwrap();
    log.append_commands(1, ["torn"]).unwrap();
    let fs = fs.kill_image();
    let newest = evidence::segments(&fs).pop().unwrap();
    let at = newest.headers.last().unwrap().at as u64;
    fs.zero(Dir::Root, &newest.name, at..at + 8);
    let mut log = open(&fs);
    assert_eq!(log.maybe_lost(), Some(1));
    log.save_term(2).unwrap();
    log.close().unwrap();
    let newest = evidence::segments(&fs).pop().unwrap();
    fs.flip_bit(Dir::Root, &newest.name, STATE_OFFSET + 50, 0);
    repair(&fs, &RepairOptions::default()).unwrap();
    assert_eq!(open(&fs).maybe_lost(), Some(1));
}

/// The open recorded a guessed index range for the corrupt log, and the repair believed it.
#[test]
fn a_repair_keeps_the_committed_entries_of_a_default_log_whose_row_was_lost() {
    let fs = store_with_one_group();
    let mut log = open(&fs);
    log.append_commands(1, [vec![7; 5000]]).unwrap();
    log.save_commit(2).unwrap();
    log.close().unwrap();
    let newest = evidence::segments(&fs).pop().unwrap();
    fs.flip_bit(Dir::Root, &newest.name, STATE_OFFSET + 50, 0);
    assert!(matches!(open_groups(&fs).default_log(), Err(Error::Corrupt(_))));
    repair(&fs, &RepairOptions::default()).unwrap();
    assert_eq!(open(&fs).at(2).unwrap().payload, vec![7; 5000]);
}

/// The open did not read the segment with the last entry before the copied trim, so it wrote a
/// State without that entry, which the next open rejected.
#[test]
fn a_trim_that_an_open_copies_leaves_a_valid_state() {
    let (fs, mut log) = create();
    log.append_commands(0, [""; 4]).unwrap();
    log.rotate_now().unwrap();
    log.write(Batch::new().trim_tail(5)).unwrap();
    log.save_term(1).unwrap();
    log.append_commands(1, [""; 2]).unwrap();
    log.sync().unwrap();
    log.trim_prefix(7).unwrap();
    assert_survives_restarts(&fs, &log);
}

/// The open looked for the segments that were needed before the trim, which had been deleted.
#[test]
fn an_open_does_not_need_the_segments_that_a_copied_trim_has_released() {
    let (fs, mut log) = create();
    log.append_commands(0, [""]).unwrap();
    log.rotate_now().unwrap();
    log.trim_prefix(2).unwrap();
    log.sync().unwrap();
    log.write(Batch::new().trim_tail(2)).unwrap();
    log.save_term(1).unwrap();
    log.reclaim().unwrap();
    assert_survives_restarts(&fs, &log);
}

fn assert_survives_restarts(fs: &SimFs, log: &Log) {
    let (fs, expected) = (fs.kill_image(), View::of(log).unwrap());
    for _ in 0..3 {
        assert_eq!(View::of(&open(&fs)).unwrap(), expected);
    }
}

/// The worker stopped before its next round, and verification reported a missing index file.
#[test]
fn a_log_that_is_dropped_right_after_a_rotation_has_all_index_files() {
    let fs = SimFs::new(1);
    let options = options().background(true);
    drop(Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap());
    for _ in 0..20 {
        let (mut log, _) = Log::open_on(Arc::new(fs.clone()), options.clone()).unwrap();
        log.append_commands(1, ["entry"]).unwrap();
        log.rotate_now().unwrap();
        let index = segment_name(log.incarnation() - 1).replace(".wal", ".idx");
        drop(log);
        assert!(fs.names(Dir::Root).contains(&index), "{index} is missing");
    }
}

/// Batches from before the first group have no links. The one after the gap hid the lost one, and
/// the commit index silently moved back.
#[test]
fn a_lost_batch_from_before_the_first_group_stops_the_default_log() {
    let (fs, _) = create();
    let groups = open_groups(&fs);
    let mut log = groups.default_log().unwrap();
    log.append_commands(1, ["one"]).unwrap();
    log.save_commit(1).unwrap();
    log.append_commands(1, ["two"]).unwrap();
    // After a failed sync, the first segment with groups gets a copy of these batches.
    fs.inject(Fault::once(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    drop((log, groups.add(7).unwrap()));
    groups.close().unwrap();
    let segment = evidence::segments(&fs).pop().unwrap();
    let commit = segment.headers.iter().find(|header| header.seq == 2).unwrap();
    fs.flip_bit(Dir::Root, &segment.name, commit.at as u64 + 5, 0);
    let groups = open_groups(&fs);
    let default_log = groups.default_log().map(|log| log.hard_state());
    assert!(matches!(default_log, Err(Error::Corrupt(_))), "{default_log:?}");
    groups.get(7).unwrap();
}

/// The worker never runs here, so the segments that the hold has kept still wait for deletion.
#[test]
fn try_write_waits_for_a_deletion_only_while_the_disk_has_no_room() {
    let fs = SimFs::new(1);
    let options = options().background(true).manual_worker(true);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut log = groups.default_log().unwrap();
    let hold = groups.hold();
    for _ in 0..4 {
        log.append_commands(1, ["old"]).unwrap();
        log.trim_prefix(log.next_log_index()).unwrap();
        log.rotate_now().unwrap();
    }
    log.reclaim().unwrap();
    fs.set_capacity(Some(fs.used()));
    let payload = vec![1; 8 << 10];
    let refusal = (0..100).find_map(|_| log.append_commands(1, [payload.clone()]).err());
    assert!(matches!(refusal, Some(Error::Full { .. })), "{refusal:?}");
    drop(hold);

    let mut batch = Batch::new();
    batch.append([Entry::new(log.next_log_index(), 1, payload)]);
    assert!(matches!(log.try_write(&batch), Err(Error::WouldBlock)));
    fs.set_capacity(None);
    let answer = (0..10).find_map(|_| {
        log.serve_requests();
        match log.try_write(&batch) {
            Err(Error::WouldBlock) => None,
            answer => Some(answer),
        }
    });
    answer.expect("the write does not wait for the worker").unwrap();
}

/// The refused batch stays in the old segment, after its sealed length.
#[test]
fn a_repair_does_not_take_a_refused_entry_for_the_lost_one_with_its_id() {
    for case in 0..8 {
        let [has_groups, has_index, is_newest] = [1, 2, 4].map(|bit| case & bit != 0);
        let fs = if has_groups { store_with_one_group() } else { create().0 };
        let mut log = open(&fs);
        let failed = log.incarnation();
        log.save_term(1).unwrap();
        // Only the batches in the last page are copied after the failure.
        for _ in 0..20 {
            log.append_commands(1, ["kept".repeat(100)]).unwrap();
            log.sync().unwrap();
        }
        let index = log.next_log_index();
        let when = When::Kind(Call::Write, fs.count(Call::Write));
        fs.inject(Fault { when, effect: Effect::DoneButFail(EIO), lasting: false });
        let mut refused = Batch::new();
        refused.append([Entry::new(index, 1, "refused")]);
        refused.save_hard_state(HardState { commit: index, ..log.hard_state() });
        log.write(&refused).unwrap_err();
        log.append_commands(1, ["accepted"]).unwrap();
        let lost = segment_name(log.incarnation());
        if !is_newest {
            log.rotate_now().unwrap();
        }
        log.append_commands(1, ["later"]).unwrap();
        log.close().unwrap();
        if is_newest {
            fs.truncate_file(Dir::Root, &lost, 0);
        } else {
            fs.remove_file(Dir::Root, &lost);
        }
        if !has_index {
            fs.remove_file(Dir::Root, &index_name(failed));
        }
        let (plan, _) = repair(&fs, &RepairOptions::default()).unwrap();
        let log = open(&fs);
        assert_eq!(log.at(index).ok().map(|entry| entry.payload), None, "case {case}");
        assert_eq!(plan.to_accept().unwrap().first, log.next_log_index(), "case {case}");
    }
}
