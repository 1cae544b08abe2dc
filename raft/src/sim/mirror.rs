//! A copy of one node's log as a chain of digests, with a record of which states are durable.
//!
//! Each entry's digest covers its term, its payload and the previous entry's digest, so two logs
//! with the same digest at an index are equal up to that index. Log matching, leader completeness
//! and the immutability of committed entries each take one comparison.
//!
//! A *record* is the state of the log after a batch. Recovery after a crash must produce one of the
//! records from the last durable one to the last written one.

use std::collections::VecDeque;

use hardlog::{Entry, EntryId, Error, HardState, Index, Log, Term};

use crate::payload::Payload;

/// The digest of an empty log.
pub(super) const EMPTY: u64 = 0x6861_7264_6c6f_6721;
/// The maximum number of bytes to read at once.
const READ_BYTES: u64 = 1 << 20;

/// Mixes a number into a digest.
pub(super) const fn mix(sum: u64, word: u64) -> u64 {
    let x = (sum ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (x ^ (x >> 29)).rotate_left(17)
}

/// Returns the digest of an entry and all entries before it. The lowest bit marks a membership
/// entry, so that this remains known if the payload is later corrupted.
fn digest(before: u64, entry: &Entry) -> u64 {
    let sum = chained(before, entry);
    sum & !1 | u64::from(Payload::is_membership(entry))
}

fn chained(before: u64, entry: &Entry) -> u64 {
    let sum = mix(before, entry.term());
    let (words, rest) = entry.payload.as_chunks::<8>();
    let sum = words.iter().fold(sum, |sum, word| mix(sum, u64::from_le_bytes(*word)));
    rest.iter().fold(mix(sum, entry.payload.len() as u64), |sum, byte| mix(sum, u64::from(*byte)))
}

/// A state of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// The number of disk calls that had been made when the log reached this state.
    pub(super) ops: u64,
    pub(super) hard_state: HardState,
    pub(super) last: EntryId,
    /// The index up to which the current log still matches this state.
    pub(super) shared: Index,
    /// Like `shared`, but not cleared when a snapshot resets the log, because earlier
    /// acknowledgements remain valid.
    pub(super) acknowledged: Index,
}

impl Record {
    pub(super) fn state(&self) -> (HardState, EntryId) {
        (self.hard_state, self.last)
    }
}

/// The digests and recent states of one node's log.
#[derive(Debug)]
pub(super) struct LogMirror {
    /// The index before the first element of `chain`.
    base: Index,
    base_digest: u64,
    chain: Vec<(Term, u64)>,
    /// The indexes of membership entries.
    memberships: Vec<Index>,
    /// The newest state that is known to be durable, followed by all later ones.
    pub(super) records: VecDeque<Record>,
}

/// The reason why a log cannot be mirrored.
#[derive(Debug)]
pub(super) enum Unreadable {
    /// The log starts after an entry that no node has ever held.
    Unknown(EntryId),
    /// An entry cannot be read.
    Damaged(hardlog::Error),
}

impl LogMirror {
    /// Mirrors a recovered log, which counts as entirely durable. `known` looks up entry digests.
    pub(super) fn of(
        log: &Log,
        ops: u64,
        known: impl Fn(EntryId) -> Option<u64>,
    ) -> Result<Self, Unreadable> {
        let mut mirror = Self {
            base: 0,
            base_digest: EMPTY,
            chain: Vec::new(),
            memberships: Vec::new(),
            records: VecDeque::new(),
        };
        mirror.catch_up(log, ops, known, |_, _| {})?;
        Ok(mirror)
    }

    /// Returns the index before the first mirrored entry.
    pub(super) fn base(&self) -> Index {
        self.base
    }

    pub(super) fn last(&self) -> Index {
        self.base + self.chain.len() as u64
    }

    /// Returns the digest at `index`, if it is within the mirrored range.
    pub(super) fn digest_at(&self, index: Index) -> Option<u64> {
        if index == self.base {
            return Some(self.base_digest);
        }
        self.at(index).map(|(_, digest)| digest)
    }

    fn at(&self, index: Index) -> Option<(Term, u64)> {
        let offset = usize::try_from(index.checked_sub(self.base + 1)?).ok()?;
        self.chain.get(offset).copied()
    }

    /// Returns the ids and digests of all entries.
    pub(super) fn entries(&self) -> impl Iterator<Item = (EntryId, u64)> + '_ {
        let ids = (self.base + 1..).zip(&self.chain);
        ids.map(|(index, (term, digest))| (EntryId::new(index, *term), *digest))
    }

    /// Updates the mirror from the log, calls `new` for each new entry and adds a record.
    pub(super) fn catch_up(
        &mut self,
        log: &Log,
        ops: u64,
        known: impl Fn(EntryId) -> Option<u64>,
        mut new: impl FnMut(EntryId, u64),
    ) -> Result<(), Unreadable> {
        let (first, next) = (log.first_log_index(), log.next_log_index());
        while let Some((term, _)) = self.chain.last().copied() {
            let last = self.last();
            if last < first.saturating_sub(1)
                || (last < next && log.term_at(last).ok() == Some(term))
            {
                break;
            }
            self.chain.pop();
        }
        let last = self.last();
        self.memberships.retain(|index| *index <= last);
        for record in &mut self.records {
            record.shared = record.shared.min(last);
            record.acknowledged = record.acknowledged.min(last);
        }
        if last + 1 < first {
            self.begin_after(log.prev_id().unwrap_or_default(), &known)?;
        }
        self.read(log, next, &known, &mut new)?;
        let last = log.last_id().unwrap_or_default();
        let (shared, acknowledged) = (last.index, last.index);
        let hard_state = log.hard_state();
        self.records.push_back(Record { ops, hard_state, last, shared, acknowledged });
        Ok(())
    }

    /// Resets the mirror to continue after an installed snapshot.
    fn begin_after(
        &mut self,
        id: EntryId,
        known: impl Fn(EntryId) -> Option<u64>,
    ) -> Result<(), Unreadable> {
        self.chain.clear();
        self.memberships.clear();
        self.base = id.index;
        self.base_digest = known(id).ok_or(Unreadable::Unknown(id))?;
        self.records.iter_mut().for_each(|record| record.shared = 0);
        Ok(())
    }

    fn read(
        &mut self,
        log: &Log,
        next: Index,
        known: &impl Fn(EntryId) -> Option<u64>,
        new: &mut impl FnMut(EntryId, u64),
    ) -> Result<(), Unreadable> {
        while self.last() + 1 < next {
            for entry in log.entries(self.last() + 1..next, READ_BYTES) {
                let before = self.chain.last().map_or(self.base_digest, |(_, digest)| *digest);
                let (id, digest) = match entry {
                    Ok(entry) => (entry.id, digest(before, &entry)),
                    // The payload is corrupt, but the entry keeps its earlier digest.
                    Err(Error::Faulty { id }) if known(id).is_some() => {
                        (id, known(id).unwrap_or_default())
                    }
                    Err(error) => return Err(Unreadable::Damaged(error)),
                };
                self.chain.push((id.term, digest));
                if digest & 1 == 1 {
                    self.memberships.push(id.index);
                }
                new(id, digest);
            }
        }
        Ok(())
    }

    /// Marks all disk calls before `ops` as durable, and drops the superseded records.
    pub(super) fn durable(&mut self, ops: u64) {
        while self.records.get(1).is_some_and(|next| next.ops <= ops) {
            self.records.pop_front();
        }
    }

    /// The newest state known to be durable.
    pub(super) fn durable_record(&self) -> Record {
        *self.records.front().expect("a mirror always has at least one record")
    }

    /// Returns whether the log durably contains this entry and all earlier ones.
    pub(super) fn holds(&self, id: EntryId) -> bool {
        // A snapshot covers only committed entries, so their terms need no check.
        let term = self.at(id.index).map(|(term, _)| term);
        let same = id.index <= self.base || term == Some(id.term);
        id.index <= self.durable_record().shared && same
    }

    /// Returns the index of the newest membership entry, unless a snapshot covers it.
    pub(super) fn newest_membership(&self) -> Option<Index> {
        self.memberships.last().copied()
    }
}
