//! Batches that append and trim on a full disk, from which another program takes all free space.

use std::sync::Arc;

use crate::{
    Class, Entry, EntryId, Error, GroupBatch, Groups, Options, Result,
    fs::sim::{Model, Rng, SimFs},
};

const SEGMENT_LEN: u64 = 2 << 20;
const GROUP_COUNT: u64 = 200;
/// A borrowing batch appends its record to the group with this key plus that of the trimmed one.
const RECORDS: u64 = 1000;

fn options() -> Options {
    Options::new().segment_size(SEGMENT_LEN).batch_max(4 * SEGMENT_LEN).background(false)
}

fn take_free_space(fs: &SimFs) {
    fs.set_capacity(Some(fs.used()));
}

fn next_index(groups: &Groups, key: u64) -> u64 {
    groups.writer().reader(key).unwrap().next_log_index()
}

fn append(groups: &Groups, key: u64, len: usize) -> GroupBatch {
    let mut batch = GroupBatch::new();
    batch.group(key).append([Entry::new(next_index(groups, key), 0, vec![7; len])]);
    batch
}

/// Gives every group an equal share of each segment, until the disk is full.
fn fill() -> (SimFs, Groups) {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    groups.add_unsynced(0..GROUP_COUNT).unwrap();
    for key in (0..GROUP_COUNT).cycle() {
        // The last segment is allocated by then, and is filled to its end.
        if fs.used() > 7 * SEGMENT_LEN {
            take_free_space(&fs);
        }
        match groups.writer().write(&append(&groups, key, 8000)) {
            Err(Error::Full { .. }) => break,
            written => drop(written.unwrap()),
        }
    }
    groups.writer().syncer().sync().unwrap();
    take_free_space(&fs);
    (fs, groups)
}

fn borrow(groups: &Groups, mut batch: GroupBatch) -> Result<()> {
    let part = |key| (groups.get(key).unwrap(), batch.group(key).clone());
    let mut parts: Vec<_> = groups.list().iter().map(|group| group.key).map(part).collect();
    groups.write_to_reclaim(parts.iter_mut().map(|(log, ops)| (log, &*ops))).map(drop)
}

fn trim_with_record(groups: &Groups, key: u64, len: usize) -> Result<()> {
    groups.add_to_reclaim([RECORDS + key])?;
    let mut batch = append(groups, RECORDS + key, len);
    batch.group(key).trim_prefix(next_index(groups, key));
    borrow(groups, batch)
}

/// Opens a log on a disk without free space, and reads all of it.
fn open(fs: &SimFs) -> Groups {
    take_free_space(fs);
    let (groups, report) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
    assert_eq!(report.read_only, None);
    for group in groups.list() {
        let reader = groups.writer().reader(group.key).unwrap();
        assert!(reader.data_loss() <= Some(crate::DataLoss::UnprovenTail));
        let all = reader.entries(reader.first_log_index()..reader.next_log_index(), u64::MAX);
        all.for_each(|entry| drop(entry.unwrap()));
    }
    groups
}

/// Trims three groups in four, so that every segment keeps live entries.
fn assert_recovers(groups: &Groups) {
    for key in (0..GROUP_COUNT).filter(|key| key % 4 > 0) {
        groups.get(key).unwrap().trim_prefix(next_index(groups, key)).unwrap();
    }
    groups.default_log().unwrap().reclaim().unwrap();
    groups.writer().write(&append(groups, 0, 8000)).unwrap();
}

#[test]
fn trims_that_each_free_little_of_a_segment_all_get_space_for_their_records() {
    let (fs, groups) = fill();
    // Each group has about 50 KB, of which 8 KB are in the oldest segment.
    let len = 40_000;
    assert!(matches!(groups.writer().write(&append(&groups, 0, len)), Err(Error::Full { .. })));
    // Less than a quarter of the log becomes garbage, which starts no ordinary pass.
    for key in 0..GROUP_COUNT / 5 {
        trim_with_record(&groups, key, len).unwrap_or_else(|error| panic!("{key}: {error}"));
    }
    assert_recovers(&open(&fs.kill_image()));
}

#[test]
#[ignore = "slow"]
fn batches_that_free_nothing_leave_enough_for_trims_and_for_reclamation() {
    for len in [1000, 3000, 8000] {
        let (fs, groups) = fill();
        let mut count = 0;
        while borrow(&groups, append(&groups, 0, len)).is_ok() {
            take_free_space(&fs);
            count += 1;
        }
        assert!(count > 0);
        assert_recovers(&open(&fs.kill_image()));
        trim_with_record(&groups, 1, 40_000).unwrap_or_else(|error| panic!("{len}: {error}"));
    }
}

/// Fills the disk with `count` segments. [`assert_recovers`] trims nothing in the first `live_count`
/// of them, whose batches come from `live_batch`.
fn fill_behind_live_segments(
    segment_len: u64,
    [live_count, count]: [u64; 2],
    live_batch: impl Fn(&Groups) -> GroupBatch,
) -> Groups {
    let fs = SimFs::new(1);
    let options = options().segment_size(segment_len);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    groups.add_unsynced(0..GROUP_COUNT).unwrap();
    let active = || groups.default_log().unwrap().incarnation();
    let first = active();
    while active() < first + live_count {
        groups.writer().write(&live_batch(&groups)).unwrap();
    }
    while groups.writer().write(&append(&groups, 1, 8000)).is_ok() {
        if active() >= first + count {
            take_free_space(&fs);
        }
    }
    groups
}

#[test]
#[ignore = "slow"]
fn the_headers_of_alternating_tags_cannot_be_borrowed() {
    let groups = fill_behind_live_segments(32 << 20, [1, 3], |groups| {
        let ids = (next_index(groups, 0)..).map(|index| EntryId { index, term: 0, tag: index % 2 });
        let mut batch = GroupBatch::new();
        batch.group(0).append(ids.take(50).map(|id| Entry::with_id(id, vec![7; 200])));
        batch
    });
    while borrow(&groups, append(&groups, 0, 500_000)).is_ok() {}
    assert_recovers(&groups);
}

#[test]
fn a_state_that_grows_on_a_full_disk_leaves_the_pool_to_rewrites() {
    for count in [100, 200, 300, 400].into_iter().skip(hardlog_effort::budget(3, 0)) {
        let groups = fill_behind_live_segments(512 << 10, [10, 40], |it| append(it, 0, 2000));
        for key in RECORDS..RECORDS + count {
            groups.add_to_reclaim([key]).unwrap();
        }
        assert_recovers(&groups);
    }
}

#[test]
fn refused_batches_do_not_let_votes_use_up_the_pool() {
    let (fs, groups) = fill();
    let mut vote_count = 0_u64;
    for _ in 0..30 {
        loop {
            let mut vote = GroupBatch::new();
            vote.group(0).save_meta(1, Class::Ordered, vote_count.to_le_bytes().repeat(500));
            match groups.writer().write(&vote) {
                Err(Error::Full { .. }) => break,
                written => drop(written.unwrap()),
            }
            vote_count += 1;
        }
        assert!(borrow(&groups, append(&groups, 0, 6_000_000)).is_err());
        take_free_space(&fs);
    }
    assert!(vote_count * 4000 < SEGMENT_LEN / 2, "{vote_count} votes");
    assert_recovers(&groups);
}

#[test]
fn a_batch_may_borrow_what_it_drops_from_the_oldest_segment_and_is_atomic() {
    let (fs, groups) = fill();
    groups.add_to_reclaim([RECORDS]).unwrap();
    let mut batch = append(&groups, RECORDS, 900_000);
    assert!(matches!(borrow(&groups, batch.clone()), Err(Error::Full { .. })));
    for key in (0..GROUP_COUNT).filter(|key| key % 4 > 0) {
        batch.group(key).trim_prefix(next_index(&groups, key));
    }
    let (sender, images) = std::sync::mpsc::channel();
    fs.on_step(move |fs, _| drop(sender.send(fs.kill_image())));
    borrow(&groups, batch.clone()).unwrap();
    groups.writer().syncer().sync().unwrap();
    fs.clear_hook();
    let mut rng = Rng::new(1);
    let mut outcomes = [0; 2];
    for killed in images.try_iter().step_by(hardlog_effort::budget(4, 1)) {
        let cut: Vec<_> = killed.crash_images(Model::Strict, 2, &mut rng).collect();
        for fs in cut.into_iter().map(|image| image.fs).chain([killed]) {
            let groups = open(&fs);
            let last = |key| groups.writer().reader(key).ok()?.last_log_index();
            assert_eq!(last(RECORDS).is_some(), last(1).is_none());
            outcomes[usize::from(last(RECORDS).is_some())] += 1;
            assert_recovers(&groups);
        }
    }
    assert!(outcomes[0] > 0, "{outcomes:?}");
    let groups = open(&fs.kill_image());
    assert_eq!(next_index(&groups, RECORDS), 2);
    assert_recovers(&groups);
}

#[test]
#[cfg(feature = "compression")]
fn a_batch_borrows_only_what_its_trim_frees_of_shared_blocks() {
    let rng = &mut Rng::new(1);
    let mut noise =
        |len: usize| (0..len / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect::<Vec<_>>();
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options().compression(true)).unwrap();
    groups.add_unsynced([0, 1, 2, 3, RECORDS]).unwrap();
    // The oldest segment is short, and has nothing to trim.
    groups.writer().write(&append(&groups, 3, 100)).unwrap();
    groups.default_log().unwrap().rotate_now().unwrap();
    // Group 0 has most of the plain bytes of each block, and the others nearly all stored ones.
    for index in 1.. {
        if fs.used() > 3 * SEGMENT_LEN {
            take_free_space(&fs);
        }
        let mut batch = append(&groups, 0, 3000);
        batch.group(1).append([Entry::new(index, 0, noise(400))]);
        batch.group(2).append([Entry::new(index, 0, noise(600))]);
        match groups.writer().write(&batch) {
            Err(Error::Full { .. }) => break,
            written => drop(written.unwrap()),
        }
    }
    take_free_space(&fs);
    let mut batch = GroupBatch::new();
    batch.group(RECORDS).append([Entry::new(1, 0, noise(700_000))]);
    batch.group(0).trim_prefix(next_index(&groups, 0));
    assert!(matches!(borrow(&groups, batch.clone()), Err(Error::Full { .. })));
    batch.group(2).trim_prefix(next_index(&groups, 2));
    borrow(&groups, batch).unwrap();
    groups.get(RECORDS).unwrap().trim_prefix(2).unwrap();
    groups.default_log().unwrap().reclaim().unwrap();
    groups.writer().write(&append(&groups, 0, 8000)).unwrap();
}

#[test]
#[cfg(feature = "compression")]
fn a_trim_that_is_not_worth_a_pass_shortens_the_pool_also_with_compression() {
    let rng = &mut Rng::new(1);
    let fs = SimFs::new(1);
    let options = options().segment_size(8 * SEGMENT_LEN).compression(true);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut log = groups.add(0).unwrap();
    fs.set_capacity(Some(14 * SEGMENT_LEN));
    let noise: Vec<_> = (0..8000).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    while log.append_commands(1, [noise.clone()]).is_ok() {}
    log.trim_prefix(log.next_log_index() / 6).unwrap();
    log.reclaim().unwrap();
    log.append_commands(1, [noise]).unwrap();
}
