//! The contract of `Log::write`: when a write waits, and when it fails.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering::SeqCst},
    mpsc::{Receiver, Sender, channel},
};

use hardlog::{
    Batch, Class, HardState, Log,
    fs::sim::{EIO, Effect, Fault, When},
};
use hardlog_tests::{
    combined::{Coverage, add_coverage, simulate_admission},
    intercept::{CallKind, Intercepted},
};

use super::*;

fn manual() -> Options {
    Options::new().manual_worker(true)
}

fn create(options: Options, capacity: Option<u64>, count: u64) -> (SimFs, Groups, Vec<Log>) {
    let fs = SimFs::new(1);
    fs.set_capacity(capacity);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let logs = groups.add_all(0..count).unwrap();
    (fs, groups, logs)
}

fn batch(log: &Log, len: u64) -> Batch {
    let index = log.next_log_index();
    let payload = Payloads::new(1).incompressible(index, len.try_into().unwrap());
    Batch::new().append([Entry::new(index, 1, payload)]).clone()
}

fn append(log: &mut Log, len: u64) -> hardlog::Result<()> {
    log.write(&batch(log, len)).map(drop)
}

fn try_append(log: &mut Log, len: u64) -> hardlog::Result<()> {
    log.try_write(&batch(log, len)).map(drop)
}

/// Repeats `try_write` while the worker makes room.
fn settle(log: &mut Log, len: u64) -> hardlog::Result<()> {
    for _ in 0..10 {
        match try_append(log, len) {
            Err(Error::WouldBlock) => log.run_worker(Duration::ZERO),
            result => return result,
        }
    }
    panic!("try_write neither succeeds nor fails");
}

#[test]
fn each_write_api_keeps_the_contract_on_a_volume_of_the_formula() {
    let mut coverage = Coverage::new();
    for seed in 0..budget(2, 96) {
        add_coverage(&mut coverage, simulate_admission(seed).unwrap());
    }
    assert!(coverage.contains_key("long batches written"), "{coverage:?}");
    assert!(coverage.contains_key("attempts that would block"), "{coverage:?}");
    assert!(coverage.contains_key("long batches refused"), "{coverage:?}");
}

#[test]
fn snapshots_need_only_their_own_size_beside_the_formula() {
    let mut coverage = Coverage::new();
    for history in [1, 2, 5, 4].into_iter().take(budget(2, 4)) {
        add_coverage(&mut coverage, simulate_admission(4 * history + 1).unwrap());
    }
    assert!(coverage.contains_key("snapshots written"), "{coverage:?}");
    assert!(coverage.contains_key("snapshots received"), "{coverage:?}");
}

#[test]
fn try_write_gets_its_room_at_any_pace_whatever_another_group_writes() {
    for (segment_size, window) in [(64 * MIB, 16 * MIB), (MIB / 4, 16 * MIB), (4 * MIB, 0)] {
        for (other_len, other_count) in [(0, 0), (100, 1), (100_000, 9)] {
            let options = manual().segment_size(segment_size).write_window(window);
            let (_fs, _groups, mut logs) = create(options.batch_max(2 * MIB), None, 2);
            let is_written = (0..8).any(|_| {
                (0..other_count).for_each(|_| append(&mut logs[1], other_len).unwrap());
                let result = try_append(&mut logs[0], MIB);
                (0..2).for_each(|_| logs[0].run_worker(Duration::from_secs(2)));
                result.is_ok()
            });
            assert!(is_written, "{segment_size}, {window}, {other_count} times {other_len}");
        }
    }
}

#[test]
fn try_write_gets_its_room_although_slots_fill_the_disk_on_every_tick() {
    let size = StoreSize { live_bytes: MIB / 8, group_count: 2, slot_bytes: 4100 };
    let options = manual().segment_size(MIB);
    let (_fs, _groups, mut logs) = create(options.clone(), Some(options.space_needed(size)), 2);
    let mut rounds = (0..=u8::MAX).cycle();
    for _ in 0..60 {
        for _ in 0..2 {
            logs[1].serve_requests();
            let mut write_slot = || {
                let value = [rounds.next().unwrap(); 4000];
                logs[1].try_write(Batch::new().save_meta_from_slice(1, Class::Ordered, &value))
            };
            assert!(matches!((0..).find_map(|_| write_slot().err()), Some(Error::WouldBlock)));
        }
        assert!(matches!(try_append(&mut logs[0], 4000), Ok(()) | Err(Error::WouldBlock)));
        logs[0].run_worker(Duration::ZERO);
    }
    assert!(logs[0].last_log_index() >= Some(3), "{:?}", logs[0].last_log_index());
}

#[test]
fn no_group_starves_while_earlier_ones_fill_the_window_on_every_tick() {
    let (_fs, _groups, mut logs) = create(manual().write_window(64 * KIB), None, 20);
    for _ in 0..12 {
        logs.iter_mut().for_each(|log| drop(try_append(log, 30_000)));
        logs[0].serve_requests();
    }
    assert!(logs.iter().all(|log| log.last_log_index().is_some()));
}

#[test]
fn a_reservation_that_its_caller_has_abandoned_refuses_no_other_write() {
    let (fs, _groups, mut logs) = create(manual().segment_size(4 * MIB), Some(12 * MIB), 2);
    (0..5).for_each(|_| assert!(matches!(try_append(&mut logs[0], MIB), Err(Error::WouldBlock))));
    let count = (0..).take_while(|_| append(&mut logs[1], 50_000).is_ok()).count();
    assert!(fs.free_space().unwrap() < MIB, "{count} batches");
    let (_fs, _groups, mut logs) = create(manual().segment_size(4 * MIB), Some(12 * MIB), 2);
    let alone = (0..).take_while(|_| append(&mut logs[1], 50_000).is_ok()).count();
    assert!(count + 10 >= alone, "{count} batches instead of {alone}");
}

#[test]
fn a_quiet_log_does_not_rotate_to_free_the_room_of_a_reservation() {
    let (_fs, _groups, mut logs) = create(manual(), None, 2);
    for _ in 0..5 {
        assert!(matches!(try_append(&mut logs[0], 30 * MIB), Err(Error::WouldBlock)));
    }
    let first = logs[1].incarnation();
    for _ in 0..40 {
        append(&mut logs[1], 100).unwrap();
        logs[1].run_worker(Duration::from_secs(10));
    }
    let rotation_count = logs[1].incarnation() - first;
    assert!(rotation_count <= 2, "{rotation_count} rotations");
}

#[test]
fn try_write_does_not_remember_a_refusal_after_a_large_trim() {
    for small_trims in 0..6 {
        let (_fs, _groups, mut logs) = create(manual().segment_size(MIB), Some(8 * MIB), 2);
        logs[1].append_commands(1, ["x"; 10]).unwrap();
        while append(&mut logs[1], 50_000).is_ok() {}
        for first in 0..=small_trims {
            logs[1].trim_prefix(2 + first).unwrap();
            assert!(try_append(&mut logs[0], 400_000).is_err());
            logs[0].run_worker(Duration::ZERO);
        }
        let next = logs[1].next_log_index();
        logs[1].trim_prefix(next).unwrap();
        settle(&mut logs[0], 400_000).unwrap_or_else(|e| panic!("{small_trims}: {e}"));
    }
}

#[test]
fn try_write_does_not_remember_the_refusal_of_a_vote_after_another_program_frees_space() {
    let (fs, groups, mut logs) = create(manual().segment_size(MIB), None, 1);
    let _hold = groups.hold();
    append(&mut logs[0], 4000).unwrap();
    fs.set_capacity(Some(fs.used()));
    let mut vote = |term| {
        let mut batch = Batch::new();
        batch.save_hard_state(HardState { term, vote: Some(1), commit: 0 });
        let mut attempts = (0..10).map(|_| {
            let result = logs[0].try_write(&batch).map(drop);
            logs[0].run_worker(Duration::ZERO);
            result
        });
        attempts.find(|result| !matches!(result, Err(Error::WouldBlock))).unwrap()
    };
    let refused = (1..5000).find(|term| vote(*term).is_err()).unwrap();
    fs.set_capacity(None);
    vote(refused).unwrap();
}

#[test]
fn try_write_resumes_as_soon_as_reclamation_can_read_again() {
    let (fs, _groups, mut logs) = create(manual().segment_size(MIB), Some(8 * MIB), 2);
    append(&mut logs[1], 1000).unwrap();
    while append(&mut logs[0], 50_000).is_ok() {}
    (0..2).for_each(|_| logs[0].run_worker(Duration::from_secs(3)));
    let when = When::Kind(Call::Read, fs.count(Call::Read));
    fs.inject(Fault::from_then_on(when, Effect::Fail(EIO)));
    let next = logs[0].next_log_index();
    logs[0].trim_prefix(next).unwrap();
    let refusal = (0..100).find_map(|_| settle(&mut logs[0], 50_000).err());
    assert!(matches!(refusal, Some(Error::Full { .. })), "{refusal:?}");
    fs.clear_faults();
    // The log spaces its reads of an unreadable entry by the real clock.
    logs[1].at(1).unwrap();
    settle(&mut logs[0], 50_000).unwrap();
}

#[test]
fn groups_and_slots_wait_for_the_reclamation_of_garbage() {
    let size = StoreSize { live_bytes: MIB, group_count: 1000, slot_bytes: 4100 };
    let (fs, groups, mut logs) = create(manual(), Some(manual().space_needed(size)), 1);
    let log = &mut logs[0];
    while fs.free_space().unwrap() > MIB / 2 {
        append(log, 50_000).unwrap();
        log.trim_prefix(log.next_log_index() - 1).unwrap();
    }
    groups.add_all(1..1000).unwrap();
    for round in 0..=u8::MAX {
        (0..16).for_each(|_| _ = log.save_meta(1, Class::Ordered, &[round; 4000]).unwrap());
    }
}

#[test]
fn a_new_group_does_not_keep_the_segment_open_that_its_pass_deletes() {
    let size = StoreSize { live_bytes: 2 * MIB, group_count: 1000, slot_bytes: 4100 };
    let (fs, groups, mut logs) = create(manual(), Some(manual().space_needed(size)), 1);
    for round in (0..=u8::MAX).cycle().take_while(|_| fs.free_space().unwrap() > MIB / 2) {
        logs[0].save_meta(1, Class::Ordered, &[round; 4000]).unwrap();
    }
    groups.add_all(1..1000).unwrap();
}

#[test]
fn a_refused_batch_takes_no_space_from_other_files() {
    for len in [13 * MIB, 20 * MIB, 30 * MIB] {
        let (fs, _groups, mut logs) = create(manual(), Some(28 * MIB), 2);
        append(&mut logs[1], 100).unwrap();
        let before = fs.used();
        let peak = Arc::new(AtomicU64::new(0));
        let recorded = Arc::clone(&peak);
        fs.on_step(move |fs, _| _ = recorded.fetch_max(fs.used(), SeqCst));
        assert!(matches!(append(&mut logs[0], len), Err(Error::Full { .. })), "{len}");
        fs.clear_hook();
        assert!(peak.load(SeqCst) <= before + MIB / 4, "{len}: {peak:?} after {before}");
    }
}

#[test]
fn refusals_between_small_trims_do_not_scan_the_segments() {
    let options = manual().segment_size(4 * MIB).compression(true);
    let (fs, _groups, mut logs) = create(options, Some(8 * MIB), 4);
    while logs.iter_mut().all(|log| append(log, 4000).is_ok()) {}
    let before = fs.read_len();
    for first in 2..12 {
        logs[0].trim_prefix(first).unwrap();
        assert!(matches!(append(&mut logs[0], MIB), Err(Error::Full { .. })));
    }
    let read = fs.read_len() - before;
    assert!(read < MIB, "{read} bytes were read");
}

#[test]
fn refusals_between_short_appends_do_not_read_the_partly_trimmed_batches_again() {
    let (fs, _groups, mut logs) = create(manual().recent_max(0), Some(40 * MIB), 52);
    for log in &mut logs[2..] {
        log.append_commands(1, vec![vec![7; 1000]; 120]).unwrap();
        log.trim_prefix(2).unwrap();
    }
    let mut refuse = || {
        append(&mut logs[0], 100).unwrap();
        logs[2..].iter_mut().for_each(|log| _ = log.save_meta(1, Class::Ordered, b"x").unwrap());
        assert!(matches!(append(&mut logs[1], 30 * MIB), Err(Error::Full { .. })));
    };
    refuse();
    let before = fs.read_len();
    (0..4).for_each(|_| refuse());
    let read = fs.read_len() - before;
    assert!(read < MIB, "{read} bytes were read");
}

#[test]
fn a_vote_becomes_durable_while_an_appender_reclaims_space() {
    let (start, started) = channel();
    let (done, is_done) = channel();
    let armed = Arc::new(Mutex::new(None::<(Sender<()>, Receiver<hardlog::Result<()>>)>));
    let trap = Arc::clone(&armed);
    let disk = SimFs::new(1);
    disk.set_capacity(Some(8 * MIB));
    // A pass reads the entry that it rewrites without any lock that a vote needs.
    let fs = Intercepted::new(disk, move |call| {
        let trap = trap.lock().unwrap().take_if(|_| call == CallKind::Read);
        if let Some((start, is_done)) = trap {
            start.send(()).unwrap();
            is_done.recv_timeout(Duration::from_secs(300)).expect("the vote waits").unwrap();
        }
        Ok(())
    });
    let groups = Groups::create_on(Arc::new(fs), manual().segment_size(MIB)).unwrap();
    let [mut busy, mut lagging, mut voter] = [0, 1, 2].map(|key| groups.add(key).unwrap());
    append(&mut lagging, 1000).unwrap();
    while append(&mut busy, 50_000).is_ok() {}
    (0..2).for_each(|_| busy.run_worker(Duration::from_secs(3)));
    busy.trim_prefix(busy.next_log_index()).unwrap();
    let voting = std::thread::spawn(move || {
        started.recv().unwrap();
        let ticket = voter.save_vote(5, 1).unwrap();
        done.send(voter.syncer().wait(ticket)).unwrap();
    });
    *armed.lock().unwrap() = Some((start, is_done));
    let appender = busy.appender();
    (0..40).for_each(|_| _ = appender.commit(vec![7; 50_000]).unwrap());
    assert!(armed.lock().unwrap().is_none(), "no pass has read an entry");
    voting.join().unwrap();
}

/// In these histories, the second writer takes every new segment or outdates every pass.
#[test]
fn try_write_gets_the_result_of_write_although_it_is_overtaken() {
    for seed in [116_004_360, 116_004_196, 116_100_164, 116_100_596, 116_100_712]
        .into_iter()
        .take(budget(1, 5))
    {
        simulate_admission(seed).unwrap();
    }
}

/// Three groups on a disk of 12 MiB. The last one has entries to trim one by one.
fn with_trimmable_entries(options: Options) -> (Groups, Vec<Log>) {
    let (_, groups, mut logs) = create(options, Some(12 * MIB), 3);
    logs[2].append_commands(1, ["x"; 20]).unwrap();
    (groups, logs)
}

/// Makes `count` attempts, before each of which another group releases an entry.
fn attempt_beside_trims(logs: &mut [Log], len: u64, count: u64) {
    for at in 0..count {
        logs[2].trim_prefix(2 + at).unwrap();
        assert!(matches!(try_append(&mut logs[0], len), Err(Error::WouldBlock)), "attempt {at}");
        logs[0].run_worker(Duration::ZERO);
    }
}

#[test]
fn passes_that_a_hold_has_prevented_do_not_refuse_a_write_after_it() {
    let (groups, mut logs) = with_trimmable_entries(manual().segment_size(MIB));
    while append(&mut logs[1], 50_000).is_ok() {}
    let hold = groups.hold();
    let end = logs[1].next_log_index();
    logs[1].trim_prefix(end).unwrap();
    attempt_beside_trims(&mut logs, 60_000, 2);
    drop(hold);
    settle(&mut logs[0], 60_000).unwrap();
}

#[test]
fn the_passes_of_an_abandoned_write_do_not_count_for_a_shorter_one() {
    let (_groups, mut logs) = with_trimmable_entries(manual());
    attempt_beside_trims(&mut logs, 20 * MIB, 9);
    while append(&mut logs[1], 50_000).is_ok() {}
    let end = logs[1].next_log_index();
    logs[1].trim_prefix(end).unwrap();
    settle(&mut logs[0], 60_000).unwrap();
}

#[test]
fn a_failed_pass_refuses_no_write_after_its_cause_has_ended() {
    use hardlog::fs::sim::Call;
    for (call, abandoned) in [(Call::Read, Some(2)), (Call::Read, Some(20)), (Call::Unlink, None)] {
        let (fs, _groups, mut logs) = create(manual().segment_size(MIB), Some(12 * MIB), 4);
        if let Some(idle_seconds) = abandoned {
            assert!(matches!(try_append(&mut logs[0], 300_000), Err(Error::WouldBlock)));
            (0..idle_seconds).for_each(|_| logs[0].run_worker(Duration::from_secs(1)));
        }
        while append(&mut logs[1], 50_000).is_ok() {
            let _ = append(&mut logs[2], 5000);
        }
        let end = logs[1].next_log_index();
        logs[1].trim_prefix(end).unwrap();
        fs.inject(Fault::from_then_on(When::Kind(call, 0), Effect::Fail(EIO)));
        assert!(matches!(append(&mut logs[3], 300_000), Err(Error::Full { .. })), "{call:?}");
        fs.clear_faults();
        settle(&mut logs[0], 300_000).unwrap();
    }
}
