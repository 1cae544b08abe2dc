//! Corruption is reported and stops only the affected groups.

use super::*;
use crate::{SnapshotMark, error::Reason, layout::index_name};

/// Opens the directory as a process kill would leave it.
fn reopen(fs: &SimFs) -> (Arc<SimFs>, Groups, RecoveryReport) {
    let fs = Arc::new(fs.kill_image());
    let (groups, report) = Groups::open_on(Arc::clone(&fs) as _, options()).unwrap();
    (fs, groups, report)
}

/// Flips a bit in the first occurrence of these bytes in a segment.
fn flip(fs: &SimFs, segment: u64, text: &str) {
    let name = segment_name(segment);
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = bytes.windows(text.len()).position(|found| found == text.as_bytes());
    fs.flip_bit(Dir::Root, &name, at.unwrap() as u64, 0);
}

fn reason(refused: Result<Log>) -> Reason {
    match refused {
        Err(Error::Corrupt(damage)) => damage.reason,
        other => panic!("{other:?}"),
    }
}

/// Creates two groups. Both write to the first multi-group segment, and the second to two more.
fn early_and_late(groups: &Groups) -> (u64, [Log; 2]) {
    let [mut early, mut late] = <[Log; 2]>::try_from(groups.add_all([1, 2]).unwrap()).unwrap();
    let segment = early.incarnation();
    early.append_commands(1, ["early"]).unwrap();
    late.rotate_now().unwrap();
    late.append_commands(1, ["late"]).unwrap();
    late.rotate_now().unwrap();
    late.append_commands(1, ["last"]).unwrap();
    late.sync().unwrap();
    (segment, [early, late])
}

#[test]
fn getting_a_group_finds_its_faulty_entries() {
    let (fs, groups) = create();
    let mut log = groups.add(7).unwrap();
    log.append_commands(1, ["one", "two", "three"]).unwrap();
    log.save_commit(1).unwrap();
    let segment = log.incarnation();
    log.rotate_now().unwrap();
    drop((log, groups));
    flip(&fs, segment, "three");
    let (_, groups, report) = reopen(&fs);
    assert!(report.is_clean(), "open does not read sealed files: {report}");
    let log = groups.get(7).unwrap();
    assert_eq!(log.faulty_entries().iter().map(|fault| fault.id.index).collect::<Vec<_>>(), [3]);
    assert!(matches!(log.at(3), Err(Error::Faulty { .. })));
}

#[test]
fn one_batch_acknowledges_the_losses_of_all_groups() {
    let (fs, groups) = create();
    let mut logs = groups.add_all([1, 2, 3]).unwrap();
    logs[0].append_commands(1, ["a"]).unwrap();
    logs[1].append_commands(1, [vec![7; 2000]]).unwrap();
    let segment = logs[0].incarnation();
    drop((logs, groups));
    // No marker proves the last batch durable, and two wrong bits look like a torn write.
    flip(&fs, segment, "\u{7}\u{7}\u{7}");
    flip(&fs, segment, "\u{7}\u{7}\u{7}");
    let (fs, groups, report) = reopen(&fs);
    let flagged: Vec<_> = report.groups.iter().map(|group| (group.key, group.maybe_lost)).collect();
    assert_eq!(flagged.len(), 4, "all groups wrote recently: {report}");
    let mut log = groups.get(2).unwrap();
    assert!(log.maybe_lost().is_some());
    log.append_commands(1, ["again"]).unwrap();
    groups.acknowledge_loss().unwrap();
    assert_eq!((log.maybe_lost(), groups.default_log().unwrap().maybe_lost()), (None, None));
    drop((log, groups));
    let (_, _, report) = reopen(&fs);
    assert!(report.is_clean(), "{report}");
}

#[test]
fn a_missing_snapshot_stops_its_group_as_long_as_it_is_missing() {
    let (fs, groups) = create();
    let mut logs = groups.add_all([1, 2]).unwrap();
    logs[0].append_commands(1, ["a", "b"]).unwrap();
    let id = logs[0].last_id().unwrap();
    let mark: SnapshotMark = logs[0].snapshots().begin(id, b"").unwrap().commit().unwrap();
    logs[0].mark_snapshot(mark).unwrap();
    logs[0].sync().unwrap();
    drop((logs, groups));
    let name = fs.names(Dir::Snapshots).remove(0);
    let bytes = fs.read_file(Dir::Snapshots, &name).unwrap();
    fs.unlink(Dir::Snapshots, &name).unwrap();
    let (fs, groups, _) = reopen(&fs);
    assert_eq!(reason(groups.get(1)), Reason::MissingSnapshot);
    groups.get(2).unwrap().rotate_now().unwrap();
    drop(groups);
    fs.write_file(Dir::Snapshots, &name, &bytes);
    let (_, groups, report) = reopen(&fs);
    assert!(report.is_clean(), "{report}");
    assert_eq!(groups.get(1).unwrap().at(2).unwrap().payload, "b");
}

#[test]
fn a_missing_segment_stops_the_groups_that_wrote_there() {
    let (fs, groups) = create();
    let (segment, logs) = early_and_late(&groups);
    drop((logs, groups));
    fs.unlink(Dir::Root, &segment_name(segment + 1)).unwrap();
    let (fs, groups, report) = reopen(&fs);
    assert_eq!(reason(groups.get(2)), Reason::MissingSegment, "{report}");
    assert_eq!(groups.get(1).unwrap().at(1).unwrap().payload, "early");
    drop(groups);
    let (_, groups, _) = reopen(&fs);
    assert_eq!(reason(groups.get(2)), Reason::MissingSegment);
    assert_eq!(groups.get(1).unwrap().at(1).unwrap().payload, "early");
    groups.remove(2).unwrap();
    assert_eq!(groups.add(2).expect("its key is free").last_id(), None);
}

#[test]
fn a_gap_in_a_sealed_segment_stops_the_groups_that_need_its_batches() {
    for trims in [false, true] {
        let (fs, groups) = create();
        let (segment, [early, mut late]) = early_and_late(&groups);
        if trims {
            late.trim_prefix(3).unwrap();
        }
        late.sync().unwrap();
        drop((early, late, groups));
        let name = segment_name(segment + 1);
        let bytes = fs.read_file(Dir::Root, &name).unwrap();
        let at = bytes.windows(4).position(|found| found == b"late").unwrap();
        // Damage the batch header, not the payload.
        fs.flip_bit(Dir::Root, &name, at as u64 - 20, 0);
        let _ = fs.unlink(Dir::Root, &index_name(segment + 1));
        let (fs, groups, report) = reopen(&fs);
        assert_eq!(groups.get(1).unwrap().at(1).unwrap().payload, "early");
        if trims {
            assert!(report.harmless_damage == 1 && report.is_clean(), "{report}");
            assert_eq!(groups.get(2).expect("has trimmed past the gap").first_log_index(), 3);
        } else {
            assert_eq!(reason(groups.get(2)), Reason::BatchHead, "{report}");
            let mut damaged = fs.names(Dir::Quarantine);
            damaged.retain(|name| !name.contains(".at-"));
            assert_eq!(damaged, [name]);
            let info = groups.list().remove(1);
            assert!(info.damage.is_some_and(|damage| damage.group == Some(2)));
        }
    }
}

/// Writes 1..=12 to one segment, and replaces 5..=12 with 5..=9 in the next. Returns the first.
fn truncate_in_second_segment(log: &mut Log) -> u64 {
    let first = log.incarnation();
    log.append_commands(1, ["old"; 6]).unwrap();
    log.append_commands(2, ["old"; 6]).unwrap();
    log.rotate_now().unwrap();
    log.trim_tail(5).unwrap();
    log.append_commands(3, ["new"; 5]).unwrap();
    log.rotate_now().unwrap();
    log.append_commands(3, ["new"; 5]).unwrap();
    first
}

#[test]
fn rewritten_entries_keep_their_terms_if_an_earlier_truncation_is_lost() {
    let (fs, groups) = create();
    let mut log = groups.add(1).unwrap();
    let first = truncate_in_second_segment(&mut log);
    log.rotate_now().unwrap();
    for segment in [first, first + 1] {
        while groups.engine.wal().reclaimer().rewrite_readable(segment).unwrap() > 0 {}
    }
    log.sync().unwrap();
    let ids = |log: &Log| (1..15).map(|index| log.id_at(index).unwrap().term).collect::<Vec<_>>();
    let expected = ids(&log);
    drop((log, groups));
    fs.unlink(Dir::Root, &segment_name(first + 1)).unwrap();
    let (_, groups, report) = reopen(&fs);
    match groups.get(1) {
        Ok(log) => assert_eq!(ids(&log), expected, "{report}"),
        refused => assert_eq!(reason(refused), Reason::MissingSegment),
    }
}

#[test]
fn a_group_that_trimmed_past_a_lost_truncation_is_not_corrupt() {
    for is_sealed in [true, false] {
        let (fs, groups) = create();
        let (mut log, mut other) = (groups.add(1).unwrap(), groups.add(2).unwrap());
        other.append_commands(1, ["retains the segments"]).unwrap();
        let first = truncate_in_second_segment(&mut log);
        log.trim_prefix(10).unwrap();
        if is_sealed {
            log.rotate_now().unwrap();
        }
        log.sync().unwrap();
        drop((log, other, groups));
        fs.unlink(Dir::Root, &segment_name(first + 1)).unwrap();
        let (_, groups, report) = reopen(&fs);
        assert!(groups.get(1).is_ok(), "is_sealed={is_sealed}: {report}");
    }
}

fn append_tagged(log: &mut Log, tag: u64, count: u64) {
    let next = log.next_log_index();
    // Two of these entries fill a rewrite batch.
    let entry = |index| Entry::with_id(crate::EntryId { index, term: 1, tag }, vec![7; 2000]);
    log.write(crate::Batch::new().append((next..next + count).map(entry))).unwrap();
}

fn tags(log: &Log) -> Vec<u64> {
    (1..log.next_log_index()).map(|index| log.id_at(index).unwrap().tag).collect()
}

/// Writes three segments with the tags 0, then 7 and 0, then 0. Returns the first.
fn write_alternating_tags(log: &mut Log) -> u64 {
    let first = log.incarnation();
    append_tagged(log, 0, 4);
    log.rotate_now().unwrap();
    append_tagged(log, 7, 2);
    append_tagged(log, 0, 3);
    log.rotate_now().unwrap();
    append_tagged(log, 0, 5);
    first
}

#[test]
fn entries_that_were_rewritten_twice_keep_their_tags() {
    let (fs, groups) = create();
    let mut log = groups.add(1).unwrap();
    let first = write_alternating_tags(&mut log);
    let expected = tags(&log);
    let rewrite =
        |segment| while groups.engine.wal().reclaimer().rewrite_readable(segment).unwrap() > 0 {};
    // Rewrite the oldest segment each time, as reclamation does.
    rewrite(first);
    log.rotate_now().unwrap();
    rewrite(first + 1);
    log.rotate_now().unwrap();
    for (segment, batches) in [(first + 2, 2), (first + 2, 3), (first + 3, 1), (first + 3, 2)] {
        for _ in 0..batches {
            assert!(groups.engine.wal().reclaimer().rewrite_readable(segment).unwrap() > 0);
        }
        log.rotate_now().unwrap();
    }
    log.sync().unwrap();
    log.reclaim().unwrap();
    assert_eq!(tags(&log), expected);
    drop((log, groups));
    let (_, groups, report) = reopen(&fs);
    assert!(report.is_clean(), "{report}");
    assert_eq!(tags(&groups.get(1).unwrap()), expected);
}
