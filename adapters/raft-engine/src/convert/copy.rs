//! Copies every region of raft-engine into a new log, and verifies the copy.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    sync::Arc,
};

use hardlog::{Options, fs::DiskFs};

use super::{error::SourceError, progress::Progress, source::Source};
use crate::{
    Command, Config, Engine, Error, LogBatch, Resolution, Result,
    batch::{BATCH_LEN_MAX, check_index},
};

/// The bytes that are written at a time.
pub(super) const BATCH_LEN: usize = 256 << 10;
/// The longest entry or key-value. The rest of its batch must fit beside it.
const ITEM_LEN_MAX: usize = BATCH_LEN_MAX - 4 * BATCH_LEN;

/// For each region, a hash of its key-values and then of its entries.
type Digests = BTreeMap<u64, DefaultHasher>;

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

impl Summary {
    pub(super) fn of(source: &Source) -> Self {
        let mut summary = Self::default();
        for region in source.regions() {
            let indexes = source.indexes(region);
            summary.region_count += 1;
            summary.entry_count += indexes.end - indexes.start;
            summary.key_count += source.values(region).count() as u64;
        }
        summary
    }
}

/// Fails if the log cannot store this entry.
pub(super) fn check_entry(region: u64, index: u64, len: usize) -> Result<()> {
    if len > ITEM_LEN_MAX {
        return Err(too_large(region, &format!("entry {index}"), len));
    }
    check_index(region, index, index)
}

/// Fails if the log cannot store a key-value of this length.
pub(super) fn check_value(region: u64, len: usize) -> Result<()> {
    if len > ITEM_LEN_MAX { Err(too_large(region, "a key-value", len)) } else { Ok(()) }
}

fn too_large(region: u64, item: &str, len: usize) -> Error {
    Error::other(format!(
        "cannot convert {item} of region {region}: with its {len} bytes, a batch exceeds the log's \
         limit, which is 512 MiB unless `batch_max` lowers it; run the node with raft-engine until \
         it has dropped that data"
    ))
}

/// Copies `source` into a new log in the empty directory `to`, and verifies it.
pub(super) fn copy_source(source: &Source, to: &Path, options: &Options) -> Result<Summary> {
    let open = |creates| {
        let config = Config { dir: to.to_string_lossy().into_owned(), ..Config::default() };
        // The verification reads everything, so the scrubber need not.
        let options = options.clone().scrub_rate(0).create_if_missing(creates);
        Engine::open_on(Arc::new(DiskFs::new(to)), config, options, &Resolution::default())
    };
    let summary = Summary::of(source);
    let count = summary.entry_count + summary.key_count;
    let written = write(source, open(true)?, Progress::start("copying keys and entries", count))?;
    let copy = open(false)?;
    let found = read(&copy, Progress::start("verifying keys and entries", count))?;
    // A full disk evicts empty regions, so a missing one equals an empty one.
    let digest =
        |digests: &Digests, region| digests.get(region).cloned().unwrap_or_default().finish();
    let mut regions = written.keys().chain(found.keys());
    if let Some(region) =
        regions.find(|region| digest(&written, *region) != digest(&found, *region))
    {
        return Err(Error::Corruption(format!(
            "cannot verify the copy in {}: region {region} differs from the source; check the disk \
             and convert again",
            to.display()
        )));
    }
    copy.close().map(|()| summary)
}

fn write(source: &Source, engine: Engine, mut progress: Progress) -> Result<Digests> {
    let mut digests = Digests::new();
    let mut batch = LogBatch::default();
    let write_if_full = |batch: &mut LogBatch| match batch.approximate_size() {
        // DURABILITY: no sync, because nothing depends on the copy before it is closed.
        BATCH_LEN.. => engine.write(batch, false),
        _ => Ok(0),
    };
    for region in source.regions() {
        write_if_full(&mut batch)?;
        // This creates the region even if it is empty.
        batch.add_command(region, Command::Compact { index: 0 });
        let digest = digests.entry(region).or_default();
        for (key, value) in source.values(region) {
            let len = key.len() + value.len();
            check_value(region, len)?;
            (key, value).hash(digest);
            batch.put(region, key.to_vec(), value.to_vec())?;
            write_if_full(&mut batch).map_err(|error| match error {
                Error::Full => too_large(region, "a key-value", len),
                other => other,
            })?;
            progress.advance(1);
        }
    }
    for (region, index) in source.entries_by_block() {
        let entry = source.entry(region, index).map_err(SourceError::into_error)?;
        check_entry(region, index, entry.len())?;
        (index, &entry[..]).hash(digests.entry(region).or_default());
        batch.add_encoded(region, index, &entry)?;
        write_if_full(&mut batch).map_err(|error| match error {
            Error::Full => too_large(region, &format!("entry {index}"), entry.len()),
            other => other,
        })?;
        progress.advance(1);
    }
    // DURABILITY: closing syncs the log, and proves its last batch durable.
    engine.write(&mut batch, false)?;
    // An open scans the newest segment, but reads only the index of a sealed one.
    match engine.purger.log().rotate_now() {
        Err(hardlog::Error::Full { .. }) => {}
        rotated => rotated.map_err(Error::from_log)?,
    }
    engine.close().map(|()| digests)
}

fn read(engine: &Engine, mut progress: Progress) -> Result<Digests> {
    let mut digests = Digests::new();
    for region in engine.raft_groups() {
        let digest = digests.entry(region).or_default();
        engine.scan_raw_messages(region, None, None, false, |key, value| {
            (key, value).hash(digest);
            progress.advance(1);
            true
        })?;
    }
    for_each_entry(engine, |region, index, entry| {
        (index, entry).hash(digests.entry(region).or_default());
        progress.advance(1);
        Ok(())
    })?;
    Ok(digests)
}

/// Calls `each` with the region, the index and the bytes of every entry.
pub(super) fn for_each_entry(
    engine: &Engine,
    mut each: impl FnMut(u64, u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let store = engine.store();
    let ids: BTreeMap<_, _> = store.regions().map(|it| (it.group.key(), it.id)).collect();
    for (key, entry) in store.groups.replay(ids.keys().map(|&key| (key, None))) {
        let entry = entry.map_err(Error::from_log)?;
        each(ids[&key], entry.index(), &entry.payload)?;
    }
    Ok(())
}
