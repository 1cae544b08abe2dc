//! The step that corrupts one on-disk structure of a stopped store.

use std::{ops::Range, sync::Arc};

use hardlog::{
    DataLoss,
    fs::{Dir, Fs},
    internal::layout::{index_name, segment_name},
};

use super::{
    Check,
    config::{Features, Step},
    damage::MediaFault,
    restart::Stop,
    tolerance::Tolerance,
    world::World,
};
use crate::{evidence, store::Store};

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
    /// Makes the run short, and about every eighth step of it a corruption.
    pub(super) fn with_frequent_damage(mut self) -> Self {
        let Features { steps, step_count, corrupts_only_redundant, .. } = &mut self.features;
        steps.extend(
            [Step::Corrupt, Step::Corrupt, Step::CorruptAndRefill].repeat(steps.len() / 24),
        );
        *corrupts_only_redundant = false;
        *step_count /= 3;
        self
    }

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
            if self.store().log(key).data_loss().is_some() {
                self.acknowledge_loss(key)?;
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
        }
        self.check_without_key()?;
        if !is_redundant && self.random.one_in(6) {
            return self.repair();
        }
        let mut opened = self.try_open();
        if opened.is_ok() && self.random.one_in(2) {
            // Nothing has read the damaged data, so the next open must succeed too.
            drop(opened);
            let store = Store::open(Arc::new(self.disk.fs.clone()), self.options(), self.as_groups);
            opened = Ok(store.map_err(|e| format!("the second open failed: {e}"))?);
        }
        self.resume_or_repair(opened)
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
        // A repair renumbers the batches, so older segments prove nothing.
        let in_newest = batches.iter().filter(|batch| Some(batch.segment) == newest);
        let proven = in_newest.map(|batch| batch.header.durable).max().unwrap_or(0);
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
        let bytes = self.choose_bytes(target, &batch.header);
        let is_newest = Some(batch.segment) == newest;
        self.disk.may_be_torn |= is_newest;
        if !REDUNDANT.contains(&target) {
            let mut fault = self.scope_in_segment(batch.segment, bytes.clone())?;
            let tolerance = match target {
                Target::NewestSegmentLength => Some(Tolerance::TruncatedSegment),
                _ => (is_newest && batch.header.seq > proven).then_some(Tolerance::UnprovenTail),
            };
            let before = self.disk.positions.range(..batch.header.seq).next_back();
            fault.rollback = tolerance.map(|it| (it, before.map_or(0, |(_, position)| *position)));
            fault.is_in_state = batch.header.state;
            fault.cuts_only_state = batch.header.state
                && tolerance == Some(Tolerance::TruncatedSegment)
                && self.disk.fs.names(Dir::Root).iter().filter(|it| it.ends_with(".wal")).count()
                    == 1;
            fault.is_in_chain = !fault.groups.is_empty() && fault.rollback.is_none();
            fault.lacks_index = self.disk.corrupted_indexes.contains(&batch.segment);
            let file = self.disk.fs.read_file(Dir::Root, &fault.file).unwrap_or_default();
            fault.may_hide_votes |=
                is_newest && batch.header.state && evidence::records_damage(&file);
            // The damage may also take the acknowledgement of an earlier lost vote.
            let mut records = fault.groups.iter().filter_map(|key| self.loss_records.get(key));
            fault.may_hide_votes |= records.any(|record| record.peak == Some(DataLoss::Vote));
            self.record_fault(fault);
        }
        self.damage_segment(target, batch.segment, bytes);
        Ok(true)
    }

    fn record_fault(&mut self, fault: MediaFault) {
        self.trace(format_args!("  {fault:?}"));
        self.disk.damage.faults.push(fault);
    }

    fn choose_bytes(&mut self, target: Target, batch: &evidence::BatchHeader) -> Range<u64> {
        let start = batch.at as u64;
        let inside = start + self.random.below(batch.end as u64 - start);
        let offset = match target {
            Target::SealedSegment => return 0..u64::MAX,
            // An interrupted copy. A cut at a page boundary can be indistinguishable from a crash.
            Target::NewestSegmentLength => return inside | 1..u64::MAX,
            Target::HeaderCopy => {
                let is_encrypted = self.mode.mode.is_encrypted();
                let len = if is_encrypted { ENCRYPTED_HEADER_LEN } else { HEADER_LEN };
                self.random.pick(&HEADER_OFFSETS) + self.random.below(len)
            }
            Target::BatchHeader => start + self.random.below(BATCH_HEADER_LEN),
            _ => inside,
        };
        offset..offset + 1
    }

    fn damage_segment(&mut self, target: Target, segment: u64, bytes: Range<u64>) {
        let fs = self.disk.fs.clone();
        let name = segment_name(segment);
        self.trace(format_args!("  {target:?} in {name}, at {:#x}", bytes.start));
        match target {
            Target::SealedSegment => fs.remove_file(Dir::Root, &name),
            Target::NewestSegmentLength => fs.truncate_file(Dir::Root, &name, bytes.start),
            _ => self.flip_bit(Dir::Root, &name, bytes),
        }
        // Without the index file, the open has to scan the segment.
        let index = index_name(segment);
        if self.random.one_in(2) && fs.names(Dir::Root).contains(&index) {
            self.trace(format_args!("  deleted {index}"));
            fs.remove_file(Dir::Root, &index);
            self.record_lost_end_of(segment);
        }
    }

    /// Records the loss of a segment's index file. Only that file tells where the predecessor of a
    /// lost segment ends.
    fn record_lost_end_of(&mut self, segment: u64) {
        let names = self.disk.fs.names(Dir::Root);
        let name = segment_name(segment);
        let next = names.iter().filter(|it| it.ends_with(".wal") && **it > name).min();
        for fault in &mut self.disk.damage.faults {
            let is_successor = name < fault.file && next.is_none_or(|next| fault.file < *next);
            fault.lacks_index |= fault.is_in_chain && is_successor;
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
        if let Some(segment) = segment {
            self.disk.corrupted_indexes.insert(segment);
            for fault in &mut self.disk.damage.faults {
                fault.lacks_index |= fault.file == segment_name(segment);
            }
            self.record_lost_end_of(segment);
        }
        if dir == Dir::Snapshots {
            self.record_fault(self.scope_of_snapshot(&file.name));
        }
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
}
