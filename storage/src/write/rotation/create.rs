//! Creates a segment file, for `write::rotation` and for the first segment of a new log.
//!
//! INVARIANT: the file is complete and synced before it gets its final name. A failure before the
//! rename leaves the old segment unchanged, and so does a rename that a shortage has refused.

use std::{
    io::{self, ErrorKind},
    iter::once,
    sync::Arc,
};

use crate::{
    batch::{
        Format, PAGE,
        groups::{SharedState, rows::StateRow},
        state::LogState,
    },
    core::{Core, Writer, tail::TailBatch},
    entry::LogId,
    envelope::{Codec, Mode},
    error::{Error, Result},
    fs::{Access, BLOCK_MAX, Dir, Fs, SyncPoint, is_shortage},
    layout::{SegmentId, segment_name},
    options::{Options, reserve_after},
    segment::{
        FILL_STEP, Segment,
        build::{BlankFile, NewSegment},
        header::{BATCH_LEN_MAX, Predecessor, SegmentHeader},
        recent::Ring,
        segment_path,
    },
    stream::offsets::DurablePoint,
    write::rotation::Handover,
};

/// The initial contents of a successor.
pub(super) struct SuccessorPlan<'a> {
    pub(crate) id: SegmentId,
    pub(crate) format: Format,
    pub(crate) handover: &'a Handover,
    /// The segment whose ring has the tail.
    pub(crate) old: Option<&'a Segment>,
    pub(crate) shared: SharedState,
    /// The header must allow batches of at least this length.
    pub(crate) batch_max_min: u64,
    /// The length at which the successor will be full.
    pub(crate) segment_len: u64,
    /// Whether syncs are small enough to gain from zero-filled space.
    pub(crate) needs_zeros: bool,
}

type RowIter<'a> = Box<dyn Iterator<Item = StateRow<&'a LogState>> + 'a>;

/// All groups, starting with group 0.
pub(super) struct Rows<'a> {
    /// At the sealed length but with their newest hard state, for State.
    pub(super) at_seal: RowIter<'a>,
    /// After the tail, for the first marker.
    pub(super) newest: RowIter<'a>,
}

/// The length to zero-fill in a new segment whose contents end at `end`: the segment reserve, and one
/// step for the first batches. The background worker continues from there.
pub(super) fn usual_preallocation(end: u64, segment_len: u64) -> u64 {
    let reserved = end + reserve_after(end, segment_len);
    reserved.max(segment_len.min(reserved + FILL_STEP))
}

/// A segment that is durable under its final name.
pub(crate) struct CreatedSegment {
    pub(crate) segment: Arc<Segment>,
    /// End of State.
    pub(crate) state_end: u64,
    /// The copied batches, at their new offsets.
    pub(crate) copied: Vec<TailBatch>,
}

/// Creates the segments of one directory.
pub(crate) struct SegmentFactory<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) options: &'a Options,
    pub(crate) log_id: LogId,
    pub(crate) codec: &'a Codec,
}

impl<'a> SegmentFactory<'a> {
    pub(super) fn of(core: &'a Core) -> Self {
        Self { fs: &*core.fs, options: &core.options, log_id: core.log_id, codec: core.codec() }
    }

    /// Creates the first segment of a new directory, whose default log has the given state.
    pub(crate) fn create_first(&self, state: &LogState) -> Result<CreatedSegment> {
        let row =
            || once(StateRow { number: 0, key: 0, last_write_seq: 0, corruption: None, state });
        let sealed_at = DurablePoint { end: 0, seq: 0 };
        let plan = SuccessorPlan {
            id: 1,
            format: Format::SingleLog,
            handover: &Handover { sealed_at, tail: Vec::new(), predecessor: None },
            old: None,
            shared: SharedState::default(),
            batch_max_min: 0,
            segment_len: self.options.segment_size,
            needs_zeros: true,
        };
        self.create(
            (&plan, Rows { at_seal: Box::new(row()), newest: Box::new(row()) }),
            None,
            None,
            None,
        )
    }

    /// Writes, syncs and renames the segment that `plan` describes, in `blank` or else in a new
    /// file. `room` overrides the space to preallocate after its marker, for a full disk. See
    /// [`Self::install`] for `writer`.
    pub(super) fn create(
        &self,
        (plan, rows): (&SuccessorPlan<'_>, Rows<'_>),
        blank: Option<BlankFile>,
        room: Option<u64>,
        writer: Option<&mut Writer>,
    ) -> Result<CreatedSegment> {
        let blank = blank.map_or_else(|| BlankFile::create(self.fs, segment_name(plan.id)), Ok)?;
        let created =
            self.write_contents((plan, rows), &blank, room).map_err(|e| self.discard(&blank, e))?;
        self.install(&blank, plan.id, writer)?;
        tracing::debug!(segment = plan.id, copied = plan.handover.tail.len(), "created a segment");
        Ok(created)
    }

    fn discard(&self, blank: &BlankFile, error: Error) -> Error {
        // DURABILITY: no directory sync: a leftover in tmp/ is removed by the next open.
        let _ = self.fs.unlink(Dir::Tmp, &blank.name);
        error
    }

    /// Syncs a complete file, and durably gives it the name of the segment `id`.
    ///
    /// An open log passes its `writer`, whose ballast provides space for the directory entry if
    /// necessary. It is poisoned by an error after which the rename may have taken effect, because
    /// either segment may then be the newest after a crash.
    pub(super) fn install(
        &self,
        blank: &BlankFile,
        id: SegmentId,
        writer: Option<&mut Writer>,
    ) -> Result<()> {
        let (stream, mut ballast) = writer.map(|it| (&it.stream, &mut it.space.ballast)).unzip();
        let discard = |e| self.discard(blank, e);
        if !self.options.test_switches.omitted_sync.is(SyncPoint::Successor) {
            let path = || self.fs.file_path(Dir::Tmp, &blank.name);
            // DURABILITY: all of the contents, before the rename.
            blank.file.sync().map_err(|e| discard(Error::io("sync", path(), e)))?;
        }
        let final_name = segment_name(id);
        let failed = |op, e| Error::io(op, segment_path(self.fs, id), e);
        let poison = |e: Error| match stream.map(|stream| stream.poison(e.to_string())) {
            // A shortage would tell the caller to retry.
            Some(poisoned) if e.is_shortage() => poisoned,
            _ => e,
        };
        // Returns the refusal if the rename has changed nothing.
        let rename = || match self.fs.rename((Dir::Tmp, &blank.name), (Dir::Root, &final_name)) {
            Ok(()) => Ok(None),
            Err(e) if self.had_no_effect(&e, &final_name) => Ok(Some(failed("rename to", e))),
            Err(e) => Err(poison(failed("rename to", e))),
        };
        let mut refusal = rename()?;
        if let (Some(Error::Full { .. }), Some(ballast)) = (&refusal, &mut ballast) {
            refusal = ballast.with_rename_space(|_| rename()).unwrap_or(Ok(refusal))?;
        }
        if let Some(e) = refusal {
            // If a standby file were deleted, another process could take its space.
            let is_kept = ballast.is_some_and(|ballast| ballast.claim(&blank.name, blank.len));
            return Err(if is_kept { e } else { discard(e) });
        }
        if !self.options.test_switches.omitted_sync.is(SyncPoint::SuccessorName) {
            // DURABILITY: the name, before any write to the new segment is acknowledged.
            self.fs.sync_dir(Dir::Root).map_err(|e| poison(failed("sync the directory of", e)))?;
        }
        Ok(())
    }

    /// Whether a rename to `target` that failed with `error` is known to have changed nothing.
    fn had_no_effect(&self, error: &io::Error, target: &str) -> bool {
        // Another program, such as a cleaner of `tmp/`, may have deleted the source.
        if !is_shortage(error) && error.kind() != ErrorKind::NotFound {
            return false;
        }
        // If the target exists, the rename took effect and only its reply was lost (NFS).
        self.fs.open(Dir::Root, target, Access::Read).is_err_and(|e| {
            e.kind() == ErrorKind::NotFound || is_shortage(error) && is_shortage(&e)
        })
    }

    /// Writes the headers, State, the copied tail, the marker, and zeros for the segment reserve
    /// (`Options::reserve`).
    fn write_contents(
        &self,
        (plan, rows): (&SuccessorPlan<'_>, Rows<'_>),
        blank: &BlankFile,
        room: Option<u64>,
    ) -> Result<CreatedSegment> {
        let Handover { sealed_at, tail, predecessor } = plan.handover;
        let path = segment_path(self.fs, plan.id);
        let header = self.header(plan.id, plan.format, *predecessor, plan.batch_max_min)?;
        let mut at_seal = rows.at_seal.peekable();
        let older_end = at_seal.peek().expect("group 0 always exists").state.end();
        let mut batches = plan.format.encode_state(at_seal, plan.shared).peekable();
        let state = batches.next().expect("State has at least one batch");
        let mut new = NewSegment::begin(self.fs, blank, path, header, state)?;
        let mut bytes = Vec::new();
        let mut at = new.end();
        while let Some(mut batch) = batches.next() {
            new.assign_offset(&mut batch, sealed_at.seq);
            bytes.extend_from_slice(&batch);
            if bytes.len() >= RUN || batches.peek().is_none() {
                new.write(&bytes, at)?;
                at = new.end();
                bytes.clear();
            }
        }
        let state_end = new.end();
        let mut copied = Vec::with_capacity(tail.len());
        let mut ring = Ring::at(state_end);
        for (count, batch) in (1..).zip(tail) {
            let mut copy = batch.bytes(plan.old.expect("a tail comes from a segment"));
            let offset = new.end();
            new.assign_offset(&mut copy, batch.seq);
            copied.push(TailBatch { offset, end: new.end(), seq: batch.seq });
            ring.push(offset, &copy);
            bytes.append(&mut copy);
            if bytes.len() >= RUN || count == tail.len() {
                new.write(&bytes, at)?;
                at = new.end();
                bytes.clear();
            }
        }
        if room.is_none() && !plan.needs_zeros {
            new.allocate(usual_preallocation(new.end(), plan.segment_len))?;
        }
        let room = |end| match room {
            Some(room) => end + room,
            None => usual_preallocation(end, plan.segment_len),
        };
        let marker = plan.format.encode_first_marker(rows.newest, plan.shared, new.seq());
        let built = new.finish(marker, room)?;
        let end = built.header.initial_synced_len;
        match tail.is_empty() {
            true => ring = Ring::at(end),
            false => ring.push(end - built.marker.len() as u64, &built.marker),
        }
        let segment = Segment::created(built, older_end);
        segment.set_recent(ring);
        Ok(CreatedSegment { segment: Arc::new(segment), state_end, copied })
    }

    /// The header of a new segment, without the fields that [`NewSegment`] sets.
    pub(super) fn header(
        &self,
        id: SegmentId,
        format: Format,
        predecessor: Option<Predecessor>,
        batch_max_min: u64,
    ) -> Result<SegmentHeader> {
        let failed = |e| Error::io("write to", segment_path(self.fs, id), e);
        Ok(SegmentHeader {
            log_id: self.log_id,
            id,
            salt: self.fs.random().map_err(failed)?,
            created: 0,
            batch_max: self.batch_max(format).max(batch_max_min),
            predecessor,
            initial_synced_len: 0,
            recycled: false,
            has_sound_rows: false,
            guards_end: false,
            has_digests: true,
            format,
            encoding: self.codec.encoding(),
        })
    }

    /// The batch size limit for the segment's header. Copied batches may exceed it, because they
    /// can come from a process with a higher limit.
    fn batch_max(&self, format: Format) -> u64 {
        // Padding can make a marker up to one block longer.
        let padding = if self.fs.block() > PAGE { BLOCK_MAX } else { 0 };
        // Envelopes do not count towards the configured limit. They more than double only a batch
        // of very short entries, and such a batch gets a new segment with a higher limit.
        let factor = if self.codec.mode() == Mode::Plain { 1 } else { 2 };
        let configured = (factor * self.options.batch_max).min(BATCH_LEN_MAX);
        configured.max(format.batch_max_min() + padding)
    }
}

/// Consecutive batches are written in calls of about this size.
const RUN: usize = 256 << 10;
