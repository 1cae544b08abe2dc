//! Collects the batches of the newest segment that its successor may have to copy.
//!
//! A successor needs each group's version before its first copied batch. It copies either all of
//! these batches, or those from the block of the last proven one on. The versions in between would
//! take many times the length of the segment, and are dropped.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    batch::{block_start, groups::GroupNumber},
    core::tail::{Tail, TailBatch},
    error::Result,
    group::{Version, undo::Undo},
    open::{batch_list::BatchRecord, outline::SegmentOutline},
    segment::{
        file::SegmentFile,
        scan::{BufferedReader, batch_at},
    },
    stream::offsets::DurablePoint,
};

/// The batches in the order of the file, each with the versions before it.
#[derive(Default)]
pub(super) struct FoundTail {
    batches: Vec<(TailBatch, Vec<(GroupNumber, Version)>)>,
    proven_end: u64,
    block: u64,
    /// The number of batches that have only the first version of each group, and those groups.
    reduced_count: usize,
    seen: BTreeSet<GroupNumber>,
}

impl FoundTail {
    /// The writer will take the batches that end at or before `proven_end` to be durable.
    pub(super) fn new(proven_end: u64, block: u64) -> Self {
        Self { proven_end, block, ..Self::default() }
    }

    pub(super) fn push(&mut self, batch: TailBatch, before: Vec<(GroupNumber, Version)>) {
        while batch.end <= self.proven_end
            && let Some((older, versions)) = self.batches.get_mut(self.reduced_count)
            && older.end <= block_start(batch.end, self.block)
        {
            versions.retain(|(number, _)| self.seen.insert(*number));
            versions.shrink_to_fit();
            self.reduced_count += 1;
        }
        self.batches.push((batch, before));
    }

    /// Converts the batches for the writer; see [`Tail::new`].
    pub(super) fn finish(self, base: DurablePoint, is_complete: bool) -> Tail {
        let mut tail = Tail::new(base, is_complete);
        for (batch, before) in self.batches {
            tail.push(batch);
            for (number, version) in before {
                tail.push_undo(batch.seq, number, Undo::Version(Arc::new(version)));
            }
        }
        tail
    }
}

/// Returns the bytes of a batch that the scan for `outline` has found.
///
/// After a failed writeback, the scan may have seen pages that have since left the cache. The copy
/// gets a new digest, so it must be verified again.
///
/// # Errors
/// `Io`, also if the batch has changed.
pub(super) fn read_again(
    source: &mut BufferedReader<'_>,
    file: &SegmentFile,
    outline: &SegmentOutline,
    record: &BatchRecord,
) -> Result<Vec<u8>> {
    let context = file.read_context(Some(outline.ending.valid_end));
    let found = batch_at(source, &context, record.offset).map_err(|e| file.io(e))?;
    let found = found.filter(|at| (at.header.seq, at.end()) == (record.seq, record.end));
    // A corrupt payload keeps its CRC in the copy, and so stays faulty.
    let found = found.filter(|at| at.bodies.is_ok() || record.has_bad_body);
    let found = found.ok_or_else(|| file.changed())?;
    let bytes = source.get(record.offset, found.header.len()).map_err(|e| file.io(e))?;
    Ok(found.bytes_to_copy(bytes).into_owned())
}
