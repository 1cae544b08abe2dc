//! Corruption is reported and stops only the affected groups.

use super::*;
use crate::{SnapshotMark, error::Reason, layout::index_name};

/// Opens the directory as a process kill would leave it.
fn reopen(fs: &SimFs) -> (Arc<SimFs>, Groups, RecoveryReport) {
    let fs = Arc::new(fs.kill_image());
    let (groups, report) = Groups::open_on(Arc::clone(&fs) as _, options()).expect("opens");
    (fs, groups, report)
}

/// Flips a bit in the first occurrence of these bytes in a segment.
fn flip(fs: &SimFs, segment: u64, text: &str) {
    let name = segment_name(segment);
    let bytes = fs.read_file(Dir::Root, &name).expect("is there");
    let at = bytes.windows(text.len()).position(|found| found == text.as_bytes());
    fs.flip_bit(Dir::Root, &name, at.expect("holds it") as u64, 0);
}

fn reason(refused: Result<Log>) -> Reason {
    match refused {
        Err(Error::Corrupt(damage)) => damage.reason,
        other => panic!("{other:?}"),
    }
}

/// Creates two groups. Both write to the first multi-group segment, and the second to two more.
fn early_and_late(groups: &Groups) -> (u64, [Log; 2]) {
    let [mut early, mut late] =
        <[Log; 2]>::try_from(groups.add_all([1, 2]).expect("adds")).unwrap();
    let segment = early.incarnation();
    early.append_commands(1, ["early"]).expect("appends");
    late.rotate_now().expect("rotates");
    late.append_commands(1, ["late"]).expect("appends");
    late.rotate_now().expect("rotates");
    late.append_commands(1, ["last"]).expect("appends");
    late.sync().expect("syncs");
    (segment, [early, late])
}

#[test]
fn getting_a_group_finds_its_faulty_entries() {
    let (fs, groups) = fresh();
    let mut log = groups.add(7).expect("adds");
    log.append_commands(1, ["one", "two", "three"]).expect("appends");
    log.save_commit(1).expect("saves");
    let segment = log.incarnation();
    log.rotate_now().expect("rotates");
    drop((log, groups));
    flip(&fs, segment, "three");
    let (_, groups, report) = reopen(&fs);
    assert!(report.is_clean(), "open does not read sealed files: {report}");
    let log = groups.get(7).expect("works");
    assert_eq!(log.lacks().iter().map(|lack| lack.id.index).collect::<Vec<_>>(), [3]);
    assert!(matches!(log.at(3), Err(Error::Faulty { .. })));
}

#[test]
fn one_batch_acknowledges_the_losses_of_all_groups() {
    let (fs, groups) = fresh();
    let mut logs = groups.add_all([1, 2, 3]).expect("adds");
    logs[0].append_commands(1, ["a"]).expect("appends");
    logs[1].append_commands(1, [vec![7; 2000]]).expect("appends");
    let segment = logs[0].incarnation();
    drop((logs, groups));
    // No marker proves the last batch durable.
    flip(&fs, segment, "\u{7}\u{7}\u{7}");
    let (fs, groups, report) = reopen(&fs);
    let told: Vec<_> = report.groups.iter().map(|group| (group.key, group.maybe_lost)).collect();
    assert_eq!(told.len(), 4, "all groups wrote recently: {report}");
    let mut log = groups.get(2).expect("works");
    assert!(log.maybe_lost().is_some());
    log.append_commands(1, ["again"]).expect("appends");
    groups.acknowledge_loss().expect("writes");
    assert_eq!((log.maybe_lost(), groups.own().expect("is there").maybe_lost()), (None, None));
    drop((log, groups));
    let (_, _, report) = reopen(&fs);
    assert!(report.is_clean(), "{report}");
}

#[test]
fn a_missing_snapshot_stops_its_group_as_long_as_it_is_missing() {
    let (fs, groups) = fresh();
    let mut logs = groups.add_all([1, 2]).expect("adds");
    logs[0].append_commands(1, ["a", "b"]).expect("appends");
    let id = logs[0].last_id().expect("there are some");
    let mark: SnapshotMark = logs[0].snapshots().begin(id, b"").expect("begins").commit().unwrap();
    logs[0].mark_snapshot(mark).expect("marks");
    logs[0].sync().expect("syncs");
    drop((logs, groups));
    let name = fs.names(Dir::Snapshots).remove(0);
    let bytes = fs.read_file(Dir::Snapshots, &name).expect("is there");
    fs.unlink(Dir::Snapshots, &name).expect("removes");
    let (fs, groups, _) = reopen(&fs);
    assert_eq!(reason(groups.get(1)), Reason::MissingSnapshot);
    groups.get(2).expect("works").rotate_now().expect("rotates");
    drop(groups);
    fs.write_file(Dir::Snapshots, &name, &bytes);
    let (_, groups, report) = reopen(&fs);
    assert!(report.is_clean(), "{report}");
    assert_eq!(groups.get(1).expect("works again").at(2).expect("is there").payload, "b");
}

#[test]
fn a_missing_segment_stops_the_groups_that_wrote_there() {
    let (fs, groups) = fresh();
    let (segment, logs) = early_and_late(&groups);
    drop((logs, groups));
    fs.unlink(Dir::Root, &segment_name(segment + 1)).expect("removes");
    let (fs, groups, report) = reopen(&fs);
    assert_eq!(reason(groups.get(2)), Reason::MissingSegment, "{report}");
    assert_eq!(groups.get(1).expect("works").at(1).expect("is there").payload, "early");
    drop(groups);
    let (_, groups, _) = reopen(&fs);
    assert_eq!(reason(groups.get(2)), Reason::MissingSegment);
    assert_eq!(groups.get(1).expect("works").at(1).expect("is there").payload, "early");
    groups.remove(2).expect("removes");
    assert_eq!(groups.add(2).expect("its key is free").last_id(), None);
}

#[test]
fn a_gap_in_a_sealed_segment_stops_the_groups_that_need_its_batches() {
    for trims in [false, true] {
        let (fs, groups) = fresh();
        let (segment, [early, mut late]) = early_and_late(&groups);
        if trims {
            late.trim_before(3).expect("trims");
        }
        late.sync().expect("syncs");
        drop((early, late, groups));
        let name = segment_name(segment + 1);
        let bytes = fs.read_file(Dir::Root, &name).expect("is there");
        let at = bytes.windows(4).position(|found| found == b"late").expect("holds it");
        // Damage the batch header, not the payload.
        fs.flip_bit(Dir::Root, &name, at as u64 - 20, 0);
        let _ = fs.unlink(Dir::Root, &index_name(segment + 1));
        let (fs, groups, report) = reopen(&fs);
        assert_eq!(groups.get(1).expect("works").at(1).expect("is there").payload, "early");
        if trims {
            assert!(report.harmless_damage == 1 && report.is_clean(), "{report}");
            assert_eq!(groups.get(2).expect("has trimmed past the gap").first_log_index(), 3);
        } else {
            assert_eq!(reason(groups.get(2)), Reason::BatchHead, "{report}");
            assert_eq!(fs.names(Dir::Quarantine), [name]);
            let info = groups.list().remove(1);
            assert!(info.damage.is_some_and(|damage| damage.group == Some(2)));
        }
    }
}
