//! Measures what the rewrite of a packed segment would take, by encoding it without writing.
//!
//! The index counts each payload with its share of a compressed block, which can be many times too
//! much. Similar entries of separate batches shrink only when a rewrite joins them, and trimmed
//! entries that compressed badly pass most of their block on to the live ones.
//!
//! A pass tries every segment before it refuses a write, however long that takes. The results are not
//! stored, so with any limit a process that exits at a refusal could repeat the same trials for ever.
//!
//! INVARIANT: a trial only lowers what the planner expects a rewrite to take. It never sizes the
//! rewrite pool, so a result that is too low can cost writes, but no space.

use std::collections::BTreeMap;

use super::{batch::RewriteBatch, file_of, usual_batch_len};
use crate::{
    core::Core,
    envelope::Encoding,
    error::Result,
    layout::SegmentId,
    read::live_batches::WindowScan,
    space::{SegmentUsage, Usage},
};

/// A trial is due if it could find more garbage than the segment's length divided by this number.
const GAIN_DIVISOR: u64 = 8;

/// Whether a segment gets another trial after some of its entries were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    Never,
    AfterDrops,
}

/// The trials of the sealed segments.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    finished: BTreeMap<SegmentId, Trial>,
    running: Option<(SegmentId, WindowScan, Trial)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Trial {
    /// The live bytes according to the index, when the trial began.
    estimate: u64,
    /// The entries that the scan has found: their bytes on disk, and their plain payloads.
    found_len: u64,
    plain_len: u64,
    /// The length of their new batches.
    encoded_len: u64,
}

impl Trial {
    /// What the rewrite takes. Entries that a scan omits, such as faulty ones, keep their estimate.
    const fn len(&self) -> u64 {
        self.encoded_len + self.estimate.saturating_sub(self.found_len)
    }

    /// About the least that it takes once the index's estimate has fallen to `live`, which is the
    /// case if no dropped entry was compressible.
    fn len_min(&self, live: u64) -> u64 {
        let dropped = u128::from(self.estimate.saturating_sub(live));
        let plain = dropped * u128::from(self.plain_len) / u128::from(self.estimate.max(1));
        self.len().saturating_sub(plain.try_into().unwrap_or(u64::MAX))
    }
}

impl Trials {
    /// Lowers the live bytes of `usage` to the results, and names the oldest segment that is due.
    pub(crate) fn apply(&mut self, core: &Core, usage: &mut Usage, repeat: Repeat) {
        let oldest = usage.segments[0].id;
        self.finished.retain(|id, _| *id >= oldest);
        self.running.take_if(|(id, ..)| *id < oldest);
        let chain = core.writer().stream.chain().to_vec();
        let sealed_count = usage.segments.len() - 1;
        let sealed = &mut usage.segments[..sealed_count];
        for file in chain.iter().filter(|it| it.header.encoding == Encoding::Packed) {
            let Ok(at) = sealed.binary_search_by_key(&file.id(), |it| it.id) else { continue };
            let estimate = sealed[at];
            let mut live_min = 0;
            if let Some(trial) = self.finished.get(&estimate.id) {
                // Only a segment without live entries may count as dead.
                sealed[at].live = estimate.live.min(trial.len().max(1));
                live_min = match repeat {
                    Repeat::Never => sealed[at].live,
                    Repeat::AfterDrops => trial.len_min(estimate.live),
                };
            }
            if sealed[at].live.saturating_sub(live_min) > estimate.end / GAIN_DIVISOR {
                usage.uncertain.get_or_insert(estimate);
            }
        }
    }

    /// Encodes the next window of `segment`. Returns its length, which is 0 once the trial has ended.
    ///
    /// # Errors
    /// `Io` for a shortage.
    pub(crate) fn advance(&mut self, core: &Core, segment: SegmentUsage) -> Result<u64> {
        let new = || (segment.id, WindowScan::default(), Trial::default());
        let running = self.running.take().filter(|(id, ..)| *id == segment.id);
        let (id, mut scan, mut trial) = running.unwrap_or_else(new);
        trial.estimate = trial.estimate.max(segment.live);
        let keep_going = || !core.worker_wake.is_stopped();
        let max = usual_batch_len(&core.options);
        let file = file_of(core, id);
        let window = file.map(|file| scan.next_window(&file, &core.logs(), max, keep_going));
        let Some(window) = window.transpose()?.filter(|it| !it.batches.is_empty()) else {
            self.finished.insert(id, trial);
            return Ok(0);
        };
        trial.found_len += window.len;
        trial.plain_len += window.plain_len;
        let len = RewriteBatch::total_len(&RewriteBatch::shortest(core, window)?);
        trial.encoded_len += len;
        self.running = Some((id, scan, trial));
        Ok(len)
    }
}

#[cfg(test)]
#[cfg(feature = "compression")]
mod tests;
