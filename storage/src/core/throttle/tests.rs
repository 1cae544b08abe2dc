//! Disk usage stays bounded even if the background worker gets no time of its own.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    Batch, Entry, EntryId, Error, Groups, Log, Options,
    fs::{
        Dir, Fs,
        sim::{Call, EIO, EMFILE, Effect, Fault, SimFs, When},
    },
};

const SEGMENT: u64 = 128 << 10;

fn options() -> Options {
    Options::new().segment_size(SEGMENT).manual_worker(true)
}

fn create() -> (SimFs, Groups) {
    let fs = SimFs::new(1);
    (fs.clone(), Groups::create_on(Arc::new(fs), options()).unwrap())
}

/// Writes a batch. The worker runs only while `try_write` waits for it.
fn write(log: &mut Log, batch: &Batch, may_block: bool) {
    for _ in 0..1000 {
        match if may_block { log.write(batch) } else { log.try_write(batch) } {
            Err(Error::WouldBlock) => log.run_worker(Duration::ZERO),
            result => return result.map(drop).unwrap(),
        }
    }
    panic!("the write is never admitted");
}

fn replace_entries(log: &mut Log, may_block: bool) {
    let next = log.next_log_index();
    let entry = Entry::new(next, 1, vec![7; 30_000]);
    write(log, Batch::new().trim_prefix(next).append([entry]), may_block);
}

fn segments_len(fs: &SimFs) -> u64 {
    let files = fs.list(Dir::Root).unwrap();
    files.iter().filter(|file| file.name.ends_with(".wal")).map(|file| file.len).sum()
}

#[test]
fn a_writer_that_never_pauses_stays_within_the_documented_bound() {
    for may_block in [true, false] {
        for (group_count, entry_count) in [(0, 0), (1, 1), (20, 2), (2, 100)] {
            let (fs, groups) = create();
            let mut quiet = groups.add_all(0..group_count).unwrap();
            for log in &mut quiet {
                log.append_commands(1, vec![vec![7; 4000]; entry_count]).unwrap();
            }
            let live = 30_000 + quiet.iter().map(Log::live_bytes).sum::<u64>();
            let mut busy = groups.default_log().unwrap();
            for _ in 0..300 {
                replace_entries(&mut busy, may_block);
                let len = segments_len(&fs);
                assert!(len <= 5 * live + 14 * SEGMENT, "{len} bytes for {live}, {may_block}");
            }
            for log in &quiet {
                assert_eq!(log.entries(1..999, u64::MAX).flatten().count(), entry_count);
            }
        }
    }
}

/// Measures the used space, which includes deleted files that are still open.
#[test]
fn votes_restarts_and_calls_to_reclaim_do_not_bypass_the_bound() {
    for kind in ["votes", "restarts", "reclaim"] {
        let (fs, mut groups) = create();
        let mut quiet = groups.add(1).unwrap();
        if kind != "reclaim" {
            quiet.append_commands(1, ["x"]).unwrap();
        }
        drop(quiet);
        for _ in 0..30 {
            let mut log = groups.default_log().unwrap();
            if kind == "votes" {
                (0..30).for_each(|_| _ = log.save_vote(log.hard_state().term + 1, 1).unwrap());
            } else {
                (0..4).for_each(|_| replace_entries(&mut log, true));
            }
            if kind == "reclaim" {
                log.reclaim().unwrap();
            } else if kind == "restarts" {
                drop((log, groups));
                groups = Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0;
            }
            let spare: u64 = fs.list(Dir::Tmp).unwrap().iter().map(|file| file.len).sum();
            assert!(fs.used() - spare <= 14 * SEGMENT, "{kind}: {} bytes", fs.used() - spare);
        }
    }
}

#[test]
fn a_writer_reclaims_nothing_within_the_bound_or_right_after_a_large_trim() {
    for (live_count, later_count) in [(0, 18), (100, 6)] {
        let (fs, groups) = create();
        let mut log = groups.default_log().unwrap();
        log.append_commands(1, vec![vec![7; 30_000]; live_count]).unwrap();
        log.trim_prefix(log.next_log_index()).unwrap();
        crate::space::Usage::measure(log.wal());
        (0..later_count).for_each(|_| replace_entries(&mut log, true));
        assert!(fs.names(Dir::Root).contains(&crate::layout::segment_name(1)));
    }
}

#[test]
fn at_most_two_obsolete_snapshots_wait_for_their_deletion() {
    for may_block in [true, false] {
        let (fs, groups) = create();
        let mut log = groups.add(1).unwrap();
        let mut snapshot = |index| {
            let file = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap();
            write(&mut log, Batch::new().mark_snapshot(file.commit().unwrap()), may_block);
            fs.names(Dir::Snapshots).len()
        };
        assert_eq!((1..20).map(&mut snapshot).max(), Some(4));
        // A hold keeps the files, but must not stop the writer.
        let _hold = groups.hold();
        assert!((20..30).map(&mut snapshot).max() > Some(10));
    }
}

fn commit_snapshot(log: &Log, index: u64) -> crate::SnapshotMark {
    log.snapshots().begin(EntryId::new(index, 1), b"").unwrap().commit().unwrap()
}

#[test]
fn obsolete_snapshots_do_not_pile_up_without_a_worker() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options().background(false)).unwrap();
    for index in 1..20 {
        log.try_write(Batch::new().mark_snapshot(commit_snapshot(&log, index))).unwrap();
        assert!(fs.names(Dir::Snapshots).len() <= 4, "after snapshot {index}");
    }
}

#[test]
fn snapshots_that_were_never_marked_do_not_pile_up_across_restarts() {
    let (fs, groups) = create();
    let mut log = groups.default_log().unwrap();
    log.mark_snapshot(commit_snapshot(&log, 1)).unwrap();
    drop(log);
    groups.close().unwrap();
    for index in 2..10 {
        let (log, _) = Log::open_on(Arc::new(fs.clone()), options()).unwrap();
        commit_snapshot(&log, index);
    }
    let (log, _) = Log::open_on(Arc::new(fs), options()).unwrap();
    let files = log.snapshots().list().unwrap();
    assert_eq!(files.iter().map(|file| file.id.index).collect::<Vec<_>>(), [1, 8, 9]);
}

#[test]
fn a_snapshot_that_cannot_be_deleted_does_not_keep_the_others() {
    let (fs, groups) = create();
    let log = groups.default_log().unwrap();
    let marks: Vec<_> = (1..=5).map(|index| commit_snapshot(&log, index)).collect();
    fs.inject(Fault::once(When::Kind(Call::Unlink, fs.count(Call::Unlink)), Effect::Fail(EIO)));
    assert!(log.snapshots().remove_older(marks[4].id, 1).is_err());
    assert_eq!(fs.names(Dir::Snapshots).len(), 2);
}

/// Batches fail, but new segments can be created, so each failed rewrite is followed by a rotation.
#[test]
fn a_write_ends_although_the_rewrites_that_it_waits_for_keep_failing() {
    const WRITE_COUNT: u64 = 100;
    let (fs, groups) = create();
    groups.add(1).unwrap().append_commands(1, [vec![7; 4000]]).unwrap();
    let mut busy = groups.default_log().unwrap();
    (0..20).for_each(|_| replace_entries(&mut busy, true));
    busy.sync().unwrap();
    let when = When::Kind(Call::Write, fs.count(Call::Write));
    fs.inject(Fault::from_then_on(when, Effect::Short(2000)));
    let renames_max = fs.count(Call::Rename) + 10 * WRITE_COUNT;
    fs.on_step(move |fs, _| assert!(fs.count(Call::Rename) < renames_max, "endless rotations"));
    let mut batch = Batch::new();
    batch.append([Entry::new(busy.next_log_index(), 1, vec![7; 30_000])]);
    for _ in 0..WRITE_COUNT {
        assert!(busy.write(&batch).unwrap_err().is_shortage());
    }
    fs.clear_faults();
    busy.write(&batch).unwrap();
}

#[test]
fn a_rewrite_that_lacks_descriptors_says_so() {
    let fs = SimFs::new(1);
    let options = options().background(false).recent_max(0);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    groups.add(1).unwrap().append_commands(1, ["lagging"]).unwrap();
    let mut busy = groups.default_log().unwrap();
    (0..40).for_each(|_| replace_entries(&mut busy, true));
    busy.sync().unwrap();
    let when = When::Kind(Call::Read, fs.count(Call::Read));
    fs.inject(Fault::from_then_on(when, Effect::Fail(EMFILE)));
    assert!(busy.reclaim().unwrap_err().is_shortage());
    fs.clear_faults();
    busy.reclaim().unwrap();
    assert!(segments_len(&fs) <= 5 * SEGMENT);
}

#[test]
fn a_slot_does_not_keep_the_buffer_of_its_caller() {
    let buffer = bytes::Bytes::from(vec![7; 1 << 20]);
    let mut log = create().1.default_log().unwrap();
    log.write(Batch::new().save_meta(1, crate::Class::Ordered, buffer.slice(..8))).unwrap();
    assert!(buffer.is_unique());
}

/// Returns a counter of the bytes that are written to `fs` from now on.
fn count_written(fs: &SimFs) -> Arc<AtomicU64> {
    let written = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&written);
    fs.on_step(move |_, step| {
        if step.call == Call::Write {
            counted.fetch_add(step.len, Ordering::Relaxed);
        }
    });
    written
}

/// The oldest segments are entirely live, so that rewriting one of them fills a new one.
#[test]
fn a_throttled_write_waits_for_work_in_proportion_to_its_length() {
    const COLD_COUNT: u64 = 12;
    for may_block in [true, false] {
        let (fs, groups) = create();
        let (mut quiet, mut busy) = (groups.add(1).unwrap(), groups.add(2).unwrap());
        while quiet.incarnation() < COLD_COUNT {
            quiet.append_commands(1, [vec![7; 4000]]).unwrap();
        }
        while busy.incarnation() < 5 * COLD_COUNT + 12 {
            busy.append_commands(1, [vec![7; 30_000]]).unwrap();
        }
        busy.trim_prefix(busy.next_log_index()).unwrap();
        crate::space::Usage::measure(busy.wal());
        let written = count_written(&fs);
        let oldest = || groups.list()[0].oldest;
        let before = oldest();
        for _ in 0..1000 {
            let next = busy.next_log_index();
            let mut batch = Batch::new();
            batch.trim_prefix(next).append([Entry::new(next, 1, vec![7; 2000])]);
            while let Err(error) =
                if may_block { busy.write(&batch) } else { busy.try_write(&batch) }
            {
                assert!(matches!(error, Error::WouldBlock), "{error}");
                busy.serve_requests();
            }
            // Most of this is the zero fill of one rotation.
            let len = written.swap(0, Ordering::Relaxed);
            assert!(len <= 5 * SEGMENT / 4, "a write waited for {len} bytes");
        }
        assert!(oldest() > before, "the writes were not throttled");
    }
}

#[test]
fn many_obsolete_snapshots_are_deleted_in_several_rounds_and_delay_no_mark() {
    let (fs, groups) = create();
    for mut log in groups.add_all(1..=200).unwrap() {
        log.mark_snapshot(commit_snapshot(&log, 1)).unwrap();
    }
    let mut log = groups.add(0).unwrap();
    groups.remove_all(1..=200).unwrap();
    for index in 1..=4 {
        let before = fs.count(Call::Unlink);
        log.mark_snapshot(commit_snapshot(&log, index)).unwrap();
        assert!(fs.count(Call::Unlink) - before <= 1, "only the group's own snapshot");
    }
    let count = || fs.names(Dir::Snapshots).len();
    log.run_worker(Duration::ZERO);
    assert!((100..200).contains(&count()), "{}", count());
    (0..4).for_each(|_| log.run_worker(Duration::ZERO));
    assert_eq!(count(), 2);
}

#[test]
fn no_kind_of_write_marks_a_deleted_snapshot() {
    let (fs, groups) = create();
    let mut log = groups.add(1).unwrap();
    log.append_commands(1, ["a", "b", "c"]).unwrap();
    let marks: Vec<_> = (1..=3).map(|index| commit_snapshot(&log, index)).collect();
    log.mark_snapshot(marks[2]).unwrap();
    log.reclaim().unwrap();
    let mut batch = Batch::new();
    batch.mark_snapshot(marks[0]);
    let mut by_key = crate::GroupBatch::new();
    by_key.group(1).mark_snapshot(marks[0]);
    let mut results = vec![log.mark_snapshot(marks[0]), log.write(&batch), log.try_write(&batch)];
    results.push(groups.write([(&mut log, &batch)]));
    drop(log);
    results.push(groups.writer().write(&by_key));
    assert!(results.iter().all(|it| it.as_ref().is_err_and(Error::is_not_found)), "{results:?}");
    groups.get(1).unwrap().write(Batch::new().mark_snapshot(marks[1])).unwrap();
    groups.close().unwrap();
    let (groups, _) = Groups::open_on(Arc::new(fs), options()).unwrap();
    assert_eq!(groups.get(1).unwrap().snapshot_mark(), Some(marks[1]));
}

#[test]
fn a_space_budget_raises_the_bound_and_an_idle_log_gives_it_up_when_the_volume_fills() {
    let budget = 24 * SEGMENT;
    for runs_worker in [false, true] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options().space_budget(budget));
        let groups = groups.unwrap();
        groups.add_all([1]).unwrap()[0].append_commands(1, ["quiet"]).unwrap();
        let mut busy = groups.default_log().unwrap();
        let mut len = 0;
        for count in 0..1000 {
            replace_entries(&mut busy, true);
            if runs_worker {
                busy.run_worker(Duration::from_millis(10));
            }
            let before = std::mem::replace(&mut len, segments_len(&fs));
            assert!(len <= budget + 14 * SEGMENT, "{len} bytes, {runs_worker}");
            assert!(count > 50 || len + SEGMENT > before, "freed early, at {before} bytes");
            if count > 200 && (budget / 2..budget - 2 * SEGMENT).contains(&len) && len > before {
                break;
            }
        }
        let idle = || (0..20).for_each(|_| busy.run_worker(Duration::from_secs(1)));
        idle();
        assert!(!runs_worker || segments_len(&fs) > budget / 3);
        fs.set_capacity(Some(fs.used() + 6 * SEGMENT));
        idle();
        assert!(segments_len(&fs) <= 4 * SEGMENT, "{runs_worker}");
    }
}
