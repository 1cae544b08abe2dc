//! Narrows a failed read to the sectors that the device cannot read.
//!
//! The page cache fails a read for a whole folio, which can be 2 MiB long, if one sector in it is
//! bad. All reads of the engine go through [`read_full`], which then asks the device for just the
//! requested sectors. [`read_around`] finds the bad ones among them, and `reread` decides when they
//! count as lost.
//!
//! If the backend cannot [read single sectors](File::read_sectors), every page whose read fails is
//! unreadable.

use std::{io, ops::Range};

use super::{File, PAGE, SECTOR, disk::is_unreadable, read_until_eof};

/// A range of a file that cannot be read.
#[derive(Debug)]
pub(crate) struct FailedRead {
    pub(crate) range: Range<u64>,
    pub(crate) source: io::Error,
}

/// Fills `buf` from `offset`, stopping early only at the end of the file. Returns the length read.
///
/// # Errors
/// Any read error. A bad sector outside the range causes one only if the backend cannot avoid it.
pub(crate) fn read_full(file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    match read_until_eof(buf, offset, |rest, at| file.read_at(rest, at)) {
        Err(error) if is_unreadable(&error) => {
            read_from_device(file, buf, offset).unwrap_or(Err(error))
        }
        read => read,
    }
}

/// Returns `None` if the backend cannot read single sectors.
#[cold]
fn read_from_device(file: &dyn File, buf: &mut [u8], offset: u64) -> Option<io::Result<usize>> {
    match read_until_eof(buf, offset, |rest, at| file.read_sectors(rest, at)) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => None,
        read => Some(read),
    }
}

/// Reads the readable sectors of a range within the file, and returns the others in order. The
/// contents of `buf` are unspecified there.
///
/// # Errors
/// Any error that does not indicate a bad sector, because the data may then be intact.
pub(crate) fn read_around(
    file: &dyn File,
    buf: &mut [u8],
    offset: u64,
) -> io::Result<Vec<FailedRead>> {
    let all = offset..offset + buf.len() as u64;
    // A failed read can take seconds, so this avoids the page cache, where each page of the folio
    // would fail. For the same reason it does not bisect.
    let mut try_read = |range: Range<u64>| {
        let part = part_of(buf, offset, &range);
        let read = read_from_device(file, part, range.start)
            .unwrap_or_else(|| read_full(file, part, range.start));
        failure_of(read, range)
    };
    let mut failed = Vec::new();
    for page in split_aligned(&all, PAGE) {
        let Some(whole) = try_read(page)? else { continue };
        let sectors: Vec<_> = split_aligned(&whole.range, SECTOR).collect();
        let [first, middle @ .., last] = &sectors[..] else {
            failed.push(whole);
            continue;
        };
        match (try_read(first.clone())?, try_read(last.clone())?) {
            // The device's physical sectors, or the backend's reads, are as long as a page.
            (Some(_), Some(_)) => failed.push(whole),
            (first, last) => {
                failed.extend(first);
                for sector in middle {
                    failed.extend(try_read(sector.clone())?);
                }
                failed.extend(last);
            }
        }
    }
    Ok(failed)
}

/// Returns the failure of a `read` of `range`, if the cause is a bad sector.
pub(super) fn failure_of(
    read: io::Result<usize>,
    range: Range<u64>,
) -> io::Result<Option<FailedRead>> {
    match read {
        Ok(_) => Ok(None),
        Err(source) if is_unreadable(&source) => Ok(Some(FailedRead { range, source })),
        Err(error) => Err(error),
    }
}

/// Returns the part of `buf`, which starts at the file offset `offset`, that holds `range`.
pub(crate) fn part_of<'a>(buf: &'a mut [u8], offset: u64, range: &Range<u64>) -> &'a mut [u8] {
    let position = |at: u64| usize::try_from(at - offset).expect("the range is within the buffer");
    &mut buf[position(range.start)..position(range.end)]
}

/// Splits `range` at the multiples of `size`.
fn split_aligned(range: &Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> + use<> {
    let Range { start, end } = *range;
    let numbers = start / size..end.div_ceil(size);
    let parts = numbers.map(move |number| start.max(number * size)..end.min((number + 1) * size));
    parts.filter(|part| !part.is_empty())
}

/// Returns the parts of `range` outside `holes`, which must be in order.
pub(crate) fn ranges_between(range: Range<u64>, holes: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut parts = Vec::new();
    let mut start = range.start;
    for hole in holes {
        parts.push(start..hole.start.min(range.end));
        start = start.max(hole.end);
    }
    parts.push(start..range.end);
    parts.retain(|part| !part.is_empty());
    parts
}
