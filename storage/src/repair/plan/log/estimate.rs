//! Estimates the space that a rebuilt log takes in the new segment.

use std::ops::ControlFlow;

use super::{LogPlan, LogPlanner};
use crate::{
    batch::{
        Op,
        groups::write::{GroupOps, encode_groups},
    },
    entry::Entry,
    error::Result,
    repair::{build::BATCH_BYTES, cursor, replica::Source},
};

/// The estimated length of an entry in a segment, apart from its payload.
const ENTRY_OVERHEAD: u64 = 64;

impl LogPlanner<'_> {
    /// Estimates the bytes that `plan` adds to the new segment, beyond those of the replaced ones.
    pub(in crate::repair::plan) fn estimate_len(&self, plan: &LogPlan) -> Result<u64> {
        let mut len = 0;
        for source in &plan.sources {
            if self.ours.store.newest().header.confines_damage() {
                // Only the newest segment is replaced, so its length does not bound the entries'.
                len += self.measure(source)?;
            } else if source.theirs {
                len += (source.last - source.first + 1).saturating_mul(self.entry_overhead());
            }
        }
        Ok(len)
    }

    fn entry_overhead(&self) -> u64 {
        ENTRY_OVERHEAD + self.ours.store.codec.mode().entry_overhead()
    }

    /// Reads the entries of `source`, and returns their length in batches of the new segment.
    fn measure(&self, source: &Source) -> Result<u64> {
        let log = self.log_of(source).unwrap_or(self.ours);
        let mut len = 0;
        let mut batch = Vec::new();
        let mut plain_len = 0;
        cursor::read(log, source.first..=source.last, &mut |entry| {
            let is_last = entry.id.index == source.last;
            plain_len += entry.payload.len() as u64 + self.entry_overhead();
            batch.push(entry);
            if is_last || plain_len >= BATCH_BYTES {
                len += self.packed_len(&batch)?.unwrap_or(plain_len);
                batch.clear();
                plain_len = 0;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(len)
    }

    /// Returns the length of a batch with `entries`, if the directory packs its batches.
    fn packed_len(&self, entries: &[Entry]) -> Result<Option<u64>> {
        let encoding = self.ours.store.newest().header.encoding;
        let Some(compressor) = encoding.compressor_for_copies() else { return Ok(None) };
        let ops = &[Op::Entries(entries.into())];
        let part = GroupOps { number: 0, created: None, ops, is_destroyed: false };
        let len = encode_groups(&[part], u64::MAX, Some(&compressor))?.len() as u64;
        // The repair divides the entries into other batches and blocks.
        Ok(Some(len + len / 8))
    }
}
