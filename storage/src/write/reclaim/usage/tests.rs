//! Reclamation after trims that leave only the small entries of a segment.

use std::sync::Arc;

use crate::{
    Error, Groups, Log, Options,
    fs::{Dir, sim::SimFs},
};

const GROUP_COUNT: u64 = 20;
/// Three such entries fit in a segment, so that every segment also has small ones.
const LARGE_LEN: usize = 70_000;
const SMALL_COUNT: usize = 40;

fn options() -> Options {
    Options::new().segment_size(256 << 10).background(false)
}

/// Gives each group three large entries and then many small ones, in one batch or in several.
fn write_mixed_sizes(fs: &SimFs, is_one_batch: bool) -> (Groups, Vec<Log>) {
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut logs = groups.add_all(1..=GROUP_COUNT).unwrap();
    let payloads = [vec![vec![7; LARGE_LEN]; 3], vec![vec![7; 8]; SMALL_COUNT]].concat();
    for log in &mut logs {
        for batch in payloads.chunks(if is_one_batch { payloads.len() } else { 1 }) {
            log.append_commands(1, batch.to_vec()).unwrap();
        }
    }
    (groups, logs)
}

fn trim_large_entries(logs: &mut [Log]) {
    for log in logs {
        log.trim_prefix(4).unwrap();
    }
}

fn segment_count(fs: &SimFs) -> usize {
    fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count()
}

#[test]
fn trimmed_large_entries_do_not_count_as_live() {
    for is_restarted in [false, true] {
        let fs = SimFs::new(1);
        let (mut groups, mut logs) = write_mixed_sizes(&fs, false);
        trim_large_entries(&mut logs);
        if is_restarted {
            logs.clear();
            groups.close().unwrap();
            groups = Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0;
            logs.push(groups.get(1).unwrap());
        }
        logs[0].append_commands(1, ["x"]).unwrap();
        logs[0].reclaim().unwrap();
        let count = segment_count(&fs);
        assert!(count <= 3, "{count} segments remain; restarted: {is_restarted}");
    }
}

#[test]
fn a_full_disk_recovers_after_a_trim_of_only_the_large_entries() {
    for is_one_batch in [false, true] {
        let fs = SimFs::new(1);
        let (_groups, mut logs) = write_mixed_sizes(&fs, is_one_batch);
        fs.set_capacity(Some(fs.used()));
        let append = |log: &mut Log| log.append_commands(1, [vec![7; LARGE_LEN]]);
        let error = (0..100).find_map(|_| append(&mut logs[0]).err());
        assert!(matches!(error, Some(Error::Full { .. })), "{error:?}");
        trim_large_entries(&mut logs);
        for _ in 0..GROUP_COUNT {
            append(&mut logs[0]).unwrap();
        }
        assert_eq!(logs[1].entries(4..44, u64::MAX).map(Result::unwrap).count(), SMALL_COUNT);
    }
}
