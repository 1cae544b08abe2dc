//! Compares `SharedStorage` and the storage for forks with `MemStorage`, call by call and over the
//! crash states of each call. The README lists the deliberate differences.

#[path = "../../examples/fork/storage.rs"]
mod fork;

use std::sync::{Arc, mpsc};

use hardlog::{
    Log,
    fs::sim::{self, EMFILE, Effect, Fault, Model, Rng, SimFs, When},
};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_raft_rs::{
    CONF_STATE_SLOT, Error, RECOVERY_SLOT, SharedStorage, Update,
    raft::{
        GetEntriesContext, Result, Storage, StorageError,
        eraftpb::{ConfState, Entry, HardState, Snapshot},
        storage::MemStorage,
    },
};

use self::fork::ForkStorage;
use crate::fixtures::{entry, hard_state, open_shared, options, snapshot, voters, with_data};

const CALL_COUNT: usize = 40;

enum Call {
    Save(Snapshot, Vec<Entry>, HardState),
    Members(u64, ConfState),
    CompactThrough(u64),
    /// A Ready that is saved after a compaction or a membership has raised the commit index.
    SaveLate(HardState),
}

/// The answers of a storage, except for the term and vote.
#[derive(Debug, PartialEq)]
struct Contents {
    commit: u64,
    members: ConfState,
    first: u64,
    terms: Vec<Result<u64>>,
    reads: Vec<Result<Vec<Entry>>>,
}

fn view(storage: &impl Storage) -> (Contents, (u64, u64)) {
    let state = storage.initial_state().unwrap();
    let first = storage.first_index().unwrap();
    let next = storage.last_index().unwrap() + 1;
    let read = |(low, max)| storage.entries(low, next, max, GetEntriesContext::empty(false));
    let reads = [(first - 1, None), (first, None), (first, Some(0)), (first, Some(2000))];
    let contents = Contents {
        commit: state.hard_state.commit,
        members: state.conf_state,
        first,
        terms: (first..=next).map(|index| storage.term(index)).collect(),
        // `MemStorage` panics on a read of an empty log.
        reads: reads.into_iter().filter(|_| first < next).map(read).collect(),
    };
    (contents, (state.hard_state.term, state.hard_state.vote))
}

/// Draws a call that raft-rs could cause, and makes it on the model.
fn next_call(model: &MemStorage, payloads: &Payloads, rng: &mut Rng) -> Call {
    let len = rng.below(2500);
    let mut below = |end: u64| rng.next_u64() % end;
    let HardState { mut term, mut vote, mut commit, .. } = model.rl().hard_state().clone();
    let last = model.last_index().unwrap();
    let mut from = last + 1;
    let mut sent = Snapshot::default();
    match below(9) {
        0 if commit > 0 => {
            let members = voters(&[1, 2 + below(100)]);
            model.wl().set_conf_state(members.clone());
            return Call::Members(commit, members);
        }
        1 | 2 if (model.first_index().unwrap()..last).contains(&commit) => {
            model.wl().compact(commit + 1).unwrap();
            return Call::CompactThrough(commit);
        }
        3 => {
            term += 1;
            commit += 1 + below(5);
            from = commit + 1;
            sent = snapshot(commit, term, &[1, 2 + below(100)], "");
            model.wl().apply_snapshot(sent.clone()).unwrap();
        }
        8 if commit > 0 => return Call::SaveLate(hard_state(term, vote, below(commit))),
        choice if choice == 4 || term == 0 => {
            term += 1;
            vote = below(3);
            from -= below(from - commit);
        }
        _ => {}
    }
    let end = from + 1 + below(3);
    let entry = |index| with_data(index, term, &payloads.of_len(term << 32 | index, len));
    let entries: Vec<_> = (from..end).map(entry).collect();
    let state = hard_state(term, vote, commit + below(end - commit));
    model.wl().append(&entries).unwrap();
    model.wl().set_hardstate(state.clone());
    Call::Save(sent, entries, state)
}

fn capture_crash_states(disk: &SimFs) -> mpsc::Receiver<SimFs> {
    let (sender, images) = mpsc::channel();
    disk.on_step(move |disk, step| {
        let images = disk.crash_images(Model::Strict, budget(4, 12), &mut Rng::new(step.number));
        for image in images.filter(|image| image.harmed.is_none()) {
            drop(sender.send(image.fs));
        }
    });
    images
}

fn compare<S: Storage>(open: fn(&SimFs) -> S, make: fn(&mut S, &Call)) {
    for seed in 0..budget(1, 3) {
        let mut rng = Rng::new(seed);
        let disk = SimFs::new(seed);
        let mut storage = open(&disk);
        let images = capture_crash_states(&disk);
        let model = MemStorage::new();
        // The states since the last call that must be durable.
        let mut allowed = vec![view(&model)];
        for _ in 0..CALL_COUNT {
            let call = next_call(&model, &Payloads::colliding(seed), &mut rng);
            make(&mut storage, &call);
            assert_eq!(view(&storage), view(&model), "seed {seed}");
            allowed.push(view(&model));
            for image in images.try_iter() {
                let (contents, vote) = view(&open(&image));
                let mut later = allowed.iter().skip_while(|state| state.0 != contents);
                assert!(later.any(|state| state.1 == vote), "seed {seed}: {contents:?} {vote:?}");
            }
            if !matches!(call, Call::CompactThrough(_) | Call::SaveLate(_)) {
                allowed = vec![view(&model)];
                let synced = disk.crash_images(Model::Strict, 1, &mut rng).next().unwrap().fs;
                assert_eq!(view(&open(&synced)), allowed[0], "seed {seed}");
            }
        }
    }
    check_membership_rules(open, make);
}

/// Checks two deliberate differences, each of which prevents a second leader.
fn check_membership_rules<S: Storage>(open: fn(&SimFs) -> S, make: fn(&mut S, &Call)) {
    let disk = SimFs::new(1);
    let mut storage = open(&disk);
    let read = |from: &S, for_peer| from.entries(1, 2, None, GetEntriesContext::empty(for_peer));
    make(&mut storage, &Call::Members(0, voters(&[1])));
    let entries = (1..=3).map(|index| entry(index, 1)).collect();
    make(&mut storage, &Call::Save(Snapshot::default(), entries, hard_state(1, 1, 3)));
    assert!(read(&storage, true).is_ok(), "every peer is a founder");
    make(&mut storage, &Call::Members(3, voters(&[1, 2, 3])));
    for mut storage in [open(&disk.kill_image()), storage] {
        assert_eq!(read(&storage, true), Err(StorageError::Compacted.into()));
        assert!(read(&storage, false).is_ok());
        make(&mut storage, &Call::Members(2, voters(&[1, 2])));
        assert_eq!(storage.initial_state().unwrap().conf_state, voters(&[1, 2, 3]));
    }
}

#[test]
fn the_shared_storage_matches_a_synced_store_in_every_crash_state() {
    compare(
        |disk| open_shared(disk).unwrap(),
        |storage, call| match call {
            Call::Save(sent, entries, state) => {
                let snapshot = Some(sent).filter(|sent| !sent.is_empty());
                storage.save(Update { snapshot, entries, hard_state: Some(state) }).unwrap();
            }
            Call::Members(index, members) => {
                storage.save_conf_state(*index, members).unwrap();
            }
            Call::CompactThrough(index) => drop(storage.compact(index + 1).unwrap()),
            Call::SaveLate(state) => {
                storage.save(Update { hard_state: Some(state), ..Update::default() }).unwrap();
            }
        },
    );
}

#[test]
fn the_storage_for_forks_matches_a_synced_store_in_every_crash_state() {
    compare(
        |disk| {
            ForkStorage::new(Log::open_on(Arc::new(disk.clone()), options()).unwrap().0).unwrap()
        },
        |storage, call| match call {
            Call::Save(sent, entries, state) => storage.save(sent, entries, Some(state)).unwrap(),
            Call::Members(index, members) => storage.save_conf_state(*index, members).unwrap(),
            Call::CompactThrough(index) => storage.compact_through(*index).unwrap(),
            Call::SaveLate(state) => storage.save(&Snapshot::default(), &[], Some(state)).unwrap(),
        },
    );
}

#[test]
fn slots_survive_a_crash_only_together_with_their_whole_ready() {
    // Eight entries need several batches.
    for last in [1, 8] {
        let disk = SimFs::new(1);
        let storage = open_shared(&disk).unwrap();
        let images = capture_crash_states(&disk);
        let entries: Vec<_> = (1..=last).map(|it| with_data(it, 1, &"x".repeat(3000))).collect();
        let update = Update { entries: &entries, ..Update::default() };
        for key in [CONF_STATE_SLOT, RECOVERY_SLOT] {
            assert!(matches!(
                storage.save_with_slots(update, &[(key, b"")]),
                Err(Error::ReservedSlot(_))
            ));
        }
        std::thread::scope(|scope| {
            scope.spawn(|| storage.save_with_slots(update, &[(7, b"mine")]).unwrap());
        });
        let mut has_slot = false;
        for image in images.try_iter() {
            let found = open_shared(&image).unwrap();
            has_slot = found.lock().log().meta(7).is_some();
            assert_eq!(has_slot, found.last_index() == Ok(last));
        }
        assert!(has_slot);
    }
}

#[test]
fn the_log_continues_any_snapshot_of_the_application() {
    let compacted_to = |index, term| -> hardlog_raft_rs::Result<SharedStorage> {
        let storage = open_shared(&SimFs::new(1))?;
        storage.initialize(voters(&[1]))?;
        let entries = &[1, 2, 3, 4].map(|index| entry(index, 1));
        storage.save(Update { snapshot: None, entries, hard_state: Some(&hard_state(1, 1, 2)) })?;
        storage.compact_to(snapshot(index, term, &[1, 2], "").get_metadata())?;
        Ok(storage)
    };
    for (index, term, last, members) in
        [(3, 1, 4, &[1][..]), (3, 2, 3, &[1, 2]), (9, 2, 9, &[1, 2])]
    {
        let storage = compacted_to(index, term).unwrap();
        assert_eq!((storage.first_index(), storage.last_index()), (Ok(index + 1), Ok(last)));
        assert_eq!(storage.term(index), Ok(term));
        let state = storage.initial_state().unwrap();
        assert_eq!((state.hard_state.term, state.hard_state.commit), (term, index));
        assert_eq!(state.conf_state, voters(members));
    }
    assert!(matches!(compacted_to(2, 2), Err(Error::SnapshotConflict(2))));
}

#[test]
fn the_largest_entry_can_be_saved_with_slots_and_a_snapshot() {
    let members: Vec<_> = (1..500).map(|id| id << 20).collect();
    let sent = snapshot(4, 1, &members, "");
    let large: &[(u64, &[u8])] = &[(7, &[1; 4096])];
    for (snapshot, slots) in [(None, large), (Some(&sent), &[]), (Some(&sent), large)] {
        let disk = SimFs::new(1);
        let storage = open_shared(&disk).unwrap();
        let images = capture_crash_states(&disk);
        let index = if snapshot.is_some() { 5 } else { 1 };
        let len = usize::try_from(storage.lock().log().batch_max()).unwrap() - 1025;
        let entries = &[with_data(index, 1, &"x".repeat(len))];
        let update = Update { snapshot, entries, hard_state: Some(&hard_state(1, 1, index)) };
        storage.save_with_slots(update, slots).unwrap();
        let mut states: Vec<_> = images.try_iter().collect();
        states.extend(disk.crash_images(Model::Strict, 1, &mut Rng::new(1)).map(|it| it.fs));
        let mut found = (false, false);
        for image in states {
            let storage = open_shared(&image).unwrap();
            let commit = storage.initial_state().unwrap().hard_state.commit;
            found = (commit == index, storage.lock().log().meta(7).is_some());
            assert_ne!(found, (false, true), "the slot precedes its Ready");
        }
        assert_eq!(found, (true, !slots.is_empty()));
    }
}

#[test]
fn a_lack_of_descriptors_delays_a_read() {
    let disk = SimFs::new(1);
    let entries: Vec<_> = (1..=40).map(|it| with_data(it, 1, &"x".repeat(3000))).collect();
    open_shared(&disk).unwrap().save(Update { entries: &entries, ..Update::default() }).unwrap();
    let storage = open_shared(&disk).unwrap();
    let read = |can_async| storage.entries(1, 41, None, GetEntriesContext::empty(can_async));
    // A read on a real disk reopens the file if its descriptor is not cached.
    let next_read = When::Kind(sim::Call::Read, disk.count(sim::Call::Read));
    disk.inject(Fault::from_then_on(next_read, Effect::Fail(EMFILE)));
    assert_eq!(read(true), Err(StorageError::LogTemporarilyUnavailable.into()));
    let failure_count = disk.faults_triggered();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| read(false));
        while disk.faults_triggered() < 3 * failure_count && !reader.is_finished() {
            std::thread::yield_now();
        }
        disk.clear_faults();
        assert!(reader.join().unwrap().unwrap() == entries);
    });
}

#[test]
fn every_lack_of_space_counts_as_a_full_disk() {
    use std::io::ErrorKind::{FileTooLarge, OutOfMemory, QuotaExceeded, StorageFull};

    for kind in [StorageFull, QuotaExceeded, FileTooLarge, OutOfMemory] {
        let engine = || hardlog::Error::from(std::io::Error::from(kind));
        assert_eq!(Error::Snapshot(engine().into()).is_full(), Error::Log(engine()).is_full());
    }
}
