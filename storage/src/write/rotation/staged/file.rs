//! Writes the file of a staged rotation in steps of bounded length, without the writer lock.

use std::{collections::VecDeque, io, sync::Arc};

use super::{replay::Replay, state::StateEncoder};
use crate::{
    batch::{BATCH_HEADER_LEN, groups::summary},
    core::{Core, Writer, staged_tail::TailWrite},
    cpu::yielding::yield_if_due,
    error::{Error, Result},
    fs::{Dir, Fs, paced::IO_STEP, read_full},
    read::batch_cache::DurablePoint,
    segment::{
        Segment,
        build::{BlankFile, BuiltSegment, NewSegment},
        header::BATCHES_OFFSET,
        segment_path,
    },
    write::rotation::{
        Handover, Rotation,
        create::{SegmentFactory, usual_preallocation},
    },
};

/// A step writes about [`IO_STEP`] bytes, or the length of a segment divided by this if that is less.
const STEPS_PER_SEGMENT_MIN: u64 = 64;

/// The successor so far.
pub(super) struct StagedFile {
    pub(super) blank: BlankFile,
    pub(super) new: NewSegment,
    /// Where the predecessor is sealed.
    pub(super) sealed_at: DurablePoint,
    /// The writes of the tail that are not encoded yet.
    pub(super) tail: VecDeque<TailWrite>,
    /// The end of State or of the last copied batch.
    pub(super) last_batch: DurablePoint,
    /// Bytes that end at the end of `new`, of which the first `buffer_written` are in the file.
    buffer: Vec<u8>,
    buffer_written: usize,
    step_len: usize,
    /// The groups whose rows have about that length.
    pub(super) rows_per_step: usize,
    /// Whether [`Self::sync_ahead`] has run.
    pub(super) is_synced: bool,
    /// The header of the first batch, once it is encoded.
    first_header: Option<[u8; BATCH_HEADER_LEN]>,
}

impl StagedFile {
    /// Plans a successor that seals the active segment at its current end.
    pub(super) fn new(core: &Core, writer: &Writer, blank: BlankFile) -> Result<Self> {
        let Writer { stream, groups, space, .. } = writer;
        let old = &stream.active().header;
        let sealed_at = DurablePoint { end: stream.offsets().end(), seq: stream.offsets().seq() };
        let predecessor = Handover::sealing(stream.active(), sealed_at, Vec::new()).predecessor;
        // The tail can have any batch that the old segment accepts.
        let batch_max_min = old.batch_max.max(stream.batch_max_min());
        let factory = SegmentFactory::of(core);
        let header = factory.header(old.id + 1, old.format, predecessor, batch_max_min)?;
        let path = segment_path(&*core.fs, header.id);
        let step_len = IO_STEP.min(stream.segment_len() / STEPS_PER_SEGMENT_MIN);
        let rows_per_step =
            step_len * u64::from(groups.count()) / space.layout(stream).overhead() + 1;
        Ok(Self {
            new: NewSegment::empty(&*core.fs, &blank, path, header, sealed_at.seq),
            blank,
            sealed_at,
            tail: VecDeque::new(),
            last_batch: sealed_at,
            buffer: Vec::new(),
            buffer_written: 0,
            step_len: usize::try_from(step_len).expect("a step fits in memory"),
            rows_per_step: usize::try_from(rows_per_step).expect("a step fits in memory"),
            is_synced: false,
            first_header: None,
        })
    }

    /// Zero-fills the segment reserve and syncs, so that writers do not wait for either.
    pub(super) fn sync_ahead(&mut self, segment_len: u64) -> Result<()> {
        self.is_synced = true;
        self.new.fill_paced(usual_preallocation(self.new.end(), segment_len))?;
        // DURABILITY: for performance only. The sync of the commit then has little to do.
        self.blank.file.sync().map_err(|e| Error::io("sync", self.new.path(), e))
    }

    /// Takes the new writes of the tail, and lets the writers advance as far as this file has.
    /// Returns false if the rotation has to be cancelled.
    pub(super) fn take_tail(&mut self, rotation: &Rotation) -> bool {
        let written = self.unwritten().1;
        let mut writer = rotation.core.writer();
        let Some(tail) = writer.live_tail() else { return false };
        self.tail.extend(tail.take(written));
        drop(writer);
        rotation.stager.step_ended.notify_all();
        true
    }

    pub(super) fn add_rows(&mut self, batches: Vec<Vec<u8>>) {
        for mut batch in batches {
            self.new.assign_offset(&mut batch, self.sealed_at.seq);
            self.first_header = self.first_header.or(batch.first_chunk().copied());
            self.buffer.extend_from_slice(&batch);
        }
        self.last_batch.end = self.new.end();
    }

    /// Adds the first marker, after which the tail follows.
    pub(super) fn end_state(&mut self, state: StateEncoder) -> Replay {
        let (groups, oldest, marker) = state.finish();
        self.new.buffer_marker(marker, &mut self.buffer);
        let header = self.new.end_initial_contents();
        let older_end = groups[0].1.state.end();
        let path = self.new.path().to_owned();
        let successor = Segment::created_in(&self.blank, header, path, older_end);
        Replay::new(Arc::new(successor), groups, oldest)
    }

    /// The rest of the buffer, and its offset in the file.
    fn unwritten(&self) -> (&[u8], u64) {
        let unwritten = &self.buffer[self.buffer_written..];
        (unwritten, self.new.end() - unwritten.len() as u64)
    }

    /// Writes one step of the buffer.
    pub(super) fn write_step(&mut self) -> Result<()> {
        yield_if_due();
        let (unwritten, offset) = self.unwritten();
        // A step's last batch usually crosses its length.
        let len = unwritten.len().min(2 * self.step_len);
        self.new.write_paced(&unwritten[..len], offset)?;
        self.buffer_written += len;
        if self.buffer_written == self.buffer.len() {
            self.buffer.clear();
            self.buffer_written = 0;
        }
        Ok(())
    }

    /// Whether at most one step of the tail is left to write.
    pub(super) fn is_nearly_complete(&self) -> bool {
        let mut len = 0;
        let is_short = |write: &TailWrite| {
            len += write.len();
            len <= self.step_len
        };
        self.buffer.is_empty() && self.tail.iter().all(is_short)
    }

    /// Moves about one step of the tail to the buffer.
    pub(super) fn copy_step(&mut self, replay: &mut Replay) {
        while self.buffer.len() < self.step_len && !self.tail.is_empty() {
            yield_if_due();
            self.copy_tail(replay, self.buffer.len() + 1);
        }
    }

    /// Moves writes from the tail to the buffer, until that has at least `len` bytes.
    pub(super) fn copy_tail(&mut self, replay: &mut Replay, len: usize) {
        while self.buffer.len() < len
            && let Some(TailWrite { batch, marker }) = self.tail.pop_front()
        {
            if let Some(batch) = batch {
                let offset = self.new.end();
                let start = self.buffer.len();
                self.buffer.extend_from_slice(&batch.bytes.contiguous());
                self.new.assign_offset_as_durable(&mut self.buffer[start..], batch.seq);
                self.last_batch = DurablePoint { end: self.new.end(), seq: batch.seq };
                replay.apply(batch, offset);
            }
            if let Some(mut marker) = marker {
                summary::set_oldest_segment(&mut marker, replay.oldest);
                self.new.buffer_marker(marker, &mut self.buffer);
            }
        }
    }

    /// Writes the rest of the buffer, the last marker and the headers, and checks that no other
    /// program has changed the file.
    pub(super) fn finish(
        self,
        fs: &dyn Fs,
        marker: Vec<u8>,
        segment_len: u64,
    ) -> Result<(BlankFile, BuiltSegment)> {
        let (unwritten, offset) = self.unwritten();
        self.new.write(unwritten, offset)?;
        let Self { blank, new, first_header, .. } = self;
        let built = new.finish(marker, |end| usual_preallocation(end, segment_len))?;
        let check = || {
            // If the file was emptied, the later steps have restored its length but not its start.
            let mut found = [0; BATCH_HEADER_LEN];
            read_full(&*blank.file, &mut found, BATCHES_OFFSET)?;
            if first_header != Some(found) {
                return Err(io::Error::other("another program has changed its contents"));
            }
            blank.check_unchanged(fs, built.preallocated_len)
        };
        check().map_err(|e| Error::io("use", fs.file_path(Dir::Tmp, &blank.name), e))?;
        Ok((blank, built))
    }
}
