//! The step that checks a settled store's disk usage and memory against the documented limits.
//!
//! The limits are those of "Disk usage" in docs/disk-space.md and "Memory" in docs/library.md.
//! `space` checks that trimmed entries are freed, and this module checks everything around them.

use hardlog::{
    Entry, EntryId,
    fs::{Dir, DirEntry, Fs},
    options::ReadMode,
};

use super::{Check, heap::freed_by, restart::Stop, tolerance::Tolerance, workload, world::World};
use crate::{evidence, history::State, view::Op};

const KIB: u64 = 1 << 10;
const PAGE: u64 = 4 * KIB;
/// The metadata of one group without slots, and what a slot adds to its value.
const GROUP_METADATA: u64 = 280;
const SLOT_METADATA: u64 = 64;
/// The smallest standby file, and the largest segment reserve.
const STANDBY_MIN: u64 = 64 * KIB;
const RESERVE_MAX: u64 = 1024 * KIB;
/// A standby file grows by six times the metadata, and by a margin.
const STANDBY_METADATA_FACTOR: u64 = 7;
/// The two copies of a segment's header, and the blocks of its first marker.
const SEGMENT_OVERHEAD: u64 = 4 * PAGE;
/// The room for votes after the entries that a restart has copied.
const RESTART_RESERVE: u64 = 8 * PAGE;

/// The memory of an empty store, and of each group, segment and entry in it. An entry may change
/// the tag, and the tables of the index may be half empty.
const STORE_MEMORY: u64 = 32 * KIB;
const GROUP_MEMORY: u64 = 2 * KIB;
const SEGMENT_MEMORY: u64 = KIB;
const ENTRY_MEMORY: u64 = 64;
/// The bookkeeping of the smallest batches that fit in the last block, which stay in the cache.
const LAST_BLOCK_MEMORY: u64 = PAGE / 88 * 3 * KIB;

/// A burst grows the table of tags with a few long batches, and then changes it in many short ones.
const BURST: [(usize, u64); 2] = [(5, 80), (60, 1)];

impl World {
    /// Checks the store's footprint if the disk is healthy, and restarts the store in any case.
    pub(super) fn measure(&mut self) -> Check {
        if self.checks_bounds() {
            if self.random.one_in(12) {
                self.alternate_tags()?;
            }
            self.settle()?;
            self.check_disk_usage()?;
            // The simulated disk copies a mapped file to the heap.
            if self.config.read_mode != ReadMode::Mapped {
                self.check_memory()?;
            }
        }
        self.restart()
    }

    /// Appends entries of which each has another tag than the one before.
    fn alternate_tags(&mut self) -> Check {
        let key = self.random_key();
        for count in BURST.into_iter().flat_map(|(batches, count)| vec![count; batches]) {
            let view = self.view(key);
            let term = workload::term(&view);
            let entry = |index| Entry::with_id(EntryId { index, term, tag: index % 2 }, "x");
            let entries = (view.next()..view.next() + count).map(entry).collect();
            self.write(key, vec![Op::Entries(entries)])?;
        }
        Ok(())
    }

    /// Ends everything that may keep files or memory, and lets the store finish its work.
    fn settle(&mut self) -> Check {
        self.session().hold = None;
        self.session().iterator = None;
        if self.config.has_worker {
            self.idle()?;
        } else {
            self.reclaim()?;
        }
        self.sync().map(drop)
    }

    fn check_disk_usage(&mut self) -> Check {
        let newest_segment = self.store().default_log().incarnation();
        self.check_segments(&evidence::segments(&self.disk.fs))?;
        self.check_temporary_files(newest_segment)?;
        let mut named = 0;
        for dir in Dir::ALL {
            named += self.bytes_in(dir)?;
        }
        let unnamed = self.disk.fs.used().saturating_sub(named);
        ensure!(unnamed == 0, "deleted files that are still open occupy {unnamed} bytes");
        self.count("disk usage checked");
        Ok(())
    }

    /// At most a quarter of a sealed segment is unused. The newest one also keeps room for the
    /// batches that its successor has copied, and the segment reserve.
    fn check_segments(&mut self, segments: &[evidence::Segment]) -> Check {
        let Some((active, sealed)) = segments.split_last() else { return Ok(()) };
        let files = self.files(Dir::Root)?;
        for (age, segment) in sealed.iter().rev().enumerate() {
            let data = segment.headers.iter().map(|batch| batch.end as u64).max().unwrap_or(0);
            let kept = if age == 0 { active.initial_synced_len + self.reserve() } else { 0 };
            let limit = (data + kept + 2 * PAGE) * 4 / 3;
            let file = files.iter().find(|file| file.name == segment.name);
            let len = file.map_or(0, |file| file.len);
            if len > limit {
                let name = &segment.name;
                let links = self.disk.fs.names(Dir::Quarantine);
                let excuse = links.iter().any(|it| it.starts_with(name)).then_some(Tolerance::Hold);
                self.require(excuse, || format!("{name} takes {len} bytes for {data} of data"))?;
            }
        }
        Ok(())
    }

    /// `tmp/` holds two standby files, the rewrite pool and the files for future segments.
    fn check_temporary_files(&self, newest_segment: u64) -> Check {
        let size = self.segment_len_max();
        let metadata = self.metadata_peak();
        // A standby file shrinks only once it has twice the size that it needs.
        let standby = 2 * (self.reserve().max(STANDBY_MIN) + STANDBY_METADATA_FACTOR * metadata);
        // The pool keeps its largest size, and each segment may have added its header to that.
        let header = SEGMENT_OVERHEAD + metadata;
        // A restart during a rewrite either copies the rewritten entries, or adds a header.
        let restarts = size.min(2 * (newest_segment * size * header).isqrt()) + RESTART_RESERVE;
        let pool = size + size / 4 + standby + newest_segment * header + restarts;
        let is_header_small = header <= self.features.segment_size_min() / 8;
        let mut future_segments = Vec::new();
        for DirEntry { name, len, .. } in self.files(Dir::Tmp)? {
            let limit = match name.as_str() {
                "spare-ballast-1" | "spare-ballast-2" => standby,
                "spare-ballast-3" if !self.as_groups => 0,
                "spare-ballast-3" if is_header_small || len <= pool => pool,
                // A pass may then rewrite a second segment before it frees the first, and the headers
                // of its new segments may take twice as much space as the data.
                "spare-ballast-3" => pool + size + 2 * self.live_peak(),
                _ => {
                    future_segments.push(name.clone());
                    size
                }
            };
            ensure!(len <= limit, "tmp/{name} takes {len} bytes instead of {limit}");
        }
        // The worker prepares the next segment even if no file may be reused.
        let count_max = self.config.reuse_files.max(usize::from(self.config.has_worker));
        ensure!(future_segments.len() <= count_max, "tmp/ holds too much: {future_segments:?}");
        Ok(())
    }

    /// Drops the store, and compares the memory that this frees with the store's limits.
    fn check_memory(&mut self) -> Check {
        let limit = self.memory_limit();
        // The drop deletes the files for future segments, whose simulated pages are on the heap too.
        let _pages = self.disk.fs.kill_image();
        let (ended, held) = freed_by(|| self.end_session(Stop::Drop));
        ended?;
        self.trace(format_args!("  the store held {held} of {limit} bytes of memory"));
        ensure!(held <= limit, "the store held {held} bytes of memory instead of {limit}");
        if held > 0 {
            self.count("memory checked");
        }
        Ok(())
    }

    fn memory_limit(&mut self) -> u64 {
        let recent_max = self.config.recent_max;
        // Batches, entry locations, and the headers of large batches.
        let caches = recent_max + recent_max / 2 + recent_max / 4;
        // The batch that reaches into the last block stays cached, whatever its size.
        let last_block = self.store().default_log().batch_max() + LAST_BLOCK_MEMORY;
        let state = self.history.state();
        let entry_count: usize = state.values().map(|view| view.entries.len()).sum();
        let file_count = self.disk.fs.names(Dir::Root).len();
        STORE_MEMORY
            + caches
            + last_block
            + self.metadata_peak()
            + GROUP_MEMORY * state.len() as u64
            + SEGMENT_MEMORY * file_count as u64
            + ENTRY_MEMORY * entry_count as u64
    }

    /// The largest segment reserve that the store may have used.
    fn reserve(&self) -> u64 {
        (self.segment_len_max() / 8).min(RESERVE_MAX)
    }

    /// The longest segment that the store may have had: one of the configured size, one of which
    /// State is an eighth, or one for a long batch. The last two also have a reserve.
    pub(super) fn segment_len_max(&self) -> u64 {
        let size = self.features.segment_size_max();
        let metadata = if self.as_groups { self.metadata_peak() } else { 0 };
        let for_batch = SEGMENT_OVERHEAD + metadata + self.features.batch_len_max() * 5 / 4;
        let for_batch = if self.features.batch_len_max() > size { for_batch } else { 0 };
        let needed = (8 * metadata).max(for_batch) * 8 / 7;
        if needed <= size { size } else { needed + size / 16 + PAGE }
    }

    /// The most metadata that the store has had. The ballast need not shrink with it.
    fn metadata_peak(&self) -> u64 {
        self.history.states().iter().map(metadata_len).max().unwrap_or(0)
    }

    /// The most payload bytes that the store has had.
    fn live_peak(&self) -> u64 {
        let live_len = |state: &State| {
            let entries = state.values().flat_map(|view| &view.entries);
            entries.flat_map(|(_, payload)| payload).map(|payload| payload.len() as u64).sum()
        };
        self.history.states().iter().map(live_len).max().unwrap_or(0)
    }

    pub(super) fn files(&self, dir: Dir) -> Check<Vec<DirEntry>> {
        self.disk.fs.list(dir).map_err(|e| e.to_string())
    }
}

/// The size of State and of a marker, which repeats the promise slots.
fn metadata_len(state: &State) -> u64 {
    let views = state.values();
    let slots = views.flat_map(|view| [&view.slot, &view.hard_state.slot, &view.hard_state.slot]);
    let slots_len: u64 = slots.flatten().map(|slot| SLOT_METADATA + slot.len() as u64).sum();
    GROUP_METADATA * state.len() as u64 + slots_len
}
