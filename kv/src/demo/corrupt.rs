//! Simulates bit rot by flipping one bit of a durable entry.
//!
//! The node must be stopped. Its peers hold the same entry, so no data is lost.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom, Write},
    ops::ControlFlow,
    path::Path,
};

use hardlog::{
    fs::DiskFs,
    internal::{self, DumpOptions, DumpRow as Row, layout::segment_name},
};

/// Where a bit was flipped.
#[derive(Debug)]
pub(super) struct Corruption {
    /// The entry's index.
    pub(super) index: u64,
    /// The segment's file name.
    pub(super) file: String,
    /// The byte offset in the segment.
    pub(super) offset: u64,
}

/// Flips a bit of the entry that holds `text`.
pub(super) fn corrupt(dir: &Path, text: &str) -> io::Result<Corruption> {
    let mut found = None;
    let contains_text =
        |payload: &[u8]| payload.windows(text.len()).any(|some| some == text.as_bytes());
    internal::dump(&DiskFs::new(dir), &DumpOptions::default(), &mut |row| match row {
        Row::Entry(entry) if contains_text(entry.payload) => {
            found = Some((entry.id.index, entry.segment, entry.offset));
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    })
    .map_err(io::Error::other)?;
    let missing = || io::Error::other(format!("no entry holds {text:?}"));
    let (index, segment, batch) = found.ok_or_else(missing)?;
    let file = segment_name(segment);
    let mut segment_file = File::options().read(true).write(true).open(dir.join(&file))?;
    let mut bytes = Vec::new();
    segment_file.seek(SeekFrom::Start(batch))?;
    Read::by_ref(&mut segment_file).take(4 << 20).read_to_end(&mut bytes)?;
    let at = bytes.windows(text.len()).position(|some| some == text.as_bytes());
    let at = at.ok_or_else(missing)?;
    let offset = batch + at as u64;
    segment_file.seek(SeekFrom::Start(offset))?;
    // DURABILITY: no sync, because nothing depends on the injected corruption being durable.
    segment_file.write_all(&[bytes[at] ^ 1])?;
    Ok(Corruption { index, file, offset })
}
