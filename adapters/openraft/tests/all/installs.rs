//! Snapshot installation, racing with openraft 0.9's early purge or with an older snapshot builder.

use std::{
    io::{Cursor, Read, Result as IoResult, Write},
    pin::pin,
    sync::{Arc, Barrier},
    task::{Context, Poll, Waker},
};

use hardlog::{
    Options,
    fs::sim::{Model, Rng, SimFs},
};
use hardlog_openraft::{App, Bincode, open_log, v0_9, v0_10};
use openraft::{
    RaftSnapshotBuilder as _,
    storage::{RaftLogStorage as _, RaftStateMachine as _},
};
use openraft09::{
    CommittedLeaderId, Entry, EntryPayload, LogId, RaftLogReader as _, RaftSnapshotBuilder as _,
    SnapshotMeta, StorageHelper, Vote,
    storage::{RaftLogStorage as _, RaftLogStorageExt as _, RaftStateMachine as _},
};

use crate::{
    app::{Advanced, Config09, Line, Lines},
    log::{entry, id},
    machine::crash_images_of,
    now,
    power_cuts::open,
};

type Store = v0_9::LogStore<Config09, Bincode>;
type Machine = v0_9::StateMachine<Config09, Lines, Bincode>;

/// The follower's last entry, which is committed, and the last entry of the leader's snapshot.
const FOLLOWER_LAST: u64 = 5;
const SNAPSHOT_LAST: u64 = 20;

fn at(index: u64) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn line(index: u64) -> Entry<Config09> {
    Entry { log_id: at(index), payload: EntryPayload::Normal(format!("line {index}")) }
}

fn started(disk: &SimFs) -> (Store, Machine) {
    let store = Store::inline(open(disk));
    let machine = Machine::open(&store, Lines::default()).unwrap();
    (store, machine)
}

fn follower(disk: &SimFs) -> (Store, Machine) {
    let (mut store, mut machine) = started(disk);
    now(store.blocking_append((0..=FOLLOWER_LAST).map(line))).unwrap();
    now(store.save_committed(Some(at(FOLLOWER_LAST)))).unwrap();
    // Saving the vote also syncs all earlier writes.
    now(store.save_vote(&Vote::new(1, 1))).unwrap();
    now(machine.apply((0..=FOLLOWER_LAST).map(line))).unwrap();
    (store, machine)
}

/// The leader's snapshot up to `last`.
fn sent(last: u64) -> (SnapshotMeta<u64, openraft09::BasicNode>, Box<Cursor<Vec<u8>>>) {
    let last_log_id = Some(at(last));
    let meta = SnapshotMeta { last_log_id, snapshot_id: last.to_string(), ..Default::default() };
    let text: Vec<u8> = (0..=last).flat_map(|i| format!("line {i}\n").into_bytes()).collect();
    (meta, Box::new(Cursor::new(text)))
}

/// Restarts a node on a crash image, as openraft does. Returns its last log index and the number of
/// lines in its state.
fn restarted(image: &SimFs) -> (u64, usize) {
    let (mut store, mut machine) = started(&image.kill_image());
    now(StorageHelper::new(&mut store, &mut machine).get_initial_state()).unwrap();
    let last = now(store.get_log_state()).unwrap().last_log_id.unwrap().index;
    let lines = machine.app().read().unwrap().0.len();
    (last, lines)
}

#[test]
fn a_purge_requested_before_the_install_is_durable_only_with_the_snapshot_mark() {
    let disk = SimFs::new(21);
    let (mut store, mut machine) = follower(&disk);
    let (meta, data) = sent(SNAPSHOT_LAST);
    let (old, new) = ((FOLLOWER_LAST, 6), (SNAPSHOT_LAST, 21));
    let ordered = crash_images_of(&disk, 21, || now(store.purge(at(SNAPSHOT_LAST))).unwrap());
    let killed = disk.kill_image();
    assert!(ordered.iter().chain([&killed]).all(|image| restarted(image) == old));

    // To openraft, the purge appears complete.
    let state = now(store.get_log_state()).unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(at(SNAPSHOT_LAST)), Some(at(SNAPSHOT_LAST)))
    );
    assert!(now(store.try_get_log_entries(..)).unwrap().is_empty());
    // A vote does not wait for the deferred purge.
    let vote = Vote::new(7, 2);
    now(store.save_vote(&vote)).unwrap();
    for image in disk.crash_images(Model::Strict, 8, &mut Rng::new(21)) {
        let mut store = started(&image.fs).0;
        assert!(image.harmed.is_some() || now(store.read_vote()).unwrap() == Some(vote));
    }

    let mut found = [0, 0];
    let installed =
        crash_images_of(&disk, 22, || now(machine.install_snapshot(&meta, data)).unwrap());
    for image in installed {
        let state = restarted(&image);
        assert!([old, new].contains(&state), "{state:?}");
        found[usize::from(state == new)] += 1;
    }
    assert!(found[0] > 5 && found[1] > 0, "{found:?}");
    now(store.blocking_append([line(SNAPSHOT_LAST + 1)])).unwrap();
    drop((store, machine));
    assert_eq!(restarted(&disk), (SNAPSHOT_LAST + 1, 21));
}

#[test]
fn an_append_after_a_deferred_purge_waits_and_fails_if_the_install_fails() {
    for fails in [false, true] {
        let disk = SimFs::new(23);
        let (mut store, mut machine) = follower(&disk);
        now(store.purge(at(SNAPSHOT_LAST))).unwrap();
        let mut context = Context::from_waker(Waker::noop());
        let mut appended = pin!(store.blocking_append([line(SNAPSHOT_LAST + 1)]));
        assert!(appended.as_mut().poll(&mut context).is_pending());
        assert_eq!(restarted(&disk.kill_image()), (FOLLOWER_LAST, 6));

        let (meta, mut data) = sent(SNAPSHOT_LAST);
        if fails {
            data.get_mut().push(0xFF);
        }
        assert_eq!(now(machine.install_snapshot(&meta, data)).is_err(), fails);
        // When openraft stops the node, it drops the state machine first.
        drop(machine);
        let Poll::Ready(synced) = appended.as_mut().poll(&mut context) else {
            panic!("the append is still pending")
        };
        assert_eq!(synced.is_err(), fails, "{synced:?}");
        let found = restarted(&disk.kill_image());
        assert_eq!(found, if fails { (FOLLOWER_LAST, 6) } else { (SNAPSHOT_LAST + 1, 21) });
    }
}

#[test]
fn an_empty_log_continues_after_an_installed_snapshot() {
    let disk = SimFs::new(24);
    let (mut store, mut machine) = started(&disk);
    let (meta, data) = sent(SNAPSHOT_LAST);
    now(store.purge(at(SNAPSHOT_LAST))).unwrap();
    now(machine.install_snapshot(&meta, data)).unwrap();
    now(store.blocking_append([line(SNAPSHOT_LAST + 1)])).unwrap();
    drop((store, machine));
    assert_eq!(restarted(&disk), (SNAPSHOT_LAST + 1, 21));
}

#[test]
fn a_purge_within_the_log_is_deferred_without_delaying_appends() {
    let disk = SimFs::new(25);
    let (mut store, mut machine) = follower(&disk);
    now(store.purge(at(3))).unwrap();
    now(store.blocking_append([line(FOLLOWER_LAST + 1)])).unwrap();
    let indexes = |entries: Vec<Entry<Config09>>| entries.iter().map(|e| e.log_id.index).collect();
    let seen: Vec<u64> = indexes(now(store.try_get_log_entries(..)).unwrap());
    assert_eq!(seen, [4, 5, 6]);
    assert_eq!(
        open(&disk.kill_image()).first_log_index(),
        0,
        "no snapshot covers the purged entry"
    );
    now(async { machine.get_snapshot_builder().await.build_snapshot().await.unwrap() });
    assert_eq!(open(&disk.kill_image()).first_log_index(), 4);
}

#[test]
fn a_builder_that_finishes_after_an_install_returns_the_newer_snapshot() {
    let disk = SimFs::new(26);
    let (mut store, mut machine) = follower(&disk);
    let mut builder = now(machine.get_snapshot_builder());
    let (meta, data) = sent(SNAPSHOT_LAST);
    now(store.purge(at(SNAPSHOT_LAST))).unwrap();
    now(machine.install_snapshot(&meta, data)).unwrap();
    assert_eq!(now(builder.build_snapshot()).unwrap().meta, meta);
    assert_eq!(now(machine.get_current_snapshot()).unwrap().unwrap().meta, meta);
    // Installing an older snapshot does not revert the state either.
    let (older, data) = sent(SNAPSHOT_LAST - 1);
    now(machine.install_snapshot(&older, data)).unwrap();
    assert_eq!(now(machine.applied_state()).unwrap().0, Some(at(SNAPSHOT_LAST)));
    drop((store, machine, builder));
    assert_eq!(restarted(&disk), (SNAPSHOT_LAST, 21));
}

/// Notes whose serialization blocks on a barrier that the test controls.
#[derive(Clone, Default)]
struct Slow(Lines, Option<Arc<Barrier>>);

impl<L: openraft::vote::RaftCommittedLeaderId> App<Line<L>, usize> for Slow {
    fn apply(&mut self, entry: &Line<L>) -> usize {
        self.0.apply(entry)
    }

    fn write_to(&self, out: &mut dyn Write) -> IoResult<()> {
        if let Some(gate) = &self.1 {
            gate.wait(); // signals the start
            gate.wait(); // waits for permission to continue
        }
        App::<Line<L>, usize>::write_to(&self.0, out)
    }

    fn read_from(input: &mut dyn Read) -> IoResult<Self> {
        Ok(Self(<Lines as App<Line<L>, usize>>::read_from(input)?, None))
    }
}

#[tokio::test]
async fn a_snapshot_that_is_being_written_while_a_newer_one_is_installed_is_not_marked() {
    type Machine = v0_10::StateMachine<Advanced, Slow, Bincode>;
    let dir = tempfile::tempdir().unwrap();
    let start = |name: &str, app| {
        let options = Options::new().create_if_missing(true);
        // Unlike `Log::open`, this waits for the worker that releases a dropped store.
        let (log, _) = open_log(dir.path().join(name), options).unwrap();
        let store = v0_10::LogStore::<Advanced, Bincode>::new(log);
        let machine = Machine::open(&store, app).unwrap();
        (store, machine)
    };
    let lines = |last| {
        let entries = (0..=last).map(|index| Ok((entry(1, 1, index), None)));
        futures_util::stream::iter(entries.collect::<Vec<_>>())
    };
    let (_leader_log, mut leader) = start("leader", Slow::default());
    leader.apply(lines(SNAPSHOT_LAST)).await.unwrap();
    let sent = leader.get_snapshot_builder().await.build_snapshot().await.unwrap();

    let gate = Arc::new(Barrier::new(2));
    let (mut store, mut follower) = start("follower", Slow(Lines::default(), Some(gate.clone())));
    follower.apply(lines(FOLLOWER_LAST)).await.unwrap();
    let mut builder = follower.get_snapshot_builder().await;
    let mut building = Box::pin(builder.build_snapshot());
    assert!(futures_util::poll!(building.as_mut()).is_pending());
    gate.wait();
    follower.install_snapshot(&sent.meta, sent.snapshot).await.unwrap();
    store.purge(id(1, 1, SNAPSHOT_LAST)).await.unwrap();
    gate.wait();
    assert_eq!(building.await.unwrap().meta, sent.meta);
    assert_eq!(follower.get_current_snapshot().await.unwrap().unwrap().meta, sent.meta);
    drop((store, follower, builder));
    let (mut store, mut follower) = start("follower", Slow::default());
    assert_eq!(follower.applied_state().await.unwrap().0, Some(id(1, 1, SNAPSHOT_LAST)));
    let mut started = openraft::StorageHelper::new(&mut store, &mut follower).with_id(2);
    started.get_initial_state().await.unwrap();
}

/// A state whose snapshot is the number of its copies.
#[derive(Clone, Default)]
struct Copies(Arc<()>);

impl<E> App<E, usize> for Copies {
    fn apply(&mut self, _: &E) -> usize {
        0
    }

    fn write_to(&self, out: &mut dyn Write) -> IoResult<()> {
        write!(out, "{}", Arc::strong_count(&self.0))
    }

    fn read_from(_: &mut dyn Read) -> IoResult<Self> {
        Ok(Self::default())
    }
}

#[test]
fn a_snapshot_needs_one_copy_of_the_state_at_a_time() {
    let store = Store::inline(open(&SimFs::new(1)));
    let mut machine = v0_9::StateMachine::open(&store, Copies::default()).unwrap();
    let mut builder = now(machine.get_snapshot_builder());
    assert_eq!(now(builder.build_snapshot()).unwrap().snapshot.into_inner(), b"2");
    assert_eq!(Arc::strong_count(&machine.app().read().unwrap().0), 1);
}
