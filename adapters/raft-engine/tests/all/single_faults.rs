//! The offline tools on the logs of regions, which have neither terms, a commit index nor snapshots.
//!
//! The application keeps its Raft state in a key, and installs a snapshot by cleaning the region.
//! `damage` checks the values after a fault in more detail.

use std::sync::Arc;

use hardlog::{
    EntryId, Index,
    fs::{Dir, sim::SimFs},
    repair::{ApplyOptions, RepairOptions},
};
use hardlog_raft_engine::{Engine, Error, Resolution};

use crate::{
    matrix::{self, Client},
    model::{self, Op, open_with, put},
    tools::options,
};

const REGION: u64 = 7;
/// Shares the segments, and has values that only a companion can hold.
const OTHER_REGION: u64 = 8;
const LAST_INDEX_KEY: &[u8] = b"last index";

fn open(disk: &SimFs, resolution: &Resolution) -> Result<Engine, Error> {
    open_with(disk, options().create_if_missing(true), resolution)
}

fn write(engine: &Engine, ops: impl IntoIterator<Item = Op>) {
    let ops: Vec<_> = ops.into_iter().map(|op| (REGION, op)).collect();
    model::write(engine, &ops, true).unwrap();
}

fn put_last_index(index: Index) -> Op {
    Op::Put(LAST_INDEX_KEY.into(), index.to_le_bytes().into())
}

/// Opens the engine. If that names only the other region or its companion as damaged, gives those
/// up as advised, because no replica has their values.
fn open_or_discard(disk: &SimFs, accepts_loss: bool) -> Result<Engine, Error> {
    let opened = open(disk, &Resolution { accepts_loss, discard: Vec::new() });
    let Err(Error::Corruption(why)) = &opened else { return opened };
    let Some((_, advice)) = why.split_once("--discard") else { return opened };
    let discard: Vec<u64> =
        advice.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok()).collect();
    if discard.contains(&REGION) {
        return opened;
    }
    open(disk, &Resolution { accepts_loss, discard })
}

impl Client for Engine {
    const GROUP: Option<u64> = Some(REGION);

    fn create(disk: &SimFs) -> Self {
        let mut engine = open(disk, &Resolution::default()).unwrap();
        engine.append(EntryId::new(1, 1), String::new(), 1);
        engine
    }

    fn append(&mut self, id: EntryId, command: String, _commit: Index) {
        let entry = (id.index, format!("term {}: {command}", id.term).into_bytes());
        write(self, [Op::Append(vec![entry]), put_last_index(id.index)]);
        if id.index.is_multiple_of(8) {
            model::write(self, &[(OTHER_REGION, put(&id.index.to_string(), 1, 1500))], true)
                .unwrap();
        }
    }

    fn take_snapshot(&mut self, id: EntryId) {
        write(self, [Op::Compact(id.index)]);
        self.purge_expired_files().unwrap();
    }

    fn install(&mut self, id: EntryId) {
        write(self, [Op::Clean, put_last_index(id.index)]);
    }

    fn trim_applied(&mut self, first: Index) {
        write(self, [Op::Compact(first)]);
    }

    fn close(self) {
        Self::close(self).unwrap();
    }

    fn start(disk: &SimFs) -> Result<(), String> {
        let engine = open_or_discard(disk, false).map_err(|e| e.to_string())?;
        let entries = model::entries(&engine, REGION).map_err(|e| e.to_string())?;
        let recorded = engine.get(REGION, LAST_INDEX_KEY);
        match entries.last() {
            Some((last, _)) if recorded.as_deref() != Some(&last.to_le_bytes()) => {
                Err(format!("the entries end with {last}, but the key has {recorded:?}"))
            }
            _ => Ok(()),
        }
    }

    /// An accepted loss may leave the key out of date, so the application corrects it.
    fn accept_loss(disk: &SimFs) {
        let engine = open_or_discard(disk, true).unwrap();
        write(&engine, engine.last_index(REGION).map(put_last_index));
        Client::close(engine);
    }
}

#[test]
fn after_any_single_fault_the_advice_keeps_or_names_every_entry() {
    matrix::run::<Engine>();
}

/// The lost batch replaces entries, and the last one commits the replacements in a key.
#[test]
fn a_region_returns_to_its_entries_and_keys_before_a_lost_batch() {
    for changes_companion in [false, true] {
        let (disk, engine) = model::create(1);
        let entries = |leader: &str, from| (from..=20).map(|it| (it, leader.into())).collect();
        let state = |value: &str| Op::Put(b"state".into(), value.into());
        write(&engine, [Op::Append(entries("old leader", 1)), put("long", 1, 1500)]);
        write(&engine, [state("commit 5")]);
        write(&engine, [Op::Append(entries("new leader", 10))]);
        write(&engine, [state("commit 20")]);
        if changes_companion {
            write(&engine, [put("long", 2, 1500)]);
        }
        let mut expected = model::Model::read(&engine).0.remove(&REGION).unwrap();
        Client::close(engine);
        let name = disk.names(Dir::Root).into_iter().rfind(|it| it.ends_with(".wal")).unwrap();
        let bytes = disk.read_file(Dir::Root, &name).unwrap();
        let at = bytes.windows(10).position(|it| it == b"new leader").unwrap() as u64;
        disk.zero(Dir::Root, &name, at - 150..at);

        let request = RepairOptions::default().for_group(Some(REGION));
        let loss = *request.plan(&disk).unwrap().to_accept().unwrap();
        let accept = Some(loss.first..=loss.last.unwrap_or(Index::MAX));
        let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
        request.apply(&(Arc::new(disk.clone()) as _), &how).unwrap();
        // The companion cannot go back, so such a region keeps its keys instead of its entries.
        expected.entries.clear();
        if !changes_companion {
            expected.entries = entries("old leader", 1);
            expected.values.insert(b"state".into(), b"commit 5".into());
        }
        let engine = open_or_discard(&disk, true).unwrap();
        assert_eq!(model::Model::read(&engine).0[&REGION], expected);
    }
}
