//! Has the holes of the log filled: tells the core what is lacking, asks the other nodes for it, and
//! takes what they give.
//!
//! - An entry that the others have trimmed comes with their snapshot, where this log holds the last
//!   entry of that.
//! - An applied entry that nobody gives goes with a snapshot of this node's own.
//! - A log that lost its end hears from the leader where that one's ends.
//!
//! Above: the round of the driver. Below: [`Asker`], which decides whom to ask, and the core, which knows
//! what a node with holes may do. It writes nothing itself: refills go with the next save.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use hardlog::{EntryId, Index, Lack, SnapshotMark};

use super::{Driver, Output};
use crate::{
    core::Slot,
    heal::{Ask, Asker, Errand, Give, Given, Pace, Why, said},
    message::{NodeId, SnapshotChunk},
    metrics,
    status::Board,
    work::{Apply, Carry},
};

/// Seconds without an answer after which an applied entry is left to a snapshot.
const PATIENCE: u64 = 10;
/// To list so many holes takes the log some 100 µs. Where there are more, it is asked less often.
const HOLES_A_TICK: usize = 1000;

pub(super) struct Healing {
    asker: Asker,
    pace: Pace,
    /// Says how far entries are applied.
    board: Arc<Board>,
    /// What the log lacks, in the order of indexes.
    lacks: Vec<Lack>,
    /// It was said that something is lacking, and not yet that nothing is.
    told: bool,
    /// Ticks until the log is asked again.
    rest: usize,
    /// Somebody answered, and can be asked again.
    answered: bool,
    /// Ticks for which something has been lacking.
    ticks: u64,
    /// Ticks since an entry came.
    idle: u64,
    /// Entries that came since then, and from whom.
    healed: u64,
    givers: BTreeSet<NodeId>,
    /// A snapshot that is to cover an entry: which entry, and what is known of the snapshot.
    fetch: Option<Fetch>,
}

#[derive(Debug)]
struct Fetch {
    reaches: Index,
    id: Option<EntryId>,
    offset: u64,
}

/// What a node lacks, for those who look at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// Entries whose bytes are bad.
    pub(crate) lacks: u64,
    /// The first and the last of them.
    pub(crate) range: Option<(Index, Index)>,
    /// The log lost its end, and has not got everything again.
    pub(crate) forgetful: bool,
    /// The first entry that nobody gives.
    pub(crate) waits_for: Option<EntryId>,
}

impl Healing {
    pub(super) fn new(pace: Pace, board: Arc<Board>) -> Self {
        Self {
            asker: Asker::new(pace),
            pace,
            board,
            lacks: Vec::new(),
            told: false,
            rest: 0,
            answered: false,
            ticks: 0,
            idle: 0,
            healed: 0,
            givers: BTreeSet::new(),
            fetch: None,
        }
    }

    fn is_unapplied(&self, index: Index) -> bool {
        index > self.board.applied()
    }
}

impl Driver {
    /// What the node lacks.
    pub(crate) fn condition(&self) -> Condition {
        let forgetful = self.core.forgot_in().is_some();
        let Some(healing) = &self.healing else {
            return Condition { forgetful, ..Condition::default() };
        };
        let (first, last) = (healing.lacks.first(), healing.lacks.last());
        Condition {
            lacks: healing.lacks.len() as u64,
            range: first.zip(last).map(|(first, last)| (first.id.index, last.id.index)),
            forgetful,
            waits_for: healing.asker.waits_for(),
        }
    }

    /// The log is asked what it lacks, and the core is told.
    pub(super) fn look_for_holes(&mut self) {
        let Some(healing) = &mut self.healing else { return };
        healing.lacks = self.log.lacks();
        healing.rest = healing.lacks.len() / HOLES_A_TICK;
        let told = std::mem::replace(&mut healing.told, !healing.lacks.is_empty());
        if !told && healing.lacks.is_empty() {
            return;
        }
        self.core.lacks(&healing.lacks, healing.board.applied());
        let id = self.core.id();
        if let (Some(first), Some(last), true) =
            (healing.lacks.first(), healing.lacks.last(), !told)
        {
            let range = (first.id.index, last.id.index);
            let members = self.core.membership().members().keys().copied();
            let others = members.filter(|member| *member != id).collect();
            tracing::info!("{}", said::lacks(id, healing.lacks.len() as u64, range, &others));
        } else if healing.lacks.is_empty() {
            healing.is_whole(id);
        }
    }

    /// The log took these entries again.
    pub(super) fn refilled(&mut self, indexes: &BTreeSet<Index>) {
        let Some(healing) = self.healing.as_mut().filter(|_| !indexes.is_empty()) else { return };
        healing.lacks.retain(|wanted| !indexes.contains(&wanted.id.index));
        if healing.lacks.is_empty() {
            self.look_for_holes();
        }
    }

    /// Time passes.
    pub(super) fn heal(&mut self, out: &mut Output) {
        let Some(healing) = &mut self.healing else { return };
        healing.asker.tick();
        if healing.rest > 0 {
            healing.rest -= 1;
            self.core.has_applied(healing.board.applied());
        } else {
            self.look_for_holes();
        }
        let Some(healing) = &mut self.healing else { return };
        if healing.lacks.is_empty() {
            healing.fetch = None;
        } else {
            healing.ticks += 1;
            healing.idle += 1;
            self.leave_holes_behind(out);
        }
        self.ask(out);
    }

    /// Asks those again who answered. By now the log has what they gave, so nobody is asked for it twice.
    pub(super) fn ask_again(&mut self, out: &mut Output) {
        let healing = self.healing.as_mut();
        let answered = healing.is_some_and(|healing| std::mem::take(&mut healing.answered));
        if answered && self.full_ticks.is_none() {
            self.ask(out);
        }
    }

    /// Asks whom it is time to ask.
    fn ask(&mut self, out: &mut Output) {
        let Some(healing) = &mut self.healing else { return };
        // A full disk takes nothing that comes. One question a second shows whether there is room.
        let second = healing.pace.second;
        if self.full_ticks.is_some_and(|ticks| !u64::from(ticks).is_multiple_of(second)) {
            return;
        }
        let mut errands = Vec::new();
        if (self.core.forgot_in().is_some() || self.core.needs_leader_last())
            && let Some(leader) = self.core.leader()
        {
            let ask = Ask::End { term: self.core.term(), last: self.core.surely_held() };
            errands.push(Errand { ask, only: Some(leader) });
        }
        if let Some(Fetch { reaches, id, offset }) = healing.fetch {
            errands.push(Errand { ask: Ask::Snapshot { reaches, id, offset }, only: None });
        }
        if !errands.is_empty() || !healing.lacks.is_empty() {
            let peers = self.renewal.numbers.speakers();
            out.asks.extend(healing.asker.ask(&peers, &healing.lacks, &errands));
        }
    }

    /// Another node answers.
    pub(super) fn given(&mut self, from: NodeId, give: Give, out: &mut Output) {
        let Some(healing) = &mut self.healing else {
            if let Given::End { term, last } = give.given {
                self.core.leader_ends_at(term, last);
            }
            return;
        };
        let Some((_, give)) = healing.asker.answered(from, give) else { return };
        healing.answered = true;
        match give.given {
            Given::Entries { entries, without } => {
                let taken = entries.iter().filter(|entry| self.core.refill(entry)).count();
                if taken > 0 {
                    metrics::healed(taken);
                    healing.healed += taken as u64;
                    healing.idle = 0;
                    healing.givers.insert(from);
                }
                self.look_for_snapshot(&without);
            }
            Given::Snapshot(chunk) => self.take_piece(from, chunk, out),
            Given::End { term, last } => self.core.leader_ends_at(term, last),
            // The others may have a newer snapshot by now.
            Given::Nothing => {
                if let Some(fetch) = &mut healing.fetch {
                    (fetch.id, fetch.offset) = (None, 0);
                }
            }
        }
    }

    /// Answers what only a leader knows.
    pub(super) fn answer(&mut self, from: NodeId, ask: &Ask) -> Give {
        let end = match *ask {
            Ask::End { term, last } => self.core.end_of_log(from, term, last),
            _ => None,
        };
        let term = self.core.term();
        let given = end.map_or(Given::Nothing, |last| Given::End { term, last });
        Give { commit: self.core.commit(), given }
    }

    // ---- snapshots in place of entries

    /// A peer has trimmed an entry that is to be applied here: a snapshot covers it.
    fn look_for_snapshot(&mut self, without: &[(Index, Why)]) {
        let Some(healing) = self.healing.as_mut().filter(|healing| healing.fetch.is_none()) else {
            return;
        };
        let covers = |(index, why): &(Index, Why)| match why {
            Why::Trimmed(Some(id)) if healing.is_unapplied(*index) => Some((*index, *id)),
            _ => None,
        };
        let holds = |id: EntryId| self.core.term_at(id.index) == Slot::Present(id.term);
        let found = without.iter().filter_map(covers).find(|(_, id)| holds(*id));
        healing.fetch = found.map(|(reaches, _)| Fetch { reaches, id: None, offset: 0 });
    }

    fn take_piece(&mut self, from: NodeId, chunk: SnapshotChunk, out: &mut Output) {
        let Some(healing) = &mut self.healing else { return };
        let id = chunk.offer.id;
        if self.core.term_at(id.index) != Slot::Present(id.term) {
            healing.fetch = None; // Whatever this log holds behind it would have to go.
            return;
        }
        if let Some(fetch) = &mut healing.fetch {
            fetch.id = Some(id);
            out.carry.push(Carry::Received { from, chunk });
        }
    }

    /// A piece of a snapshot is stored, and the next one begins at `offset`.
    pub(super) fn stored(&mut self, id: EntryId, offset: u64, out: &mut Output) {
        let fetch = self.healing.as_mut().and_then(|healing| healing.fetch.as_mut());
        if let Some(fetch) = fetch.filter(|fetch| fetch.id == Some(id)) {
            fetch.offset = offset;
            self.ask(out);
        }
    }

    /// A snapshot of another node is whole, and the log holds everything behind it. If it covers an
    /// entry that is lacking and not applied, it takes the place of the log up to there.
    pub(super) fn adopt(&mut self, mark: SnapshotMark, out: &mut Output) {
        let Some(healing) = &mut self.healing else { return };
        healing.fetch = None;
        let covers = |index| healing.is_unapplied(index) && index <= mark.id.index;
        let marked = self.log.snapshot_mark().map_or(0, |mark| mark.id.index);
        let lacks = healing.lacks.iter().any(|wanted| covers(wanted.id.index));
        if !lacks || marked >= mark.id.index || self.restore.is_some() {
            return;
        }
        // The applier passes the hole now. What it holds is committed, so that may be before the log
        // marks the snapshot.
        self.installed.store(mark.id.index, Ordering::Release);
        self.taken = Some(mark);
        self.dispatched = mark.id.index;
        self.tell_snapshot("installed", mark.id);
        out.apply.push(Apply::Restore(mark.id));
    }

    /// An applied entry that nobody gives is of use only to followers, and a snapshot serves these too.
    fn leave_holes_behind(&mut self, out: &mut Output) {
        let Some(healing) = &self.healing else { return };
        let (pace, ticks) = (healing.pace, healing.ticks);
        let late = healing.idle >= PATIENCE * pace.second;
        let hole = healing.lacks.iter().map(|wanted| wanted.id.index);
        let Some(hole) = hole.filter(|index| !healing.is_unapplied(*index)).max() else { return };
        if !(late || self.core.wants_snapshot()) || !ticks.is_multiple_of(pace.second) {
            return;
        }
        if self.log.snapshot_mark().is_some_and(|mark| mark.id.index >= hole) {
            self.trim_behind_snapshot();
        } else {
            out.apply.push(Apply::Snapshot);
        }
    }

    /// The last entry up to `index` that is lacking, if there is one.
    pub(super) fn last_hole(&self, index: Index) -> Option<Index> {
        let lacks = self.healing.iter().flat_map(|healing| &healing.lacks);
        lacks.map(|wanted| wanted.id.index).filter(|hole| *hole <= index).max()
    }
}

impl Healing {
    fn is_whole(&mut self, id: NodeId) {
        let (ticks, healed) = (std::mem::take(&mut self.ticks), std::mem::take(&mut self.healed));
        self.idle = 0;
        let took = Duration::from_millis(ticks * 1000 / self.pace.second.max(1));
        tracing::info!("{}", said::whole(id, took, healed, &std::mem::take(&mut self.givers)));
    }
}
