//! Remembers which batches of a multi-group segment hold each group's appended entries.
//!
//! A repair reads the entries of one group after another. Without this list, it would scan the
//! batches of all groups once for each of them.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
    sync::{Arc, Mutex, PoisonError},
};

use super::{file::SegmentFile, walk::WalkEvent};
use crate::{
    batch::{change::Change, groups::GroupNumber},
    error::Result,
    layout::SegmentId,
};

/// For each group, the byte ranges of the batches that append to it, in file order.
pub(crate) type Appends = BTreeMap<GroupNumber, Vec<Range<u32>>>;

/// The [`Appends`] of the segments that have been asked for. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppendCache(Arc<Mutex<BTreeMap<SegmentId, Arc<Appends>>>>);

impl AppendCache {
    /// Returns the appends of `file`, which is scanned on the first call for its id.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn of(&self, file: &SegmentFile, sealed_len: Option<u64>) -> Result<Arc<Appends>> {
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(appends) = cache.get(&file.header.id) {
            return Ok(Arc::clone(appends));
        }
        let appends = Arc::new(scan(file, sealed_len)?);
        cache.insert(file.header.id, Arc::clone(&appends));
        Ok(appends)
    }
}

fn scan(file: &SegmentFile, sealed_len: Option<u64>) -> Result<Appends> {
    let mut appends = Appends::new();
    file.walk(sealed_len, false, |event| {
        let (at, changes) = match event {
            WalkEvent::Batch(at, _, changes) => (at, changes),
            WalkEvent::BadBody(bad) => (bad.at, bad.changes),
            _ => return ControlFlow::Continue(()),
        };
        let (Ok(start), Ok(end)) = (u32::try_from(at.offset), u32::try_from(at.end())) else {
            return ControlFlow::Break(());
        };
        for group in changes.per_group() {
            if group.changes.iter().any(|change| matches!(change, Change::Entries(_))) {
                appends.entry(group.number).or_default().push(start..end);
            }
        }
        ControlFlow::Continue(())
    })?;
    Ok(appends)
}
