//! One test for each guarantee of the openraft 0.10 log store.

use std::{io, sync::Arc};

use hardlog::{
    Class, Entry as Stored, EntryId, Log, Options,
    fs::sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
};
use hardlog_openraft::{
    Bincode, Codec, Error, LeaderTag, ValueKind,
    v0_10::{LogReader, LogStore},
};
use openraft::type_config::TypeConfigExt;
use openraft::{
    RaftLogReader, RaftTypeConfig,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::{EntryOf, LogIdOf, OneshotReceiverOf, VoteOf},
    vote::{RaftLeaderIdExt, leader_id_adv, leader_id_std},
};

use crate::{
    app::{Advanced, Standard},
    now,
    power_cuts::{View, after_kill, open, options},
};

type C = Advanced;
type SyncResult = OneshotReceiverOf<C, io::Result<()>>;

pub(crate) fn id(term: u64, node: u64, index: u64) -> LogIdOf<C> {
    let leader = <C as RaftTypeConfig>::LeaderId::new_committed(term, node);
    LogIdOf::<C>::new(leader, index)
}

pub(crate) fn entry(term: u64, node: u64, index: u64) -> EntryOf<C> {
    EntryOf::<C>::new_normal(id(term, node, index), format!("line {index} of term {term}"))
}

fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<EntryOf<C>> {
    range.map(|index| entry(term, 1, index)).collect()
}

/// Appends without waiting. The returned channel receives the result of the sync.
fn append(store: &mut LogStore<C, Bincode>, entries: Vec<EntryOf<C>>) -> io::Result<SyncResult> {
    let (synced, durable) = C::oneshot();
    now(store.append(entries, IOFlushed::signal(synced)))?;
    Ok(durable)
}

fn read(store: &mut LogStore<C, Bincode>) -> io::Result<Vec<EntryOf<C>>> {
    now(async { store.get_log_reader().await.try_get_log_entries(..).await })
}

fn state(store: &mut LogStore<C, Bincode>) -> (Option<LogIdOf<C>>, Option<LogIdOf<C>>) {
    let state = now(store.get_log_state()).unwrap();
    (state.last_purged_log_id, state.last_log_id)
}

/// Extracts the adapter's error from the `io::Error` returned to openraft.
fn typed<T: std::fmt::Debug>(result: io::Result<T>) -> Error {
    *result
        .unwrap_err()
        .into_inner()
        .expect("the error should have a source")
        .downcast()
        .expect("the source should be the adapter's error type")
}

/// The states that a power cut at this moment may leave.
fn after_cut(disk: &SimFs) -> Vec<View> {
    let images = disk.crash_images(Model::Strict, 8, &mut Rng::new(1));
    images.filter(|image| image.harmed.is_none()).map(|image| after_kill(&image.fs)).collect()
}

#[test]
fn append_returns_when_readable_and_calls_back_when_durable() {
    let disk = SimFs::new(1);
    let log = open(&disk);
    let syncer = log.syncer();
    let mut store = LogStore::<C, Bincode>::new(log);
    let mut reader: LogReader<C, Bincode> = now(store.get_log_reader());
    let mut synced = append(&mut store, entries(0..3, 1)).unwrap();

    assert_eq!(now(reader.try_get_log_entries(0..10)).unwrap(), entries(0..3, 1));
    assert!(synced.try_recv().is_err(), "the callback ran before a sync");
    assert!(after_cut(&disk).iter().any(|view| view.contents.entries.is_empty()));

    syncer.sync().unwrap();
    assert!(matches!(synced.try_recv(), Ok(Ok(()))));
    assert!(after_cut(&disk).iter().all(|view| view.contents.entries.len() == 3));
}

#[test]
fn a_failed_sync_is_reported_to_the_append_callback() {
    let disk = SimFs::new(2);
    let log = open(&disk);
    let syncer = log.syncer();
    let mut store = LogStore::<C, Bincode>::new(log);
    let mut synced = append(&mut store, entries(0..3, 1)).unwrap();
    let first = disk.count(Call::Sync);
    disk.inject(Fault::from_then_on(When::Kind(Call::Sync, first), Effect::Fail(EIO)));
    disk.inject(Fault::from_then_on(When::Kind(Call::Create, 0), Effect::Fail(EIO)));
    assert!(syncer.sync().is_err());
    drop(store);
    syncer.sync().expect_err("the log is closed");
    let error = synced
        .try_recv()
        .expect("the callback ran")
        .expect_err("the callback should report the failed sync");
    assert!(error.into_inner().is_some_and(|inner| inner.is::<Error>()));
}

#[tokio::test]
async fn votes_and_appends_become_durable_in_call_order() {
    let disk = SimFs::new(3);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), options().background(true)).unwrap();
    let mut store = LogStore::<C, Bincode>::new(log);
    for round in 0..20 {
        let mut synced = Vec::new();
        for index in round * 10..round * 10 + 10 {
            let (sender, durable) = C::oneshot();
            store.append([entry(round, 1, index)], IOFlushed::signal(sender)).await.unwrap();
            synced.push(durable);
        }
        let vote = VoteOf::<C>::new_committed(round, 1);
        store.save_vote(&vote).await.unwrap();
        // The vote was written after the appends, so they are durable and their callbacks have run.
        for durable in &mut synced {
            assert!(matches!(durable.try_recv(), Ok(Ok(()))));
        }
        let want = <Bincode as Codec<VoteOf<C>>>::encode(&vote).unwrap();
        for view in after_cut(&disk) {
            assert_eq!(view.vote.as_ref(), Some(&want));
            assert_eq!(view.contents.entries.len() as u64, round * 10 + 10);
        }
        let mut reader = store.get_log_reader().await;
        assert_eq!(reader.read_vote().await.unwrap(), Some(vote));
    }
}

#[test]
fn a_purge_past_the_end_advances_the_log_and_survives_a_restart() {
    let disk = SimFs::new(4);
    let mut store = LogStore::<C, Bincode>::inline(open(&disk));
    append(&mut store, entries(0..5, 1)).unwrap();
    now(store.purge(id(3, 7, 20))).unwrap();
    assert_eq!(state(&mut store), (Some(id(3, 7, 20)), Some(id(3, 7, 20))));
    // A late, older purge has no effect, and neither does appending purged entries.
    now(store.purge(id(1, 1, 3))).unwrap();
    let mut synced = append(&mut store, entries(17..20, 1)).unwrap();
    assert!(matches!(synced.try_recv(), Ok(Ok(()))));
    assert_eq!(read(&mut store).unwrap(), []);
    let gap = append(&mut store, entries(22..23, 3)).map(drop);
    assert!(matches!(typed(gap), Error::Log(hardlog::Error::Invalid(_))));
    append(&mut store, entries(21..23, 3)).unwrap();
    drop(store);
    let mut store = LogStore::<C, Bincode>::inline(open(&disk));
    assert_eq!(state(&mut store), (Some(id(3, 7, 20)), Some(id(3, 1, 22))));
    assert_eq!(read(&mut store).unwrap(), entries(21..23, 3));
}

#[test]
fn a_purge_with_a_conflicting_id_also_removes_later_entries() {
    let mut store = LogStore::<C, Bincode>::inline(open(&SimFs::new(5)));
    append(&mut store, entries(0..9, 1)).unwrap();
    now(store.purge(id(2, 1, 4))).unwrap();
    assert_eq!(state(&mut store), (Some(id(2, 1, 4)), Some(id(2, 1, 4))));
    assert_eq!(read(&mut store).unwrap(), []);

    append(&mut store, entries(5..9, 2)).unwrap();
    now(store.purge(id(2, 1, 6))).unwrap();
    assert_eq!(state(&mut store), (Some(id(2, 1, 6)), Some(id(2, 1, 8))));
}

#[test]
fn a_conflicting_tail_is_truncated_and_replaced() {
    let disk = SimFs::new(6);
    let mut store = LogStore::<C, Bincode>::inline(open(&disk));
    append(&mut store, entries(0..9, 1)).unwrap();
    let (reader, vote) = (now(store.get_log_reader()), VoteOf::<C>::new(2, 1));
    now(store.truncate_after(Some(id(1, 1, 4)))).unwrap();
    // Truncating after an index past the end has no effect.
    now(store.truncate_after(Some(id(1, 1, 40)))).unwrap();
    append(&mut store, entries(5..7, 2)).unwrap();
    now(store.save_vote(&vote)).unwrap();
    let want = [entries(0..5, 1), entries(5..7, 2)].concat();
    for view in after_cut(&disk) {
        assert_eq!(view.contents.entries.len(), want.len());
        assert_eq!(view.contents.entries[5].id, EntryId { index: 5, term: 2, tag: 1 });
    }
    assert_eq!(now(reader.clone().try_get_log_entries(..)).unwrap(), want);
    now(store.purge(id(2, 1, 5))).unwrap();
    now(store.truncate_after(Some(id(1, 1, 2)))).unwrap();
    assert_eq!(state(&mut store), (Some(id(2, 1, 5)), Some(id(2, 1, 5))));
}

#[tokio::test]
async fn large_appends_are_split_and_an_entry_above_batch_max_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().segment_size(1 << 20).batch_max(512 << 10);
    let mut store =
        LogStore::<C, Bincode>::new(Log::create(dir.path().join("log"), options.clone()).unwrap());
    let line = |index, len| EntryOf::<C>::new_normal(id(1, 1, index), "x".repeat(len));
    let big: Vec<_> = (0..10).map(|index| line(index, 200_000)).collect();
    let (sender, synced) = C::oneshot();
    store.append(big.clone(), IOFlushed::signal(sender)).await.unwrap();
    synced.await.unwrap().unwrap();
    let huge = store.append([line(10, 600_000)], IOFlushed::noop()).await;
    assert!(matches!(typed(huge), Error::Log(hardlog::Error::TooLarge { .. })));
    drop(store);

    let (log, _) = hardlog_openraft::open_log(dir.path().join("log"), options).unwrap();
    let mut reader = LogStore::<C, Bincode>::new(log).get_log_reader().await;
    assert_eq!(reader.try_get_log_entries(..).await.unwrap(), big);
}

#[test]
fn only_limited_reads_stop_at_the_size_limit() {
    let mut store = LogStore::<C, Bincode>::inline(
        Log::create_on(Arc::new(SimFs::new(8)), options().segment_size(16 << 20)).unwrap(),
    );
    let line = |index| EntryOf::<C>::new_normal(id(1, 1, index), "x".repeat(1 << 20));
    append(&mut store, (0..6).map(line).collect()).unwrap();
    let mut reader = now(store.get_log_reader());
    let some = now(reader.limited_get_log_entries(1, 6)).unwrap();
    assert!((1..5).contains(&some.len()), "{} entries", some.len());
    assert_eq!(some[0], line(1));
    assert_eq!(now(reader.try_get_log_entries(1..=4)).unwrap().len(), 4);
    let (after, to) = (std::ops::Bound::Excluded(1), std::ops::Bound::Included(2));
    assert_eq!(now(reader.try_get_log_entries((after, to))).unwrap(), [line(2)]);
}

#[test]
fn the_committed_id_survives_a_restart_and_can_be_cleared() {
    let disk = SimFs::new(9);
    let mut store = LogStore::<C, Bincode>::inline(open(&disk));
    assert_eq!(now(store.read_committed()).unwrap(), None);
    for committed in [Some(id(1, 2, 0)), Some(id(2, 3, 9)), None] {
        now(store.save_committed(committed)).unwrap();
        drop(store);
        store = LogStore::inline(open(&disk));
        assert_eq!(now(store.read_committed()).unwrap(), committed);
    }
}

#[test]
fn a_committed_id_whose_entry_a_repair_has_dropped_or_replaced_is_not_reported() {
    let committed = id(2, 1, 5);
    let cases = [
        (entries(3..6, 2), Some(committed)),
        (entries(3..5, 2), None),
        (entries(3..8, 1), None),
        (Vec::new(), None),
    ];
    for (tail, expected) in cases {
        let disk = SimFs::new(9);
        let mut store = LogStore::<C, Bincode>::inline(open(&disk));
        append(&mut store, [entries(0..3, 1), entries(3..6, 2)].concat()).unwrap();
        now(store.save_committed(Some(committed))).unwrap();
        drop(store);
        // Like a repair, this changes the entries and leaves the slots as they are.
        let mut log = open(&disk);
        log.trim_tail(3).unwrap();
        let tail: Vec<_> =
            tail.iter().map(|it| LogStore::<C, Bincode>::encode(it).unwrap()).collect();
        log.append(&tail).unwrap();
        let mut store = LogStore::<C, Bincode>::inline(log);
        assert_eq!(now(store.read_committed()).unwrap(), expected);
        if expected.is_some() {
            now(store.purge(id(2, 1, 7))).unwrap();
            assert_eq!(now(store.read_committed()).unwrap(), expected, "after a purge");
        }
    }
}

#[test]
fn no_committed_id_is_reported_after_a_repair_has_dropped_entry_0() {
    let disk = SimFs::new(9);
    let mut store = LogStore::<C, Bincode>::inline(open(&disk));
    append(&mut store, entries(0..3, 1)).unwrap();
    now(store.save_committed(Some(id(1, 1, 2)))).unwrap();
    drop(store);
    let mut log = open(&disk);
    log.trim_tail(0).unwrap();
    assert_eq!(now(LogStore::<C, Bincode>::inline(log).read_committed()).unwrap(), None);
}

/// A log that contains the given raw payload and metadata slots.
fn log_with_raw(entry: &[u8], slots: &[(u64, Class, &[u8])]) -> LogStore<C, Bincode> {
    let mut log = open(&SimFs::new(10));
    let id = EntryId { index: 1, term: 1, tag: 1 };
    log.append(&[Stored { id, payload: entry.to_vec().into() }]).unwrap();
    for (key, class, value) in slots {
        log.save_meta(*key, *class, value).unwrap();
    }
    LogStore::inline(log)
}

#[test]
fn undecodable_bytes_cause_typed_errors() {
    let good = <Bincode as Codec<EntryOf<C>>>::encode(&entry(1, 1, 1)).unwrap();
    assert_eq!(read(&mut log_with_raw(&good, &[])).unwrap(), [entry(1, 1, 1)]);
    for bad in [&[][..], &[0xFF; 40], &good[..good.len() - 1], &[&good[..], &[0]].concat()] {
        let refused = typed(read(&mut log_with_raw(bad, &[])));
        assert!(matches!(refused, Error::Decode { what: ValueKind::Entry(1), .. }), "{refused:?}");
    }
    for other in [entry(1, 1, 2), entry(1, 2, 1), entry(2, 1, 1)] {
        let bytes = <Bincode as Codec<EntryOf<C>>>::encode(&other).unwrap();
        let refused = typed(read(&mut log_with_raw(&bytes, &[])));
        assert!(matches!(refused, Error::OtherEntry { index: 1 }), "{refused:?}");
    }
    let slots = [(1, Class::Promise, &b"no vote"[..]), (2, Class::Ordered, b"no id")];
    let mut store = log_with_raw(&good, &slots);
    let vote = now(async { store.get_log_reader().await.read_vote().await });
    assert!(matches!(typed(vote), Error::Decode { what: ValueKind::Vote, .. }));
    let committed = now(store.read_committed());
    assert!(matches!(typed(committed), Error::Decode { what: ValueKind::Committed, .. }));
}

#[test]
fn random_bytes_do_not_make_the_codec_panic() {
    let mut rng = Rng::new(11);
    let mut bytes = <Bincode as Codec<EntryOf<C>>>::encode(&entry(1, 1, 1)).unwrap();
    for _ in 0..20_000 {
        let (at, byte) = (rng.below(bytes.len()), rng.next_u64().to_le_bytes()[0]);
        bytes[at] = byte;
        let _ = <Bincode as Codec<EntryOf<C>>>::decode(&bytes);
        let _ = <Bincode as Codec<VoteOf<C>>>::decode(&bytes[at..]);
    }
}

#[test]
fn leader_ids_fit_the_header_or_are_refused() {
    type Std<T> = leader_id_std::CommittedLeaderId<T>;
    type Adv<N> = leader_id_adv::LeaderId<u64, N>;
    assert_eq!(Std::<u64>::new(7).to_header(), Some((7, 0)));
    assert_eq!(Std::<u64>::from_header(7, 0), Some(Std::new(7)));
    assert_eq!(Std::<u64>::from_header(7, 1), None, "a standard id has no node");
    assert_eq!(Std::<i64>::new(-7).to_header(), None);
    assert_eq!(Std::<u8>::from_header(256, 0), None);
    let adv = Adv::<u32> { term: 7, node_id: 9 };
    assert_eq!(adv.to_header(), Some((7, 9)));
    assert_eq!(Adv::<u32>::from_header(7, 9), Some(adv));
    assert_eq!(Adv::<u32>::from_header(7, 1 << 40), None);

    // Writes with one type configuration and reads with another.
    let disk = SimFs::new(12);
    let mut store = LogStore::<C, Bincode>::inline(open(&disk));
    append(&mut store, entries(0..1, 1)).unwrap();
    drop(store);
    let mut store = LogStore::<Standard, Bincode>::inline(open(&disk));
    let refused = typed(now(store.get_log_state()));
    assert!(matches!(refused, Error::Leader { index: 0 }), "{refused:?}");
}
