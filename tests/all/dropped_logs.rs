//! However a program lets go of its log, damage to the last synced batch is not taken for a torn write.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
};

use hardlog::{
    Groups, Log, Options,
    fs::{
        Dir,
        sim::{Call, ENOSPC, Effect, Fault, Model, Rng, SimFs, When},
    },
    inspect::{Outcome, VerifyOptions, verify},
};
use hardlog_tests::files;

const LAST: &[u8] = b"the last synced payload";

/// Writes one synced batch of about `len` bytes, and then `unsynced_len` more.
fn write(log: &mut Log, len: usize, unsynced_len: usize) {
    log.save_vote(1, 1).unwrap();
    log.append_commands(1, [vec![7; len], LAST.to_vec()]).unwrap();
    log.append_commands(1, (unsynced_len > 0).then(|| vec![8; unsynced_len])).unwrap();
    log.sync().unwrap();
    log.append_commands(1, (unsynced_len > 0).then(|| vec![9; unsynced_len])).unwrap();
}

#[test]
fn a_drop_records_what_is_durable_and_syncs_nothing() {
    let options = Options::new().segment_size(1 << 20).background(false);
    for len in (0..300_000).step_by(hardlog_effort::budget(37_003, 1009)) {
        for (has_groups, unsynced_len) in [(false, 0), (false, 100), (true, 0), (true, 100)] {
            let fs = SimFs::new(1);
            let mut log = if has_groups {
                // The group's handle outlives that of the directory.
                Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap().add(7).unwrap()
            } else {
                Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap()
            };
            write(&mut log, len, unsynced_len);
            let (_reader, _syncer) = (log.reader(), log.syncer());
            let sync_count = fs.count(Call::Sync);
            drop(log);
            assert_eq!(fs.count(Call::Sync), sync_count, "{len} bytes");
            assert_eq!(after_damage(&fs), Outcome::Damaged, "{len} bytes, groups: {has_groups}");
        }
    }
}

/// The marker is not synced, so its loss must not look like a torn write.
#[test]
fn a_power_cut_after_a_drop_leaves_a_clean_end() {
    let (fs, options) = (SimFs::new(1), Options::new().background(false));
    write(&mut Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap(), 100, 0);
    for image in fs.crash_images(Model::Strict, 64, &mut Rng::new(1)) {
        let (log, _) = Log::open_on(Arc::new(image.fs), options.clone()).unwrap();
        assert_eq!((log.next_log_index(), log.data_loss()), (3, None));
    }
}

/// A program that passes the error on drops its log next.
#[test]
fn a_drop_after_a_failed_write_records_what_is_durable() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), Options::new().background(false)).unwrap();
    write(&mut log, 100, 0);
    fs.inject(Fault::from_then_on(
        When::Kind(Call::Write, fs.count(Call::Write)),
        Effect::Fail(ENOSPC),
    ));
    log.append_commands(1, ["refused"]).unwrap_err();
    fs.clear_faults();
    drop(log);
    assert_eq!(after_damage(&fs), Outcome::Damaged);
}

/// Damages every copy of the last synced payload.
fn after_damage(fs: &SimFs) -> Outcome {
    for name in fs.names(Dir::Root) {
        let bytes = fs.read_file(Dir::Root, &name).unwrap_or_default();
        files::find_all(&bytes, LAST)
            .for_each(|at| fs.zero(Dir::Root, &name, at as u64..at as u64 + 4));
    }
    verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap().outcome()
}

/// After a panic within a write, the log may not know where its data ends.
#[test]
fn a_panic_leaves_a_marker_unless_it_has_interrupted_a_write() {
    for is_in_write in [false, true] {
        let fs = SimFs::new(1);
        let options = Options::new().background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        write(&mut log, 100, 0);
        let write_count = fs.count(Call::Write);
        fs.on_step(|_, _| resume_unwind(Box::new(())));
        let run = AssertUnwindSafe(move || {
            let mut log = log;
            log.append_commands(1, is_in_write.then_some("interrupted")).unwrap();
            resume_unwind(Box::new(()));
        });
        catch_unwind(run).unwrap_err();
        fs.clear_hook();
        // That is the marker or the interrupted batch, and either proves the earlier batch durable.
        assert_eq!(fs.count(Call::Write), write_count + 1);
        assert_eq!(after_damage(&fs), Outcome::Damaged);
    }
}
