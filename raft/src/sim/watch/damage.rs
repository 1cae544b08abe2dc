//! Rules 22 and 23: what a node with a damaged log may do, and what its repair must restore.

use hardlog::{EntryId, Term};

use super::{Check, Checks, Mirror, breach, index_of, known};
use crate::{
    message::{AppendReply, Body, Message, NodeId},
    sim::machine::Machine,
};

impl Checks {
    /// Records that a node lost its tail in `term`, or with `None` that it has caught up again.
    pub(in crate::sim) fn lost_end(&mut self, id: NodeId, term: Option<Term>) {
        match term {
            Some(term) => {
                self.forget(id);
                self.forgetful.insert(id, term);
            }
            None => drop(self.forgetful.remove(&id)),
        }
    }

    /// Records that a node's log has a gap.
    pub(in crate::sim) fn torn(&mut self, id: NodeId) {
        if let Some(watch) = self.nodes.remove(&id) {
            self.torn.insert(id, watch.mirror);
        }
    }

    /// Checks rule 23 for a repaired log: its entries are unchanged, unless the cluster has
    /// committed different ones or the node has lost its tail.
    pub(super) fn regained(&self, id: NodeId, before: &Mirror, found: &Mirror) -> Check {
        let last = before.last();
        let common = last.min(self.committed());
        let replaced = common > before.base()
            && before.digest_at(common) != Some(self.committed[index_of(common)].digest);
        let covered = last <= found.base();
        let same = covered || found.digest_at(last) == before.digest_at(last);
        if same || replaced || self.forgetful.contains_key(&id) {
            return Ok(());
        }
        breach(23, format!("the mended log of node {id} is not what it was up to {last}"))
    }

    /// Checks rule 22: a node acknowledges nothing at or after its first uncommitted faulty entry.
    pub(in crate::sim) fn acknowledges(message: &Message, machine: &Machine) -> Check {
        let Body::AppendReply(AppendReply::Accepted { matched }) = message.body else {
            return Ok(());
        };
        let hidden = machine.core().commit() + 1..=matched;
        match lacks_still(machine).find(|entry| hidden.contains(&entry.index)) {
            Some(_) if machine.was_full => Ok(()),
            Some(entry) => breach(22, format!("{message:?} leaves, and {entry:?} is lacking")),
            None => Ok(()),
        }
    }

    /// Returns whether an entry is durable in a node's log or covered by its snapshot.
    pub(in crate::sim) fn holds(&self, id: NodeId, entry: EntryId) -> bool {
        self.nodes.get(&id).is_some_and(|watch| !watch.blind && watch.mirror.holds(entry))
    }

    /// Checks rule 23 by rereading a log from disk. Only members must be free of faulty entries,
    /// because peers do not serve repairs to other nodes.
    pub(in crate::sim) fn is_whole(&self, id: NodeId, machine: &Machine, member: bool) -> Check {
        let Some(watch) = self.nodes.get(&id).filter(|watch| !watch.blind) else { return Ok(()) };
        let log = machine.log();
        if let Some(lack) = log.lacks().first().filter(|_| member) {
            return breach(23, format!("node {id} lacks {:?} for good", lack.id));
        }
        let again = Mirror::of(log, machine.ops(), |id| known(&self.entries, id));
        let digest = again.ok().and_then(|again| again.digest_at(again.last()));
        if digest == watch.mirror.digest_at(watch.mirror.last()) {
            return Ok(());
        }
        breach(23, format!("the log of node {id} is not what it was"))
    }
}

/// Returns the entries that have been faulty since the log was opened.
pub(super) fn lacks_still(machine: &Machine) -> impl Iterator<Item = &EntryId> {
    let lacks = if machine.lacked.is_empty() { Vec::new() } else { machine.log().lacks() };
    machine.lacked.iter().filter(move |id| lacks.iter().any(|lack| lack.id == **id))
}
