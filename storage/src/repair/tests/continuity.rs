//! Sound pairs of a snapshot and a log that the tools once took for damage, and the reverse.

use super::{
    losses::{append_ten, create, open, position, repair},
    *,
};
use crate::{
    Batch, Class, DataLoss, Entry, Groups,
    inspect::{self, Advice, Code, Severity, VerifyOptions, VerifyReport},
    layout::snapshot_name,
};

fn verify(fs: &SimFs) -> VerifyReport {
    inspect::verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap()
}

fn snapshot(log: &Log, index: Index, term: u64) -> crate::SnapshotMark {
    log.snapshots().begin(EntryId::new(index, term), b"").unwrap().commit().unwrap()
}

fn flip_payload(fs: &SimFs, payload: &str) {
    let bytes = fs.read_file(Dir::Root, FILE).unwrap();
    let at = bytes.windows(payload.len()).position(|it| it == payload.as_bytes()).unwrap();
    fs.flip_bit(Dir::Root, FILE, at as u64, 0);
}

/// A log with tagged entries up to 20, and an untagged snapshot of entry 10. Either it has installed
/// that, or it has also taken a snapshot of entry 5 and trimmed up to there.
fn tagged(is_installed: bool) -> SimFs {
    let fs = SimFs::new(1 + u64::from(is_installed));
    let (groups, mut log) = create(&fs, None);
    let entry = |index| Entry::with_id(EntryId { index, term: 1, tag: 7 }, format!("<{index}>"));
    let mark = snapshot(&log, 10, 1);
    if is_installed {
        log.reset(11, Some(mark.id)).unwrap();
    } else {
        log.append(&(1..=10).map(entry).collect::<Vec<_>>()).unwrap();
        log.write(Batch::new().mark_snapshot(snapshot(&log, 5, 1)).trim_prefix(6)).unwrap();
    }
    log.mark_snapshot(mark).unwrap();
    log.save_commit(10).unwrap();
    log.append(&(11..=20).map(entry).collect::<Vec<_>>()).unwrap();
    drop(log);
    groups.close().unwrap();
    fs
}

#[test]
fn a_snapshot_without_the_tag_of_its_entry_costs_no_later_entry() {
    let fs = tagged(false);
    flip_payload(&fs, "<8>");
    let plan = repair(&fs, RepairOptions::default().for_group(None)).plan;
    assert_eq!((plan.after, plan.loss, plan.replaced_from), (Some((11, 21)), None, None));
}

#[test]
fn an_installed_snapshot_without_a_tag_agrees_with_the_entry_of_a_replica() {
    let [taken, installed] = [false, true].map(tagged);
    assert!(
        crate::internal::diff(&[&taken, &installed], None, &[]).unwrap().differences.is_empty()
    );
    for (fs, replica) in [(taken.kill_image(), &installed), (installed.kill_image(), &taken)] {
        flip_payload(&fs, "<15>");
        let request = RepairOptions { replica: Some(replica), ..RepairOptions::default() };
        let plan = repair(&fs, request.for_group(None)).plan;
        assert!(plan.steps.contains(&Step::Fetch(15, 15)) && plan.to_accept().is_none());
    }
}

#[test]
fn an_older_snapshot_without_a_tag_replaces_a_lost_or_misnamed_one() {
    for is_deleted in [true, false] {
        let fs = tagged(false);
        let older = fs.read_file(Dir::Snapshots, &snapshot_name(5, 1)).unwrap();
        match is_deleted {
            true => fs.remove_file(Dir::Snapshots, &snapshot_name(10, 1)),
            false => fs.write_file(Dir::Snapshots, &snapshot_name(10, 1), &older),
        }
        assert_eq!(verify(&fs).outcome(), Outcome::Damaged);
        assert_eq!(repair(&fs, RepairOptions::default().for_group(None)).plan.to_accept(), None);
        assert_eq!(open(&fs, None).snapshot_mark().unwrap().id.index, 5);
    }
}

/// Node 0 and node 7 have both led in term 1, and the replica has trimmed node 0's entry 2.
#[test]
fn under_openraft_tag_0_is_another_leader() {
    use crate::clients::Client;
    let [fs, replica] = [7, 0].map(|tag| {
        let fs = SimFs::new(tag);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
        log.save_meta(Client::SLOT, Class::Ordered, &Client::Openraft.mark(false)).unwrap();
        let entry = |index| Entry::with_id(EntryId { index, term: 1, tag }, format!("<{index}>"));
        log.append(&[1, 2].map(entry)).unwrap();
        log.trim_prefix(if tag == 0 { 3 } else { 1 }).unwrap();
        log.close().unwrap();
        fs
    });
    assert_eq!(crate::internal::diff(&[&fs, &replica], None, &[]).unwrap().differences.len(), 1);
    flip_payload(&fs, "<1>");
    let planned = plan(&fs, &RepairOptions { replica: Some(&replica), ..RepairOptions::default() });
    assert!(matches!(planned, Err(RepairError::Refused(Refusal::ReplicaConflicts { .. }))));
}

/// The node has marked a later leader's snapshot, and has stopped before it reset its log.
#[test]
fn entries_that_contradict_the_snapshot_are_dropped_only_with_consent() {
    let (fs, mut log) = committed_up_to_4(1, 2);
    log.append_commands(1, ["<corrupt>", "b", "c", "d"]).unwrap();
    log.mark_snapshot(snapshot(&log, 6, 2)).unwrap();
    log.close().unwrap();
    flip_payload(&fs, "<corrupt>");
    let plan = repair(&fs, RepairOptions::default().for_group(None)).plan;
    assert_eq!(plan.loss.map(|loss| loss.range()).as_deref(), Some("7..8"));
}

#[test]
fn a_log_that_is_trimmed_past_its_snapshot_is_sound_and_a_repair_records_no_loss() {
    for key in [None, Some(7)] {
        let [fs, replica] = [1, 2].map(|seed| {
            let fs = SimFs::new(seed);
            let (groups, mut log) = create(&fs, key);
            log.append_commands(1, (1..=9).map(|index| format!("<{index}>"))).unwrap();
            log.write(Batch::new().mark_snapshot(snapshot(&log, 2, 1)).trim_prefix(6)).unwrap();
            log.save_commit(9).unwrap();
            drop(log);
            groups.close().unwrap();
            fs
        });
        let report = verify(&fs);
        let found: Vec<_> = report.findings.iter().map(|it| (it.code, it.severity)).collect();
        assert_eq!(found, [(Code::W504, Severity::Note)]);
        assert!(RepairOptions::default().for_group(key).plan(&fs).unwrap().is_empty());
        let newest = fs.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".wal")).unwrap();
        let bytes = fs.read_file(Dir::Root, &newest).unwrap();
        let at = bytes.windows(3).position(|it| it == b"<8>").unwrap();
        fs.flip_bit(Dir::Root, &newest, at as u64, 0);
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        repair(&fs, request.for_group(key));
        let log = open(&fs, key);
        assert_eq!((log.next_log_index(), log.data_loss()), (10, None));
    }
}

/// The log could not be replayed from that snapshot anyway, yet the repair asked for a replica.
#[test]
fn a_lost_snapshot_needs_no_replica_if_the_log_is_trimmed_past_it() {
    for (key, first) in [(None, 4), (Some(7), 4), (None, 3), (Some(7), 3)] {
        let fs = SimFs::new(1);
        let (groups, mut log) = create(&fs, key);
        append_ten(&mut log);
        log.write(Batch::new().mark_snapshot(snapshot(&log, 2, 1)).trim_prefix(first)).unwrap();
        drop(log);
        groups.close().unwrap();
        fs.remove_file(Dir::Snapshots, &fs.names(Dir::Snapshots)[0]);
        let request = RepairOptions::default().for_group(key);
        let is_needed = first == 3;
        assert_eq!(request.plan(&fs).unwrap().hopeless.is_some(), is_needed, "{key:?}");
        if !is_needed {
            assert_eq!(repair(&fs, request).plan.to_accept(), None);
            let log = open(&fs, key);
            assert_eq!((log.snapshot_mark(), log.data_loss()), (None, None));
            assert_eq!((log.first_log_index(), log.next_log_index()), (4, 11));
        }
    }
}

#[test]
fn no_entries_can_rebuild_a_lost_snapshot_of_initial_data() {
    let fs = SimFs::new(1);
    let (groups, mut log) = create(&fs, None);
    let seed = snapshot(&log, 0, 0);
    log.write(Batch::new().reset(1, Some(seed.id)).mark_snapshot(seed)).unwrap();
    append_ten(&mut log);
    drop(log);
    groups.close().unwrap();
    let replica = fs.kill_image();
    fs.remove_file(Dir::Snapshots, &snapshot_name(0, 0));
    assert!(plan(&fs, &RepairOptions::default()).unwrap().is_data_gone());
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    repair(&fs, request.for_group(None));
    open(&fs, None).snapshots().verify(seed.id).unwrap();
}

#[test]
fn an_empty_log_keeps_its_snapshot_if_its_only_state_is_lost() {
    for key in [None, Some(7)] {
        let fs = SimFs::new(1);
        let (groups, mut log) = create(&fs, key);
        append_ten(&mut log);
        log.write(Batch::new().mark_snapshot(snapshot(&log, 10, 1)).trim_prefix(11)).unwrap();
        log.rotate_now().unwrap();
        let (newest, _) = position(&log);
        drop(log);
        groups.close().unwrap();
        let older = fs.names(Dir::Root).into_iter().filter(|name| *name < newest);
        older.for_each(|name| fs.remove_file(Dir::Root, &name));
        fs.flip_bit(Dir::Root, &newest, BATCHES_OFFSET + 20, 3);
        repair(&fs, RepairOptions::default().for_group(key));
        let log = open(&fs, key);
        assert_eq!(log.snapshot_mark().map(|mark| mark.id.index), Some(10), "{key:?}");
    }
}

/// Returns a store with group 7, whose truncation has undone the addition of a group with a snapshot.
fn truncated_store() -> SimFs {
    let fs = SimFs::new(1);
    let (groups, mut log) = create(&fs, Some(7));
    let (file, cut, _) = append_ten(&mut log);
    let mut added = groups.add(8).unwrap();
    append_ten(&mut added);
    added.mark_snapshot(snapshot(&added, 10, 1)).unwrap();
    drop((log, added));
    groups.close().unwrap();
    fs.truncate_file(Dir::Root, &file, cut + 21);
    fs
}

#[test]
fn the_snapshot_of_a_group_that_a_truncation_has_undone_is_quarantined() {
    for is_repaired in [false, true] {
        let fs = truncated_store();
        let name = fs.names(Dir::Snapshots).remove(0);
        assert!(verify(&fs).findings.iter().all(|it| !it.detail.contains("will be deleted")));
        if is_repaired {
            repair(&fs, RepairOptions::default().for_group(Some(7)));
        }
        (0..2).for_each(|_| drop(open(&fs, Some(7))));
        assert!(fs.names(Dir::Quarantine).contains(&name), "{is_repaired}");
    }
}

#[test]
fn the_lost_vote_of_an_unused_default_log_fails_no_backup() {
    let fs = truncated_store();
    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
    groups.get(7).unwrap().acknowledge_loss().unwrap();
    groups.get(7).unwrap().save_vote(2, 1).unwrap();
    groups.close().unwrap();
    let report = verify(&fs);
    assert_eq!(report.groups[0].log.data_loss(), Some(DataLoss::Vote));
    assert_eq!((report.advice(), report.data_loss()), (Advice::Start, None));
    assert_eq!(report.outcome_as_copy(), report.outcome());
}
