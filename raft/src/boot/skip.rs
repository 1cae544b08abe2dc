//! Makes a rescued or restored node skip the indexes that its lost entries may have had.
//!
//! Clients can outlive a rescue, and still hold numbers that were derived from those indexes, such
//! as session ids. A new session with the same id would be answered with the old one's replies.
//!
//! Only a snapshot can precede a gap in the indexes, and a snapshot needs the state machine. The
//! gap is therefore made at the first start after the rescue. An interrupted start repeats it.

use hardlog::{EntryId, Index, Log, LogId};

use super::{Boot, LogEnd, READ_BYTES, adopt_snapshot};
use crate::{
    error::Error,
    message::NodeId,
    payload::Payload,
    state_machine::{APPLY_BATCH_COMMANDS, Command, StateMachine},
};

/// How far a rescue advances the term, so that it exceeds that of any lost vote or entry.
pub(crate) const TERMS_AHEAD: u64 = 1_000_000;
/// The smallest gap. A cluster needs months to write this many entries.
const INDEXES_AHEAD: Index = 1_000_000_000_000;
/// Scales a 32-bit hash so that the gap stays below 10¹⁴.
const GAP_STEP: Index = 20_000;

/// If the log of node `id` ends with the entry of its rescue, replaces the log with a snapshot at a
/// much higher index.
pub(super) fn skip_lost_indexes<S: StateMachine>(
    boot: &mut Boot,
    machine: &mut S,
    log: &mut Log,
    id: NodeId,
) -> Result<(), Error> {
    let [alone] = &boot.configurations[..] else { return Ok(()) };
    let is_alone = alone.membership.has_only(id);
    let Some(last) = rescue_entry(log).filter(|last| is_alone && last.index == alone.index) else {
        return Ok(());
    };
    // The start fails with advice on the repair if an entry is faulty.
    if log.faulty_entries().iter().any(|faulty| faulty.id.index > boot.applied) {
        return Ok(());
    }
    apply_all(machine, log, boot)?;
    // DURABILITY: a state on disk is flushed before every snapshot. It records the rescue's entry and
    // not the snapshot's, which would put it ahead of the log if this start were interrupted.
    machine.flush(last).map_err(Error::Snapshot)?;
    let snapshot = after_gap(log.log_id(), last);
    let mut writer = log.snapshots().begin(snapshot, &alone.encode()).map_err(Error::Log)?;
    machine.snapshot().write_to(&mut writer).map_err(Error::Snapshot)?;
    // DURABILITY: the file is synced and renamed before the log records its mark.
    let mark = writer.commit().map_err(Error::Log)?;
    adopt_snapshot(log, snapshot, Some(mark))?;
    boot.configuration = alone.clone();
    boot.applied = snapshot.index;
    Ok(())
}

/// The snapshot after the `rescue` entry. The gap differs between the rescues and restores of one
/// cluster, which would otherwise continue at overlapping indexes, but not between repeated starts.
fn after_gap(log_id: LogId, rescue: EntryId) -> EntryId {
    let seed = [&log_id.0[..], &rescue.index.to_le_bytes(), &rescue.term.to_le_bytes()];
    let gap = INDEXES_AHEAD + GAP_STEP * Index::from(crc32fast::hash(&seed.concat()));
    EntryId::new(rescue.index.saturating_add(gap), rescue.term)
}

/// Whether a rescue explains the snapshot `id` after the `end` of a log: an interrupted start wrote
/// it, or it precedes the rescue. No later entry then has its term, even if the log had lost that.
pub(super) fn is_of_rescue(id: EntryId, end: &LogEnd) -> bool {
    id == after_gap(end.log_id, end.last) || end.last.term.saturating_sub(id.term) > TERMS_AHEAD / 2
}

/// The last entry, if a rescue wrote it. No election advances the term that far.
fn rescue_entry(log: &Log) -> Option<EntryId> {
    let last = log.last_id().filter(|last| last.index >= log.first_log_index())?;
    let term_before = log.id_at(last.index - 1).map_or(0, |before| before.term);
    (last.term.saturating_sub(term_before) >= TERMS_AHEAD).then_some(last)
}

/// Applies the remaining entries. They count as committed, because there is no other member.
fn apply_all<S: StateMachine>(machine: &mut S, log: &Log, boot: &Boot) -> Result<(), Error> {
    let mut next = boot.applied + 1;
    while next < log.next_log_index() {
        let entries = log.entries(next..log.next_log_index(), READ_BYTES);
        let entries: Vec<_> = entries.collect::<Result<_, _>>().map_err(Error::Log)?;
        for batch in entries.chunks(APPLY_BATCH_COMMANDS) {
            let mut commands = Vec::new();
            for entry in batch {
                next = entry.index() + 1;
                if let Payload::Command(data) = Payload::of(entry)? {
                    commands.push(Command { index: entry.index(), term: entry.term(), data });
                }
            }
            boot.resume.apply(machine, batch, &commands)?;
        }
    }
    Ok(())
}
