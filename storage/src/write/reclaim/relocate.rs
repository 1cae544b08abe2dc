//! Moves the entries of a small single log to the active segment. Its format has no rewrites, so one
//! atomic batch truncates all of its entries and appends them again.
//!
//! INVARIANT: a move changes nothing in the log, and drops no entry that it has not read intact.
//!
//! A move needs room for two more copies of the log, and no hold or backup. Because it is one
//! batch, damage to its header affects all entries.

use std::{ops::Range, sync::Arc};

use crate::{
    batch::{Op, stored::StoredEntries},
    core::Core,
    entry::Index,
    error::Result,
    group::{Version, plan_relocation},
    layout::SegmentId,
    space::plan::small_len_max,
    write::{
        admission::lock_for_rewrite,
        batch::{BatchWrite, group_ops},
        reclaim::rewrite::read_stored,
        rotation::Rotation,
    },
};

/// The live entries of a single log that were in sealed segments at one time.
pub(super) struct SealedEntries {
    /// The active segment at that time.
    active: SegmentId,
    indexes: Range<Index>,
    stored: StoredEntries,
}

impl SealedEntries {
    /// Reads them without the writer lock. Returns `None` if the log cannot be moved.
    pub(super) fn read(core: &Core) -> Option<Self> {
        // The copies get a new digest, so an earlier check must not vouch for what is read now.
        core.writer().stream.chain().iter().for_each(|segment| segment.verified.check_again());
        let version = core.group0.version();
        let indexes = version.state.first..sealed_end(&version);
        let stored = read_all(core, &version, indexes.clone())?;
        // A failure to read the newer entries under the lock counts as a race, and is retried.
        read_all(core, &version, indexes.end..version.state.next)?;
        let active = version.index.active_header().id;
        core.group0.faulty_entries().is_empty().then_some(Self { active, indexes, stored })
    }

    /// Moves all of the log's entries to the active segment. Returns whether it has.
    pub(super) fn append_again(&self, rotation: &Rotation) -> Result<bool> {
        let core = rotation.core();
        let log = &core.group0;
        let write = BatchWrite { logs: &[log], parts: &[group_ops(log, &[])] };
        let mut planned = None;
        let writer = lock_for_rewrite(rotation, |writer| {
            // On a full disk, the batch could take the segment reserve, as rewrites may.
            if !writer.allows_upkeep() {
                return Ok(None);
            }
            if !planned.as_ref().is_some_and(|batch| write.is_unchanged_since(batch)) {
                let version = log.version();
                let Some(ops) = self.ops_for(core, &version) else { return Ok(None) };
                let batch = plan_relocation(&group_ops(log, &ops), &version)?;
                // It bypasses the checks of committed entries, so it must not change anything.
                planned = Some(batch)
                    .filter(|batch| batch.effects[0].after == version.state.without_slots());
            }
            Ok(planned.as_mut().map(|batch| writer.prepare(write, batch)))
        })?;
        let (Some(mut writer), Some(mut batch)) = (writer, planned) else { return Ok(false) };
        write.commit(core, &mut writer, &mut batch)?;
        Ok(true)
    }

    /// The operations that store all entries of a later `version` again.
    fn ops_for(&self, core: &Core, version: &Arc<Version>) -> Option<Vec<Op<'static>>> {
        // Until the next rotation, writes can only drop sealed entries and add others after them.
        let kept = version.state.first..sealed_end(version);
        let is_subset = self.indexes.start <= kept.start && kept.end <= self.indexes.end;
        if version.index.active_header().id != self.active || kept.is_empty() || !is_subset {
            return None;
        }
        let position = |index| usize::try_from(index - self.indexes.start).expect("it was read");
        let mut old = self.stored.clone();
        old.keep(position(kept.start)..position(kept.end));
        // The newer entries are few, and usually in memory.
        let new = read_all(core, version, kept.end..version.state.next)?;
        let [old, new] = [old, new].map(|entries| Op::Stored(Box::new(entries)));
        Some(vec![Op::TruncateFrom(kept.start), old, new])
    }
}

/// Reads entries of a single log. Returns `None` if one is unreadable, or if they take far more
/// memory than a small log takes space, as compressed ones can.
fn read_all(core: &Core, version: &Arc<Version>, indexes: Range<Index>) -> Option<StoredEntries> {
    let len_max = 2 * small_len_max(&core.options);
    let stored = read_stored(&core.group0, version, indexes.clone(), len_max, None);
    (stored.entries().len() as u64 == indexes.end - indexes.start).then_some(stored)
}

/// The end of the live entries that are in sealed segments. They precede all others.
fn sealed_end(version: &Version) -> Index {
    let end = version.index.sealed_bounds().map_or(0, |(_, end)| end);
    end.clamp(version.state.first, version.state.next)
}
