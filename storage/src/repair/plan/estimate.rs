//! Estimates the space that a rebuilt log takes in the new segment.

use super::log::LogPlan;
use crate::{
    assess::{Assessment, entries::read_unordered},
    batch::{
        Op,
        groups::write::{GroupOps, encode_groups},
    },
    entry::Entry,
    envelope::BlockCompressor,
    error::Result,
    repair::{
        build::{BATCH_BYTES, SEGMENT_MAX},
        fingerprints::Pair,
    },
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
    /// Kept only if the directory packs its batches.
    entries: Vec<Entry>,
    plain_len: u64,
}

/// Estimates the bytes that each plan adds to the new segment of `store`, beyond those of the
/// replaced ones.
pub(super) fn estimate_lens(store: &Assessment, logs: &[(Pair<'_>, &LogPlan)]) -> Result<Vec<u64>> {
    let header = &store.newest().header;
    let compressor = header.encoding.compressor_for_copies();
    let overhead = ENTRY_OVERHEAD + store.codec.mode().entry_overhead();
    let mut lens = vec![0; logs.len()];
    let mut wanted = Vec::new();
    let mut pending = Vec::new();
    for (log, ((ours, theirs), plan)) in logs.iter().enumerate() {
        lens[log] += plan.emptied_count.saturating_mul(overhead).min(SEGMENT_MAX);
        for source in &plan.sources {
            if header.confines_damage() {
                // Only the newest segment is replaced, so its length does not bound the entries'.
                let from = theirs.filter(|_| source.theirs).unwrap_or(*ours);
                wanted.push(from.entries(source.first..=source.last));
                pending.push(Pending { log, ..Pending::default() });
            } else if source.theirs {
                lens[log] += (source.last - source.first + 1).saturating_mul(overhead);
            }
        }
    }
    let mut measure = |batch: &mut Pending| -> Result<()> {
        lens[batch.log] += batch.take_len(compressor.as_ref())?;
        Ok(())
    };
    let mut pending_len = 0;
    read_unordered(&wanted, |request, entry| {
        let batch = &mut pending[request];
        let len = entry.payload.len() as u64 + overhead;
        batch.entries.extend(compressor.is_some().then_some(entry));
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

impl Pending {
    /// Empties the batch, and returns its length in the new segment.
    fn take_len(&mut self, compressor: Option<&BlockCompressor>) -> Result<u64> {
        let mut entries = std::mem::take(&mut self.entries);
        let plain_len = std::mem::take(&mut self.plain_len);
        let packed_len = |run: &[Entry]| {
            let ops = &[Op::Entries(run.into())];
            let part = GroupOps { number: 0, created: None, ops, is_destroyed: false };
            let len = encode_groups(&[part], u64::MAX, compressor)?.len() as u64;
            // The repair divides the entries into other batches and blocks.
            Ok(len + len / 8)
        };
        // Rewritten entries arrive after later ones.
        entries.sort_unstable_by_key(|entry| entry.id.index);
        let runs = entries.chunk_by(|a, b| a.id.index + 1 == b.id.index);
        if compressor.is_some() { runs.map(packed_len).sum() } else { Ok(plain_len) }
    }
}
