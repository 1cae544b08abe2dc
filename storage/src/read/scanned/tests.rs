use std::sync::Arc;

use hardlog_effort::payloads::Payloads;

use super::ScannedEntries;
use crate::{
    Batch, Entry, Groups, Log, Options,
    fs::{
        Dir,
        sim::{Call, Rng, SimFs},
    },
    layout::segment_name,
};

const GROUPS: u64 = 40;
/// Room for the entries of only some of the groups.
const MEMORY_MAX: usize = 48 << 10;

fn create() -> (SimFs, Groups, Vec<Log>) {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(1 << 20).recent_max(0).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let logs = groups.add_all(0..GROUPS).unwrap();
    (fs, groups, logs)
}

fn entry(index: u64, rng: &mut Rng) -> Entry {
    Entry::new(index, 1, Payloads::colliding(0).distinct(rng.next_u64(), 96))
}

/// Writes `count` batches, each with the changes that `build` adds for every group, and rotates.
/// Returns the sealed segment.
fn write(
    groups: &Groups,
    logs: &mut [Log],
    count: usize,
    mut build: impl FnMut(&mut Batch, u64),
) -> u64 {
    for _ in 0..count {
        let mut batches = vec![Batch::new(); logs.len()];
        for (batch, log) in batches.iter_mut().zip(&*logs) {
            build(batch, log.next_log_index());
        }
        groups.write(logs.iter_mut().zip(&batches)).unwrap();
    }
    let segment = logs[0].incarnation();
    logs[0].rotate_now().unwrap();
    segment
}

fn contents(logs: &[Log]) -> Vec<Vec<Entry>> {
    let read =
        |log: &Log| log.entries(1..log.next_log_index(), u64::MAX).map(Result::unwrap).collect();
    logs.iter().map(read).collect()
}

/// Rewrites all entries of `segment`. Returns the number of reads.
fn rewrite(fs: &SimFs, groups: &Groups, segment: u64) -> u64 {
    let before = fs.count(Call::Read);
    while groups.engine.wal().reclaimer().rewrite_readable(segment).unwrap() > 0 {}
    fs.count(Call::Read) - before
}

#[test]
fn a_rewrite_of_interleaved_groups_needs_fewer_reads_than_entries() {
    let (fs, groups, mut logs) = create();
    let mut rng = Rng::new(1);
    let segment = write(&groups, &mut logs, 20, |batch, next| {
        batch.append([entry(next, &mut rng)]);
    });
    let before = contents(&logs);
    let reads = rewrite(&fs, &groups, segment);
    // The first groups are read in turn, with two reads for each entry.
    assert!(reads < 16 * GROUPS, "{reads} reads");
    assert!(groups.list().iter().all(|group| group.oldest != Some(segment)));
    assert_eq!(contents(&logs), before);
}

#[test]
fn an_entry_that_was_replaced_in_the_same_term_is_never_returned() {
    let (_, groups, mut logs) = create();
    let mut rng = Rng::new(2);
    let id = write(&groups, &mut logs, 12, |batch, next| {
        batch.append([entry(next, &mut rng)]);
        match rng.below(6) {
            // Replace the entry in its own batch, by a run that is short or too long to collect.
            0 => batch.trim_tail(next).append([entry(next, &mut rng)]),
            1 => batch.trim_tail(next).append((next..next + 17).map(|i| entry(i, &mut rng))),
            2 if next > 1 => {
                *batch = Batch::new();
                batch.trim_tail(next - 1).append([entry(next - 1, &mut rng)])
            }
            _ => batch,
        };
    });
    let wal = groups.engine.wal();
    let segment = wal.sealed_segments().into_iter().find(|segment| segment.id() == id).unwrap();
    let scanned = ScannedEntries::scan(&segment, &wal.logs(), MEMORY_MAX, || true);
    // These replacements follow the scan.
    for log in &mut logs[..5] {
        let last = log.next_log_index() - 1;
        log.write(Batch::new().trim_tail(last).append([entry(last, &mut rng)])).unwrap();
    }
    let mut collected = 0;
    for (log, entries) in logs.iter().zip(contents(&logs)) {
        let published = log.reader().published;
        for entry in entries {
            if let Some(stored) = scanned.get(&published, &published.version(), entry.id.index) {
                assert_eq!(stored.entry, entry);
                collected += 1;
            }
        }
    }
    assert!(collected > 50, "{collected}");
    assert!(scanned.memory_use <= MEMORY_MAX);
    assert!(scanned.reaches(id, 1) && !scanned.reaches(id, 40));
}

#[test]
fn a_corrupt_payload_is_not_rewritten_and_does_not_hold_back_other_groups() {
    let (fs, groups, mut logs) = create();
    let mut rng = Rng::new(3);
    let segment = write(&groups, &mut logs, 20, |batch, next| {
        batch.append([entry(next, &mut rng)]);
    });
    let victim = logs[30].at(10).unwrap().payload;
    let name = segment_name(segment);
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = bytes.windows(victim.len()).position(|window| window == victim).unwrap();
    fs.flip_bit(Dir::Root, &name, at as u64, 0);
    groups.engine.wal().clear_caches();
    rewrite(&fs, &groups, segment);
    let retaining = groups.list().into_iter().filter(|group| group.oldest == Some(segment));
    assert_eq!(retaining.map(|group| group.key).collect::<Vec<_>>(), [30]);
    assert!(logs[30].at(10).is_err());
}

#[test]
fn a_rewrite_gives_each_of_very_many_groups_one_run() {
    const COUNT: u64 = 1000;
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(16 << 20).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut logs = groups.add_all(0..COUNT).unwrap();
    let id = write(&groups, &mut logs, 80, |batch, next| {
        batch.append([Entry::new(next, 1, vec![7; 8])]);
    });
    let position = || groups.engine.wal().writer().stream.offsets().end();
    let before = position();
    rewrite(&fs, &groups, id);
    let headers_len = position() - before - COUNT * 80 * 16;
    assert!(headers_len < 2 * COUNT * crate::batch::RUN_LEN, "{headers_len}");
}
