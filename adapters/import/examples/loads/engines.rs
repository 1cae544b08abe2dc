//! One source text for the calls of both crates.

use std::path::Path;

use hardlog::StoreSize;
use protobuf::well_known_types::BytesValue;

use crate::{Result, load::Load};

/// An open engine, with the batch that its next write takes.
pub(crate) trait Engine: Sized {
    const NAME: &str;

    fn open(dir: &Path, load: &Load) -> Result<Self>;
    /// Each entry starts with its index.
    fn append(&mut self, region: u64, entries: &[BytesValue]) -> Result<()>;
    fn put(&mut self, region: u64, key: Vec<u8>, value: Vec<u8>) -> Result<()>;
    fn delete(&mut self, region: u64, key: Vec<u8>);
    fn compact(&mut self, region: u64, index: u64);
    fn clean(&mut self, region: u64);
    fn write(&mut self) -> Result<()>;
    fn sync(&self) -> Result<()>;
    fn purge(&self) -> Result<()>;
    fn last_index(&self, region: u64) -> Option<u64>;
}

macro_rules! engine {
    ($name:ident, $library:ident, $label:literal) => {
        pub(crate) struct $name {
            engine: $library::Engine,
            batch: $library::LogBatch,
        }

        impl $name {
            fn config(dir: &Path, load: &Load) -> $library::Config {
                $library::Config {
                    dir: dir.to_string_lossy().into_owned(),
                    target_file_size: $library::ReadableSize(load.file_len() as u64),
                    purge_threshold: $library::ReadableSize(load.purge_threshold() as u64),
                    ..Default::default()
                }
            }
        }

        impl $library::MessageExt for Entries {
            type Entry = BytesValue;

            fn index(entry: &BytesValue) -> u64 {
                entry.value.first_chunk().map_or(0, |index| u64::from_le_bytes(*index))
            }
        }

        impl Engine for $name {
            const NAME: &str = $label;

            fn open(dir: &Path, load: &Load) -> Result<Self> {
                let engine = $library::Engine::open(Self::config(dir, load))?;
                Ok(Self { engine, batch: Default::default() })
            }

            fn append(&mut self, region: u64, entries: &[BytesValue]) -> Result<()> {
                Ok(self.batch.add_entries::<Entries>(region, entries)?)
            }

            fn put(&mut self, region: u64, key: Vec<u8>, value: Vec<u8>) -> Result<()> {
                Ok(self.batch.put(region, key, value)?)
            }

            fn delete(&mut self, region: u64, key: Vec<u8>) {
                self.batch.delete(region, key);
            }

            fn compact(&mut self, region: u64, index: u64) {
                self.batch.add_command(region, $library::Command::Compact { index });
            }

            fn clean(&mut self, region: u64) {
                self.batch.add_command(region, $library::Command::Clean);
            }

            fn write(&mut self) -> Result<()> {
                // Most applications build a new batch for each write.
                self.engine.write(&mut std::mem::take(&mut self.batch), false)?;
                Ok(())
            }

            fn sync(&self) -> Result<()> {
                // DURABILITY: the application asks for it.
                Ok(self.engine.sync()?)
            }

            fn purge(&self) -> Result<()> {
                // The engines name different regions, so compacting those would change the load.
                self.engine.purge_expired_files()?;
                Ok(())
            }

            fn last_index(&self, region: u64) -> Option<u64> {
                self.engine.last_index(region)
            }
        }
    };
}

struct Entries;

engine!(Theirs, raft_engine, "raft-engine");
engine!(Ours, hardlog_raft_engine, "hardlog-raft-engine");

/// The space that the log needs for one empty region. The rest of its reserve depends on the load.
pub(crate) fn reserve_len(dir: &Path, load: &Load) -> u64 {
    let size = StoreSize { group_count: 1, ..StoreSize::default() };
    Ours::config(dir, load).to_options().space_needed(size)
}
