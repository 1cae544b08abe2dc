//! One simulated file: its page cache contents, its durable contents, and the unsynced versions
//! that a power failure may leave.
//!
//! Names and space accounting are in [`super::state`].
//!
//! ```text
//!   write ─▶ live ──sync──▶ durable     pending: every version of each sector written since
//!              │  \                     the last successful sync. After a power failure, a
//!           readers └─▶ pending         sector has its durable version or any of these.
//! ```
//! - The length behaves like a sector: after a crash it has its durable value or any later one. It
//!   always covers the pages that were written back.
//! - A sync writes back the *dirty* pages. A failed sync leaves them clean but still pending, so
//!   the next sync skips them and succeeds, as in real kernels. A new write dirties a page again.
//! - A page whose writeback failed is *at risk*. After a crash, any of its sectors may be
//!   unreadable or contain garbage, even one that was durable before.
//! - A background writeback error is reported once, to one sync of the file.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::content::{Content, SECTORS, Sector, SharedPage, index};
use crate::fs::{PAGE, SECTOR};

/// A file, independent of its names.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    /// The contents in the page cache, which readers see.
    pub(super) live: Content,
    /// The contents known to be on disk.
    pub(super) durable: Content,
    /// For each sector, the non-durable versions that a crash may leave, oldest first.
    pub(super) pending: BTreeMap<u64, Vec<Sector>>,
    /// For each sector, its page before the last sync that overwrote the sector.
    pub(super) replaced: BTreeMap<u64, SharedPage>,
    /// Lengths other than the durable one that a power cut may leave.
    pub(super) pending_lens: Vec<u64>,
    /// Pages that the next sync writes back.
    dirty: BTreeSet<u64>,
    /// Whether the next sync writes back the length.
    len_dirty: bool,
    /// Sectors that a failed writeback may have corrupted.
    pub(super) at_risk: BTreeSet<u64>,
    /// Sectors that cannot be read.
    pub(super) unreadable: BTreeSet<u64>,
    /// Sectors that were corrupted on the device while the page cache kept its copy.
    corrupt_below_cache: BTreeSet<u64>,
    /// Whether a writeback error has yet to be reported.
    pub(super) has_unreported_error: bool,
    /// Pages reserved from the start of the file.
    reserved: u64,
    /// Allocated pages after the reserved ones.
    scattered: BTreeSet<u64>,
}

impl Inode {
    /// Creates a file whose contents are entirely durable.
    pub(super) fn with_durable(content: Content) -> Self {
        let pages = content.len.div_ceil(PAGE);
        Self { live: content.clone(), durable: content, reserved: pages, ..Self::default() }
    }

    /// Makes the visible contents durable and clears earlier writeback failures.
    pub(super) fn settle(&mut self) {
        self.durable = self.live.clone();
        self.pending.clear();
        self.pending_lens.clear();
        self.dirty.clear();
        self.len_dirty = false;
        self.at_risk.clear();
        self.has_unreported_error = false;
    }

    /// Durably replaces the contents. Open handles stay valid.
    pub(super) fn replace(&mut self, content: Content) {
        self.reserved = content.len.div_ceil(PAGE);
        self.scattered.clear();
        self.live = content;
        self.settle();
    }

    /// Writes to the page cache.
    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len() as u64;
        self.live.write(bytes, offset);
        for page in offset / PAGE..end.div_ceil(PAGE) {
            if page >= self.reserved {
                self.scattered.insert(page);
            }
            self.dirty.insert(page);
            self.record_sectors(page, offset / SECTOR..end.div_ceil(SECTOR));
        }
        // A full overwrite remaps the sector.
        let overwritten = offset.div_ceil(SECTOR)..end / SECTOR;
        self.unreadable.retain(|sector| !overwritten.contains(sector));
        self.record_len();
    }

    /// Reserves space and grows the length.
    pub(super) fn allocate(&mut self, len: u64) {
        let pages = len.div_ceil(PAGE);
        self.reserved = self.reserved.max(pages);
        self.scattered = self.scattered.split_off(&self.reserved);
        if self.live.len < len {
            self.live.len = len;
            self.record_len();
        }
    }

    /// Shortens the file. This is durable at once, because its space can be used again at once.
    pub(super) fn truncate(&mut self, len: u64) {
        for content in [&mut self.live, &mut self.durable] {
            content.set_len(len.min(content.len));
        }
        let pages = len.div_ceil(PAGE);
        let sectors = len.div_ceil(SECTOR);
        self.reserved = self.reserved.min(pages);
        self.scattered.retain(|page| *page < pages);
        self.dirty.retain(|page| *page < pages);
        self.pending.retain(|sector, _| *sector < sectors);
        self.at_risk.retain(|sector| *sector < sectors);
        self.pending_lens.retain(|pending| *pending <= len);
        self.record_len();
    }

    /// A successful sync: makes the dirty pages durable.
    pub(super) fn sync(&mut self) {
        for (sector, versions) in std::mem::take(&mut self.pending) {
            let page = sector / SECTORS;
            if self.dirty.contains(&page) {
                self.replaced.insert(sector, self.durable.shared_page(page));
            } else {
                self.pending.insert(sector, versions);
            }
        }
        // Writing a page again replaces whatever a failed writeback left in its sectors.
        self.at_risk.retain(|sector| !self.dirty.contains(&(sector / SECTORS)));
        for page in std::mem::take(&mut self.dirty) {
            self.durable.set_page(page, &self.live);
            // The durable length covers every page written back, even after an earlier failure.
            self.durable.len = self.durable.len.max(self.live.len.min((page + 1) * PAGE));
        }
        if std::mem::take(&mut self.len_dirty) {
            self.durable.len = self.live.len;
        }
        self.pending_lens.retain(|len| *len > self.durable.len);
    }

    /// A failed sync or writeback. The dirty pages may not have reached the disk, and the kernel
    /// will not retry them. Every block of `block` bytes that contains one is now at risk.
    pub(super) fn fail_writeback(&mut self, block: u64) {
        for page in std::mem::take(&mut self.dirty) {
            let from = page * PAGE / block * block;
            self.at_risk.extend(from / SECTOR..(from + block) / SECTOR);
        }
        self.len_dirty = false;
    }

    /// Evicts the clean pages, so that readers see their durable contents.
    pub(super) fn evict_clean(&mut self) {
        for sector in self.stale_sectors().collect::<Vec<_>>() {
            self.live.set_sector(sector, &self.durable.sector(sector));
        }
        self.pending.retain(|&sector, _| {
            let is_dirty = self.dirty.contains(&(sector / SECTORS));
            if !is_dirty {
                self.live.set_sector(sector, &self.durable.sector(sector));
            }
            is_dirty
        });
    }

    /// Simulates media corruption by applying `change` to every version of the sectors in the
    /// range.
    pub(super) fn corrupt(&mut self, offset: u64, len: u64, change: impl Fn(u64, u8) -> u8) {
        let end = offset + len;
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            let corrupted = |mut bytes: Sector| {
                for (at, byte) in (sector * SECTOR..).zip(&mut bytes) {
                    if (offset..end).contains(&at) {
                        *byte = change(at, *byte);
                    }
                }
                bytes
            };
            self.live.set_sector(sector, &corrupted(self.live.sector(sector)));
            self.durable.set_sector(sector, &corrupted(self.durable.sector(sector)));
            for version in self.pending.get_mut(&sector).into_iter().flatten() {
                *version = corrupted(*version);
            }
        }
    }

    /// Inverts a byte on the device, and leaves the page cache as it is.
    pub(super) fn corrupt_below_cache(&mut self, offset: u64) {
        let sector = offset / SECTOR;
        let mut bytes = self.durable.sector(sector);
        bytes[usize::try_from(offset % SECTOR).expect("less than 512")] ^= u8::MAX;
        self.durable.set_sector(sector, &bytes);
        self.corrupt_below_cache.insert(sector);
    }

    /// Reads like direct I/O, which writes back the dirty pages first.
    pub(super) fn read_uncached(&self, buf: &mut [u8], offset: u64) -> usize {
        if self.corrupt_below_cache.is_empty() {
            return self.live.read(buf, offset);
        }
        let mut content = self.live.clone();
        for sector in self.stale_sectors() {
            content.set_sector(sector, &self.durable.sector(sector));
        }
        content.read(buf, offset)
    }

    /// The sectors of [`Self::corrupt_below_cache`] that no writeback is going to replace.
    fn stale_sectors(&self) -> impl Iterator<Item = u64> {
        let existing = self.corrupt_below_cache.range(..self.live.len.div_ceil(SECTOR));
        existing.copied().filter(|sector| !self.dirty.contains(&(sector / SECTORS)))
    }

    /// Returns the number of pages that the file occupies.
    pub(super) fn pages(&self) -> u64 {
        self.reserved + self.scattered.len() as u64
    }

    /// Pages that `allocate(len)` would add.
    pub(super) fn pages_to_allocate(&self, len: u64) -> u64 {
        let pages = len.div_ceil(PAGE).max(self.reserved);
        pages - self.reserved - self.scattered.range(..pages).count() as u64
    }

    /// Returns how many of `len` bytes at `offset` can be written if `free` pages are available.
    pub(super) fn fits(&self, offset: u64, len: u64, free: u64) -> u64 {
        let pages = offset / PAGE..(offset + len).div_ceil(PAGE);
        if pages.end - pages.start <= free {
            return len;
        }
        let mut new = pages.filter(|page| *page >= self.reserved && !self.scattered.contains(page));
        let first_without_space = new.nth(usize::try_from(free).unwrap_or(usize::MAX));
        first_without_space.map_or(len, |page| (page * PAGE).saturating_sub(offset))
    }

    /// Whether any byte of the range lies in a sector that cannot be read.
    pub(super) fn is_unreadable(&self, offset: u64, len: u64) -> bool {
        self.is_unit_unreadable(offset, len, SECTOR)
    }

    /// Like [`Self::is_unreadable`], for a read that fetches aligned units of `unit` bytes.
    pub(super) fn is_unit_unreadable(&self, offset: u64, len: u64, unit: u64) -> bool {
        let end = offset.saturating_add(len).min(self.live.len);
        let sectors = (offset - offset % unit) / SECTOR..end.next_multiple_of(unit) / SECTOR;
        offset < end && self.unreadable.range(sectors).next().is_some()
    }

    /// Records the new versions of those sectors of `page` that are in `written`.
    fn record_sectors(&mut self, page: u64, written: Range<u64>) {
        let live = self.live.sectors(page);
        let durable = self.durable.sectors(page);
        let first = page * SECTORS;
        for sector in written.start.max(first)..written.end.min(first + SECTORS) {
            let at = index(sector - first);
            if live[at] == durable[at] {
                continue; // a crash can leave this version already
            }
            let versions = self.pending.entry(sector).or_insert_with(|| Vec::with_capacity(1));
            if !versions.contains(&live[at]) {
                versions.push(live[at]);
            }
        }
    }

    fn record_len(&mut self) {
        let now = self.live.len;
        if now != self.durable.len && !self.pending_lens.contains(&now) {
            self.pending_lens.push(now);
            self.len_dirty = true;
        }
    }
}
