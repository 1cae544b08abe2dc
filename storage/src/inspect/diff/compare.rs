//! Compares the entries that the replicas hold at each index, and judges the differences. Does no I/O.

use std::collections::BTreeMap;

use super::{
    ComparedEntry, Conflict, DiffReport, Difference, Doubt, EntryStream, Replica, Unreadable,
    snapshots::SnapshotComparison,
};
use crate::{
    assess::finding::{Code, Finding, Severity},
    clients::openraft::OpenraftSlots,
    entry::{EntryId, Index},
    inspect::{live_entries::LiveEntries, report::Outcome},
    snapshot::continuity::{KnownId, Tags},
};

pub(super) struct Comparison {
    replicas: Vec<Replica>,
    tags: Tags,
    logs: Vec<ComparedLog>,
    divergences: BTreeMap<(usize, usize), Divergence>,
    /// The index at which the range of identical entries starts or continues.
    common_next: Option<Index>,
    common: Option<(Index, Index)>,
    compared: u64,
    encoded_differently: u64,
    snapshots: Vec<SnapshotComparison>,
}

/// What the comparison knows about one replica, apart from what it reports.
struct ComparedLog {
    is_undamaged: bool,
    openraft: Option<OpenraftSlots>,
    /// The ids known without a payload: `prev` and the snapshot mark.
    ids_only: BTreeMap<Index, ComparedEntry>,
    /// The lowest position among the replicas with which this one was compared, even indirectly.
    related: usize,
}

/// The evidence about two logs that differ.
struct Divergence {
    /// The ids of the first entries that differ.
    ids: (EntryId, EntryId),
    last: Index,
    /// The first violation of Log Matching among entries with terms.
    conflict: Option<Conflict>,
    /// The first entries that differ have the same id, and no term.
    is_termless: bool,
    /// Equal payloads follow the difference.
    has_equal_after: bool,
}

impl Comparison {
    pub(super) fn new(windows: &[LiveEntries]) -> Self {
        let replica = |window: &LiveEntries| Replica {
            report: window.report().clone(),
            span: window.span(),
            missing: 0,
            commit: window.report().summary.hard_state.commit,
            corrupt_snapshot: None,
        };
        let log = |(at, window): (usize, &LiveEntries)| {
            let summary = &window.report().summary;
            let known = summary.prev.into_iter().chain(summary.mark.map(|mark| mark.id));
            let entries = known.map(|id| ComparedEntry::without_payload(KnownId::Covered(id)));
            let slot = |key| summary.slot_with_class(key);
            ComparedLog {
                is_undamaged: window.report().outcome().code() <= Outcome::Heals.code(),
                openraft: OpenraftSlots::detect(summary.hard_state, slot),
                ids_only: entries.map(|entry| (entry.index(), entry)).collect(),
                related: at,
            }
        };
        let has_leaders = windows.iter().any(|it| it.report().summary.tags() == Tags::Leaders);
        Self {
            replicas: windows.iter().map(replica).collect(),
            tags: if has_leaders { Tags::Leaders } else { Tags::Unknown },
            logs: windows.iter().enumerate().map(log).collect(),
            divergences: BTreeMap::new(),
            common_next: windows.iter().filter_map(|it| Some(it.span()?.0)).max(),
            common: None,
            compared: 0,
            encoded_differently: 0,
            snapshots: Vec::new(),
        }
    }

    pub(super) fn run(&mut self, streams: &mut [EntryStream]) {
        let mut previous = None;
        loop {
            let fronts = streams.iter_mut().filter_map(|stream| Some(stream.peek()?.index()));
            let known = self.logs.iter().filter_map(|log| log.ids_only.keys().next().copied());
            let Some(index) = fronts.chain(known).min() else { return };
            debug_assert!(previous < Some(index), "index {index} is compared after {previous:?}");
            previous = Some(index);
            let mut row = Vec::with_capacity(streams.len());
            for (at, stream) in streams.iter_mut().enumerate() {
                let known = self.logs[at].ids_only.remove(&index);
                let entry = stream.next_if(|entry| entry.index() == index).or(known);
                row.extend(entry.map(|entry| (at, entry)));
            }
            self.compare_row(index, &row);
        }
    }

    /// Compares the entries that the replicas at these positions have at `index`.
    fn compare_row(&mut self, index: Index, row: &[(usize, ComparedEntry)]) {
        let mut is_identical = row.len() == self.logs.len();
        let (mut is_compared, mut is_encoded_differently) = (false, false);
        for (count, (b, right)) in row.iter().enumerate() {
            // The slot outlives an entry that a repair has dropped, so the log must confirm it.
            if self.logs[*b].openraft.and_then(|it| it.committed) == Some(right.known.id()) {
                self.replicas[*b].commit = index;
            }
            for (a, left) in &row[..count] {
                let has_payloads = left.payload.is_some() && right.payload.is_some();
                let has_term = left.known.id().term.max(right.known.id().term) > 0;
                let has_same_id = self.tags.is_same_entry(left.known, right.known);
                let has_other_payload = left.has_other_payload(right);
                is_identical &= has_payloads && has_same_id && !has_other_payload;
                if has_same_id && !(has_payloads || has_term || has_other_payload) {
                    continue;
                }
                is_compared = true;
                self.relate(*a, *b);
                let both = self.logs[*a].openraft.and(self.logs[*b].openraft);
                let id_decides = OpenraftSlots::id_decides(both, left.known.id());
                if has_same_id && (id_decides || !has_other_payload) {
                    is_encoded_differently |= has_other_payload;
                    self.add_equal((*a, *b), left.known.id());
                } else {
                    self.add_different((*a, *b), (left.known.id(), right.known.id()), has_same_id);
                }
            }
        }
        self.compared += u64::from(is_compared);
        self.encoded_differently += u64::from(is_encoded_differently);
        if is_identical && self.common_next == Some(index) {
            self.common = Some((self.common.map_or(index, |(first, _)| first), index));
            self.common_next = index.checked_add(1);
        }
    }

    fn relate(&mut self, a: usize, b: usize) {
        let (a, b) = (self.logs[a].related, self.logs[b].related);
        if a != b {
            let joined = self.logs.iter_mut().filter(|log| log.related == a.max(b));
            joined.for_each(|log| log.related = a.min(b));
        }
    }

    fn are_undamaged(&self, (a, b): (usize, usize)) -> bool {
        self.logs[a].is_undamaged && self.logs[b].is_undamaged
    }

    fn add_equal(&mut self, replicas: (usize, usize), id: EntryId) {
        if self.are_undamaged(replicas)
            && let Some(divergence) = self.divergences.get_mut(&replicas)
        {
            divergence.has_equal_after = true;
            divergence.conflict =
                divergence.conflict.or((id.term > 0).then_some(Conflict::Behind(id.index)));
        }
    }

    fn add_different(&mut self, replicas: (usize, usize), ids: (EntryId, EntryId), same_id: bool) {
        let EntryId { index, term, .. } = ids.0;
        // The entry of term 0 under openraft holds the first members, which must be the same.
        let is_termless = same_id && term == 0 && self.tags != Tags::Leaders;
        let divergence = self.divergences.entry(replicas).or_insert(Divergence {
            ids,
            last: index,
            conflict: None,
            is_termless,
            has_equal_after: false,
        });
        divergence.last = index;
        if same_id && !is_termless {
            divergence.conflict.get_or_insert(Conflict::Bytes(index));
        }
    }

    pub(super) fn add_unreadable(&mut self, replica: usize, ranges: &Unreadable) {
        self.replicas[replica].missing = ranges.iter().map(|(first, last)| last - first + 1).sum();
    }

    pub(super) fn add_snapshots(&mut self, snapshots: Vec<SnapshotComparison>) {
        for snapshot in &snapshots {
            let holders = snapshot.equal.concat();
            holders.iter().for_each(|at| self.relate(holders[0], *at));
            for &at in &snapshot.corrupt {
                self.replicas[at].corrupt_snapshot = Some(snapshot.index);
            }
        }
        self.snapshots = snapshots;
    }

    pub(super) fn report(self) -> DiffReport {
        let judged = self.divergences.iter().map(|(pair, it)| self.judge(*pair, it));
        let (differences, tails): (Vec<_>, Vec<_>) = judged.unzip();
        let findings = differences.iter().map(|it| self.finding(it)).collect();
        let differing = self.snapshots.iter().filter(|it| it.equal.len() > 1);
        let mut doubts = self.unrelated();
        doubts.extend(tails.into_iter().flatten());
        doubts.extend(differing.map(|it| Doubt::Snapshots(it.index)));
        doubts.extend((self.encoded_differently > 0).then_some(Doubt::Encodings));
        let Self { replicas, common, compared, encoded_differently, snapshots, .. } = self;
        DiffReport {
            replicas,
            common,
            compared,
            encoded_differently,
            snapshots,
            doubts,
            differences,
            findings,
        }
    }

    /// Returns a doubt for each set of replicas that was not compared with the first. A log that has
    /// never had an entry contradicts none, and neither do logs that are all empty at one index.
    fn unrelated(&self) -> Vec<Doubt> {
        let window = self.replicas[0].report.summary.window;
        let are_level = self.replicas.iter().all(|it| it.report.summary.window == window);
        let is_used = |at: &usize| {
            let Replica { report, span, .. } = &self.replicas[*at];
            let is_trimmed = report.summary.window.is_some_and(|(first, _)| first > 1);
            span.is_some() || (is_trimmed && !are_level) || report.summary.mark.is_some()
        };
        let mut sets =
            (0..self.logs.len()).filter(|at| self.logs[*at].related == *at).filter(is_used);
        let Some(first) = sets.next() else { return Vec::new() };
        sets.map(|other| Doubt::Unrelated(first, other)).collect()
    }

    /// Decides what a difference means.
    ///
    /// Without terms, a deposed leader's entries differ from the new leader's only in their payloads.
    /// If both logs have a commit index, that tells them apart. Otherwise only a tail can be such
    /// entries, and nothing shows whether it is.
    fn judge(&self, pair: (usize, usize), found: &Divergence) -> (Difference, Option<Doubt>) {
        let Divergence { ids, last, conflict, is_termless, has_equal_after } = *found;
        let index = ids.0.index;
        let commit = self.replicas[pair.0].commit.min(self.replicas[pair.1].commit);
        let are_undamaged = self.are_undamaged(pair);
        // Commit index 0 shows no entry.
        let committed = are_undamaged && index.max(1) <= commit;
        let has_no_commit = is_termless && commit == 0;
        let breaks = if is_termless && (committed || has_no_commit && has_equal_after) {
            Some(Conflict::Bytes(index))
        } else if committed && conflict != Some(Conflict::Bytes(index)) {
            Some(Conflict::Committed(index))
        } else {
            conflict
        };
        let meaning = match breaks {
            Some(broken) => &broken.to_string(),
            None if !are_undamaged => {
                "one log is damaged, which may hide what replaced these entries"
            }
            None if has_no_commit => {
                "different payloads, but no terms and no commit index: only the application can \
                 tell whether a leader will replace these entries"
            }
            None => "not committed by both, so the next leader will resolve it",
        };
        let meaning = meaning.to_owned();
        let doubt = (has_no_commit && breaks.is_none()).then_some(Doubt::Tails(pair.0, pair.1));
        (Difference { replicas: pair, index, ids, last, committed, breaks, meaning }, doubt)
    }

    /// Converts a difference into a finding on the second replica of the pair.
    fn finding(&self, difference: &Difference) -> Finding {
        let (a, b) = difference.replicas;
        let (left, right) = difference.ids;
        let code = if difference.committed { Code::W601 } else { Code::W602 };
        let severity = if difference.breaks.is_some() { Severity::Error } else { Severity::Note };
        let path = |at: usize| &self.replicas[at].report.path;
        let term_in = |id: EntryId, at| format!("term {} in {}", id.term, path(at).display());
        let separator = if difference.breaks.is_some() { ';' } else { ':' };
        let terms = format!("{}, {}", term_in(left, a), term_in(right, b));
        Finding::new(code, severity, path(b), format!("{terms}{separator} {}", difference.meaning))
            .entries(Some((difference.index, difference.last)), Some(right.term))
    }
}
