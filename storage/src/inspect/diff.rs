//! Compares the logs of several replicas entry by entry, in a single pass.
//!
//! Two Raft properties are checked. Log Matching (§5.3 of the Raft paper): if two logs hold an
//! entry with the same index and term, they are identical up to that entry. State Machine Safety:
//! two logs are identical up to the lower of their commit indexes. Differences above that index are
//! normal after crashes and elections, and the next leader overwrites them.
//!
//! A damaged log proves less, because a gap may have held the batch that replaced earlier entries.
//! If either log is damaged, only different payloads under the same id count as a violation.
//!
//! One thread per replica reads a [`LiveEntries`]. The bytes of the plaintexts are compared, so the
//! replicas may have different modes and keys. The recorded length and CRC of a damaged payload can
//! show that it was different, but never that it was the same. The nodes of the openraft adapter
//! each encode an entry themselves, so only their ids are compared.
//!
//! INVARIANT: memory use is one `LiveEntries` and four chunks of entries per replica.

use std::{
    collections::BTreeMap,
    iter::{Flatten, Peekable},
    ops::ControlFlow,
    sync::mpsc::{self, SyncSender, sync_channel},
    thread,
};

use crate::{
    assess::finding::{Code, Finding, Severity},
    clients::openraft::OpenraftSlots,
    entry::{EntryId, Index},
    envelope::MasterKey,
    error::{Error, Result},
    fs::Fs,
    inspect::{
        live_entries::{LiveEntries, LiveItem, Plaintext},
        report::{Outcome, VerifyReport},
    },
    snapshot::continuity::{KnownId, Tags},
};

/// The maximum number of replicas in one comparison.
pub const REPLICAS_MAX: usize = 16;
/// The number of entries per channel message, and the capacity of each channel in messages.
const CHUNK_LEN: usize = 1024;
const CHUNKS_MAX: usize = 2;
/// A message also ends once its payloads have this many bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// One replica in a comparison.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The report of its quick verification.
    pub report: VerifyReport,
    /// Its first and last index, or `None` if the log is empty.
    pub span: Option<(Index, Index)>,
    /// The number of its entries that could not be read.
    pub missing: u64,
}

impl Replica {
    /// Returns the result of its quick verification and of reading its entries.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        with_damage(self.report.outcome(), self.missing > 0)
    }
}

fn with_damage(outcome: Outcome, is_damaged: bool) -> Outcome {
    if is_damaged && outcome.code() <= Outcome::Damaged.code() { Outcome::Damaged } else { outcome }
}

/// A difference between the logs of two replicas.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The positions of the two replicas in the input.
    pub replicas: (usize, usize),
    /// The first index at which they hold different entries.
    pub index: Index,
    /// The ids of their entries at that index.
    pub ids: (EntryId, EntryId),
    /// The last index at which they differ.
    pub last: Index,
    /// Both logs are undamaged and record the first differing index as committed.
    pub committed: bool,
    /// The Raft property that the difference violates, if any.
    pub breaks: Option<Conflict>,
}

/// A violation of a Raft safety property, with the index at which it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    /// The entries have the same index and term but different payloads.
    #[error(
        "Log Matching is broken: entry {0} has the same term in both logs but different payloads"
    )]
    Bytes(Index),
    /// The logs agree on this entry but differ at an earlier index.
    #[error("Log Matching is broken: the logs agree on the term of entry {0} but differ before it")]
    Behind(Index),
    /// The entries differ although both logs record them as committed.
    #[error("State Machine Safety is broken: both logs record entry {0} as committed")]
    Committed(Index),
}

/// The result of a comparison.
#[derive(Clone, Debug)]
pub struct DiffReport {
    /// The replicas, in the order given.
    pub replicas: Vec<Replica>,
    /// The first and last index of the range on which the replicas agree. It ends before the first
    /// entry that differs or cannot be read. `None` if it is empty, or the logs do not overlap.
    pub common: Option<(Index, Index)>,
    /// The number of indexes that at least two replicas hold.
    pub compared: u64,
    /// One item for each pair of replicas that differ.
    pub differences: Vec<Difference>,
    /// The differences, as findings.
    pub findings: Vec<Finding>,
}

impl DiffReport {
    /// Returns whether no difference violates a Raft safety property.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.differences.iter().all(|difference| difference.breaks.is_none())
    }

    /// Returns the overall result, which also reflects damage to individual replicas.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let outcomes = self.replicas.iter().map(Replica::outcome);
        let worst = outcomes.max_by_key(|outcome| outcome.code()).unwrap_or(Outcome::Clean);
        with_damage(worst, !self.is_consistent())
    }
}

/// Compares two to [`REPLICAS_MAX`] replicas of `group`, or of the default log (group 0) if `None`.
///
/// # Errors
/// `NotALog` or `Io` from any replica; `Group` if one does not have the group; `Key` if one is
/// encrypted and its master key is not in `keys`; `Options` if there are too few or too many.
pub fn diff(all: &[&dyn Fs], group: Option<u64>, keys: &[MasterKey]) -> Result<DiffReport> {
    if !(2..=REPLICAS_MAX).contains(&all.len()) {
        return Err(Error::Options { what: "two to sixteen replicas can be compared" });
    }
    let windows = all.iter().map(|fs| LiveEntries::with_keys(*fs, group, keys));
    let windows = windows.collect::<Result<Vec<LiveEntries>>>()?;
    let mut comparison = Comparison::new(&windows);
    thread::scope(|scope| {
        let mut streams = Vec::new();
        let mut readers = Vec::new();
        for (fs, window) in all.iter().zip(&windows) {
            let (to, from) = sync_channel(CHUNKS_MAX);
            let reader = thread::Builder::new().spawn_scoped(scope, move || read(*fs, window, &to));
            readers.push(reader.map_err(|e| Error::io("start a thread to read", fs.root(), e))?);
            streams.push(from.into_iter().flatten().peekable());
        }
        comparison.run(&mut streams);
        drop(streams);
        for (at, reader) in readers.into_iter().enumerate() {
            let unreadable = reader.join().unwrap_or_else(|e| std::panic::resume_unwind(e))?;
            comparison.add_unreadable(at, &unreadable);
        }
        Ok(comparison.report())
    })
}

/// The parts of an entry that are compared.
struct ComparedEntry {
    known: KnownId,
    recorded: Plaintext,
    payload: Option<Box<[u8]>>,
}

impl ComparedEntry {
    fn without_payload(known: KnownId) -> Self {
        Self { known, recorded: Plaintext::default(), payload: None }
    }

    const fn index(&self) -> Index {
        self.known.id().index
    }

    fn has_other_payload(&self, other: &Self) -> bool {
        self.recorded.len.zip(other.recorded.len).is_some_and(|(a, b)| a != b)
            || self.recorded.crc.zip(other.recorded.crc).is_some_and(|(a, b)| a != b)
            || self.payload.as_ref().zip(other.payload.as_ref()).is_some_and(|(a, b)| a != b)
    }
}

/// The first and last index of each range that a replica could not read, in order.
type Unreadable = Vec<(Index, Index)>;

/// Sends the entries of `window` to the comparison.
fn read(
    fs: &dyn Fs,
    window: &LiveEntries,
    to: &SyncSender<Vec<ComparedEntry>>,
) -> Result<Unreadable> {
    let mut chunk = Vec::with_capacity(CHUNK_LEN);
    let mut chunk_bytes = 0;
    let mut unreadable = Unreadable::new();
    let mut add_unreadable = |(first, last)| match unreadable.last_mut() {
        Some((_, end)) if *end + 1 == first => *end = last,
        _ => unreadable.push((first, last)),
    };
    let summary = &window.report().summary;
    let slots = OpenraftSlots::detect(summary.hard_state, |key| summary.slot_with_class(key));
    window.entries(fs, 0..=Index::MAX, &mut |row| {
        match row {
            LiveItem::Entry(entry) => {
                if !entry.sound {
                    add_unreadable((entry.id.index, entry.id.index));
                }
                let mut compared = ComparedEntry::without_payload(KnownId::Stored(entry.id));
                if !slots.is_some_and(|slots| slots.id_decides(entry.id)) {
                    compared.recorded = entry.plaintext;
                    compared.payload = entry.sound.then(|| entry.payload.into());
                    chunk_bytes += entry.payload.len();
                }
                chunk.push(compared);
            }
            LiveItem::Missing(range, _) => add_unreadable(range),
        }
        debug_assert!(chunk.len() <= CHUNK_LEN, "a chunk has {} entries", chunk.len());
        if chunk.len() < CHUNK_LEN && chunk_bytes < CHUNK_BYTES {
            return ControlFlow::Continue(());
        }
        chunk_bytes = 0;
        let full = std::mem::replace(&mut chunk, Vec::with_capacity(CHUNK_LEN));
        to.send(full).map_or(ControlFlow::Break(()), ControlFlow::Continue)
    })?;
    // Sending fails only if the comparison has already ended.
    let _ = to.send(chunk);
    Ok(unreadable)
}

/// The entries of one replica, as received from its reader thread.
type EntryStream = Peekable<Flatten<mpsc::IntoIter<Vec<ComparedEntry>>>>;

struct Comparison {
    replicas: Vec<Replica>,
    tags: Tags,
    /// For each replica, whether it is undamaged.
    undamaged: Vec<bool>,
    /// For each replica, the ids known without a payload: `prev` and the snapshot mark.
    ids_only: Vec<BTreeMap<Index, ComparedEntry>>,
    differences: BTreeMap<(usize, usize), Difference>,
    compared: u64,
    /// The lowest index that at least two replicas hold.
    lowest: Option<Index>,
    /// The start of the first unreadable range that does not end before `lowest`.
    first_unreadable: Option<Index>,
}

impl Comparison {
    fn new(windows: &[LiveEntries]) -> Self {
        let replica = |window: &LiveEntries| Replica {
            report: window.report().clone(),
            span: window.span(),
            missing: 0,
        };
        let ids_only = windows.iter().map(|window| {
            let summary = &window.report().summary;
            let known = summary.prev.into_iter().chain(summary.mark.map(|mark| mark.id));
            let entries = known.map(|id| ComparedEntry::without_payload(KnownId::Covered(id)));
            entries.map(|entry| (entry.index(), entry)).collect()
        });
        let outcomes = windows.iter().map(|window| window.report().outcome());
        let has_leaders = windows.iter().any(|it| it.report().summary.tags() == Tags::Leaders);
        Self {
            replicas: windows.iter().map(replica).collect(),
            tags: if has_leaders { Tags::Leaders } else { Tags::Unknown },
            undamaged: outcomes.map(|outcome| outcome.code() <= Outcome::Heals.code()).collect(),
            ids_only: ids_only.collect(),
            differences: BTreeMap::new(),
            compared: 0,
            lowest: None,
            first_unreadable: None,
        }
    }

    fn run(&mut self, streams: &mut [EntryStream]) {
        let mut previous = None;
        loop {
            let fronts = streams.iter_mut().filter_map(|stream| Some(stream.peek()?.index()));
            let known = self.ids_only.iter().filter_map(|ids| ids.keys().next().copied());
            let Some(index) = fronts.chain(known).min() else { return };
            debug_assert!(previous < Some(index), "index {index} is compared after {previous:?}");
            previous = Some(index);
            let mut row = Vec::with_capacity(streams.len());
            for (b, stream) in streams.iter_mut().enumerate() {
                let known = self.ids_only[b].remove(&index);
                let entry = stream.next_if(|entry| entry.index() == index).or(known);
                let Some(right) = entry else { continue };
                for (a, left) in &row {
                    self.pair((*a, b), left, &right);
                }
                row.push((b, right));
            }
            if row.len() > 1 {
                self.compared += 1;
                self.lowest.get_or_insert(index);
            }
        }
    }

    /// Compares the entries that two replicas hold at one index, and records any difference.
    fn pair(&mut self, replicas: (usize, usize), left: &ComparedEntry, right: &ComparedEntry) {
        let index = left.index();
        let same_id = self.tags.is_same_entry(left.known, right.known);
        let are_undamaged = self.undamaged[replicas.0] && self.undamaged[replicas.1];
        if same_id && !left.has_other_payload(right) {
            if are_undamaged && let Some(difference) = self.differences.get_mut(&replicas) {
                difference.breaks.get_or_insert(Conflict::Behind(index));
            }
            return;
        }
        let commit = |at: usize| self.replicas[at].report.summary.hard_state.commit;
        // Commit index 0 shows no entry.
        let committed = are_undamaged && index.max(1) <= commit(replicas.0).min(commit(replicas.1));
        let difference = self.differences.entry(replicas).or_insert(Difference {
            replicas,
            index,
            ids: (left.known.id(), right.known.id()),
            last: index,
            committed,
            breaks: None,
        });
        difference.last = index;
        if same_id {
            difference.breaks.get_or_insert(Conflict::Bytes(index));
        } else if committed {
            difference.breaks.get_or_insert(Conflict::Committed(index));
        }
    }

    fn add_unreadable(&mut self, replica: usize, ranges: &Unreadable) {
        self.replicas[replica].missing = ranges.iter().map(|(first, last)| last - first + 1).sum();
        let shared = ranges.iter().filter(|(_, last)| Some(*last) >= self.lowest);
        self.first_unreadable = shared.map(|(first, _)| *first).chain(self.first_unreadable).min();
    }

    fn report(self) -> DiffReport {
        let findings = self.differences.values().map(|it| self.finding(it)).collect();
        let Self { replicas, differences, compared, lowest, first_unreadable, .. } = self;
        let differences: Vec<Difference> = differences.into_values().collect();
        // The common range ends with the shortest log, or before the first entry that may differ.
        let mut end =
            replicas.iter().filter_map(|replica| replica.span).map(|(_, last)| last).min();
        for index in differences.iter().map(|it| it.index).chain(first_unreadable) {
            end = end.min(index.checked_sub(1));
        }
        let common = lowest.zip(end).filter(|(first, last)| first <= last);
        DiffReport { replicas, common, compared, differences, findings }
    }

    /// Converts a difference into a finding on the second replica of the pair.
    fn finding(&self, difference: &Difference) -> Finding {
        let (a, b) = difference.replicas;
        let (left, right) = difference.ids;
        let code = if difference.committed { Code::W601 } else { Code::W602 };
        let severity = if difference.breaks.is_some() { Severity::Error } else { Severity::Note };
        let path = |at: usize| &self.replicas[at].report.path;
        let term_in = |id: EntryId, at| format!("term {} in {}", id.term, path(at).display());
        let terms = format!("{}, {}", term_in(left, a), term_in(right, b));
        let harmless = match self.undamaged[a] && self.undamaged[b] {
            true => "not committed by both, so the next leader will resolve it",
            false => "one log is damaged, which may hide what replaced these entries",
        };
        let detail = difference.breaks.map(|broken| format!("{terms}; {broken}"));
        let detail = detail.unwrap_or_else(|| format!("{terms}: {harmless}"));
        Finding::new(code, severity, path(b), detail)
            .entries(Some((difference.index, difference.last)), Some(right.term))
    }
}
