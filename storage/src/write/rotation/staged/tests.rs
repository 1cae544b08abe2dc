//! Each kind of write, at each step of a staged rotation. A store without a worker, which gets the
//! same writes and never stages a rotation, has the expected contents.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hardlog_effort::budget;

use crate::{
    Batch, Class, Entry, Error, Groups, HardState, Log, Options, Result,
    fs::{
        Access, Dir, Fs,
        sim::{Call, EIO, ENOSPC, Effect, Fault, Model, Rng, SimFs, When},
    },
    inspect::{Outcome, VerifyOptions, verify},
    layout::{index_name, segment_name},
    segment::FILL_STEP,
};

const GROUP_COUNT: u64 = 20;
/// The group that the writes change.
const KEY: u64 = 3;
const NEW_KEY: u64 = 99;

#[derive(Clone, Copy, Debug)]
enum Write {
    Append,
    LongAppend,
    NewTerm,
    Slot,
    PromiseSlot,
    ReplaceTail,
    Trim,
    Reset,
    Add,
    Remove,
    Rewrite,
    Marker,
}

const WRITES: [Write; 12] = [
    Write::Append,
    Write::LongAppend,
    Write::NewTerm,
    Write::Slot,
    Write::PromiseSlot,
    Write::ReplaceTail,
    Write::Trim,
    Write::Reset,
    Write::Add,
    Write::Remove,
    Write::Rewrite,
    Write::Marker,
];

/// Each group's first index, entries, hard state and slots.
type Contents = BTreeMap<u64, (u64, Vec<Entry>, HardState, [Option<Bytes>; 2])>;

fn options() -> Options {
    Options::new().segment_size(256 << 10).manual_worker(true).recent_max(0)
}

fn contents(groups: &Groups) -> Contents {
    let of = |log: Log| {
        let first = log.first_log_index();
        let entries = (first..log.next_log_index()).map(|index| log.at(index).unwrap()).collect();
        (first, entries, log.hard_state(), [log.meta(1), log.meta(2)])
    };
    groups.list().iter().map(|group| (group.key, of(groups.get(group.key).unwrap()))).collect()
}

fn append(log: &mut Log, len: usize) -> Result<()> {
    let index = log.next_log_index();
    let payload = vec![u8::try_from(index % 251).unwrap(); len];
    log.append(&[Entry::new(index, log.hard_state().term, payload)]).map(drop)
}

impl Write {
    /// Changes the group `key`, if it exists. Does not sync, except as the call itself does.
    fn apply(self, groups: &Groups, key: u64) -> Result<()> {
        let Ok(mut log) = groups.get(key) else { return Ok(()) };
        let (next, hard_state) = (log.next_log_index(), log.hard_state());
        let mut batch = Batch::new();
        match self {
            Self::Append => return append(&mut log, 100),
            Self::LongAppend => return append(&mut log, 20_000),
            Self::NewTerm => batch.save_hard_state(hard_state.with_vote(hard_state.term + 1, 2)),
            Self::Slot => batch.save_meta(1, Class::Ordered, next.to_string()),
            Self::PromiseSlot => batch.save_meta(2, Class::Promise, next.to_string()),
            Self::ReplaceTail => {
                let from = log.first_log_index().max(next - 2);
                batch.trim_tail(from).append([Entry::new(from, hard_state.term, "replaced")])
            }
            Self::Trim => batch.trim_prefix(log.first_log_index().max(next - 1)),
            Self::Reset => batch.reset(next + 5, None),
            Self::Add if groups.get(NEW_KEY).is_ok() => return Ok(()),
            Self::Add => return groups.add(NEW_KEY).map(drop),
            Self::Remove => {
                drop(log);
                return groups.remove(key);
            }
            Self::Rewrite => return groups.carry_now(),
            Self::Marker => return log.marker_now().map(drop),
        };
        log.write(&batch).map(drop)
    }
}

/// A store in which `KEY` has entries in a sealed segment and in the active one.
fn create(fs: &SimFs, options: Options) -> Groups {
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    drop(groups.add_all(1..=GROUP_COUNT).unwrap());
    for _ in 0..2 {
        groups.default_log().unwrap().rotate_now().unwrap();
        for key in [KEY, KEY + 1, KEY, KEY] {
            append(&mut groups.get(key).unwrap(), 300).unwrap();
        }
    }
    groups.default_log().unwrap().sync().unwrap();
    groups
}

struct Trial {
    fs: SimFs,
    groups: Groups,
    log: Log,
    reference: Groups,
    /// The segment that the rotation seals.
    old: u64,
}

impl Trial {
    /// Starts a rotation, and runs `steps` more of its steps. Returns `None` if that completes it.
    fn at_step(steps: u32, block: u64) -> Option<Self> {
        let fs = SimFs::new(1);
        fs.set_block(block, block);
        let groups = create(&fs, options());
        let log = groups.default_log().unwrap();
        let reference = create(&SimFs::new(1), options().background(false));
        let old = log.incarnation();
        assert!(log.stage_rotation(), "the State is too small");
        (0..steps).all(|_| log.wal().rotation.step_rotation()).then_some(Self {
            fs,
            groups,
            log,
            reference,
            old,
        })
    }

    fn write(&self, write: Write, key: u64) {
        write.apply(&self.groups, key).unwrap();
        write.apply(&self.reference, key).unwrap();
    }

    fn complete(&self) {
        while self.log.wal().rotation.step_rotation() {}
    }

    fn check(&self, what: &str) {
        assert!(contents(&self.groups) == contents(&self.reference), "{what}");
    }

    /// Closes the store, and compares it after an open with and without the old segment's index.
    fn check_after_restarts(self, what: &str) {
        let Self { fs, groups, log, reference, old } = self;
        log.run_worker(Duration::ZERO);
        drop(log);
        groups.close().unwrap();
        let report = verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
        assert_eq!(report.outcome(), Outcome::Clean, "{what}: {report}");
        let without_index = fs.kill_image();
        if fs.names(Dir::Root).contains(&index_name(old)) {
            without_index.remove_file(Dir::Root, &index_name(old));
        }
        for fs in [fs, without_index] {
            assert!(reopened(&fs) == contents(&reference), "{what}");
        }
    }
}

fn reopened(fs: &SimFs) -> Contents {
    contents(&Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0)
}

fn has_staged_tail(trial: &Trial) -> bool {
    let active = trial.log.wal().writer().stream.active().header;
    let sealed_at = active.predecessor.unwrap().last_seq;
    active.id == trial.old + 1 && sealed_at < trial.log.wal().watermark.durable()
}

#[test]
#[ignore = "slow"]
fn the_successor_has_every_pair_of_writes_that_follows_any_step() {
    let mut tail_count = 0;
    let pairs = WRITES.into_iter().flat_map(|first| WRITES.map(|second| (first, second)));
    for (at, (first, second)) in pairs.enumerate() {
        let block = if at % 5 == 0 { 16 << 10 } else { 4096 };
        for steps in (0..).step_by(budget(3, 1)) {
            let Some(trial) = Trial::at_step(steps, block) else { break };
            let what = format!("{first:?} and {second:?} after {steps} steps");
            trial.write(first, KEY);
            trial.write(second, KEY);
            trial.write(Write::Append, NEW_KEY);
            trial.complete();
            tail_count += u32::from(has_staged_tail(&trial));
            trial.check(&what);
            trial.write(Write::Append, KEY);
            trial.check(&what);
            trial.check_after_restarts(&what);
        }
    }
    assert!(tail_count > 200, "only {tail_count} rotations copied a tail");
}

#[test]
#[ignore = "slow"]
fn every_crash_state_has_the_synced_writes_and_no_partial_one() {
    for write in WRITES {
        let trial = Trial::at_step(0, 4096).unwrap();
        // The states so far, and how many of them a later one has durably replaced.
        let mut states = vec![contents(&trial.reference)];
        let replaced = Arc::new(AtomicU64::new(0));
        let images = Arc::new(Mutex::new(Vec::new()));
        let (recorded, replaced_then) = (Arc::clone(&images), Arc::clone(&replaced));
        trial.fs.on_step(move |fs, _| {
            let cuts = fs.crash_images(Model::Strict, budget(2, 12), &mut Rng::new(fs.ops()));
            let all = cuts.map(|image| image.fs).chain([fs.kill_image()]);
            let replaced = usize::try_from(replaced_then.load(Ordering::Relaxed)).unwrap();
            recorded.lock().unwrap().extend(all.map(|image| (image, replaced)));
        });
        let log = trial.log;
        for round in 0.. {
            for write in [write, Write::Append] {
                write.apply(&trial.groups, KEY + round % 2).unwrap();
                write.apply(&trial.reference, KEY + round % 2).unwrap();
                states.push(contents(&trial.reference));
            }
            if round % 2 == 1 {
                log.sync().unwrap();
                replaced.store(states.len() as u64 - 1, Ordering::Relaxed);
            }
            if round == 3 {
                break;
            }
            log.wal().rotation.step_rotation();
        }
        while log.wal().rotation.step_rotation() {}
        assert_eq!(log.incarnation(), trial.old + 1, "{write:?}");
        log.run_worker(Duration::ZERO);
        trial.fs.clear_hook();
        for (image, replaced) in images.lock().unwrap().iter() {
            let mut found = reopened(image);
            let allowed = &states[*replaced..];
            let is_allowed = match write {
                // These can survive without the batches before them.
                Write::NewTerm | Write::PromiseSlot | Write::Add | Write::Remove => {
                    found.retain(|key, _| allowed.iter().all(|state| state.contains_key(key)));
                    found.iter().all(|(key, log)| {
                        let has = |same: &dyn Fn(&Contents) -> bool| allowed.iter().any(same);
                        has(&|state| state[key].1 == log.1)
                            && has(&|state| state[key].2 == log.2)
                            && has(&|state| state[key].3 == log.3)
                    }) && found.len() as u64 >= GROUP_COUNT - 2
                }
                _ => allowed.contains(&found),
            };
            assert!(is_allowed, "{write:?} after {replaced} durable writes");
        }
    }
}

/// Recovery takes entries in the last eighth of a file for a sign that the file was cut short.
#[test]
#[ignore = "slow"]
fn a_tail_that_lengthens_its_segment_keeps_the_reserve_of_that_length() {
    for tenths in [2, 6, 9, 12, 20, 45] {
        let options = options().batch_max(64 << 20);
        let fs = SimFs::new(1);
        let groups = create(&fs, options.clone());
        let mut log = groups.get(KEY).unwrap();
        let old = log.incarnation();
        assert!(log.stage_rotation());
        append(&mut log, tenths * (256 << 10) / 10).unwrap();
        while log.wal().rotation.step_rotation() {}
        assert_eq!(log.incarnation(), old + 1);
        log.sync().unwrap();
        let synced = log.next_log_index();
        append(&mut log, 6 << 20).unwrap();
        for image in fs.crash_images(Model::Journal, budget(24, 96), &mut Rng::new(1)) {
            let (groups, report) = Groups::open_on(Arc::new(image.fs), options.clone()).unwrap();
            assert!(!report.vote_maybe_lost(), "a tail of {tenths} tenths: {report}");
            assert!(groups.get(KEY).unwrap().next_log_index() >= synced);
        }
    }
}

#[test]
fn the_tail_references_no_buffer_of_the_application() {
    let trial = Trial::at_step(1, 4096).unwrap();
    let mut log = trial.groups.get(KEY).unwrap();
    let payload = Bytes::from(vec![1; 20_000]);
    log.append(&[Entry::new(log.next_log_index(), 0, payload.clone())]).unwrap();
    assert!(log.wal().writer().staged_tail.is_some());
    log.wal().read_shared.recent().clear();
    assert!(payload.is_unique());
}

#[test]
fn a_failure_of_any_call_loses_no_synced_write() {
    for errno in [EIO, ENOSPC] {
        for call in [Call::Write, Call::Sync, Call::Rename, Call::SyncDir] {
            for nth in 0.. {
                let mut trial = Trial::at_step(0, 4096).unwrap();
                trial.write(Write::Append, KEY);
                trial.write(Write::NewTerm, KEY);
                trial.log.sync().unwrap();
                let when = When::Kind(call, trial.fs.count(call) + nth);
                trial.fs.inject(Fault::once(when, Effect::Fail(errno)));
                trial.complete();
                if trial.fs.faults_triggered() == 0 {
                    assert!(nth > 0, "{call:?} is never made");
                    break;
                }
                let what = format!("{call:?} {nth} fails with {errno}");
                trial.check(&what);
                if trial.log.syncer().check_usable().is_ok() {
                    let staged = segment_name(trial.old + 1);
                    assert!(!trial.fs.names(Dir::Tmp).contains(&staged), "{what}");
                    trial.write(Write::Append, KEY);
                    trial.log.rotate_now().unwrap();
                } else {
                    assert!(matches!(call, Call::Rename | Call::SyncDir), "{what}");
                }
                for image in trial.fs.crash_images(Model::Strict, 4, &mut Rng::new(nth)) {
                    assert!(reopened(&image.fs) == contents(&trial.reference), "{what}");
                }
            }
        }
    }
}

#[test]
fn a_failed_write_after_the_commit_keeps_the_tail() {
    for write in WRITES {
        let trial = Trial::at_step(1, 4096).unwrap();
        trial.write(write, KEY);
        trial.complete();
        trial.write(Write::Append, KEY + 1);
        let when = When::Kind(Call::Sync, trial.fs.count(Call::Sync));
        trial.fs.inject(Fault::once(when, Effect::Fail(EIO)));
        trial.log.sync().unwrap();
        assert_eq!(trial.log.incarnation(), trial.old + 2);
        trial.check(&format!("{write:?}"));
        trial.check_after_restarts(&format!("{write:?}"));
    }
}

#[test]
fn another_rotation_a_full_disk_or_a_close_cancels_it_at_any_step() {
    for steps in 0.. {
        for cause in 0..3 {
            let Some(mut trial) = Trial::at_step(steps, 4096) else { return };
            trial.write(Write::Append, KEY);
            match cause {
                0 => trial.log.rotate_now().unwrap(),
                1 => assert!(trial.log.wal().writer().file_pool().release_all()),
                _ => {}
            }
            if cause < 2 {
                trial.complete();
                assert_eq!(trial.log.incarnation(), trial.old + u64::from(cause == 0));
                trial.write(Write::Append, KEY);
            }
            let Trial { fs, groups, log, reference, old } = trial;
            drop(log);
            groups.close().unwrap();
            assert!(!fs.names(Dir::Tmp).contains(&segment_name(old + 1)));
            assert!(reopened(&fs) == contents(&reference), "cause {cause} after {steps} steps");
        }
    }
}

#[test]
fn an_iterator_still_reads_the_tail_after_the_old_segment_is_shortened() {
    let trial = Trial::at_step(1, 4096).unwrap();
    trial.write(Write::LongAppend, KEY);
    let reader = trial.groups.writer().reader(KEY).unwrap();
    let entries = reader.entries(1..u64::MAX, u64::MAX);
    trial.complete();
    assert!(has_staged_tail(&trial));
    trial.write(Write::ReplaceTail, KEY);
    trial.log.run_worker(Duration::ZERO);
    let old = trial.log.wal().sealed_segments().pop().unwrap();
    assert!(old.release_tail(&trial.fs, 0).unwrap() > 0);
    let lens: Vec<_> = entries.map(|entry| entry.unwrap().payload.len()).collect();
    assert_eq!(lens, [300, 300, 300, 300, 300, 300, 20_000]);
    let held = || trial.log.wal().read_shared.recent().held_len();
    assert!(held() > 20_000);
    trial.log.run_worker(Duration::ZERO);
    assert!(held() < 20_000, "the tail is not freed");
}

#[test]
fn the_worker_can_prepare_a_file_after_a_rotation_has_taken_the_previous_one() {
    let fs = SimFs::new(1);
    let groups = create(&fs, options());
    let mut log = groups.get(KEY).unwrap();
    while !log.wal().writer().file_pool().is_ready() {
        append(&mut log, 1000).unwrap();
        log.sync().unwrap();
        (0..2).for_each(|_| log.run_worker(Duration::from_secs(1)));
    }
    let old = log.incarnation();
    assert!(log.stage_rotation());
    // A worker that is in the middle of a round does not know of the rotation.
    let writes = log.wal().write_count();
    append(&mut log, 1).unwrap();
    log.wal().preallocation.run(Some(writes + 1));
    assert!(log.wal().writer().file_pool().is_ready());
    while log.wal().rotation.step_rotation() {}
    assert_eq!(log.incarnation(), old + 1);
    append(&mut log, 1000).unwrap();
    log.sync().unwrap();
    drop(log);
    assert!(reopened(&fs.kill_image()) == contents(&groups));
}

#[test]
fn a_staged_file_that_another_program_has_changed_is_not_renamed() {
    for (steps, change) in (0..4).flat_map(|steps| (0..3).map(move |change| (steps, change))) {
        let trial = Trial::at_step(steps, 4096).unwrap();
        let name = segment_name(trial.old + 1);
        if change == 2 {
            let file = trial.fs.open(Dir::Tmp, &name, Access::ReadWrite).unwrap();
            if file.len().unwrap() == 0 {
                assert!(steps < 2, "nothing is written after {steps} steps");
                continue;
            }
            file.truncate(0).unwrap();
        } else {
            trial.fs.remove_file(Dir::Tmp, &name);
        }
        if change == 1 {
            trial.fs.write_file(Dir::Tmp, &name, &[0; 4096]);
        }
        trial.complete();
        assert_eq!(trial.log.incarnation(), trial.old);
        trial.write(Write::Append, KEY);
        trial.check_after_restarts(&format!("change {change} after {steps} steps"));
    }
}

#[test]
fn no_size_of_segments_blocks_or_state_makes_an_idle_store_rotate() {
    for segment_size in [32, 48, 64, 128, 160, 256].map(|kib| kib << 10) {
        for (block, count) in
            [4, 16, 64].into_iter().flat_map(|kib| [2, 20, 60].map(|n| (kib << 10, n)))
        {
            let fs = SimFs::new(1);
            fs.set_block(block, block);
            let options = options().segment_size(segment_size);
            let groups = Groups::create_on(Arc::new(fs), options).unwrap();
            let log = groups.add_all(0..count).unwrap().remove(0);
            let mut steps = 0..200;
            while log.stage_rotation() {
                steps.next().expect("one rotation ends");
            }
            assert!(!log.wal().rotation.step_rotation(), "{segment_size}, {block}, {count} groups");
        }
    }
}

#[test]
fn the_predecessor_keeps_its_tail_for_a_repair_to_fall_back_on() {
    let trial = Trial::at_step(1, 4096).unwrap();
    append(&mut trial.groups.get(KEY).unwrap(), 100_000).unwrap();
    let end = trial.log.wal().writer().stream.offsets().end();
    trial.complete();
    assert!(has_staged_tail(&trial));
    trial.log.wal().deleter.shorten_segments();
    assert!(trial.fs.read_file(Dir::Root, &segment_name(trial.old)).unwrap().len() as u64 > end);
}

#[test]
fn writes_without_entries_cannot_lengthen_the_tail_without_limit() {
    let trial = Trial::at_step(0, 4096).unwrap();
    let mut log = trial.groups.get(KEY).unwrap();
    let lead = log.wal().writer().stream.rotation_lead();
    for _ in 0..lead / 256 {
        log.save_commit(1).unwrap();
        log.write(Batch::new().save_meta(1, Class::Ordered, "")).unwrap();
    }
    assert_eq!(log.incarnation(), trial.old + 1);
}

/// The worker never runs, so the writes or the request thread do all of the work.
#[test]
fn a_write_waits_for_a_few_steps_and_not_for_all_of_state() {
    const STEP: u64 = 256 << 10;
    for (waits, removes) in [(true, false), (false, false), (true, true)] {
        let fs = SimFs::new(1);
        let options = options().batch_max(4 << 20).recent_max(16 << 20);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        // State takes 13 steps.
        drop(groups.add_all(0..12_000).unwrap());
        let mut log = groups.get(0).unwrap();
        let written = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&written);
        fs.on_step(move |_, step| {
            // This leaves out the zeros for the segment reserve.
            if step.call == Call::Write && step.dir == Dir::Tmp && step.len != FILL_STEP {
                counted.fetch_add(step.len, Ordering::Relaxed);
            }
        });
        let start = log.incarnation();
        let mut writes_during_rotation = 0;
        let mut removed = (9000..12_000).filter(|_| removes).collect::<Vec<_>>();
        while log.incarnation() == start {
            if log.wal().writer().stream.offsets().end() > 24 << 20 {
                // The segment is now longer than the remaining groups need.
                groups.remove_all(removed.drain(..)).unwrap();
            }
            let mut batch = Batch::new();
            batch.append([Entry::new(log.next_log_index(), 0, vec![1; 30_000])]);
            if waits {
                log.write(&batch).unwrap();
                let waited = written.swap(0, Ordering::Relaxed);
                assert!(waited <= 4 * STEP, "a write waited for {waited} bytes");
            }
            while let Some(Err(e)) = (!waits).then(|| log.try_write(&batch)) {
                assert!(matches!(e, Error::WouldBlock), "{e}");
                log.serve_requests();
            }
            writes_during_rotation += u32::from(log.wal().writer().staged_tail.is_some());
        }
        assert!(writes_during_rotation > 10, "{writes_during_rotation} with waits: {waits}");
    }
}
