//! Finds the log that a path argument means. If the path is no log, the user may have given the
//! parent of one, or a file inside one.
//!
//! The search only lists directories, and opens no file.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::builder::{PathBufValueParser, TypedValueParser};
use hardlog::{
    fs::{DiskFs, Fs},
    internal::{
        location::{self, FILES, UNFINISHED, has_segment, is_backup, is_unfinished},
        shell_quote,
    },
};

/// Maximum number of subdirectories to search.
const DIRS_MAX: usize = 1000;
/// A cluster's logs are usually one or two levels below its data directory.
const DEPTH_MAX: usize = 2;

/// Parses the path of an input file, or of a log that may be modified.
pub(crate) fn finished_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new()
        .try_map(|path| if is_unfinished(&path) { Err(UNFINISHED) } else { Ok(path) })
}

/// Parses the path of a log that is only read. For a backup, returns its `log` directory.
pub(crate) fn log_dir() -> impl TypedValueParser<Value = PathBuf> {
    finished_path().map(|path| if is_backup(&path) { path.join(FILES) } else { path })
}

/// Parses the path of a backup. Also accepts its `log` directory.
pub(crate) fn backup_dir() -> impl TypedValueParser<Value = PathBuf> {
    finished_path().map(|path| location::backup_dir(&path))
}

/// Returns a hint about nearby logs, to append to the error for a path that is not a log.
pub(crate) fn hint(path: &Path) -> Option<String> {
    if DiskFs::new(path).staging_role().is_some() {
        return Some(UNFINISHED.to_owned());
    }
    let inside = path.ancestors().skip(1).take(2).map(current).find(|dir| has_segment(dir));
    if let Some(log) = inside {
        return Some(format!("it is inside the log {}", shell_quote(&log)));
    }
    let logs = below(path);
    let named: Vec<String> = logs.iter().take(3).map(|log| shell_quote(log)).collect();
    let more = if logs.len() > named.len() { ", …" } else { "" };
    (!named.is_empty()).then(|| format!("but there is one in {}{more}", named.join(", ")))
}

/// Replaces the empty path, which is the parent of a bare file name, with `.`.
fn current(dir: &Path) -> PathBuf {
    if dir == Path::new("") { PathBuf::from(".") } else { dir.to_path_buf() }
}

/// Returns the finished logs in the subdirectories of `dir`, sorted by name.
pub(crate) fn below(dir: &Path) -> Vec<PathBuf> {
    let (mut logs, mut level, mut visited) = (Vec::new(), vec![dir.to_path_buf()], 0);
    for _ in 0..DEPTH_MAX {
        let mut deeper = Vec::new();
        for dir in level {
            let Ok(found) = fs::read_dir(&dir) else { continue };
            // Do not follow symlinks, which could leave the tree or form a cycle.
            let dirs = found.flatten().filter(|entry| entry.file_type().is_ok_and(|t| t.is_dir()));
            for entry in dirs.take(DIRS_MAX - visited) {
                visited += 1;
                // Print `node-1` rather than `./node-1`.
                let here = dir == Path::new(".");
                let path = if here { entry.file_name().into() } else { entry.path() };
                if is_unfinished(&path) {
                    continue;
                }
                if has_segment(&path) { logs.push(path) } else { deeper.push(path) }
            }
        }
        level = deeper;
    }
    logs.sort();
    logs
}
