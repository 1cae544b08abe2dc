//! Which files are recycled and when, and that readers never see a recycled file's new contents.

mod steps;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use hardlog_effort::payloads::Payloads;

use crate::{
    Entry, Error, Log, Options,
    backup::backup,
    batch::marker_offset,
    fs::{
        Access, Dir, Fs,
        disk::DiskFs,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
        write_full,
    },
    inspect::{VerifyOptions, verify},
    layout::{segment_name, trimmed_name},
    segment::{header::SegmentHeader, verdict::Verdict},
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).reuse_files(2)
}

fn create(fs: &SimFs, options: Options) -> Log {
    Log::create_on(Arc::new(fs.clone()), options).unwrap()
}

/// The id of the active segment, which the log reports as its incarnation.
fn active_id(log: &Log) -> u64 {
    log.incarnation()
}

/// Appends until the log has rotated.
fn fill(log: &mut Log) {
    let before = active_id(log);
    while active_id(log) == before {
        let next = log.next_log_index();
        log.append(&[Entry::new(next, 1, vec![b'a' + (next % 26) as u8; 3000])]).unwrap();
        log.sync().unwrap();
    }
}

/// Trims all entries but the last, and recycles or deletes the obsolete segments.
fn trim(log: &mut Log) {
    let last = log.last_log_index().unwrap();
    log.trim_prefix(last).unwrap();
    log.reclaim().unwrap();
}

fn header(fs: &SimFs, id: u64) -> SegmentHeader {
    SegmentHeader::decode(&fs.read_file(Dir::Root, &segment_name(id)).unwrap()).unwrap()
}

fn pool_files(fs: &SimFs) -> Vec<String> {
    let mut names = fs.names(Dir::Tmp);
    names.retain(|name| name.starts_with("spare-of-"));
    names
}

fn assert_readable(log: &Log) {
    for index in log.first_log_index()..log.next_log_index() {
        let wanted = vec![b'a' + (index % 26) as u8; 3000];
        assert_eq!(log.at(index).unwrap().payload, wanted, "entry {index}");
    }
}

/// A log with some entries whose active segment is a recycled file.
fn log_in_recycled_file(fs: &SimFs) -> Log {
    let mut log = create(fs, options());
    fill(&mut log);
    fill(&mut log);
    trim(&mut log);
    log.rotate_now().unwrap();
    log.rotate_now().unwrap();
    assert!(header(fs, active_id(&log)).recycled, "segment {}", active_id(&log));
    let next = log.next_log_index();
    log.append(&[Entry::new(next, 1, vec![b'a' + (next % 26) as u8; 3000])]).unwrap();
    log.sync().unwrap();
    log
}

#[test]
fn a_trimmed_file_becomes_a_segment_again_and_only_after_a_rotation() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    fill(&mut log);
    fill(&mut log);
    trim(&mut log);
    assert_eq!(pool_files(&fs), [1, 2].map(|id| format!("spare-of-{}", segment_name(id))));
    assert!(!fs.names(Dir::Root).contains(&segment_name(1)));
    // This rotation makes the rename durable, so it cannot use the file yet.
    log.rotate_now().unwrap();
    assert!(!header(&fs, 4).recycled);
    log.rotate_now().unwrap();
    assert!(header(&fs, 5).recycled && pool_files(&fs).len() == 1);
    assert_readable(&log);
}

/// A standby file can be longer than the part of it that a segment uses.
#[test]
fn a_file_that_is_longer_than_a_segment_is_not_kept() {
    let fs = SimFs::new(1);
    let mut log = log_in_recycled_file(&fs);
    let name = segment_name(active_id(&log));
    fs.open(Dir::Root, &name, crate::fs::Access::ReadWrite).unwrap().allocate(72 << 10).unwrap();
    let segment = Arc::clone(log.wal().writer().stream.active());
    fill(&mut log);
    assert_eq!((segment.preallocated_len(), segment.disk_len()), (64 << 10, 72 << 10));
    let mut pool = super::FilePool::new(&log.wal().fs, &options());
    assert!(!pool.recycle(&segment));
}

#[test]
fn no_file_is_kept_if_recycling_is_disabled() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options().reuse_files(0));
    fill(&mut log);
    fill(&mut log);
    trim(&mut log);
    assert!(pool_files(&fs).is_empty());
    assert!(matches!(
        Log::create_on(Arc::new(SimFs::new(2)), options().reuse_files(65)),
        Err(Error::Options { .. })
    ));
}

#[test]
fn the_pool_never_exceeds_its_limit() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    for _ in 0..5 {
        fill(&mut log);
    }
    trim(&mut log);
    assert_eq!(pool_files(&fs).len(), 2);
}

#[test]
fn a_file_with_another_hard_link_is_not_recycled() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    fill(&mut log);
    fill(&mut log);
    fs.link((Dir::Root, &segment_name(1)), (Dir::Quarantine, "copy")).unwrap();
    let before = fs.read_file(Dir::Quarantine, "copy").unwrap();
    trim(&mut log);
    // Only the file of segment 2 is available.
    let used = (0..4).filter(|_| {
        log.rotate_now().unwrap();
        header(&fs, active_id(&log)).recycled
    });
    assert_eq!(used.count(), 1);
    assert!(pool_files(&fs).is_empty());
    assert!(fs.read_file(Dir::Quarantine, "copy").unwrap() == before);
}

/// The kinds of reader that can still use a trimmed segment.
#[cfg(target_pointer_width = "64")]
#[derive(Clone, Copy, Debug, PartialEq)]
enum Reader {
    Absent,
    /// A payload that points into a memory map.
    Payload,
    /// An iterator that has not reached the segment yet.
    Iterator,
}

/// 32-bit systems never map segments.
#[cfg(target_pointer_width = "64")]
#[test]
fn a_file_with_a_reader_is_not_overwritten() {
    for reader in [Reader::Absent, Reader::Payload, Reader::Iterator] {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(DiskFs::new(dir.path().join("log")));
        let options = options().read_mode(crate::options::ReadMode::Mapped).recent_max(4096);
        let mut log = Log::create_on(Arc::<DiskFs>::clone(&disk), options).unwrap();
        fill(&mut log);
        fill(&mut log);
        let wal = Arc::clone(log.wal());
        let oldest = wal.sealed_segments().remove(0);
        assert!(oldest.id() == 1);
        wal.scrub(&oldest, u64::MAX).unwrap();
        assert!(oldest.mapped().is_some());
        drop((oldest, wal));
        let payload = (reader == Reader::Payload).then(|| log.at(3).unwrap().payload);
        let entries = (reader == Reader::Iterator).then(|| log.entries(3..5, u64::MAX));
        // The log does not know about this handle, so the test can watch the file through it.
        let file = disk.open(Dir::Root, &segment_name(1), Access::Read).unwrap();
        let bytes = || {
            let mut bytes = vec![0; 64 << 10];
            let len = file.read_at(&mut bytes, 0).unwrap();
            bytes.truncate(len);
            bytes
        };
        let before = bytes();
        trim(&mut log);
        for _ in 0..4 {
            log.rotate_now().unwrap();
        }
        assert_eq!(bytes() == before, reader != Reader::Absent, "{reader:?}");
        assert!(payload.is_none_or(|payload| payload == vec![b'd'; 3000]));
        for (entry, byte) in entries.into_iter().flatten().zip(*b"de") {
            assert_eq!(entry.unwrap().payload, vec![byte; 3000]);
        }
    }
}

#[test]
fn a_file_in_which_a_sync_failed_is_not_reused() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    fs.inject(Fault::once(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    let next = log.next_log_index();
    log.append(&[Entry::new(next, 1, vec![b'a' + (next % 26) as u8; 3000])]).unwrap();
    log.sync().expect("the log continues in a successor");
    fill(&mut log);
    trim(&mut log);
    assert_eq!(pool_files(&fs), [format!("spare-of-{}", segment_name(2))], "not segment 1");
}

#[test]
fn the_end_is_clean_after_a_kill_and_after_a_close() {
    for close in [false, true] {
        let fs = SimFs::new(1);
        let log = log_in_recycled_file(&fs);
        let (first, next) = (log.first_log_index(), log.next_log_index());
        if close {
            log.close().unwrap();
        } else {
            drop(log);
        }
        let (log, report) = Log::open_on(Arc::new(fs.clone()), options()).unwrap();
        assert_eq!((log.first_log_index(), log.next_log_index()), (first, next), "{report}");
        assert_readable(&log);
        assert!(report.reused_file || close);
        assert!(report.is_clean() && report.verdict == Some(Verdict::CleanEnd), "{report}");
    }
}

#[test]
fn a_corrupt_page_after_a_marker_is_no_clean_end() {
    let fs = SimFs::new(1);
    let mut log = log_in_recycled_file(&fs);
    let page = marker_offset(log.wal().writer().stream.offsets().end());
    assert!(log.wal().writer().write_marker(crate::stream::Occasion::Running).unwrap());
    let index = log.next_log_index();
    log.append_commands(1, ["in the marker's page"]).unwrap();
    log.sync().unwrap();
    let disk = fs.kill_image();
    let file = disk.open(Dir::Root, &segment_name(active_id(&log)), Access::ReadWrite).unwrap();
    write_full(&*file, &[0xa5; 4096], page).unwrap();
    drop(file);
    let (_log, report) = Log::open_on(Arc::new(disk), options()).unwrap();
    assert!(report.maybe_lost.is_some_and(|from| from <= index), "{report}");
}

#[test]
fn an_open_copies_the_batches_in_the_block_whose_writeback_a_marker_has_caused() {
    let fs = SimFs::new(1);
    let mut log = log_in_recycled_file(&fs);
    // An open would copy all batches of a small segment.
    for len in [3000; 7].into_iter().chain([100; 3]) {
        log.append_commands(1, [vec![7; len]]).unwrap();
        log.sync().unwrap();
    }
    assert!(header(&fs, active_id(&log)).recycled);
    let entries = |log: &Log| log.entries(log.first_log_index()..u64::MAX, u64::MAX).collect();
    let expected: Result<Vec<_>, _> = entries(&log);
    assert!(log.wal().writer().write_marker(crate::stream::Occasion::Running).unwrap());
    fs.fail_writeback(Dir::Root, &segment_name(active_id(&log)));
    let disk = fs.kill_image();
    Log::open_on(Arc::new(disk.clone()), options()).unwrap().0.close().unwrap();
    let images = disk.crash_images(Model::Journal, 200, &mut Rng::new(1));
    let harmed: Vec<_> = images.filter(|image| image.harmed.is_some()).collect();
    assert!(!harmed.is_empty());
    for image in harmed {
        let (log, _) = Log::open_on(Arc::new(image.fs), options()).unwrap();
        assert!(entries(&log).unwrap() == *expected.as_ref().unwrap());
    }
}

#[test]
fn an_open_deletes_the_files_that_were_left_in_tmp() {
    for reuse_files in [0, 2] {
        let fs = SimFs::new(1);
        let mut log = create(&fs, options());
        fill(&mut log);
        fill(&mut log);
        trim(&mut log);
        let next = log.next_log_index();
        let fs = fs.kill_image();
        drop(log);
        assert_eq!(pool_files(&fs).len(), 2);
        let options = options().reuse_files(reuse_files);
        let (log, report) = Log::open_on(Arc::new(fs.clone()), options.clone()).unwrap();
        assert!(!header(&fs, active_id(&log)).recycled && pool_files(&fs).is_empty(), "{report}");
        assert!(report.is_clean() && log.next_log_index() == next, "{report}");
        assert_readable(&log);
        drop(log);
        let (log, report) = Log::open_on(Arc::new(fs), options).unwrap();
        assert!(report.is_clean() && log.next_log_index() == next, "{report}");
        assert_readable(&log);
    }
}

/// An iterator checks a batch's header once, and these payloads all have the same CRC.
#[test]
fn an_open_does_not_recycle_a_file_that_an_iterator_of_an_earlier_open_reads() {
    const COUNT: u64 = 300;
    let payload = |index| Payloads::colliding(1).distinct(index, 1024);
    let options = options().segment_size(1 << 20).recent_max(4096);
    let append_until = |log: &mut Log, segment| {
        while active_id(log) < segment {
            let next = log.next_log_index();
            log.append_commands(1, (next..next + COUNT).map(payload)).unwrap();
            log.sync().unwrap();
        }
    };
    let fs = SimFs::new(1);
    let mut log = create(&fs, options.clone());
    append_until(&mut log, 2);
    let kept = log.next_log_index();
    append_until(&mut log, 4);
    let mut entries = log.entries(1..kept, u64::MAX).zip(1..);
    assert!(entries.next().unwrap().0.is_ok());
    log.trim_prefix(kept).unwrap();
    log.reclaim().unwrap();
    assert_eq!(pool_files(&fs).len(), 1);
    drop(log);
    let (mut log, _) = Log::open_on(Arc::new(fs), options.clone()).unwrap();
    append_until(&mut log, 8);
    let mut next = 2;
    for (entry, index) in entries.map_while(|(entry, index)| Some((entry.ok()?, index))) {
        assert!(entry.payload == payload(index), "entry {index}");
        next += 1;
    }
    assert_eq!(next, kept);
}

/// After a power cut during a rename, the newest segment may still have a hard link in `tmp/`.
#[test]
fn an_open_does_not_recycle_a_file_with_another_hard_link() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    fill(&mut log);
    let (newest, next) = (segment_name(active_id(&log)), log.next_log_index());
    drop(log);
    let link = trimmed_name(1);
    fs.link((Dir::Root, &newest), (Dir::Tmp, &link)).unwrap();
    let before = fs.read_file(Dir::Root, &newest).unwrap();
    let (log, report) = Log::open_on(Arc::new(fs.clone()), options()).unwrap();
    assert!(report.removed.contains(&format!("tmp/{link}")), "{report}");
    assert!(fs.read_file(Dir::Root, &newest).is_none_or(|bytes| bytes == before));
    assert_eq!(log.next_log_index(), next);
    assert_readable(&log);
}

#[test]
fn a_close_on_a_full_disk_still_closes() {
    let fs = SimFs::new(1);
    let log = log_in_recycled_file(&fs);
    let next = log.next_log_index();
    fs.set_capacity(Some(0));
    log.close().unwrap();
    fs.set_capacity(None);
    let (log, report) = Log::open_on(Arc::new(fs.clone()), options()).unwrap();
    assert!(log.next_log_index() == next && report.is_clean(), "{report}");
}

#[test]
fn tools_report_that_a_file_was_recycled() {
    let fs = SimFs::new(1);
    drop(log_in_recycled_file(&fs));
    let is_reported = || {
        let report = verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
        report.findings.iter().any(|finding| finding.detail.contains("is recycled"))
    };
    assert!(!is_reported(), "a clean end is not reported");
    // Without its end mark, the end of the data cannot be verified.
    let (_, report) = Log::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    let (path, end) = report.end.unwrap();
    let name = path.file_name().and_then(|name| name.to_str()).unwrap();
    fs.zero(Dir::Root, name, end + 40..end + 64);
    assert!(is_reported());
}

#[test]
fn a_full_disk_empties_the_pool() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    fill(&mut log);
    fill(&mut log);
    trim(&mut log);
    assert_eq!(pool_files(&fs).len(), 2);
    fs.set_capacity(Some(fs.used()));
    // The pool's files cannot be recycled yet, because a crash could restore their old names. The
    // rotation therefore deletes them to make room.
    log.rotate_now().unwrap();
    assert!(pool_files(&fs).is_empty() && !header(&fs, active_id(&log)).recycled);
    assert_readable(&log);
}

/// The background worker promptly recycles a trimmed file.
#[test]
fn the_next_segment_after_a_trim_uses_the_trimmed_file() {
    let fs = SimFs::new(1);
    // A worker that ran during the rotation could fill the pool with a new file before the trim.
    let options = options().background(true).manual_worker(true).reuse_files(1);
    let mut log = create(&fs, options.clone());
    fill(&mut log);
    trim(&mut log);
    let started = Instant::now();
    let is_ready = || {
        let writer = log.wal().writer();
        writer.space.file_pool.is_ready() && pool_files(&fs).len() == 1
    };
    while !is_ready() {
        assert!(started.elapsed().as_secs() < 20, "{:?}", fs.names(Dir::Tmp));
        log.run_worker(Duration::from_millis(5));
    }
    log.rotate_now().unwrap();
    assert!(header(&fs, active_id(&log)).recycled);
    let next = log.next_log_index();
    drop(log);
    let (log, report) = Log::open_on(Arc::new(fs), options).unwrap();
    assert!(report.is_clean() && log.next_log_index() == next, "{report}");
}

/// The scrubber may still be reading a trimmed segment when a full disk empties the pool.
#[test]
fn a_pass_waits_for_the_reader_of_a_spare_file_that_was_deleted() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options().background(true).scrub_rate(0));
    fill(&mut log);
    let segment = log.wal().sealed_segments().remove(0);
    let weak = Arc::downgrade(&segment);
    trim(&mut log);
    assert_eq!(pool_files(&fs).len(), 1);
    // A pass leaves a file that is still in the pool to a later one.
    log.wal().deleter.await_closes();
    log.wal().writer().space.file_pool.release_all();
    let handle_count = std::thread::scope(|scope| {
        scope.spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            drop(segment);
        });
        log.wal().deleter.await_closes();
        weak.strong_count()
    });
    assert_eq!(handle_count, 0);
}

#[test]
fn a_segment_is_not_recycled_while_a_backup_needs_it() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    fill(&mut log);
    fill(&mut log);
    let (source, target) = (fs.clone(), SimFs::new(2));
    let mut log = Some(log);
    let mut copied_names = Vec::new();
    let copied = backup(&source, &target, &mut |file| {
        copied_names.push(file.name.clone());
        // At the first call, only the newest segment has been copied. The backup's pin must protect
        // the older ones from this trim.
        if let Some(mut log) = log.take() {
            trim(&mut log);
            log.rotate_now().unwrap();
            log.rotate_now().unwrap();
            drop(log);
        }
    });
    let copied = copied.unwrap();
    assert_eq!(copied_names.len(), copied.files.len(), "the backup started over: {copied_names:?}");
    let (copy, _) = Log::open_on(Arc::new(target), options()).unwrap();
    assert_readable(&copy);
}

/// With the background worker running, reads stay correct under continuous writes and trims.
#[test]
fn a_continuously_trimmed_log_recycles_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let options = Options::new().segment_size(4 << 20).recent_max(64 << 10).reuse_files(1);
    let options = options.scrub_rate(1 << 30);
    let mut log = Log::create(&path, options.clone()).unwrap();
    let (mut used, mut next) = (0, 1);
    // While the worker waits for the disk, the segments that it has yet to index cannot be reused.
    let deadline = Instant::now() + Duration::from_secs(60);
    while used < 3 && (next < 4000 || Instant::now() < deadline) {
        let before = active_id(&log);
        while active_id(&log) == before {
            let payload = vec![b'a' + (next % 26) as u8; 30_000];
            log.append(&[Entry::new(next, 1, payload)]).unwrap();
            next += 1;
            if next % 20 == 0 {
                log.sync().unwrap();
                log.trim_prefix(next.saturating_sub(60)).unwrap();
                for index in (log.first_log_index()..next).step_by(7) {
                    let wanted = vec![b'a' + (index % 26) as u8; 30_000];
                    assert!(log.at(index).unwrap().payload == wanted, "entry {index}");
                }
                std::thread::yield_now();
            }
        }
        let disk = DiskFs::new(&path);
        let newest = segment_name(active_id(&log));
        let file = disk.open(Dir::Root, &newest, Access::Read).unwrap();
        let mut front = vec![0; 8192];
        file.read_at(&mut front, 0).unwrap();
        used += usize::from(SegmentHeader::decode(&front).unwrap().recycled);
    }
    assert!(used >= 3, "{used} files were used again");
    let first = log.first_log_index();
    log.close().unwrap();
    let (log, report) = Log::open(&path, options).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_eq!((log.first_log_index(), log.next_log_index()), (first, next));
    for index in first..next {
        let wanted = vec![b'a' + (index % 26) as u8; 30_000];
        assert!(log.at(index).unwrap().payload == wanted, "entry {index}");
    }
}

/// The copied tail can end at any offset. The padding between it and the marker must be zeroed,
/// even in a file full of stale batches.
#[test]
fn a_file_recycled_after_a_failed_sync_is_a_valid_segment() {
    let fs = SimFs::new(1);
    let mut log = create(&fs, options());
    fill(&mut log);
    fill(&mut log);
    trim(&mut log);
    log.rotate_now().unwrap();
    for _ in 0..5 {
        let next = log.next_log_index();
        log.append(&[Entry::new(next, 1, vec![b'a' + (next % 26) as u8; 3000])]).unwrap();
    }
    fs.inject(Fault::once(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    log.sync().expect("the log continues in a successor");
    assert!(header(&fs, active_id(&log)).recycled);
    let next = log.next_log_index();
    drop(log);
    let (log, report) = Log::open_on(Arc::new(fs), options()).unwrap();
    assert_eq!(log.next_log_index(), next, "{report}");
    assert_readable(&log);
}
