//! Repairs that join a snapshot to entries which may be those of a deposed leader.

use std::sync::Arc;

use hardlog::{
    Batch, Class, Entry, EntryId, Groups, Log, Options, SnapshotMark,
    fs::{Dir, Fs, sim::SimFs},
    repair::{Plan, Refusal, RepairError, RepairOptions, Step},
};
use hardlog_tests::evidence;

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn create(fs: &SimFs, key: Option<u64>) -> Log {
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap()
}

fn snapshot(log: &Log, index: u64, term: u64) -> SnapshotMark {
    log.snapshots().begin(EntryId::new(index, term), b"").unwrap().commit().unwrap()
}

fn plan(fs: &SimFs, key: Option<u64>, replica: Option<&SimFs>) -> Result<Plan, RepairError> {
    let replica = replica.map(|it| it as &dyn Fs);
    RepairOptions { replica, ..RepairOptions::default() }.for_group(key).plan(fs)
}

fn marks(plan: &Plan, index: u64) -> bool {
    plan.steps.iter().any(|step| {
        matches!(step, Step::FallBack(Some(id)) | Step::FetchSnapshot(id, _) if id.index == index)
    })
}

/// Writes a log without terms whose uncommitted entries 3 to 7 are those of `leader`.
fn with_entries_of(fs: &SimFs, key: Option<u64>, leader: &str) -> Log {
    let mut log = create(fs, key);
    log.append_commands(0, ["applied"; 2]).unwrap();
    log.trim_prefix(3).unwrap();
    log.save_meta(1, Class::Ordered, &b"destroyed"[..]).unwrap();
    log.sync().unwrap();
    log.append_commands(0, vec![leader.to_owned(); 5]).unwrap();
    log.sync().unwrap();
    log
}

/// Returns a log whose trim is not covered by a marked snapshot, and which may have lost a mark.
fn with_unmarked_snapshot(key: Option<u64>) -> SimFs {
    let fs = SimFs::new(1);
    let mut log = with_entries_of(&fs, key, "local leader");
    snapshot(&log, 5, 0);
    log.marker_now().unwrap();
    let fs = fs.kill_image();
    let newest = evidence::segments(&fs).pop().unwrap();
    let bytes = fs.read_file(Dir::Root, &newest.name).unwrap();
    let slot = bytes.windows(9).position(|bytes| bytes == b"destroyed").unwrap();
    let header = newest.headers.iter().rfind(|header| header.at < slot).unwrap();
    fs.flip_bit(Dir::Root, &newest.name, header.at as u64 + 21, 0);
    fs
}

/// Returns a replica that has marked the snapshot of entry 5, and starts at `first`.
fn replica_with_snapshot(key: Option<u64>, leader: &str, first: u64) -> SimFs {
    let fs = SimFs::new(2);
    let mut log = with_entries_of(&fs, key, leader);
    log.save_commit(5).unwrap();
    log.mark_snapshot(snapshot(&log, 5, 0)).unwrap();
    log.trim_prefix(first).unwrap();
    log.sync().unwrap();
    fs.kill_image()
}

#[test]
fn without_terms_a_replica_shows_whether_entries_continue_an_unmarked_snapshot() {
    for (key, first) in [(None, 3), (None, 6), (Some(7), 3), (Some(7), 6)] {
        let fs = with_unmarked_snapshot(key);
        let plan = |replica: Option<&SimFs>| plan(&fs, key, replica);
        let follower = SimFs::new(3);
        drop(with_entries_of(&follower, key, "local leader"));
        for replica in [None, Some(&follower)] {
            let loss = plan(replica).unwrap().loss.unwrap();
            assert_eq!((loss.first, loss.last, loss.complete), (6, Some(7), 2), "{key:?}");
        }

        let confirmed = plan(Some(&replica_with_snapshot(key, "local leader", first))).unwrap();
        assert_eq!((confirmed.after, confirmed.loss), (Some((3, 8)), None), "{key:?}");
        assert!(marks(&confirmed, 5));

        let refused = plan(Some(&replica_with_snapshot(key, "later leader", first))).unwrap_err();
        assert!(matches!(refused, RepairError::Refused(Refusal::ReplicaConflicts { .. })));
    }
}

#[test]
fn without_terms_a_lost_state_does_not_let_a_replica_replace_intact_entries() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, ["applied"; 2]).unwrap();
    log.trim_prefix(3).unwrap();
    log.close().unwrap();
    let (mut log, _) = Log::open_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, ["local leader"; 5]).unwrap();
    log.sync().unwrap();
    snapshot(&log, 5, 0);
    log.marker_now().unwrap();
    let fs = fs.kill_image();
    let newest = evidence::segments(&fs).pop().unwrap();
    let state = newest.headers.iter().find(|header| header.state).unwrap();
    fs.flip_bit(Dir::Root, &newest.name, state.at as u64 + 21, 0);

    let replica = SimFs::new(2);
    let mut log = with_entries_of(&replica, None, "local leader");
    log.write(Batch::new().trim_tail(7).append([Entry::new(7, 0, "other leader")])).unwrap();
    log.sync().unwrap();
    let refused = plan(&fs, None, Some(&replica)).unwrap_err();
    assert!(matches!(refused, RepairError::Refused(Refusal::ReplicaConflicts { index: 7, .. })));
}

/// Restarts the store, which copies its entries into the new segment. Then destroys that segment's
/// State, and its next batch too if `loses_entries`.
fn restart_and_destroy_state(fs: &SimFs, loses_entries: bool) {
    Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0.close().unwrap();
    let newest = evidence::segments(fs).pop().unwrap();
    let bytes = fs.read_file(Dir::Root, &newest.name).unwrap();
    let start = newest.headers[0].at as u64;
    let entry = bytes.windows(5).position(|bytes| bytes == b"entry").unwrap() as u64;
    fs.zero(Dir::Root, &newest.name, start..if loses_entries { entry } else { start + 32 });
}

/// Returns a replica that has replaced its entries up to 6 with a snapshot.
fn replica_after(key: Option<u64>, term: u64) -> SimFs {
    let fs = SimFs::new(2);
    let mut log = create(&fs, key);
    let mark = snapshot(&log, 6, term);
    log.write(Batch::new().reset(7, Some(mark.id)).mark_snapshot(mark)).unwrap();
    log.sync().unwrap();
    fs.kill_image()
}

/// The log seems to start after the snapshot, but only because its first batch is lost.
#[test]
fn a_snapshot_that_ends_with_a_lost_entry_is_not_continued_by_the_next_ones() {
    for key in [None, Some(7)] {
        for (term, later_term) in [(0, 0), (1, 2), (2, 1)] {
            for is_local in [false, true] {
                let fs = SimFs::new(1);
                let mut log = create(&fs, key);
                log.append_commands(term, ["entry of a deposed leader"; 6]).unwrap();
                log.sync().unwrap();
                log.append_commands(term, ["entry of a deposed leader"; 3]).unwrap();
                log.sync().unwrap();
                if is_local {
                    snapshot(&log, 6, later_term);
                }
                log.close().unwrap();
                restart_and_destroy_state(&fs, true);

                let replica = (!is_local).then(|| replica_after(key, later_term));
                let plan = plan(&fs, key, replica.as_ref()).unwrap();
                let end = if marks(&plan, 6) { 7 } else { 10 };
                assert_eq!(plan.after, Some((7, end)), "{key:?}, term {term}, local: {is_local}");
                assert!(plan.to_accept().is_some());
            }
        }
    }
}

#[test]
fn a_lost_state_alone_costs_no_entry_after_a_snapshot() {
    for (key, term) in [(None, 0), (None, 2), (Some(7), 0), (Some(7), 2)] {
        let fs = replica_after(key, term.min(1));
        let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap();
        log.rotate_now().unwrap();
        log.append_commands(term, ["entry"; 3]).unwrap();
        // This deletes the batch with the mark.
        log.reclaim().unwrap();
        drop(log);
        groups.close().unwrap();
        restart_and_destroy_state(&fs, false);

        let plan = plan(&fs, key, None).unwrap();
        assert_eq!((plan.after, plan.loss), (Some((7, 10)), None), "{key:?}, term {term}");
        assert!(plan.trimmed.is_none(), "{key:?}, term {term}");
    }
}

#[test]
fn after_a_lost_start_a_term_or_the_commit_index_keeps_the_entries_after_a_snapshot() {
    for key in [None, Some(7)] {
        for (term, commit, end) in [(0, 0, 8), (0, 9, 11), (1, 0, 11), (1, 9, 11)] {
            let fs = SimFs::new(1);
            let mut log = create(&fs, key);
            log.append_commands(term, ["entry"; 4]).unwrap();
            log.sync().unwrap();
            log.append_commands(term, ["entry"; 6]).unwrap();
            log.save_commit(commit).unwrap();
            snapshot(&log, 7, term);
            log.close().unwrap();
            restart_and_destroy_state(&fs, true);

            let after = plan(&fs, key, None).unwrap().after;
            assert_eq!(after, Some((8, end)), "{key:?}, term {term}, commit {commit}");
        }
    }
}

/// A leader never corrects the entries that a snapshot covers.
#[test]
fn no_unconfirmed_copy_replaces_an_entry_that_the_marked_snapshot_covers() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, None);
    log.append_commands(0, ["entry"; 5]).unwrap();
    log.sync().unwrap();
    log.mark_snapshot(snapshot(&log, 5, 0)).unwrap();
    log.close().unwrap();
    let newest = evidence::segments(&fs).pop().unwrap();
    let header = newest.headers.iter().find(|header| !header.state && !header.marker).unwrap();
    fs.flip_bit(Dir::Root, &newest.name, header.at as u64 + 21, 0);

    let replica = SimFs::new(2);
    let mut log = create(&replica, None);
    log.append_commands(0, ["of a deposed leader"; 5]).unwrap();
    log.close().unwrap();
    assert_eq!(plan(&fs, None, Some(&replica)).unwrap().after, Some((6, 6)));
}

#[test]
fn a_plan_reports_every_entry_that_a_snapshot_replaces() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, None);
    log.append_commands(0, ["applied"; 3]).unwrap();
    log.trim_prefix(4).unwrap();
    log.rotate_now().unwrap();
    log.append_commands(0, ["entry"; 2]).unwrap();
    log.sync().unwrap();
    log.append_commands(0, ["entry"; 2]).unwrap();
    snapshot(&log, 7, 0);
    log.close().unwrap();
    let newest = evidence::segments(&fs).pop().unwrap();
    let header = newest.headers.iter().find(|header| !header.state && !header.marker).unwrap();
    fs.flip_bit(Dir::Root, &newest.name, header.at as u64 + 21, 0);

    let replica = SimFs::new(2);
    let mut log = create(&replica, None);
    log.append_commands(0, ["entry"; 7]).unwrap();
    log.trim_prefix(7).unwrap();
    log.close().unwrap();
    let plan = plan(&fs, None, Some(&replica)).unwrap();
    assert_eq!(plan.after, Some((8, 8)));
    assert_eq!(plan.trimmed.map(|lost| (lost.first, lost.last)), Some((4, Some(7))));
}
