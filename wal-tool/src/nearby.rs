//! Finds logs near a path that is not a log, in case the user gave the parent of a log directory or
//! a file inside one.
//!
//! The search only lists directories. Files are opened only for the quick check of each log that
//! `status` lists.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hardlog::{
    Error, MasterKey,
    backup::location::has_segment,
    fs::disk::DiskFs,
    inspect::{self, VerifyOptions, VerifyReport},
};

use crate::{
    args::GroupSelector,
    exit::{CommandResult, Failure, UNREADABLE},
    groups, next, number,
    out::Out,
    status,
};

/// Maximum number of subdirectories to search.
const DIRS_MAX: usize = 1000;
/// A cluster's logs are usually one or two levels below its data directory.
const DEPTH_MAX: usize = 2;
/// Maximum number of logs to list.
const LISTED_MAX: usize = 20;

/// Runs `status`. If `dir` is not a log, lists the logs below it instead.
pub(crate) fn status(
    dir: &Path,
    selector: GroupSelector,
    keys: &[MasterKey],
    out: &mut Out,
) -> CommandResult {
    let result = status::run(dir, selector, keys, out);
    let Err(Failure::Log(Error::NotALog { .. })) = &result else { return result };
    let logs = if out.human() { below(dir) } else { Vec::new() };
    if logs.is_empty() {
        return result;
    }
    list(dir, &logs, out)?;
    // Still fail, so that a script that was given the wrong directory notices.
    Ok(UNREADABLE)
}

fn list(dir: &Path, logs: &[PathBuf], out: &mut Out) -> io::Result<()> {
    let count = number::count(logs.len() as u64, "log");
    out.line(&format!("{} is not a log, but contains {count}", dir.display()))?;
    let listed = &logs[..logs.len().min(LISTED_MAX)];
    let width =
        listed.iter().map(|log| number::columns(&next::shell_quote(log))).max().unwrap_or(0);
    for log in listed {
        let options = VerifyOptions::new().quick(true);
        let message = match inspect::verify(&DiskFs::new(log), options, &mut |_| {}) {
            Ok(report) => summary(&report),
            Err(e) => e.to_string(),
        };
        out.line(&format!("  {:<width$}  {message}", next::shell_quote(log)))?;
    }
    if logs.len() > listed.len() {
        out.line(&format!("  … and {} more", logs.len() - listed.len()))?;
    }
    out.next(&[next::status(&logs[0])])
}

fn summary(report: &VerifyReport) -> String {
    if !report.groups.is_empty() {
        let verdict = crate::advice::verdict(report);
        return format!("{}  {verdict}", groups::counted(report));
    }
    let window = match report.summary.window {
        Some((first, end)) if first < end => number::span(first, end - 1),
        Some(_) => "empty".to_owned(),
        None => "unknown".to_owned(),
    };
    format!("{window}  {}", report.outcome().name())
}

/// Returns a hint about nearby logs, to append to the error for a path that is not a log.
pub(crate) fn hint(path: &Path) -> Option<String> {
    let inside = path.ancestors().skip(1).take(2).map(current).find(|dir| has_segment(dir));
    if let Some(log) = inside {
        return Some(format!("it is inside the log {}", next::shell_quote(&log)));
    }
    let logs = below(path);
    let named: Vec<String> = logs.iter().take(3).map(|log| next::shell_quote(log)).collect();
    let more = if logs.len() > named.len() { ", …" } else { "" };
    (!named.is_empty()).then(|| format!("but there is one in {}{more}", named.join(", ")))
}

/// Replaces the empty path, which is the parent of a bare file name, with `.`.
fn current(dir: &Path) -> PathBuf {
    if dir == Path::new("") { PathBuf::from(".") } else { dir.to_path_buf() }
}

/// Returns the logs in the subdirectories of `dir`, sorted by name.
fn below(dir: &Path) -> Vec<PathBuf> {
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
                if has_segment(&path) { logs.push(path) } else { deeper.push(path) }
            }
        }
        level = deeper;
    }
    logs.sort();
    logs
}
