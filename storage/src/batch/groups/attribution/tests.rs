//! Removes ranges from random write histories and checks which groups are reported as affected.

use std::collections::BTreeMap;

use super::*;
use crate::{
    batch::groups::{NewGroup, SharedState, changes::GroupChange},
    fs::sim::Rng,
};

/// One record of a segment.
#[derive(Clone, Debug)]
enum Record {
    Row(GroupNumber, u64),
    Batch(u64, GroupChanges),
    Marker(u64, GroupChanges),
}

/// A model of an undamaged segment and its writer.
struct SegmentModel {
    rng: Rng,
    records: Vec<Record>,
    /// The sequence number of each live group's last write.
    last_writes: BTreeMap<GroupNumber, u64>,
    seq: u64,
    next: GroupNumber,
    /// The sequence number of the previous marker. The next two fields list changes since then.
    since: u64,
    created: Vec<GroupNumber>,
    destroyed: Vec<GroupNumber>,
}

impl SegmentModel {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let next = 1 + u32::try_from(rng.below(6)).unwrap();
        let last_writes: BTreeMap<GroupNumber, u64> =
            (0..next).map(|n| (n, rng.below(10) as u64)).collect();
        let records = last_writes
            .iter()
            .map(|(&number, &last_write)| Record::Row(number, last_write))
            .collect();
        let (created, destroyed) = (Vec::new(), Vec::new());
        let mut new =
            Self { rng, records, last_writes, seq: 9, next, since: 0, created, destroyed };
        // Batches copied from the predecessor, then the initial marker, which lists all groups.
        for _ in 0..new.rng.below(3) {
            new.write(false);
        }
        new.marker(true);
        for _ in 0..3 + new.rng.below(12) {
            new.write(true);
        }
        new
    }

    /// Writes a batch for one or two groups. It may also destroy them or create another group.
    fn write(&mut self, is_marked: bool) {
        self.seq += 1;
        let seq = self.seq;
        let action = self.rng.below(10);
        let mut numbers: Vec<GroupNumber> = self.last_writes.keys().copied().collect();
        self.rng.shuffle(&mut numbers);
        numbers.truncate(1 + self.rng.below(3) / 2);
        numbers.sort_unstable();
        let mut all: Vec<GroupChange> = Vec::new();
        for &number in &numbers {
            let last_write = self.last_writes.insert(number, seq).unwrap_or_default();
            let link = if last_write == 0 { 0 } else { seq_distance(seq, last_write) };
            let is_destroyed = action == 0 && is_marked && number != 0;
            if is_destroyed {
                self.last_writes.remove(&number);
                self.created.retain(|created| *created != number);
                self.destroyed.push(number);
            }
            all.push(GroupChange { number, link, is_destroyed, ..GroupChange::default() });
        }
        if action == 1 {
            let created = Some(Box::new(NewGroup { key: 7, first: 1 }));
            all.push(GroupChange { number: self.next, created, ..GroupChange::default() });
            self.last_writes.insert(self.next, seq);
            self.created.push(self.next);
            self.next += 1;
        }
        self.records.push(Record::Batch(seq, GroupChanges::Writes(all.into())));
        if is_marked && (action < 4 || self.rng.below(5) == 0) {
            self.marker(false);
        }
    }

    fn marker(&mut self, all: bool) {
        let (seq, since) = (self.seq, self.since);
        let writers = self.last_writes.iter().filter(|(_, last_write)| all || **last_write > since);
        let writers =
            writers.map(|(&number, &last_write)| (number, seq_distance(seq, last_write))).collect();
        let added: Vec<GroupNumber> =
            self.last_writes.keys().copied().filter(|number| *number > 0).collect();
        let created = std::mem::take(&mut self.created);
        let created = if all { added } else { created };
        let summary = MarkerSummary {
            since: (!all).then_some(since),
            shared: SharedState::default(),
            writers,
            created: created.iter().map(|&n| (n, NewGroup { key: 7, first: 1 })).collect(),
            destroyed: std::mem::take(&mut self.destroyed),
            hard_states: Vec::new(),
        };
        self.records.push(Record::Marker(seq, GroupChanges::Marker(Box::new(summary))));
        self.since = seq;
    }
}

/// Runs the attribution with the records `from..to` replaced by a gap.
fn attribute(records: &[Record], from: usize, to: usize) -> GapAttribution {
    let mut attribution = GapAttribution::default();
    attribution.begin_segment();
    let (mut before, mut state_ended) = (None, false);
    let lost = |before| LostRange { segment: 1, from: 0, to: 1, prev_seq: before };
    for (at, record) in records.iter().enumerate() {
        let is_row = matches!(record, Record::Row(..));
        if !is_row && !std::mem::replace(&mut state_ended, true) {
            attribution.end_state();
        }
        if at == from {
            attribution.add_gap(lost(before.filter(|_| !is_row)));
        }
        if (from..to).contains(&at) {
            continue;
        }
        match record {
            Record::Row(number, last_write) => {
                attribution.observe_row(*number, *last_write);
                before = Some(9);
            }
            Record::Batch(seq, changes) | Record::Marker(seq, changes) => {
                attribution.observe(*seq, changes);
                before = Some(*seq);
            }
        }
    }
    attribution
}

/// Returns whether the records `from..to` could have been batches of a single log, which have no
/// links: more than markers is lost, group 0 then writes without a link, and no other group is known
/// to have written. Group 0 is reported in that case, whether or not it lost anything.
fn looks_like_a_single_log(records: &[Record], from: usize, to: usize) -> bool {
    let is_marker = |record: &Record| matches!(record, Record::Marker(..));
    let is_by_added_group = |record: &Record| match record {
        Record::Row(number, last_write) => *number > 0 && *last_write > 0,
        Record::Batch(_, changes) => changes.per_group().iter().any(|group| group.number > 0),
        Record::Marker(..) => false,
    };
    let is_unlinked = |record: &Record| match record {
        Record::Batch(_, changes) => {
            changes.per_group().iter().any(|group| group.number == 0 && group.link == 0)
        }
        _ => false,
    };
    let Some(unlinked) = records[to..].iter().position(is_unlinked) else { return false };
    let mut read = records[..from].iter().chain(&records[to..to + unlinked]);
    !records[from..to].iter().all(is_marker) && !read.any(is_by_added_group)
}

#[test]
fn exactly_the_groups_that_lost_data_are_reported() {
    let (mut attributed, mut unattributed) = (0, 0);
    let seeds = hardlog_effort::budget(2_000, 20_000);
    for seed in 0..seeds {
        let mut model = SegmentModel::new(seed);
        let records = std::mem::take(&mut model.records);
        let from = model.rng.below(records.len());
        let to = (from + 1 + model.rng.below(4)).min(records.len());
        let lost = &records[from..to];
        let writers = lost.iter().flat_map(|record| match record {
            Record::Row(number, _) => vec![*number],
            Record::Batch(_, changes) => {
                changes.per_group().iter().map(|group| group.number).collect()
            }
            Record::Marker(..) => Vec::new(),
        });
        let expected: BTreeSet<GroupNumber> =
            writers.filter(|number| model.last_writes.contains_key(number)).collect();
        let attribution = attribute(&records, from, to);
        let is_marker = |record: &Record| matches!(record, Record::Marker(..));
        if attribution.first_unattributed().is_some() {
            unattributed += 1;
            // A marker starts a new page, so a later marker always attributes a one-page gap.
            let one_page = !lost[1..].iter().any(is_marker);
            let is_followed = records[to..].iter().any(is_marker);
            let only_markers = lost.iter().all(is_marker);
            assert!(
                !one_page || !is_followed || only_markers,
                "seed {seed}: {from}..{to} {records:#?}"
            );
            let is_reported =
                |number: &GroupNumber| attribution.impact_on(*number) != GapImpact::Unaffected;
            assert!(expected.iter().all(is_reported), "seed {seed}: {from}..{to} {records:#?}");
            continue;
        }
        attributed += 1;
        let mut affected: BTreeSet<GroupNumber> =
            attribution.affected_groups().keys().copied().collect();
        if !expected.contains(&0) && looks_like_a_single_log(&records, from, to) {
            affected.remove(&0);
        }
        assert_eq!(affected, expected, "seed {seed}: {from}..{to} of {records:#?}");
    }
    assert!(attributed > seeds / 4, "{attributed} gaps attributed, {unattributed} unattributed");
}
