//! The state machines store snapshots atomically and restore them after a restart.

use std::{
    io::{Read, Write},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures_util::stream;
use hardlog::{
    EntryId, SnapshotStore,
    fs::{
        Dir, Fs,
        sim::{Model, Rng, SimFs},
    },
};
use hardlog_openraft::{Bincode, Error, SnapshotDigest, ValueKind, v0_9, v0_10};
use openraft::{
    RaftSnapshotBuilder,
    storage::{RaftStateMachine, SnapshotMeta},
};
use openraft09::{RaftSnapshotBuilder as _, storage::RaftStateMachine as _};

use crate::{
    app::{Advanced, Config09, Lines},
    log::{entry, id},
    now,
    power_cuts::open,
    transfers::receive,
};

type C = Advanced;
type Machine = v0_10::StateMachine<C, Lines, Bincode>;

/// Opens the log and the state machine, as a starting node does.
fn started(disk: &SimFs) -> (v0_10::LogStore<C, Bincode>, Machine) {
    let store = v0_10::LogStore::inline(open(disk));
    let machine = Machine::open(&store, Lines::default()).unwrap();
    (store, machine)
}

fn apply(machine: &mut Machine, indexes: std::ops::Range<u64>) {
    let entries = indexes.map(|index| Ok((entry(1, 1, index), None)));
    now(machine.apply(stream::iter(entries.collect::<Vec<_>>()))).unwrap();
}

fn applied(machine: &mut Machine) -> (Option<u64>, usize) {
    let last = now(machine.applied_state()).unwrap().0;
    (last.map(|id| id.index), machine.app().read().unwrap().0.len())
}

/// Runs `work` and returns the disk images that a power cut during it may leave.
pub(crate) fn crash_images_of(disk: &SimFs, seed: u64, work: impl FnOnce()) -> Vec<SimFs> {
    let (images, mut rng) = (Arc::new(Mutex::new(Vec::new())), Rng::new(seed));
    let kept = Arc::clone(&images);
    disk.on_step(move |disk, _| {
        let cut = disk.crash_images(Model::Strict, 3, &mut rng);
        let cut = cut.filter(|image| image.harmed.is_none()).map(|image| image.fs);
        kept.lock().unwrap().extend(cut);
    });
    work();
    disk.clear_hook();
    std::mem::take(&mut *images.lock().unwrap())
}

#[test]
fn a_power_cut_during_a_snapshot_leaves_the_old_or_the_new_one() {
    let disk = SimFs::new(1);
    let (_store, mut machine) = started(&disk);
    apply(&mut machine, 0..10);
    let mut builder = now(machine.get_snapshot_builder());
    let cut = crash_images_of(&disk, 1, || drop(now(builder.build_snapshot()).unwrap()));
    check(&cut, [(None, 0), (Some(9), 10)]);

    apply(&mut machine, 10..30);
    let mut builder = now(machine.get_snapshot_builder());
    // The snapshot must not include entries applied after the builder was created.
    apply(&mut machine, 30..31);
    let cut = crash_images_of(&disk, 2, || drop(now(builder.build_snapshot()).unwrap()));
    check(&cut, [(Some(9), 10), (Some(29), 30)]);
    let after: Vec<_> = disk.crash_images(Model::Strict, 8, &mut Rng::new(3)).collect();
    let after = after.into_iter().filter(|image| image.harmed.is_none());
    for image in after {
        assert_eq!(applied(&mut started(&image.fs).1), (Some(29), 30), "the snapshot was durable");
    }
}

fn check(images: &[SimFs], may_be: [(Option<u64>, usize); 2]) {
    let mut found = [0, 0];
    for image in images {
        let (_store, mut machine) = started(&image.kill_image());
        let state = applied(&mut machine);
        let at = may_be.iter().position(|one| *one == state);
        found[at.unwrap_or_else(|| panic!("{state:?} is none of {may_be:?}"))] += 1;
        let current = now(machine.get_current_snapshot()).unwrap();
        assert_eq!(current.and_then(|s| s.meta.last_log_id).map(|id| id.index), state.0);
    }
    assert!(found[0] > 5 && found[1] > 0, "{found:?} of {may_be:?}");
}

#[test]
fn a_received_snapshot_is_installed_atomically() {
    let leader = SimFs::new(2);
    let (_log, mut machine) = started(&leader);
    apply(&mut machine, 0..50);
    let snapshot =
        now(async { machine.get_snapshot_builder().await.build_snapshot().await.unwrap() });

    let disk = SimFs::new(3);
    let (_store, mut follower) = started(&disk);
    apply(&mut follower, 0..3);
    let files = follower.snapshots();
    let mut sent = snapshot.snapshot;
    let cut = crash_images_of(&disk, 4, || {
        let digest = SnapshotDigest::of(&sent);
        let received =
            v0_10::receive_verified::<C, Bincode>(&files, &snapshot.meta, digest, &mut sent);
        now(follower.install_snapshot(&snapshot.meta, received.unwrap())).unwrap();
    });
    check(&cut, [(None, 0), (Some(49), 50)]);
    assert_eq!(applied(&mut follower), (Some(49), 50));
    assert_eq!(files.list().unwrap().len(), 1, "the received file is installed without a copy");

    // A snapshot that is read from another node's file is copied into this store.
    let third = SimFs::new(4);
    let (_store, mut copy) = started(&third);
    let current = now(follower.get_current_snapshot()).unwrap().unwrap();
    now(copy.install_snapshot(&current.meta, current.snapshot)).unwrap();
    drop((_store, copy));
    assert_eq!(applied(&mut started(&third).1), (Some(49), 50));
}

/// Creates snapshots at 9 and 19, and corrupts the payload of the newer one.
fn damaged(disk: &SimFs) {
    let (store, mut machine) = started(disk);
    for end in [10, 20] {
        apply(&mut machine, end - 10..end);
        drop(now(async { machine.get_snapshot_builder().await.build_snapshot().await.unwrap() }));
    }
    drop((store, machine));
    let found = disk.list(Dir::Snapshots).unwrap();
    let newest = found.iter().map(|found| &found.name).max().unwrap();
    let file = disk.open(Dir::Snapshots, newest, hardlog::fs::Access::ReadWrite).unwrap();
    file.write_at(b"?", file.len().unwrap() / 2).unwrap();
    file.sync().unwrap();
}

#[test]
fn a_corrupt_snapshot_falls_back_to_an_older_one_unless_the_log_was_purged_past_it() {
    let disk = SimFs::new(5);
    damaged(&disk);
    assert_eq!(applied(&mut started(&disk).1), (Some(9), 10));

    let mut log = open(&disk);
    let mut purge = hardlog::Batch::new();
    purge.trim_through(EntryId { index: 15, term: 1, tag: 1 });
    log.write(&purge).unwrap();
    let refused = Machine::open(&v0_10::LogStore::inline(log), Lines::default()).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::InvalidData);
    let inner = refused.into_inner().unwrap();
    let inner = inner.downcast_ref::<Error>();
    assert!(matches!(inner, Some(Error::Log(hardlog::Error::Corrupt(_)))), "{inner:?}");
}

#[test]
fn metadata_and_states_that_do_not_decode_are_typed_errors_and_never_marked() {
    let disk = SimFs::new(6);
    let mut log = open(&disk);
    let files: SnapshotStore = log.snapshots();
    let mut writer = files.begin(EntryId::new(1, 1), b"no metadata").unwrap();
    writer.write_all(b"x").unwrap();
    log.mark_snapshot(writer.commit().unwrap()).unwrap();
    let refused = Machine::open(&v0_10::LogStore::inline(log), Lines::default()).unwrap_err();
    let inner = refused.into_inner().unwrap();
    let inner = inner.downcast_ref::<Error>();
    assert!(
        matches!(inner, Some(Error::Decode { what: ValueKind::SnapshotMeta, .. })),
        "{inner:?}"
    );

    // A state that is not valid UTF-8.
    let (_store, mut machine) = started(&SimFs::new(7));
    let meta = SnapshotMeta { last_log_id: Some(id(1, 1, 4)), ..SnapshotMeta::default() };
    let received = receive::<C, Bincode>(&machine.snapshots(), &meta, &[0xFF]);
    assert!(now(machine.install_snapshot(&meta, received.unwrap())).is_err());
    assert!(now(machine.get_current_snapshot()).unwrap().is_none());
    assert_eq!(applied(&mut machine), (None, 0));
}

#[test]
fn openraft_0_9_stores_and_installs_snapshots_atomically() {
    type Machine = v0_9::StateMachine<Config09, Lines, Bincode>;
    let started = |disk: &SimFs| {
        let store = v0_9::LogStore::<Config09, Bincode>::inline(open(disk));
        let machine = Machine::open(&store, Lines::default()).unwrap();
        (store, machine)
    };
    let line = |index: u64| openraft09::Entry::<Config09> {
        log_id: openraft09::LogId::new(openraft09::CommittedLeaderId::new(1, 1), index),
        payload: openraft09::EntryPayload::Normal(format!("line {index}")),
    };
    let disk = SimFs::new(8);
    let (_store, mut machine) = started(&disk);
    assert_eq!(now(machine.apply((0..20).map(line))).unwrap().last(), Some(&20));
    let mut builder = now(machine.get_snapshot_builder());
    let mut snapshot = None;
    let cut = crash_images_of(&disk, 8, || snapshot = Some(now(builder.build_snapshot()).unwrap()));
    let mut found = [0, 0];
    for image in &cut {
        let (_store, mut machine) = started(&image.kill_image());
        let last = now(machine.applied_state()).unwrap().0.map(|id| id.index);
        let lines = machine.app().read().unwrap().0.len();
        assert!([(None, 0), (Some(19), 20)].contains(&(last, lines)), "{last:?}, {lines}");
        found[usize::from(last.is_some())] += 1;
    }
    assert!(found[0] > 5 && found[1] > 0, "{found:?}");

    let (other, snapshot) = (SimFs::new(9), snapshot.unwrap());
    let (store, mut follower) = started(&other);
    now(follower.install_snapshot(&snapshot.meta, snapshot.snapshot)).unwrap();
    drop((store, follower));
    let (_store, mut follower) = started(&other);
    let current = now(follower.get_current_snapshot()).unwrap().unwrap();
    assert_eq!(current.meta, snapshot.meta);
    let mut text = String::new();
    current.snapshot.into_inner().as_slice().read_to_string(&mut text).unwrap();
    assert_eq!(text.lines().count(), 20);
    let garbage = Box::new(std::io::Cursor::new(vec![0xFF]));
    assert!(now(follower.install_snapshot(&snapshot.meta, garbage)).is_err());
    assert_eq!(follower.app().read().unwrap().0.len(), 20);
}

#[test]
fn a_corrupt_snapshot_is_not_replaced_by_one_of_dropped_entries() {
    use openraft::storage::{IOFlushed, RaftLogStorage};

    for (older_term, restored) in [(2, Some(4)), (1, None)] {
        let disk = SimFs::new(1);
        let (mut store, mut machine) = started(&disk);
        now(store.append((0..10).map(|index| entry(2, 1, index)), IOFlushed::noop())).unwrap();
        for (term, indexes) in [(older_term, 0..5), (2, 5..10)] {
            let entries: Vec<_> = indexes.map(|index| Ok((entry(term, 1, index), None))).collect();
            now(machine.apply(stream::iter(entries))).unwrap();
            now(now(machine.get_snapshot_builder()).build_snapshot()).unwrap();
        }
        let disk = disk.kill_image();
        disk.flip_bit(Dir::Snapshots, &hardlog::internal::layout::snapshot_name(9, 2), 20, 3);
        let store = v0_10::LogStore::<C, Bincode>::inline(open(&disk));
        let machine = Machine::open(&store, Lines::default());
        assert_eq!(machine.ok().and_then(|mut machine| applied(&mut machine).0), restored);
    }
}

/// openraft asks for the current snapshot again after each failed transfer.
#[tokio::test]
async fn a_snapshot_that_becomes_corrupt_or_is_deleted_is_replaced() {
    let name = hardlog::internal::layout::snapshot_name(499, 1);
    // The header, the payload and the whole file.
    for offset in [Some(20), Some(5000), None] {
        let disk = SimFs::new(1);
        let options = crate::power_cuts::options().background(true);
        let (log, _) = hardlog::Log::open_on(Arc::new(disk.clone()), options).unwrap();
        let mut machine = Machine::open(&v0_10::LogStore::new(log), Lines::default()).unwrap();
        apply(&mut machine, 0..500);
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        match offset {
            Some(offset) => disk.flip_bit(Dir::Snapshots, &name, offset, 3),
            None => disk.unlink(Dir::Snapshots, &name).unwrap(),
        }
        let started = Instant::now();
        loop {
            let mut file = machine.get_current_snapshot().await.unwrap().unwrap().snapshot;
            if let Ok(text) = std::io::read_to_string(&mut file) {
                assert_eq!(text.lines().count(), 500);
                break;
            }
            assert!(started.elapsed() < Duration::from_secs(20), "the snapshot stays corrupt");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// openraft compares terms first, so it does not repeat a purge that lies past such a log.
#[test]
fn a_log_that_ends_in_a_later_term_continues_after_an_installed_snapshot() {
    use openraft::storage::{IOFlushed, RaftLogStorage};

    let last = id(2, 2, 20);
    let last_id =
        |store: &mut v0_10::LogStore<C, Bincode>| now(store.get_log_state()).unwrap().last_log_id;
    let disk = SimFs::new(1);
    let (mut store, mut machine) = started(&disk);
    now(store.append([entry(1, 1, 0), entry(3, 3, 1)], IOFlushed::noop())).unwrap();
    let meta = SnapshotMeta { last_log_id: Some(last), ..SnapshotMeta::default() };
    let files = machine.snapshots();
    let received = receive::<C, Bincode>(&files, &meta, b"");
    let images = crash_images_of(&disk, 1, || {
        now(machine.install_snapshot(&meta, received.unwrap())).unwrap();
        now(store.purge(last)).unwrap();
    });
    // With the application's own state machine, only the durability of the purge helps.
    for image in disk.crash_images(Model::Strict, 8, &mut Rng::new(1)) {
        let mut store = v0_10::LogStore::inline(open(&image.fs));
        assert!(image.harmed.is_some() || last_id(&mut store) == Some(last));
    }
    for image in images {
        crate::power_cuts::open_torn(&image).close().unwrap();
        let (mut store, mut machine) = started(&image);
        let expected = if applied(&mut machine).0.is_some() { last } else { id(3, 3, 1) };
        assert_eq!(last_id(&mut store), Some(expected));
    }
}

/// The application has installed its own snapshot of entry 20, and a crash has preceded the purge.
#[test]
fn an_append_after_a_missed_purge_lets_the_next_start_repeat_it() {
    use openraft::storage::{IOFlushed, RaftLogStorage};

    let disk = SimFs::new(1);
    let start = || v0_10::LogStore::<C, Bincode>::inline(open(&disk));
    let mut store = start();
    now(store.append([entry(1, 1, 0), entry(3, 3, 1)], IOFlushed::noop())).unwrap();
    now(store.save_committed(Some(id(1, 1, 0)))).unwrap();
    now(store.append([entry(3, 3, 2)], IOFlushed::noop())).unwrap();
    drop(store);
    now(start().append([entry(4, 1, 21)], IOFlushed::noop())).unwrap_err();

    let mut store = start();
    assert_eq!(now(store.get_log_state()).unwrap().last_log_id, Some(id(1, 1, 0)));
    now(store.purge(id(2, 2, 20))).unwrap();
    now(store.append([entry(4, 1, 21)], IOFlushed::noop())).unwrap();
}
