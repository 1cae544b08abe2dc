//! Preserves the output and artifacts of a failed run.
//!
//! The test suites and the simulator write a trace, its timeline and each node's files to the
//! artifact directory. If a run writes a trace without a timeline, this module renders one.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use raft_lab_timeline::{BESIDE, beside};

/// The maximum directory depth searched for a trace.
const DEPTH: u32 = 3;

/// The scratch paths that one worker's runs write to.
pub(super) struct Scratch {
    /// The file that captures the run's standard output and standard error.
    pub(super) output: PathBuf,
    /// The directory for the run's artifacts.
    pub(super) dir: PathBuf,
}

impl Scratch {
    /// Creates an empty scratch directory for `worker`.
    pub(super) fn new(out: &Path, worker: usize) -> io::Result<Self> {
        let at = out.join("running").join(worker.to_string());
        let scratch = Self { output: at.join("output.txt"), dir: at.join("left") };
        if at.exists() {
            fs::remove_dir_all(&at)?;
        }
        fs::create_dir_all(&scratch.dir)?;
        Ok(scratch)
    }

    /// Deletes the artifacts of the previous run.
    pub(super) fn clear(&self) -> io::Result<()> {
        if fs::read_dir(&self.dir)?.next().is_some() {
            fs::remove_dir_all(&self.dir)?;
            fs::create_dir_all(&self.dir)?;
        }
        Ok(())
    }

    /// Moves a failed run's output and artifacts to `failures/NAME` and returns that path. Renders
    /// a timeline if there is a trace without one.
    pub(super) fn keep(&self, out: &Path, name: &str, replay: &str) -> io::Result<PathBuf> {
        let to = place(out, name);
        fs::create_dir_all(to.parent().unwrap_or(out))?;
        if to.exists() {
            // Left by a soak that was killed before it recorded this run in the journal.
            fs::remove_dir_all(&to)?;
        }
        fs::rename(&self.dir, &to)?;
        fs::create_dir_all(&self.dir)?;
        self.keep_output(&to)?;
        fs::write(to.join("replay.txt"), format!("{replay}\n"))?;
        if let Some(trace) = trace(&to, DEPTH)
            && !trace.with_file_name(BESIDE).exists()
        {
            // Rendering is best effort. If it fails, the trace itself is still available.
            let _none = beside(&trace);
        }
        Ok(to)
    }
}

impl Scratch {
    /// Moves the output file to `to` and updates the artifact paths that it mentions.
    fn keep_output(&self, to: &Path) -> io::Result<()> {
        let output = to.join("output.txt");
        fs::rename(&self.output, &output)?;
        let (before, now) = (self.dir.to_string_lossy(), to.to_string_lossy());
        // The output size is limited, so it can be read whole. Non-UTF-8 output is left unchanged.
        match fs::read_to_string(&output) {
            Ok(captured) if captured.contains(&*before) => {
                fs::write(&output, captured.replace(&*before, &now))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the directory for the failed run called `name`.
pub(super) fn place(out: &Path, name: &str) -> PathBuf {
    out.join("failures").join(name)
}

/// Finds the first `.ndjson` file in `dir`, searching up to `depth` levels of subdirectories.
fn trace(dir: &Path, depth: u32) -> Option<PathBuf> {
    let mut entries: Vec<PathBuf> =
        fs::read_dir(dir).ok()?.filter_map(|entry| Some(entry.ok()?.path())).collect();
    entries.sort();
    let found = entries.iter().find(|path| path.extension().is_some_and(|e| e == "ndjson"));
    found.cloned().or_else(|| {
        let below = entries.iter().filter(|path| depth > 0 && path.is_dir());
        below.filter_map(|path| trace(path, depth - 1)).next()
    })
}
