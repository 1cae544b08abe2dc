//! Estimates the space that a rebuilt log takes in the new segment.

use super::{LogPlan, LogPlanner};
use crate::{
    assess::entries::read_unordered,
    batch::{
        Op,
        groups::write::{GroupOps, encode_groups},
    },
    entry::Entry,
    error::Result,
    repair::build::{BATCH_BYTES, SEGMENT_MAX},
};

/// The estimated length of an entry in a segment, apart from its payload.
const ENTRY_OVERHEAD: u64 = 64;
/// The most bytes of entries that wait to be measured, over all logs. Measuring them early can only
/// overestimate, because short batches compress less.
const PENDING_MAX: u64 = 32 << 20;

/// Entries of one source that would share a batch.
#[derive(Default)]
struct Pending {
    /// The position of their log.
    log: usize,
    entries: Vec<Entry>,
    plain_len: u64,
}

impl LogPlanner<'_> {
    /// Estimates the bytes that each plan adds to the new segment, beyond those of the replaced ones.
    pub(in crate::repair::plan) fn estimate_lens(logs: &[(&Self, &LogPlan)]) -> Result<Vec<u64>> {
        let mut lens = vec![0; logs.len()];
        let mut wanted = Vec::new();
        let mut pending = Vec::new();
        for (log, (planner, plan)) in logs.iter().enumerate() {
            let emptied_len = plan.emptied_count.saturating_mul(planner.entry_overhead());
            lens[log] += emptied_len.min(SEGMENT_MAX);
            for source in &plan.sources {
                if planner.ours.store.newest().header.confines_damage() {
                    // Only the newest segment is replaced, so its length does not bound the entries'.
                    let from = planner.log_of(source).unwrap_or(planner.ours);
                    wanted.push(from.entries(source.first..=source.last));
                    pending.push(Pending { log, ..Pending::default() });
                } else if source.theirs {
                    let count = source.last - source.first + 1;
                    lens[log] += count.saturating_mul(planner.entry_overhead());
                }
            }
        }
        let mut measure = |batch: &mut Pending| {
            lens[batch.log] += logs[batch.log].0.measure(batch)?;
            Result::<()>::Ok(())
        };
        let mut pending_len = 0;
        read_unordered(&wanted, |request, entry| {
            let batch = &mut pending[request];
            let len = entry.payload.len() as u64 + logs[batch.log].0.entry_overhead();
            batch.entries.push(entry);
            batch.plain_len += len;
            pending_len += len;
            if batch.plain_len >= BATCH_BYTES {
                pending_len -= batch.plain_len;
                measure(batch)?;
            } else if pending_len >= PENDING_MAX {
                pending_len = 0;
                pending.iter_mut().try_for_each(&mut measure)?;
            }
            Ok(())
        })?;
        pending.iter_mut().try_for_each(measure).map(|()| lens)
    }

    fn entry_overhead(&self) -> u64 {
        ENTRY_OVERHEAD + self.ours.store.codec.mode().entry_overhead()
    }

    /// Empties `batch`, and returns its length in the new segment.
    fn measure(&self, batch: &mut Pending) -> Result<u64> {
        let mut entries = std::mem::take(&mut batch.entries);
        let plain_len = std::mem::take(&mut batch.plain_len);
        // Rewritten entries arrive after later ones.
        entries.sort_unstable_by_key(|entry| entry.id.index);
        let runs = entries.chunk_by(|a, b| a.id.index + 1 == b.id.index);
        let packed: Result<Option<u64>> = runs.map(|run| self.packed_len(run)).sum();
        Ok(packed?.unwrap_or(plain_len))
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
