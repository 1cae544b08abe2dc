//! Interactive control of a [`Lab`]: manual faults, especially disk faults, and node status.
//!
//! raft-lab uses these methods. A rule violation is returned instead of causing a panic, because
//! the user may have provoked it on purpose.

use bytes::Bytes;
use hardlog::{
    Index, Term,
    fs::{
        Dir,
        sim::{Call, ENOSPC, Effect, Fault, SimFs, When},
    },
    inspect,
};

use super::{Lab, id, locate};
use crate::{
    call::ProposeError,
    core::Lookup,
    message::{Body, Message},
    sim::{
        Micros,
        watch::{End, Violation},
    },
    trace::{EventKind, Role},
};

/// A duration longer than any run.
const FOREVER: Micros = Micros::MAX / 4;

/// The observable status of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's role.
    pub part: Role,
    /// The current term.
    pub term: Term,
    /// The leader that the node knows of, numbered from 0.
    pub leader: Option<usize>,
    /// The first and last log index. If the log is empty, the last is less than the first.
    pub window: (Index, Index),
    /// The commit index.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The index of the newest snapshot, or 0 if there is none.
    pub snapshot: Index,
    /// Whether all of the node's writes are durable.
    pub durable: bool,
    /// The index up to which the log is durable.
    pub durable_to: Index,
    /// The index and term of the most recent entries.
    pub entries: Vec<(Index, Term)>,
    /// The number of segments.
    pub segments: usize,
    /// The number and the length in bytes of each segment.
    pub files: Vec<(u64, u64)>,
    /// The live bytes in the log.
    pub bytes: u64,
    /// The recovery verdict of the last start, with optional details.
    pub verdict: (String, Option<String>),
    /// Whether the node is connected to the network.
    pub connected: bool,
    /// Whether the disk is stalled.
    pub hangs: bool,
    /// Whether the disk is full.
    pub full: bool,
    /// Whether the node has been shut down permanently because its disk is unusable.
    pub retired: bool,
}

/// The result of [`Lab::tear`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Torn {
    /// The number of bytes of the write that were lost.
    pub bytes: u64,
    /// Whether the disk had already reported the write as durable.
    pub was_durable: bool,
}

/// The maximum number of entries in a [`NodeStatus`].
const ENTRIES_SHOWN_MAX: u64 = 24;

impl Lab {
    /// Runs the cluster for `micros`, or until a rule is violated, and returns the violation.
    pub fn run_for(&mut self, micros: Micros) -> Option<&Violation> {
        self.cluster.run_until(self.cluster.now().saturating_add(micros));
        self.cluster.violation.as_ref()
    }

    /// Returns the virtual time in microseconds.
    #[must_use]
    pub fn micros(&self) -> Micros {
        self.cluster.now()
    }

    /// Proposes a command to a server, which calls `done` with the result. Returns false if the
    /// server is down or paused.
    pub fn send_proposal(
        &mut self,
        server: usize,
        command: &Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) -> bool {
        let Some(process) = self.cluster.process(id(server)) else { return false };
        process.propose(command, done);
        self.cluster.round(id(server));
        true
    }

    /// Requests a linearizable read, and calls `done` once the server's state may be read or the
    /// request has failed. Returns false if the server is down or paused.
    pub fn send_read(
        &mut self,
        server: usize,
        done: impl FnOnce(Result<(), ProposeError>) + Send + 'static,
    ) -> bool {
        let Some(process) = self.cluster.process(id(server)) else { return false };
        process.read(done);
        self.cluster.round(id(server));
        true
    }

    /// Returns the leader with the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        self.cluster.leader().and_then(super::server_of)
    }

    /// Makes a server start an election now, unless it is the leader. If it knows a leader, it
    /// receives `TimeoutNow` from that leader; otherwise it ticks until its election timeout.
    /// Returns false if the server is down or paused.
    pub fn campaign(&mut self, server: usize) -> bool {
        let to = id(server);
        let timeout_ticks = self.cluster.setting.config.election_ticks_max;
        let Some(process) = self.cluster.process(to) else { return false };
        if process.is_leader() {
            return true;
        }
        let term = process.core().term();
        if let Some(from) = process.core().leader() {
            process.step(Message { from, to, term, body: Body::TimeoutNow });
            self.cluster.round(to);
            return true;
        }
        let before = (process.core().role(), term);
        for _ in 0..=timeout_ticks {
            let Some(process) = self.cluster.process(to) else { return false };
            if (process.core().role(), process.core().term()) != before {
                break;
            }
            let sent = process.tick();
            self.cluster.send(sent);
            self.cluster.round(to);
        }
        true
    }

    /// Kills a server's process. Its unsynced writes survive in the page cache.
    pub fn kill(&mut self, server: usize) {
        self.stays_down(server);
        self.cluster.stop_process(id(server), End::Kill);
    }

    /// Cuts a server's power. Its unsynced writes may be lost.
    pub fn power_cut(&mut self, server: usize) {
        self.stays_down(server);
        self.cluster.stop_process(id(server), End::PowerCut);
    }

    fn stays_down(&mut self, server: usize) {
        if let Some(host) = self.cluster.hosts.get_mut(&id(server)) {
            host.stays_down = true;
        }
    }

    // ---- disks

    /// Simulates a power cut during the last write, by zeroing the second half of that batch and
    /// everything after it. Returns `None` if there is no such batch.
    pub fn tear(&mut self, server: usize) -> Option<Torn> {
        let host = self.cluster.hosts.get(&id(server)).filter(|host| !host.retired)?;
        let disk = host.disk.kill_image();
        let (file, offset, len) = last_batch(&disk)?;
        let up = host.process.as_ref();
        let was_durable = up.is_none_or(|process| !process.wants_sync());
        let size = disk.read_file(Dir::Root, &file)?.len() as u64;
        disk.settle();
        disk.zero(Dir::Root, &file, offset + len / 2..size);
        self.power_cut(server);
        if was_durable {
            // The disk has lost durable data, so the node's earlier state is no valid baseline.
            self.cluster.checks.forget(id(server));
        }
        if let Some(host) = self.cluster.hosts.get_mut(&id(server)) {
            host.disk = disk;
        }
        let detail = if was_durable { "a write that was durable" } else { "its last write" };
        self.trace_disk_fault("tear", server, Some(detail.to_owned()));
        Some(Torn { bytes: len - len / 2, was_durable })
    }

    /// Enables repair from peers on the servers that start from now on.
    pub fn enable_peer_repair(&mut self) {
        self.cluster.setting.heals = true;
    }

    /// Flips one bit of an entry's payload on disk. Returns false if the server's log has no such
    /// entry or the payload is empty.
    pub fn rot(&mut self, server: usize, index: Index) -> bool {
        let Some(host) = self.cluster.hosts.get_mut(&id(server)) else { return false };
        let Some((file, offset)) = payload_of(&host.disk.kill_image(), index) else {
            return false;
        };
        host.disk.flip_bit(Dir::Root, &file, offset, 3);
        host.damaged = true;
        host.mark_faulted();
        self.cluster.checks.mark_corrupted(id(server));
        self.trace_disk_fault("rot", server, Some(format!("entry {index}")));
        true
    }

    /// Makes a server's disk full until [`Self::clear_disk_faults`] is called.
    pub fn fill(&mut self, server: usize) {
        let Some(host) = self.cluster.hosts.get_mut(&id(server)) else { return };
        let next = When::Kind(Call::Write, host.disk.count(Call::Write));
        // Writes to preallocated space fail too, as on a thinly provisioned volume.
        host.disk.set_capacity(Some(0));
        host.disk.inject(Fault::from_then_on(next, Effect::Fail(ENOSPC)));
        host.mark_faulted();
        host.full = true;
        self.trace_disk_fault("disk-full", server, None);
    }

    /// Stalls all syncs on a server's disk until [`Self::clear_disk_faults`] is called.
    pub fn hang(&mut self, server: usize) {
        let until = self.cluster.now().saturating_add(FOREVER);
        let Some(host) = self.cluster.hosts.get_mut(&id(server)) else { return };
        host.hangs_until = until;
        self.trace_disk_fault("disk-hang", server, None);
    }

    /// Undoes [`Self::fill`] and [`Self::hang`], so that the disk has free space and completes
    /// syncs again. It does not repair corruption.
    pub fn clear_disk_faults(&mut self, server: usize) {
        let now = self.cluster.now();
        self.cluster.clear_disk_faults(id(server));
        let Some(host) = self.cluster.hosts.get_mut(&id(server)) else { return };
        host.full = false;
        if host.hangs_until > now {
            host.hangs_until = now;
            host.syncing = false;
        }
        self.trace_disk_fault("mend", server, None);
        self.cluster.round(id(server));
    }

    fn trace_disk_fault(&self, what: &'static str, server: usize, detail: Option<String>) {
        let detail = detail.map(Into::into);
        let nodes = vec![id(server)];
        self.tracer().note(0, || EventKind::Fault { what: what.into(), nodes, detail });
    }

    // ---- status

    /// Returns the status of a server.
    #[must_use]
    pub fn status(&self, server: usize) -> Option<NodeStatus> {
        let host = self.cluster.hosts.get(&id(server))?;
        let files = inspect::list_files(&host.disk.kill_image());
        let files: Vec<(u64, u64)> =
            files.map_or_else(|_| Vec::new(), |files| files.segments.into_iter().collect());
        let mut status = NodeStatus {
            part: Role::Down,
            term: 0,
            leader: None,
            window: (1, 0),
            commit: 0,
            applied: 0,
            snapshot: 0,
            durable: true,
            durable_to: 0,
            entries: Vec::new(),
            segments: files.len(),
            files,
            bytes: 0,
            verdict: host.verdict.clone(),
            connected: self.is_connected(server),
            hangs: host.hangs_until > self.cluster.now(),
            full: host.full,
            retired: host.retired,
        };
        let Some(process) = &host.process else { return Some(status) };
        let (core, log) = (process.core(), process.log());
        let votes = core.membership().is_voter(id(server));
        let (first, last) = (log.first_log_index(), core.last_id().index);
        let shown = first.max((last + 1).saturating_sub(ENTRIES_SHOWN_MAX))..=last;
        let term = |index| match core.term_at(index) {
            Lookup::Present(term) => Some((index, term)),
            Lookup::Trimmed | Lookup::Beyond | Lookup::Faulty => None,
        };
        status.part = Role::of(core.role(), votes);
        status.term = core.term();
        status.leader = core.leader().and_then(super::server_of);
        status.window = (first, last);
        status.commit = core.commit();
        status.applied = process.applied();
        status.snapshot = self.snapshot(server);
        status.durable = !process.wants_sync() && core.last_id().index < log.next_log_index();
        status.durable_to = core.durable_index();
        status.entries = shown.filter_map(term).collect();
        status.bytes = log.live_bytes();
        Some(status)
    }
}

/// Like [`locate::last_batch`], but returns the file name instead of the segment number.
fn last_batch(disk: &SimFs) -> Option<(String, u64, u64)> {
    let (segment, offset, len) = locate::last_batch(disk).ok()??;
    Some((file_of(disk, segment)?, offset, len))
}

/// Returns the file and the offset at which an entry's payload starts.
fn payload_of(disk: &SimFs, index: Index) -> Option<(String, u64)> {
    let (segment, offset, payload) = locate::payload(disk, index).ok()??;
    let file = file_of(disk, segment)?;
    let bytes = disk.read_file(Dir::Root, &file)?;
    let rest = bytes.get(usize::try_from(offset).ok()?..)?;
    let at = rest.windows(payload.len()).position(|window| window == payload)?;
    Some((file, offset + at as u64))
}

fn file_of(disk: &SimFs, segment: u64) -> Option<String> {
    Some(locate::file_of(disk, segment).ok()??.file_name()?.to_str()?.to_owned())
}
