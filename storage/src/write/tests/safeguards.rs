//! Shortages, misuse and violated invariants stop only the step that they affect.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    EntryId, Error, Log, Options,
    error::InvalidBatch,
    fs::{
        Dir,
        sim::{Call, EMFILE, ENOSPC, Effect, Fault, Model, Rng, SimFs, When},
    },
    layout::segment_name,
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn create() -> (SimFs, Log) {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(1, ["a", "b", "c"]).unwrap();
    log.sync().unwrap();
    (fs, log)
}

fn fail_next(fs: &SimFs, call: Call, effect: Effect) {
    fs.inject(Fault::once(When::Kind(call, fs.count(call)), effect));
}

#[test]
fn the_batches_of_a_failed_sync_become_durable_once_a_successor_can_be_created() {
    for (call, errno) in [(Call::Create, EMFILE), (Call::Rename, ENOSPC), (Call::Sync, ENOSPC)] {
        let (fs, mut log) = create();
        let ticket = log.append_commands(1, [vec![7; 9000]]).unwrap();
        fail_next(&fs, Call::Sync, Effect::Fail(ENOSPC));
        fs.inject(Fault::from_then_on(When::Kind(call, 0), Effect::Fail(errno)));
        for _ in 0..2 {
            assert!(log.syncer().wait(ticket).unwrap_err().is_shortage());
            assert!(log.halted().is_some() && log.durable() < ticket);
        }
        fs.clear_faults();
        log.syncer().wait(ticket).unwrap();
        for image in fs.crash_images(Model::Strict, 50, &mut Rng::new(1)) {
            let reopened = Log::open_on(Arc::new(image.fs), options()).unwrap().0;
            assert!((1..=4).all(|index| reopened.at(index).unwrap() == log.at(index).unwrap()));
        }
    }
}

#[test]
fn a_rename_that_took_effect_despite_its_error_poisons_writes_and_waits_alike() {
    let (fs, mut log) = create();
    fail_next(&fs, Call::Rename, Effect::DoneButFail(ENOSPC));
    for result in [log.rotate_now(), log.save_vote(2, 1).map(drop), log.syncer().check_usable()] {
        let Err(Error::Poisoned { why }) = result else { panic!("{result:?}") };
        assert_eq!(Some(why), log.halted());
    }
}

#[test]
fn a_segment_with_live_entries_survives_a_wrong_decision_to_delete_it() {
    let (fs, mut log) = create();
    log.rotate_now().unwrap();
    log.wal().writer().retention.record_rotation(2);
    let deletion = catch_unwind(AssertUnwindSafe(|| log.wal().deleter.delete_obsolete()));
    assert_eq!(deletion.is_err(), cfg!(debug_assertions));
    assert!(fs.names(Dir::Root).contains(&segment_name(1)));
    assert!(log.halted().unwrap().contains("still needs it"));
}

#[test]
fn a_reset_must_continue_after_the_commit_index() {
    for first in 0..6 {
        let (_, mut log) = create();
        log.save_commit(2).unwrap();
        match log.reset(first, None) {
            Ok(_) => assert!(first > 2),
            Err(Error::Invalid(InvalidBatch::Committed { commit: 2, .. })) if first <= 2 => {
                assert_eq!(log.last_id(), Some(EntryId::new(3, 1)));
            }
            Err(e) => panic!("{first}: {e}"),
        }
    }
}

#[test]
fn the_cache_keeps_only_a_few_buffers_of_the_application_alive() {
    for sync_interval in [1, 50, 1000] {
        let options = options().segment_size(8 << 20);
        let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let buffers: Vec<Bytes> = (0..150).map(|byte| vec![byte; 20_000].into()).collect();
        for (index, buffer) in (1..).zip(&buffers) {
            log.append_commands(1, [buffer.slice(..16 << 10)]).unwrap();
            if index % sync_interval == 0 {
                log.sync().unwrap();
            }
            assert!(buffers.iter().filter(|buffer| !buffer.is_unique()).count() <= 32);
        }
        for (index, buffer) in (1..).zip(&buffers) {
            assert_eq!(log.at(index).unwrap().payload, buffer[..16 << 10]);
        }
    }
}

#[test]
fn an_open_that_lacks_a_descriptor_at_any_call_keeps_the_ballast() {
    let (closed, _) = create();
    for number in 0.. {
        let fs = closed.kill_image();
        fs.set_capacity(Some(fs.used()));
        // Another program takes all space as soon as it is free.
        fs.on_step(|fs, _| fs.set_capacity(Some(fs.used())));
        let when = When::Kind(Call::Open, fs.count(Call::Open) + number);
        fs.inject(Fault::once(when, Effect::Fail(EMFILE)));
        drop(Log::open_on(Arc::new(fs.clone()), options()));
        if fs.faults_triggered() == 0 {
            return assert!(number > 4);
        }
        for term in 2..5 {
            let mut log = Log::open_on(Arc::new(fs.clone()), options()).unwrap().0;
            log.save_vote(term, 1).unwrap_or_else(|e| panic!("call {number}, term {term}: {e}"));
        }
    }
}
