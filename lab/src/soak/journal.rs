//! The journal records one line per completed run, so that a soak can be resumed.
//!
//! ```text
//!   {"soak":"raft-lab.soak/1","target":{"kind":"suites","command":[],"tests":["suites::…"]}}
//!   {"test":0,"seed":17,"seconds":0.031}
//!   {"test":1,"seed":17,"seconds":0.042,"failed":"no agreement within 10 s"}
//! ```
//! A file lock, released when the process exits, prevents concurrent soaks in one directory. Each
//! line is appended with a single write when its run completes. Runs that were in progress when the
//! soak was killed are absent and are repeated on resume. An incomplete last line is discarded.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use super::{tally::Run, target::Target};
use crate::Failure;

const NAME: &str = "journal.ndjson";
const FORMAT: &str = "raft-lab.soak/1";
/// The maximum journal size in bytes, which is enough for ten million runs.
const LEN_MAX: u64 = 1 << 30;

/// An open, locked journal.
pub(super) struct Journal {
    file: File,
}

impl Journal {
    /// Creates a journal in `dir`, or opens the existing one if `resume` is set. Also returns the
    /// runs that the journal has already recorded.
    ///
    /// # Errors
    /// Fails if a journal exists and `resume` is not set, or if the journal to resume is missing,
    /// locked, malformed or belongs to a different target.
    pub(super) fn open(
        dir: &Path,
        target: &Target,
        resume: bool,
    ) -> Result<(Self, Vec<Run>), Failure> {
        let path = dir.join(NAME);
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let file = match resume {
            true => options.open(&path),
            false => options.create_new(true).open(&path),
        };
        let mut file = file.map_err(|error| refused(&path, &error))?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                Failure::Invalid(format!("{}: another soak is running there", dir.display()))
            }
            TryLockError::Error(error) => refused(&path, &error),
        })?;
        if !resume {
            writeln!(file, "{}", json!({ "soak": FORMAT, "target": target.describe() }))?;
            return Ok((Self { file }, Vec::new()));
        }
        let mut text = String::new();
        let invalid = |what: &str| Failure::Invalid(format!("{}: {what}", path.display()));
        if file.metadata()?.len() > LEN_MAX {
            return Err(invalid("the file is too large to be a soak journal"));
        }
        file.read_to_string(&mut text)?;
        // Truncate an incomplete last line.
        let complete_len = text.rfind('\n').map_or(0, |at| at + 1);
        file.set_len(complete_len as u64)?;
        io::Seek::seek(&mut file, io::SeekFrom::Start(complete_len as u64))?;
        let mut lines = text.get(..complete_len).unwrap_or_default().lines();
        let header: Option<Value> = lines.next().and_then(|line| serde_json::from_str(line).ok());
        let header = header.filter(|header| header["soak"] == FORMAT);
        let header =
            header.ok_or_else(|| invalid("not a soak journal, or an unsupported version"))?;
        if header["target"] != target.describe() {
            return Err(invalid(
                "recorded for other tests; use the same arguments or another --out",
            ));
        }
        let runs = lines.map(|line| run_of(line).ok_or_else(|| invalid("malformed journal line")));
        let runs = runs.collect::<Result<_, _>>()?;
        Ok((Self { file }, runs))
    }

    /// Records a completed run.
    pub(super) fn add(&mut self, run: &Run) -> io::Result<()> {
        let mut line = json!({ "test": run.test, "seed": run.seed, "seconds": run.seconds });
        if let Some(why) = &run.failed {
            line["failed"] = json!(why);
        }
        // DURABILITY: no sync. If a power failure loses this line, a resume repeats the run.
        self.file.write_all(format!("{line}\n").as_bytes())
    }
}

fn refused(path: &Path, error: &io::Error) -> Failure {
    let dir = path.parent().map_or(PathBuf::new(), Path::to_path_buf);
    let dir = dir.display();
    Failure::Invalid(match error.kind() {
        io::ErrorKind::AlreadyExists => {
            format!("{dir} already contains a soak; pass --resume or choose another --out")
        }
        io::ErrorKind::NotFound => format!("{dir} contains no soak to resume"),
        _ => format!("{}: {error}", path.display()),
    })
}

fn run_of(line: &str) -> Option<Run> {
    let line: Value = serde_json::from_str(line).ok()?;
    Some(Run {
        test: usize::try_from(line["test"].as_u64()?).ok()?,
        seed: line["seed"].as_u64()?,
        seconds: line["seconds"].as_f64()?,
        failed: line["failed"].as_str().map(str::to_owned),
    })
}
