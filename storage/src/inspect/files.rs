//! Describes the files of an assessed directory: a row for each segment, and the findings about
//! files that are not part of the log. Does no I/O.

use std::{collections::BTreeSet, time::Duration};

use super::report::{Role, SegmentReport};
use crate::{
    assess::{
        AssessedSegment, Assessment,
        contents::Contents,
        finding::{Code, Finding, Severity},
    },
    batch::groups::GroupNumber,
    directory::Inventory,
    fs::{Dir, Fs},
    layout::{SegmentId, index_name, segment_name},
    segment::{header::BATCHES_OFFSET, segment_path},
};

/// The name prefix of preallocated segment files in `tmp/`.
const PREALLOCATED_PREFIX: &str = "spare-";

/// Reports the files that are not part of the chain, and header problems within it.
pub(super) fn check_files(fs: &dyn Fs, inventory: &Inventory, store: &Assessment) -> Vec<Finding> {
    let Assessment { headers, segments, lost_segments, foreign, .. } = store;
    let severity = if inventory.lock.is_held() { Severity::Note } else { Severity::Warning };
    let root = fs.root();
    let obsolete = |name, detail| Finding::new(Code::W103, severity, root.join(name), detail);
    let newest = segments.last().map(|newest| newest.header.id);
    let mut findings = Vec::new();
    for &id in inventory.segments.keys() {
        let is_in_chain = store.segment(id).is_some();
        let header_problem = headers.defects.get(&id).map(|defect| defect.finding.clone());
        if lost_segments.contains(&id) && !is_in_chain {
            // The assessment has a defect for it.
        } else if foreign.contains(&id) {
            findings.push(headers.foreign_log(fs, id));
        } else if is_in_chain || Some(id) > newest {
            findings.extend(header_problem);
        } else if header_problem.is_some() || headers.valid.contains_key(&id) {
            findings.push(obsolete(segment_name(id), "obsolete segment: the next open deletes it"));
        }
    }
    // The index file of a missing but needed segment shows that the segment existed, so it is not
    // reported as obsolete.
    let records = segments.iter().filter_map(|segment| segment.header.predecessor);
    let named: BTreeSet<SegmentId> = records.map(|record| record.id).collect();
    for id in inventory.indexes.keys() {
        if !inventory.segments.contains_key(id) && !named.contains(id) {
            findings.push(obsolete(index_name(*id), "an index file without its segment"));
        }
    }
    for (name, _) in &inventory.temporary {
        let dir = if name.contains('/') { Dir::Root } else { Dir::Tmp };
        // It is normal for a writer to keep a preallocated segment and to leave it on exit.
        let (severity, detail) = match name.starts_with(PREALLOCATED_PREFIX) {
            true => (Severity::Note, "preallocated for the next segment"),
            false => (severity, "temporary file: the next open deletes it"),
        };
        findings.push(Finding::new(Code::W103, severity, fs.file_path(dir, name), detail));
    }
    if inventory.segments.is_empty() {
        let detail = "the directory has log files but no segment";
        findings.push(Finding::error(Code::W301, root, detail));
    }
    findings
}

/// Builds a row for each segment file. The indexes describe the `selected` group.
pub(super) fn segment_rows(
    fs: &dyn Fs,
    inventory: &Inventory,
    store: &Assessment,
    selected: GroupNumber,
) -> Vec<SegmentReport> {
    let newest = store.headers.newest_valid().map(|header| header.id);
    let row = |(&id, &len): (&SegmentId, &u64)| {
        let header = store.headers.valid.get(&id).map(|(header, _)| header);
        let segment = store.segment(id);
        SegmentReport {
            id,
            file: segment_path(fs, id),
            role: match (segment, header) {
                _ if Some(id) == newest => Role::Active,
                (Some(_), _) => Role::Sealed,
                (None, Some(_)) => Role::Leftover,
                (None, None) => Role::Unreadable,
            },
            len,
            end: segment.map_or(len, |segment| segment.end),
            stale_from: header
                .is_none_or(|header| header.recycled)
                .then(|| segment.map_or(BATCHES_OFFSET, |segment| segment.end)),
            created: Duration::from_nanos(header.map_or(0, |header| header.created)),
            begins: segment.and_then(|segment| segment.groups.get(&selected)?.begins()),
            live: None,
            contents: segment.and_then(|segment| contents(store, segment, selected)),
            indexed: segment.is_some_and(|segment| segment.has_valid_index),
            needed: (0, 0),
            last_seq: segment.and_then(|segment| Some(segment.sealed()?.last_seq)),
            corrections: segment.map(|segment| segment.corrections.clone()).unwrap_or_default(),
        }
    };
    let mut rows: Vec<SegmentReport> = inventory.segments.iter().map(row).collect();
    for (&number, log) in &store.logs {
        let mut seen = BTreeSet::new();
        let ranges = log.ledger.ranges.iter();
        for range in ranges.filter(|it| store.segment(it.home.segment).is_some()) {
            let at = rows.binary_search_by_key(&range.home.segment, |row| row.id);
            let Ok(at) = at else { continue };
            let row = &mut rows[at];
            if number == selected {
                row.live = Some((row.live.map_or(range.first, |(first, _)| first), range.last));
            }
            row.needed.0 += usize::from(seen.insert(row.id));
            row.needed.1 = row.needed.1.saturating_add(range.count());
        }
    }
    rows
}

/// Returns the counts of a scanned segment for the `selected` group or, if that is the default log
/// of a multi-group store, for all groups.
fn contents(
    store: &Assessment,
    segment: &AssessedSegment,
    selected: GroupNumber,
) -> Option<Contents> {
    let Contents { batches, markers, .. } = segment.counts?;
    let counted = if selected == 0 && store.newest().header.format.lists_groups() {
        let all = || segment.groups.values().map(|group| group.counts);
        let entries = all().map(|counts| counts.entries).sum();
        let bytes = all().map(|counts| counts.bytes).sum();
        Contents { entries, bytes, ..Contents::default() }
    } else {
        segment.groups.get(&selected).map(|group| group.counts).unwrap_or_default()
    };
    Some(Contents { batches, markers, ..counted })
}
