//! Snapshots and index files get the space that the log holds without needing it.

use std::io::{self, Write};

use super::*;
use crate::{SnapshotMark, StoreSize, snapshot::SnapshotOffer};

const MIB: u64 = 1 << 20;

fn append(log: &mut Log, len: u64) {
    for _ in 0..len / (64 << 10) {
        log.append_commands(1, [vec![7; 64 << 10]]).unwrap();
        log.sync().unwrap();
        log.run_worker(ROUND);
    }
}

fn snapshot(log: &Log, len: u64, is_received: bool) -> io::Result<SnapshotMark> {
    let id = log.last_id().unwrap();
    let payload = vec![7; usize::try_from(len).unwrap()];
    if is_received {
        let offer = SnapshotOffer { id, meta: bytes::Bytes::new(), len, crc: None };
        let mut receiver = log.snapshots().receive(offer)?;
        receiver.write_chunk(0, &payload)?;
        return Ok(receiver.commit()?);
    }
    let mut writer = log.snapshots().begin(id, b"")?;
    writer.write_all(&payload)?;
    Ok(writer.commit()?)
}

fn spare_len(log: &Log) -> u64 {
    log.wal().writer().space.file_pool.disk_len()
}

/// A log with a file of 4 MiB for its next segment, on a disk without free space.
fn log_with_spare_file(fs: &SimFs) -> Log {
    let mut log = Log::create_on(Arc::new(fs.clone()), options(4 * MIB)).unwrap();
    append(&mut log, 8 * MIB);
    log.trim_prefix(log.next_log_index() - 1).unwrap();
    log.reclaim().unwrap();
    assert_eq!(spare_len(&log), 4 * MIB);
    fs.set_capacity(Some(fs.used()));
    log
}

#[test]
fn a_snapshot_gets_the_files_for_future_segments() {
    for is_received in [false, true] {
        let log = log_with_spare_file(&SimFs::new(1));
        let mark = snapshot(&log, 3 * MIB, is_received).unwrap();
        assert_eq!(log.snapshots().verify(mark.id).unwrap().len, 3 * MIB);
    }
}

#[test]
fn a_snapshot_gets_the_unused_end_of_the_active_segment() {
    for (is_received, is_unwritten) in [(false, false), (true, false), (false, true)] {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options(16 * MIB)).unwrap();
        append(&mut log, 4 * MIB);
        if is_unwritten {
            log.rotate_now().unwrap();
        }
        log.wal().deleter.shorten_segments();
        log.wal().writer().stream.active().reserve(16 * MIB, 0).unwrap();
        fs.set_capacity(Some(fs.used()));
        snapshot(&log, 7 * MIB, is_received).unwrap();
        append(&mut log, MIB / 4);
    }
}

#[test]
fn the_promised_space_and_that_of_the_snapshots_are_enough() {
    for (group_count, is_received) in [(0, false), (0, true), (2, false), (2, true)] {
        let options = options(4 * MIB).reuse_files(2).snapshots_kept(1);
        let needed =
            options.space_needed(StoreSize { live_bytes: 2 * MIB, group_count, slot_bytes: 0 });
        let fs = SimFs::new(1);
        fs.set_capacity(Some(needed + 2 * (6 * MIB + MIB / 16)));
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        let mut log = if group_count > 0 { groups.add(1) } else { groups.default_log() }.unwrap();
        // Its entry keeps the oldest segment until that is rewritten.
        let _lagging = (group_count > 0).then(|| {
            let mut lagging = groups.add(2).unwrap();
            append(&mut lagging, 64 << 10);
            lagging
        });
        for round in 0..8 {
            append(&mut log, 7 * MIB / 4);
            let what = format!("round {round} with {group_count} groups, received: {is_received}");
            let mark = snapshot(&log, 6 * MIB, is_received).expect(&what);
            log.write(Batch::new().mark_snapshot(mark).trim_prefix(mark.id.index + 1))
                .expect(&what);
        }
    }
}

#[test]
fn the_log_takes_no_space_back_until_the_snapshot_has_ended() {
    let fs = SimFs::new(1);
    let mut log = log_with_spare_file(&fs);
    let mut writer = log.snapshots().begin(log.last_id().unwrap(), b"").unwrap();
    writer.write_all(&vec![7; 2 << 20]).unwrap();
    fs.set_capacity(None);
    for _ in 0..5 {
        append(&mut log, MIB);
        log.trim_prefix(log.next_log_index() - 1).unwrap();
        log.reclaim().unwrap();
        assert_eq!(spare_len(&log), 0);
    }
    assert!(log.wal().writer().stream.unused_len() <= 2 * MIB);
    writer.commit().unwrap();
    append(&mut log, 4 * MIB);
    assert!(spare_len(&log) > 0);
}

#[test]
fn a_snapshot_that_cannot_fit_leaves_its_space_to_the_entries_at_once() {
    let mut log = log_with_spare_file(&SimFs::new(1));
    let mut writer = log.snapshots().begin(log.last_id().unwrap(), b"").unwrap();
    let error = writer.write_all(&vec![7; 16 << 20]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    append(&mut log, 4 * MIB);
}

/// On NFS, a write can be the only call that reports the failed writeback of earlier ones.
#[test]
fn a_snapshot_is_read_back_if_one_of_its_writes_was_repeated() {
    let fs = SimFs::new(1);
    let log = log_with_spare_file(&fs);
    let mut writer = log.snapshots().begin(log.last_id().unwrap(), b"").unwrap();
    writer.write_all(&vec![7; 2 << 20]).unwrap();
    fs.zero(Dir::Snapshots, &fs.names(Dir::Snapshots)[0], 8192..12_288);
    assert!(matches!(writer.commit(), Err(Error::Full { .. })));
    assert_eq!(fs.names(Dir::Snapshots), [""; 0]);
}

#[test]
fn an_index_file_gets_the_files_for_future_segments() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(MIB).reuse_files(2)).unwrap();
    append(&mut log, 4 * MIB);
    log.trim_prefix(log.next_log_index() - 1).unwrap();
    log.reclaim().unwrap();
    let name = crate::layout::index_name(log.wal().writer().stream.active().id());
    let count = segment_count(&fs);
    while segment_count(&fs) == count {
        log.append_commands(1, [vec![7; 64 << 10]]).unwrap();
    }
    // The worker's other tasks free nothing.
    log.wal().preallocation.run(log.wal(), None);
    log.wal().deleter.delete_obsolete();
    assert!(spare_len(&log) > 0 && !fs.names(Dir::Root).contains(&name));
    fs.set_capacity(Some(fs.used()));
    log.run_worker(ROUND);
    assert!(fs.names(Dir::Root).contains(&name));
}

#[test]
fn a_snapshot_that_is_committed_after_the_removal_of_its_group_is_deleted() {
    for is_proven in [false, true] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options(MIB)).unwrap();
        let (mut log, mut other) = (groups.add(1).unwrap(), groups.add(2).unwrap());
        append(&mut log, 64 << 10);
        let writer = log.snapshots().begin(log.last_id().unwrap(), b"").unwrap();
        drop(log);
        groups.remove(1).unwrap();
        if is_proven {
            other.reclaim().unwrap();
        }
        writer.commit().unwrap();
        other.reclaim().unwrap();
        assert_eq!(fs.names(Dir::Snapshots), [""; 0], "proven: {is_proven}");
    }
}

#[test]
fn a_close_deletes_whole_files() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(9 * MIB).reuse_files(0)).unwrap();
    log.append_commands(1, vec![vec![7; 1 << 20]; 4]).unwrap();
    log.append_commands(1, vec![vec![7; 1 << 20]; 3]).unwrap();
    log.rotate_now().unwrap();
    log.trim_prefix(8).unwrap();
    fs.record_steps();
    log.close().unwrap();
    assert_eq!(segment_count(&fs), 1);
    assert!(!fs.steps().iter().any(|step| step.call == Call::Sync && step.dir == Dir::Tmp));
}

#[test]
fn older_snapshots_are_given_up_only_for_a_mark_that_survives_a_power_cut() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(4 * MIB)).unwrap();
    let take = |log: &mut Log| {
        append(log, 64 << 10);
        snapshot(log, 100, false).unwrap()
    };
    let older = take(&mut log);
    log.mark_snapshot(older).unwrap();
    let newer = take(&mut log);
    let left = |log: &Log| {
        log.snapshots().remove_superseded(newer.id.index).unwrap();
        fs.names(Dir::Snapshots).len()
    };
    assert_eq!(left(&log), 2, "it is not marked");
    log.mark_snapshot(newer).unwrap();
    let hold = log.wal().hold();
    assert_eq!(left(&log), 2, "deletions are held");
    drop(hold);
    let late = log.wal().deleter.exclude_late_marks();
    let store = log.snapshots();
    let waiting = std::thread::spawn(move || store.remove_superseded(newer.id.index));
    std::thread::sleep(std::time::Duration::from_millis(100));
    assert_eq!(fs.names(Dir::Snapshots).len(), 2, "the lock of late marks is taken");
    drop(late);
    waiting.join().unwrap().unwrap();
    assert_eq!(fs.names(Dir::Snapshots).len(), 1);
    let (model, rng) = (crate::fs::sim::Model::Strict, &mut crate::fs::sim::Rng::new(1));
    for image in fs.crash_images(model, 8, rng) {
        let (log, _) = Log::open_on(Arc::new(image.fs), options(4 * MIB)).unwrap();
        assert_eq!(log.snapshot_mark(), Some(newer));
        log.snapshots().verify(newer.id).unwrap();
    }
}

#[test]
fn a_snapshot_gets_the_space_of_the_older_one_only_if_the_marked_one_is_intact() {
    for (is_received, is_intact) in [(false, true), (true, true), (false, false), (true, false)] {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options(4 * MIB)).unwrap();
        for _ in 0..2 {
            append(&mut log, 64 << 10);
            let mark = snapshot(&log, 4 * MIB, false).unwrap();
            log.mark_snapshot(mark).unwrap();
        }
        append(&mut log, 64 << 10);
        let names = fs.names(Dir::Snapshots);
        if !is_intact {
            fs.flip_bit(Dir::Snapshots, &names[1], MIB, 0);
        }
        fs.set_capacity(Some(fs.used()));
        let written = snapshot(&log, 3 * MIB, is_received);
        assert_eq!(fs.names(Dir::Snapshots).contains(&names[0]), !is_intact);
        assert_eq!(written.is_ok_and(|mark| log.snapshots().verify(mark.id).is_ok()), is_intact);
    }
}

#[test]
fn appends_cannot_take_the_space_of_the_older_snapshot() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(4 * MIB)).unwrap();
    for _ in 0..2 {
        append(&mut log, 64 << 10);
        let mark = snapshot(&log, 4 * MIB, false).unwrap();
        log.mark_snapshot(mark).unwrap();
    }
    fs.set_capacity(Some(fs.used()));
    let fill = |log: &mut Log| while log.append_commands(1, [vec![7; 64 << 10]]).is_ok() {};
    fill(&mut log);
    let (wal, (sender, exclusions)) = (Arc::clone(log.wal()), std::sync::mpsc::channel());
    fs.on_step(move |_, step| {
        let is_swap = step.call == Call::Unlink || step.call == Call::Allocate && !step.failed;
        if step.dir == Dir::Snapshots && is_swap {
            sender.send(wal.writer_lock.if_idle().is_none()).unwrap();
        }
    });
    let mut writer = log.snapshots().begin(log.last_id().unwrap(), b"").unwrap();
    for _ in 0..4 {
        writer.write_all(&vec![7; 1 << 20]).unwrap();
        fill(&mut log);
    }
    fs.clear_hook();
    writer.commit().unwrap();
    let exclusions: Vec<_> = exclusions.iter().collect();
    assert_eq!(exclusions, [true; 2], "no append comes between the deletion and the allocation");
}

#[test]
fn a_snapshot_whose_failed_rename_took_effect_does_not_become_the_reserve() {
    use crate::fs::sim::{Call, EIO, Effect, Fault, When};
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(4 * MIB)).unwrap();
    append(&mut log, 64 << 10);
    let (store, id) = (log.snapshots(), log.last_id().unwrap());
    store.reserve(8 * MIB, 8 * MIB).unwrap();
    fs.set_capacity(Some(fs.used() + 4 * MIB));
    let mut writer = store.begin(id, b"").unwrap();
    writer.write_all(&vec![7; 11 << 20]).unwrap();
    let when = When::Kind(Call::Rename, fs.count(Call::Rename));
    fs.inject(Fault::once(when, Effect::DoneButFail(EIO)));
    writer.commit().unwrap_err();
    store.verify(id).unwrap();
}
