//! What a repair drops, and how it reports and records that.

use super::*;
use crate::{
    Class, Groups,
    clients::{Client, losses::RECOVERY_SLOT},
    layout::segment_name,
};

pub(super) fn create(fs: &SimFs, key: Option<u64>) -> (Groups, Log) {
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    log.save_vote(1, 1).unwrap();
    (groups, log)
}

pub(super) fn open(fs: &SimFs, key: Option<u64>) -> Log {
    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
    key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap()
}

/// Returns the file and the offset of the next batch.
pub(super) fn position(log: &Log) -> (String, u64) {
    let stream = &log.wal().writer().stream;
    (segment_name(stream.active().id()), stream.offsets().end())
}

/// Appends ten entries in one batch. Returns its file, its offset and that of its last payload.
pub(super) fn append_ten(log: &mut Log) -> (String, u64, u64) {
    let (file, offset) = position(log);
    log.append_commands(1, [[7; 64].to_vec()].into_iter().cycle().take(10)).unwrap();
    log.sync().unwrap();
    (file, offset, position(log).1 - 32)
}

pub(super) fn repair(fs: &SimFs, request: RepairRequest<'_>) -> Applied {
    let planned = request.plan(fs).unwrap();
    let accept = planned.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
    request.apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &how).unwrap()
}

#[test]
fn a_lagging_replica_does_not_hide_the_loss_of_committed_entries() {
    for (batches, lost) in [(1, Some((11, 10))), (2, None)] {
        let replica = SimFs::new(2);
        let (_groups, mut log) = create(&replica, None);
        for _ in 0..batches {
            append_ten(&mut log);
        }
        let fs = SimFs::new(1);
        let (_groups, mut log) = create(&fs, None);
        append_ten(&mut log);
        let (file, offset, _) = append_ten(&mut log);
        log.save_commit(20).unwrap();
        log.sync().unwrap();
        log.marker_now().unwrap();
        let fs = fs.kill_image();
        fs.flip_bit(Dir::Root, &file, offset + 20, 3);
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        let loss = plan(&fs, &request).unwrap().loss;
        assert_eq!(loss.map(|loss| (loss.first, loss.committed)), lost);
    }
}

#[test]
fn damage_that_the_snapshot_covers_costs_no_later_entry() {
    for (key, is_header) in [(None, false), (None, true), (Some(7), false), (Some(7), true)] {
        let fs = SimFs::new(1);
        let (_groups, mut log) = create(&fs, key);
        append_ten(&mut log);
        let (file, header, payload) = append_ten(&mut log);
        append_ten(&mut log);
        log.save_commit(30).unwrap();
        let snapshot = log.snapshots().begin(log.id_at(25).unwrap(), b"").unwrap();
        log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
        log.trim_prefix(6).unwrap();
        log.rotate_now().unwrap();
        append_ten(&mut log);
        let fs = fs.kill_image();
        fs.flip_bit(Dir::Root, &file, if is_header { header + 20 } else { payload }, 3);
        let Applied { plan, report, .. } = repair(&fs, RepairOptions::default().for_group(key));
        assert_eq!((plan.loss, plan.to_accept().unwrap().range()), (None, "6..25".to_owned()));
        assert_ne!(report.outcome(), Outcome::Damaged, "{report}");
        let log = open(&fs, key);
        assert_eq!((log.first_log_index(), log.next_log_index()), (26, 41));
        assert_eq!((log.snapshot_mark().unwrap().id.index, log.hard_state().commit), (25, 30));
        assert!((26..41).all(|index| log.at(index).is_ok()));
    }
}

#[test]
fn the_id_that_openraft_had_committed_before_the_damage_confirms_its_entries() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_meta(Client::SLOT, Class::Ordered, &Client::Openraft.mark(false)).unwrap();
    let commit = |log: &mut Log, index: u64, term| {
        log.save_meta(2, Class::Ordered, &[index, term, 0].map(u64::to_le_bytes).concat()).unwrap();
    };
    append_ten(&mut log);
    commit(&mut log, 8, 1);
    let (file, offset) = position(&log);
    log.append_commands(2, ["lost"; 3]).unwrap();
    commit(&mut log, 12, 2);
    log.close().unwrap();
    fs.flip_bit(Dir::Root, &file, offset + 20, 3);
    let plan = repair(&fs, RepairOptions::default().for_group(None)).plan;
    assert!(plan.steps.contains(&Step::Rewind(9, 10, 0)), "{:?}", plan.steps);
    assert_eq!(open(&fs, None).last_log_index(), Some(10));
}

#[test]
fn a_snapshot_whose_mark_is_lost_wins_over_the_entries_that_it_has_replaced() {
    for later_count in [0, 3] {
        let fs = SimFs::new(1);
        let (_groups, mut log) = create(&fs, None);
        append_ten(&mut log);
        log.save_vote(2, 1).unwrap();
        let id = crate::EntryId::new(7, 2);
        let mark = log.snapshots().begin(id, b"").unwrap().commit().unwrap();
        let (file, offset) = position(&log);
        log.write(crate::Batch::new().reset(8, Some(id)).mark_snapshot(mark)).unwrap();
        log.sync().unwrap();
        log.append_commands(2, vec!["of a later leader"; later_count]).unwrap();
        log.save_vote(3, 1).unwrap();
        let fs = fs.kill_image();
        fs.zero(Dir::Root, &file, offset..offset + 40);
        repair(&fs, RepairOptions::default().for_group(None));
        let log = open(&fs, None);
        assert_eq!((log.prev_id(), log.next_log_index()), (Some(id), 8 + later_count as u64));
    }
}

#[test]
fn a_selected_group_with_a_corrupt_payload_is_cut_before_it() {
    let fs = SimFs::new(1);
    let (_groups, mut log) = create(&fs, Some(7));
    let (file, _, payload) = append_ten(&mut log);
    log.rotate_now().unwrap();
    append_ten(&mut log);
    let fs = fs.kill_image();
    fs.flip_bit(Dir::Root, &file, payload, 3);
    assert!(plan(&fs, &RepairOptions::default()).unwrap().is_empty());
    let plan = repair(&fs, RepairOptions::default().for_group(Some(7))).plan;
    assert_eq!(plan.loss.unwrap().range(), "10..20");
    assert_eq!(open(&fs, Some(7)).next_log_index(), 10);
}

#[test]
fn a_repair_that_may_lose_a_vote_records_that() {
    for key in [None, Some(7)] {
        let fs = SimFs::new(1);
        let (_groups, mut log) = create(&fs, key);
        log.save_meta(RECOVERY_SLOT, Class::Ordered, &[][..]).unwrap();
        log.rotate_now().unwrap();
        log.save_vote(2, 2).unwrap();
        let (newest, _) = position(&log);
        let fs = fs.kill_image();
        fs.remove_file(Dir::Root, &newest);
        assert!(repair(&fs, RepairOptions::default().for_group(key)).plan.vows_doubtful);
        assert_eq!(open(&fs, key).data_loss(), Some(crate::DataLoss::Vote));
    }
}

#[test]
fn the_copied_batches_of_another_group_do_not_clear_its_lost_vote() {
    let fs = SimFs::new(1);
    let (groups, mut log) = create(&fs, Some(7));
    let mut other = groups.add(8).unwrap();
    other.save_meta(RECOVERY_SLOT, Class::Ordered, &[][..]).unwrap();
    append_ten(&mut other);
    let (file, _, payload) = append_ten(&mut log);
    for term in 2..20 {
        log.save_vote(term, 1).unwrap();
    }
    let (_, end) = position(&log);
    other.save_vote(2, 2).unwrap();
    let fs = fs.kill_image();
    fs.flip_bit(Dir::Root, &file, payload, 3);
    fs.truncate_file(Dir::Root, &file, end + 9);
    let plan = repair(&fs, RepairOptions::default().for_group(Some(7))).plan;
    assert!(plan.steps.contains(&Step::RebuildGroup(7)), "{plan:?}");
    let other = open(&fs, Some(8));
    assert_eq!(other.data_loss(), Some(crate::DataLoss::Vote));
    assert_eq!(other.next_log_index(), 11);
}

#[test]
fn entries_that_are_lost_with_the_only_state_are_reported() {
    let fs = SimFs::new(1);
    let (_groups, mut log) = create(&fs, None);
    let (file, _, payload) = append_ten(&mut log);
    append_ten(&mut log);
    log.save_commit(20).unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    let fs = fs.kill_image();
    fs.zero(Dir::Root, &file, BATCHES_OFFSET..payload);
    let plan = repair(&fs, RepairOptions::default().for_group(None)).plan;
    assert_eq!((plan.after, plan.to_accept().unwrap().range()), (Some((11, 21)), "1..10".into()));
    assert!(plan.next_steps()[0].starts_with("rebuild the node"), "{plan:?}");
}

#[test]
fn a_group_that_lost_a_truncation_that_an_index_file_records_needs_no_repair() {
    let fs = SimFs::new(1);
    let (_groups, mut log) = create(&fs, Some(7));
    append_ten(&mut log);
    log.rotate_now().unwrap();
    let (file, truncation) = position(&log);
    log.trim_tail(3).unwrap();
    log.append_commands(1, ["kept"; 3]).unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    log.rotate_now().unwrap();
    log.trim_prefix(3).unwrap();
    log.sync().unwrap();
    log.reclaim().unwrap();
    let fs = fs.kill_image();
    fs.flip_bit(Dir::Root, &file, truncation + 20, 3);
    let Applied { plan, report, .. } = repair(&fs, RepairOptions::default().for_group(Some(7)));
    assert_eq!((plan.outcome, plan.after), (Outcome::Heals, Some((3, 6))));
    assert_ne!(report.outcome(), Outcome::Damaged, "{report}");
}

#[test]
fn the_only_copy_restarts_from_a_snapshot_whose_lost_mark_has_released_the_older_one() {
    for key in [None, Some(7)] {
        let fs = SimFs::new(1);
        let (_groups, mut log) = create(&fs, key);
        let mark = |log: &mut Log, index| {
            let snapshot = log.snapshots().begin(log.id_at(index).unwrap(), b"").unwrap();
            log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
        };
        append_ten(&mut log);
        log.save_commit(4).unwrap();
        mark(&mut log, 4);
        log.trim_prefix(5).unwrap();
        log.save_vote(2, 1).unwrap();
        log.sync().unwrap();
        let (file, offset) = position(&log);
        mark(&mut log, 10);
        log.append_commands(2, ["of a later leader"; 3]).unwrap();
        log.sync().unwrap();
        log.marker_now().unwrap();
        let fs = fs.kill_image();
        fs.remove_file(Dir::Snapshots, &fs.names(Dir::Snapshots)[0]);
        fs.flip_bit(Dir::Root, &file, offset + 20, 3);
        let loss = repair(&fs, RepairOptions::default().for_group(key)).plan.loss.unwrap();
        assert_eq!((loss.first, loss.last), (11, Some(13)));
        let log = open(&fs, key);
        assert_eq!((log.first_log_index(), log.next_log_index()), (5, 11));
        assert_eq!(log.snapshot_mark().unwrap().id.index, 10);
        assert_eq!(log.data_loss(), Some(crate::DataLoss::SyncedData));
    }
}

#[test]
fn a_log_without_terms_restarts_from_a_snapshot_whose_mark_is_cut_off() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, ["intact"; 10]).unwrap();
    let [_, (file, offset)] = [4, 8].map(|index| {
        let start = position(&log);
        let snapshot = log.snapshots().begin(log.id_at(index).unwrap(), b"").unwrap();
        log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
        log.trim_prefix(index + 1).unwrap();
        log.sync().unwrap();
        start
    });
    let fs = fs.kill_image();
    fs.remove_file(Dir::Snapshots, &fs.names(Dir::Snapshots)[0]);
    fs.truncate_file(Dir::Root, &file, offset + 21);
    let loss = repair(&fs, RepairOptions::default().for_group(None)).plan.loss.unwrap();
    assert_eq!((loss.first, open(&fs, None).snapshot_mark().unwrap().id.index), (9, 8));
}

pub(super) fn snapshot_at(log: &mut Log, index: u64) {
    let snapshot = log.snapshots().begin(log.id_at(index).unwrap(), b"").unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.sync().unwrap();
}

#[test]
fn a_log_without_terms_keeps_the_snapshot_whose_mark_is_destroyed() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, ["covered"; 9]).unwrap();
    let (file, offset) = position(&log);
    snapshot_at(&mut log, 9);
    log.append_commands(0, ["unconfirmed"; 3]).unwrap();
    log.close().unwrap();
    fs.flip_bit(Dir::Root, &file, offset + 21, 0);
    let loss = repair(&fs, RepairOptions::default().for_group(None)).plan.loss.unwrap();
    assert_eq!((loss.first, loss.last), (10, Some(12)));
    assert_eq!(open(&fs, None).snapshot_mark().unwrap().id.index, 9);
}

#[test]
fn a_shortened_log_restarts_from_the_snapshot_of_a_later_leader() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_vote(1, 1).unwrap();
    log.append_commands(1, ["old"; 12]).unwrap();
    snapshot_at(&mut log, 9);
    log.trim_prefix(10).unwrap();
    let (file, offset) = position(&log);
    log.save_vote(2, 2).unwrap();
    log.trim_tail(12).unwrap();
    log.append_commands(2, ["new"; 3]).unwrap();
    snapshot_at(&mut log, 12);
    let fs = fs.kill_image();
    fs.remove_file(Dir::Snapshots, &fs.names(Dir::Snapshots)[0]);
    fs.truncate_file(Dir::Root, &file, offset + 21);
    repair(&fs, RepairOptions::default().for_group(None));
    let log = open(&fs, None);
    let ids = [log.snapshot_mark().map(|mark| mark.id), log.last_id()];
    assert_eq!(ids, [Some(crate::EntryId::new(12, 2)); 2]);
    assert_eq!((log.hard_state().term, log.data_loss()), (2, Some(crate::DataLoss::Vote)));
}

/// After an open, only the recorded loss shows that the newest segment was cut.
#[test]
fn an_open_of_a_shortened_store_does_not_cost_its_snapshot() {
    for (key, term) in [(None, 0), (None, 1), (Some(7), 0), (Some(7), 1)] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        groups.add(8).unwrap();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        log.append_commands(term, ["old"; 12]).unwrap();
        snapshot_at(&mut log, 4);
        log.trim_prefix(5).unwrap();
        log.sync().unwrap();
        let (file, offset) = position(&log);
        log.trim_tail(8).unwrap();
        log.append_commands(2 * term, ["new"; 5]).unwrap();
        snapshot_at(&mut log, 10);
        let fs = fs.kill_image();
        fs.remove_file(Dir::Snapshots, &fs.names(Dir::Snapshots)[0]);
        fs.truncate_file(Dir::Root, &file, offset + 21);
        Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0.close().unwrap();

        repair(&fs, RepairOptions::default().for_group(key));
        let log = open(&fs, key);
        let ids = [log.snapshot_mark().map(|mark| mark.id), log.last_id()];
        assert_eq!(ids, [Some(crate::EntryId::new(10, 2 * term)); 2], "{key:?}");
        assert_eq!(log.data_loss(), Some(crate::DataLoss::Vote));
    }
}

/// The node has received a later leader's snapshot, and has stopped before installing it.
#[test]
fn without_terms_only_committed_entries_stay_after_a_snapshot_that_a_repair_marks() {
    for (key, commit, next) in [(None, 2, 6), (None, 7, 8), (Some(7), 2, 6), (Some(7), 7, 8)] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        log.append_commands(0, ["applied"; 2]).unwrap();
        log.trim_prefix(3).unwrap();
        log.sync().unwrap();
        let (file, offset) = position(&log);
        log.save_meta(1, Class::Ordered, &b"destroyed"[..]).unwrap();
        log.sync().unwrap();
        log.append_commands(0, ["of any leader"; 5]).unwrap();
        log.save_commit(commit).unwrap();
        log.sync().unwrap();
        log.snapshots().begin(log.id_at(5).unwrap(), b"").unwrap().commit().unwrap();
        log.marker_now().unwrap();
        let fs = fs.kill_image();
        fs.flip_bit(Dir::Root, &file, offset + 21, 0);

        let loss = repair(&fs, RepairOptions::default().for_group(key)).plan.loss;
        let log = open(&fs, key);
        assert_eq!((log.snapshot_mark().unwrap().id.index, log.next_log_index()), (5, next));
        assert_eq!(loss.map(|loss| (loss.first, loss.last)), (next == 6).then_some((6, Some(7))));
    }
}

/// hardlog-raft-engine empties the slot when it releases a companion, and a region may get its key.
#[test]
fn only_a_companion_in_use_gets_empty_payloads_for_lost_entries() {
    let modes = [
        options(),
        #[cfg(feature = "encryption")]
        options().keys([crate::MasterKey::new([7; 32])]),
    ];
    for options in modes {
        for (owner, last) in [(&[9; 8][..], 30), (&[], 10)] {
            let fs = SimFs::new(1);
            let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
            let mut log = groups.add(7).unwrap();
            log.save_meta(crate::clients::COMPANION_OWNER_SLOT, Class::Ordered, owner).unwrap();
            let append = |log: &mut Log| log.append_commands(0, ["value"; 10]).unwrap();
            append(&mut log);
            log.sync().unwrap();
            let (file, offset) = position(&log);
            append(&mut log);
            log.sync().unwrap();
            append(&mut log);
            log.sync().unwrap();
            log.marker_now().unwrap();
            let fs = fs.kill_image();
            fs.flip_bit(Dir::Root, &file, offset + 20, 3);
            let request = RepairOptions::default().for_group(Some(7));
            repair(&fs, request.with_keys(options.master_keys()));
            let (groups, _) = Groups::open_on(Arc::new(fs), options.clone()).unwrap();
            assert_eq!(groups.get(7).unwrap().last_log_index(), Some(last), "{owner:?}");
        }
    }
}
