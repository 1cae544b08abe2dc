//! What the log does for the snapshots in its directory; see `snapshot::space`.

use std::{sync::Arc, time::Instant};

use super::{Proof, Reclamation};
use crate::{
    batch::groups::GroupNumber,
    core::{Writer, reserve::SpaceReserve},
    entry::Index,
    error::Result,
    snapshot::space::{Effort, Hook, Need, Owner},
};

impl Owner for Reclamation {
    fn yield_space(&self, (group, effort, len): Need, keep: Hook<'_>) -> Option<Arc<()>> {
        let core = self.rotation.core();
        let claim = core.with_space(|space, stream| {
            // A snapshot can outlive the directory lock.
            stream.health.check_poison().ok()?;
            space.file_pool.release_all();
            Some(Arc::clone(&stream.sizing.claims))
        })?;
        let mut writer = None;
        let result = match effort {
            Effort::SpareFiles => Ok(()),
            Effort::Obsolete | Effort::Pass => self.reclaim_for_snapshot(effort, len),
            // If an append took this space, no later snapshot might fit, and so no trim follow.
            Effort::OlderSnapshots => {
                let removed =
                    self.remove_superseded(group, 0, &mut || writer = Some(core.slow_writer()));
                writer.get_or_insert_with(|| core.slow_writer());
                removed
            }
        };
        keep();
        drop(writer);
        core.report("reclaim space", result);
        Some(claim)
    }

    fn record_commit(&self, group: GroupNumber) {
        if group == 0 {
            return;
        }
        let mut writer = self.rotation.core().writer();
        // A removal deletes the files that exist when it is proven durable.
        if writer.groups.log(group).is_none()
            && !writer.retention.has_unproven_snapshots(&(group..=group))
            && writer.stream.health.check_poison().is_ok()
        {
            writer.retention.retry_snapshots([(group, None)].into());
            self.rotation.deleter().schedule_deletion(&mut writer);
        }
    }

    fn remove_superseded(&self, group: GroupNumber, min: Index, before: Hook<'_>) -> Result<()> {
        let (core, deleter) = (self.rotation.core(), self.rotation.deleter());
        let store = core.snapshots.of_group(group);
        let mark = |writer: &Writer| Some(writer.groups.log(group)?.newest().state.mark?.id);
        let oldest = store.listing()?.into_keys().next().map_or(Index::MAX, |name| name.index);
        let marked = mark(&core.writer()).filter(|id| id.index >= min && id.index > oldest);
        let Some(marked) = marked else { return Ok(()) };
        self.reclaim_for_snapshot(Effort::Obsolete, 0)?;
        let is_proven = |writer: &Writer| {
            mark(writer) == Some(marked)
                && !writer.retention.has_unproven_snapshots(&(group..=group))
                && !deleter.is_deferred(writer.space.is_full())
        };
        if !is_proven(&core.writer()) {
            return Ok(());
        }
        store.verify(marked)?;
        // A hold, a backup or the mark of an older snapshot may have come meanwhile.
        let _no_late_mark = deleter.await_late_marks();
        if is_proven(&core.writer()) {
            before();
            store.remove_older(marked, 1)?;
        }
        Ok(())
    }
}

impl Reclamation {
    fn reclaim_for_snapshot(&self, effort: Effort, len: u64) -> Result<()> {
        let core = self.rotation.core();
        self.preallocation.release(core);
        let mut reclaimer = self.reclaimer();
        core.health.check_poison()?;
        if effort == Effort::Obsolete {
            return reclaimer.delete_released(Proof::Marker);
        }
        let mut writer = core.slow_writer();
        let Writer { space, stream, last_written, .. } = &mut *writer;
        if !space.enter_pass_for(stream, len) {
            return Ok(());
        }
        // A snapshot is a write of the application, so the pass may replace the active segment.
        *last_written = stream.active().id();
        drop(writer);
        let result = reclaimer.delete_and_run_pass(Instant::now());
        core.with_space(SpaceReserve::resume_if_room);
        result
    }
}
