mod creations;
mod damage;
mod ids;
mod readable;
mod refill;
mod writer;

use std::sync::Arc;

use super::*;
use crate::{
    batch::groups::IDLE_SEQS,
    entry::Entry,
    fs::{Dir, sim::SimFs},
    hard_state::HardState,
    layout::segment_name,
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn create() -> (Arc<SimFs>, Groups) {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(Arc::clone(&fs) as Arc<dyn Fs>, options()).unwrap();
    (fs, groups)
}

fn group_error<T>(result: Result<T>) -> GroupError {
    match result.map(drop) {
        Err(Error::Group { why, .. }) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn unsynced_groups_share_the_sync_of_their_first_write() {
    let fs = Arc::new(SimFs::new(1));
    let options = options().segment_size(4 << 20);
    let groups = Groups::create_on(Arc::clone(&fs) as Arc<dyn Fs>, options.clone()).unwrap();
    drop(groups.add(0).unwrap());
    let syncs = || fs.count(crate::fs::sim::Call::Sync);
    let before = syncs();
    for key in 1..=20 {
        groups.add_unsynced([key]).unwrap();
    }
    assert_eq!(group_error(groups.add_unsynced([21, 20])), GroupError::Exists);
    let mut last = groups.get(20).unwrap();
    last.append_commands(1, ["x"]).unwrap();
    assert_eq!(syncs(), before);
    last.sync().unwrap();
    let mut rng = crate::fs::sim::Rng::new(1);
    for image in fs.crash_images(crate::fs::sim::Model::Strict, 8, &mut rng) {
        let (groups, _) = Groups::open_on(Arc::new(image.fs), options.clone()).unwrap();
        assert_eq!(groups.list().len(), 21);
    }
}

#[test]
fn no_log_is_created_implicitly_beside_another_store() {
    let cases = [
        ("0000000000000001.raftlog", "raft-engine"),
        ("0000000000000007.rewrite", "raft-engine"),
        ("MANIFEST-000005", "RocksDB"),
        ("0000000000000000-0000000000000000.wal", "etcd"),
        ("raft.redb", "redb"),
    ];
    let open =
        |fs: &SimFs| Groups::open_on(Arc::new(fs.clone()), options().create_if_missing(true));
    let with_file = |name| {
        let fs = SimFs::new(1);
        fs.make_dirs().unwrap();
        fs.write_file(Dir::Root, name, b"data");
        fs
    };
    for (name, store) in cases {
        let fs = with_file(name);
        let error = open(&fs).unwrap_err();
        assert!(matches!(error, Error::OtherStore { .. }), "{error}");
        assert!(error.to_string().contains(name) && error.to_string().contains(store), "{error}");
        assert_eq!(fs.names(Dir::Root), [name]);
    }
    let (_, report) = open(&with_file("closed-0")).unwrap();
    assert!(report.to_string().contains("closed-0"), "{report}");
}

#[test]
fn a_key_has_one_group_and_a_group_has_one_handle() {
    let (_, groups) = create();
    assert_eq!(group_error(groups.get(7)), GroupError::Unknown);
    let seven = groups.add(7).unwrap();
    assert_eq!(group_error(groups.add(7)), GroupError::Exists);
    assert_eq!(group_error(groups.add_all([8, 9, 8])), GroupError::Exists);
    assert_eq!(group_error(groups.get(8)), GroupError::Unknown, "all or none");
    assert_eq!(group_error(groups.get(7)), GroupError::InUse);
    assert_eq!(group_error(groups.remove(7)), GroupError::InUse);
    drop(seven);
    assert!(groups.get(7).is_ok());
    groups.remove(7).unwrap();
    assert_eq!(group_error(groups.remove(7)), GroupError::Unknown);
    let own = groups.default_log().unwrap();
    assert_eq!(group_error(groups.default_log()), GroupError::InUse);
    drop(own);
    assert!(groups.default_log().is_ok());
}

#[test]
fn the_report_of_an_open_counts_groups() {
    let (fs, groups) = create();
    drop(groups.add_all([7, 8]).unwrap());
    let describe = || {
        let (_, report) = Groups::open_on(fs.clone(), options()).unwrap();
        let line = report.to_string().lines().next().unwrap().to_owned();
        line.split(", incarnation").next().unwrap().split_once(": ").unwrap().1.to_owned()
    };
    drop(groups);
    assert_eq!(describe(), "2 groups");
    let (mut log, _) = Log::open_on(fs.clone(), options()).unwrap();
    log.append_commands(1, ["a"]).unwrap();
    log.close().unwrap();
    assert_eq!(describe(), "2 groups, entries 1..1 in the default log");
}

fn segments(fs: &SimFs) -> usize {
    fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count()
}

/// Appends entries until the given number of segments has been created.
fn fill(log: &mut Log, files: u64) {
    let until = log.incarnation() + files;
    while log.incarnation() < until {
        log.append_commands(1, [vec![7; 4000]]).unwrap();
    }
}

#[test]
fn only_the_first_group_rotates_to_the_multi_group_format() {
    let (_, groups) = create();
    let says_groups =
        || groups.engine.wal().writer().stream.active().header.format == Format::Groups;
    let mut own = groups.default_log().unwrap();
    own.append_commands(1, ["a"]).unwrap();
    own.rotate_now().unwrap();
    assert_eq!((own.incarnation(), says_groups()), (2, false));
    assert!(groups.add_all([]).unwrap().is_empty() && !says_groups());
    let seven = groups.add(7).unwrap();
    assert_eq!((own.incarnation(), says_groups()), (3, true));
    drop((seven, groups.add(8).unwrap()));
    assert_eq!(own.incarnation(), 3, "the file has room for others");
    groups.remove(7).unwrap();
    groups.remove(8).unwrap();
    own.rotate_now().unwrap();
    assert!(says_groups(), "older files may name groups");
}

#[test]
fn a_recreated_group_is_empty_and_has_a_new_log_id() {
    let (_, groups) = create();
    let mut log = groups.add(7).unwrap();
    log.append_commands(1, ["old"]).unwrap();
    log.save_vote(3, 1).unwrap();
    let (id, reader) = (log.log_id(), log.reader());
    let mut entries = reader.entries(1..2, u64::MAX);
    assert_ne!(id, groups.default_log().unwrap().log_id());
    drop(log);
    groups.remove(7).unwrap();
    let log = groups.add(7).expect("the key is free");
    assert_eq!((log.last_id(), log.hard_state()), (None, HardState::default()));
    assert_ne!(log.log_id(), id);
    assert_eq!(entries.next().unwrap().expect("reads its version to the end").payload, "old");
    assert!(matches!(reader.at(1), Err(Error::Trimmed { index: 1, first: 2 })));
    assert_eq!((reader.last_log_index(), reader.term_at(1).unwrap()), (None, 1));
}

#[test]
fn a_reader_of_a_removed_group_keeps_no_segment_open() {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options().reuse_files(0)).unwrap();
    let [mut removed, mut other] = [1, 2].map(|key| groups.add(key).unwrap());
    fill(&mut removed, 3);
    let segments: Vec<_> = other.wal().writer().stream.chain().iter().map(Arc::downgrade).collect();
    let reader = removed.reader();
    drop(removed);
    groups.remove(1).unwrap();
    for _ in 0..2 {
        other.rotate_now().unwrap();
    }
    other.reclaim().unwrap();
    assert_eq!(segments.iter().filter_map(std::sync::Weak::upgrade).count(), 0);
    assert_eq!(reader.entries(reader.first_log_index()..Index::MAX, u64::MAX).count(), 0);
}

#[test]
fn a_multi_group_batch_that_is_invalid_for_one_log_changes_none() {
    let (_, groups) = create();
    let [mut a, mut b] = <[Log; 2]>::try_from(groups.add_all([1, 2]).unwrap()).unwrap();
    let entry = |index, text: &'static str| {
        let mut batch = Batch::new();
        batch.append([Entry::new(index, 1, text)]);
        batch
    };
    let refused = groups.write([(&mut a, &entry(1, "a")), (&mut b, &entry(2, "b"))]);
    assert!(matches!(refused, Err(Error::Invalid(InvalidBatch::Gap { .. }))), "{refused:?}");
    assert_eq!((a.last_id(), b.last_id()), (None, None));
    groups.write([(&mut a, &entry(1, "a")), (&mut b, &entry(1, "b"))]).unwrap();
    a.rotate_now().unwrap();
    assert_eq!(
        (&a.at(1).unwrap().payload[..], &b.at(1).unwrap().payload[..]),
        (&b"a"[..], &b"b"[..])
    );
    let (_, others) = create();
    let mut stranger = others.default_log().unwrap();
    let refused = groups.write([(&mut a, &entry(2, "a")), (&mut stranger, &entry(1, "b"))]);
    assert!(matches!(refused, Err(Error::Invalid(InvalidBatch::OtherDirectory))), "{refused:?}");
}

/// Creates a group that wrote once, and one that keeps writing and trimming.
fn lagging_and_busy(groups: &Groups) -> [Log; 2] {
    let [mut late, mut busy] = <[Log; 2]>::try_from(groups.add_all([1, 2]).unwrap()).unwrap();
    late.append_commands(1, ["a", "b"]).unwrap();
    fill(&mut busy, 5);
    busy.trim_prefix(busy.next_log_index()).unwrap();
    [late, busy]
}

#[test]
fn a_lagging_group_retains_no_old_segments() {
    let (fs, groups) = create();
    let [mut late, mut busy] = lagging_and_busy(&groups);
    let oldest = groups.list()[0].oldest;
    busy.reclaim().unwrap();
    assert_eq!(segments(&fs), 2, "the newest, and the one before it");
    assert!(groups.list()[0].oldest > oldest);
    let newest = late.incarnation();
    late.reclaim().unwrap();
    assert_eq!(late.incarnation(), newest);
    late.append_commands(1, ["c"]).unwrap();
    let all = |log: &Log| log.entries(1..9, 99).map(|e| e.unwrap().payload).collect::<Vec<_>>();
    assert_eq!(all(&late), ["a", "b", "c"]);
    late.sync().unwrap();
    drop((late, busy, groups));
    let (groups, report) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    assert!(report.is_clean(), "{report}");
    let late = groups.get(1).unwrap();
    assert_eq!(all(&late), ["a", "b", "c"]);
    assert_eq!(late.at(2).unwrap().payload, "b");
}

#[test]
fn an_entry_that_cannot_be_read_keeps_its_file_until_it_is_trimmed() {
    let (fs, groups) = create();
    let [mut late, mut busy] = lagging_and_busy(&groups);
    busy.sync().unwrap();
    let oldest = groups.list()[0].oldest.unwrap();
    let name = segment_name(oldest);
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    // The two payloads are adjacent.
    let at = bytes.windows(2).position(|pair| pair == b"ab").unwrap();
    fs.flip_bit(Dir::Root, &name, at as u64 + 1, 0);
    groups.engine.wal().clear_caches();
    busy.reclaim().unwrap();
    assert_eq!(groups.list()[0].oldest, Some(oldest), "one is rewritten, one is faulty");
    assert_eq!(late.at(1).unwrap().payload, "a");
    assert!(late.at(2).is_err());
    late.trim_prefix(3).unwrap();
    late.reclaim().unwrap();
    assert_eq!(segments(&fs), 2);
}

#[test]
fn disk_usage_is_a_bounded_multiple_of_the_live_data() {
    let (fs, groups) = create();
    let mut logs = groups.add_all(0..10).unwrap();
    let entry = vec![7; 1000];
    // Nine of ten groups keep their first 20 entries, the last one its newest 20.
    for log in &mut logs {
        log.append_commands(1, vec![entry.clone(); 10]).unwrap();
        log.append_commands(1, vec![entry.clone(); 10]).unwrap();
    }
    let (live, size) = (10 * 20 * 1000, 64 << 10);
    let busy = &mut logs[9];
    for _ in 0..600 {
        busy.append_commands(1, [entry.clone()]).unwrap();
        busy.trim_prefix(busy.next_log_index() - 20).unwrap();
        busy.reclaim().unwrap();
        let files = segments(&fs) as u64 * size;
        assert!(files <= 5 * live + 4 * size, "{files}");
    }
    assert!(busy.incarnation() > 12);
    for log in &logs[..9] {
        assert_eq!(
            log.entries(1..99, u64::MAX)
                .filter(|e| e.as_ref().is_ok_and(|e| e.payload == entry))
                .count(),
            20
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_write_by_a_long_idle_group_is_followed_by_a_marker() {
    let options = options().segment_size(64 << 20).recent_max(1 << 20);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let [mut late, mut busy] = <[Log; 2]>::try_from(groups.add_all([1, 2]).unwrap()).unwrap();
    let step = |log: &mut Log| {
        let end = || groups.engine.wal().writer().stream.offsets().end();
        let before = end();
        log.append_commands(1, ["a"]).unwrap();
        end() - before
    };
    let (alone, silent) = (step(&mut late), u64::from(IDLE_SEQS));
    for _ in 1..silent {
        busy.append_commands(1, ["a"]).unwrap();
    }
    assert!(step(&mut late) > alone, "a marker follows it");
    assert_eq!(step(&mut late), alone);
}

#[test]
fn a_busy_store_writes_a_marker_every_mebibyte() {
    let options = options().segment_size(64 << 20);
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(Arc::clone(&fs) as _, options.clone()).unwrap();
    let [mut hit, mut busy] = <[Log; 2]>::try_from(groups.add_all([1, 2]).unwrap()).unwrap();
    hit.append_commands(1, ["bad"]).unwrap();
    let (name, at) = {
        let writer = groups.engine.wal().writer();
        (segment_name(writer.stream.active().id()), writer.stream.offsets().end() - 40)
    };
    for _ in 0..300 {
        busy.append_commands(1, [vec![7; 4000]]).unwrap();
        busy.sync().unwrap();
    }
    drop((hit, busy, groups));
    // The header of the first batch.
    fs.garble(Dir::Root, &name, at - 40..at, 3);
    let (groups, _) = Groups::open_on(Arc::new(fs.kill_image()), options).unwrap();
    assert!(matches!(groups.get(1), Err(Error::Corrupt(_))));
    assert_eq!(groups.get(2).unwrap().next_log_index(), 301);
}

#[test]
fn a_trim_of_any_group_frees_space_on_a_full_disk() {
    let (fs, groups) = create();
    let [mut a, mut b] = <[Log; 2]>::try_from(groups.add_all([1, 2]).unwrap()).unwrap();
    fs.set_capacity(Some(fs.used() + (200 << 10)));
    let full = loop {
        if let Err(e) = a.append_commands(1, [vec![7; 4000]]) {
            break e;
        }
    };
    assert!(matches!(full, Error::Full { .. }), "{full}");
    fs.set_capacity(Some(fs.used()));
    b.save_vote(4, 1).unwrap();
    b.sync().unwrap();
    assert!(matches!(b.append_commands(4, [vec![7; 4000]]), Err(Error::Full { .. })));
    a.trim_prefix(a.next_log_index()).unwrap();
    a.reclaim().unwrap();
    b.append_commands(4, [vec![7; 4000]]).unwrap();
    b.sync().unwrap();
}

#[test]
fn threads_write_to_separate_groups_and_share_syncs() {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(Arc::clone(&fs) as _, options().background(true)).unwrap();
    let logs = groups.add_all(0..8).unwrap();
    std::thread::scope(|scope| {
        for (key, mut log) in (0_u64..).zip(logs) {
            scope.spawn(move || {
                for n in 1..=50_u64 {
                    let ticket = log.append_commands(1, [format!("{key} {n}")]).unwrap();
                    log.syncer().wait(ticket).unwrap();
                    if n == 30 {
                        log.trim_prefix(20).unwrap();
                    }
                }
                let appender = log.appender();
                assert_eq!(appender.commit(format!("{key} 51")).unwrap().index, 51);
                drop(log);
                let closed = appender.commit("late");
                assert!(matches!(closed, Err(Error::Poisoned { .. })), "{closed:?}");
            });
        }
    });
    for key in 0..8 {
        let log = groups.get(key).unwrap();
        let found: Vec<_> = log.entries(20..99, u64::MAX).map(|e| e.unwrap().payload).collect();
        let wanted: Vec<_> = (20..=51).map(|n| format!("{key} {n}")).collect();
        assert_eq!(found, wanted);
    }
    let mut left = groups.get(1).unwrap();
    groups.close().unwrap();
    assert!(matches!(left.append_commands(1, ["late"]), Err(Error::Poisoned { .. })));
    assert_eq!(left.at(20).unwrap().payload, "1 20");
}

/// Regression test: every thread that found the segment full created another one.
#[test]
fn threads_that_find_a_segment_full_together_rotate_once() {
    let begun = |threads: u64| {
        let fs = Arc::new(SimFs::new(1));
        let groups = Groups::create_on(fs, options()).unwrap();
        let logs = groups.add_all(0..threads).unwrap();
        std::thread::scope(|scope| {
            for mut log in logs {
                scope.spawn(move || {
                    for _ in 0..960 / threads {
                        log.append_commands(1, [vec![7; 1000]]).unwrap();
                    }
                });
            }
        });
        groups.default_log().unwrap().incarnation()
    };
    let (alone, together) = (begun(1), begun(16));
    assert!(alone > 10 && together <= alone + alone / 4, "{together} files instead of {alone}");
}

/// Entries need the rewrite pool too, so a file that grew far ahead of it would waste its space.
#[test]
fn a_full_disk_leaves_entries_the_space_of_a_fully_allocated_segment() {
    const SEGMENT_LEN: u64 = 32 << 20;
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(SEGMENT_LEN).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut log = groups.add(1).unwrap();
    let payload = bytes::Bytes::from(vec![7; 256 << 10]);
    while log.wal().writer().stream.active().disk_len() < SEGMENT_LEN {
        log.append_commands(1, [payload.clone()]).unwrap();
    }
    fs.set_capacity(Some(fs.used()));
    while log.live_bytes() < SEGMENT_LEN / 4 * 3 {
        log.append_commands(1, [payload.clone()]).unwrap();
    }
}

#[test]
fn rotations_leave_an_idle_group_alone_and_it_can_write_again() {
    let (fs, groups) = create();
    let [mut idle, mut busy] = [1, 2].map(|key| groups.add(key).unwrap());
    idle.append_commands(1, ["before"]).unwrap();
    fill(&mut busy, 1);
    let published = Arc::clone(&idle.reader().published);
    // A change to a version that someone holds would replace it.
    let held = published.version();
    fill(&mut busy, 3);
    assert!(Arc::ptr_eq(&held, &published.version()));
    idle.append_commands(1, ["after"]).unwrap();
    fill(&mut busy, 2);
    let payloads = |log: &Log| [1, 2].map(|index| log.at(index).unwrap().payload);
    assert_eq!(payloads(&idle), ["before", "after"]);
    let (reopened, _) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    assert_eq!(payloads(&reopened.get(1).unwrap()), ["before", "after"]);
}

#[test]
fn an_index_that_no_reader_accepts_is_refused() {
    let (_fs, groups) = create();
    let mut log = groups.add(1).unwrap();
    log.reset(Index::MAX, None).unwrap();
    let mark = crate::SnapshotMark { id: crate::EntryId::new(Index::MAX, 1), size: 1, crc: 0 };
    for batch in [Batch::new().trim_tail(Index::MAX), Batch::new().mark_snapshot(mark)] {
        let refused = log.write(batch).unwrap_err();
        assert!(matches!(refused, Error::Invalid(InvalidBatch::IndexSpace)), "{refused}");
    }
}
