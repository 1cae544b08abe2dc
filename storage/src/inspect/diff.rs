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
//! Entries without terms have the same id whatever leader wrote them, so only their payloads are
//! compared, and a difference is judged by the commit indexes.
//!
//! One thread per replica reads a [`LiveEntries`]. The bytes of the plaintexts are compared, so the
//! replicas may have different modes and keys. The recorded length and CRC of a damaged payload can
//! show that it was different, but never that it was the same. The nodes of the openraft adapter
//! each encode an entry themselves, so between two logs with its mark only the ids can conflict.
//!
//! INVARIANT: nothing is called identical unless its bytes were compared, and whatever the
//! comparison cannot decide is a [`Doubt`].
//!
//! INVARIANT: memory use is one `LiveEntries` and four chunks of entries per replica.

mod compare;
mod snapshots;

use std::{
    iter::{Flatten, Peekable},
    ops::ControlFlow,
    sync::mpsc::{self, SyncSender, sync_channel},
    thread,
};

use self::compare::Comparison;
pub use self::snapshots::SnapshotComparison;
use crate::{
    assess::finding::Finding,
    entry::{EntryId, Index},
    envelope::MasterKey,
    error::{Error, Result},
    fs::Fs,
    inspect::{
        live_entries::{LiveEntries, LiveItem, Plaintext},
        report::{Outcome, VerifyReport},
    },
    snapshot::continuity::KnownId,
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
    /// Its commit index, wherever its client stores that. It is 0 if none is known.
    pub commit: Index,
    /// The index of its marked snapshot, if a comparison found that file corrupt.
    pub corrupt_snapshot: Option<Index>,
}

impl Replica {
    /// Returns the result of its quick verification and of reading its entries and snapshots.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        with_damage(self.report.outcome(), self.missing > 0 || self.corrupt_snapshot.is_some())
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
    /// What the difference means, in words.
    pub meaning: String,
}

/// Something that the comparison cannot decide. Replicas are given by their position in the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// Nothing that these replicas hold could be compared, not even through other replicas.
    Unrelated(usize, usize),
    /// The last entries that they share differ, and neither terms nor commit indexes tell why.
    Tails(usize, usize),
    /// The snapshots of this entry differ. An application may encode one state in several ways.
    Snapshots(Index),
    /// Entries of openraft have the same id but other bytes, which may also be another encoding.
    Encodings,
    /// The directories have groups, but only their default logs were compared.
    Groups,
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
    /// The first and last index of the entries that all replicas hold, up to the first one whose ids
    /// or payloads differ, or that cannot be read. `None` if there is no such entry.
    pub common: Option<(Index, Index)>,
    /// The number of indexes at which two replicas could be compared, by a payload or by a term.
    pub compared: u64,
    /// The number of entries of the openraft adapter that have the same id, but different payloads.
    pub encoded_differently: u64,
    /// One item for each entry of which a replica has marked a snapshot, or several keep one.
    pub snapshots: Vec<SnapshotComparison>,
    /// What remains undecided.
    pub doubts: Vec<Doubt>,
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

    /// Returns the overall result, which also reflects damage to individual replicas. A doubt counts
    /// as a warning.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let outcomes = self.replicas.iter().map(Replica::outcome);
        let outcomes = outcomes.chain(self.doubts.first().map(|_| Outcome::Heals));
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
        Ok::<_, Error>(())
    })?;
    comparison.add_snapshots(snapshots::compare(all, &windows)?);
    let mut report = comparison.report();
    if group.is_none() && windows.iter().any(|it| it.report().added().next().is_some()) {
        report.doubts.push(Doubt::Groups);
    }
    Ok(report)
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
    window.entries(fs, 0..=Index::MAX, &mut |row| {
        match row {
            LiveItem::Entry(entry) => {
                if !entry.sound {
                    add_unreadable((entry.id.index, entry.id.index));
                }
                chunk_bytes += entry.payload.len();
                chunk.push(ComparedEntry {
                    known: KnownId::Stored(entry.id),
                    recorded: entry.plaintext,
                    payload: entry.sound.then(|| entry.payload.into()),
                });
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
