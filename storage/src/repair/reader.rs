//! Builds a regular [`LogReader`] over the intact entries of a damaged log, so that a node awaiting
//! repair can still serve entries to its peers.
//!
//! INVARIANT: the reader returns neither the payload nor the id of an entry that a lost batch may
//! have replaced.

use std::{
    collections::{BTreeMap, btree_map::Entry as Slot},
    sync::Arc,
};

use crate::{
    error::Result,
    fs::Fs,
    group::{
        Version,
        index::{EntryIndex, IndexRow, TermRun},
    },
    layout::SegmentId,
    options::{OnDamage, Options},
    read::{
        LogReader,
        batch_cache::{BatchCache, DurablePoint},
        published::{PublishedLog, ReadShared},
    },
    repair::{
        ledger::{EntryStatus, Origin},
        salvage::Salvage,
    },
    segment::{Segment, file::SegmentFile},
};

/// Returns a reader over the intact entries of the single log `store`, which was salvaged from `fs`.
pub(crate) fn reader(fs: &dyn Fs, store: &Salvage, options: &Options) -> Result<LogReader> {
    let mut segments: BTreeMap<SegmentId, Arc<Segment>> = BTreeMap::new();
    let mut open = |id: SegmentId| -> Result<Arc<Segment>> {
        let slot = match segments.entry(id) {
            Slot::Occupied(known) => return Ok(Arc::clone(known.get())),
            Slot::Vacant(slot) => slot,
        };
        let SegmentFile { file, path, header, len, .. } = SegmentFile::open_any(fs, id)?;
        let segment = Segment::new(header, file, path, 0, len);
        if let Some(sealed) = store.segment(id).and_then(|found| found.sealed) {
            segment.seal(sealed.sealed_len, sealed.last_seq);
        }
        Ok(Arc::clone(slot.insert(Arc::new(segment))))
    };
    let ledger = &store.group0().ledger;
    let (mut held, mut runs, mut refills) = (Vec::new(), Vec::new(), BTreeMap::new());
    let mut at = ledger.state.first;
    while at < ledger.state.next {
        let last = ledger.same_status_until(at);
        let known =
            ledger.range_at(at).map(|range| range.status).filter(|_| !ledger.may_be_replaced(at));
        let id = known.and_then(|known| known.id(at));
        runs.push(id.map_or(TermRun::unknown(at), |id| TermRun {
            first: at,
            term: id.term,
            tag: id.tag,
        }));
        if let Some(EntryStatus::Intact { location, .. }) = known {
            // Batch offsets fit in 32 bits in any segment that can be opened.
            let offset = u32::try_from(location.offset).unwrap_or(u32::MAX);
            let segment = open(location.segment)?;
            if location.origin == Origin::Refill {
                refills.insert(at, (segment, offset));
            } else {
                held.push((segment, IndexRow::truncated(at, offset), last + 1));
            }
        }
        at = last + 1;
    }
    let top = open(store.newest().header.id)?;
    let id = top.id();
    let map = EntryIndex::from_salvaged(held, runs, refills, top);
    let mut state = ledger.state.clone();
    state.hard_state.commit = store.group0().safe_commit();
    let version = Arc::new(Version { state, index: map, seq: store.last_seq });
    let base = DurablePoint { end: 0, seq: 0 };
    let recent = BatchCache::new(id, base, Vec::new(), false);
    let options = options.clone().on_damage(OnDamage::Faulty);
    let memory = Arc::new(ReadShared::new(fs.root().to_path_buf(), &options, recent));
    Ok(LogReader { published: Arc::new(PublishedLog::new(0, memory, version)) })
}
