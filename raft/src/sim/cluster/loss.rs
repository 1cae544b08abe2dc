//! Injects a lost tail that the node knows about, as when a later marker proves the loss. The fault
//! truncates the log with a repair, and writes the slots that a node writes in that case.
//!
//! Until the node has caught up, it is treated like one that lost its disk. The fault is therefore
//! injected only if the other nodes form a majority.

use std::sync::Arc;

use hardlog::{
    Class, Index, Log, Options, Term,
    fs::{Fs, sim::SimFs},
    internal::slots::ABSTAIN_SLOT,
    repair::{self, ApplyOptions, RepairOptions},
};

use super::{Host, SimCluster};
use crate::{boot, message::NodeId, restriction::Restriction, sim::watch::End, trace::EventKind};

impl SimCluster {
    /// Removes entries from the end of a node's log, and restarts the node.
    pub(in crate::sim) fn lose_tail(&mut self, id: NodeId) {
        if !self.setting.heals {
            return;
        }
        let Some((disk, cut)) = self.choose_truncation(id) else { return };
        let Some(term) = truncate_and_mark(&disk, &self.setting.options, cut) else { return };
        self.stop_process(id, End::Kill);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        (host.disk, host.tail_lost, host.knows_loss) = (disk, true, false);
        self.lost_ends += 1;
        self.checks.lost_end(id, Some(term));
        let lost = || format!("node {id} loses its tail from index {cut} in term {term}");
        self.trace.note(self.now, &[26, id, cut], lost);
        self.setting.tracer.note(0, || EventKind::fault("lost-end", [id]));
    }

    /// Returns the host if it is running and synced, has no other damage, and the cluster can do
    /// without it.
    pub(super) fn expendable_host(&self, id: NodeId) -> Option<&Host> {
        let host = self.hosts.get(&id)?;
        let is_synced = host.process.as_ref().is_some_and(|process| !process.wants_sync());
        let is_intact = !host.disk_had_faults() && host.corrupt_entries.is_empty();
        (is_synced && is_intact && self.can_lose(Some(id), None)).then_some(host)
    }

    /// Returns a copy of an expendable node's disk, and an index after its snapshot.
    pub(super) fn choose_truncation(&mut self, id: NodeId) -> Option<(SimFs, Index)> {
        let host = self.expendable_host(id)?;
        let log = host.process.as_ref()?.log();
        let marked = log.snapshot_mark().map_or(0, |mark| mark.id.index);
        let first = log.first_log_index().max(marked + 1);
        let count = log.next_log_index().checked_sub(first).filter(|count| *count > 0)?;
        let disk = host.disk.kill_image();
        Some((disk, first + self.rng.next_u64() % count))
    }

    /// Clears a node's lost-tail state once the node has durably recorded that it caught up.
    pub(super) fn note_tail_caught_up(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.tail_lost) else { return };
        let synced = host.process.as_ref().filter(|process| !process.wants_sync());
        let synced = synced.filter(|_| !self.setting.forgets_losses);
        if synced.is_some_and(|process| Restriction::of(process.log()).is_none()) {
            host.tail_lost = false;
            self.checks.lost_end(id, None);
        }
    }
}

/// A planted bug: erases the log's record of its lost tail.
pub(super) fn forget(disk: &SimFs, options: &Options) {
    if let Ok((mut log, _)) = Log::open_on(Arc::new(disk.clone()), options.clone()) {
        let _gone = log.save_meta(ABSTAIN_SLOT, Class::Promise, &[]).and_then(|_| log.close());
    }
}

/// Removes the entries from `from` on, which sets `maybe_lost`, and opens the log.
pub(super) fn truncate(disk: &SimFs, options: &Options, from: Index) -> Option<Log> {
    accept_loss(
        disk,
        options,
        RepairOptions { keep_to: Some(from - 1), ..RepairOptions::default() },
    )
}

/// Repairs a log as `wal-tool` does with `--accept-loss`, and opens it. Returns `None` unless the
/// repair loses entries.
pub(super) fn accept_loss(
    disk: &SimFs,
    options: &Options,
    request: RepairOptions<'_>,
) -> Option<Log> {
    let disk: Arc<dyn Fs> = Arc::new(disk.clone());
    let loss = *repair::plan(&*disk, &request).ok()?.to_accept()?;
    let accept = Some(loss.first..=loss.last.unwrap_or(Index::MAX));
    let apply_options =
        ApplyOptions { accept, options: options.clone(), ..ApplyOptions::default() };
    repair::apply(&disk, &request, &apply_options).ok()?;
    Log::open_on(disk, options.clone()).ok().map(|(log, _)| log)
}

/// Removes the entries from `from` on and records a lost tail. Returns the log's term.
fn truncate_and_mark(disk: &SimFs, options: &Options, from: Index) -> Option<Term> {
    let mut log = truncate(disk, options, from)?;
    let term = log.hard_state().term;
    for (slot, value) in boot::slots_after_repair(|slot| log.meta(slot), Some(term)) {
        log.save_meta(slot, Class::Promise, &value).ok()?;
    }
    log.close().ok()?;
    Some(term)
}
