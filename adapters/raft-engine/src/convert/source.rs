//! A raft-engine directory that is open for reading. `hardlog-import` uses it too.
//!
//! raft-engine itself cannot serve: it changes the files that it opens, reads a batch once for each
//! region in it, and panics if another copy of it has registered its metrics in the process.
//!
//! INVARIANT: no file is opened for writing. What raft-engine would silently truncate is refused,
//! unless a crash explains it (see `tail`). The files that it would skip are reported (see `gap`).

use std::{
    cell::Cell,
    cmp::Reverse,
    collections::{BinaryHeap, HashSet},
    fs::{self, File, TryLockError},
    io, iter,
    ops::Range,
    path::{Path, PathBuf},
};

use super::{
    error::{Result, SourceError, damaged, io_error},
    file::{Batch, QueueFile, Reader},
    gap::{self, Gap, Remains},
    progress::Progress,
    replay::{Block, FilePosition, Region, Regions, Replay, payload},
    tail,
};
use crate::{
    Config,
    directory::{FileLock, LOCK},
};

/// The file extensions of the two queues, and of the files that wait for reuse.
const ENDINGS: [&str; 3] = ["raftlog", "rewrite", "raftlog.reserved"];

/// The regions of a directory. Their key-values and the locations of their entries are in memory.
pub struct Source {
    /// Indexed by [`FilePosition`].
    files: Vec<QueueFile>,
    regions: Regions,
    /// The files that wait for reuse.
    pub(super) spare: Vec<PathBuf>,
    /// The oldest files, which hold no live data. Their deletion leaves a gap if an even older file
    /// was left out, which nothing reveals.
    pub(super) dead: Vec<PathBuf>,
    pub(super) gap: Option<Gap>,
    /// The block that was read last, with its file and its bytes.
    cached: Cell<Option<(Block, Reader, Vec<u8>)>>,
    /// Prevents the node that owns the source from starting.
    _locks: Vec<SourceLock>,
}

/// The result of [`lock`], which is released on drop.
pub struct SourceLock {
    _lock: FileLock,
}

impl Source {
    /// Reads the directories `from`, and warns of a gap. `_config` is not used.
    ///
    /// # Errors
    /// Any [`SourceError`].
    pub fn open(from: &[&Path], _config: &Config) -> Result<Self> {
        let source = Self::read(from)?;
        if let Some(gap) = &source.gap {
            tracing::warn!("{gap}");
        }
        Ok(source)
    }

    /// Like [`Self::open`], without the warning.
    pub(super) fn read(from: &[&Path]) -> Result<Self> {
        let locks = from.iter().filter_map(|dir| lock(dir).transpose()).collect::<Result<_>>()?;
        let [all_appended, all_rewritten, reserved] = list(from)?;
        let (old_appended, appended) = split_at_gap(&all_appended)?;
        let (old_rewritten, rewritten) = split_at_gap(&all_rewritten)?;
        let stale = [old_rewritten, old_appended].concat();
        let count = all_appended.len() + all_rewritten.len();
        let mut progress = Progress::start("reading raft-engine's files", count as u64);
        let mut remains = Remains::read(&stale, &mut progress);
        let mut replay = Replay::default();
        let next = scan(rewritten, 0, &mut progress, |reader, block, batch| {
            batch.items.iter().for_each(|(region, item)| remains.rewrite(*region, item));
            replay.rewrite(reader, block, batch)
        })?;
        let end = scan(appended, next, &mut progress, |reader, block, batch| {
            batch.items.iter().for_each(|(region, item)| remains.supersede(*region, item));
            replay.append(reader, block, batch)
        })?;
        let gap = remains.into_gap(&stale);
        // Every open of raft-engine creates a `.rewrite` file, and no purge deletes the last one.
        if rewritten.is_empty() && appended[0].number > 1 {
            return Err(SourceError::NoRewriteQueue(appended[0].path.clone()));
        }
        let (regions, needed) = replay.finish();
        // The remaining files must still pass the check above.
        // After a gap, raft-engine would need them all again if the missing files turned up.
        let dead_count = if rewritten.is_empty() || gap.is_some() {
            0
        } else {
            needed.unwrap_or(end - 1) - next
        };
        let dead = appended[..dead_count as usize].iter().map(|file| file.path.clone()).collect();
        let spare = reserved.into_iter().map(|file| file.path).collect();
        let files = [rewritten, appended].concat();
        let cached = Cell::new(None);
        Ok(Self { files, regions, spare, dead, gap, cached, _locks: locks })
    }

    /// The names of the files that a copy replaces, unless a file before the gap has the same one.
    pub(super) fn verified_names(&self) -> Vec<String> {
        // What precedes a gap is of no use without the files after it.
        if self.gap.as_ref().is_some_and(Gap::may_hide_data) {
            return Vec::new();
        }
        let ignored = self.gap.iter().flat_map(|gap| &gap.files);
        let ignored: HashSet<_> = ignored.filter_map(|path| path.file_name()).collect();
        let names = self.paths().filter_map(Path::file_name).filter(|it| !ignored.contains(it));
        names.map(|name| name.to_string_lossy().into_owned()).collect()
    }

    /// The files without which raft-engine finds the same data, oldest first.
    pub(super) fn obsolete(&self) -> impl Iterator<Item = &PathBuf> {
        self.spare.iter().chain(&self.dead)
    }

    /// The files that raft-engine would replay.
    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.files.iter().map(|file| file.path.as_path())
    }

    /// The ids of all regions, in ascending order.
    pub fn regions(&self) -> impl Iterator<Item = u64> {
        self.regions.keys().copied()
    }

    /// The indexes of a region's entries.
    pub fn indexes(&self, region: u64) -> Range<u64> {
        self.regions.get(&region).map(Region::indexes).unwrap_or_default()
    }

    /// The value of a key.
    pub fn get(&self, region: u64, key: &[u8]) -> Option<&[u8]> {
        Some(&self.regions.get(&region)?.values.get(key)?.0)
    }

    /// The keys of a region with their values, in ascending order.
    pub fn values(&self, region: u64) -> impl Iterator<Item = (&[u8], &[u8])> {
        let values = self.regions.get(&region).into_iter().flat_map(|region| &region.values);
        values.map(|(key, (value, _))| (&key[..], &value[..]))
    }

    /// Reads an encoded entry.
    ///
    /// # Errors
    /// `Engine` if it is damaged or does not exist; `Io`.
    pub fn entry(&self, region: u64, index: u64) -> Result<Vec<u8>> {
        let location = self.regions.get(&region).and_then(|region| region.entry(index));
        let location = location.ok_or(raft_engine::Error::EntryNotFound)?;
        let block = location.block;
        let (mut reader, bytes) = match self.cached.take() {
            Some((last, reader, bytes)) if last.file == block.file => {
                (reader, (last == block).then_some(bytes))
            }
            _ => (Reader::open(&self.files[block.file as usize], false)?, None),
        };
        let bytes = if bytes.is_some() { bytes } else { reader.block(block.offset, block.len)? };
        let Some(bytes) = bytes else {
            let why = format!("entry {index} of region {region} is damaged");
            return Err(damaged(&reader.path, block.offset, &why));
        };
        let entry = payload(&bytes, &location.place).to_vec();
        self.cached.set(Some((block, reader, bytes)));
        Ok(entry)
    }

    /// The region and the index of every entry, in an order that reads each block once. The entries
    /// of a region are in ascending order.
    pub(super) fn entries_by_block(&self) -> impl Iterator<Item = (u64, u64)> {
        let next = |id, index| Some(Reverse((self.regions[&id].entry(index)?.block, id, index)));
        let firsts = self.regions().filter_map(|id| next(id, self.indexes(id).start));
        let mut waiting: BinaryHeap<_> = firsts.collect();
        iter::from_fn(move || {
            let Reverse((_, id, index)) = waiting.pop()?;
            waiting.extend(next(id, index + 1));
            Some((id, index))
        })
    }
}

/// Splits a queue into the files that raft-engine ignores and those that it replays.
fn split_at_gap(files: &[QueueFile]) -> Result<(&[QueueFile], &[QueueFile])> {
    // raft-engine repeats a number only if a full disk has left the first such file without data.
    let has_data = |file| Reader::open(file, true).is_ok_and(|reader| !reader.is_at_end());
    match files
        .windows(2)
        .find(|pair| pair[0].number == pair[1].number && pair.iter().all(has_data))
    {
        Some([file, next]) => {
            Err(SourceError::NotInOrder { file: file.path.clone(), next: next.path.clone() })
        }
        _ => Ok(files.split_at(gap::last_run_start(files))),
    }
}

/// Calls `each` for the batches of a queue that starts at `position`. Returns the position after it.
fn scan(
    files: &[QueueFile],
    mut position: FilePosition,
    progress: &mut Progress,
    mut each: impl FnMut(&mut Reader, Block, &Batch<'_>) -> Result<()>,
) -> Result<FilePosition> {
    let mut footer = Vec::new();
    for file in files {
        let is_last = Some(file) == files.last();
        let mut reader = Reader::open(file, is_last)?;
        let mut last_block = None;
        while let Some(batch) = reader.next_batch(&mut footer)? {
            let block = Block { file: position, offset: batch.offset, len: batch.block_len() };
            each(&mut reader, block, &batch)?;
            last_block = Some(block);
        }
        let end = reader.end;
        if is_last {
            tail::check(&mut reader, end)?;
            // A power cut can keep the footer of the last batch and lose its entries.
            if let Some(Block { offset, len, .. }) = last_block
                && reader.block(offset, len)?.is_none()
            {
                return Err(SourceError::LastBatchDamaged { file: reader.path, offset });
            }
        } else if !reader.is_at_end() {
            return Err(damaged(&file.path, end, "a batch is damaged"));
        }
        position += 1;
        progress.advance(1);
    }
    Ok(position)
}

/// The files with each of the [`ENDINGS`], in order.
fn list(from: &[&Path]) -> Result<[Vec<QueueFile>; 3]> {
    let mut queues = ENDINGS.map(|_| Vec::new());
    for dir in from {
        for entry in fs::read_dir(dir).map_err(|e| io_error(dir, e))? {
            let entry = entry.map_err(|e| io_error(dir, e))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((number, ending)) = name.split_once('.') else { continue };
            let queue = ENDINGS.iter().position(|queue| *queue == ending);
            if let (Some(queue), Ok(number)) = (queue, number.parse())
                && !entry.path().is_dir()
            {
                queues[queue].push(QueueFile { number, path: dir.join(name) });
            }
        }
    }
    if queues[0].is_empty() {
        return Err(SourceError::NoSource(
            from.first().map(|dir| dir.to_path_buf()).unwrap_or_default(),
        ));
    }
    // As in raft-engine, equal numbers stay in the order of their directories.
    queues.iter_mut().for_each(|files| files.sort_by_key(|file| file.number));
    Ok(queues)
}

/// Takes a shared lock on the `LOCK` file of raft-engine or hardlog, without writing to it. Returns
/// `None` if there is no such file, as in a copy.
///
/// # Errors
/// `InUse`, `Io`.
pub fn lock(dir: &Path) -> Result<Option<SourceLock>> {
    let path = dir.join(LOCK);
    let file = match File::open(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(|e| io_error(&path, e))?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(SourceLock { _lock: FileLock(file) })),
        Err(TryLockError::WouldBlock) => Err(SourceError::InUse(dir.to_owned())),
        Err(TryLockError::Error(e)) => Err(io_error(&path, e)),
    }
}
