//! Compares replays, iterators and single reads with a model, and counts their I/O.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use hardlog_effort::{budget, payloads::Payloads, setting};

use super::*;
use crate::{
    Batch, Class, GroupBatch, Groups, HardState, LogReader, Options,
    fs::{
        Dir,
        sim::{Call, EIO, EMFILE, Effect, Fault, Rng, SimFs, When},
        write_full,
    },
    layout::segment_name,
};

const GROUP_COUNT: u64 = 24;

struct Store {
    fs: SimFs,
    groups: Groups,
    rng: Rng,
    payloads: Payloads,
    model: BTreeMap<u64, Vec<Entry>>,
}

fn options(compresses: bool) -> Options {
    let options = Options::new().segment_size(1 << 20).recent_max(32 << 10).background(false);
    options.compression(compresses && cfg!(feature = "compression"))
}

/// Generates the payload with an id and a nominal length.
type Draw = fn(&Payloads, u64, usize) -> Vec<u8>;

/// Half of a payload is noise, so that a compressed batch is still longer than an index row.
fn half_noise(payloads: &Payloads, id: u64, len: usize) -> Vec<u8> {
    let mut payload = payloads.incompressible(id, len / 2);
    payload.resize(len, b'x');
    payload
}

/// Payloads of all kinds, which have `len` bytes on average or a little less.
fn mixed(payloads: &Payloads, id: u64, len: usize) -> Vec<u8> {
    payloads.up_to(id, 3 * len)
}

/// Returns the entries of each group that has any.
fn collect(replay: impl Iterator<Item = (u64, Result<Entry>)>) -> BTreeMap<u64, Vec<Entry>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (key, entry) in replay {
        found.entry(key).or_default().push(entry.unwrap());
    }
    found
}

impl Store {
    fn new(seed: u64, options: Options) -> Self {
        let fs = SimFs::new(seed);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        drop(groups.add_all(0..GROUP_COUNT).unwrap());
        let payloads = Payloads::colliding(seed);
        Self { fs, groups, rng: Rng::new(seed), payloads, model: BTreeMap::new() }
    }

    /// Returns a reopened store with two sealed segments, each with 20 entries of every group.
    fn interleaved(compresses: bool) -> Self {
        let mut store = Self::new(1, options(compresses));
        for _ in 0..2 {
            (0..20).for_each(|_| store.write(half_noise, |_| usize::MAX));
            store.groups.default_log().unwrap().rotate_now().unwrap();
        }
        store.groups.default_log().unwrap().reclaim().unwrap();
        store.reopen(compresses);
        store
    }

    fn reopen(&mut self, compresses: bool) {
        self.groups.writer().syncer().sync().unwrap();
        self.fs = self.fs.kill_image();
        self.groups = Groups::open_on(Arc::new(self.fs.clone()), options(compresses)).unwrap().0;
    }

    fn reader(&self, key: u64) -> LogReader {
        self.groups.writer().reader(key).unwrap()
    }

    fn replay(&self) -> Replay {
        self.groups.replay((0..GROUP_COUNT).map(|key| (key, None)))
    }

    /// Writes to all groups at once. A replacement has the id of the entry that it replaces, so only
    /// its position identifies it.
    fn write(&mut self, draw: Draw, choose: fn(&mut Rng) -> usize) {
        let entry = |index, len, rng: &mut Rng| {
            Entry::new(index, 1, draw(&self.payloads, rng.next_u64(), len))
        };
        let mut all = GroupBatch::new();
        for key in 0..GROUP_COUNT {
            let mut first = self.reader(key).first_log_index();
            let mut next = self.reader(key).next_log_index();
            let batch = all.group(key);
            let rng = &mut self.rng;
            let mut lens = vec![400];
            match choose(rng) {
                0 => {
                    next = next.saturating_sub(3).max(first);
                    batch.trim_tail(next);
                }
                1 => _ = batch.append([entry(next, 400, rng)]).trim_tail(next),
                2 => {
                    first = (first + 4).min(next + 1);
                    next = next.max(first);
                    batch.trim_prefix(first);
                }
                3 => {
                    next = first;
                    batch.reset(first, None);
                }
                4 => _ = batch.save_meta(1, Class::Ordered, "between the payloads"),
                5..8 => lens = (0..rng.below(4)).map(|_| [0, 30, 9000][rng.below(3)]).collect(),
                _ => {}
            }
            let added: Vec<_> = (next..).zip(lens).map(|(at, len)| entry(at, len, rng)).collect();
            batch.append(added.clone());
            batch.save_hard_state(HardState { term: 1, vote: None, commit: 0 });
            let entries = self.model.entry(key).or_default();
            entries.retain(|entry| (first..next).contains(&entry.id.index));
            entries.extend(added);
        }
        self.model.retain(|_, entries| !entries.is_empty());
        self.groups.writer().write(&all).unwrap();
    }

    fn step(&mut self) {
        let key = self.rng.next_u64() % GROUP_COUNT;
        let mut log = self.groups.get(key).unwrap();
        let wal = self.groups.engine.wal();
        match self.rng.below(16) {
            0 | 1 => log.rotate_now().unwrap(),
            2 => self.groups.carry_now().unwrap(),
            3 => {
                if let Some(segment) = wal.sealed_segments().last() {
                    wal.reclaimer().rewrite_readable(segment.id()).unwrap();
                }
            }
            4 => log.reclaim().unwrap(),
            5 => {
                if let Some(entries) = self.model.get(&key) {
                    let entry = entries[self.rng.below(entries.len())].clone();
                    log.write(Batch::new().refill(entry)).unwrap();
                }
            }
            6 => {
                let when = When::Kind(Call::Sync, self.fs.count(Call::Sync));
                self.fs.inject(Fault::once(when, Effect::Fail(EIO)));
                log.sync().unwrap();
                self.fs.clear_faults();
            }
            7 => {
                drop(log);
                self.groups.remove(key).unwrap();
                self.groups.add(key).unwrap();
                self.model.remove(&key);
            }
            8 => self.reopen(key.is_multiple_of(2)),
            _ => {
                drop(log);
                self.write(mixed, |rng| rng.below(40));
            }
        }
    }

    fn check_reads(&self) {
        for (&key, entries) in &self.model {
            let log = self.reader(key);
            let read = log.entries(log.first_log_index()..Index::MAX, u64::MAX);
            assert!(read.map(Result::unwrap).eq(entries.iter().cloned()), "group {key}");
        }
    }

    fn count(&self, call: Call, work: impl FnOnce()) -> u64 {
        let before = self.fs.count(call);
        work();
        self.fs.count(call) - before
    }

    /// Returns the file and the offset of the noise in a payload.
    fn find(&self, payload: &Bytes) -> (String, u64) {
        let segments = self.groups.engine.wal().sealed_segments();
        let found = segments.iter().map(|it| segment_name(it.id())).find_map(|name| {
            let bytes = self.fs.read_file(Dir::Root, &name)?;
            Some((name, bytes.windows(16).position(|it| *it == payload[16..32])? as u64))
        });
        found.unwrap()
    }
}

#[test]
fn replays_and_reads_match_the_model_after_every_kind_of_operation() {
    for seed in 0..setting("HARDLOG_REPLAY_SEEDS", budget(3, 40)) {
        let mut store = Store::new(seed, options(seed % 2 == 0));
        for step in 0..60 {
            let before = store.model.clone();
            let mut earlier = store.replay();
            let start: Vec<_> = earlier.by_ref().take(store.rng.below(3)).collect();
            store.step();
            assert!(collect(start.into_iter().chain(earlier)) == before, "{seed}, step {step}");

            let mut tails = store.model.clone();
            for entries in tails.values_mut() {
                entries.drain(..store.rng.below(entries.len()));
            }
            tails.retain(|_, _| store.rng.below(4) > 0);
            let starts = tails.iter().map(|(&key, entries)| (key, entries[0].id.index));
            assert!(collect(store.groups.replay(starts)) == tails, "{seed}, step {step}");
            for (&key, entries) in &tails {
                assert_eq!(store.reader(key).at(entries[0].id.index).unwrap(), entries[0]);
            }
            store.check_reads();
        }
    }
}

#[test]
fn a_replay_matches_the_reads_of_its_versions_while_a_writer_runs() {
    let options = options(true).segment_size(128 << 10).batch_max(1 << 20).background(true);
    let mut store = Store::new(7, options);
    let logs: Vec<_> = (0..GROUP_COUNT).map(|key| (store.reader(key).published, None)).collect();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let replay = Replay::new(logs.clone(), Vec::new());
                let read = |group: &GroupCursor| {
                    let indexes = group.version.state.first..u64::MAX;
                    let all = Entries::new(group.log.clone(), group.version.clone(), indexes, !0);
                    std::iter::repeat(group.log.key).zip(all.with_all_headers())
                };
                assert!(collect(replay.groups.iter().flat_map(read)) == collect(replay));
            }
        });
        let writer = scope.spawn(|| {
            (0..budget(150, 1000)).for_each(|_| store.write(half_noise, |rng| rng.below(30)))
        });
        let written = writer.join();
        is_done.store(true, Ordering::Relaxed);
        written.unwrap();
    });
}

#[test]
fn a_replay_reads_in_large_steps_and_opens_no_index_file() {
    for compresses in [false, true] {
        let store = Store::interleaved(compresses);
        let replay = || assert!(collect(store.replay()) == store.model);
        assert_eq!(store.count(Call::Open, replay), 0);
        assert_eq!(store.count(Call::Read, replay), 2);
    }
}

#[test]
fn a_lone_entry_of_a_short_batch_takes_one_read() {
    for compresses in [false, cfg!(feature = "compression")] {
        let store = Store::interleaved(compresses);
        // After the first group, the others share a page of each index file.
        assert_eq!(store.count(Call::Open, || store.check_reads()), 2 * 2);
        for reader in (0..GROUP_COUNT).map(|key| store.reader(key)) {
            reader.published.shared.neighbors.clear();
            let read_all = || assert_eq!(reader.entries(1..41, u64::MAX).flatten().count(), 40);
            assert_eq!(store.count(Call::Read, read_all), 40);
            assert_eq!(store.count(Call::Read, || _ = reader.at(30).unwrap()), 1);
        }
    }
}

#[test]
#[cfg(feature = "compression")]
fn groups_that_are_read_in_turn_share_reads_as_far_as_their_neighbors_fit_in_memory() {
    let mut store = Store::interleaved(true);
    let alone = 40 * GROUP_COUNT;
    for (memory, releases, reads) in [
        (1 << 20, 1, 1..alone / 3),
        (80 << 10, 1, alone / 2..alone * 3 / 4),
        (1 << 20, 2, alone..2 * alone),
    ] {
        store.fs = store.fs.kill_image();
        let options = options(true).unsynced_max(memory);
        store.groups = Groups::open_on(Arc::new(store.fs.clone()), options).unwrap().0;
        let count = store.count(Call::Read, || {
            for (&key, expected) in &store.model {
                let reader = store.reader(key);
                assert!(reader.entries(1..41, u64::MAX).map(Result::unwrap).eq(expected.clone()));
                if key % 5 == 1 || releases > 1 {
                    (0..releases)
                        .for_each(|_| reader.published.shared.neighbors.release_if_unused());
                }
            }
        });
        assert!(reads.contains(&count), "{count} reads with {memory} bytes");
    }
}

#[test]
fn a_faulty_entry_ends_only_its_group() {
    for compresses in [false, true] {
        let store = Store::interleaved(compresses);
        let (name, at) = store.find(&store.model[&22][9].payload);
        store.fs.flip_bit(Dir::Root, &name, at, 0);
        let (entries, errors): (Vec<_>, Vec<_>) = store.replay().partition(|(_, it)| it.is_ok());
        let mut expected = store.model.clone();
        // The last four groups share a block.
        assert!((1..=4).contains(&errors.len()), "{errors:?}");
        for (key, error) in errors {
            assert!(matches!(error, Err(Error::Faulty { id }) if id.index == 10), "{error:?}");
            expected.get_mut(&key).unwrap().truncate(9);
            store.groups.get(key).unwrap().refill(&store.model[&key][9]).unwrap();
        }
        assert!(collect(entries.into_iter()) == expected);
        assert!(collect(store.replay()) == store.model);
    }
}

#[test]
fn a_failed_read_of_the_scan_loses_nothing() {
    let store = Store::interleaved(false);
    for errno in [EIO, EMFILE] {
        for later in 0..2 {
            let when = When::Kind(Call::Read, store.fs.count(Call::Read) + later);
            store.fs.inject(Fault::once(when, Effect::Fail(errno)));
        }
        assert!(collect(store.replay()) == store.model);
    }
}

#[test]
fn a_bad_start_is_an_error_of_its_group() {
    let store = Store::interleaved(false);
    store.groups.get(1).unwrap().trim_prefix(5).unwrap();
    let starts = [(99, 1), (1, 4), (2, Index::MAX), (3, 40), (3, 39), (99, 2)];
    let found: Vec<_> = store.groups.replay(starts).collect();
    let is_expected = matches!(
        found[..],
        [
            (1, Err(Error::Trimmed { index: 4, first: 5 })),
            (99, Err(Error::Group { .. })),
            (3, Ok(_)),
            (3, Ok(_))
        ]
    );
    assert!(is_expected, "{found:?}");
}

#[test]
fn every_number_of_every_small_set_is_found() {
    for set in 0..256 {
        let numbers: Vec<_> = (0..8).filter(|bit| set >> bit & 1 == 1).collect();
        for number in 0..9 {
            assert_eq!(position_of(&numbers, number), numbers.binary_search(&number).ok());
        }
    }
}

#[test]
#[cfg(feature = "compression")]
fn a_damaged_block_table_does_not_lead_to_a_neighbor_with_the_same_crc() {
    let mut store = Store::new(1, options(true));
    let mut batch = GroupBatch::new();
    for key in 0..GROUP_COUNT {
        let mut record = half_noise(&store.payloads, store.rng.next_u64(), 508);
        record.extend(crc32fast::hash(&record).to_le_bytes());
        store.model.insert(key, vec![Entry::new(1, 1, record)]);
        batch.replace_tail(key, store.model[&key].clone());
    }
    store.groups.writer().write(&batch).unwrap();
    store.groups.default_log().unwrap().rotate_now().unwrap();
    store.groups.engine.wal().clear_caches();
    let log = store.reader(20).published;
    let version = log.version();
    let location = log.locate(&version, 1).unwrap();
    let name = segment_name(location.segment.id());
    assert!(log.read_lone(&version, &location).is_some());
    for bit in 0..8 * 100 {
        let at = u64::from(location.row.offset + bit / 8);
        store.fs.flip_bit(Dir::Root, &name, at, bit % 8);
        let found = log.read_lone(&version, &location);
        assert!(found.is_none_or(|it| it.entry == store.model[&20][0]), "bit {bit}");
        store.fs.flip_bit(Dir::Root, &name, at, bit % 8);
    }
}

#[test]
fn a_lost_write_does_not_yield_an_old_record_with_the_same_crc() {
    // All of these have one CRC, and differ in their first 400 bytes.
    let record = |index, rng: &mut Rng| {
        let body: Vec<u8> = (0..50).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        Entry::new(index, 1, [&body, &crc32fast::hash(&body).to_le_bytes()[..], b"\n"].concat())
    };
    for compresses in [false, true] {
        let mut store = Store::new(1, options(compresses).reuse_files(2));
        let mut older: Option<Vec<u8>> = None;
        let mut lost_count = 0;
        for index in 1..8 {
            let mut batch = GroupBatch::new();
            for key in 0..GROUP_COUNT {
                batch.group(key).trim_prefix(index).append([record(index, &mut store.rng)]);
            }
            store.groups.writer().write(&batch).unwrap();
            store.groups.default_log().unwrap().rotate_now().unwrap();
            store.groups.default_log().unwrap().reclaim().unwrap();
            store.groups.engine.wal().clear_caches();
            let log = store.reader(20).published;
            let version = log.version();
            let location = log.locate(&version, index).unwrap();
            assert!(log.read_lone(&version, &location).is_some());
            let name = segment_name(location.segment.id());
            let written = store.fs.read_file(Dir::Root, &name).unwrap();
            if let Some(older) = older.filter(|_| location.segment.header.recycled) {
                write_full(&*location.segment.file, &older, 0).unwrap();
                assert!(log.read_lone(&version, &location).is_none());
                write_full(&*location.segment.file, &written, 0).unwrap();
                lost_count += 1;
            }
            older = Some(written);
        }
        assert!(lost_count > 0);
    }
}

#[test]
fn a_replay_outlasts_the_close_of_its_store() {
    let store = Store::interleaved(false);
    let mut replay = store.replay();
    let first: Vec<_> = replay.by_ref().take(30).collect();
    store.groups.close().unwrap();
    assert_eq!(collect(first.into_iter().chain(replay)), store.model);
}
