//! Holds the records of the newest segment, which is read first but replayed last.
//!
//! The records of compressed batches take several times the length of their file. Only the last ones
//! are kept, because a running writer may move those to the next segment. The replay reads the others
//! again through the same handle.
//!
//! INVARIANT: the replay gets the records that were read first, or an error.

use std::{
    collections::VecDeque,
    hash::{DefaultHasher, Hash, Hasher},
    ops::ControlFlow,
};

use super::records::{self, Record, SegmentScan};
use crate::{
    envelope::Codec,
    error::Result,
    segment::{file::SegmentFile, header::Predecessor},
};

/// The kept records take at most the length of the file divided by this number.
const MEMORY_DIVISOR: u64 = 8;

/// The records of one segment.
pub(super) struct NewestRecords {
    file: SegmentFile,
    sealed: Option<Predecessor>,
    codec: Codec,
    dropped: Outline,
    kept: VecDeque<Record>,
}

/// Identifies the first records of a segment.
#[derive(Default)]
struct Outline {
    count: u64,
    hasher: DefaultHasher,
}

impl NewestRecords {
    /// The arguments are those of [`records::read`].
    pub(super) fn new(file: SegmentFile, sealed: Option<Predecessor>, codec: Codec) -> Self {
        Self { file, sealed, codec, dropped: Outline::default(), kept: VecDeque::new() }
    }

    /// Reads the segment for the first time.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn read(&mut self) -> Result<SegmentScan> {
        let mut memory = 0;
        records::read(self.file.clone(), self.sealed, &self.codec, &mut |record| {
            memory += record.memory_use();
            self.kept.push_back(record);
            while memory as u64 > self.file.len / MEMORY_DIVISOR
                && let Some(oldest) = self.kept.pop_front()
            {
                memory -= oldest.memory_use();
                self.dropped.add(&oldest);
            }
            ControlFlow::Continue(())
        })
    }

    /// Passes all records to `each`.
    ///
    /// # Errors
    /// `Io`, also if the file has changed.
    pub(super) fn replay(self, mut each: impl FnMut(&Record)) -> Result<()> {
        let mut again = Outline::default();
        if self.dropped.count > 0 {
            records::read(self.file.clone(), self.sealed, &self.codec, &mut |record| {
                each(&record);
                again.add(&record);
                let is_done = again.count == self.dropped.count;
                if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        if again.hasher.finish() != self.dropped.hasher.finish() {
            return Err(self.file.changed());
        }
        self.kept.iter().for_each(each);
        Ok(())
    }
}

impl Outline {
    fn add(&mut self, record: &Record) {
        self.count += 1;
        std::mem::discriminant(record).hash(&mut self.hasher);
        match record {
            // A valid batch is bound to its segment and offset, and is written only once.
            Record::Batch(batch) => (batch.offset, batch.last_seq).hash(&mut self.hasher),
            Record::DamagedBatch(batch, slots) => (batch.offset, slots).hash(&mut self.hasher),
            Record::Faulty(payload) => (payload.number, payload.id).hash(&mut self.hasher),
            Record::Gap(gap) => (gap.from, gap.to).hash(&mut self.hasher),
            Record::State(_) | Record::DamagedState(..) | Record::MarkersMissing => {}
        }
    }
}
