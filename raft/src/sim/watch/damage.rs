//! Rules 22 and 23: what a node with a damaged log may do, and what its repair must restore.

use hardlog::{EntryId, Term};

use super::{Check, Checks, LogMirror, index_of, known, violation};
use crate::{
    message::{AppendReply, Body, Message, NodeId},
    sim::process::NodeProcess,
};

impl Checks {
    /// Records that a node lost its tail in `term`, or with `None` that it has caught up again.
    pub(in crate::sim) fn lost_end(&mut self, id: NodeId, term: Option<Term>) {
        match term {
            Some(term) => {
                self.forget(id);
                self.tail_lost.insert(id, term);
            }
            None => drop(self.tail_lost.remove(&id)),
        }
    }

    /// Returns false between an edit or a tear of a node's log and its next start.
    pub(in crate::sim) fn has_record_of(&self, id: NodeId) -> bool {
        self.nodes.contains_key(&id)
    }

    /// Records that a node's snapshots were corrupted.
    pub(in crate::sim) fn mark_snapshot_corrupted(&mut self, id: NodeId) {
        self.corrupt_snapshots.insert(id);
    }

    /// Whether the snapshots of any node have been corrupted. An unneeded one may still be.
    pub(in crate::sim) fn has_corrupted_snapshots(&self) -> bool {
        !self.corrupt_snapshots.is_empty()
    }

    /// Records that a node has damage that recovery mode will repair.
    pub(in crate::sim) fn torn(&mut self, id: NodeId) {
        if let Some(watch) = self.nodes.remove(&id) {
            self.torn.insert(id, watch.mirror);
        }
    }

    /// Checks rule 23 for a repaired log: its entries are unchanged, unless the cluster has
    /// committed different ones or the node has lost its tail.
    pub(super) fn check_repaired_log(
        &self,
        id: NodeId,
        before: &LogMirror,
        found: &LogMirror,
    ) -> Check {
        let last = before.last();
        let common = last.min(self.committed());
        let replaced = common > before.base()
            && before.digest_at(common) != Some(self.committed[index_of(common)].digest);
        let covered = last <= found.base();
        let same = covered || found.digest_at(last) == before.digest_at(last);
        if same || replaced || self.tail_lost.contains_key(&id) {
            return Ok(());
        }
        violation(
            23,
            format!("the repaired log of node {id} differs from the original up to {last}"),
        )
    }

    /// Checks rule 22: a node acknowledges nothing at or after its first uncommitted faulty entry.
    pub(in crate::sim) fn acknowledges(message: &Message, process: &NodeProcess) -> Check {
        let Body::AppendReply(AppendReply::Accepted { matched }) = message.body else {
            return Ok(());
        };
        let hidden = process.core().commit() + 1..=matched;
        match still_faulty(process).find(|entry| hidden.contains(&entry.index)) {
            Some(_) if process.had_io_fault => Ok(()),
            Some(entry) => violation(22, format!("{message:?} acknowledges faulty {entry:?}")),
            None => Ok(()),
        }
    }

    /// Returns whether an entry is durable in a node's log or covered by its snapshot.
    pub(in crate::sim) fn holds(&self, id: NodeId, entry: EntryId) -> bool {
        self.nodes.get(&id).is_some_and(|watch| !watch.unreadable && watch.mirror.holds(entry))
    }

    /// Checks rule 23 by rereading a log from disk. Only members must be free of faulty entries,
    /// because peers do not serve repairs to other nodes.
    pub(in crate::sim) fn check_intact(
        &self,
        id: NodeId,
        process: &NodeProcess,
        member: bool,
    ) -> Check {
        let Some(watch) = self.nodes.get(&id).filter(|watch| !watch.unreadable) else {
            return Ok(());
        };
        let log = process.log();
        if let Some(fault) = log.faulty_entries().first().filter(|_| member) {
            return violation(23, format!("node {id} never repaired {:?}", fault.id));
        }
        let reread = LogMirror::of(log, process.ops(), |id| known(&self.entries, id));
        let digest = reread.ok().and_then(|reread| reread.digest_at(reread.last()));
        if digest == watch.mirror.digest_at(watch.mirror.last()) {
            return Ok(());
        }
        violation(23, format!("the log of node {id} on disk differs from what was written"))
    }
}

/// Returns the entries that have been faulty since the log was opened.
pub(super) fn still_faulty(process: &NodeProcess) -> impl Iterator<Item = &EntryId> {
    let faults =
        if process.faulty_at_open.is_empty() { Vec::new() } else { process.log().faulty_entries() };
    process.faulty_at_open.iter().filter(move |id| faults.iter().any(|fault| fault.id == **id))
}
