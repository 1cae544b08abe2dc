//! Remembers where each group's entries are in the batches of a multi-group segment.
//!
//! A repair reads the entries of one group after another. Without this list, it would read the
//! batches of all groups once for each of them, and a batch that many groups share as often.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
    sync::{Arc, Mutex, PoisonError},
};

use super::{
    file::SegmentFile,
    scan::FoundBatch,
    walk::{WalkChecks, WalkEvent},
};
use crate::{
    batch::{BATCH_HEADER_LEN, GroupSection, GroupSections, Section, groups::GroupNumber},
    error::Result,
    layout::SegmentId,
};

/// For each group, its part of each batch that appends or rewrites its entries, in file order.
pub(crate) type Appends = BTreeMap<GroupNumber, Vec<BatchPart>>;

/// The bytes of a batch that hold one group's entries. All offsets are those in the file.
#[derive(Clone, Debug)]
pub(crate) struct BatchPart {
    /// The offset of the batch.
    pub(crate) batch: u32,
    /// The sections from the group's first one with entries to its last.
    pub(crate) sections: Range<u32>,
    /// The CRC of those sections, computed when the batch header was valid.
    pub(crate) sections_crc: u32,
    /// The bodies of those sections.
    pub(crate) bodies: Range<u32>,
}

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
    file.walk(sealed_len, WalkChecks::Basic, |event| {
        let (at, bytes) = match event {
            WalkEvent::Batch(at, bytes, _) => (at, bytes),
            WalkEvent::BadBody(bad) => (bad.at, bad.bytes),
            _ => return ControlFlow::Continue(()),
        };
        let Some(parts) = parts_of(at, bytes) else { return ControlFlow::Break(()) };
        for (number, part) in parts {
            appends.entry(number).or_default().push(part);
        }
        ControlFlow::Continue(())
    })?;
    Ok(appends)
}

/// Returns each group's part of a batch, or `None` if the batch lies beyond any valid segment.
fn parts_of(at: &FoundBatch, bytes: &[u8]) -> Option<Vec<(GroupNumber, BatchPart)>> {
    let mut spans: BTreeMap<GroupNumber, (Range<usize>, Range<usize>)> = BTreeMap::new();
    let mut all = GroupSections::of(&at.header, bytes);
    let position = |all: &GroupSections<'_>| at.header.metadata_len() - all.remaining_len();
    loop {
        let from = position(&all);
        let Some(Ok(GroupSection { number, body, .. })) = all.next() else { break };
        let (Section::Entries(run) | Section::Rewrite(run)) = body else { continue };
        if all.is_packed() {
            // Its sections and blocks cannot be decoded apart from each other.
            let bodies = at.header.metadata_len()..at.header.content_len();
            spans.insert(number, (BATCH_HEADER_LEN..bodies.start, bodies));
            continue;
        }
        let start = run.payload(0).0.start;
        let (sections, bodies) = spans.entry(number).or_insert((from..from, start..start));
        sections.end = position(&all);
        bodies.end = run.payload(run.count - 1).0.end;
    }
    let in_file = |offset: usize| u32::try_from(at.offset + offset as u64).ok();
    let shared_crc = bytes.get(BATCH_HEADER_LEN..at.header.metadata_len());
    let shared_crc = shared_crc.filter(|_| all.is_packed()).map(crc32fast::hash);
    let parts = spans.into_iter().map(|(number, (sections, bodies))| {
        let part = BatchPart {
            batch: in_file(0)?,
            sections: in_file(sections.start)?..in_file(sections.end)?,
            sections_crc: shared_crc.or_else(|| bytes.get(sections).map(crc32fast::hash))?,
            bodies: in_file(bodies.start)?..in_file(bodies.end)?,
        };
        Some((number, part))
    });
    parts.collect()
}
