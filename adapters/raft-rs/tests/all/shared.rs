//! The limits of `SharedStorage`, its waits during a shortage, and what it does outside its lock.

use std::{
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use hardlog::{
    Log, Options,
    fs::sim::{Call, ENOSPC, Effect, Fault, SimFs, When},
};
use hardlog_raft_rs::{
    Error, LogStorage, SharedStorage, Update,
    raft::{Config, GetEntriesContext, RawNode, Storage},
};

use crate::fixtures::{
    entry, hard_state, logger, open, open_shared, options, snapshot, voters, with_data,
};

#[test]
fn a_proposal_that_passes_the_check_can_be_saved() {
    for (options, is_limited) in [(options(), false), (options().batch_max(8 << 10), true)] {
        let log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let storage = SharedStorage::new(log).unwrap();
        for (index, len) in [(1, 7 << 10), (2, 100 << 10)] {
            let entries = &[with_data(index, 1, &"x".repeat(len))];
            let hard_state = hard_state(1, 1, index);
            let saved =
                storage.save(Update { snapshot: None, entries, hard_state: Some(&hard_state) });
            let fits = index == 1 || !is_limited;
            assert_eq!(storage.check_proposal(&[], &entries[0].data).is_ok(), fits);
            assert_eq!(saved.is_ok(), fits);
        }
    }
}

#[test]
fn a_new_member_keeps_a_slot_for_its_membership() {
    let storage = open_shared(&SimFs::new(1)).unwrap();
    let save = |key| storage.save_with_slots(Update::default(), &[(key, b"x")]);
    assert_eq!((10..30).filter(|key| save(*key).is_ok()).count(), 14);
    save(10).unwrap();
    let first = snapshot(5, 1, &[1, 2], "");
    storage.save(Update { snapshot: Some(&first), ..Update::default() }).unwrap();
}

#[test]
fn an_applied_index_may_be_past_the_log_only_on_request() {
    let storage = open_shared(&SimFs::new(1)).unwrap();
    assert!(matches!(storage.save_applied_if_persisted(3), Err(Error::AppliedBeyondLog { .. })));
    let entries = &[entry(1, 1), entry(2, 1)];
    storage
        .save(Update { snapshot: None, entries, hard_state: Some(&hard_state(1, 1, 0)) })
        .unwrap();
    let refused = storage.save_applied(3);
    assert!(matches!(refused, Err(Error::AppliedBeyondLog { applied: 3, last: 2 })));
    for (applied, commit) in [(3, 0), (2, 2)] {
        storage.save_applied_if_persisted(applied).unwrap();
        assert_eq!(storage.initial_state().unwrap().hard_state.commit, commit);
    }
}

#[test]
fn reads_take_no_lock() {
    let storage = SharedStorage::from(open(&SimFs::new(1)));
    let entries = [entry(1, 1)];
    storage.save(Update { entries: &entries, ..Update::default() }).unwrap();
    let _locked = storage.lock();
    assert_eq!(storage.entries(1, 2, None, GetEntriesContext::empty(true)).unwrap(), entries);
    assert_eq!(
        (storage.first_index(), storage.last_index(), storage.term(1)),
        (Ok(1), Ok(1), Ok(1))
    );
    assert!(storage.snapshot(0, 2).is_err());
}

#[test]
fn syncs_happen_outside_the_lock() {
    let disk = SimFs::new(1);
    let log = Log::create_on(Arc::new(disk.clone()), options().segment_size(1 << 20)).unwrap();
    let storage = SharedStorage::from(LogStorage::new(log).unwrap());
    let (observed, (sender, syncs)) = (storage.clone(), mpsc::channel());
    disk.on_step(move |_, step| {
        if step.call == Call::Sync {
            let (storage, (sender_of_lock, locked)) = (observed.clone(), mpsc::channel());
            thread::spawn(move || sender_of_lock.send(storage.lock().is_initialized()));
            sender.send(locked.recv_timeout(Duration::from_secs(60)).is_ok()).unwrap();
        }
    });
    let sent = snapshot(5, 1, &[1, 2], "state");
    let calls: [&dyn Fn(); 3] = [
        &|| storage.initialize(voters(&[1])).unwrap(),
        &|| storage.save(Update { snapshot: Some(&sent), ..Update::default() }).unwrap(),
        &|| assert!(storage.save_conf_state(5, &voters(&[1, 2])).is_ok()),
    ];
    for call in calls {
        call();
        assert_eq!(syncs.try_iter().reduce(|all, is_free| all && is_free), Some(true));
    }
    disk.clear_hook();
}

#[test]
fn a_write_waits_for_space_until_its_limit_or_until_it_is_stopped() {
    let entries: Vec<_> = (1..=40).map(|index| with_data(index, 1, &"x".repeat(3000))).collect();
    let update = Update { entries: &entries, ..Update::default() };
    for is_freed in [true, false] {
        let disk = SimFs::new(1);
        let storage = open_shared(&disk).unwrap();
        disk.set_capacity(Some(disk.used()));
        assert!(storage.save(update).unwrap_err().is_full());
        let storage = storage.with_shortage_limit(Some(Duration::from_millis(20)));
        assert!(storage.save(update).unwrap_err().is_full());
        let storage = storage.with_shortage_limit(None);
        thread::scope(|scope| {
            let writer = scope.spawn(|| storage.save(update));
            while storage.shortage().is_none() && !writer.is_finished() {
                thread::yield_now();
            }
            if is_freed {
                disk.set_capacity(None)
            } else {
                storage.stop_waiting()
            }
            assert_eq!(writer.join().unwrap().is_ok(), is_freed);
        });
        assert_eq!(storage.shortage(), None);
        assert_eq!(storage.last_index() == Ok(40), is_freed);
    }
}

#[test]
fn the_largest_proposal_that_passes_the_check_fits_the_disk() {
    let data = "x".repeat(96 << 20);
    for (free, largest_min) in [(9 << 20, 1 << 20), (48 << 20, 7 << 20), (96 << 20, 24 << 20)] {
        let disk = SimFs::new(1);
        let log = Log::create_on(Arc::new(disk.clone()), Options::new().background(false)).unwrap();
        let storage = SharedStorage::new(log).unwrap();
        let save = |len: usize| {
            storage.save(Update { entries: &[with_data(1, 1, &data[..len])], ..Update::default() })
        };
        let check = |len: usize| storage.check_proposal(&[], &data.as_bytes()[..len]);
        disk.set_capacity(Some(disk.used() + free as u64));
        assert!(check(free).unwrap_err().is_full());
        let largest = (0..free).rev().step_by(256 << 10).find(|len| check(*len).is_ok()).unwrap();
        assert!(largest >= largest_min, "{largest} of {free}");
        save(largest).unwrap();
    }
}

#[test]
fn the_check_counts_spare_files_and_refuses_without_free_space() {
    let disk = SimFs::new(1);
    let options = Options::new().segment_size(8 << 20).background(false);
    let storage = SharedStorage::new(Log::create_on(Arc::new(disk.clone()), options).unwrap());
    let storage = storage.unwrap();
    let data = "x".repeat(2 << 20);
    disk.set_capacity(Some(32 << 20));
    for index in 1..=60 {
        if storage.check_proposal(&[], data.as_bytes()).is_err() {
            storage.save_commit(index - 1).unwrap();
            storage.compact(index - 1).unwrap();
            storage.check_proposal(&[], data.as_bytes()).unwrap();
        }
        let entries = &[with_data(index, 1, &data)];
        storage.save(Update { entries, ..Update::default() }).unwrap();
    }
    disk.set_capacity(Some(disk.used()));
    assert!(storage.check_proposal(&[], &vec![7; 40 << 20]).unwrap_err().is_full());
}

#[test]
fn a_large_write_that_does_not_fit_states_its_length() {
    let disk = SimFs::new(1);
    let storage = open_shared(&disk).unwrap();
    disk.set_capacity(Some(disk.used() + (1 << 20)));
    let entries = &[with_data(1, 1, &"x".repeat(4 << 20))];
    let error = storage.save(Update { entries, ..Update::default() }).unwrap_err();
    assert!(error.is_full() && error.to_string().contains("has 4194304 bytes"), "{error}");
}

#[test]
fn asynchronous_saves_wait_for_a_shortage_at_the_sync_and_stay_in_order() {
    for is_freed in [true, false] {
        let disk = SimFs::new(1);
        let log = Log::create_on(Arc::new(disk.clone()), options().background(true)).unwrap();
        let storage = SharedStorage::new(log).unwrap().with_shortage_limit(None);
        storage.initialize(voters(&[1])).unwrap();
        let mut node = RawNode::new(&Config::new(1), storage.clone(), &logger()).unwrap();
        node.campaign().unwrap();
        let (sender, results) = mpsc::channel();
        let mut save = || {
            let (ready, sender) = (node.ready(), sender.clone());
            storage.save_async(&ready, move |result| sender.send(result.ok()).unwrap()).unwrap();
            node.advance_append_async(ready);
            node.propose(Vec::new(), b"x".to_vec()).unwrap();
        };
        disk.inject(Fault::from_then_on(When::Kind(Call::Sync, 0), Effect::Fail(ENOSPC)));
        save();
        while storage.shortage().is_none() {
            assert_eq!(results.try_recv(), Err(mpsc::TryRecvError::Empty));
            thread::yield_now();
        }
        if is_freed {
            disk.clear_faults();
            save();
            save();
            assert_eq!(results.iter().take(3).collect::<Vec<_>>(), [Some(1), Some(2), Some(3)]);
        } else {
            storage.stop_waiting();
            assert_eq!(results.recv(), Ok(None));
        }
    }
}
