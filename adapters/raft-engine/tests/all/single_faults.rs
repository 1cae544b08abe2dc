//! The offline tools on the logs of regions, which have neither terms, a commit index nor snapshots.
//!
//! The application keeps its Raft state in a key, and installs a snapshot by cleaning the region.
//! `damage` checks the values after a fault in more detail.

use hardlog::{EntryId, Index, fs::sim::SimFs};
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
