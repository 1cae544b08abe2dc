//! Creates a segment file, for `write::successor` and for the first segment of a new log.
//!
//! INVARIANT: the file is complete and synced before it gets its final name. A failure before the
//! rename leaves the old segment unchanged.

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;

use super::is_missing;
use crate::{
    batch::{
        BLOCK_MAX, PAGE, encode, encode_state,
        groups::{
            self, GroupNumber, NewGroup, SharedState, corruption::GroupCorruption, seq_distance,
            summary::MarkerSummary,
        },
        hard_state_ops,
        state::LogState,
        vectored::CachedBytes,
    },
    entry::LogId,
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, SyncPoint},
    layout::{SegmentId, segment_name},
    options::Options,
    read::batch_cache::CachedBatch,
    segment::{
        FILL_STEP, Segment,
        build::{BlankFile, BuiltSegment, NewSegment},
        header::{Predecessor, SegmentHeader},
        segment_path,
    },
    stream::WrittenBatch,
};

/// The initial contents of a successor.
pub(crate) struct SuccessorPlan<'a> {
    pub(crate) id: SegmentId,
    pub(crate) predecessor: Option<Predecessor>,
    /// All existing groups, in order of their numbers.
    pub(crate) groups: Vec<GroupSeed<'a>>,
    /// The metadata common to all groups, or `None` for a single log.
    pub(crate) shared: Option<SharedState>,
    /// The last sequence number within the predecessor's sealed length.
    pub(crate) seq: u64,
    /// The batches after the sealed length, which the successor copies.
    pub(crate) tail: &'a [CachedBatch],
    /// The header must allow batches of at least this length.
    pub(crate) batch_max_min: u64,
}

/// One group's data for a successor's State and first marker.
#[derive(Clone, Copy)]
pub(crate) struct GroupSeed<'a> {
    pub(crate) number: GroupNumber,
    pub(crate) key: u64,
    /// The group's corruption, if any.
    pub(crate) corruption: Option<GroupCorruption>,
    /// The group's last sequence number within the sealed length, and its last one overall.
    pub(crate) last_write_seqs: (u64, u64),
    /// The group's state at the sealed length, combined with the newest hard state.
    pub(crate) state: &'a LogState,
    pub(crate) newest: &'a LogState,
}

impl<'a> SuccessorPlan<'a> {
    /// Encodes State as one or more batches.
    fn state_batches(&self) -> Vec<Vec<u8>> {
        let Some(shared) = self.shared else { return vec![encode_state(self.groups[0].state)] };
        let row = |group: &GroupSeed<'a>| {
            let GroupSeed { number, key, corruption, last_write_seqs: (wrote, _), state, .. } =
                *group;
            groups::rows::StateRow { number, key, last_write_seq: wrote, corruption, state }
        };
        groups::rows::encode(self.groups.iter().map(row), shared)
    }

    /// Encodes the marker that follows State and the copied tail. `seq` is the last batch.
    fn marker(&self, seq: u64) -> Result<Vec<u8>> {
        let Some(shared) = self.shared else {
            return encode(&hard_state_ops(self.groups[0].newest), u64::MAX);
        };
        let created = |group: &GroupSeed<'_>| {
            let created = NewGroup { key: group.key, first: group.newest.first };
            (group.number != 0).then_some((group.number, created))
        };
        let wrote =
            |group: &GroupSeed<'_>| (group.number, seq_distance(seq, group.last_write_seqs.1));
        Ok(groups::summary::encode(&MarkerSummary {
            since: None,
            shared,
            writers: self.groups.iter().map(wrote).collect(),
            created: self.groups.iter().filter_map(created).collect(),
            destroyed: Vec::new(),
            hard_states: self.groups.iter().map(|group| (group.number, group.newest)).collect(),
        }))
    }
}

/// A segment that is durable under its final name.
pub(crate) struct CreatedSegment {
    pub(crate) segment: Arc<Segment>,
    /// End of State.
    pub(crate) state_end: u64,
    /// The metadata common to all groups, or `None` for a single log.
    pub(crate) shared: Option<SharedState>,
    /// The copied batches, at their new offsets.
    pub(crate) copied: Vec<WrittenBatch>,
}

/// A failure to create a successor.
pub(crate) enum CreateError {
    /// The old segment is unchanged and still the newest.
    BeforeRename(Error),
    /// The rename was issued, so either segment may be the newest after a crash.
    AfterRename(Error),
}

/// Creates the segments of one directory.
pub(crate) struct SegmentFactory<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) options: &'a Options,
    pub(crate) log_id: LogId,
}

impl SegmentFactory<'_> {
    /// Creates the first segment of a new directory, whose default log has the given state.
    pub(crate) fn create_first(&self, state: &LogState) -> Result<CreatedSegment> {
        let group0 = GroupSeed {
            number: 0,
            key: 0,
            corruption: None,
            last_write_seqs: (0, 0),
            state,
            newest: state,
        };
        let plan = SuccessorPlan {
            id: 1,
            predecessor: None,
            groups: vec![group0],
            shared: None,
            seq: 0,
            tail: &[],
            batch_max_min: 0,
        };
        self.create(&plan, None, None)
            .map_err(|(CreateError::BeforeRename(e) | CreateError::AfterRename(e))| e)
    }

    /// Writes, syncs and renames the segment that `plan` describes. `room` overrides the space to
    /// preallocate after its marker, for a full disk.
    pub(crate) fn create(
        &self,
        plan: &SuccessorPlan<'_>,
        spare: Option<BlankFile>,
        room: Option<u64>,
    ) -> Result<CreatedSegment, CreateError> {
        let blank = spare.map_or_else(|| BlankFile::create(self.fs, segment_name(plan.id)), Ok);
        let blank = blank.map_err(CreateError::BeforeRename)?;
        let created = self.write_contents(plan, &blank, room).and_then(|created| {
            self.sync_file_of(&blank.file, &blank.name, SyncPoint::Successor)?;
            Ok(created)
        });
        let name = blank.name;
        let created = match created {
            Ok(created) => created,
            Err(e) => {
                // DURABILITY: no directory sync: a leftover in tmp/ is removed by the next open.
                let _ = self.fs.unlink(Dir::Tmp, &name);
                return Err(CreateError::BeforeRename(e));
            }
        };
        let final_name = segment_name(plan.id);
        let path = || segment_path(self.fs, plan.id);
        let failed = |op, e| CreateError::AfterRename(Error::io(op, path(), e));
        if let Err(e) = self.fs.rename((Dir::Tmp, &name), (Dir::Root, &final_name)) {
            return Err(if self.is_unnamed(&final_name, &e) {
                CreateError::BeforeRename(Error::io("rename to", path(), e))
            } else {
                failed("rename to", e)
            });
        }
        if self.options.omit_sync != Some(SyncPoint::SuccessorName) {
            // DURABILITY: the name, before any write to the new segment is acknowledged.
            self.fs.sync_dir(Dir::Root).map_err(|e| failed("sync the directory of", e))?;
        }
        tracing::debug!(segment = plan.id, copied = plan.tail.len(), "created a segment");
        Ok(created)
    }

    /// Whether a rename failed because another program, such as a cleaner of `tmp/`, deleted the
    /// source. If the target exists, the rename took effect and only its reply was lost (NFS).
    fn is_unnamed(&self, name: &str, e: &std::io::Error) -> bool {
        is_missing(e) && self.fs.open(Dir::Root, name, Access::Read).is_err_and(|e| is_missing(&e))
    }

    /// Writes the headers, State, the copied tail, the marker, and zeros for the reserve.
    fn write_contents(
        &self,
        plan: &SuccessorPlan<'_>,
        blank: &BlankFile,
        room: Option<u64>,
    ) -> Result<CreatedSegment> {
        let path = segment_path(self.fs, plan.id);
        let header = SegmentHeader {
            log_id: self.log_id,
            id: plan.id,
            salt: self.fs.random().map_err(|e| Error::io("write to", &path, e))?,
            created: 0,
            batch_max: self.batch_bound(plan.shared.is_some()).max(plan.batch_max_min),
            predecessor: plan.predecessor,
            initial_synced_len: 0,
            recycled: false,
            groups: plan.shared.is_some(),
        };
        let mut batches = plan.state_batches().into_iter();
        let begins = (plan.seq, batches.next().expect("State has at least one batch"));
        let mut new = NewSegment::begin(self.fs, (blank, path), header, begins)?;
        let (mut bytes, mut at) = (Vec::new(), new.end());
        while let Some(mut batch) = batches.next() {
            new.assign_offset(&mut batch, plan.seq);
            bytes.extend_from_slice(&batch);
            if bytes.len() >= RUN || batches.len() == 0 {
                new.write(&bytes, at)?;
                at = new.end();
                bytes.clear();
            }
        }
        let state_end = new.end();
        let mut copied = Vec::with_capacity(plan.tail.len());
        for group in runs(plan.tail) {
            let start = new.end();
            let mut bytes = Vec::with_capacity(group.iter().map(|cached| cached.bytes.len()).sum());
            for cached in group {
                let at = bytes.len();
                bytes.extend_from_slice(&cached.bytes.contiguous());
                new.assign_offset(&mut bytes[at..], cached.seq);
            }
            new.write(&bytes, start)?;
            let (bytes, mut at) = (Bytes::from(bytes), 0);
            copied.extend(group.iter().map(|cached| {
                let piece = bytes.slice(at..at + cached.bytes.len());
                let offset = start + at as u64;
                at += piece.len();
                WrittenBatch {
                    segment: plan.id,
                    offset,
                    end: start + at as u64,
                    seq: cached.seq,
                    bytes: CachedBytes::Contiguous(piece),
                }
            }));
        }
        // Prepare one extra step for the first batches. The background worker continues from there.
        let usual = |end: u64| {
            let reserved = end + self.options.reserve();
            reserved.max(self.options.segment_size.min(reserved + FILL_STEP))
        };
        let room = |end| room.map_or_else(|| usual(end), |room| end + room);
        let marker = plan.marker(new.seq())?;
        let BuiltSegment { header, file, path, preallocated_len } = new.finish(marker, room)?;
        let mut segment =
            Segment::new(header, (file, path), plan.groups[0].state.end(), preallocated_len);
        segment.created_by_process = true;
        if let Some(sums) = &blank.page_checksums {
            let _ = segment.page_checksums.set(Arc::clone(sums));
        }
        let (segment, shared) = (Arc::new(segment), plan.shared);
        Ok(CreatedSegment { segment, state_end, shared, copied })
    }

    /// The batch size limit for the segment's header. Copied batches may exceed it, because they
    /// can come from a process with a higher limit.
    fn batch_bound(&self, is_multi_group: bool) -> u64 {
        // Padding can make a marker up to one block longer.
        let filled = if self.fs.block() > PAGE { BLOCK_MAX } else { 0 };
        let least = if is_multi_group { BATCH_BOUND_MANY } else { BATCH_BOUND_MIN };
        self.options.batch_max.max(least + filled)
    }

    fn sync_file_of(&self, file: &Arc<dyn File>, name: &str, point: SyncPoint) -> Result<()> {
        if self.options.omit_sync == Some(point) {
            return Ok(());
        }
        // DURABILITY: everything within `initial_synced_len`, before the file gets its final name.
        file.sync().map_err(|e| {
            let path: PathBuf = self.fs.root().join(Dir::Tmp.name()).join(name);
            Error::io("sync", path, e)
        })
    }
}

/// The lowest batch limit in a header. It leaves room for a State batch with all metadata slots.
const BATCH_BOUND_MIN: u64 = 128 << 10;
/// The lowest batch limit with many groups, whose markers are larger.
const BATCH_BOUND_MANY: u64 = 4 << 20;

/// Consecutive batches are written in calls of about this size.
const RUN: usize = 256 << 10;

/// Splits batches into runs of at most [`RUN`] bytes. A larger batch forms a run by itself.
fn runs(batches: &[CachedBatch]) -> impl Iterator<Item = &[CachedBatch]> {
    let mut rest = batches;
    std::iter::from_fn(move || {
        let mut len = 0;
        let fits = |cached: &&CachedBatch| {
            len += cached.bytes.len();
            len <= RUN
        };
        let count = rest.iter().take_while(fits).count().max(1);
        let (group, after) = rest.split_at_checked(count)?;
        rest = after;
        Some(group)
    })
}
