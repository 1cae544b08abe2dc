//! Which damage may hide a vote and how the repaired log records it; truncation below a snapshot.

mod backups;
mod continuity;
mod deposed;
mod dropped;
mod equal_crcs;
mod fallback;
mod joins;
mod losses;
mod many_groups;
mod marked_groups;
mod passes;
mod promises;
mod replaced_runs;
mod replicas;
mod resets;
mod space;
mod termless;
mod truncations;

use std::sync::Arc;

use super::*;
use crate::{
    Log, Options,
    fs::{Dir, sim::SimFs},
    segment::header::BATCHES_OFFSET,
};

const FILE: &str = "00000000000000000001.wal";

fn options() -> Options {
    Options::new().segment_size(256 << 10).background(false)
}

/// Which record to corrupt.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Target {
    Vote,
    Marker,
    Both,
}

/// Writes a vote between two entries, followed by whatever `then` writes. Then corrupts the vote,
/// its marker, or both.
fn corrupted(target: Target, is_raft: bool, then: fn(&mut Log)) -> SimFs {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    if is_raft {
        log.save_as_raft_node(b"members");
    }
    log.append_commands(1, ["before"]).unwrap();
    log.save_vote(2, 1).unwrap();
    let end = |log: &Log| log.wal().writer().stream.offsets().end();
    let vote = end(&log);
    log.save_vote(3, 7).unwrap();
    let marker = (end(&log) - 1) / 4096 * 4096;
    log.append_commands(3, ["behind"]).unwrap();
    log.sync().unwrap();
    then(&mut log);
    // This batch records that everything before it was durable.
    log.append_commands(3, ["last"]).unwrap();
    log.sync().unwrap();
    let fs = fs.kill_image();
    for (which, offset) in [(Target::Vote, vote), (Target::Marker, marker)] {
        if target == which || target == Target::Both {
            fs.flip_bit(Dir::Root, FILE, offset + 20, 3);
        }
    }
    fs
}

/// Repairs the log, accepting any loss. Returns whether it then records a lost vote.
fn repaired(fs: &SimFs) -> bool {
    let shared: Arc<dyn Fs> = Arc::new(fs.clone());
    let planned = plan(fs, &RepairOptions::default()).unwrap();
    let accept = planned.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
    apply(&shared, &RepairOptions::default(), &how).unwrap();
    let (log, _) = Log::open_on(shared, options()).unwrap();
    assert_eq!(planned.vows_doubtful, log.data_loss() == Some(crate::DataLoss::Vote));
    planned.vows_doubtful
}

#[test]
fn a_vote_is_in_doubt_only_if_every_copy_of_it_is_lost() {
    let nothing = |_: &mut Log| {};
    let commit = |log: &mut Log| assert!(log.save_commit(1).is_ok());
    let marker = |log: &mut Log| assert!(log.marker_now().unwrap());
    for (target, then, wanted) in [
        (Target::Vote, nothing as fn(&mut Log), false),
        (Target::Marker, nothing, false),
        (Target::Both, nothing, true),
        // A later hard state repeats the vote, but not the `Class::Promise` slots.
        (Target::Both, commit, true),
        (Target::Both, marker, false),
    ] {
        assert_eq!(repaired(&corrupted(target, true, then)), wanted, "{target:?}");
    }
    assert!(repaired(&corrupted(Target::Both, false, nothing)));
}

/// Entries `first..=30` with snapshots of 10 and 20. With `many`, another group has a snapshot
/// of 8.
fn with_snapshots(first: Index, many: bool) -> Arc<dyn Fs> {
    let fs: Arc<dyn Fs> = Arc::new(SimFs::new(1));
    let groups = crate::Groups::create_on(Arc::clone(&fs), options().snapshots_kept(2)).unwrap();
    let fill = |mut log: Log, snapshots: &[Index], first| {
        log.append_commands(1, ["x"; 30]).unwrap();
        for &index in snapshots {
            let snapshot = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap();
            log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
        }
        if first > 1 {
            log.trim_prefix(first).unwrap();
        }
    };
    if many {
        fill(groups.add(7).unwrap(), &[8], 1);
    }
    fill(groups.default_log().unwrap(), &[10, 20], first);
    groups.close().unwrap();
    fs
}

#[test]
fn truncating_below_the_snapshot_marks_an_older_one_and_quarantines_the_newer() {
    let cases = [(5, 20, Some(20)), (5, 19, Some(10)), (11, 10, Some(10)), (1, 9, None)];
    for many in [false, true] {
        for (first, last, marked) in cases {
            let fs = with_snapshots(first, many);
            let accept = Some(last + 1..=30);
            let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
            let done = apply(
                &fs,
                &RepairOptions { keep_to: Some(last), ..RepairOptions::default() },
                &how,
            )
            .unwrap();
            assert_eq!(done.report.outcome(), Outcome::Clean, "{}", done.report);
            let kept = fs.list(Dir::Quarantine).unwrap();
            assert_eq!(kept.iter().any(|file| file.name.ends_with(".snap")), last < 20);
            let (log, _) = Log::open_on(fs, options()).unwrap();
            assert_eq!(log.next_log_index(), last + 1);
            assert_eq!(log.snapshot_mark().map(|mark| mark.id.index), marked);
            assert_eq!(log.snapshots().list().unwrap().last().map(|file| file.id.index), marked);
        }
    }
}

#[test]
fn a_plan_that_trims_and_truncates_needs_consent_for_both_ends() {
    let fs = with_snapshots(1, false);
    let repair_options =
        RepairOptions { keep_from: Some(6), keep_to: Some(25), ..RepairOptions::default() };
    let how = |accept| ApplyOptions { accept: Some(accept), ..ApplyOptions::default() };
    let refused = apply(&fs, &repair_options, &how(26..=30));
    assert!(matches!(refused, Err(RepairError::Refused(Refusal::OtherLoss { .. }))), "{refused:?}");
    let plan = apply(&fs, &repair_options, &how(1..=30)).unwrap().plan;
    assert_eq!(plan.after, Some((6, 26)));
    assert_eq!(plan.to_accept().unwrap().complete, 10);
}

#[test]
fn truncating_below_every_usable_snapshot_names_the_earliest_reachable_index() {
    for many in [false, true] {
        for (first, last, earliest) in [(5, 9, 10), (5, 2, 10), (12, 19, 20), (21, 15, 20)] {
            let repair_options = RepairOptions { keep_to: Some(last), ..RepairOptions::default() };
            let error =
                plan(&*with_snapshots(first, many), &repair_options).unwrap_err().to_string();
            assert!(error.contains(&format!("earliest reachable index is {earliest};")), "{error}");
        }
    }
}

/// Two leaders of one term differ in the tag of their entries, as they do with openraft.
#[test]
fn a_repair_without_a_state_ignores_an_unmarked_snapshot_with_another_tag() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options().first_index(4)).unwrap();
    log.append_commands(1, ["kept"; 3]).unwrap();
    let other_leader = EntryId { tag: 2, ..log.id_at(5).unwrap() };
    let _unmarked = log.snapshots().begin(other_leader, b"").unwrap().commit().unwrap();
    log.close().unwrap();
    fs.flip_bit(Dir::Root, FILE, BATCHES_OFFSET + 20, 3);
    repaired(&fs);
    let (log, _) = Log::open_on(Arc::new(fs), options()).unwrap();
    let found = (log.first_log_index(), log.last_log_index(), log.snapshot_mark());
    assert_eq!(found, (4, Some(6), None));
}

/// A log with the committed entries 1 to 4 of term 1, whose node has voted in `term`.
fn committed_up_to_4(seed: u64, term: u64) -> (SimFs, Log) {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_vote(term, 1).unwrap();
    log.append_commands(1, ["common"; 4]).unwrap();
    log.save_commit(4).unwrap();
    (fs, log)
}

#[test]
fn a_loss_includes_the_unconfirmed_copies_from_an_earlier_term_or_segment() {
    for (last_term, rotates) in [(3, false), (2, true)] {
        let (replica, mut log) = committed_up_to_4(2, 3);
        log.append_commands(2, ["stale"; 2]).unwrap();
        if rotates {
            log.rotate_now().unwrap();
        }
        log.append_commands(last_term, ["stale"; 2]).unwrap();
        log.close().unwrap();

        let (fs, mut log) = committed_up_to_4(1, 4);
        let lost = log.wal().writer().stream.offsets().end();
        log.append_commands(4, ["lost"; 4]).unwrap();
        log.append_commands(4, ["intact"]).unwrap();
        log.save_commit(9).unwrap();
        log.close().unwrap();
        fs.flip_bit(Dir::Root, FILE, lost + 20, 3);

        let fs: Arc<dyn Fs> = Arc::new(fs);
        let how = ApplyOptions { accept: Some(5..=9), options: options(), ..Default::default() };
        apply(&fs, &RepairOptions { replica: Some(&replica), ..RepairOptions::default() }, &how)
            .unwrap();
        let (log, _) = Log::open_on(fs, options()).unwrap();
        assert_eq!((log.last_log_index(), log.hard_state().commit), (Some(4), 4), "{rotates}");
    }
}

#[test]
fn a_repair_writes_no_batch_that_is_too_long_to_read() {
    use crate::{
        Entry,
        batch::{Op, groups::rows::StateRow},
        segment::{file::SegmentFile, header::BATCH_LEN_MAX},
    };
    let fs = SimFs::new(1);
    Log::create_on(Arc::new(fs.clone()), options()).unwrap().close().unwrap();
    let mut header = SegmentFile::open(&fs, 1).unwrap().header;
    header.id = 9;
    let rows = vec![StateRow::default()];
    let mut writer = build::SegmentWriter::begin(&fs, header, rows, Default::default()).unwrap();
    // The entries share one buffer.
    let payload = bytes::Bytes::from(vec![0; 1 << 20]);
    let entries: Vec<_> =
        (1..=BATCH_LEN_MAX >> 20).map(|index| Entry::new(index, 1, payload.clone())).collect();
    let written = writer.write(0, Op::Entries(entries.into()));
    assert!(matches!(written, Err(Error::TooLarge { max: BATCH_LEN_MAX, .. })), "{written:?}");
}

/// Entries 1 to 10, and an unmarked snapshot of another entry 5: it has the same term, but another
/// tag. Entry 8 has a marked snapshot, and the log starts at entry 4.
fn with_snapshot_of_another_leader() -> (SimFs, u64) {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options().snapshots_kept(2)).unwrap();
    log.append_commands(1, ["kept"; 10]).unwrap();
    log.save_commit(10).unwrap();
    let other_leader = EntryId { tag: 2, ..log.id_at(5).unwrap() };
    let _unmarked = log.snapshots().begin(other_leader, b"").unwrap().commit().unwrap();
    let mark = log.snapshots().begin(log.id_at(8).unwrap(), b"").unwrap().commit().unwrap();
    let mark_offset = log.wal().writer().stream.offsets().end();
    log.mark_snapshot(mark).unwrap();
    log.trim_prefix(4).unwrap();
    log.append_commands(1, ["last"]).unwrap();
    log.close().unwrap();
    (fs, mark_offset)
}

fn assert_marks_no_snapshot_of_another_leader(fs: &SimFs) {
    let steps = plan(fs, &RepairOptions::default()).unwrap().steps;
    let marks_it = |step: &Step| matches!(step, Step::FallBack(Some(id)) if id.tag == 2);
    if steps.iter().any(marks_it) {
        repaired(fs);
        let (log, _) = Log::open_on(Arc::new(fs.clone()), options()).unwrap();
        let marked = log.snapshot_mark().unwrap().id;
        assert_eq!(marked, log.id_at(marked.index).unwrap());
    }
}

#[test]
fn a_corrupt_snapshot_is_not_replaced_by_one_with_another_tag() {
    let (fs, _) = with_snapshot_of_another_leader();
    fs.flip_bit(Dir::Snapshots, &crate::layout::snapshot_name(8, 1), 20, 3);
    assert_marks_no_snapshot_of_another_leader(&fs);
}

#[test]
fn a_lost_mark_is_not_restored_from_a_snapshot_with_another_tag() {
    let (fs, mark_offset) = with_snapshot_of_another_leader();
    fs.flip_bit(Dir::Root, FILE, mark_offset + 20, 3);
    assert_marks_no_snapshot_of_another_leader(&fs);
}
