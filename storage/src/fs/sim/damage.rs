//! Methods that inspect and corrupt simulated files directly, bypassing the `Fs` interface.
//!
//! Corruption tests use these.
//!
//! They are not counted as calls, are not subject to faults, do not advance the clock, and are
//! durable immediately. Methods that damage a file panic if it does not exist, because the test
//! would otherwise check nothing.

use std::ops::Range;

use super::{
    SimFs,
    content::Content,
    inode::Inode,
    state::{Ino, State},
};
use crate::fs::{Dir, PAGE, SECTOR};

impl SimFs {
    /// The names of the files in `dir`, sorted.
    #[must_use]
    pub fn names(&self, dir: Dir) -> Vec<String> {
        self.state().files(dir).map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the visible contents of a file, or `None` if it does not exist.
    #[must_use]
    pub fn read_file(&self, dir: Dir, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        Some(state.inode(state.find(dir, name)?).live.to_vec())
    }

    /// Returns the durable contents of a file, or `None` if its directory entry is not durable.
    #[must_use]
    pub fn durable_file(&self, dir: Dir, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        let ino = state.durable_names.get(&(dir, name.into()))?;
        Some(state.inode(*ino).durable.to_vec())
    }

    /// Replaces the contents of a file, creating it if necessary.
    pub fn write_file(&self, dir: Dir, name: &str, bytes: &[u8]) {
        let mut state = self.state();
        if let Some(ino) = state.find(dir, name) {
            state.inode_mut(ino).replace(Content::of(bytes));
        } else {
            state.dirs_exist = true;
            let ino = state.add(Inode::with_durable(Content::of(bytes)));
            state.set_durable_entry(dir, name, Some(ino));
        }
    }

    /// Sets the length of a file, extending it with zeros. Open handles see the change.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn truncate_file(&self, dir: Dir, name: &str, len: u64) {
        self.with_file(dir, name, |inode| {
            let mut content = inode.live.clone();
            content.set_len(len);
            inode.replace(content);
        });
    }

    /// Unlinks a file. Open handles stay valid.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn remove_file(&self, dir: Dir, name: &str) {
        self.with_file(dir, name, |_| {});
        self.state().set_durable_entry(dir, name, None);
    }

    /// Swaps the names of two files.
    ///
    /// # Panics
    /// If either is missing.
    pub fn swap_files(&self, a: (Dir, &str), b: (Dir, &str)) {
        let mut state = self.state();
        let [first, second] = [a, b].map(|(dir, name)| existing_file(&state, dir, name));
        // The first file is unlinked between the two steps, so keep it alive with a handle.
        state.open(first);
        state.set_durable_entry(a.0, a.1, Some(second));
        state.set_durable_entry(b.0, b.1, Some(first));
        state.close(first);
    }

    /// Flips one bit.
    ///
    /// # Panics
    /// If there is no such byte, or `bit` is above 7.
    pub fn flip_bit(&self, dir: Dir, name: &str, offset: u64, bit: u32) {
        assert!(bit < 8, "a byte has no bit {bit}");
        self.corrupt(dir, name, offset..offset + 1, |_, byte| byte ^ (1 << bit));
    }

    /// Inverts a durable byte on the device only. The page cache keeps the good copy, so the damage
    /// shows after [`File::bypass_cache`](crate::fs::File::bypass_cache), an eviction or a power
    /// cut.
    ///
    /// # Panics
    /// If there is no such durable byte.
    pub fn corrupt_below_cache(&self, dir: Dir, name: &str, offset: u64) {
        self.with_file(dir, name, |inode| {
            assert!(offset < inode.durable.len, "{name} is not durable at {offset}");
            inode.corrupt_below_cache(offset);
        });
    }

    /// Simulates a system on which no file can [bypass the page
    /// cache](crate::fs::File::bypass_cache).
    pub fn disable_cache_bypass(&self) {
        self.state().lacks_cache_bypass = true;
    }

    /// Overwrites a range with zeros.
    ///
    /// # Panics
    /// If the range extends past the end of the file.
    pub fn zero(&self, dir: Dir, name: &str, range: Range<u64>) {
        self.corrupt(dir, name, range, |_, _| 0);
    }

    /// Overwrites a range with pseudo-random bytes.
    ///
    /// # Panics
    /// If the range extends past the end of the file.
    pub fn garble(&self, dir: Dir, name: &str, range: Range<u64>, seed: u64) {
        self.corrupt(dir, name, range, |offset, _| {
            super::Rng::new(seed ^ offset.rotate_left(32)).next_u64().to_le_bytes()[0]
        });
    }

    /// Returns the number and previous contents of each sector that a sync has overwritten.
    /// Restoring one simulates a lost write.
    #[must_use]
    pub fn replaced(&self, dir: Dir, name: &str) -> Vec<(u64, [u8; 512])> {
        let state = self.state();
        let inode = state.find(dir, name).map(|ino| state.inode(ino));
        let replaced = inode.into_iter().flat_map(|inode| &inode.replaced);
        replaced.map(|(sector, page)| (*sector, page.sector(*sector))).collect()
    }

    /// Makes a 512-byte sector unreadable until it is completely overwritten.
    ///
    /// # Panics
    /// If the sector is past the end of the file.
    pub fn make_unreadable(&self, dir: Dir, name: &str, sector: u64) {
        self.with_file(dir, name, |inode| {
            assert!(sector * SECTOR < inode.live.len, "{name} ends before sector {sector}");
            inode.unreadable.insert(sector);
        });
    }

    /// Makes a read through the page cache fail if an unreadable sector is in one of its folios,
    /// the aligned units of `len` bytes in which the kernel caches a file. Other reads then fail in
    /// whole pages, unless they ask for single sectors.
    ///
    /// # Panics
    /// If `len` is not a positive multiple of 4,096.
    pub fn set_folio_len(&self, len: u64) {
        assert!(len > 0 && len.is_multiple_of(PAGE), "a folio cannot have {len} bytes");
        self.state().folio_len = Some(len);
    }

    /// Simulates a failed background writeback of the file's dirty pages. The next sync of the file
    /// reports `EIO`, once.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn fail_writeback(&self, dir: Dir, name: &str) {
        let block = self.state().block();
        self.with_file(dir, name, |inode| {
            inode.fail_writeback(block);
            inode.has_unreported_error = true;
        });
    }

    /// Evicts all clean pages from the page cache. Pages whose writeback failed revert to their old
    /// contents.
    pub fn evict_clean(&self) {
        self.state().inodes_mut().for_each(Inode::evict_clean);
    }

    /// Makes all contents and directory entries durable, as a clean shutdown does.
    pub fn settle(&self) {
        self.state().settle();
    }

    /// Hashes the visible names and contents, so that tests can skip states they have already
    /// checked.
    #[must_use]
    pub fn digest(&self) -> u64 {
        use std::hash::{DefaultHasher, Hash, Hasher};
        let state = self.state();
        let mut hasher = DefaultHasher::new();
        for ((dir, name), ino) in &state.names {
            let inode = state.inode(*ino);
            (dir, name, &inode.unreadable, inode.live.digest()).hash(&mut hasher);
        }
        hasher.finish()
    }

    fn corrupt(&self, dir: Dir, name: &str, range: Range<u64>, change: impl Fn(u64, u8) -> u8) {
        self.with_file(dir, name, |inode| {
            assert!(range.end <= inode.live.len, "{name} ends before {}", range.end);
            inode.corrupt(range.start, range.end - range.start, change);
        });
    }

    fn with_file(&self, dir: Dir, name: &str, change: impl FnOnce(&mut Inode)) {
        let mut state = self.state();
        let ino = existing_file(&state, dir, name);
        change(state.inode_mut(ino));
    }
}

fn existing_file(state: &State, dir: Dir, name: &str) -> Ino {
    state.find(dir, name).unwrap_or_else(|| panic!("no file {}/{name}", dir.name()))
}
