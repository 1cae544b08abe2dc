//! Syncs the active segment and records the result. `stream::watermark` decides which thread syncs.
//!
//! INVARIANT: batches are synced outside the writer lock, except during a rotation. A sync's
//! coverage is captured before it starts.

use std::sync::MutexGuard;

use super::{Core, Writer, tail::Released};
use crate::{
    error::{Error, Result},
    fs::SyncPoint,
    metrics,
    segment::Segment,
    stream::{Occasion, Unwritable, offsets::SyncCoverage, stall::IoSlot},
};

/// The result of a sync. After all but the first, the log needs a new segment.
#[must_use]
pub(crate) enum SyncOutcome {
    Durable,
    /// The sync has succeeded, but the batches that arrived meanwhile could not be written.
    DurableButUnwritable,
    /// An earlier failure has left batches that cannot be synced in this segment.
    Unwritable,
    Failed(Error),
}

impl Core {
    /// Syncs everything written so far. Calls `on_release` if that makes files obsolete.
    ///
    /// # Errors
    /// `Poisoned`.
    pub(crate) fn sync_active(
        &self,
        _sync_guard: &MutexGuard<'_, ()>,
        on_release: impl FnOnce(&mut Writer),
    ) -> Result<SyncOutcome> {
        let begun = {
            let mut writer = self.writer();
            writer.stream.health.check_poison()?;
            if writer.groups.has_unmarked_creations() {
                // DURABILITY: this sync covers the marker. If that cannot be written, the creations
                // are durable like entries, in one copy, until the next marker or State.
                let _ = writer.write_marker(Occasion::Running);
            }
            writer.stream.begin_sync()
        };
        let (segment, covered) = match begun {
            Ok(Some(begun)) => begun,
            Ok(None) => return Ok(SyncOutcome::Durable),
            Err(Unwritable) => return Ok(SyncOutcome::Unwritable),
        };
        let started = std::time::Instant::now();
        // DURABILITY: every acknowledged batch relies on this fdatasync. Its coverage was captured
        // above and includes only completed writes.
        let result = self.sync_file(&segment, SyncPoint::Batches);
        let took = started.elapsed();
        metrics::record(metrics::FSYNC_DURATION, took);
        if let Err(e) = result {
            return Ok(SyncOutcome::Failed(e));
        }
        let mut writer = self.writer();
        writer.stream.record_sync_time(took);
        let evicted = self.record_sync(&mut writer, covered, on_release)?;
        // If there are waiters, the next sync starts immediately and flushes the buffer.
        if !self.watermark.is_awaited()
            && let Err(e) = writer.stream.end_syncs()
        {
            tracing::warn!(error = %e, "failed to write buffered batches; rotating");
            drop(writer);
            return Ok(SyncOutcome::DurableButUnwritable);
        }
        drop(writer);
        drop(evicted);
        Ok(SyncOutcome::Durable)
    }

    /// Records a successful sync. The caller drops the result after releasing the lock.
    pub(crate) fn record_sync(
        &self,
        writer: &mut Writer,
        covered: SyncCoverage,
        on_release: impl FnOnce(&mut Writer),
    ) -> Result<Released> {
        writer.stream.synced(covered)?;
        let evicted = writer.evict();
        self.watermark.advance(covered.seq);
        if std::mem::take(&mut writer.activity.is_worker_resting) {
            // An idle marker may be due now.
            self.worker_wake.now();
        }
        let proven = writer.stream.offsets().synced_marker_seq();
        if writer.retention.prove(proven) {
            on_release(writer);
        }
        Ok(evicted)
    }

    /// Calls fdatasync, unless a crash test omits this sync point.
    pub(crate) fn sync_file(&self, segment: &Segment, point: SyncPoint) -> Result<()> {
        debug_assert!(self.is_sync_locked(), "{point:?} runs without the sync lock");
        if self.options.test_switches.omitted_sync.is(point) {
            return Ok(());
        }
        let _io = self.read_shared.pending_io.begin(IoSlot::Sync);
        // DURABILITY: each caller documents the guarantee that relies on this call.
        segment.sync()
    }
}
