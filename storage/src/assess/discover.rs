//! Finds the segments of the chain, from newest to oldest, and reports the links that are broken.
//!
//! `chain` has the rules, which an open applies too. After a lost segment, this module continues
//! with the next older one, whose sealed length may then be unknown.
//!
//! The newest segment is read first. The assessment of a log that is in use therefore describes the
//! time at which it began.

use super::{
    AssessedSegment, Assessment, Depth, IndexUse, Request,
    chain::{ChainBreak, ChainWalk, Link, OlderEntries, Writers, end_without_successor},
    contents::GroupContents,
    defect::{Defect, Scope},
    finding::{Code, Finding},
    newest::NewestRecords,
    records::{self, SegmentScan},
    site::Site,
};
use crate::{
    error::{Evidence, Reason, Result, unless_lost},
    group::index::{file::IndexFile, load::shows_successor},
    layout::{SegmentId, index_name},
    segment::{
        file::SegmentFile,
        flipped::Correction,
        header::{BATCHES_OFFSET, SegmentHeader},
        segment_path,
    },
};

/// The segments of the chain, and the contents of the last one.
pub(super) struct Chain {
    /// Oldest first.
    pub(super) older: Vec<AssessedSegment>,
    pub(super) newest: AssessedSegment,
    pub(super) records: Option<NewestRecords>,
    /// `None` after a read error.
    pub(super) scan: Option<SegmentScan>,
}

/// Finds the chain and adds its defects to `store`. Returns `None` if no header is readable.
pub(super) fn discover(request: Request<'_>, store: &mut Assessment) -> Option<Chain> {
    let mut discovery = Discovery { request, store, reachable: Some(SegmentId::MAX) };
    let mut chain = discovery.find_newest()?;
    discovery.follow(&mut chain);
    trust_indexes(&mut chain, store.is_newest_lost);
    Some(chain)
}

/// Decides whether the replay may follow index files. An open that finds a group corrupt rebuilds
/// one from the damaged segment, so the newest segment must show that this has not happened.
/// No index file makes up for a lost segment.
fn trust_indexes(chain: &mut Chain, is_newest_lost: bool) {
    let Chain { older, newest, scan, .. } = chain;
    let has_sound_groups = |scan: &SegmentScan| {
        let has_lost_changes = scan.defects.iter().any(|it| it.scope.writers().is_some());
        scan.recorded_corrupt.is_empty() && !(has_lost_changes && newest.header.confines_damage())
    };
    let is_sound = !is_newest_lost
        && scan.as_ref().is_some_and(has_sound_groups)
        && older.iter().all(|segment| segment.has_successor);
    for segment in older {
        segment.is_index_trusted = Some(is_sound);
    }
}

struct Discovery<'a, 's> {
    request: Request<'a>,
    store: &'s mut Assessment,
    /// The newest segment that an open reaches after the lost ones so far.
    reachable: Option<SegmentId>,
}

impl Discovery<'_, '_> {
    /// Reads the newest segment that shows which groups exist.
    fn find_newest(&mut self) -> Option<Chain> {
        let mut candidates = self.store.headers.valid.values().rev().copied();
        let (header, len) = candidates.next()?;
        let older = candidates.next();
        let mut chain = self.read_newest(&header, len);
        // The end of State and a marker both record the next group number, which is at least 1.
        let lacks_groups = |scan: &mut SegmentScan| {
            header.format.lists_groups() && scan.has_gap && scan.latest.shared.next_group == 0
        };
        if let Some((older, len)) = older
            && let Some(scan) = chain.scan.take_if(lacks_groups)
        {
            // Treat the segment as lost, as if both copies of its header were corrupt.
            self.store.defects.extend(scan.defects);
            self.store.omitted += scan.omitted;
            return Some(self.read_newest(&older, len));
        }
        Some(chain)
    }

    /// Returns a chain of only this segment.
    fn read_newest(&mut self, header: &SegmentHeader, len: u64) -> Chain {
        let fs = self.request.fs;
        self.store.log_id = header.log_id;
        let is_newest_file = header.id == self.store.headers.newest;
        self.store.is_newest_lost = !is_newest_file || self.has_lost_successor(header);
        let end = self.store.is_newest_lost.then(|| end_without_successor(fs, header));
        let sealed = end.and_then(|end| self.value(end)?);
        let mut records = None;
        let mut corrections: Vec<Correction> = Vec::new();
        let scan = SegmentFile::open(fs, header.id).and_then(|file| {
            loop {
                let file = file.clone().corrected(&corrections);
                let codec = self.request.entry_codec();
                let scan = records.insert(NewestRecords::new(file, sealed, codec)).read()?;
                let corrected = corrections.last().map_or(0, |last| last.offset);
                match scan.ending.correction {
                    Some(next) if is_newest_file && next.offset > corrected => {
                        corrections.push(next)
                    }
                    _ => return Ok(scan),
                }
            }
        });
        let sealed_len = sealed.map(|sealed| sealed.sealed_len);
        let newest =
            AssessedSegment { sealed_len, corrections, ..AssessedSegment::new(*header, len, None) };
        Chain { older: Vec::new(), newest, records, scan: self.value(scan) }
    }

    /// Checks the index file of the newest segment. Only a sealed segment has one.
    fn has_lost_successor(&mut self, header: &SegmentHeader) -> bool {
        let Request { fs, inventory, .. } = self.request;
        let id = header.id;
        // If a running writer has sealed the segment since the listing, its successor is not lost.
        // The file then still has every batch that was synced at the time of the listing.
        let shown = inventory.indexes.contains_key(&id).then(|| shows_successor(fs, header));
        let Some(is_sealed) = shown.and_then(|shown| self.value(shown)) else { return false };
        if is_sealed {
            let name = index_name(id);
            let detail = format!(
                "the index file {name} shows that segment {id} was sealed, so a newer one existed"
            );
            let successor = segment_path(fs, id.saturating_add(1));
            self.store.index_findings.push(Finding::error(Code::W301, successor, detail));
        } else {
            self.report_index(id, "it belongs to no sealed segment and will be rebuilt or deleted");
        }
        is_sealed
    }

    /// Adds the older segments to `chain`.
    fn follow(&mut self, chain: &mut Chain) {
        let Request { fs, inventory, .. } = self.request;
        let newest = &chain.newest.header;
        let scan = chain.scan.as_ref();
        let shared = scan.map(|scan| scan.latest.shared).unwrap_or_default();
        // Even an obsolete segment may have the value of a slot that a single log's State has lost.
        let with_slots = scan.filter(|scan| !scan.bad_slots.is_latest(0, BATCHES_OFFSET));
        let group0 =
            with_slots.and_then(|scan| scan.groups.get(&0)).filter(|it| it.initial.is_some());
        let first = group0.map(|contents| contents.first);
        let walk = ChainWalk::new(fs, &inventory.segments, newest, shared, first);
        // If only one segment file is being inspected, do not follow its predecessor link.
        let older = group0.and_then(GroupContents::older_entries);
        let mut next = walk.next(newest, older).filter(|_| !fs.is_part());
        let needs_older_entries = !newest.format.records_oldest_segment();
        while let Some(mut segment) = next.and_then(|link| self.resolve(&walk, link)) {
            segment.is_cut_off = Some(segment.header.id) > self.reachable;
            let checked = self.check_index(&mut segment);
            self.value(checked);
            let older = needs_older_entries.then(|| self.older_entries(&segment)).flatten();
            next = walk.next(&segment.header, older);
            chain.older.push(segment);
        }
        chain.older.reverse();
        let ids = chain.older.iter().map(|segment| segment.header.id).chain([newest.id]).collect();
        self.store.foreign = self.value(walk.foreign(&ids)).unwrap_or_default();
    }

    fn older_entries(&mut self, segment: &AssessedSegment) -> Option<OlderEntries> {
        if segment.index.is_used() {
            return segment.groups.get(&0)?.older_entries();
        }
        let file = SegmentFile::open(self.request.fs, segment.header.id);
        let scan = self.value(file.and_then(|file| records::scan(file, segment.sealed())))?;
        scan.groups.get(&0)?.older_entries()
    }

    /// Returns the segment that `link` names or, if that is lost, the next older one.
    fn resolve(&mut self, walk: &ChainWalk<'_>, link: Link) -> Option<AssessedSegment> {
        let fs = self.request.fs;
        let id = link.record.id;
        let path = segment_path(fs, id);
        let named = format!("the file that segment {} names as its predecessor", link.successor);
        let lost =
            |finding, reason| Defect::new(Site::of(id), finding).because(reason, Evidence::Chain);
        let other = || Finding::error(Code::W302, &path, format!("not {named}"));
        let headers = &self.store.headers;
        let defect = match headers.valid.get(&id) {
            Some(&(header, len)) => match walk.check(&link, &header) {
                Ok(()) => return Some(AssessedSegment::new(header, len, Some(link))),
                Err(reason @ Reason::ForeignLog) => Some(lost(headers.foreign_log(fs, id), reason)),
                Err(reason) => Some(lost(other(), reason)),
            },
            // The file could not be read, so it may be intact.
            None if self.store.troubles.concern(&path) => None,
            None => {
                let missing =
                    lost(Finding::error(Code::W301, &path, &named), Reason::MissingSegment);
                Some(headers.defects.get(&id).cloned().unwrap_or(missing))
            }
        };
        let mut resumed = None;
        if let Some(defect) = defect {
            let unknown = ChainBreak { writers: Writers::UNKNOWN, resume: None };
            let ChainBreak { writers, resume } = self.value(walk.skip(&link)).unwrap_or(unknown);
            self.reachable = resume.map(|link| link.record.id).min(self.reachable);
            resumed = resume;
            let is_invalid = defect.reason == Reason::MixedModes;
            let scope = if is_invalid { Scope::Invalid(writers) } else { Scope::Batches(writers) };
            self.store.defects.push(defect.destroying(scope));
            self.store.lost_segments.insert(id);
        }
        let mut valid = self.store.headers.valid.values();
        let &(header, len) = valid.rfind(|(header, _)| walk.may_precede(&link, header))?;
        let is_resumed = |it: &Link| it.record.id == header.id && walk.check(it, &header).is_ok();
        let link = resumed.filter(is_resumed).or_else(|| {
            let record = self.value(end_without_successor(fs, &header))??;
            Some(Link { successor: link.lost_id(), record })
        });
        Some(AssessedSegment { has_successor: false, ..AssessedSegment::new(header, len, link) })
    }

    /// Determines what an open does with the index file of a sealed segment, and reports one that
    /// is missing or corrupt.
    fn check_index(&mut self, segment: &mut AssessedSegment) -> Result<()> {
        let Request { fs, inventory, depth, .. } = self.request;
        let Some(sealed) = segment.sealed() else { return Ok(()) };
        if let Some(index) = IndexFile::read(fs, sealed.id)?
            && let file = SegmentFile::open(fs, segment.header.id)?
            && let index_use = IndexUse::of(&index, &file, &sealed)?
            && index_use != IndexUse::None
        {
            // An open reads the rows only on first use, so a quick assessment skips them too.
            segment.has_valid_index =
                depth == Depth::Quick || index.read_all_rows(fs, |_, _| {})?;
            let state = unless_lost(file.retention_state(sealed.sealed_len))?;
            let is_cut = file.len < sealed.sealed_len && !file.header.confines_damage();
            segment.index = if state.is_none() || is_cut { IndexUse::Ignored } else { index_use };
            if let Some((state, listing)) = state.flatten().zip(index.groups.first()) {
                let mut contents = GroupContents::starting_with(state.first, state.next);
                contents.observe_listing(listing);
                segment.groups.insert(0, contents);
            }
        }
        if !segment.has_valid_index {
            let why = match inventory.indexes.contains_key(&sealed.id) {
                true => "it is corrupt or describes another segment",
                false => "it is missing",
            };
            let detail = format!("{why}: the next open rebuilds it from the segment");
            self.report_index(sealed.id, &detail);
        }
        Ok(())
    }

    fn report_index(&mut self, id: SegmentId, detail: &str) {
        let path = self.request.fs.root().join(index_name(id));
        self.store.index_findings.push(Finding::warning(Code::W104, path, detail));
    }

    fn value<T>(&mut self, result: Result<T>) -> Option<T> {
        self.store.troubles.value(self.request.fs, result)
    }
}
