//! The contenders of the `disturbed` workload, and how each one trims and writes a snapshot.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog::{Entry, Log, Options, Syncer, internal::lock_unpoisoned as lock};
use hardlog_benches::{
    data::{Rng, segments},
    raw::RawFile,
};
use raft_engine::{Engine, LogBatch};

use crate::store::{
    Result,
    raft_engine::{Entries, REGION, entry, open_engine},
};

/// The size of the raw disk's files in MiB. It equals hardlog's default segment size.
const FILE_MIB: u64 = 64;
/// The pause after each unlink of the raw disk. It matches hardlog's 128 MiB per second.
const UNLINK_PAUSE: Duration = Duration::from_millis(500);
/// The size of each write to a plain file.
const WRITE_STEP: usize = 256 << 10;
/// How long hardlog may take to delete one segment before the benchmark fails.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

/// A log that one thread commits to while another thread disturbs it.
pub(super) trait Subject: Sync {
    /// Appends `payloads` and waits until they are durable.
    fn commit(&self, payloads: &[Bytes]) -> Result<()>;

    /// Trims all entries, and returns once their files are deleted or recycled.
    fn trim(&self) -> Result<()>;

    /// Writes a snapshot of `mib` MiB, and returns once it is durable.
    fn snapshot(&self, mib: u64) -> Result<()>;
}

/// Creates a subject in a directory and fills it with the given number of MiB.
pub(super) type Create = fn(&Path, u64) -> Result<Box<dyn Subject>>;

/// The raw baseline comes first.
pub(super) const SUBJECTS: [(&str, Create); 3] =
    [("raw", Raw::create), ("hardlog", Hardlog::create), ("raft-engine", RaftEngine::create)];

/// Fills a log with `mib` commits of 1 MiB.
fn filled(subject: impl Subject + 'static, mib: u64) -> Result<Box<dyn Subject>> {
    let payloads = Rng::new(1).payloads(16, 64 << 10);
    for _ in 0..mib {
        subject.commit(&payloads)?;
    }
    Ok(Box::new(subject))
}

/// Writes a file of `mib` MiB and syncs it: after each step if `is_paced`, and otherwise once.
fn write_file(path: &Path, mib: u64, is_paced: bool) -> Result<()> {
    let (mut file, chunk) = (File::create_new(path)?, Rng::new(2).bytes(WRITE_STEP));
    for _ in 0..(mib << 20) / WRITE_STEP as u64 {
        file.write_all(&chunk)?;
        if is_paced {
            file.sync_data()?;
        }
    }
    Ok(file.sync_data()?)
}

struct Hardlog {
    dir: PathBuf,
    log: Mutex<Log>,
    syncer: Syncer,
}

impl Hardlog {
    fn create(dir: &Path, mib: u64) -> Result<Box<dyn Subject>> {
        let log = Log::create(dir, Options::new())?;
        filled(Self { dir: dir.into(), syncer: log.syncer(), log: Mutex::new(log) }, mib)
    }
}

impl Subject for Hardlog {
    fn commit(&self, payloads: &[Bytes]) -> Result<()> {
        let mut log = lock(&self.log);
        let indexed = (log.next_log_index()..).zip(payloads);
        let entries: Vec<_> = indexed.map(|(i, bytes)| Entry::new(i, 1, bytes.clone())).collect();
        let ticket = log.append(&entries)?;
        drop(log);
        self.syncer.wait(ticket)?;
        Ok(())
    }

    fn trim(&self) -> Result<()> {
        // The trim makes all of these segments obsolete, except the newest.
        let mut obsolete = segments(&self.dir)?;
        obsolete.pop();
        let mut log = lock(&self.log);
        let next = log.next_log_index();
        log.trim_prefix(next)?;
        drop(log);
        for path in obsolete {
            let started = Instant::now();
            while path.try_exists()? {
                if started.elapsed() > DELETE_TIMEOUT {
                    return Err(format!("{} was not deleted after a trim", path.display()).into());
                }
                thread::sleep(Duration::from_millis(20));
            }
        }
        // A name disappears before the unlink has freed the file's blocks.
        thread::sleep(Duration::from_millis(50));
        Ok(())
    }

    fn snapshot(&self, mib: u64) -> Result<()> {
        let log = lock(&self.log);
        let (store, id) = (log.snapshots(), log.last_id().ok_or("the log has no entry")?);
        drop(log);
        let (mut writer, chunk) = (store.begin(id, b"")?, Rng::new(2).bytes(1 << 20));
        for _ in 0..mib {
            writer.write_all(&chunk)?;
        }
        let mark = writer.commit()?;
        lock(&self.log).mark_snapshot(mark)?;
        Ok(())
    }
}

struct RaftEngine {
    dir: PathBuf,
    engine: Engine,
    batch: Mutex<LogBatch>,
}

impl RaftEngine {
    fn create(dir: &Path, mib: u64) -> Result<Box<dyn Subject>> {
        let (engine, batch) = (open_engine(&dir.join("log"))?, Mutex::default());
        filled(Self { dir: dir.into(), engine, batch }, mib)
    }
}

impl Subject for RaftEngine {
    fn commit(&self, payloads: &[Bytes]) -> Result<()> {
        let next = self.engine.last_index(REGION).map_or(1, |last| last + 1);
        let entries: Vec<_> = (next..).zip(payloads).map(|(i, bytes)| entry(i, bytes)).collect();
        let mut batch = lock(&self.batch);
        batch.add_entries::<Entries>(REGION, &entries)?;
        self.engine.write(&mut batch, true)?;
        Ok(())
    }

    fn trim(&self) -> Result<()> {
        // The last entry remains, because `commit` derives the next index from it.
        self.engine.compact_to(REGION, self.engine.last_index(REGION).unwrap_or(0));
        self.engine.purge_expired_files()?;
        Ok(())
    }

    /// raft-engine does not store snapshots, so the application writes a plain file.
    fn snapshot(&self, mib: u64) -> Result<()> {
        write_file(&self.dir.join("snapshot"), mib, false)
    }
}

/// The raw baseline. It simulates the trim and the snapshot with plain files. Like hardlog, it
/// deletes at a limited rate and writes the snapshot back in steps.
struct Raw {
    dir: PathBuf,
    file: Mutex<RawFile>,
    old: Vec<PathBuf>,
}

impl Raw {
    fn create(dir: &Path, mib: u64) -> Result<Box<dyn Subject>> {
        let old: Vec<_> = (0..mib.div_ceil(FILE_MIB)).map(|n| dir.join(n.to_string())).collect();
        for path in &old {
            write_file(path, FILE_MIB.min(mib), false)?;
        }
        let file = Mutex::new(RawFile::prepared(dir));
        Ok(Box::new(Self { dir: dir.into(), file, old }))
    }
}

impl Subject for Raw {
    fn commit(&self, payloads: &[Bytes]) -> Result<()> {
        let mut file = lock(&self.file);
        match payloads {
            [only] => file.append(only)?,
            _ => file.append(&payloads.concat())?,
        }
        file.sync()?;
        Ok(())
    }

    fn trim(&self) -> Result<()> {
        for path in &self.old {
            fs::remove_file(path)?;
            thread::sleep(UNLINK_PAUSE);
        }
        Ok(())
    }

    fn snapshot(&self, mib: u64) -> Result<()> {
        write_file(&self.dir.join("snapshot"), mib, true)
    }
}
