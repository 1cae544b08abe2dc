//! Test fixtures for writing a raft-engine directory and importing it.

use std::path::{Path, PathBuf};

use hardlog::fs::sim::Rng;
use hardlog_import::{Group, ImportOptions, Plan, Result, StateKey, import_with};
use hardlog_raft_rs::raft::eraftpb::{Entry, EntryType, HardState};
use protobuf::{CodedOutputStream, Message};
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

pub(crate) fn entry(index: u64, term: u64, len: usize) -> Entry {
    let mut entry = Entry::default();
    (entry.index, entry.term) = (index, term);
    entry.data = vec![u8::try_from(index % 251).unwrap(); len].into();
    if index.is_multiple_of(10) {
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry.context = format!("context {index}").into_bytes().into();
    }
    entry
}

/// An entry of about `len` bytes: rows of metrics, which LZ4 shrinks to a third, or else noise.
pub(crate) fn random_entry(rng: &mut Rng, index: u64, len: usize, compresses: bool) -> Entry {
    let mut data = Vec::new();
    while data.len() < len {
        if compresses {
            let [host, load] = [100, 1000].map(|limit| rng.below(limit));
            data.extend(format!("cpu,host=web-{host},zone=north load={load}\n").into_bytes());
        } else {
            data.extend(rng.next_u64().to_le_bytes());
        }
    }
    Entry { data: data.into(), ..entry(index, 1, 0) }
}

pub(crate) fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    let mut hs = HardState::default();
    (hs.term, hs.vote, hs.commit) = (term, vote, commit);
    hs
}

/// TiKV's `RaftLocalState`.
pub(crate) fn local_state(hs: &HardState, last: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = CodedOutputStream::vec(&mut bytes);
    out.write_bytes(1, &hs.write_to_bytes().unwrap()).unwrap();
    out.write_uint64(2, last).unwrap();
    out.flush().unwrap();
    drop(out);
    bytes
}

pub(crate) fn open(dir: &Path) -> Engine {
    Engine::open(config(dir)).unwrap()
}

/// Uses small files, so that a test spans several of them.
pub(crate) fn config(dir: &Path) -> Config {
    let dir = dir.to_string_lossy().into_owned();
    Config { dir, target_file_size: ReadableSize::kb(64), ..Config::default() }
}

pub(crate) fn put(engine: &Engine, group: u64, key: &[u8], value: Vec<u8>) {
    let mut batch = LogBatch::default();
    batch.put(group, key.to_vec(), value).unwrap();
    engine.write(&mut batch, true).unwrap();
}

pub(crate) fn append(engine: &Engine, group: u64, entries: &[Entry]) {
    let mut batch = LogBatch::default();
    batch.add_entries::<Entries>(group, entries).unwrap();
    engine.write(&mut batch, true).unwrap();
}

pub(crate) fn plan(from: &Path, to: &Path) -> Plan {
    Plan {
        from: from.to_owned(),
        to: to.to_owned(),
        state: StateKey::default(),
        members_key: Some(b"members".to_vec()),
        voters: vec![1, 2],
    }
}

/// The options for logs that may vote.
pub(crate) fn moving(spill_dir: Option<PathBuf>) -> ImportOptions {
    let mut options = ImportOptions::new(spill_dir);
    options.is_move = true;
    options
}

pub(crate) fn import(plan: &Plan, spill_dir: Option<PathBuf>) -> Result<Vec<Group>> {
    import_with(plan, &moving(spill_dir))
}

pub(crate) fn logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

/// Runs hardlog-import in `dir`. Returns its exit status, and all that it has printed.
pub(crate) fn run_program(dir: &Path, args: &str) -> (i32, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
    let output = command.args(args.split_whitespace()).current_dir(dir).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}
