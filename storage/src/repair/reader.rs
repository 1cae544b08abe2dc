//! Builds a regular [`LogReader`] over the intact entries of a damaged log, so that a node awaiting
//! repair can still serve entries to its peers.
//!
//! INVARIANT: the reader returns neither the payload nor the id of an entry that a lost batch may
//! have replaced.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    assess::{
        Assessment,
        ledger::{EntryRange, EntryStatus, Origin},
    },
    error::Result,
    fs::Fs,
    group::{
        GroupEntry, Version,
        index::{EntryIndex, IndexRow, TermRun},
    },
    layout::SegmentId,
    options::{OnDamage, Options},
    read::{
        LogReader,
        published::{PublishedLog, ReadShared},
    },
    segment::{Segment, file::SegmentFile},
};

/// Returns a reader over the intact entries of a single log. `store` is the result of reading the
/// damaged directory `fs` with `salvage`.
pub(crate) fn reader(fs: &dyn Fs, store: &Assessment, options: &Options) -> Result<LogReader> {
    let mut segments: BTreeMap<SegmentId, Arc<Segment>> = BTreeMap::new();
    // Opens each segment file once, however many ranges of entries it stores.
    let mut open_segment = |id: SegmentId| -> Result<Arc<Segment>> {
        if let Some(opened) = segments.get(&id) {
            return Ok(Arc::clone(opened));
        }
        let corrections = store.segment(id).map_or(&[][..], |found| &found.corrections);
        let segment = SegmentFile::open(fs, id)?.corrected(corrections).into_segment(0);
        if let Some(sealed) = store.segment(id).and_then(|found| found.sealed()) {
            segment.seal(sealed.sealed_len, sealed.last_seq);
        }
        Ok(Arc::clone(segments.entry(id).or_insert(Arc::new(segment))))
    };
    let ledger = &store.group0().ledger;
    let mut readable_rows = Vec::new();
    let mut term_runs = Vec::new();
    let mut refills = BTreeMap::new();
    for EntryRange { first, last, status, .. } in ledger.certain_ranges(0) {
        debug_assert_eq!(
            status.id(last),
            ledger.certain_id(last),
            "entries {first}..={last} would be served although they are suspect"
        );
        let run = status.id(first).map(|id| TermRun { first, term: id.term, tag: id.tag });
        term_runs.push(run.unwrap_or(TermRun::unknown(first)));
        if let EntryStatus::Intact { location, .. } = status {
            // Batch offsets fit in 32 bits in any segment that can be opened.
            let offset = u32::try_from(location.offset).unwrap_or(u32::MAX);
            let segment = open_segment(location.segment)?;
            if location.origin == Origin::Refill {
                refills.insert(first, (segment, offset));
            } else {
                readable_rows.push((segment, IndexRow::truncated(first, offset), last + 1));
            }
        }
    }
    let newest_segment = open_segment(store.newest().header.id)?;
    let index = EntryIndex::from_salvaged(readable_rows, term_runs, refills, newest_segment);
    let mut state = ledger.state.clone();
    state.hard_state.commit = store.group0().safe_commit();
    let version = Arc::new(Version { state, index, seq: store.last_seq });
    let options = options.clone().on_damage(OnDamage::Faulty);
    let shared = Arc::new(ReadShared::new(fs.root().to_path_buf(), &options, store.codec.clone()));
    let group = GroupEntry { number: 0, key: 0, corruption: None, version };
    Ok(LogReader { published: Arc::new(PublishedLog::new(group, shared)) })
}
