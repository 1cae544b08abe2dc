//! Regression tests for recovery, and directories that it must reject.

mod errors;

use std::sync::Arc;

use crate::{
    Class, Entry, EntryId, Error, Groups, HardState, Log, Options,
    error::{Evidence, Reason},
    fs::{
        Dir, Fs,
        sim::{Call, SimFs},
    },
    layout::{Classified, classify, index_name, segment_name},
};

fn options() -> Options {
    Options::new().segment_size(1 << 20).background(false)
}

fn on(fs: &SimFs) -> Arc<dyn Fs> {
    Arc::new(fs.clone())
}

fn newest(fs: &SimFs) -> u64 {
    let names = fs.list(Dir::Root).expect("lists");
    let id = |name: &str| match classify(Dir::Root, name) {
        Classified::Segment(id) => Some(id),
        _ => None,
    };
    names.iter().filter_map(|found| id(&found.name)).max().expect("a segment")
}

/// Regression test: the new segment's header recorded the smaller limit, so the next open reported
/// the large copied batch as corrupt.
#[test]
fn a_smaller_batch_max_does_not_invalidate_copied_batches() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(on(&fs), options()).expect("creates");
    let entry = Entry::new(1, 1, vec![7; 300 << 10]);
    log.append(std::slice::from_ref(&entry)).expect("appends, and is killed before the sync");
    let killed = fs.kill_image();
    let (log, report) = Log::open_on(on(&killed), options().batch_max(4096)).expect("opens");
    assert_eq!(report.batches_again, 1, "{report}");
    drop(log);
    let (log, report) = Log::open_on(on(&killed), options().batch_max(4096)).expect("opens again");
    assert_eq!(log.at(1).expect("there"), entry, "{report}");
}

/// Commit 0 means that nothing is committed, not that entry 0 is.
#[test]
fn the_loss_of_entry_0_is_reported() {
    for (first, commit, lost) in [(0, 0, 0), (1, 0, 1), (1, 2, 3), (5, 0, 5)] {
        let fs = SimFs::new(2);
        let options = options().first_index(first);
        let mut log = Log::create_on(on(&fs), options.clone()).expect("creates");
        if commit > 0 {
            let entries = [Entry::new(1, 1, "a"), Entry::new(2, 1, "b")];
            log.append(&entries).expect("appends");
            log.save_hard_state(HardState { term: 0, vote: None, commit }).expect("saves");
            log.sync().expect("syncs");
        }
        let next = log.next_log_index();
        log.append(&[Entry::new(next, 1, "lost")]).expect("appends");
        let killed = fs.kill_image();
        let name = segment_name(newest(&killed));
        let bytes = killed.read_file(Dir::Root, &name).expect("there");
        let at = bytes.windows(4).position(|w| w == b"lost").expect("there");
        let file = killed.open(Dir::Root, &name, crate::fs::Access::ReadWrite).expect("opens");
        file.write_at(b"torn", at as u64).expect("writes");
        drop(log);
        let (log, report) = Log::open_on(on(&killed), options).expect("opens");
        assert_eq!(report.maybe_lost, Some(lost), "first {first}, commit {commit}: {report}");
        assert_eq!(log.next_log_index(), next);
    }
}

fn segments(fs: &SimFs) -> usize {
    let names = fs.list(Dir::Root).expect("lists");
    names.iter().filter(|found| found.name.ends_with(".wal")).count()
}

/// Regression test: a node without a quorum left a segment and an index file behind at every start,
/// 203 files after 100 starts.
#[test]
fn restarts_with_few_writes_accumulate_no_files_and_lose_nothing() {
    let fs = SimFs::new(4);
    let mut log = Log::create_on(on(&fs), options()).expect("creates");
    log.append(&[Entry::new(1, 1, "x")]).expect("appends");
    let mut entries = 1;
    for term in 1..=300 {
        let vote = HardState { term, vote: Some(term % 3), commit: 0 };
        log.save_hard_state(vote).expect("votes");
        if term % 50 == 0 {
            entries += 1;
            log.append(&[Entry::new(entries, term, "y")]).expect("appends");
        }
        if term % 2 == 0 {
            log.sync().expect("syncs");
            log.close().expect("closes");
        } else {
            drop(log);
        }
        let (opened, report) = Log::open_on(on(&fs), options()).expect("opens");
        assert_eq!(
            (opened.hard_state(), opened.last_log_index()),
            (vote, Some(entries)),
            "{report}"
        );
        assert!(report.is_clean() && report.removed.is_empty(), "{report}");
        log = opened;
    }
    assert!(segments(&fs) <= 2, "{} segments", segments(&fs));
    assert_eq!(log.at(1).expect("there").payload, "x");
    assert_eq!(log.written().sequence(), 301 + entries - 1, "sequence numbers continue");
}

/// The replacement segment must preserve truncations, trims and metadata slots.
#[test]
fn replacing_the_newest_segment_preserves_its_changes() {
    let fs = SimFs::new(5);
    let mut log = Log::create_on(on(&fs), options()).expect("creates");
    let entries: Vec<Entry> = (1..40).map(|i| Entry::new(i, 1, vec![7; 4000])).collect();
    log.append(&entries).expect("appends");
    log.close().expect("closes");
    let (mut log, _) = Log::open_on(on(&fs), options()).expect("opens");
    let before = segments(&fs);
    log.trim_tail(30).expect("truncates");
    log.append(&[Entry::new(30, 2, "another")]).expect("appends");
    log.trim_prefix(10).expect("trims");
    log.save_meta(3, Class::Promise, b"promise").expect("saves");
    log.save_meta(4, Class::Ordered, b"slot").expect("saves");
    drop(log);
    for _ in 0..3 {
        let (log, report) = Log::open_on(on(&fs), options()).expect("opens");
        assert_eq!((log.first_log_index(), log.next_log_index()), (10, 31), "{report}");
        assert_eq!(log.at(29).expect("there"), entries[28]);
        assert_eq!(log.at(30).expect("there"), Entry::new(30, 2, "another"));
        assert_eq!((log.meta(3), log.meta(4)), (Some("promise".into()), Some("slot".into())));
        assert_eq!(segments(&fs), before);
    }
}

/// Regression test: a copy taken while the segment was active has a matching header and length.
/// Recovery reported a clean end, and only a later read failed.
#[test]
fn an_older_copy_in_place_of_a_sealed_segment_is_refused_at_open() {
    let fs = SimFs::new(6);
    let mut log = Log::create_on(on(&fs), options().segment_size(64 << 10)).expect("creates");
    let mut append = |index| {
        log.append(&[Entry::new(index, 1, vec![1; 1000])]).expect("appends");
        log.sync().expect("syncs");
    };
    (1..20).for_each(&mut append);
    let first = segment_name(newest(&fs));
    let older = fs.read_file(Dir::Root, &first).expect("there");
    (20..200).for_each(&mut append);
    log.close().expect("closes");
    assert_ne!(segment_name(newest(&fs)), first);
    let intact = fs.read_file(Dir::Root, &first).expect("there");
    assert_eq!(older.len(), intact.len(), "the segment is preallocated");
    drop(Log::open_on(on(&fs), options()).expect("opens"));
    fs.write_file(Dir::Root, &first, &older);
    match Log::open_on(on(&fs), options()) {
        Err(Error::Corrupt(damage)) => {
            assert!(damage.file.ends_with(&first), "{damage}");
            assert!(matches!(damage.evidence, Evidence::SealedEnd(_)), "{damage}");
        }
        other => panic!("not refused: {other:?}"),
    }
    fs.write_file(Dir::Root, &first, &intact);
    let (log, _) = Log::open_on(on(&fs), options()).expect("opens again");
    assert_eq!(log.entries(1..200, u64::MAX).filter(Result::is_ok).count(), 199);
}

#[test]
fn a_sealed_segment_without_its_successor_is_refused_where_the_index_file_proves_it() {
    let fs = SimFs::new(3);
    let mut log = Log::create_on(on(&fs), options().segment_size(64 << 10)).expect("creates");
    for index in 1..200 {
        log.append(&[Entry::new(index, 1, vec![1; 1000])]).expect("appends");
    }
    log.close().expect("closes");
    let last = newest(&fs);
    assert!(last > 2);
    fs.unlink(Dir::Root, &segment_name(last)).expect("removes");
    match Log::open_on(on(&fs), options()) {
        Err(Error::Corrupt(damage)) => {
            assert_eq!(damage.reason, Reason::MissingSegment);
            assert_eq!(damage.evidence, Evidence::IndexWithoutSuccessor);
        }
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn groups_survive_a_kill_and_a_close() {
    let fs = SimFs::new(8);
    let groups = Groups::create_on(on(&fs), options()).expect("creates");
    let mut own = groups.default_log().expect("free");
    own.append(&[Entry::new(1, 1, "own")]).expect("appends");
    let mut logs = groups.add_all([7, 8, u64::MAX]).expect("adds");
    for (log, term) in logs.iter_mut().zip(1..) {
        log.save_hard_state(HardState { term, vote: Some(term), commit: 0 }).expect("votes");
        let entries: Vec<Entry> = (1..=40).map(|i| Entry::new(i, term, vec![9; 9000])).collect();
        for some in entries.chunks(9) {
            log.append(some).expect("appends");
        }
    }
    drop((own, logs));
    groups.remove(8).expect("removes");
    let mut disk = fs.kill_image();
    for round in 0..4 {
        let (groups, report) = Groups::open_on(on(&disk), options()).expect("opens");
        let keys: Vec<u64> = groups.list().iter().map(|info| info.key).collect();
        assert_eq!(keys, [7, u64::MAX], "{report}");
        assert_eq!(groups.default_log().expect("free").at(1).expect("there").payload, "own");
        for (key, term) in [(7, 1), (u64::MAX, 3)] {
            let mut log = groups.get(key).expect("exists");
            assert_eq!(log.hard_state(), HardState { term, vote: Some(term), commit: 0 });
            let read = log.entries(1..41 + round, u64::MAX).collect::<Result<Vec<_>, _>>();
            let read = read.expect("reads");
            assert!(read.iter().zip(1..).all(|(e, i)| e.id == EntryId::new(i, term)), "{key}");
            assert_eq!(read.len() as u64, 40 + round);
            log.append(&[Entry::new(41 + round, term, "more")]).expect("appends");
        }
        if round % 2 == 0 {
            groups.close().expect("closes");
        } else {
            disk = disk.kill_image();
        }
    }
}

#[test]
fn one_scan_serves_all_groups_whose_index_file_was_deleted_after_the_open() {
    const GROUP_COUNT: u64 = 40;
    let entry = |key: u64| Entry::new(1, 1, key.to_le_bytes().to_vec());
    let fs = SimFs::new(1);
    let groups = Groups::create_on(on(&fs), options()).unwrap();
    for (key, mut log) in (0..).zip(groups.add_all(0..GROUP_COUNT).unwrap()) {
        log.append(&[entry(key)]).unwrap();
    }
    let sealed = newest(&fs);
    groups.default_log().unwrap().rotate_now().unwrap();
    groups.close().unwrap();
    let count_reads = |deletes_index: bool| {
        let fs = fs.kill_image();
        let (groups, _) = Groups::open_on(on(&fs), options()).unwrap();
        if deletes_index {
            fs.remove_file(Dir::Root, &index_name(sealed));
        }
        let before = fs.count(Call::Read);
        for key in 0..GROUP_COUNT {
            assert_eq!(groups.get(key).unwrap().at(1).unwrap(), entry(key));
        }
        fs.count(Call::Read) - before
    };
    // A scan for each group would add at least one read for each.
    assert!(count_reads(true) < count_reads(false) + GROUP_COUNT - 1);
}

/// Without the standby files, the open must be able to replace a segment that has no entries.
#[test]
fn a_loaded_segment_keeps_few_versions() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(on(&fs), options()).unwrap();
    for value in 0..=u8::MAX {
        log.write(crate::Batch::new().save_meta(20, Class::Ordered, vec![value; 3000])).unwrap();
    }
    log.close().unwrap();
    fs.names(Dir::Tmp).iter().for_each(|name| fs.remove_file(Dir::Tmp, name));
    let tail = super::diagnose(&on(&fs), &options()).unwrap().tail;
    let (_, batches) = tail.all(u64::MAX).unwrap();
    let kept: Vec<_> = tail.records_after(0).map(|record| record.seq).collect();
    assert_eq!((batches.len(), kept[0]), (256, batches[0].seq));
    assert!(kept[1] >= batches[250].seq, "{kept:?}");
    for _ in 0..2 {
        let (log, _) = Log::open_on(on(&fs), options()).unwrap();
        assert_eq!(log.meta(20).unwrap(), vec![u8::MAX; 3000]);
    }
}
