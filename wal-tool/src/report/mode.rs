//! Describes the mode of a directory, and the checks that its mode or the system has prevented.

use std::io;

use hardlog::{Mode, inspect::VerifyReport};

use crate::base::out::Out;

/// Describes the mode of a directory, or returns `None` if it is plain.
pub(crate) fn describe(report: &VerifyReport) -> Option<String> {
    let key = report.key_id.map_or(String::new(), |id| format!(" with master key {id}"));
    (report.mode != Mode::Plain).then(|| format!("{}{key}", report.mode))
}

/// Reports which checks were skipped, if an encrypted log was read without its key.
pub(crate) fn print_unchecked(report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    let Some(id) = report.key_id.filter(|_| report.unauthenticated) else { return Ok(()) };
    let text = format!(
        "not checked: entries, metadata and snapshots were not decrypted; to authenticate them, \
         run verify with --key-file and master key {id}"
    );
    out.paragraph("  ", &text)
}

/// Reports that the page cache was read in place of the disk, if it was.
pub(crate) fn print_cached(report: &VerifyReport, out: &mut Out) -> io::Result<()> {
    if report.cached {
        out.line("  cached: no direct reads on this system; damage under cached pages is missed")?;
    }
    Ok(())
}
