//! A durable write-ahead log for Raft.
//!
//! A [`Log`] stores a node's entries, term, vote and snapshots in checksummed files. It has atomic
//! batches, group commit and concurrent zero-copy reads. Recovery distinguishes a torn write from
//! corruption and reports what it found.
//!
//! A write is visible as soon as it returns, and durable after [`Log::sync`]. Indexes and terms are
//! `u64`, and the first index is 1. For a write-ahead log without Raft, see `docs/without-raft.md`
//! in the repository.
//!
//! # A Raft persister
//!
//! These functions are all the storage that a Raft node needs. The log enforces the paper's rules:
//! it rejects an older term, a second vote in one term, an index gap, and the removal of a
//! committed entry by a conflict.
//!
//! Like Raft itself, this code trusts the disk to keep what it has synced. If you do not, see
//! [After a restart](#after-a-restart).
//!
//! ```
//! use std::{io::{Read, Write}, path::Path};
//! use hardlog::{Batch, DataLoss, Entry, EntryId, Error, Log, Options, Result};
//!
//! /// The operator says which start is the first. If a missing log were created
//! /// automatically, a node whose disk is not mounted could vote twice in one term.
//! fn start(dir: &Path, is_first_start: bool) -> Result<Log> {
//!     if is_first_start {
//!         return Log::create(dir, Options::new());
//!     }
//!     let (mut log, report) = Log::open(dir, Options::new())?;
//!     println!("{report}");
//!     if log.data_loss() == Some(DataLoss::UnprovenTail) {
//!         // A power cut has torn a write that was never synced. A full disk may refuse this call,
//!         // but the node must still start, because only its trims can free space.
//!         _ = log.acknowledge_loss();
//!     }
//!     Ok(log)
//! }
//!
//! /// Whether the node may vote and campaign. It may not once synced data is lost.
//! fn may_vote(log: &Log) -> bool {
//!     matches!(log.data_loss(), None | Some(DataLoss::UnprovenTail))
//! }
//!
//! /// Call this before granting a vote, and before requesting votes.
//! fn vote(log: &mut Log, term: u64, candidate: u64) -> Result<()> {
//!     log.save_vote(term, candidate)?;
//!     log.sync()
//! }
//!
//! /// Call this when any other message has a later term, such as a refused vote request.
//! fn advance_term(log: &mut Log, term: u64) -> Result<()> {
//!     let current = log.hard_state().term;
//!     log.save_term(term.max(current))?;
//!     log.sync()
//! }
//!
//! /// Raises the commit index, which needs no sync. The log rejects a lower one, which a new
//! /// leader may send. On a follower, `index` must not be past the last entry of the request.
//! fn commit(log: &mut Log, index: u64) -> Result<()> {
//!     let current = log.hard_state().commit;
//!     log.save_commit(index.max(current))?;
//!     Ok(())
//! }
//!
//! /// Handles AppendEntries from the leader of `term`. Returns the reply's `success`.
//! /// The leader must keep a request below `Log::batch_max`, which is 32 MiB by default.
//! fn follow(log: &mut Log, term: u64, prev: EntryId, entries: Vec<Entry>) -> Result<bool> {
//!     if term < log.hard_state().term {
//!         return Ok(false); // the sender is no longer the leader
//!     }
//!     log.save_term(term)?;
//!     let success = match log.term_at(prev.index) {
//!         Ok(found) => found == prev.term,
//!         Err(Error::Trimmed { .. }) => true, // index 0, or committed and in a snapshot
//!         Err(Error::BeyondEnd { .. }) => false,
//!         Err(error) => return Err(error),
//!     };
//!     if success {
//!         // Keeps matching entries, truncates from the first conflict and appends the rest.
//!         let batch = log.reconcile(entries);
//!         log.write(&batch)?;
//!     }
//!     log.sync()?; // always before the reply
//!     Ok(success)
//! }
//!
//! /// Saves this node's snapshot or the leader's. `id` is the last entry that it covers.
//! fn save_snapshot(log: &mut Log, id: EntryId, state: &[u8]) -> Result<()> {
//!     let older = log.snapshot_mark().map(|mark| mark.id.index);
//!     if older >= Some(id.index) {
//!         return Ok(()); // the current snapshot is at least as new
//!     }
//!     if id.term > log.hard_state().term {
//!         log.save_term(id.term)?; // a log must not have entries of a later term than its own
//!     }
//!     let mut writer = log.snapshots().begin(id, b"metadata, such as the membership")?;
//!     writer.write_all(state)?;
//!     let mut batch = Batch::new(); // the mark and the trim are one atomic write
//!     batch.mark_snapshot(writer.commit()?);
//!     if log.id_at(id.index).is_ok_and(|found| found == id) {
//!         // Keeps the entries after the older snapshot, so that a repair can fall back to it.
//!         batch.trim_prefix(older.map_or(log.first_log_index(), |index| index + 1));
//!     } else {
//!         batch.reset(id.index + 1, Some(id)); // drops all entries
//!     }
//!     log.write(&batch)?;
//!     log.sync()
//! }
//!
//! /// Returns the state of the snapshot, and the committed entries to apply to it.
//! fn restore(log: &Log) -> Result<(Vec<u8>, Vec<Entry>)> {
//!     let mut state = Vec::new();
//!     let mut next = log.first_log_index();
//!     if let Some(mark) = log.snapshot_mark() {
//!         log.snapshots().open(mark.id)?.read_to_end(&mut state)?;
//!         next = mark.id.index + 1;
//!     }
//!     let end = next.max(log.hard_state().commit + 1);
//!     let entries = log.entries(next..end, u64::MAX).collect::<Result<_>>()?;
//!     Ok((state, entries))
//! }
//!
//! # let temp_dir = tempfile::tempdir()?;
//! # let dir = temp_dir.path().join("n1");
//! let mut log = start(&dir, true)?;
//!
//! // Node 1 leads in term 1. It counts itself toward a majority only after the sync.
//! vote(&mut log, 1, 1)?;
//! log.append_commands(1, ["x=1", "y=2", "z=3"])?;
//! log.sync()?;
//!
//! // The leader of term 2 replaces entry 3 and commits it.
//! assert!(follow(&mut log, 2, EntryId::new(2, 1), vec![Entry::new(3, 2, "z=4")])?);
//! commit(&mut log, 3)?;
//!
//! let applied = log.id_at(2)?;
//! save_snapshot(&mut log, applied, b"x=1 y=2")?;
//! log.close()?;
//!
//! let log = start(&dir, false)?;
//! assert!(may_vote(&log));
//! assert_eq!(restore(&log)?, (b"x=1 y=2".to_vec(), vec![Entry::new(3, 2, "z=4")]));
//! assert_eq!((log.first_log_index(), log.last_log_index()), (1, Some(3)));
//! assert_eq!(log.hard_state().term, 2);
//! assert_eq!(log.at(3)?.payload, "z=4");
//! # let mut log = log;
//! # save_snapshot(&mut log, EntryId::new(3, 2), b"x=1 y=2 z=4")?;
//! # assert_eq!(log.first_log_index(), 3);
//! # // Check the branches that the story above does not reach.
//! # let mut other = start(&temp_dir.path().join("n2"), true)?;
//! # assert_eq!(restore(&other)?, (Vec::new(), Vec::new()));
//! # assert!(follow(&mut other, 1, EntryId::new(0, 0), vec![Entry::new(1, 1, "x=1")])?);
//! # assert!(!follow(&mut other, 2, EntryId::new(3, 2), Vec::new())?);
//! # assert!(!follow(&mut other, 2, EntryId::new(1, 2), Vec::new())?);
//! # save_snapshot(&mut other, EntryId::new(3, 2), b"installed")?;
//! # save_snapshot(&mut other, EntryId::new(2, 1), b"stale")?;
//! # assert!(follow(&mut other, 2, EntryId::new(3, 2), vec![Entry::new(4, 2, "x=5")])?);
//! # assert_eq!(restore(&other)?, (b"installed".to_vec(), Vec::new()));
//! # advance_term(&mut other, 3)?;
//! # assert!(!follow(&mut other, 2, EntryId::new(4, 2), Vec::new())?);
//! # Ok::<(), Error>(())
//! ```
//!
//! # After a restart
//!
//! Raft assumes that a disk never loses synced data. [`Log::data_loss`] and the [`RecoveryReport`]
//! tell you when that may not hold, and the node must act on it:
//!
//! | After [`Log::open`] | Meaning | What the node must do |
//! |---|---|---|
//! | [`DataLoss::UnprovenTail`] | The open dropped a torn write, as is common after a power cut. A faulty disk can damage an acknowledged write in the same way | If you trust the disk, call [`Log::acknowledge_loss`] at once, as `start` does above. Otherwise proceed as in the next row |
//! | [`DataLoss::SyncedData`] | A repair or a truncation dropped synced data | Follow the leader, but neither vote nor campaign until the log durably holds all of that leader's entries. Then call [`Log::acknowledge_loss`] |
//! | [`DataLoss::Vote`] | The log comes from a backup, or damage may have destroyed a vote, for example because an interrupted copy cut the newest file short | New votes fail. Join the cluster as a new member |
//! | [`read_only`](RecoveryReport::read_only) | No new file could be created | Alert the operator to free space or fix the disk; the next write retries |
//! | [`Error::Corrupt`] | Durable data is damaged. Nothing was changed | Do not start with an empty log. Run `wal-tool verify DIR`, which names the next step, or repair the log from its peers |
//!
//! The log keeps the record of a loss until it is acknowledged, also if `wal-tool` found the loss.
//! [`Log::maybe_lost`] gives the lowest index that it may affect. If the log has no replica, an
//! operator puts it back into service with `wal-tool acknowledge-loss DIR`.
//!
//! An open does not read the payloads of older segments. A read of a damaged one fails with
//! [`Error::Corrupt`] or [`Error::Faulty`].
//!
//! Not voting until the log has caught up is safe, but no leader is elected if a majority of the
//! voters do so at once, or if the cluster has only one voter. `hardlog-raft` and the adapters for
//! openraft and raft-rs have election rules for these cases; see "After a power cut" in
//! `docs/durability.md`.
//!
//! # Other tasks
//!
//! | To | Use |
//! |---|---|
//! | drop the entries before or from an index | [`Log::trim_prefix`], [`Log::trim_tail`] |
//! | read on other threads | [`LogReader`], from [`Log::reader`] |
//! | keep writing while a sync runs | pass the write's [`Ticket`] to a [`Syncer`], from [`Log::syncer`] |
//! | append from many threads, with shared syncs | [`Appender`], from [`Log::appender`] |
//! | send a large snapshot in pieces | [`snapshot`] |
//! | run many Raft groups in one directory | [`Groups`]: one [`Log`] each, with shared files and syncs |
//! | write to many groups by key, from any thread | [`GroupWriter`], from [`Groups::writer`] |
//! | repair damaged payloads from a peer | [`Options::on_damage`], [`Log::faulty_entries`], [`Log::refill`] |
//! | repair a log that does not open | [`mod@repair`] |
//!
//! One thread at a time writes through a [`Log`]. Readers, syncers and appenders are cheap to clone
//! and work on any thread. No call needs an async runtime, and [`Syncer::wait_async`] works with
//! any.
//!
//! # Durability
//!
//! Once [`Log::sync`], [`Syncer::wait`] or a callback of [`Syncer::notify`] reports success, the
//! write and all earlier ones survive a process crash, a kernel crash or a power cut, provided that
//! the disk honors flushes. After an I/O error, a write may or may not survive. Batches are atomic.
//! Damage to durable data is reported as an error, or as [`Log::maybe_lost`] if it cannot be told
//! from a torn write. `docs/durability.md` in the repository lists the guarantees and their limits.
//!
//! # Features
//!
//! | Feature | Provides | Default |
//! |---|---|---|
//! | `tools` | [`mod@repair`] and [`mod@backup`] | yes |
//! | `sim` | [`fs::sim`], an in-memory disk that simulates crashes and corruption | yes |
//! | `compression` | LZ4 compression of entries: [`Options::compression`] | no |
//! | `encryption` | encryption at rest: [`Options::keys`]; includes `compression` | no |
//! | `metrics` | counters, gauges and histograms through the `metrics` crate | no |
//! | `serde` | `Serialize` and `Deserialize` for ids, entries and reports | no |
//!
//! `docs/format.md` in the repository specifies the on-disk format.

#![cfg_attr(
    not(feature = "tools"),
    allow(dead_code, reason = "only the tools use some of the code that reads and copies files")
)]

mod assess;
#[cfg(feature = "tools")]
pub mod backup;
mod batch;
mod clients;
mod core;
mod cpu;
mod directory;
mod entry;
mod envelope;
pub mod error;
mod failures;
#[cfg(test)]
mod format_examples;
pub mod fs;
#[cfg(all(feature = "sim", feature = "tools"))]
mod fuzzing;
mod group;
mod hard_state;
pub mod inspect;
#[doc(hidden)]
pub mod internal;
mod layout;
mod log;
mod maintenance;
#[cfg_attr(not(feature = "metrics"), doc(hidden))]
pub mod metrics;
mod open;
pub mod options;
mod read;
#[cfg(feature = "tools")]
pub mod repair;
mod rng;
mod segment;
pub mod snapshot;
mod space;
mod stream;
mod write;

#[doc(inline)]
pub use {
    batch::Batch,
    entry::{Entry, EntryId},
    error::kinds::{Error, Result},
    hard_state::{HardState, data_loss::DataLoss},
    log::{
        Log, Syncer, Ticket,
        groups::{Groups, batch::GroupBatch, writer::GroupWriter},
    },
    open::report::RecoveryReport,
    options::builder::Options,
    read::LogReader,
    snapshot::store::SnapshotStore,
    space::formula::StoreSize,
};

#[doc(no_inline)]
pub use self::{
    options::{MasterKey, Mode, OnDamage},
    snapshot::{SnapshotMark, SnapshotReader},
    types::{Appender, Class, Index, LogId, Term},
};

/// The smaller types and the limits of the methods of [`Log`] and [`Groups`].
pub mod types {
    #[doc(inline)]
    pub use crate::{
        batch::{Class, META_LEN_MAX, META_SLOTS_MAX},
        entry::{FaultyEntry, INDEX_MAX, Index, LogId, Term},
        layout::SegmentId,
        log::{
            Appender, Durable,
            groups::{GroupInfo, Hold},
        },
        open::report::{GroupReport, MissingMarkers},
        read::{Entries, replay::Replay},
    };
}
