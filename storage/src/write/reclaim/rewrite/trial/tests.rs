//! Stores whose entries take far less after a rewrite than the index says.

use std::sync::Arc;

use crate::{
    Entry, Error, GroupBatch, Groups, Log, Options, Result,
    fs::{
        Dir,
        sim::{Call, Rng, SimFs},
    },
};

const SEGMENT_LEN: u64 = 1 << 20;
const VOLUME_LEN: u64 = 16 * SEGMENT_LEN;

fn options() -> Options {
    Options::new().segment_size(SEGMENT_LEN).background(false).compression(true).long_blocks(true)
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    std::iter::repeat_with(|| rng.next_u64().to_le_bytes()).flatten().take(len).collect()
}

/// A payload that does not shrink alone, but shares fifteen sixteenths with all rows of its group.
fn row(key: u64, index: u64, len: usize) -> Vec<u8> {
    [noise(key, len - len / 16), noise(index << 8 | key, len / 16)].concat()
}

fn create(options: Options, volume_len: Option<u64>) -> (SimFs, Groups, Vec<Log>) {
    let fs = SimFs::new(1);
    fs.set_capacity(volume_len);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let logs = groups.add_all(0..3).unwrap();
    (fs, groups, logs)
}

fn append_row(logs: &mut [Log], number: u64, len: usize) -> Result<()> {
    let key = number % logs.len() as u64;
    let log = &mut logs[usize::try_from(key).unwrap()];
    log.append_commands(1, [row(key, log.next_log_index(), len)]).map(drop)
}

fn assert_has_rows(fs: &SimFs, logs: &[Log], len: usize) {
    let (reopened, _) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    for (log, key) in logs.iter().zip(0..) {
        let entries = reopened.get(key).unwrap().entries(1..log.next_log_index(), u64::MAX);
        let expected = (1..log.next_log_index()).map(|index| row(key, index, len));
        assert!(entries.map(|it| it.unwrap().payload).eq(expected), "group {key}, {len} bytes");
    }
}

#[test]
fn similar_entries_of_separate_batches_do_not_fill_a_volume() {
    for len in [400, 3000, 20_000] {
        let (fs, _groups, mut logs) = create(options(), Some(VOLUME_LEN));
        for number in 0..VOLUME_LEN * 3 / 2 / len as u64 {
            append_row(&mut logs, number, len).unwrap_or_else(|it| panic!("{len}, {number}: {it}"));
        }
        logs[0].sync().unwrap();
        assert_has_rows(&fs, &logs, len);
    }
}

/// The oldest segments say nothing about the later ones. A process that exits at its first refusal
/// would never get past them.
#[test]
fn similar_entries_behind_incompressible_ones_do_not_fill_a_volume() {
    let (_fs, groups, mut logs) = create(options().segment_size(256 << 10), Some(VOLUME_LEN));
    let mut other = groups.add(9).unwrap();
    for seed in 0..250 {
        other.append_commands(1, [noise(1000 + seed, 30_000)]).unwrap();
    }
    for number in 0..VOLUME_LEN / 4 * 3 / 3000 {
        append_row(&mut logs, number, 3000).unwrap();
    }
}

#[test]
fn similar_entries_are_joined_once_they_exceed_the_budget() {
    for (budget, count_range) in [(0, 32..=40), (4 * SEGMENT_LEN, 4..=16)] {
        let (fs, _groups, mut logs) = create(options().space_budget(budget), None);
        for number in 0..32 * SEGMENT_LEN / 3000 {
            append_row(&mut logs, number, 3000).unwrap();
            if number % 100 == 0 {
                logs[0].reclaim().unwrap();
            }
        }
        let count = fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count();
        assert!(count_range.contains(&count), "{count} segments with a budget of {budget}");
        logs[0].sync().unwrap();
        assert_has_rows(&fs, &logs, 3000);
    }
}

/// Fills the volume with blocks in which group 0 has a twentieth of the plain bytes, but nearly all
/// of the stored ones. The refusal has then tried every segment.
fn fill_with_uneven_blocks(groups: &Groups) -> impl FnMut() -> Result<()> {
    let writer = groups.writer();
    let mut index = 1;
    let mut append = move || {
        let mut batch = GroupBatch::new();
        batch.group(0).append([Entry::new(index, 1, noise(index, 4000))]);
        batch.group(1).append([Entry::new(index, 1, vec![7; 76_000])]);
        writer.write(&batch).map(|_| index += 1)
    };
    let error = std::iter::repeat_with(&mut append).find_map(Result::err);
    assert!(matches!(error, Some(Error::Full { .. })), "{error:?}");
    append
}

#[test]
fn a_trim_of_the_incompressible_part_of_each_block_frees_a_full_disk() {
    let (_fs, groups, logs) = create(options(), Some(VOLUME_LEN / 2));
    drop(logs);
    let mut append = fill_with_uneven_blocks(&groups);
    let mut log = groups.get(0).unwrap();
    let count = log.last_log_index().unwrap();
    log.trim_prefix(count + 1).unwrap();
    drop(log);
    (0..count / 2).for_each(|_| append().unwrap());
    let kept = groups.get(1).unwrap().entries(1..count + 1, u64::MAX).map(Result::unwrap);
    assert_eq!(kept.filter(|it| it.payload == vec![7; 76_000]).count() as u64, count);
}

#[test]
fn small_trims_on_a_full_disk_repeat_no_trial() {
    let (fs, _groups, mut logs) = create(options(), Some(VOLUME_LEN));
    let mut seeds = 0..;
    let mut fill = |log: &mut Log| {
        while log.append_commands(1, [noise(seeds.next().unwrap(), 1000)]).is_ok() {}
    };
    (0..3).for_each(|_| logs[1].append_commands(1, [noise(0, 1000)]).map(drop).unwrap());
    fill(&mut logs[0]);
    let reads = fs.count(Call::Read);
    for first in 2..=4 {
        logs[1].trim_prefix(first).unwrap();
        logs[0].reclaim().unwrap();
        fill(&mut logs[0]);
    }
    let count = fs.count(Call::Read) - reads;
    assert!(count < VOLUME_LEN / SEGMENT_LEN, "{count} reads");
}
