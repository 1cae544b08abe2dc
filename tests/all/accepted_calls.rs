//! `verify` finds no error in a log that only the library has written, whatever was asked of it.

use std::sync::Arc;

use hardlog::{
    Batch, Entry, EntryId, Groups, HardState, Log, Options,
    fs::sim::{Rng, SimFs},
    inspect::{Severity, VerifyOptions, verify},
    snapshot::SnapshotWriter,
};

/// Adds an operation that is near the log's state, and need not make sense.
fn add_any(batch: &mut Batch, log: &Log, rng: &mut Rng) {
    let mut near = |value: u64| (value + rng.below(5) as u64).saturating_sub(2);
    let state = log.hard_state();
    let term = near(log.last_id().map_or(state.term, |last| last.term.max(state.term)));
    let indexes = [log.first_log_index(), log.next_log_index(), state.commit].map(near);
    let index = indexes[rng.below(3)];
    let id = EntryId::new(index, term);
    match rng.below(10) {
        0..=2 => batch.append([Entry::new(log.next_log_index(), term, "payload")]),
        3 => batch.trim_tail(index),
        4 => batch.trim_prefix(index),
        5 => batch.trim_through(id),
        6 => batch.reset(index + 1, (rng.below(2) == 0).then_some(id)),
        7 => batch.save_hard_state(HardState { commit: index, ..state }),
        8 => batch.save_hard_state(HardState { term, vote: Some(1), ..state }),
        _ => match log.snapshots().begin(id, b"").and_then(SnapshotWriter::commit) {
            Ok(mark) => batch.mark_snapshot(mark),
            Err(_) => batch,
        },
    };
}

#[test]
fn what_the_log_accepts_is_no_damage() {
    let options = Options::new().segment_size(64 << 10).background(false);
    let mut accepted_count = 0;
    for seed in 0..hardlog_effort::budget(60, 1500) {
        let (fs, mut rng) = (SimFs::new(seed), Rng::new(seed));
        let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        let mut log = if seed % 2 == 0 { groups.default_log() } else { groups.add(7) }.unwrap();
        let mut accepted = Vec::new();
        for _ in 0..30 {
            let mut batch = Batch::new();
            (0..=rng.below(2)).for_each(|_| add_any(&mut batch, &log, &mut rng));
            if log.write(&batch).is_err() {
                continue;
            }
            accepted.push(batch);
            if rng.below(8) == 0 {
                log.rotate_now().unwrap();
            }
            log.sync().unwrap();
            let report = verify(&fs.kill_image(), VerifyOptions::new(), &mut |_| {}).unwrap();
            let error = report.findings.iter().find(|it| it.severity == Severity::Error);
            assert!(error.is_none(), "seed {seed}: {error:?} after {accepted:?}");
        }
        accepted_count += accepted.len();
    }
    assert!(accepted_count > 500, "{accepted_count}");
}
