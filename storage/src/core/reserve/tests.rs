//! Recovery from a full disk, with a single log and with 1, 200 and 10,000 groups.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use crate::{
    Batch, Class, Entry, Error, Groups, Log, Options,
    directory::BALLAST,
    fs::{
        Access, Dir, Fs,
        sim::{Call, Effect, Fault, Model, Rng, SimFs, When},
    },
    write::worker::Worker,
};

const SINGLE: u64 = 0;
const EIO: i32 = 5;
const EMFILE: i32 = 24;

/// A directory on a simulated disk. `logs` holds all groups, or the single log.
struct Store {
    fs: SimFs,
    options: Options,
    groups: Groups,
    logs: Vec<Log>,
}

impl Store {
    fn create(count: u64) -> Self {
        let size = if count > 1000 { 16 << 20 } else { 512 << 10 };
        let (fs, options) =
            (SimFs::new(count), Options::new().segment_size(size).background(false));
        let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        drop((groups.add_all(0..count).unwrap(), groups));
        Self::open(fs, options)
    }

    fn open(fs: SimFs, options: Options) -> Self {
        let (groups, report) = Groups::open_on(Arc::new(fs.clone()), options.clone()).unwrap();
        assert_eq!(report.read_only, None);
        let mut logs: Vec<_> = groups.list().iter().map(|g| groups.get(g.key).unwrap()).collect();
        if logs.is_empty() {
            logs.push(groups.default_log().unwrap());
        }
        Self { fs, options, groups, logs }
    }

    /// Kills the process, lets another program take all free space, and opens the store.
    fn restart(self) -> Self {
        let fs = self.fs.kill_image();
        fs.set_capacity(Some(fs.used()));
        Self::open(fs, self.options)
    }

    /// Appends to all groups in turn for `segments` segments, and then until the disk is full.
    fn fill(mut self, segments: u64) -> Self {
        let last = self.logs[0].incarnation() + segments;
        for at in (0..self.logs.len()).cycle() {
            if self.logs[0].incarnation() == last && self.fs.free_space().unwrap() > 0 {
                self.fs.set_capacity(Some(self.fs.used()));
            }
            match append(&mut self.logs[at]) {
                Err(Error::Full { .. }) => break,
                result => result.unwrap(),
            }
        }
        self.logs[0].sync().unwrap();
        self.fs.set_capacity(Some(self.fs.used()));
        self
    }

    /// Removes nine groups in ten, or trims nine tenths of the only log.
    fn release_most(&mut self) {
        if let [log] = &mut self.logs[..] {
            log.trim_prefix(log.next_log_index() / 10 * 9).unwrap();
        }
        for (key, log) in (0..).zip(std::mem::take(&mut self.logs)) {
            if key % 10 == 0 {
                self.logs.push(log);
            } else {
                drop(log);
                self.groups.remove(key).unwrap();
            }
        }
    }

    fn assert_intact(&self) {
        for log in &self.logs {
            for index in log.first_log_index()..log.next_log_index() {
                assert!(log.at(index).unwrap().payload == payload(log, index));
            }
        }
    }

    /// Checks that more than a segment of entries fits and that no entry was lost.
    fn assert_recovers(mut self) {
        self.logs[0].reclaim().unwrap();
        for _ in 0..self.options.segment_size / 4000 {
            append(&mut self.logs[0]).unwrap();
        }
        self.restart().assert_intact();
    }
}

fn payload(log: &Log, index: u64) -> Vec<u8> {
    [&log.log_id().0[..8], &index.to_le_bytes()].concat().repeat(250)
}

fn append(log: &mut Log) -> crate::Result<()> {
    log.append_commands(1, [payload(log, log.next_log_index())]).map(drop)
}

#[test]
fn four_votes_per_group_and_restarts_leave_room_to_reclaim() {
    for count in [SINGLE, 1, hardlog_effort::budget(20, 200), hardlog_effort::budget(100, 10_000)] {
        let mut store = Store::create(count).fill(5);
        for term in 2..6 {
            for log in &mut store.logs {
                log.save_term(term).unwrap();
                log.save_vote(term, 1).unwrap();
            }
            store = store.restart();
            assert!(store.logs.iter().all(|log| log.hard_state().term == term));
        }
        store.release_most();
        store.assert_recovers();
    }
}

#[test]
fn votes_and_small_trims_cannot_use_the_share_for_reclamation() {
    for count in [SINGLE, 1, 200] {
        let mut store = Store::create(count).fill(8).restart();
        let refused = (2..100_000).find_map(|term| store.logs[0].save_vote(term, 1).err());
        assert!(matches!(refused, Some(Error::Full { .. })), "{refused:?}");
        let mut trims = (0..store.logs.len()).cycle().take(300);
        let refused = trims.find_map(|at| {
            let log = &mut store.logs[at];
            log.trim_prefix(log.first_log_index() + 1).err()
        });
        assert!(matches!(refused, None | Some(Error::Full { .. })), "{refused:?}");
        for _ in 0..10 {
            store = store.restart();
        }
        store.release_most();
        store.assert_recovers();
    }
}

#[test]
fn votes_in_new_metadata_slots_work_while_freed_space_is_taken_at_once() {
    let mut store = Store::create(200).fill(5);
    for term in 2..6 {
        let fs = store.fs.kill_image();
        fs.set_capacity(Some(0));
        store = Store::open(fs, store.options);
        for log in &mut store.logs {
            log.save_meta(1, Class::Promise, &[term; 40]).unwrap();
        }
    }
    store.release_most();
    store.restart().assert_recovers();
}

#[test]
fn fully_live_segments_are_rewritten_to_reach_the_garbage_after_them() {
    let mut store = Store::create(20);
    (0..600).for_each(|_| append(&mut store.logs[0]).unwrap());
    let mut store = store.fill(10);
    store.release_most();
    store.assert_recovers();
}

#[test]
fn a_kill_after_a_large_batch_needs_no_space_for_a_copy() {
    for count in [SINGLE, 1] {
        let mut store = Store::create(count);
        let log = &mut store.logs[0];
        (0..900).for_each(|_| append(log).unwrap());
        log.rotate_now().unwrap();
        (0..100).for_each(|_| append(log).unwrap());
        for term in 2..8 {
            store = store.restart();
            store.logs[0].save_vote(term, 1).unwrap();
            store.logs[0].sync().unwrap();
        }
        for image in store.fs.crash_images(Model::Strict, 5, &mut Rng::new(1)) {
            image.fs.set_capacity(None);
            let store = Store::open(image.fs, store.options.clone());
            assert_eq!(store.logs[0].next_log_index(), 1001);
            store.assert_intact();
        }
        store.release_most();
        store.assert_recovers();
    }
}

#[test]
fn a_tail_whose_writeback_failed_is_written_again_in_place() {
    for is_error_consumed in [false, true] {
        let mut store = Store::create(SINGLE);
        (0..100).for_each(|_| append(&mut store.logs[0]).unwrap());
        let (fs, name) =
            (store.fs.kill_image(), crate::layout::segment_name(store.logs[0].incarnation()));
        fs.fail_writeback(Dir::Root, &name);
        if is_error_consumed {
            // The open then sees only clean pages, and its sync succeeds without writing them.
            fs.open(Dir::Root, &name, Access::ReadWrite).unwrap().sync().unwrap_err();
        }
        fs.set_capacity(Some(fs.used()));
        let store = Store::open(fs, store.options);
        for image in store.fs.crash_images(Model::Strict, 5, &mut Rng::new(1)) {
            let store = Store::open(image.fs, store.options.clone());
            assert_eq!(store.logs[0].next_log_index(), 101);
            store.assert_intact();
        }
    }
}

#[test]
fn appends_do_not_resume_while_a_standby_file_cannot_be_created() {
    let mut store = Store::create(SINGLE).fill(2).restart();
    let when = When::Kind(Call::Create, store.fs.count(Call::Create));
    store.fs.inject(Fault { when, effect: Effect::Fail(EMFILE), lasting: true });
    store.fs.set_capacity(None);
    assert!(matches!(append(&mut store.logs[0]), Err(Error::Full { .. })));
    store.fs.clear_faults();
    store.assert_recovers();
}

/// Makes the next call of this kind fail once.
fn fail_next(fs: &SimFs, call: Call) {
    let when = When::Kind(call, fs.count(call));
    fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
}

fn vote(log: &mut Log) -> crate::Result<()> {
    log.save_vote(log.hard_state().term + 1, 1).and_then(|_| log.sync())
}

#[test]
fn io_errors_during_a_hold_never_use_up_the_last_standby_file() {
    let calls = [Call::Write, Call::Sync];
    let histories = calls.into_iter().flat_map(|first| calls.map(|second| [first, second]));
    for (count, history) in histories.flat_map(|history| [(SINGLE, history), (20, history)]) {
        let mut store = Store::create(count).fill(4).restart();
        let hold = store.groups.hold();
        for call in history {
            // Fill the active standby file, so that sealing it would leave no space to release.
            (0..100).for_each(|_| _ = vote(&mut store.logs[0]));
            fail_next(&store.fs, call);
            let log = &mut store.logs[0];
            let _ = log.trim_prefix(log.first_log_index() + 1).and_then(|_| log.sync());
            store.fs.clear_faults();
            let names = store.fs.names(Dir::Tmp);
            assert!(BALLAST[..2].iter().any(|name| names.iter().any(|found| found == name)));
        }
        let mut store = store.restart();
        drop(hold);
        store.release_most();
        store.assert_recovers();
    }
}

/// On a full disk, the standby files can be shorter than new ones would be.
#[test]
fn a_standby_file_whose_sync_fails_is_recreated_in_its_own_space() {
    for (count, factor) in [(SINGLE, 1), (SINGLE, 4), (20, 1), (20, 4)] {
        let mut store = Store::create(count).fill(4);
        store.options.segment_size *= factor;
        let mut store = store.restart();
        let when = When::Kind(Call::Sync, store.fs.count(Call::Sync));
        store.fs.inject(Fault::from_then_on(when, Effect::Fail(EIO)));
        vote(&mut store.logs[0]).unwrap_err();
        let names = store.fs.names(Dir::Tmp);
        assert!(names.iter().any(|name| BALLAST[..2].contains(&name.as_str())), "{names:?}");
        let mut store = store.restart();
        vote(&mut store.logs[0]).unwrap();
        store.restart().assert_intact();
    }
}

#[test]
fn a_failed_write_during_a_hold_needs_no_restart() {
    let mut store = Store::create(SINGLE).fill(4).restart();
    let hold = store.groups.hold();
    fail_next(&store.fs, Call::Write);
    vote(&mut store.logs[0]).unwrap_err();
    let refused = vote(&mut store.logs[0]).unwrap_err();
    assert!(refused.to_string().contains("drop the hold"), "{refused}");
    drop(hold);
    vote(&mut store.logs[0]).unwrap();
    store.release_most();
    store.assert_recovers();
}

#[test]
fn without_standby_files_an_open_uses_the_unused_ends_of_sealed_segments() {
    let mut store = Store::create(SINGLE);
    append(&mut store.logs[0]).unwrap();
    store.logs[0].rotate_now().unwrap();
    let store = store.fill(4);
    BALLAST[..2].iter().for_each(|name| store.fs.remove_file(Dir::Tmp, name));
    let mut store = store.restart();
    store.release_most();
    store.assert_recovers();
}

#[test]
fn truncating_all_entries_frees_their_segments() {
    let mut store = Store::create(SINGLE).fill(5).restart();
    store.logs[0].trim_tail(1).unwrap();
    store.assert_recovers();
}

#[test]
fn a_corrupt_entry_does_not_prevent_reclamation() {
    let mut store = Store::create(20);
    (0..300).for_each(|_| append(&mut store.logs[0]).unwrap());
    let (oldest, text) = (store.groups.list()[0].oldest.unwrap(), payload(&store.logs[0], 90));
    let (store, name) = (store.fill(20), crate::layout::segment_name(oldest));
    let bytes = store.fs.read_file(Dir::Root, &name).unwrap();
    let offset = bytes.windows(text.len()).position(|window| window == text).unwrap();
    store.fs.flip_bit(Dir::Root, &name, offset as u64, 0);
    let mut store = store.restart();
    store.release_most();
    (0..25).for_each(|_| store.logs[0].reclaim().unwrap());
    append(&mut store.logs[0]).unwrap();
    assert!(matches!(store.logs[0].at(90), Err(Error::Faulty { .. })));
}

#[test]
fn appends_that_retry_try_write_do_not_starve_a_vote() {
    let Store { fs, options, .. } = Store::create(20).fill(3);
    let mut store = Store::open(fs.kill_image(), options.background(true).manual_worker(true));
    let (voter, others) = store.logs.split_at_mut(1);
    for term in 2..100 {
        let mut vote = Batch::new();
        vote.save_hard_state(voter[0].hard_state().with_vote(term, 1));
        let has_voted = (0..5).any(|_| {
            let result = voter[0].try_write(&vote);
            let entry = Entry::new(others[0].next_log_index(), 1, vec![7; 4000]);
            let _ = others[0].try_write(Batch::new().append([entry]));
            voter[0].run_worker(Duration::from_millis(100));
            result.is_ok()
        });
        assert!(has_voted, "term {term}");
    }
}

#[test]
fn reclamation_continues_after_a_power_cut_at_any_sync_or_rename() {
    let mut store = Store::create(20).fill(5).restart();
    store.release_most();
    let (images, cuts) = std::sync::mpsc::channel();
    store.fs.on_step(move |fs, step| {
        if matches!(step.call, Call::Sync | Call::SyncDir | Call::Rename) {
            let states = fs.crash_images(Model::Strict, 3, &mut Rng::new(step.number));
            states.for_each(|image| images.send(image.fs).unwrap());
        }
    });
    store.logs[0].reclaim().unwrap();
    store.fs.clear_hook();
    let capacity = store.fs.used() + store.fs.free_space().unwrap();
    let mut count = 0;
    for fs in cuts.try_iter() {
        fs.set_capacity(Some(capacity.max(fs.used())));
        let recovered = Store::open(fs, store.options.clone());
        assert_eq!(recovered.logs[1].next_log_index(), store.logs[1].next_log_index());
        recovered.assert_recovers();
        count += 1;
    }
    assert!(count > 10, "{count}");
}

#[test]
fn the_worker_reclaims_although_preallocation_fails() {
    for count in [SINGLE, 20] {
        let mut store = Store::create(count).fill(5);
        store.release_most();
        let (wal, start) = (store.groups.engine.wal(), Instant::now());
        let mut worker = Worker::new(start);
        for second in 1..4 {
            worker.run_tasks(wal, start + Duration::from_secs(second));
        }
        assert!(store.fs.free_space().unwrap() >= 2 * store.options.segment_size);
    }
}

#[test]
fn try_write_reports_a_full_disk() {
    let (fs, options) = (SimFs::new(1), Options::new().segment_size(64 << 10));
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    fs.set_capacity(Some(fs.used()));
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        match log.try_write(Batch::new().append([Entry::new(
            log.next_log_index(),
            1,
            vec![7; 900],
        )])) {
            Err(Error::Full { .. }) => break,
            Ok(_) | Err(Error::WouldBlock) => {
                assert!(Instant::now() < deadline, "it blocks forever")
            }
            Err(e) => panic!("{e}"),
        }
    }
}

#[test]
fn the_ballast_survives_other_programs() {
    let changes: [fn(&SimFs, &str); 4] = [
        |fs, name| fs.link((Dir::Tmp, name), (Dir::Quarantine, name)).unwrap(),
        |fs, name| fs.remove_file(Dir::Tmp, name),
        |fs, name| fs.truncate_file(Dir::Tmp, name, 0),
        |fs, name| {
            fs.remove_file(Dir::Tmp, name);
            fs.write_file(Dir::Tmp, name, b"");
        },
    ];
    for change in changes {
        let store = Store::create(20);
        BALLAST.iter().for_each(|name| change(&store.fs, name));
        let mut store = store.fill(5).restart();
        store.release_most();
        store.assert_recovers();

        // There is no room to replace the files if the disk is already full.
        let mut store = Store::create(20).fill(5);
        BALLAST.iter().for_each(|name| change(&store.fs, name));
        store.release_most();
        store.assert_recovers();
    }
}

#[test]
fn a_store_with_the_smaller_ballast_of_an_earlier_release_opens_and_trims() {
    let store = Store::create(200).fill(8);
    store.fs.remove_file(Dir::Tmp, BALLAST[2]);
    BALLAST[..2].iter().for_each(|name| store.fs.truncate_file(Dir::Tmp, name, 136 << 10));
    let mut store = store.restart().restart();
    for log in &mut store.logs {
        log.trim_prefix(log.next_log_index()).unwrap();
    }
    store.assert_recovers();
}

#[test]
fn a_hold_after_a_read_only_open_does_not_use_up_the_last_standby_file() {
    let store = Store::create(SINGLE).fill(4).restart();
    let (mut fs, options) = (store.fs.kill_image(), store.options.clone());
    let capacity = Some(store.fs.used() + store.fs.free_space().unwrap());
    fs.set_capacity(capacity);
    fail_next(&fs, Call::Sync);
    let (groups, report) = Groups::open_on(Arc::new(fs.clone()), options.clone()).unwrap();
    assert!(report.read_only.is_some());
    let (_hold, mut log) = (groups.hold(), groups.default_log().unwrap());
    let _ = log.trim_tail(1).and_then(|_| log.sync());

    let resumed = (0..3).map(|_| {
        fs = fs.kill_image();
        fs.set_capacity(capacity);
        let (mut log, _) = Log::open_on(Arc::new(fs.clone()), options.clone())?;
        log.trim_prefix(log.next_log_index())?;
        log.reclaim()?;
        append(&mut log)
    });
    let resumed = resumed.reduce(Result::or).unwrap();
    assert!(resumed.is_ok(), "{resumed:?}: {:?} {:?}", fs.names(Dir::Root), fs.names(Dir::Tmp));
}

#[test]
fn reclamation_continues_after_a_hold_that_began_during_a_pass() {
    for writes_before_hold in 0.. {
        let mut store = Store::create(20).fill(5);
        store.release_most();
        let hold = Arc::new(Mutex::new(None));
        let (slot, engine) = (hold.clone(), store.groups.engine.clone());
        let mut write_count = 0;
        store.fs.on_step(move |_, step| {
            if step.call == Call::Write && step.dir == Dir::Root {
                if write_count == writes_before_hold {
                    *slot.lock().unwrap() = Some(engine.wal().deleter.hold());
                }
                write_count += 1;
            }
        });
        let (wal, start) = (store.groups.engine.wal(), Instant::now());
        let mut worker = Worker::new(start);
        worker.run_tasks(wal, start + Duration::from_secs(1));
        store.fs.clear_hook();
        let was_held = hold.lock().unwrap().take().is_some();
        for second in 2..10 {
            worker.run_tasks(wal, start + Duration::from_secs(second));
        }
        let free = store.fs.free_space().unwrap();
        assert!(free >= 2 * store.options.segment_size, "{writes_before_hold} writes: {free}");
        if !was_held {
            assert!(writes_before_hold > 1, "the pass rewrote nothing");
            break;
        }
    }
}

#[test]
fn truncated_entries_of_a_rewritten_run_do_not_count_as_live() {
    for rotates in [false, true] {
        let mut store = Store::create(1);
        let log = &mut store.logs[0];
        log.append_commands(1, vec![vec![7; 1000]; 16]).unwrap();
        log.rotate_now().unwrap();
        store.groups.carry_now().unwrap();
        if rotates {
            log.rotate_now().unwrap();
        }
        log.trim_tail(2).unwrap();
        log.rotate_now().unwrap();
        let live_bytes = |store: &Store| {
            let mut sum = 0;
            let version = store.logs[0].reader().published.version();
            version.index.live_bytes(1..2, &|_| None, |_, bytes| sum += bytes);
            sum
        };
        for live in [live_bytes(&store), live_bytes(&store.restart())] {
            assert!((1000..2000).contains(&live), "{live}");
        }
    }
}

#[test]
fn an_open_without_standby_files_takes_its_segment_from_the_rewrite_pool() {
    let store = Store::create(20).fill(5).restart().restart();
    let fs = store.fs.kill_image();
    fs.names(Dir::Tmp)
        .iter()
        .filter(|name| *name != BALLAST[2])
        .for_each(|name| fs.remove_file(Dir::Tmp, name));
    fs.set_capacity(Some(fs.used()));
    let (groups, report) = Groups::open_on(Arc::new(fs), store.options.clone()).unwrap();
    assert_eq!(report.read_only, None);
    groups.default_log().unwrap().save_vote(9, 1).unwrap();
}
