//! Lists the logs below a directory that is not a log, with a quick check of each.

use std::{
    io,
    path::{Path, PathBuf},
};

use hardlog::{
    Error, MasterKey,
    fs::DiskFs,
    inspect::{self, VerifyOptions, VerifyReport},
};

use crate::{
    base::{
        exit::{CommandResult, Failure, UNREADABLE},
        number,
        out::Out,
    },
    input::{log_path, options::GroupSelector},
    report::{advice, group_text, next},
};

/// Maximum number of logs to list.
const LISTED_MAX: usize = 20;

/// Summarises the log in `dir`. If that is not a log, lists the logs below it instead.
pub(super) fn status_or_list(
    dir: &Path,
    selector: GroupSelector,
    keys: &[MasterKey],
    out: &mut Out,
) -> CommandResult {
    let result = super::summarize(dir, selector, keys, out);
    let Err(Failure::Log(Error::NotALog { .. })) = &result else { return result };
    let logs = if out.human() { log_path::below(dir) } else { Vec::new() };
    if logs.is_empty() {
        return result;
    }
    list(dir, &logs, out)?;
    // Still fail, so that a script that was given the wrong directory notices.
    Ok(UNREADABLE)
}

fn list(dir: &Path, logs: &[PathBuf], out: &mut Out) -> io::Result<()> {
    let count = number::count(logs.len() as u64, "log");
    out.line(&format!(
        "{} is not a log, but contains {count}; a quick check shows",
        dir.display()
    ))?;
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
    let verdict = advice::verdict(report);
    if !report.groups.is_empty() {
        return format!("{}  {verdict}", group_text::counted(report));
    }
    let window = match report.summary.window {
        Some((first, end)) if first < end => number::span(first, end - 1),
        Some(_) => "empty".to_owned(),
        None => "unknown".to_owned(),
    };
    format!("{window}  {verdict}")
}
