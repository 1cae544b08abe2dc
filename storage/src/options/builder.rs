//! The options of a log, with their units, ranges and defaults.

use std::time::Duration;

use super::{
    BATCH_MAX_LIMIT, OnDamage, ReadMode, SEGMENT_SIZE_MAX, SEGMENT_SIZE_MIN,
    internal::{OpenArguments, TestSwitches},
    reserve_of,
};
use crate::{
    envelope::{MasterKey, Mode, Settings},
    error::Error,
};

/// Options for [`Log::create`](crate::Log::create) and [`Log::open`](crate::Log::open).
#[derive(Clone, Debug)]
pub struct Options {
    pub(crate) segment_size: u64,
    pub(crate) large_segment_size: u64,
    pub(crate) space_budget: u64,
    pub(crate) batch_max: u64,
    /// Whether the application chose `batch_max`. Only the default depends on `segment_size`.
    pub(crate) is_batch_max_set: bool,
    pub(crate) write_window: u64,
    pub(crate) recent_max: u64,
    unsynced_max: u64,
    pub(crate) first_index: u64,
    pub(crate) on_damage: OnDamage,
    pub(crate) read_mode: ReadMode,
    pub(crate) background: bool,
    pub(crate) scrub_rate: u64,
    pub(crate) idle_marker: Duration,
    pub(crate) snapshots_kept: usize,
    pub(crate) snapshot_chunk: u32,
    pub(crate) create_if_missing: bool,
    pub(crate) reuse_files: usize,
    pub(crate) weak_sync: bool,
    pub(crate) write_through: bool,
    pub(crate) envelope: Settings,
    pub(crate) open_arguments: OpenArguments,
    pub(crate) test_switches: TestSwitches,
}

/// Shortest idle time. While the log is written, the worker wakes up at this interval, and must not spin.
const IDLE_MARKER_MIN: Duration = Duration::from_millis(1);

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_size: 64 << 20,
            large_segment_size: 0,
            space_budget: 0,
            batch_max: 32 << 20,
            is_batch_max_set: false,
            write_window: 32 << 20,
            recent_max: 1 << 20,
            unsynced_max: 16 << 20,
            first_index: 1,
            on_damage: OnDamage::Refuse,
            read_mode: ReadMode::default(),
            background: true,
            scrub_rate: 16 << 20,
            idle_marker: Duration::from_millis(200),
            snapshots_kept: 2,
            snapshot_chunk: 1 << 20,
            create_if_missing: false,
            reuse_files: 2,
            weak_sync: false,
            write_through: false,
            envelope: Settings::default(),
            open_arguments: OpenArguments::default(),
            test_switches: TestSwitches::default(),
        }
    }
}

macro_rules! setters {
    ($($(#[$doc:meta])* $name:ident: $type:ty),* $(,)?) => {
        $($(#[$doc])* #[must_use] pub fn $name(mut self, $name: $type) -> Self { self.$name = $name; self })*
    };
}

impl Options {
    /// The defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    setters! {
        /// The size to which a segment file grows: 32 KiB to 1 GiB, rounded up to 4 KiB; 64 MiB by
        /// default. A segment is longer if a single batch needs that, or if the metadata of all
        /// groups would take more than an eighth of it.
        segment_size: u64,
        /// The size up to which segments are lengthened further, until the metadata of all groups
        /// takes a 32nd of them; 0 by default, and lowered to 1 GiB.
        ///
        /// A rotation visits every group, so with tens of thousands of groups this raises the rate
        /// of writes. The directory then needs up to five times this much more space, and an open
        /// reads up to this many bytes. The reserve for a full disk can take two such
        /// segments, so keep it a small part of the volume. While it grows, such a log also zero-fills
        /// its space on a fast disk, and so writes each byte twice.
        large_segment_size: u64,
        /// The space that the segments of a directory with groups may take before live entries are
        /// rewritten to free old ones; 0 by default. Entries that are trimmed within this many
        /// bytes of writes are then written only once. With compression, older segments are read
        /// once after each open, to find entries that a rewrite would shrink.
        ///
        /// It is no limit, and excludes the reserve. It applies only while the volume reports as
        /// much free space plus eight segments, and shrinks with that space.
        space_budget: u64,
        /// Bytes that may be written and not yet synced before `write` waits; 32 MiB by default.
        /// [`Options::unsynced_max`] limits them too.
        write_window: u64,
        /// The memory for the last batches of the active segment, which serves reads; 1 MiB by default.
        /// An idle log keeps at most 256 KiB of it. If another program deletes the active segment, the
        /// log restores that from this memory, provided that all of it fits. The log syncs in the
        /// background whenever this many bytes, or at least 1 MiB, are unsynced.
        recent_max: u64,
        /// The memory that unsynced batches may use, unless [`Options::recent_max`] is more; 16 MiB by
        /// default. Batches stay in memory until they are durable, so a write waits for a sync at this
        /// limit. It takes no memory while the application syncs often.
        ///
        /// Reads of compressed groups may briefly cache up to half of this limit. The caches of entry
        /// locations and of large batch headers may use a half and a quarter of it, but above 16 MiB
        /// they grow only with `recent_max`. The last large header that was read is kept in any case.
        /// While the entries of many groups are rewritten, they take up to a quarter of a segment.
        unsynced_max: u64,
        /// The first index of a new log; 1 by default, and 0 is valid. Used only at creation.
        first_index: u64,
        /// How an open handles damaged payloads; [`OnDamage::Refuse`] by default.
        on_damage: OnDamage,
        /// How sealed segments are read; [`ReadMode::Positioned`] by default. [`ReadMode::Mapped`]
        /// is faster but can kill the process.
        read_mode: ReadMode,
        /// Whether background threads preallocate segments, write index files and idle markers,
        /// scrub, and delete obsolete files; true by default. If false, each call does the work
        /// that it needs, nothing is scrubbed, and the log behaves deterministically. Call
        /// [`Log::reclaim`](crate::Log::reclaim) regularly then, because otherwise the entries of an
        /// idle group retain all later segments until the disk is full, and an idle log keeps its
        /// cache, descriptors and spare files.
        background: bool,
        /// Bytes per second at which the scrubber verifies sealed segments and marked snapshots;
        /// 16 MiB by default. 0 disables scrubbing. While the log is written faster than this, a new
        /// segment is verified only after 30 seconds.
        scrub_rate: u64,
        /// The idle time after which the log writes a marker, a small record that proves the last
        /// synced batch durable; 200 ms by default. A time below 1 ms is raised to 1 ms.
        idle_marker: Duration,
        /// The number of snapshots to keep, including the marked one; at least 1, and 2 by default.
        snapshots_kept: usize,
        /// The size of a snapshot file's chunks: 4 KiB to 16 MiB; 1 MiB by default.
        snapshot_chunk: u32,
        /// Whether `open` creates a log if there is none; false by default. It suits an
        /// application without a separate step that creates the log. The risk is that a node whose
        /// disk is wiped or not mounted starts empty, and can then vote twice in one term.
        /// It fails with [`Error::OtherStore`] if the directory holds files of a known store, such
        /// as raft-engine or RocksDB.
        create_if_missing: bool,
        /// Whether to accept a file system that cannot flush the drive's cache; false by default,
        /// so that an open fails there with an error of kind `Unsupported`. This affects only
        /// macOS, mainly network drives.
        ///
        /// On such a file system, a power cut can lose acknowledged entries, votes and snapshots,
        /// and can corrupt the log. A process crash loses nothing.
        weak_sync: bool,
        /// Whether every write reaches the operating system before it returns, and so survives a
        /// crash of the process without a sync; false by default.
        ///
        /// Otherwise, small batches that arrive during a sync stay in memory until that sync ends,
        /// and are then written with one call. That is faster with many writing threads.
        write_through: bool,
        /// The number of files that may wait in `tmp/` to become segments, including the next one;
        /// 2 by default, and at most 64. With 0, each trimmed file is deleted, but the file for the
        /// next segment is still preallocated.
        ///
        /// Syncs in a new file are slower or, if it is zero-filled first, every byte is written
        /// twice. Recycling the file of a trimmed segment avoids both. 2 files are enough if about
        /// one segment is trimmed at a time.
        ///
        /// Waiting files occupy space that a trim would otherwise free, and trimmed payloads remain
        /// in recycled files until they are overwritten.
        reuse_files: usize,
    }

    /// The largest batch, and therefore the largest entry, in bytes: at least 4 KiB, and lowered to
    /// 512 MiB. The default is 32 MiB or half of `segment_size`, whichever is less. The limit applies
    /// before compression and encryption; see [`Log::batch_max`](crate::Log::batch_max).
    #[must_use]
    pub fn batch_max(mut self, batch_max: u64) -> Self {
        self.batch_max = batch_max;
        self.is_batch_max_set = true;
        self
    }

    /// Whether new entries are compressed with LZ4; false by default. It needs the Cargo feature
    /// `compression`. The entries of a batch are compressed together, across groups. With
    /// [keys](Self::keys), each is compressed on its own.
    ///
    /// The option can change at any open. Once an unencrypted log has been opened with it, it needs
    /// a build with that feature.
    ///
    /// Compressed lengths reveal something about the contents, even in an encrypted log. Leave
    /// compression off if an entry mixes secrets with untrusted input.
    #[must_use]
    pub fn compression(mut self, compression: bool) -> Self {
        self.envelope.compression = compression;
        self
    }

    /// For adapters: whether the entries of a batch may share a compressed block of 1 MiB, instead of
    /// the usual 8 KiB. Similar entries then shrink more, and are slower to read one by one.
    #[doc(hidden)]
    #[must_use]
    pub fn long_blocks(mut self, long_blocks: bool) -> Self {
        self.envelope.has_long_blocks = long_blocks;
        self
    }

    /// The current master key, followed by any previous ones; none by default. It needs the Cargo
    /// feature `encryption`.
    ///
    /// A log that is created with a key encrypts its entries, metadata slots and snapshots. Opening
    /// it without that key fails with [`Error::Key`], and opening an unencrypted log with a key
    /// fails with [`Error::Options`]. To rotate keys, open the log once with the new key followed
    /// by the old one. See `docs/encryption.md` in the repository.
    #[must_use]
    pub fn keys(mut self, keys: impl IntoIterator<Item = MasterKey>) -> Self {
        self.envelope.keys = keys.into_iter().collect();
        self
    }

    /// Returns the keys that were passed to [`Options::keys`].
    #[must_use]
    pub fn master_keys(&self) -> &[MasterKey] {
        &self.envelope.keys
    }

    /// Returns the value that was passed to [`Options::create_if_missing`].
    #[must_use]
    pub fn creates_if_missing(&self) -> bool {
        self.create_if_missing
    }

    /// Returns the mode of a log that is created with these options.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.envelope.mode()
    }

    /// Whether the log may start threads.
    pub(crate) const fn has_threads(&self) -> bool {
        self.background && !self.test_switches.manual_worker
    }

    /// The *segment reserve*: the bytes at the end of a segment that entries may not use, so that
    /// votes, truncations, trims and snapshot marks still fit on a full disk: an eighth of the
    /// segment, at most 1 MiB. It is separate from the ballast, which consists of files in `tmp/`.
    pub(crate) fn reserve(&self) -> u64 {
        reserve_of(self.segment_size)
    }

    /// The memory that unsynced batches may use.
    pub(crate) fn unsynced_memory_max(&self) -> u64 {
        self.recent_max.max(self.unsynced_max)
    }

    /// Validates the options and rounds the sizes.
    pub(crate) fn checked(mut self) -> Result<Self, Error> {
        let bad = |what| Err(Error::Options { what });
        if !(SEGMENT_SIZE_MIN..=SEGMENT_SIZE_MAX).contains(&self.segment_size) {
            return bad("segment_size must be between 32 KiB and 1 GiB");
        }
        self.segment_size = self.segment_size.next_multiple_of(4096);
        self.large_segment_size = self.large_segment_size.min(SEGMENT_SIZE_MAX);
        let limit = if self.is_batch_max_set { BATCH_MAX_LIMIT } else { self.segment_size / 2 };
        self.batch_max = self.batch_max.min(limit);
        if self.batch_max < 4096 {
            return bad("batch_max must be at least 4 KiB");
        }
        if self.snapshots_kept == 0 {
            return bad("snapshots_kept must be at least 1");
        }
        if !(4096..=16 << 20).contains(&self.snapshot_chunk) {
            return bad("snapshot_chunk must be between 4 KiB and 16 MiB");
        }
        if self.reuse_files > 64 {
            return bad("reuse_files must be at most 64");
        }
        if self.first_index > crate::entry::INDEX_MAX {
            return bad("first_index must be below u64::MAX");
        }
        self.idle_marker = self.idle_marker.max(IDLE_MARKER_MIN);
        if usize::BITS < 64 {
            self.read_mode = ReadMode::Positioned;
        }
        Ok(self)
    }
}
