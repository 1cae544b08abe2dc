//! The contents of a simulated file, stored as copy-on-write pages.
//!
//! [`super::inode`] keeps two of these per file. Unwritten pages are absent and read as zeros, so a
//! large preallocated file is nearly free. Cloning copies one pointer, which matters because tests
//! create hundreds of thousands of crash states.
//!
//! Pages may hold data past the length, because data can reach the disk before the length does. It
//! is not readable until the length covers it.

use std::sync::Arc;

use crate::fs::{PAGE, SECTOR};

/// Sectors in a page.
pub(super) const SECTORS: u64 = PAGE / SECTOR;
/// [`PAGE`] as a `usize`.
const PAGE_LEN: usize = 4096;
static ZEROS: [u8; PAGE_LEN] = [0; PAGE_LEN];

/// The content of one sector.
pub(super) type Sector = [u8; 512];

/// One version of a page, shared by all files and crash states that have it.
#[derive(Clone, Debug)]
pub(super) struct SharedPage(Option<Arc<[u8; PAGE_LEN]>>);

impl SharedPage {
    /// Returns a sector of this page, given its number in the file.
    pub(super) fn sector(&self, sector: u64) -> Sector {
        *sector_of(self.0.as_deref(), sector)
    }
}

fn sector_of(page: Option<&[u8; PAGE_LEN]>, sector: u64) -> &Sector {
    &page.unwrap_or(&ZEROS).as_chunks().0[index(sector % SECTORS)]
}

/// The contents of a file. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    /// Length in bytes.
    pub(super) len: u64,
    pages: Arc<Vec<Option<Arc<[u8; PAGE_LEN]>>>>,
}

/// Converts an offset or page number to `usize`. Simulated files are at most 4 GiB long.
pub(super) fn index(n: u64) -> usize {
    usize::try_from(n).expect("files are bounded to 4 GiB, which usize covers")
}

impl Content {
    /// Creates a file that contains `bytes`.
    pub(super) fn of(bytes: &[u8]) -> Self {
        let mut content = Self::default();
        content.write(bytes, 0);
        content
    }

    /// Reads up to the end of the file and returns the number of bytes read.
    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let want = self.len.saturating_sub(offset).min(buf.len() as u64);
        let mut rest = &mut buf[..index(want)];
        let mut page = offset / PAGE;
        let mut at = index(offset % PAGE);
        while !rest.is_empty() {
            let n = rest.len().min(PAGE_LEN - at);
            let (now, later) = rest.split_at_mut(n);
            match self.page(page) {
                Some(bytes) => now.copy_from_slice(&bytes[at..at + n]),
                None => now.fill(0),
            }
            rest = later;
            page += 1;
            at = 0;
        }
        index(want)
    }

    /// Writes, growing the length as needed.
    pub(super) fn write(&mut self, mut rest: &[u8], offset: u64) {
        if rest.is_empty() {
            return;
        }
        self.len = self.len.max(offset + rest.len() as u64);
        let mut page = offset / PAGE;
        let mut at = index(offset % PAGE);
        while !rest.is_empty() {
            let n = rest.len().min(PAGE_LEN - at);
            let (now, later) = rest.split_at(n);
            self.page_mut(page)[at..at + n].copy_from_slice(now);
            rest = later;
            page += 1;
            at = 0;
        }
    }

    /// Returns a sector, ignoring the file length.
    pub(super) fn sector(&self, sector: u64) -> Sector {
        *sector_of(self.page(sector / SECTORS), sector)
    }

    /// Returns the [`SECTORS`] sectors of a page, ignoring the file length.
    pub(super) fn sectors(&self, page: u64) -> &[Sector] {
        self.page(page).unwrap_or(&ZEROS).as_chunks().0
    }

    /// Returns the current version of a page without copying it.
    pub(super) fn shared_page(&self, page: u64) -> SharedPage {
        SharedPage(self.pages.get(index(page)).cloned().flatten())
    }

    /// Sets a sector without touching the length.
    pub(super) fn set_sector(&mut self, sector: u64, bytes: &Sector) {
        let at = index(sector % SECTORS * SECTOR);
        self.page_mut(sector / SECTORS)[at..at + 512].copy_from_slice(bytes);
    }

    /// Shares a page of `from`.
    pub(super) fn set_page(&mut self, page: u64, from: &Self) {
        *self.slot_mut(page) = from.shared_page(page).0;
    }

    /// Sets the length and zeroes everything after it.
    pub(super) fn set_len(&mut self, len: u64) {
        self.len = len;
        let full = len / PAGE;
        let tail = index(len % PAGE);
        let kept = full + u64::from(tail > 0);
        if self.pages.len() as u64 > kept {
            Arc::make_mut(&mut self.pages).truncate(index(kept));
        }
        if tail > 0 && self.page(full).is_some_and(|page| page[tail..] != ZEROS[tail..]) {
            self.page_mut(full)[tail..].fill(0);
        }
    }

    /// Returns the length of the written prefix, or `None` if a written page follows a hole.
    pub(super) fn written(&self) -> Option<u64> {
        let there = self.pages.iter().take_while(|page| page.is_some()).count();
        let holes = self.pages.iter().skip(there).all(Option::is_none);
        holes.then(|| (there as u64 * PAGE).min(self.len))
    }

    /// Hashes the length and contents. An absent page hashes like a page of zeros. Tests call this
    /// for every crash state, so it skips sectors of zeros and reads eight bytes at a time.
    pub(super) fn digest(&self) -> u64 {
        let mix =
            |sum: u64, word: u64| (sum ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
        let mut digest = mix(0, self.len);
        for (number, page) in self.pages.iter().enumerate() {
            let Some(page) = page.as_deref() else { continue };
            for (at, sector) in page.as_chunks::<512>().0.iter().enumerate() {
                if sector[..] == ZEROS[..sector.len()] {
                    continue;
                }
                digest = mix(digest, number as u64 * SECTORS + at as u64);
                for word in sector.as_chunks().0 {
                    digest = mix(digest, u64::from_le_bytes(*word));
                }
            }
        }
        digest
    }

    /// All bytes.
    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; index(self.len)];
        self.read(&mut bytes, 0);
        bytes
    }

    fn page(&self, page: u64) -> Option<&[u8; PAGE_LEN]> {
        self.pages.get(index(page))?.as_deref()
    }

    fn page_mut(&mut self, page: u64) -> &mut [u8; PAGE_LEN] {
        Arc::make_mut(self.slot_mut(page).get_or_insert_with(|| Arc::new([0; PAGE_LEN])))
    }

    /// Returns the element of the page table for `page`, extending the table if necessary.
    fn slot_mut(&mut self, page: u64) -> &mut Option<Arc<[u8; PAGE_LEN]>> {
        let pages = Arc::make_mut(&mut self.pages);
        let page = index(page);
        if pages.len() <= page {
            pages.resize(page + 1, None);
        }
        &mut pages[page]
    }
}
