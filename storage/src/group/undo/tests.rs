use std::sync::Arc;

use super::Undo;
use crate::{
    Batch, Class, Entry, Groups, HardState, Log, Options,
    fs::sim::{Call, EIO, Effect, Fault, Rng, SimFs, When},
};

fn options() -> Options {
    Options::new().segment_size(4 << 20).background(false)
}

fn create() -> (Groups, Log) {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options()).unwrap();
    let log = groups.add(1).unwrap();
    (groups, log)
}

fn fail_next_write(fs: &SimFs) {
    fs.inject(Fault::once(When::Kind(Call::Write, fs.count(Call::Write)), Effect::Fail(EIO)));
}

fn random_batch(log: &Log, term: &mut u64, rng: &mut Rng) -> Batch {
    let commit = log.hard_state().commit;
    let next = log.next_log_index();
    let mut batch = Batch::new();
    match rng.below(12) {
        0 => *term += 1,
        1 => _ = batch.save_meta(1, Class::Ordered, next.to_le_bytes().to_vec()),
        2 => _ = batch.trim_prefix(log.first_log_index().max(commit).max(1)),
        3 if next > commit + 1 => return batch.trim_tail(next - 1).clone(),
        4 | 5 => _ = batch.save_hard_state(HardState { term: *term, vote: None, commit: next - 1 }),
        _ => {}
    }
    for _ in 0..rng.below(3) {
        batch.save_meta(
            2 + rng.below(3) as u64,
            Class::Ordered,
            next.to_le_bytes().repeat(rng.below(9)),
        );
    }
    let len = if rng.below(2) == 0 { 10 } else { 3000 };
    batch.append([Entry::new(next, *term, vec![7; len])]);
    batch
}

#[test]
fn reverting_any_tail_restores_the_version_before_it() {
    (0..20).for_each(revert_each_tail);
}

fn revert_each_tail(seed: u64) {
    let (_groups, mut log) = create();
    let published = Arc::clone(&log.reader().published);
    let mut rng = Rng::new(seed);
    let mut term = 1;
    let mut versions = Vec::new();
    for _ in 0..120 {
        versions.push(published.version());
        let batch = random_batch(&log, &mut term, &mut rng);
        log.write(&batch).unwrap();
    }
    let writer = log.wal().writer();
    let records_after = |seq| writer.tail.records_after(seq).map(|it| &it.undo).collect::<Vec<_>>();
    let all = records_after(versions[0].seq);
    let whole = all.iter().filter(|record| record.version().is_some()).count();
    assert!(whole >= 10 && (whole + 20..120).contains(&all.len()), "{whole} of {}", all.len());
    for limit in (0..writer.stream.offsets().end()).step_by(4096) {
        let seq = writer.tail.since(limit).0.seq;
        let Some(expected) = versions.iter().find(|version| version.seq == seq) else { continue };
        let reverted = Undo::revert(&records_after(seq), &published.version());
        assert_eq!(
            format!("{reverted:?}"),
            format!("{expected:?}"),
            "seed {seed}, after batch {seq}"
        );
    }
}

#[test]
fn an_append_copies_the_version_only_while_a_reader_holds_it() {
    let (_groups, mut log) = create();
    let published = Arc::clone(&log.reader().published);
    log.append_commands(1, ["a"]).unwrap();
    let address = Arc::as_ptr(&published.version());
    log.append_commands(1, ["b"]).unwrap();
    let held = published.version();
    assert_eq!(Arc::as_ptr(&held), address);
    log.append_commands(1, ["c"]).unwrap();
    assert_eq!((held.state.next, published.version().state.next), (3, 4));
}

#[test]
fn an_iterator_of_a_removed_group_reads_a_batch_whose_write_failed() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options().gather_always(true)).unwrap();
    let [mut removed, mut other] = groups.add_all([1, 2]).unwrap().try_into().unwrap();
    // The group's creation must precede the tail, so that the tail has only an append to it.
    removed.append_commands(1, ["durable"]).unwrap();
    other.append_commands(1, [vec![7; 9000]]).unwrap();
    other.sync().unwrap();
    removed.append_commands(1, ["buffered"]).unwrap();
    let mut entries = removed.entries(2..3, u64::MAX);
    drop(removed);
    fail_next_write(&fs);
    groups.remove(1).unwrap();
    assert_eq!(fs.faults_triggered(), 1);
    assert_eq!(entries.next().unwrap().unwrap().payload, "buffered");
}

#[test]
fn the_payloads_of_a_copied_tail_are_counted_once() {
    // A new term makes the record of the tail's first batch hold a whole version.
    for (term, is_restart) in [(1, false), (2, false), (1, true)] {
        let options = || options().carry(false);
        let mut fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
        // Both entries are in one index row, and the segment is sealed between them.
        log.append_commands(1, [vec![7; 100]]).unwrap();
        log.append_commands(term, [vec![7; 9000]]).unwrap();
        log.sync().unwrap();
        let expected = log.live_bytes();
        if is_restart {
            log.save_commit(1).unwrap();
        } else {
            fail_next_write(&fs);
            log.append_commands(term, ["fails"]).unwrap_err();
            assert_eq!(log.live_bytes(), expected, "term {term}");
        }
        for _ in 0..2 {
            fs = fs.kill_image();
            log = Log::open_on(Arc::new(fs.clone()), options()).unwrap().0;
            assert_eq!(log.live_bytes(), expected, "term {term}, restart {is_restart}");
        }
    }
}
