//! A durable write-ahead log for Raft.
//!
//! The log is segmented and checksummed. It provides appends, truncation, trimming, hard state and
//! snapshots, with atomic batches, group commit and concurrent zero-copy reads. Recovery
//! distinguishes a torn write from corruption and reports what it found.
//!
//! ```
//! # let dir = tempfile::tempdir().unwrap();
//! # let path = dir.path().join("n1");
//! use hardlog::{Log, Options};
//!
//! let mut log = Log::create(&path, Options::new())?; // only on the node's first start
//! log.save_vote(1, 1)?; // term 1, for node 1
//! let ticket = log.append_commands(1, ["set x 1"])?; // visible to readers, not yet durable
//! log.syncer().wait(ticket)?; // durable, with all earlier writes
//! assert_eq!(log.reader().at(1)?.payload, "set x 1");
//! log.close()?;
//!
//! let (log, report) = Log::open(&path, Options::new())?; // on every later start
//! println!("{report}");
//! assert_eq!(log.last_log_index(), Some(1));
//! # Ok::<(), hardlog::Error>(())
//! ```
//!
//! # Raft operations
//!
//! | operation | call |
//! |---|---|
//! | first start of a node | [`Log::create`] |
//! | every later start | [`Log::open`], which fails if the log is missing |
//! | cast a vote, enter a term | [`Log::save_vote`], [`Log::save_term`] |
//! | leader: append commands | [`Log::append_commands`]; from many threads, [`Appender::commit`] |
//! | follower: append the leader's entries | [`Log::reconcile`], [`Log::write`] |
//! | persist before replying | [`Log::sync`], [`Syncer::wait`], [`Syncer::notify`] |
//! | compare `prevLogTerm` | [`Log::term_at`] |
//! | send or apply entries | [`LogReader::entries`] |
//! | record the commit index | [`Log::save_commit`] |
//! | take a snapshot | [`SnapshotStore`], [`Log::mark_snapshot`], [`Log::trim_before`] |
//! | install a snapshot | [`SnapshotReceiver`], [`Batch::mark_snapshot`] with [`Batch::reset`] |
//! | apply several changes atomically | [`Batch`], [`Log::write`] |
//! | run many Raft groups | [`Groups`]: one [`Log`] each, with shared files and syncs |
//! | repair damaged payloads | [`OnDamage::Faulty`], [`Log::lacks`], [`Log::refill`] |
//! | repair a log that does not open | [`Log::examine`](repair::Patient) |
//!
//! # Durability
//!
//! Once [`Log::sync`], [`Syncer::wait`] or a callback of [`Syncer::notify`] reports success, the
//! write and all earlier ones survive a process crash, a kernel crash or a power cut, provided that
//! the disk honors flushes. After an I/O error, a write may or may not survive. Batches are atomic.
//! Damage to durable data is reported as an error, or as [`Log::maybe_lost`] if it cannot be told
//! from a torn write. `docs/durability.md` in the repository lists the guarantees and their limits.
//!
//! # Threads and async
//!
//! One thread at a time writes through [`Log`]. Any number of threads can read through
//! [`LogReader`], wait through [`Syncer`] and append through [`Appender`]; all three are cheap to
//! clone. No call needs an async runtime, and [`Syncer::wait_async`] works with any runtime.
//!
//! # Features
//!
//! | feature | provides | default |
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

#[cfg(feature = "tools")]
pub mod backup;
pub mod batch;
mod directory;
pub mod entry;
pub mod envelope;
pub mod error;
#[cfg(test)]
mod format_examples;
pub mod fs;
#[cfg(all(feature = "sim", feature = "tools"))]
#[doc(hidden)]
pub mod fuzzing;
mod group;
pub mod hard_state;
pub mod inspect;
pub mod layout;
mod log;
pub mod metrics;
mod open;
pub mod options;
mod read;
#[cfg(feature = "tools")]
pub mod repair;
mod segment;
pub mod snapshot;
mod stream;
mod write;

pub use batch::{Batch, Class, SnapshotMark};
pub use entry::{Entry, EntryId, Index, Lack, LogId, Term};
pub use envelope::{KeyId, MasterKey, Mode};
pub use error::{Error, Result};
pub use hard_state::HardState;
pub use log::groups::{GroupInfo, Groups, Hold};
pub use log::{Appender, Durable, Log, Syncer, Ticket};
pub use open::report::{GroupReport, MissingMarkers, RecoveryReport};
pub use options::{OnDamage, Options, ReadMode};
pub use read::{Entries, LogReader};
pub use segment::verdict::{Row, Verdict};
pub use snapshot::{
    SnapshotInfo, SnapshotOffer, SnapshotReader, SnapshotReceiver, SnapshotStore, SnapshotWriter,
};
