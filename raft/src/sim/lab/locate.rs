//! Locates targets for injected corruption: a log's last batch, an entry's payload and their files.
//!
//! `control` uses this on simulated disks, and raft-lab on real files. The functions only read, and
//! require that no process is writing to the log.

use std::{ops::ControlFlow, path::PathBuf};

use hardlog::{
    Index, Result,
    fs::Fs,
    inspect::{self, VerifyOptions},
    internal::{self, BatchKind, DumpOptions, DumpRow as Row},
};

/// Returns the segment number, offset and length in bytes of the last regular batch. Returns `None`
/// if the newest segment has no such batch.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn last_batch(fs: &dyn Fs) -> Result<Option<(u64, u64, u64)>> {
    let (mut last, mut newest) = (None, 0);
    let mut each = |row: Row<'_>| {
        if let Row::Batch(batch) = row {
            newest = newest.max(batch.segment);
            if batch.kind == BatchKind::Batch {
                last = Some((batch.segment, batch.offset, batch.len));
            }
        }
        ControlFlow::Continue(())
    };
    internal::dump(fs, &DumpOptions::default(), &mut each)?;
    Ok(last.filter(|(segment, ..)| *segment == newest))
}

/// Returns an entry's segment number, the offset of its batch, and its payload. Returns `None` if
/// the entry does not exist or its payload is empty.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn payload(fs: &dyn Fs, index: Index) -> Result<Option<(u64, u64, Vec<u8>)>> {
    let mut found = None;
    let mut each = |row: Row<'_>| {
        if let Row::Entry(entry) = row
            && entry.id.index == index
            && !entry.payload.is_empty()
        {
            found = Some((entry.segment, entry.offset, entry.payload.to_vec()));
        }
        ControlFlow::Continue(())
    };
    internal::dump(fs, &DumpOptions::default(), &mut each)?;
    Ok(found)
}

/// Returns the path of a segment, if it exists.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn file_of(fs: &dyn Fs, segment: u64) -> Result<Option<PathBuf>> {
    let report = inspect::verify(fs, VerifyOptions::new().quick(true), &mut |_| {})?;
    Ok(report.segments.into_iter().find(|found| found.id == segment).map(|found| found.file))
}
