//! An in-memory drive with a volatile write cache, served as one file through FUSE.
//!
//! A loop device turns each cache flush into an fsync of that file. The drive reads one command per
//! line, and answers each with an empty line:
//!
//! | Command | Effect |
//! |---|---|
//! | `stall` | Flushes block until the next command |
//! | `cut` | Requests still succeed, but the next boot discards them |
//! | `boot SEED` | Keeps the flushed writes and a random part of those that were cached at the cut |
//! | `rot BYTE...` | Reads of the sectors with these contents fail until they are written again |

use std::{
    collections::{BTreeSet, HashMap},
    error::Error,
    io::{self, Write},
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use hardlog::fs::sim::Rng;
use hardlog_device::Device;

/// XFS needs at least 300 MiB.
const LEN: usize = 320 << 20;
pub(crate) const SECTOR: usize = 512;
/// Writes before this offset are not torn, because file systems assume that of their superblock.
const SUPERBLOCK_END: usize = 128 << 10;

struct Drive {
    /// What reads return.
    contents: Vec<u8>,
    /// What each sector that has changed since the last flush held then, by offset.
    flushed: HashMap<usize, Vec<u8>>,
    /// The writes since the last flush and before the cut, with their offsets.
    cache: Vec<(usize, Vec<u8>)>,
    is_off: bool,
    /// The offsets of the sectors that cannot be read.
    unreadable: BTreeSet<usize>,
}

impl Drive {
    fn write(&mut self, offset: usize, data: &[u8]) {
        assert!((offset | data.len()).is_multiple_of(SECTOR), "an unaligned write at {offset}");
        self.unreadable.retain(|at| !(offset..offset + data.len()).contains(at));
        let target = &mut self.contents[offset..offset + data.len()];
        if self.flushed.is_empty() && target == data {
            return;
        }
        for (at, old) in (offset..).step_by(SECTOR).zip(target.chunks(SECTOR)) {
            self.flushed.entry(at).or_insert_with(|| old.to_vec());
        }
        target.copy_from_slice(data);
        if !self.is_off {
            self.cache.push((offset, data.to_vec()));
        }
    }

    fn rot(&mut self, contents: &[u8]) {
        let sectors = (0..).step_by(SECTOR).zip(self.contents.chunks(SECTOR));
        self.unreadable.extend(sectors.filter(|(_, sector)| *sector == contents).map(|(at, _)| at));
    }

    fn flush(&mut self) {
        if !self.is_off {
            self.flushed = HashMap::new();
            self.cache.clear();
        }
    }

    fn boot(&mut self, seed: u64) {
        for (at, old) in self.flushed.drain() {
            self.contents[at..at + SECTOR].copy_from_slice(&old);
        }
        let mut rng = Rng::new(seed);
        let surviving_quarters = rng.below(5);
        let unit = [SECTOR, 4096, LEN][rng.below(3)];
        for (offset, data) in self.cache.drain(..) {
            let unit = if offset < SUPERBLOCK_END { LEN } else { unit };
            for (at, part) in (offset..).step_by(unit).zip(data.chunks(unit)) {
                if rng.below(4) < surviving_quarters {
                    self.contents[at..at + part.len()].copy_from_slice(part);
                }
            }
        }
        self.is_off = false;
    }
}

/// Mounts the drive on the file `path`, and executes commands until the input ends.
pub(crate) fn serve(path: &str) -> Result<(), Box<dyn Error>> {
    let drive = Drive {
        contents: vec![0; LEN],
        flushed: HashMap::new(),
        cache: Vec::new(),
        is_off: false,
        unreadable: BTreeSet::new(),
    };
    let image = Image { drive: Arc::new(Mutex::new(drive)), flushing: Arc::default() };
    let _session = hardlog_device::serve(image.clone(), LEN, path.as_ref())?;
    let mut _stalled = None;
    for line in io::stdin().lines() {
        let line = line?;
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["stall"] => {}
            ["cut"] => image.drive().is_off = true,
            ["boot", seed] => image.drive().boot(seed.parse()?),
            ["rot", ref bytes @ ..] => {
                let contents: Result<Vec<u8>, _> = bytes.iter().map(|byte| byte.parse()).collect();
                image.drive().rot(&contents?);
            }
            _ => return Err(format!("unknown command: {line}").into()),
        }
        _stalled = (line == "stall").then(|| image.flushing.lock());
        writeln!(io::stdout())?;
    }
    Ok(())
}

/// The drive, shared between its commands and the kernel's requests.
#[derive(Clone)]
pub(crate) struct Image {
    drive: Arc<Mutex<Drive>>,
    /// Held during a flush, and while the drive is stalled.
    flushing: Arc<Mutex<()>>,
}

impl Image {
    fn drive(&self) -> MutexGuard<'_, Drive> {
        self.drive.lock().expect("no thread panics")
    }
}

impl Device for Image {
    const OVERLAPS_REQUESTS: bool = false;

    fn read(&mut self, range: Range<usize>) -> Option<Vec<u8>> {
        let drive = self.drive();
        let is_readable = drive.unreadable.range(range.clone()).next().is_none();
        is_readable.then(|| drive.contents[range].to_vec())
    }

    fn write(&mut self, offset: usize, data: &[u8]) {
        self.drive().write(offset, data);
    }

    fn flush(&mut self) {
        let _flushing = self.flushing.lock();
        self.drive().flush();
    }
}
