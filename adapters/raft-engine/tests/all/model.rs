//! A model of the regions, and engines on the simulated disk to compare it with.

use std::{collections::BTreeMap, sync::Arc};

use hardlog::{
    Groups, Options,
    fs::sim::{Rng, SimFs},
};
use hardlog_adapter_core::key_values::OWNER_SLOT;
use hardlog_effort::payloads::Payloads;
use hardlog_raft_engine::{
    Command, Config, Engine, LogBatch, MessageExt, ReadableSize, Resolution, Result, ValueCodec,
};

/// An index and a payload.
pub(crate) type Entry = (u64, Vec<u8>);

/// The codec and the description of [`Entry`].
pub(crate) struct Raw;

impl ValueCodec<Entry> for Raw {
    fn encode_to((index, payload): &Entry, buf: &mut Vec<u8>) -> Result<()> {
        buf.extend(index.to_le_bytes());
        buf.extend_from_slice(payload);
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Entry> {
        let (index, payload) = bytes.split_first_chunk().unwrap();
        Ok((u64::from_le_bytes(*index), payload.to_vec()))
    }
}

impl MessageExt<Self> for Raw {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.0
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Append(Vec<Entry>),
    Put(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
    Compact(u64),
    Clean,
}

pub(crate) fn append(indexes: std::ops::Range<u64>, len: usize) -> Op {
    Op::Append(indexes.map(|index| (index, vec![index.to_le_bytes()[0]; len])).collect())
}

/// Sets `key` to `len` times the byte `version`.
pub(crate) fn put(key: &str, version: u8, len: usize) -> Op {
    Op::Put(key.into(), vec![version; len])
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Region {
    pub(crate) entries: Vec<Entry>,
    pub(crate) values: BTreeMap<Vec<u8>, Vec<u8>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Model(pub(crate) BTreeMap<u64, Region>);

impl Model {
    pub(crate) fn read(engine: &Engine) -> Self {
        let region =
            |id| Region { entries: entries(engine, id).unwrap(), values: values(engine, id) };
        Self(engine.raft_groups().into_iter().map(|id| (id, region(id))).collect())
    }

    pub(crate) fn apply(&mut self, ops: &[(u64, Op)]) {
        for (id, op) in ops {
            let region = self.0.entry(*id).or_default();
            match op.clone() {
                Op::Append(entries) => {
                    region.entries.retain(|entry| entry.0 < entries[0].0);
                    region.entries.extend(entries);
                }
                Op::Put(key, value) => drop(region.values.insert(key, value)),
                Op::Delete(key) => drop(region.values.remove(&key)),
                Op::Compact(index) => region.entries.retain(|entry| entry.0 >= index),
                Op::Clean => drop(self.0.remove(id)),
            }
        }
    }

    /// Writes to both the engine and the model.
    pub(crate) fn write(&mut self, engine: &Engine, ops: &[(u64, Op)]) {
        write(engine, ops, true).unwrap();
        self.apply(ops);
    }

    /// Returns a valid batch for three regions, whose maps often cross the limit of a slot.
    pub(crate) fn random_batch(&self, payloads: &Payloads, rng: &mut Rng) -> Vec<(u64, Op)> {
        let mut after = self.clone();
        let mut ops = Vec::new();
        for _ in 0..=rng.below(4) {
            let id = rng.below(3) as u64;
            let entries = after.0.get(&id).map_or(&[][..], |region| &region.entries);
            let index = match entries {
                [] => rng.below(50) as u64,
                [.., last] if rng.below(3) > 0 => last.0 + 1,
                _ => entries[rng.below(entries.len())].0,
            };
            let key = format!("key {}", rng.below(8));
            let op = match rng.below(20) {
                0 => Op::Clean,
                1..=2 => Op::Compact(index),
                3..=7 => {
                    let indexes = index..index + 1 + rng.below(3) as u64;
                    let len = rng.below(900);
                    Op::Append(
                        indexes.map(|at| (at, payloads.of_len(rng.next_u64(), len))).collect(),
                    )
                }
                8..=10 => Op::Delete(key.into()),
                _ => {
                    let len = [0, 20, 90, 700][rng.below(4)];
                    Op::Put(key.into(), payloads.of_len(rng.next_u64(), len))
                }
            };
            ops.push((id, op));
            after.apply(&ops[ops.len() - 1..]);
        }
        ops
    }
}

pub(crate) fn entries(engine: &Engine, id: u64) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    if let Some((first, last)) = engine.first_index(id).zip(engine.last_index(id)) {
        engine.fetch_entries_to_with::<Raw, Raw>(id, first, last + 1, None, &mut entries)?;
    }
    Ok(entries)
}

pub(crate) fn values(engine: &Engine, id: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut values = BTreeMap::new();
    let add = |key: &[u8], value: &[u8]| {
        assert_eq!(engine.get(id, key).as_deref(), Some(value));
        values.insert(key.to_vec(), value.to_vec()).is_none()
    };
    engine.scan_raw_messages(id, None, None, false, add).unwrap();
    values
}

pub(crate) fn batch(ops: &[(u64, Op)]) -> LogBatch {
    let mut batch = LogBatch::default();
    for (id, op) in ops.iter().cloned() {
        match op {
            Op::Append(entries) => batch.add_entries_with::<Raw, Raw>(id, &entries).unwrap(),
            Op::Put(key, value) => batch.put(id, key, value).unwrap(),
            Op::Delete(key) => batch.delete(id, key),
            Op::Compact(index) => batch.add_command(id, Command::Compact { index }),
            Op::Clean => batch.add_command(id, Command::Clean),
        }
    }
    batch
}

pub(crate) fn write(engine: &Engine, ops: &[(u64, Op)], sync: bool) -> Result<usize> {
    engine.write(&mut batch(ops), sync)
}

pub(crate) fn config() -> Config {
    let target_file_size = ReadableSize::kb(64);
    Config { target_file_size, purge_threshold: target_file_size * 4, ..Config::default() }
}

pub(crate) fn options() -> Options {
    // The tests fill files and disks with repeated bytes.
    config().to_options().background(false).compression(false)
}

pub(crate) fn create(seed: u64) -> (SimFs, Engine) {
    let fs = SimFs::new(seed);
    let engine = open_with(&fs, options().create_if_missing(true), &Resolution::default());
    (fs, engine.unwrap())
}

pub(crate) fn open(fs: &SimFs) -> Result<Engine> {
    open_with(fs, options(), &Resolution::default())
}

pub(crate) fn open_with(fs: &SimFs, options: Options, resolution: &Resolution) -> Result<Engine> {
    Engine::open_on(Arc::new(fs.clone()), config(), options, resolution)
}

/// The keys of all groups.
pub(crate) fn group_keys(fs: &SimFs) -> Vec<u64> {
    let (groups, _) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    groups.list().iter().map(|group| group.key).collect()
}

/// The key of each companion that has records, and their bytes.
pub(crate) fn companions(fs: &SimFs) -> Vec<(u64, u64)> {
    let (groups, _) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    let measure = |key| {
        let log = groups.get(key).unwrap();
        log.meta(OWNER_SLOT).filter(|id| !id.is_empty())?;
        let entries = log.entries(log.first_log_index()..log.next_log_index(), u64::MAX);
        Some((key, entries.map(|entry| entry.unwrap().payload.len() as u64).sum()))
    };
    groups.list().iter().filter_map(|group| measure(group.key)).collect()
}
