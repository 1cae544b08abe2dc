//! Compares the logs of several replicas: entry by entry, all at once, in one pass.
//!
//! ```text
//!   Window n1 ─▶ ids and sums ─╮
//!   Window n2 ─▶ ids and sums ─┼─▶ by index: same term? same bytes? ─▶ DiffReport
//!   Window n3 ─▶ ids and sums ─╯
//! ```
//!
//! What must hold is Log Matching (§5.3 of the Raft paper): where two logs hold an entry of the same
//! index and term, they are equal there and everywhere before. And below the commit index of both,
//! two logs are equal whatever happened. That tails differ above it is what crashes and elections
//! leave; the next leader overwrites them.
//!
//! A log with a gap proves less: the gap may have held what replaced the entries before it. So there
//! only other bytes of the same entry break a promise.
//!
//! Above: callers. Below: `window`. A thread for each replica reads; payloads are compared by the
//! checksums that their batches state.
//! INVARIANT: memory is that of the windows and some thousand ids for each.

use std::{
    collections::BTreeMap,
    iter::{Flatten, Peekable},
    ops::ControlFlow,
    path::PathBuf,
    sync::mpsc::{self, SyncSender, sync_channel},
    thread,
};

use crate::{
    entry::{EntryId, Index},
    error::{Error, Result},
    fs::Fs,
    inspect::{
        finding::{Code, Finding, Severity},
        live_entries::{Live, Window},
        report::{Outcome, VerifyReport},
    },
};

/// Replicas that are compared at once.
pub const REPLICAS_MAX: usize = 16;
/// Ids sent to the comparison at once, and such pieces under way.
const PIECE: usize = 1024;
const PIECES: usize = 4;

/// One replica as the comparison saw it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Replica {
    /// The quick look at it.
    pub report: VerifyReport,
    /// First and last entry; None where the log is empty.
    pub span: Option<(Index, Index)>,
    /// Entries that could not be read there.
    pub missing: u64,
}

/// How the logs of two replicas differ. Replicas are numbered as they were given.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Difference {
    /// Which two.
    pub replicas: (usize, usize),
    /// The first index at which they hold different entries.
    pub index: Index,
    /// What each of them holds there.
    pub ids: (EntryId, EntryId),
    /// The last index at which they were seen to differ.
    pub last: Index,
    /// Both call the first of them committed.
    pub committed: bool,
    /// What it breaks, if anything.
    pub breaks: Option<Broken>,
}

/// What two logs must not do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Broken {
    /// The same index and term, other bytes.
    Bytes(Index),
    /// The same index and term behind an index at which they differ.
    Behind(Index),
    /// Different entries that both call committed.
    Committed(Index),
}

/// What the comparison found.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DiffReport {
    /// The replicas, in the order given.
    pub replicas: Vec<Replica>,
    /// First and last index up to which all of them hold the same entries; None where their windows
    /// share no index, or differ from the first one on.
    pub common: Option<(Index, Index)>,
    /// Indexes that at least two of them hold.
    pub compared: u64,
    /// The pairs that differ.
    pub differences: Vec<Difference>,
    /// The same as findings, and what else is wrong.
    pub findings: Vec<Finding>,
}

impl DiffReport {
    /// Whether nothing is broken that Raft promises.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.differences.iter().all(|difference| difference.breaks.is_none())
    }

    /// The exit code: damage of a replica counts as well.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let outcomes = self.replicas.iter().map(|replica| replica.report.outcome());
        let worst = outcomes.max_by_key(|outcome| outcome.code()).unwrap_or(Outcome::Clean);
        if self.is_consistent() || worst.code() > Outcome::Damaged.code() {
            worst
        } else {
            Outcome::Damaged
        }
    }
}

/// Compares the logs in `all`, two to [`REPLICAS_MAX`] of them.
///
/// # Errors
/// `NotALog` and `Io` of any of them; `Options` for a number of replicas that cannot be compared.
pub fn diff(all: &[&dyn Fs]) -> Result<DiffReport> {
    diff_of_group(all, None)
}

/// As [`diff`], for the group with this key in each of them; None stands for the log that every directory has.
///
/// # Errors
/// As [`diff`]; `Group` where one of them has no such group.
pub fn diff_of_group(all: &[&dyn Fs], group: Option<u64>) -> Result<DiffReport> {
    if !(2..=REPLICAS_MAX).contains(&all.len()) {
        return Err(Error::Options { what: "two to sixteen replicas can be compared" });
    }
    let windows = all.iter().map(|fs| Window::of_group(*fs, group));
    let windows = windows.collect::<Result<Vec<Window>>>()?;
    let mut comparison = Comparison::new(&windows);
    thread::scope(|scope| {
        let (mut streams, mut readers) = (Vec::new(), Vec::new());
        for (fs, window) in all.iter().zip(&windows) {
            let (to, from) = sync_channel(PIECES);
            readers.push(scope.spawn(move || read(*fs, window, &to)));
            streams.push(from.into_iter().flatten().peekable());
        }
        comparison.run(&mut streams);
        drop(streams);
        for (reader, replica) in readers.into_iter().zip(&mut comparison.replicas) {
            match reader.join() {
                Ok(missing) => replica.missing = missing?,
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        Ok(comparison.report(all))
    })
}

/// An entry as far as it is compared.
#[derive(Clone, Copy, Debug)]
struct ComparedEntry {
    id: EntryId,
    /// Length and CRC of its bytes; None where only the id is known.
    sum: Option<(u64, u32)>,
}

/// Sends what a window holds; returns how many entries could not be read.
fn read(fs: &dyn Fs, window: &Window, to: &SyncSender<Vec<ComparedEntry>>) -> Result<u64> {
    let (mut piece, mut missing) = (Vec::with_capacity(PIECE), 0_u64);
    window.entries(fs, 0..=Index::MAX, &mut |row| {
        match row {
            Live::Entry(entry) => {
                let sum = Some((entry.payload.len() as u64, entry.crc));
                piece.push(ComparedEntry { id: entry.id, sum });
            }
            Live::Missing((first, last), _) => missing += last - first + 1,
        }
        if piece.len() < PIECE {
            return ControlFlow::Continue(());
        }
        match to.send(std::mem::replace(&mut piece, Vec::with_capacity(PIECE))) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    })?;
    // Nobody listens any more only where the comparison has ended.
    let _ = to.send(piece);
    Ok(missing)
}

/// The entries of one replica as they come.
type EntryStream = Peekable<Flatten<mpsc::IntoIter<Vec<ComparedEntry>>>>;

struct Comparison {
    replicas: Vec<Replica>,
    /// Which of them have no damage.
    whole: Vec<bool>,
    /// Ids that are known without an entry: before the window, and of the newest mark.
    extras: Vec<BTreeMap<Index, ComparedEntry>>,
    differences: BTreeMap<(usize, usize), Difference>,
    compared: u64,
    /// The lowest index that at least two hold.
    lowest: Option<Index>,
}

impl Comparison {
    fn new(windows: &[Window]) -> Self {
        let replica = |window: &Window| Replica {
            report: window.report().clone(),
            span: window.span(),
            missing: 0,
        };
        let extras = windows.iter().map(|window| {
            let summary = &window.report().summary;
            let known = summary.prev.into_iter().chain(summary.mark.map(|mark| mark.id));
            known.map(|id| (id.index, ComparedEntry { id, sum: None })).collect()
        });
        let is_whole = |window: &Window| window.report().outcome().code() <= Outcome::Heals.code();
        Self {
            replicas: windows.iter().map(replica).collect(),
            whole: windows.iter().map(is_whole).collect(),
            extras: extras.collect(),
            differences: BTreeMap::new(),
            compared: 0,
            lowest: None,
        }
    }

    fn run(&mut self, streams: &mut [EntryStream]) {
        loop {
            let heads = streams.iter_mut().filter_map(|stream| stream.peek());
            let heads = heads.map(|seen| seen.id.index);
            let known = self.extras.iter().filter_map(|extra| extra.keys().next().copied());
            let Some(index) = heads.chain(known).min() else { return };
            let row: Vec<Option<ComparedEntry>> = streams
                .iter_mut()
                .zip(&mut self.extras)
                .map(|(stream, extra)| {
                    let known = extra.remove(&index);
                    stream.next_if(|seen| seen.id.index == index).or(known)
                })
                .collect();
            self.row(index, &row);
        }
    }

    fn row(&mut self, index: Index, row: &[Option<ComparedEntry>]) {
        let mut present = 0;
        for (b, right) in row.iter().enumerate() {
            let Some(right) = right else { continue };
            present += 1;
            for (a, left) in row.iter().enumerate().take(b) {
                if let Some(left) = left {
                    self.pair((a, b), index, (left, right));
                }
            }
        }
        if present > 1 {
            self.compared += 1;
            self.lowest.get_or_insert(index);
        }
    }

    fn pair(
        &mut self,
        replicas: (usize, usize),
        index: Index,
        (left, right): (&ComparedEntry, &ComparedEntry),
    ) {
        let same_id = (left.id.term, left.id.tag) == (right.id.term, right.id.tag);
        let other_bytes = left.sum.zip(right.sum).is_some_and(|(left, right)| left != right);
        let are_whole = self.whole[replicas.0] && self.whole[replicas.1];
        if same_id && !other_bytes {
            if let Some(difference) = self.differences.get_mut(&replicas).filter(|_| are_whole) {
                difference.breaks.get_or_insert(Broken::Behind(index));
            }
            return;
        }
        let commit = |at: usize| self.replicas[at].report.summary.hard_state.commit;
        let committed = are_whole && index <= commit(replicas.0).min(commit(replicas.1));
        let difference = self.differences.entry(replicas).or_insert(Difference {
            replicas,
            index,
            ids: (left.id, right.id),
            last: index,
            committed,
            breaks: None,
        });
        difference.last = index;
        if same_id {
            difference.breaks.get_or_insert(Broken::Bytes(index));
        } else if committed {
            difference.breaks.get_or_insert(Broken::Committed(index));
        }
    }

    fn report(self, all: &[&dyn Fs]) -> DiffReport {
        let Self { replicas, whole, differences, compared, lowest, .. } = self;
        let differences: Vec<Difference> = differences.into_values().collect();
        let ends = replicas.iter().filter_map(|replica| replica.span).map(|(_, last)| last);
        let first_bad = differences.iter().map(|difference| difference.index).min();
        let end = match (ends.min(), first_bad.and_then(|index| index.checked_sub(1))) {
            (Some(end), Some(bad)) => Some(end.min(bad)),
            (end, None) if first_bad.is_none() => end,
            _ => None,
        };
        let common = lowest.zip(end).filter(|(first, last)| first <= last);
        let findings = differences.iter().map(|difference| {
            let name = |at: usize| all[at].root().display().to_string();
            let (a, b) = difference.replicas;
            finding(difference, whole[a] && whole[b], all[b].root().to_path_buf(), &name)
        });
        let findings = findings.collect();
        DiffReport { replicas, common, compared, differences, findings }
    }
}

/// A difference as a finding about the second of the two.
fn finding(
    difference: &Difference,
    are_whole: bool,
    file: PathBuf,
    name: &dyn Fn(usize) -> String,
) -> Finding {
    let (a, b) = difference.replicas;
    let (left, right) = difference.ids;
    let code = if difference.committed { Code::W601 } else { Code::W602 };
    let severity = if difference.breaks.is_some() { Severity::Error } else { Severity::Note };
    let terms = format!("term {} in {}, term {} in {}", left.term, name(a), right.term, name(b));
    let says = match difference.breaks {
        None if are_whole => {
            format!("{terms}: not committed by both, so the next leader will resolve it")
        }
        None => format!("{terms}: one log is damaged, which may hide what replaced these entries"),
        Some(broken) => format!("{terms}; {broken}"),
    };
    Finding::new(code, severity, file)
        .entries(Some((difference.index, difference.last)), Some(right.term))
        .with_detail(says)
}

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Bytes(index) => write!(
                f,
                "Log Matching is broken: entry {index} has the same term in both logs but \
                 different payloads"
            ),
            Self::Behind(index) => write!(
                f,
                "Log Matching is broken: the logs agree on the term of entry {index} but \
                 differ before it"
            ),
            Self::Committed(index) => {
                write!(f, "State Machine Safety is broken: both logs record entry {index} as committed")
            }
        }
    }
}
