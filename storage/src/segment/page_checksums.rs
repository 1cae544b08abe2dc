//! Checksums of a recycled file's stale data. Each covers one page and all later pages.
//!
//! ```text
//!   page:      … 7    8    9    10 (zeros)  11 (zeros)
//!   checksum:    a ◀─ b ◀─ c ◀─ 1 ◀──────── 1
//! ```
//!
//! Each checksum combines the page's CRC with the next page's checksum. Trailing zero pages are
//! ignored, so preallocating more space changes no checksum. See "End mark" in `docs/format.md`.
//!
//! The background worker computes the checksums for the writer, and `evidence` recomputes them
//! during recovery.

use std::io;

use byteorder::{ByteOrder, LittleEndian as LE};

use crate::{
    batch::{PAGE, is_zero},
    fs::File,
    segment::scan::BufferedReader,
};

/// The checksum of a range that contains only zeros.
const ZEROS: u32 = 1;
/// The number of bytes per read.
const CHUNK: usize = 256 << 10;

/// The checksums of a file's pages, starting at offset `from`.
#[derive(Debug)]
pub(crate) struct PageChecksums {
    from: u64,
    sums: Vec<u32>,
}

impl PageChecksums {
    /// Computes the checksums of `from..end`, where `from` is page-aligned. The callback receives
    /// the offset after each read; if it returns `false`, the result is `None`.
    ///
    /// # Errors
    /// Any error from reading the file.
    pub(crate) fn read(
        file: &dyn File,
        from: u64,
        end: u64,
        mut keep_going: impl FnMut(u64) -> bool,
    ) -> io::Result<Option<Self>> {
        let mut reader = BufferedReader::new(file, end);
        let mut sums = Vec::new();
        let mut offset = from;
        let mut content = 0;
        while offset < end {
            let bytes = reader.get(offset, CHUNK)?;
            if bytes.is_empty() {
                break;
            }
            for page in bytes.chunks(page_len()) {
                sums.push(crc32fast::hash(page));
                content = if is_zero(page) { content } else { sums.len() };
            }
            offset += bytes.len() as u64;
            if !keep_going(offset) {
                return Ok(None);
            }
        }
        sums.truncate(content);
        let mut rest = ZEROS;
        for sum in sums.iter_mut().rev() {
            rest = with_page(*sum, rest);
            *sum = rest;
        }
        Ok(Some(Self { from, sums }))
    }

    /// Returns the checksum of the page at `offset` and all later pages.
    pub(crate) fn at(&self, offset: u64) -> u32 {
        let page = offset.checked_sub(self.from).map(|at| at / PAGE);
        let page = page.and_then(|page| usize::try_from(page).ok()).unwrap_or(usize::MAX);
        self.sums.get(page).copied().unwrap_or(ZEROS)
    }
}

/// Combines a page's CRC with the checksum of the later pages. Never returns the reserved values
/// 0 (unknown) and 1 (only zeros).
fn with_page(crc: u32, rest: u32) -> u32 {
    let mut both = [0; 8];
    LE::write_u32(&mut both[..4], crc);
    LE::write_u32(&mut both[4..], rest);
    crc32fast::hash(&both).max(ZEROS + 1)
}

fn page_len() -> usize {
    usize::try_from(PAGE).expect("the page size fits in usize")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::scan::test_segment::CountingFile;

    fn sums(bytes: &[u8], from: u64) -> PageChecksums {
        let file = CountingFile { bytes: bytes.to_vec(), ..CountingFile::default() };
        let read = PageChecksums::read(&file, from, bytes.len() as u64, |_| true);
        read.expect("readable").expect("not stopped")
    }

    #[test]
    fn changed_byte_affects_the_checksums_of_its_page_and_earlier_pages() {
        let bytes: Vec<u8> = (0..5 * 4096_u32).map(|i| (i * 7 % 251) as u8).collect();
        let original = sums(&bytes, 0);
        for page in 0..5 {
            let mut bad = bytes.clone();
            bad[page * 4096 + 99] ^= 1;
            let other = sums(&bad, 0);
            for at in 0..5 {
                let offset = at as u64 * PAGE;
                assert_eq!(
                    original.at(offset) == other.at(offset),
                    at > page,
                    "{at}, {page} changed"
                );
            }
        }
        assert_eq!(sums(&bytes, 2 * PAGE).at(3 * PAGE), original.at(3 * PAGE));
    }

    #[test]
    fn only_trailing_zero_pages_are_ignored() {
        let mut bytes = vec![1; 4096];
        let short = sums(&bytes, 0).at(0);
        bytes.resize(4 * 4096, 0);
        let long = sums(&bytes, 0);
        assert_eq!((long.at(0), long.at(PAGE), long.at(9 * PAGE)), (short, ZEROS, ZEROS));
        bytes[3 * 4096] = 1;
        assert_ne!(sums(&bytes, 0).at(PAGE), ZEROS);
    }

    #[test]
    fn cancelled_read_returns_no_checksums() {
        let file = CountingFile { bytes: vec![1; 1 << 20], ..CountingFile::default() };
        let read = PageChecksums::read(&file, 0, 1 << 20, |offset| offset < 512 << 10);
        assert!(read.expect("readable").is_none());
    }
}
