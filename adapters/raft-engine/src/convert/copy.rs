//! Copies every region of raft-engine into a new log, and verifies the copy.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use hardlog::{Options, fs::DiskFs};

use super::{
    error::SourceError,
    raw::{self, RawEntry},
    view::View,
};
use crate::{Command, Config, Engine, Error, LogBatch, Resolution, Result, directory::Directories};

/// The bytes that are read or written at a time.
const CHUNK_LEN: usize = 4 << 20;
/// raft-engine allocates for the whole range of a fetch, whatever its limit.
const CHUNK_ENTRIES_MAX: u64 = 4096;
/// How often a conversion logs its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// What a conversion has copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The number of regions.
    pub region_count: u64,
    /// The number of entries in all regions.
    pub entry_count: u64,
    /// The number of key-values in all regions.
    pub key_count: u64,
}

/// Copies raft-engine's files in the directories of `config` into a new log in the empty directory
/// `to`, and verifies it. Those directories are only read. `scratch` is a new directory for
/// temporary files.
///
/// # Errors
/// `Corruption` if the files are damaged or incomplete, or the copy differs; `Other` if raft-engine
/// is running; `Io`. `to` must then be deleted.
pub fn copy(config: &Config, scratch: &Path, to: &Path, options: &Options) -> Result<Summary> {
    let from = &config.dir;
    // raft-engine caches a block per thread, by a position that does not include the directory. The
    // thread also confines its panics.
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("hardlog-convert".to_owned());
        let worker =
            builder.spawn_scoped(scope, || copy_and_verify(config, scratch, to, options))?;
        worker.join().unwrap_or_else(|_| {
            Err(Error::Corruption(format!(
                "cannot convert {from}: reading the files caused a panic, as raft-engine does \
                 for a gap in a log; repair them with raft-engine-ctl, or replace the node"
            )))
        })
    })
}

fn copy_and_verify(
    config: &Config,
    scratch: &Path,
    to: &Path,
    options: &Options,
) -> Result<Summary> {
    let directories = Directories::of(config)?;
    let view =
        View::new(&directories.sources()?, scratch, config).map_err(SourceError::into_error)?;
    let source = view.open().map_err(SourceError::into_error)?;
    let open = |creates| {
        let config = Config { dir: to.to_string_lossy().into_owned(), ..Config::default() };
        let options = options.clone().create_if_missing(creates);
        Engine::open_on(Arc::new(DiskFs::new(to)), config, options, &Resolution::default())
    };
    let mut target = Target { engine: open(true)?, batch: LogBatch::default() };
    let mut summary = Summary::default();
    let mut regions = source.raft_groups();
    regions.sort_unstable();
    let mut digests = BTreeMap::new();
    let mut reported = Instant::now();
    for &region in &regions {
        digests.insert(region, target.copy_region(&source, region, &mut summary)?);
        if reported.elapsed() >= REPORT_INTERVAL {
            reported = Instant::now();
            tracing::info!(
                dir = config.dir,
                "copied {} of {} regions",
                digests.len(),
                regions.len()
            );
        }
    }
    // DURABILITY: closing syncs the log, and proves its last batch durable.
    target.engine.write(&mut target.batch, false)?;
    target.engine.close()?;
    drop(source);
    view.remove().map_err(SourceError::into_error)?;
    let copy = open(false)?;
    let differs = |what: &str| {
        let why = format!("{what} differs from the source; check the disk and convert again");
        Error::Corruption(format!("cannot verify the copy in {}: {why}", to.display()))
    };
    if !copy.raft_groups().iter().eq(digests.keys()) {
        return Err(differs("the list of regions"));
    }
    for (region, digest) in digests {
        if read_digest(&copy, region)? != digest {
            return Err(differs(&format!("region {region}")));
        }
    }
    copy.close().map(|()| summary)
}

/// The new log, and the changes that are not written yet.
struct Target {
    engine: Engine,
    batch: LogBatch,
}

impl Target {
    /// Returns the digest of what was read.
    fn copy_region(
        &mut self,
        source: &raft_engine::Engine,
        region: u64,
        summary: &mut Summary,
    ) -> Result<u64> {
        let source_error = |error| SourceError::Engine(error).into_error();
        let mut hasher = DefaultHasher::new();
        // This creates the region even if it is empty.
        self.batch.add_command(region, Command::Compact { index: 0 });
        summary.region_count += 1;
        let fetch = |begin, end, chunk: &mut _| {
            let limit = Some(CHUNK_LEN);
            source
                .fetch_entries_to::<RawEntry>(region, begin, end, limit, chunk)
                .map_err(source_error)
        };
        each_chunk(source.first_index(region).zip(source.last_index(region)), fetch, |chunk| {
            chunk.iter().for_each(|entry| (entry.index, &entry.bytes).hash(&mut hasher));
            summary.entry_count += chunk.len() as u64;
            self.batch.add_entries::<RawEntry>(region, chunk)?;
            self.write_if_full()
        })?;
        let mut copied = Ok(());
        let scanned = source.scan_raw_messages(region, None, None, false, |key, value| {
            (key, value).hash(&mut hasher);
            summary.key_count += 1;
            let put = self.batch.put(region, key.to_vec(), value.to_vec());
            copied = put.and_then(|()| self.write_if_full());
            copied.is_ok()
        });
        scanned.map_err(source_error)?;
        copied?;
        self.write_if_full().map(|()| hasher.finish())
    }

    fn write_if_full(&mut self) -> Result<()> {
        if self.batch.approximate_size() >= CHUNK_LEN {
            // DURABILITY: no sync, because nothing depends on the copy before it is closed.
            self.engine.write(&mut self.batch, false)?;
        }
        Ok(())
    }
}

fn read_digest(engine: &Engine, region: u64) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    let fetch = |begin, end, chunk: &mut _| {
        engine.fetch_entries_to::<RawEntry>(region, begin, end, Some(CHUNK_LEN), chunk)
    };
    each_chunk(engine.first_index(region).zip(engine.last_index(region)), fetch, |chunk| {
        chunk.iter().for_each(|entry| (entry.index, &entry.bytes).hash(&mut hasher));
        Ok(())
    })?;
    engine.scan_raw_messages(region, None, None, false, |key, value| {
        (key, value).hash(&mut hasher);
        true
    })?;
    Ok(hasher.finish())
}

/// Calls `each` for the entries from the first to the last index of `span`, a chunk at a time.
fn each_chunk(
    span: Option<(u64, u64)>,
    fetch: impl Fn(u64, u64, &mut Vec<RawEntry>) -> Result<usize>,
    mut each: impl FnMut(&[RawEntry]) -> Result<()>,
) -> Result<()> {
    let Some((mut next, last)) = span else { return Ok(()) };
    let mut chunk = Vec::new();
    while next <= last {
        chunk.clear();
        raw::start_at(next);
        let end = last.saturating_add(1).min(next.saturating_add(CHUNK_ENTRIES_MAX));
        if fetch(next, end, &mut chunk)? == 0 {
            return Err(Error::EntryNotFound);
        }
        each(&chunk)?;
        next += chunk.len() as u64;
    }
    Ok(())
}
