//! Test data for benchmarks: payloads, filled logs, and child processes that simulate a crash.

use std::{
    fs, io,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use bytes::Bytes;
use hardlog::{Entry, Groups, Log, Options, Result, internal};

/// The payload size, in bytes, of the entries that [`fill`] writes.
pub const PAYLOAD: usize = 256;

/// Generates payloads from a seed.
#[derive(Clone, Debug)]
pub struct Rng(internal::Rng);

impl Rng {
    /// The same seed gives the same data.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(internal::Rng::new(seed))
    }

    /// Returns the next number.
    pub const fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns `len` incompressible bytes.
    pub fn bytes(&mut self, len: usize) -> Bytes {
        let words = (0..len.div_ceil(8)).flat_map(|_| self.next_u64().to_le_bytes());
        words.take(len).collect::<Vec<u8>>().into()
    }

    /// Returns `len` bytes of JSON order records with random ids, amounts and words.
    pub fn json(&mut self, len: usize) -> Bytes {
        const STATES: [&str; 4] = ["created", "paid", "shipped", "delivered"];
        const WORDS: [&str; 12] = [
            "blue", "cable", "desk", "garden", "kettle", "lamp", "large", "notebook", "pencil",
            "spare", "steel", "winter",
        ];
        let mut text = String::new();
        while text.len() < len {
            let [id, customer, time, cents, state, first, second] =
                [(); 7].map(|()| self.next_u64());
            text += &format!(
                "{{\"id\":\"{id:016x}\",\"customer\":{},\"created_at\":{},\"status\":\"{}\",\
                 \"item\":\"{} {}\",\"amount_cents\":{},\"currency\":\"EUR\",\"gift\":false}}\n",
                customer % 100_000,
                1_700_000_000 + time % 1_000_000,
                STATES[(state % 4) as usize],
                WORDS[(first % 12) as usize],
                WORDS[(second % 12) as usize],
                cents % 50_000,
            );
        }
        text.truncate(len);
        text.into()
    }

    /// Returns `count` distinct payloads of `len` bytes. Repeating one payload within a batch would
    /// favour engines that compress.
    pub fn payloads(&mut self, count: usize, len: usize) -> Vec<Bytes> {
        (0..count).map(|_| self.bytes(len)).collect()
    }
}

/// The size and batching of a log to fill.
#[derive(Clone, Copy, Debug)]
pub struct Content {
    /// The total payload size in bytes.
    pub bytes: u64,
    /// The number of entries per batch. Each has [`PAYLOAD`] bytes.
    pub batch: usize,
}

impl Content {
    /// Returns the total number of entries.
    #[must_use]
    pub const fn entries(&self) -> u64 {
        self.bytes / PAYLOAD as u64
    }
}

/// Builds `count` entries with consecutive indexes, starting at `first`.
#[must_use]
pub fn entries(first: u64, count: usize, payload: &Bytes) -> Vec<Entry> {
    (first..).take(count).map(|index| Entry::new(index, 1, payload.clone())).collect()
}

/// Creates a log in `dir` and fills it with `content`, syncing after each MiB.
///
/// # Errors
/// Returns any error from the log.
pub fn fill(dir: &Path, content: Content) -> Result<Log> {
    let mut log = Log::create(dir, Options::new())?;
    let payload = Rng::new(1).bytes(PAYLOAD);
    let mut next = 1;
    while next <= content.entries() {
        log.append(&entries(next, content.batch, &payload))?;
        next += content.batch as u64;
        if next % (1 << 12) == 1 {
            log.sync()?;
        }
    }
    log.sync()?;
    Ok(log)
}

/// Adds the groups with keys `0..count`, a thousand per call.
///
/// # Errors
/// Returns any error from the log.
pub fn add_groups(groups: &Groups, count: u64) -> Result<()> {
    const STEP: u16 = 1000;
    for first in (0..count).step_by(STEP.into()) {
        groups.add_all(first..count.min(first + u64::from(STEP)))?;
    }
    Ok(())
}

/// Runs the current executable with `args` followed by `dir`. Returns the child process and the
/// first line that it prints.
///
/// # Errors
/// Fails if the child cannot be started or exits without printing a line.
pub fn child(args: &[&str], dir: &Path) -> io::Result<(Child, String)> {
    let mut child = Command::new(std::env::current_exe()?)
        .args(args)
        .arg(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut line = String::new();
    if let Some(out) = child.stdout.take() {
        BufReader::new(out).read_line(&mut line)?;
    }
    if line.is_empty() {
        let status = child.wait()?;
        return Err(io::Error::other(format!("the child process exited without output: {status}")));
    }
    Ok((child, line))
}

/// Sends SIGKILL to `child` and waits for it to exit.
///
/// # Errors
/// Returns any I/O error.
pub fn kill(mut child: Child) -> io::Result<()> {
    child.kill()?;
    child.wait().map(drop)
}

/// Called in a child process: prints `line` for the parent, then blocks until it is killed.
pub fn print_and_wait(line: &str) {
    let mut out = io::stdout();
    if writeln!(out, "{line}").and_then(|()| out.flush()).is_ok() {
        // If the parent exits without killing this process, the read returns at end of file.
        let _ = io::stdin().read_line(&mut String::new());
    }
}

/// Copies a log by hard-linking its segment and index files. Opening a log never writes to those
/// files, so the original is unchanged and can be copied again.
///
/// # Errors
/// Returns any I/O error.
pub fn link(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for found in fs::read_dir(from)? {
        let found = found?;
        let name = found.file_name();
        if name.to_string_lossy().contains(".wal") || name.to_string_lossy().contains(".idx") {
            fs::hard_link(found.path(), to.join(name))?;
        }
    }
    Ok(())
}

/// Returns the paths of a log's segment files, oldest first.
///
/// # Errors
/// Returns any I/O error.
pub fn segments(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|ext| ext == "wal") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
