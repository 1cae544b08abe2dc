//! Measures how far the index may understate the live bytes of a segment with compressed blocks.
//!
//! The index divides a block among its payloads by their plain lengths. If the dead ones compressed
//! better than the live ones, a rewrite takes more than that share: up to the plain length of the
//! live payloads, but no more than the block. A rewrite that keeps the blocks also keeps the header
//! of each batch, block and section, whereas the index counts one header per group.

use std::{mem, sync::Arc};

use crate::{
    batch::{PACKED_BATCH_OVERHEAD_MAX, compact::compact_run_len, packed::BLOCK_ROW_LEN},
    entry::Index,
    error::Result,
    read::{published::PublishedLog, runs::RunScan},
    segment::Segment,
};

/// Returns the most bytes by which a rewrite of `segment` exceeds the shares of its live payloads.
/// Bytes before `end` that the scan does not reach count in full.
///
/// `logs` are in the order of their numbers, and each counts as trimmed before `first_of` it.
///
/// # Errors
/// `Io` for a shortage.
pub(crate) fn excess_len_max(
    segment: &Segment,
    end: u64,
    logs: &[Arc<PublishedLog>],
    first_of: impl Fn(&PublishedLog) -> Index,
) -> Result<u64> {
    let mut scan = RunScan::default();
    let mut len_max = 0_u64;
    let mut shares = 0;
    let mut scanned_end = 0;
    while scanned_end < end {
        let batch_end = scan.next_batch(segment, |runs, payloads| {
            // The stored bytes of the current block that no live payload has claimed.
            let mut unclaimed = 0..0;
            // The first live entry takes each header.
            let mut batch_header = PACKED_BATCH_OVERHEAD_MAX;
            for run in runs {
                let Ok(at) = logs.binary_search_by_key(&run.number, |log| log.number) else {
                    continue;
                };
                let log = &logs[at];
                let version = log.version();
                let first = run.indexes.start.max(version.state.first).max(first_of(log));
                let last = run.run.id(run.run.last());
                let mut section_header = compact_run_len(run.number, last, run.run.count);
                for index in first..run.indexes.end.min(version.state.next) {
                    // After an error, the entry counts as live, because the result is an upper
                    // bound.
                    if log.extent(&version, index).is_ok_and(|it| !run.is_in(&it)) {
                        continue;
                    }
                    len_max += mem::take(&mut batch_header) + mem::take(&mut section_header);
                    let plain = run.payload_range(index);
                    if plain.is_empty() {
                        continue;
                    }
                    let stored = payloads.stored_range(plain.clone());
                    if stored.end != unclaimed.end {
                        unclaimed = stored;
                        len_max += BLOCK_ROW_LEN as u64;
                    }
                    let len = plain.len().min(unclaimed.len());
                    unclaimed.start += len;
                    len_max += len as u64;
                    shares += payloads.share(plain);
                }
            }
        })?;
        let Some(batch_end) = batch_end else { break };
        scanned_end = batch_end;
    }
    Ok(len_max.saturating_sub(shares) + end.saturating_sub(scanned_end))
}
