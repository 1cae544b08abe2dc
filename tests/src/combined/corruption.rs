//! The step that corrupts one on-disk structure of a stopped store, and the repair that may follow.

use std::{ops::Range, sync::Arc};

use hardlog::{
    Error,
    fs::{Dir, Fs},
    layout::{index_name, segment_name},
    repair::{ApplyOptions, RepairOptions, apply},
};

use super::{Check, history::Tolerance, restart::Stop, world::World};
use crate::{
    evidence,
    repair::{accepting, plan_with},
    view::Op,
};

/// The offsets and the length of a segment's two headers.
const HEADER_OFFSETS: [u64; 2] = [0, 4096];
const HEADER_LEN: u64 = 132;
/// The length including the key block.
const ENCRYPTED_HEADER_LEN: u64 = 220;
const BATCH_HEADER_LEN: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    HeaderCopy,
    IndexFile,
    Marker,
    TemporaryFile,
    State,
    BatchHeader,
    BatchBody,
    Snapshot,
    SealedSegment,
    NewestSegmentLength,
}

/// The structures that only repeat other data. The store must survive their loss unchanged.
const REDUNDANT: [Target; 5] =
    [Target::HeaderCopy, Target::IndexFile, Target::Marker, Target::Marker, Target::TemporaryFile];
const ESSENTIAL: [Target; 8] = [
    Target::State,
    Target::State,
    Target::BatchHeader,
    Target::BatchBody,
    Target::BatchBody,
    Target::Snapshot,
    Target::SealedSegment,
    Target::NewestSegmentLength,
];

#[derive(Clone, Debug)]
struct BatchPosition {
    segment: u64,
    header: evidence::BatchHeader,
}

impl World {
    pub(super) fn corrupt(&mut self) -> Check {
        let is_redundant = self.features.corrupts_only_redundant || self.random.one_in(2);
        self.corrupt_one_of(if is_redundant { &REDUNDANT } else { &ESSENTIAL })
    }

    /// Corrupts a batch, usually in a way that leaves faulty entries.
    pub(super) fn corrupt_batch(&mut self) -> Check {
        self.corrupt_one_of(&[Target::BatchBody, Target::BatchBody, Target::BatchHeader])
    }

    fn corrupt_one_of(&mut self, targets: &[Target]) -> Check {
        self.clear_faults()?;
        if self.session.is_none() {
            return Ok(());
        }
        // Clear the flags of earlier power cuts, so that they cannot excuse a new loss.
        for key in self.keys() {
            if self.store().log(key).maybe_lost().is_some() {
                self.write(key, vec![Op::Acknowledge])?;
            }
        }
        self.sync()?;
        let stop = self.random.pick(&[Stop::Close, Stop::Kill]);
        self.stop(stop)?;
        self.disk.fs.settle();
        let target = self.random.pick(targets);
        let is_redundant = REDUNDANT.contains(&target);
        if self.damage(target)? {
            self.count(if is_redundant { "redundant data corrupted" } else { "data corrupted" });
            if !is_redundant {
                self.disk.loss = Tolerance::Entries;
            }
        }
        self.check_without_key()?;
        match self.try_open() {
            Ok(store) if store.report.vote_maybe_lost() || self.random.one_in(2) => {
                self.resume(store, self.disk.loss)
            }
            Ok(store) => {
                // Nothing has read the damaged data, so the next open must succeed too.
                drop(store);
                let fs = Arc::new(self.disk.fs.clone());
                let store = super::store::Store::open(fs, self.options(), self.as_groups);
                let store = store.map_err(|e| format!("the second open failed: {e}"))?;
                self.resume(store, self.disk.loss)
            }
            Err(Error::Corrupt(_)) if self.disk.loss > Tolerance::Nothing => self.repair(),
            Err(e) => Err(format!("the store does not open with a corrupt {target:?}: {e}")),
        }
    }

    /// Corrupts a random structure of this kind. Returns false if there is none.
    fn damage(&mut self, target: Target) -> Check<bool> {
        let dir = match target {
            Target::TemporaryFile => Some((Dir::Tmp, "")),
            Target::IndexFile => Some((Dir::Root, ".idx")),
            Target::Snapshot => Some((Dir::Snapshots, ".snap")),
            _ => None,
        };
        if let Some((dir, suffix)) = dir {
            return self.damage_file(dir, suffix);
        }
        let mut batches = self.batches()?;
        let newest = batches.iter().map(|batch| batch.segment).max();
        let proven = batches.iter().map(|batch| batch.header.durable).max().unwrap_or(0);
        let last_offset = batches.last().map_or(0, |batch| batch.header.at);
        let only_newest = target == Target::NewestSegmentLength || self.random.one_in(3);
        // Two faults in one segment could destroy both copies of a redundant structure.
        batches.retain(|batch| {
            let is_newest = Some(batch.segment) == newest;
            !self.disk.corrupted.contains(&batch.segment)
                && match target {
                    Target::SealedSegment => !is_newest,
                    _ if only_newest && !is_newest => false,
                    // Unless a later header proves a marker durable, its corruption looks like a
                    // torn write, and the open drops the rest of the tail and reports that.
                    Target::Marker => {
                        let is_proven = !is_newest || batch.header.seq < proven;
                        batch.header.marker && (is_proven || batch.header.at == last_offset)
                    }
                    Target::State => batch.header.state,
                    Target::BatchHeader | Target::BatchBody => {
                        !batch.header.marker && !batch.header.state
                    }
                    _ => true,
                }
        });
        let Some(last) = batches.last().cloned() else { return Ok(false) };
        let batch = if self.random.one_in(4) { last } else { self.random.pick(&batches) };
        self.disk.corrupted.insert(batch.segment);
        self.damage_segment(target, &batch);
        Ok(true)
    }

    fn damage_segment(&mut self, target: Target, batch: &BatchPosition) {
        let (fs, name) = (self.disk.fs.clone(), segment_name(batch.segment));
        let (offset, len) = (batch.header.at as u64, (batch.header.end - batch.header.at) as u64);
        self.trace(format_args!("  {target:?} in {name}, near {offset:#x}"));
        match target {
            Target::HeaderCopy => {
                let start = self.random.pick(&HEADER_OFFSETS);
                let is_encrypted = self.mode.mode.is_encrypted();
                let len = if is_encrypted { ENCRYPTED_HEADER_LEN } else { HEADER_LEN };
                self.flip_bit(Dir::Root, &name, start..start + len);
            }
            Target::BatchHeader => {
                self.flip_bit(Dir::Root, &name, offset..offset + BATCH_HEADER_LEN)
            }
            Target::SealedSegment => {
                fs.remove_file(Dir::Root, &name);
                self.disk.has_lost_segment = true;
            }
            // An interrupted copy. A cut at a page boundary can be indistinguishable from a crash.
            Target::NewestSegmentLength => {
                fs.truncate_file(Dir::Root, &name, (offset + self.random.below(len)) | 1);
            }
            _ => self.flip_bit(Dir::Root, &name, offset..offset + len),
        }
        // Without the index file, the open has to scan the segment.
        let index = index_name(batch.segment);
        if self.random.one_in(2) && fs.names(Dir::Root).contains(&index) {
            self.trace(format_args!("  deleted {index}"));
            fs.remove_file(Dir::Root, &index);
        }
    }

    fn damage_file(&mut self, dir: Dir, suffix: &str) -> Check<bool> {
        let mut files = self.disk.fs.list(dir).map_err(|e| e.to_string())?;
        files.retain(|file| file.name.ends_with(suffix) && file.len > 0);
        if files.is_empty() {
            return Ok(false);
        }
        let file = self.random.pick(&files);
        self.trace(format_args!("  damaging {}", file.name));
        let segment = file.name.strip_suffix(".idx").and_then(|id| id.parse::<u64>().ok());
        self.disk.corrupted_indexes.extend(segment);
        match self.random.below(3) {
            0 => self.disk.fs.remove_file(dir, &file.name),
            1 => self.disk.fs.truncate_file(dir, &file.name, self.random.below(file.len)),
            _ => self.flip_bit(dir, &file.name, 0..file.len),
        }
        Ok(true)
    }

    fn flip_bit(&mut self, dir: Dir, name: &str, range: Range<u64>) {
        let offset = range.start + self.random.below(range.end - range.start);
        self.trace(format_args!("  flipped a bit at {offset:#x}"));
        self.disk.fs.flip_bit(dir, name, offset, self.random.pick(&[0, 1, 2, 3, 4, 5, 6, 7]));
    }

    /// All batches and markers of all segments, in order. Shortening a segment can cut a batch
    /// after its sealed length in two, and such a batch is left out.
    fn batches(&self) -> Check<Vec<BatchPosition>> {
        let files = self.files(Dir::Root)?;
        let segments = evidence::segments(&self.disk.fs).into_iter();
        let of_segment = |segment: evidence::Segment| {
            let id = segment.name.trim_end_matches(".wal").parse().expect("a segment number");
            let len =
                files.iter().find(|file| file.name == segment.name).map_or(0, |file| file.len);
            let whole = segment.headers.into_iter().filter(move |header| header.end as u64 <= len);
            whole.map(move |header| BatchPosition { segment: id, header })
        };
        Ok(segments.flat_map(of_segment).collect())
    }

    /// Repairs a store that does not open, and accepts the loss that the plan names. The run ends
    /// here if the plan says that only a replica can help.
    pub(super) fn repair(&mut self) -> Check {
        self.set_capacity(None);
        let fs: Arc<dyn Fs> = Arc::new(self.disk.fs.clone());
        let repair_options = RepairOptions::default();
        let plan = plan_with(&*fs, &repair_options, &self.options());
        let plan = plan.map_err(|e| format!("failed to plan a repair: {e}"))?;
        self.trace(format_args!("  repair: {:?} {:?} {:?}", plan.steps, plan.loss, plan.hopeless));
        for finding in &plan.findings {
            self.trace(format_args!("  {finding}"));
        }
        if plan.hopeless.is_some() {
            self.count("repairs that need a replica");
            return Ok(());
        }
        let how = ApplyOptions { options: self.options(), ..accepting(&plan) };
        apply(&fs, &repair_options, &how).map_err(|e| format!("the repair failed: {e}"))?;
        self.count("repairs");
        let store =
            self.try_open().map_err(|e| format!("the repaired store does not open: {e}"))?;
        let is_doubtful = plan.vows_doubtful || plan.slots_doubtful;
        self.resume(store, if is_doubtful { Tolerance::Votes } else { Tolerance::Entries })
    }
}
