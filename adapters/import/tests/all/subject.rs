//! One source text, compiled against both raft-engine and hardlog-raft-engine.

use std::{collections::BTreeMap, fs, path::Path};

use hardlog_raft_rs::raft::eraftpb::{Entry, HardState};
use protobuf::Message;

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Append(Vec<Entry>),
    Put(Vec<u8>, Vec<u8>),
    PutMessage(Vec<u8>, HardState),
    Delete(Vec<u8>),
    Compact(u64),
    Clean,
}

#[derive(Clone, Debug)]
pub(crate) enum Query {
    Entry(u64),
    Fetch { begin: u64, end: u64, max_size: Option<usize> },
    Get(Vec<u8>),
    Scan { start: Option<Vec<u8>>, end: Option<Vec<u8>>, reverse: bool, limit: usize },
    CompactTo(u64),
}

/// A result, in a form that both crates can produce.
pub(crate) type Answer = Vec<Vec<u8>>;

#[derive(Clone, Default, PartialEq)]
pub(crate) struct Region {
    pub(crate) entries: Vec<Entry>,
    pub(crate) values: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The regions by id.
pub(crate) type Contents = BTreeMap<u64, Region>;

fn text(value: impl std::fmt::Debug) -> Vec<u8> {
    format!("{value:?}").into_bytes()
}

fn encoded(message: &impl Message) -> Vec<u8> {
    message.write_to_bytes().unwrap()
}

pub(crate) fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap()
}

/// Copies a directory with its subdirectories, and keeps symbolic links.
pub(crate) fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        match fs::read_link(entry.path()) {
            Ok(link) => std::os::unix::fs::symlink(link, target).unwrap(),
            Err(_) if entry.path().is_dir() => copy_tree(&entry.path(), &target),
            Err(_) => drop(fs::copy(entry.path(), target).unwrap()),
        }
    }
}

/// Checks that raft-engine finds all data in the originals of a conversion. As after a purge, it may
/// lack empty regions.
pub(crate) fn check_way_back(config: &serde_json::Value, expected: &Contents) {
    let has_data = |(_, region): &(&u64, &Region)| **region != Region::default();
    let found = theirs::Subject::read_directory(config);
    assert!(found.iter().filter(has_data).eq(expected.iter().filter(has_data)), "the originals");
}

macro_rules! subject {
    ($name:ident, $library:ident) => {
        pub(crate) mod $name {
            use ::$library::{Command, Config, Engine, Error, LogBatch, MessageExt, Result};

            use super::*;

            struct Entries;

            impl MessageExt for Entries {
                type Entry = Entry;

                fn index(entry: &Entry) -> u64 {
                    entry.index
                }
            }

            pub(crate) struct Subject(pub(crate) Engine);

            /// Parses and sanitizes a configuration, and prints it again.
            pub(crate) fn normalize(config: &serde_json::Value) -> Option<String> {
                let mut config: Config = serde_json::from_value(config.clone()).ok()?;
                config.sanitize().ok()?;
                serde_json::to_string(&config).ok()
            }

            /// Matches every variant, as some applications do.
            fn kind(error: Error) -> &'static str {
                match error {
                    Error::EntryCompacted => "compacted",
                    Error::EntryNotFound => "not found",
                    Error::Protobuf(_) => "protobuf",
                    Error::InvalidArgument(_)
                    | Error::Corruption(_)
                    | Error::Io(_)
                    | Error::Codec(_)
                    | Error::TryAgain(_)
                    | Error::Full
                    | Error::Other(_) => panic!("{error}"),
                }
            }

            impl Subject {
                pub(crate) fn open(config: &serde_json::Value) -> Result<Self> {
                    Engine::open(serde_json::from_value(config.clone()).unwrap()).map(Self)
                }

                /// Uses a new thread, because raft-engine's cache of a block is per thread.
                pub(crate) fn read_directory(config: &serde_json::Value) -> Contents {
                    let read = || Self::open(config).unwrap().contents();
                    std::thread::scope(|scope| scope.spawn(read).join().unwrap())
                }

                /// Writes `ops`, of which those from `split` on are merged from another batch.
                pub(crate) fn write(&self, ops: &[(u64, Op)], split: usize, sync: bool) {
                    self.try_write(ops, split, sync).unwrap();
                }

                pub(crate) fn try_write(
                    &self,
                    ops: &[(u64, Op)],
                    split: usize,
                    sync: bool,
                ) -> Result<()> {
                    let mut batches = [LogBatch::default(), LogBatch::with_capacity(1)];
                    for (at, (id, op)) in ops.iter().cloned().enumerate() {
                        let batch = &mut batches[usize::from(at >= split)];
                        match op {
                            Op::Append(entries) => {
                                batch.add_entries::<Entries>(id, &entries).unwrap()
                            }
                            Op::Put(key, value) => batch.put(id, key, value).unwrap(),
                            Op::PutMessage(key, value) => {
                                batch.put_message(id, key, &value).unwrap()
                            }
                            Op::Delete(key) => batch.delete(id, key),
                            Op::Compact(index) => batch.add_command(id, Command::Compact { index }),
                            Op::Clean => batch.add_command(id, Command::Clean),
                        }
                    }
                    let [batch, merged] = &mut batches;
                    batch.merge(merged).unwrap();
                    let was_empty = batch.is_empty();
                    assert_eq!(batch.approximate_size() == 0, was_empty);
                    assert_eq!(self.0.write(batch, sync)? == 0, was_empty);
                    assert!(batch.is_empty() && merged.is_empty());
                    Ok(())
                }

                pub(crate) fn ask(&self, id: u64, query: &Query) -> Answer {
                    let engine = &self.0;
                    let mut answer = Vec::new();
                    match query {
                        Query::Entry(index) => {
                            let entry = engine.get_entry::<Entries>(id, *index).unwrap();
                            answer.extend(entry.as_ref().map(encoded));
                        }
                        &Query::Fetch { begin, end, max_size } => {
                            let mut all = vec![Entry::default()];
                            let count = engine
                                .fetch_entries_to::<Entries>(id, begin, end, max_size, &mut all);
                            answer.push(text(count.map_err(kind)));
                            answer.extend(all.iter().map(encoded));
                        }
                        Query::Get(key) => {
                            answer.extend(engine.get(id, key));
                            let message = engine.get_message::<HardState>(id, key).map_err(kind);
                            answer.push(text(message.map(|state| state.map(|it| it.term))));
                        }
                        Query::Scan { start, end, reverse, limit } => {
                            let (start, end) = (start.as_deref(), end.as_deref());
                            let raw = |key: &[u8], value: &[u8]| {
                                answer.extend([key.to_vec(), value.to_vec()]);
                                answer.len() < *limit
                            };
                            engine.scan_raw_messages(id, start, end, *reverse, raw).unwrap();
                            let parsed = |key: &[u8], state: HardState| {
                                answer.extend([key.to_vec(), text(state.term)]);
                                answer.len() / 2 < *limit
                            };
                            engine.scan_messages(id, start, end, *reverse, parsed).unwrap();
                        }
                        Query::CompactTo(index) => answer.push(text(engine.compact_to(id, *index))),
                    }
                    answer.push(text((engine.first_index(id), engine.last_index(id))));
                    answer
                }

                pub(crate) fn regions(&self) -> Vec<u64> {
                    let mut ids = self.0.raft_groups();
                    ids.sort_unstable();
                    assert_eq!(self.0.is_empty(), ids.is_empty());
                    ids
                }

                pub(crate) fn read(&self, id: u64) -> Region {
                    let mut region = Region::default();
                    let Region { entries, values } = &mut region;
                    let begin = self.0.first_index(id).unwrap_or(0);
                    let end = self.0.last_index(id).map_or(0, |last| last + 1);
                    self.0.fetch_entries_to::<Entries>(id, begin, end, None, entries).unwrap();
                    let add = |key: &[u8], value: &[u8]| {
                        values.insert(key.to_vec(), value.to_vec()).is_none()
                    };
                    self.0.scan_raw_messages(id, None, None, false, add).unwrap();
                    region
                }

                pub(crate) fn contents(&self) -> Contents {
                    self.regions().into_iter().map(|id| (id, self.read(id))).collect()
                }
            }
        }
    };
}

subject!(theirs, raft_engine);
subject!(ours, hardlog_raft_engine);
