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
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, UNIX_EPOCH},
};

use fuser::{
    FileAttr, FileType, Filesystem, MountOption, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen,
    ReplyWrite, Request, consts::FOPEN_DIRECT_IO,
};
use hardlog::fs::sim::{EIO, Rng};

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
    let _session = fuser::spawn_mount2(image.clone(), path, &[MountOption::AllowOther])?;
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

/// The drive as a file system whose root is a regular file.
#[derive(Clone)]
struct Image {
    drive: Arc<Mutex<Drive>>,
    /// Held during a flush, and while the drive is stalled.
    flushing: Arc<Mutex<()>>,
}

impl Image {
    fn drive(&self) -> MutexGuard<'_, Drive> {
        self.drive.lock().expect("no thread panics")
    }
}

impl Filesystem for Image {
    fn getattr(&mut self, _: &Request<'_>, ino: u64, _: Option<u64>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: LEN as u64,
            blocks: (LEN / SECTOR) as u64,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn open(&mut self, _: &Request<'_>, _: u64, _: i32, reply: ReplyOpen) {
        reply.opened(0, FOPEN_DIRECT_IO);
    }

    fn read(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        len: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyData,
    ) {
        let start = position(offset);
        let range = start..LEN.min(start + len as usize);
        let drive = self.drive();
        match drive.unreadable.range(range.clone()).next() {
            Some(_) => reply.error(EIO),
            None => reply.data(&drive.contents[range]),
        }
    }

    fn write(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        data: &[u8],
        _: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyWrite,
    ) {
        self.drive().write(position(offset), data);
        reply.written(data.len().try_into().expect("a request has a 32-bit length"));
    }

    fn fsync(&mut self, _: &Request<'_>, _: u64, _: u64, _: bool, reply: ReplyEmpty) {
        let _flushing = self.flushing.lock();
        self.drive().flush();
        reply.ok();
    }
}

fn position(offset: i64) -> usize {
    usize::try_from(offset).unwrap_or(LEN).min(LEN)
}
