//! Tests recovery of multi-group directories that are built directly with the codec.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use proptest::prelude::*;

use hardlog_effort::payloads::Payloads;

use crate::{
    Options,
    batch::{
        Class, GroupSections, META_SLOTS_MAX, Op, Section, Slot,
        groups::{
            GroupNumber, NewGroup, SharedState, attribution::GapAttribution, rows::StateRow,
            seq_distance, summary::MarkerSummary, write::GroupOps,
        },
        state::LogState,
    },
    entry::Entry,
    error::{Error, Reason, Result},
    fs::{Dir, Fs, sim::SimFs},
    group::Version,
    hard_state::HardState,
    layout::segment_name,
    open::{Diagnosis, diagnose},
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, Predecessor},
        scan::{
            Scan, ScanStep,
            test_segment::{TestSegment, with_groups},
        },
        verdict::Verdict,
        walk::WalkChecks,
    },
};

/// Length of a segment.
const LEN: usize = 256 << 10;

/// The model of a group's log: a plain list of entries.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ModelLog {
    key: u64,
    first: u64,
    entries: Vec<Entry>,
    hard: HardState,
}

impl ModelLog {
    fn new(key: u64, first: u64) -> Self {
        Self { key, first, entries: Vec::new(), hard: HardState::default() }
    }

    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn state(&self) -> LogState {
        let last = self.entries.last().map(|entry| entry.id);
        let mut state = LogState::new(self.first);
        (state.next, state.last, state.hard_state) = (self.next(), last, self.hard);
        state
    }
}

/// A minimal writer. All segments except the last are on the simulated disk.
struct ModelStore {
    fs: SimFs,
    segment: TestSegment,
    logs: BTreeMap<GroupNumber, ModelLog>,
    /// The segment of each entry.
    locations: BTreeMap<(GroupNumber, u64), u64>,
    next: GroupNumber,
    oldest: u64,
    /// Groups created, and below those destroyed, since the last marker.
    created: Vec<(GroupNumber, NewGroup)>,
    destroyed: Vec<GroupNumber>,
}

/// One operation on a group.
#[derive(Clone, Copy, Debug)]
enum GroupStep {
    Append(u8),
    Truncate(u8),
    Trim(u8),
    Vote,
}

impl ModelStore {
    fn new() -> Self {
        let fs = SimFs::new(1);
        fs.make_dirs().expect("makes them");
        let logs = BTreeMap::from([(0, ModelLog::new(0, 1))]);
        let mut store = Self {
            fs,
            segment: TestSegment::fresh(),
            logs,
            locations: BTreeMap::new(),
            next: 1,
            oldest: 1,
            created: Vec::new(),
            destroyed: Vec::new(),
        };
        store.begin(1, None);
        store
    }

    fn begin(&mut self, id: u64, predecessor: Option<Predecessor>) {
        let locations = self.locations.iter().filter(|((number, index), _)| {
            let log = self.logs.get(number);
            log.is_some_and(|log| (log.first..log.next()).contains(index))
        });
        let before = predecessor.map_or(id, |p| p.id);
        self.oldest =
            locations.map(|(_, segment)| *segment).min().map_or(before, |o| o.min(before));
        let states: Vec<LogState> = self.logs.values().map(ModelLog::state).collect();
        let mut rows = Vec::new();
        for ((&number, log), state) in self.logs.iter().zip(&states) {
            let last_write_seq = self.segment.last_write_seqs.get(&number).copied().unwrap_or(0);
            rows.push(StateRow { number, key: log.key, last_write_seq, corruption: None, state });
        }
        let shared = SharedState { next_group: self.next, oldest_segment: self.oldest };
        self.segment = TestSegment::of_groups((LEN, id, predecessor), &rows, shared);
        self.marker(true);
        self.segment.header.initial_synced_len = self.segment.at;
    }

    fn rotate(&mut self) {
        self.save();
        let (header, seq) = (self.segment.header, self.segment.seq);
        let end = self.segment.at;
        let predecessor =
            Predecessor { id: header.id, salt: header.salt, sealed_len: end, last_seq: seq };
        self.begin(header.id + 1, Some(predecessor));
    }

    fn save(&self) {
        self.fs.write_file(Dir::Root, &segment_name(self.segment.header.id), &self.segment.file());
    }

    /// Writes a marker. If `all` is set, it lists every group.
    fn marker(&mut self, all: bool) -> u64 {
        let states: Vec<(GroupNumber, LogState)> =
            self.logs.iter().map(|(&number, log)| (number, log.state())).collect();
        let created = |(&number, log): (&GroupNumber, &ModelLog)| {
            (number, NewGroup { key: log.key, first: log.first })
        };
        let seq = self.segment.seq;
        let writers = self.logs.keys().filter_map(|number| {
            Some((*number, seq_distance(seq, *self.segment.last_write_seqs.get(number)?)))
        });
        let summary = MarkerSummary {
            since: (!all).then_some(0),
            shared: SharedState { next_group: self.next, oldest_segment: self.oldest },
            writers: writers.collect(),
            created: match all {
                true => self.logs.iter().skip(1).map(created).collect(),
                false => std::mem::take(&mut self.created),
            },
            destroyed: std::mem::take(&mut self.destroyed),
            hard_states: states.iter().map(|(number, state)| (*number, state)).collect(),
        };
        self.segment.summary_marker(&summary)
    }

    fn add(&mut self, key: u64, first: u64) -> GroupNumber {
        let (number, created) = (self.next, NewGroup { key, first });
        self.next += 1;
        self.segment.group_batch(&[GroupOps {
            number,
            created: Some(created),
            ops: &[],
            is_destroyed: false,
        }]);
        self.logs.insert(number, ModelLog::new(key, first));
        self.created.push((number, created));
        self.marker(false);
        number
    }

    fn remove(&mut self, number: GroupNumber) {
        self.segment.group_batch(&[GroupOps {
            number,
            created: None,
            ops: &[],
            is_destroyed: true,
        }]);
        self.logs.remove(&number);
        self.created.retain(|(created, _)| *created != number);
        self.destroyed.push(number);
        self.marker(false);
    }

    /// Writes the steps as one batch. Each step must be for a different group.
    fn write(&mut self, steps: &[(GroupNumber, GroupStep)]) -> u64 {
        let (mut ops, mut votes) = (Vec::new(), false);
        for &(number, step) in steps {
            let log = self.logs.get_mut(&number).expect("the group exists");
            let (len, next) = (log.entries.len() as u64, log.next());
            ops.push(match step {
                GroupStep::Append(count) => {
                    let entry = |index| {
                        let id = u64::from(number) << 48 | self.segment.seq << 32 | index;
                        let payload = Payloads::colliding(0).distinct(id, 54);
                        Entry::new(index, log.hard.term, payload)
                    };
                    let entries: Vec<Entry> = (next..next + u64::from(count)).map(entry).collect();
                    log.entries.extend(entries.iter().cloned());
                    let segment = self.segment.header.id;
                    self.locations.extend(entries.iter().map(|e| ((number, e.id.index), segment)));
                    Op::Entries(entries.into())
                }
                GroupStep::Truncate(from) => {
                    let keep = usize::from(from) % (log.entries.len() + 1);
                    log.entries.truncate(keep);
                    Op::TruncateFrom(log.next())
                }
                GroupStep::Trim(to) => {
                    let count = u64::from(to) % (len + 1);
                    let trimmed = log.entries.drain(..usize::try_from(count).expect("small"));
                    let prev = trimmed.last().map(|entry| entry.id);
                    log.first += count;
                    Op::TrimBefore { first: log.first, prev }
                }
                GroupStep::Vote => {
                    let term = log.hard.term + 1;
                    (log.hard, votes) = (HardState { term, vote: Some(9), commit: 0 }, true);
                    Op::HardState(log.hard)
                }
            });
        }
        let part = |(step, op): (&(GroupNumber, GroupStep), _)| GroupOps {
            number: step.0,
            created: None,
            ops: std::slice::from_ref(op),
            is_destroyed: false,
        };
        let parts: Vec<GroupOps<'_>> = steps.iter().zip(&ops).map(part).collect();
        let at = self.segment.group_batch(&parts);
        if votes {
            self.marker(false);
        }
        at
    }

    fn open(&self) -> Result<Diagnosis> {
        self.save();
        let fs: std::sync::Arc<dyn Fs> = std::sync::Arc::new(self.fs.clone());
        diagnose(&fs, &Options::new())
    }
}

/// Returns the recovered logs, reading each entry from the location in the index.
fn found(opened: &Diagnosis) -> BTreeMap<GroupNumber, ModelLog> {
    let all = opened.newest.groups.iter().map(|(&n, group)| (n, group.key, &group.version));
    let log = |(number, key, version): (GroupNumber, u64, &Version)| {
        let LogState { first, next, hard_state: hard, last, .. } = version.state;
        let entries: Vec<Entry> = (first..next).map(|index| read(version, number, index)).collect();
        assert_eq!(last, entries.last().map(|entry| entry.id), "of group {number}");
        (number, ModelLog { key, first, entries, hard })
    };
    all.map(log).collect()
}

fn read(version: &Version, number: GroupNumber, index: u64) -> Entry {
    let location = version
        .index
        .find(index, version.state.next)
        .expect("in memory")
        .expect("the entry is indexed");
    let segment = location.segment;
    let offset = u64::from(location.row.offset);
    let mut scan = Scan::new(&*segment.file, segment.read_context(LEN as u64), BATCHES_OFFSET, 0);
    // Take the starting sequence number from the batch header.
    let bytes = &mut [0; 40];
    segment.file.read_at(bytes, offset).expect("reads");
    let seq = u64::from_le_bytes(bytes[16..24].try_into().expect("eight"));
    scan.skip_to(offset, seq - 1);
    loop {
        let (ScanStep::Batch(at), bytes) = scan.next().expect("reads") else {
            panic!("entry {index} of group {number} is not there")
        };
        for section in GroupSections::of(&at.header, bytes) {
            let section = section.expect("known");
            let Section::Entries(run) = section.body else { continue };
            if section.number == number && (run.first.index..=run.last()).contains(&index) {
                let i = u32::try_from(index - run.first.index).expect("small");
                let id = run.id(index);
                assert_eq!(version.index.id(index), Some(id));
                return Entry { id, payload: bytes[run.payload(i).0].to_vec().into() };
            }
        }
    }
}

#[test]
fn recovery_restores_every_group() {
    let mut store = ModelStore::new();
    let (a, b) = (store.add(70, 1), store.add(u64::MAX, 100));
    store.write(&[(0, GroupStep::Append(2)), (a, GroupStep::Append(3)), (b, GroupStep::Vote)]);
    store.write(&[(b, GroupStep::Append(4))]);
    store.rotate();
    store.write(&[(a, GroupStep::Truncate(1)), (b, GroupStep::Trim(2))]);
    let c = store.add(7, 0);
    store.write(&[(c, GroupStep::Append(1))]);
    store.write(&[(a, GroupStep::Append(2))]);
    store.remove(b);
    let opened = store.open().expect("opens");
    assert_eq!(found(&opened), store.logs);
    assert_eq!(
        (opened.report.log_id, opened.offsets.seq()),
        (store.segment.header.log_id, store.segment.seq)
    );
    assert_eq!(opened.report.verdict, Some(Verdict::CleanEnd));
    assert_eq!(store.logs.keys().copied().collect::<Vec<_>>(), [0, a, c]);
}

fn steps() -> impl Strategy<Value = GroupStep> {
    prop_oneof![
        4 => (1..5u8).prop_map(GroupStep::Append),
        1 => any::<u8>().prop_map(GroupStep::Truncate),
        1 => any::<u8>().prop_map(GroupStep::Trim),
        1 => Just(GroupStep::Vote),
    ]
}

/// An action code and its steps. 0 adds a group, 1 removes one, 2 rotates and 3 writes a marker.
/// Any other code writes a batch for up to three groups.
type Action = (u8, Vec<(u8, GroupStep)>);

fn perform(store: &mut ModelStore, (what, steps): &Action) {
    let numbers: Vec<GroupNumber> = store.logs.keys().copied().collect();
    match what {
        0 => drop(store.add(store.next.into(), 1)),
        1 if numbers.len() > 1 => store.remove(numbers[1 + steps.len() % (numbers.len() - 1)]),
        2 => store.rotate(),
        3 => drop(store.marker(false)),
        _ => {
            let pick =
                |(at, step): &(u8, GroupStep)| (numbers[usize::from(*at) % numbers.len()], *step);
            let steps: BTreeMap<GroupNumber, GroupStep> = steps.iter().map(pick).collect();
            store.write(&steps.into_iter().collect::<Vec<_>>());
        }
    }
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    prop::collection::vec((0..16u8, prop::collection::vec((any::<u8>(), steps()), 1..4)), 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(hardlog_effort::budget(48, 256)))]

    #[test]
    fn recovery_agrees_with_the_model_for_any_history(actions in actions()) {
        let mut store = ModelStore::new();
        actions.iter().for_each(|action| perform(&mut store, action));
        let opened = store.open().expect("opens");
        prop_assert_eq!(found(&opened), store.logs);
        prop_assert_eq!(opened.newest.groups[&0].version.seq, store.segment.last_write_seqs[&0]);
    }
}

/// Returns the affected groups as the inspection tools compute them, without recovery.
fn affected_groups(store: &ModelStore) -> Vec<GroupNumber> {
    let fs: &dyn Fs = &store.fs;
    let segment = SegmentFile::open(fs, store.segment.header.id).expect("opens");
    let mut attribution = GapAttribution::default();
    attribution.begin_segment();
    let walked = segment.walk(None, WalkChecks::Basic, |event| {
        event.report_to(segment.header.id, &mut attribution);
        ControlFlow::Continue(())
    });
    walked.expect("readable");
    assert_eq!(attribution.first_unattributed(), None);
    attribution.affected_groups().keys().copied().collect()
}

#[test]
fn a_gap_corrupts_only_the_groups_that_wrote_in_it() {
    let mut store = ModelStore::new();
    let (a, b, c) = (store.add(70, 1), store.add(71, 1), store.add(72, 1));
    store.write(&[(a, GroupStep::Append(3)), (b, GroupStep::Append(3)), (c, GroupStep::Append(1))]);
    let before = store.logs.clone();
    let bad = store.write(&[(a, GroupStep::Append(2)), (c, GroupStep::Vote)]);
    let after = store.write(&[(b, GroupStep::Append(1))]);
    store.write(&[(a, GroupStep::Append(1))]);
    store.segment.durable = store.segment.seq;
    store.marker(false);
    store.write(&[(b, GroupStep::Append(1))]);
    store.segment.zero(bad, after);
    let opened = store.open().expect("opens");
    assert_eq!(opened.newest.corrupt_groups.keys().copied().collect::<Vec<_>>(), [a, c]);
    assert_eq!(affected_groups(&store), [a, c]);
    let found = found(&opened);
    assert_eq!((&found[&b], &found[&0]), (&store.logs[&b], &store.logs[&0]));
    assert_eq!(found[&a].entries, before[&a].entries, "as it was before");
    assert_eq!(found[&c].hard, store.logs[&c].hard, "hard state is never lost");
    assert_eq!(opened.quarantined, [1].into());
}

#[test]
fn a_corrupt_state_page_corrupts_only_the_groups_listed_in_it() {
    let mut store = ModelStore::new();
    let mut all: Vec<GroupNumber> = (0..30).map(|key| store.add(key, 1)).collect();
    store.rotate();
    all.extend((30..60).map(|key| store.add(key, 1)));
    store.write(&all[..9].iter().map(|&n| (n, GroupStep::Append(2))).collect::<Vec<_>>());
    store.rotate();
    store.write(&[(all[59], GroupStep::Append(1))]);
    // In the second batch of State.
    store.segment.flip(BATCHES_OFFSET + 6000);
    let opened = store.open().expect("opens");
    let affected: Vec<GroupNumber> = opened.newest.corrupt_groups.keys().copied().collect();
    assert!((10..30).contains(&affected.len()), "{affected:?}");
    assert_eq!(affected_groups(&store), affected);
    for (number, log) in found(&opened) {
        assert!(affected.contains(&number) || log == store.logs[&number], "group {number}");
    }
    let keys: Vec<u64> = affected.iter().map(|number| opened.newest.groups[number].key).collect();
    assert!(
        keys.iter().zip(&affected).all(|(key, number)| key + 1 == u64::from(*number)),
        "{keys:?}"
    );
}

/// Recovers a log that has written the ordered slots `0..ordered_count`, and then a marker with the
/// promise slot `promised`. Returns the number of its slots.
fn slot_count_after_marker(ordered_count: u64, promised: u64) -> Result<usize> {
    let mut segment = TestSegment::fresh();
    let value = || Bytes::from_static(b"value").into();
    for key in 0..ordered_count {
        segment.batch(&[Op::Meta { key, class: Class::Ordered, value: value() }]);
    }
    segment.state.set_slot(promised, Slot { class: Class::Promise, value: value() });
    segment.marker();
    let fs = SimFs::new(1);
    fs.make_dirs().expect("makes them");
    fs.write_file(Dir::Root, &segment_name(segment.header.id), &segment.file());
    let fs: std::sync::Arc<dyn Fs> = std::sync::Arc::new(fs);
    Ok(diagnose(&fs, &Options::new())?.newest.group0().slots.len())
}

#[test]
fn a_marker_may_not_change_the_class_of_a_slot_or_add_one_too_many() {
    let test = || {
        let max = META_SLOTS_MAX as u64;
        assert_eq!(slot_count_after_marker(max - 1, max).expect("opens"), META_SLOTS_MAX);
        for (ordered_count, promised) in [(1, 0), (max, max)] {
            let result = slot_count_after_marker(ordered_count, promised);
            let is_refused =
                matches!(&result, Err(Error::Corrupt(it)) if it.reason == Reason::Meaning);
            assert!(is_refused, "slot {promised} after {ordered_count} slots: {result:?}");
        }
    };
    test();
    with_groups(&[test]);
}
