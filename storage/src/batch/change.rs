//! The changes that a batch makes to a log, without the payloads.
//!
//! A caller's ops and a batch read from a file convert to the same [`Change`] values, so writes and
//! recovery share the validation in `group::rules`. This module does no I/O.

use std::convert::Infallible;

use crate::{
    batch::{OneOrMany, Op, Slot, SnapshotMark, lone::LoneEntry},
    entry::{Entry, EntryId, Index},
    envelope::Mode,
    hard_state::HardState,
};

/// Consecutive entries with the same term and tag that one batch appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppendedRun {
    pub(crate) first: EntryId,
    pub(crate) count: u64,
    /// The total length of the payloads as they are stored. Payloads that share a compressed block
    /// divide it in proportion to their lengths.
    pub(crate) bytes: u64,
    pub(crate) lone: Option<LoneEntry>,
}

impl AppendedRun {
    pub(crate) const fn new(first: EntryId, count: u64, bytes: u64) -> Self {
        Self { first, count, bytes, lone: None }
    }

    /// Whether this run of the group `number` may be a [lone entry](super::lone).
    ///
    /// Group 0 has the location cache instead. An envelope is not lone either, because decoding it
    /// needs a second checksum.
    #[inline(always)]
    pub(super) fn can_be_lone(&self, mode: Mode, number: u32, sections_len: u32) -> bool {
        /// With shorter sections, one read returns both the header and the payload.
        const SECTIONS_LEN_MIN: u32 = 256;
        self.count == 1 && mode == Mode::Plain && number != 0 && sections_len >= SECTIONS_LEN_MIN
    }

    pub(crate) fn last(&self) -> EntryId {
        EntryId { index: self.first.index + (self.count - 1), ..self.first }
    }
}

/// One change that a batch makes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Entries(AppendedRun),
    Truncate(Index),
    Trim(Index, Option<EntryId>),
    Reset(Index, Option<EntryId>),
    HardState(HardState),
    Meta(u64, Slot),
    Mark(SnapshotMark),
    Refill(EntryId),
    AcknowledgeLoss,
}

/// The changes of one batch, in order.
pub(crate) type Changes = OneOrMany<Change>;

/// Converts a caller's ops to changes.
pub(crate) fn changes_of_ops(ops: &[Op<'_>]) -> Changes {
    let mut changes = Changes::default();
    let Ok(()) = try_for_each_change(ops, |change| {
        changes.push(change);
        Ok::<_, Infallible>(())
    });
    changes
}

/// Calls `visit` with each change of a caller's ops, until it fails.
// Inlined because it is on the path of every append.
#[inline(always)]
pub(crate) fn try_for_each_change<E>(
    ops: &[Op<'_>],
    mut visit: impl FnMut(Change) -> Result<(), E>,
) -> Result<(), E> {
    for op in ops {
        match op {
            Op::Entries(entries) => try_for_each_run(entries, &mut visit),
            Op::Stored(stored) => try_for_each_run(stored.entries(), &mut visit),
            Op::HardState(hs) => visit(Change::HardState(*hs)),
            Op::Meta { key, class, value } => {
                visit(Change::Meta(*key, Slot { class: *class, value: value.clone() }))
            }
            Op::TruncateFrom(from) => visit(Change::Truncate(*from)),
            Op::TrimBefore { first, prev } => visit(Change::Trim(*first, *prev)),
            Op::Reset { first, prev } => visit(Change::Reset(*first, *prev)),
            Op::SnapshotMark(mark) => visit(Change::Mark(*mark)),
            Op::Refill(entry) => visit(Change::Refill(entry.id)),
            Op::StoredRefill(stored) => visit(Change::Refill(stored.entries()[0].id)),
            Op::AcknowledgeLoss => visit(Change::AcknowledgeLoss),
        }?;
    }
    Ok(())
}

/// Splits entries into runs, and calls `visit` with each until it fails.
#[inline(always)]
fn try_for_each_run<E>(
    entries: &[Entry],
    visit: &mut impl FnMut(Change) -> Result<(), E>,
) -> Result<(), E> {
    let is_consecutive =
        |a: &Entry, b: &Entry| b.id == EntryId { index: a.id.index.wrapping_add(1), ..a.id };
    for run in entries.chunk_by(is_consecutive) {
        let bytes = run.iter().map(|entry| entry.payload.len() as u64).sum();
        visit(Change::Entries(AppendedRun::new(run[0].id, run.len() as u64, bytes)))?;
    }
    Ok(())
}
