//! Returns the entries of interleaved logs one log after another, from one pass over the segments.
//!
//! This is an external sort. Entries that do not fit in memory go to a scratch file in sorted
//! *runs*, and stay encrypted there. The file only saves time: if it is missing, full or damaged,
//! each further pass keeps as many of the next entries as fit. So a repair needs no space beyond
//! what its plan states, and an export none beyond its output.
//!
//! INVARIANT: memory use is [`MEMORY_MAX`], one entry, and a buffer of a thousandth of each run.

use std::{
    collections::BTreeMap,
    io::{self, BufReader, BufWriter, Read, Write},
    sync::Arc,
};

use byteorder::{LittleEndian as LE, ReadBytesExt, WriteBytesExt};

use super::{EntryVisitor, Wanted, pass};
use crate::{
    batch::stored::StoredEntry,
    entry::{Entry, EntryId, Index},
    envelope::PlainChecksum,
    error::{Reason, Result},
    fs::{Dir, File, Fs},
    layout::segment_name,
};

/// As much as one segment of the default size. Unit tests exceed it with small logs.
const MEMORY_MAX: usize = if cfg!(test) { 128 << 10 } else { 64 << 20 };
/// The memory that an entry takes in a half-full B-tree node, apart from its payload.
const ENTRY_OVERHEAD: usize = 2 * size_of::<(Key, StoredEntry)>();
/// Long enough that reading many runs in turn is not limited by seeks.
const BUFFER_LEN: usize = 64 << 10;

/// The bytes of entries between two checks of the free space.
const CHECK_INTERVAL: u64 = MEMORY_MAX as u64 / 64;
/// The caller's output is assumed to take at most this many times as much as an entry in memory.
const OUTPUT_RATIO: u64 = 16;

/// The position of an entry's request, and its index.
type Key = (u64, Index);

/// The bytes from `offset` to `end` of a file without a name.
#[derive(Clone)]
pub(crate) struct Scratch {
    file: Arc<dyn File>,
    offset: u64,
    end: u64,
}

impl Scratch {
    /// Creates a file that may take half of the free space beyond `reserved` bytes.
    pub(crate) fn create(fs: &dyn Fs, dir: Dir, reserved: u64) -> Option<Self> {
        let end = fs.free_space().ok()?.saturating_sub(reserved) / 2;
        // No segment has this id. An open deletes the file from `tmp/`, should a crash leave it.
        let name = segment_name(0);
        // DURABILITY: no sync, because no later process reads the file. There is rarely a leftover.
        // If one stays, the creation fails.
        let _ = fs.unlink(dir, &name);
        let file = fs.create(dir, &name).ok()?;
        fs.unlink(dir, &name).ok()?;
        Some(Self { file, offset: 0, end })
    }

    fn clamp(&self, len: usize) -> usize {
        usize::try_from(self.end - self.offset).map_or(len, |left| left.min(len))
    }

    fn write_run(&mut self, entries: &BTreeMap<Key, StoredEntry>) -> io::Result<Run> {
        let start = self.clone();
        let mut writer = BufWriter::with_capacity(BUFFER_LEN, &mut *self);
        for (&key, stored) in entries {
            fields(key, stored).into_iter().try_for_each(|it| writer.write_u64::<LE>(it))?;
            writer.write_all(&stored.checksum.0)?;
            writer.write_all(&stored.entry.payload)?;
            writer.write_u32::<LE>(record_crc(key, stored))?;
        }
        let end = writer.into_inner()?.offset;
        Ok(Run(BufReader::with_capacity(BUFFER_LEN, Self { end, ..start })))
    }
}

impl Read for Scratch {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = self.clamp(buf.len());
        let read = self.file.read_at(&mut buf[..len], self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

impl Write for Scratch {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        if self.clamp(buf.len()) < buf.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let written = self.file.write_at(buf, self.offset)?;
        self.offset += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the numbers that start a record.
fn fields((request, index): Key, stored: &StoredEntry) -> [u64; 5] {
    let Entry { id, payload } = &stored.entry;
    [request, index, id.term, id.tag, payload.len() as u64]
}

fn record_crc(key: Key, stored: &StoredEntry) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(fields(key, stored).map(u64::to_le_bytes).as_flattened());
    hasher.update(&stored.checksum.0);
    hasher.update(&stored.entry.payload);
    hasher.finalize()
}

/// Reads records in the order of their keys. Any failure ends the run.
struct Run(BufReader<Scratch>);

impl Run {
    fn number(&mut self) -> Option<u64> {
        self.0.read_u64::<LE>().ok()
    }

    fn next_key(mut self) -> Option<(Key, Self)> {
        Some(((self.number()?, self.number()?), self))
    }

    /// Reads the rest of the record that starts with `key`.
    fn entry(&mut self, key: Key) -> Option<StoredEntry> {
        let id = EntryId { index: key.1, term: self.number()?, tag: self.number()? };
        let len = self.number()?;
        let mut checksum = PlainChecksum::default();
        self.0.read_exact(&mut checksum.0).ok()?;
        // A damaged length can claim at most the rest of the run.
        let mut payload = Vec::with_capacity(usize::try_from(len).ok()?.min(BUFFER_LEN));
        self.0.by_ref().take(len).read_to_end(&mut payload).ok()?;
        let stored = StoredEntry { entry: Entry { id, payload: payload.into() }, checksum };
        (self.0.read_u32::<LE>().ok()? == record_crc(key, &stored)).then_some(stored)
    }
}

/// Returns the entries of one request after another.
#[derive(Default)]
pub(crate) struct Sorter<'a> {
    wanted: Vec<Wanted<'a>>,
    next_request: usize,
    /// `None` once it has failed.
    scratch: Option<Scratch>,
    shared_disk: Option<SharedDisk>,
    /// The memory that the entries of each request take. The first pass measures it.
    sizes: Vec<u64>,
    memory: BTreeMap<Key, StoredEntry>,
    /// By the key of their next record.
    runs: BTreeMap<Key, Run>,
}

/// The file system of the scratch file, if the caller's output may need its space.
struct SharedDisk {
    fs: Box<dyn Fs>,
    /// The space for the output other than entries.
    reserved: u64,
    /// The size of the entries that were returned since the last check.
    unchecked: u64,
}

impl SharedDisk {
    /// Returns the free space beyond what the output can take until the next check.
    fn spare(&self) -> u64 {
        let needed = self.reserved.saturating_add(OUTPUT_RATIO * (self.unchecked + CHECK_INTERVAL));
        // If that is unknown, the sorter does without the file.
        self.fs.free_space().map_or(0, |free| free.saturating_sub(needed))
    }

    /// Returns whether the output of a further entry of this `size` may not fit.
    fn is_short(&mut self, size: usize) -> bool {
        self.unchecked += size as u64;
        if self.unchecked < CHECK_INTERVAL {
            return false;
        }
        let is_short = self.spare() == 0;
        self.unchecked = 0;
        is_short
    }
}

const fn size(stored: &StoredEntry) -> usize {
    stored.entry.payload.len() + ENTRY_OVERHEAD
}

impl<'a> Sorter<'a> {
    pub(crate) fn new(wanted: Vec<Wanted<'a>>, scratch: Option<Scratch>) -> Self {
        Self { wanted, scratch, ..Self::default() }
    }

    /// Empties the scratch file whenever its file system, `fs`, has little more than `reserved`
    /// bytes free.
    pub(crate) fn share_disk(&mut self, fs: Box<dyn Fs>, reserved: u64) {
        self.shared_disk = Some(SharedDisk { fs, reserved, unchecked: 0 });
    }

    /// Like [`Wanted::read_stored`], for the next request.
    pub(crate) fn read_next(&mut self, each: EntryVisitor<'_, StoredEntry>) -> Result<()> {
        let request = self.next_request;
        self.next_request += 1;
        for index in self.wanted[request].indexes.clone() {
            if each(self.entry(request, index)?)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn entry(&mut self, request: usize, index: Index) -> Result<StoredEntry> {
        for attempt in 0.. {
            if let Some(stored) = self.take((request as u64, index)) {
                if self.shared_disk.as_mut().is_some_and(|disk| disk.is_short(size(&stored))) {
                    self.clear_runs();
                }
                return Ok(stored);
            }
            match attempt {
                0 => {}
                // The scratch file has lost the first entry of a pass.
                1 => self.scratch = None,
                _ => break,
            }
            self.read_from(request, index)?;
        }
        // The ledger does not cover the request.
        Err(self.wanted[request].source.corrupt(Reason::Entries))
    }

    fn take(&mut self, key: Key) -> Option<StoredEntry> {
        let Some(mut run) = self.runs.remove(&key) else { return self.memory.remove(&key) };
        let stored = run.entry(key);
        self.runs.extend(stored.as_ref().and_then(|_| run.next_key()));
        self.scratch.take_if(|_| stored.is_none());
        stored
    }

    /// Frees the space of the scratch file, or gives the file up.
    fn clear_runs(&mut self) {
        self.runs.clear();
        // DURABILITY: no sync, because no later process reads the file.
        self.scratch.take_if(|scratch| scratch.file.truncate(0).is_err());
    }

    /// Returns the end of the requests from `first` on that fit in `capacity` bytes, and one more.
    fn end_of_pass(&self, first: usize, capacity: u64) -> usize {
        let mut total = 0;
        let exceeds = |size: &u64| {
            total += size;
            total > capacity
        };
        let found = self.sizes.iter().skip(first).position(exceeds);
        found.map_or(self.wanted.len(), |at| first + at + 1)
    }

    /// Makes a pass for the entry `index` of the request `first`, and for those that follow it.
    fn read_from(&mut self, first: usize, index: Index) -> Result<()> {
        self.clear_runs();
        let mut scratch = self.scratch.clone();
        if let Some((scratch, disk)) = scratch.as_mut().zip(self.shared_disk.as_ref()) {
            scratch.end = scratch.end.min(disk.spare());
        }
        let capacity = scratch.as_ref().map_or(0, |it| it.end).max(MEMORY_MAX as u64);
        let end = self.end_of_pass(first, capacity);
        let Self { wanted, memory, runs, sizes, .. } = self;
        wanted[first].indexes = index..=*wanted[first].indexes.end();
        memory.clear();
        sizes.resize(wanted.len(), 0);
        sizes[first..end].fill(0);
        let mut used = 0;
        pass::read(&wanted[first..end], &mut |request, stored| {
            used += size(&stored);
            sizes[first + request] += size(&stored) as u64;
            memory.insert(((first + request) as u64, stored.entry.id.index), stored);
            while used > MEMORY_MAX && memory.len() > 1 {
                match scratch.as_mut().map(|scratch| scratch.write_run(memory)) {
                    Some(Ok(run)) => {
                        runs.extend(run.next_key());
                        memory.clear();
                        used = 0;
                    }
                    Some(Err(error)) => {
                        tracing::warn!(%error, "cannot write a scratch file; using more passes");
                        scratch = None;
                    }
                    None => used -= memory.pop_last().map_or(0, |(_, last)| size(&last)),
                }
            }
            Ok(())
        })
    }
}
