//! Decides whether a node has run on an old store since its migration, and left there what the log
//! lacks.

use hardlog::{Index, Log};

use super::{
    baseline::Baseline,
    marker::{Position, describe},
};

/// A log, and a copy of the old store that it has replaced.
pub(super) struct Comparison<'a> {
    pub(super) log: &'a Log,
    pub(super) old: &'a Log,
    /// Whether the copy has succeeded. Even a partial one may show a rollback.
    pub(super) is_complete: bool,
    pub(super) has_later_state: fn(&Log, &Log) -> bool,
}

impl Comparison<'_> {
    pub(super) fn shows_rollback(&self, baseline: Option<&Baseline>) -> bool {
        let Self { log, old, .. } = *self;
        let before = baseline.and_then(|baseline| Position::parse(&baseline.description));
        let Some((before, now)) = before.zip(Position::parse(&describe(old))) else {
            return self.is_ahead();
        };
        let has_grown = now.end > before.end;
        let last = old.last_id().and_then(|id| old.at(id.index).ok());
        let has_other_entries = match last {
            // Once the log is trimmed, nothing shows that it ever had the new entries.
            Some(last) if has_grown => log.at(last.index()).ok() != Some(last),
            Some(last) if self.is_complete && now.end != before.end => {
                log.id_at(last.index()).is_ok_and(|id| id != last.id)
            }
            _ => false,
        };
        // An unused store may still differ from the log: its entries may encode differently now, and
        // its commit index may come from the state machine.
        has_other_entries || (has_grown || now.vote != before.vote) && self.is_ahead()
    }

    /// Whether the old store has a term, a vote or an entry that the log should have, and lacks.
    fn is_ahead(&self) -> bool {
        let Self { log, old, has_later_state, .. } = *self;
        let [old_state, state] = [old, log].map(Log::hard_state);
        let has_other_vote = old_state.vote.is_some() && old_state.vote != state.vote;
        if old_state.term > state.term || old_state.term == state.term && has_other_vote {
            return true;
        }
        let lacks_commit = old_state.commit > 0 && lacks_entry(old, log, old_state.commit);
        if lacks_commit || has_later_state(old, log) {
            return true;
        }
        let Some(old_last) = old.last_id() else { return false };
        // A later leader may have overwritten the uncommitted entries. Trimmed ones were committed.
        let is_trimmed = old.prev_id() == Some(old_last);
        log.last_id().is_none_or(|last| {
            let must_match = old_last.term == last.term || is_trimmed;
            old_last.term > last.term || must_match && lacks_entry(old, log, old_last.index)
        })
    }
}

/// For adapters: whether `log` ends before the entry of `old` at `index`, or has another one there.
#[must_use]
pub fn lacks_entry(old: &Log, log: &Log, index: Index) -> bool {
    if let (Ok(old_entry), Ok(entry)) = (old.at(index), log.at(index)) {
        return old_entry != entry;
    }
    match (old.term_at(index), log.term_at(index)) {
        (Ok(old_term), Ok(term)) => old_term != term,
        _ => index >= log.next_log_index(),
    }
}
