//! hardlog as the log, vote and snapshot store of [openraft](https://docs.rs/openraft).
//!
//! Use the module `v0_9` for openraft 0.9 (feature `v0_9-plain` or `v0_9`), or `v0_10` for openraft
//! 0.10 (the default feature). Its `LogStore` replaces an application's log store. Two more types
//! are optional: `StateMachine` keeps an [`App`] in memory and its snapshots in files beside the log,
//! and `Node` protects against a disk that damages its last synced write. Import them from that
//! version's `message_pack` module, so that all use the same codec. The engine is re-exported as
//! [`hardlog`].
//!
//! # Starting a node
//!
//! Create the log once, with `Log::create`, and call [`open_log`] at every start. The guide is
//! `adapters/openraft/README.md` in the repository. With 0.9:
//!
#![cfg_attr(feature = "v0_9-plain", doc = "```")]
#![cfg_attr(not(feature = "v0_9-plain"), doc = "```ignore")]
//! # use openraft09 as openraft;
//! use std::{io::Cursor, sync::Arc};
//! use hardlog_openraft::{BoxError, hardlog::Options, open_log, v0_9::message_pack::LogStore};
//! use openraft::{Raft, RaftNetworkFactory, storage::RaftStateMachine};
//!
//! openraft::declare_raft_types!(pub Types: D = String, R = u64);
//!
//! async fn start(
//!     id: u64,
//!     network: impl RaftNetworkFactory<Types>,
//!     machine: impl RaftStateMachine<Types>,
//! ) -> Result<Raft<Types>, BoxError> {
//!     let (log, _report) = open_log("data/raft-log", Options::new())?;
//!     Ok(Raft::new(id, Arc::default(), network, LogStore::open(log)?, machine).await?)
//! }
//! ```
//!
//! # Running a cluster with `Node`
//!
//! These steps refer to the functions of the complete programs `v0_9.rs` and `v0_10.rs`, in
//! `adapters/openraft/tests/readme/`.
//!
//! 1. Call `init` once for each node's directory, from a separate command of your program. Never
//!    call it because a log is missing.
//! 2. At every start, call `start(id, dir, config(), transport)`. Then listen on the node's
//!    address, pass each request to `handle` in a task of its own, and send back the bytes that it
//!    returns. If `handle` fails, close the connection.
//! 3. On one node, call `form_cluster` with a map from each node id to `BasicNode::new(addr)`. That
//!    node may call it at every start. The members and their addresses are stored in the log, so an
//!    address must still reach its node after a restart. Use a fixed port, or a name that your
//!    `Transport` resolves.
//! 4. Write with `ask::<usize>(&transport, addr, &Request::Write(name))`, and read with
//!    `ask::<BTreeSet<String>>(&transport, addr, &Request::Read)`. Any node will do, because a
//!    follower names the leader.
//!
//! **A transport** that keeps its connections must not reuse one whose response is outstanding,
//! because openraft drops the future of a call that takes too long.
//!
//! **Clients must retry.** `ask` fails while there is no leader, which lasts a few election
//! timeouts after a start or a crash, and it waits while a leader has no majority. Put a timeout
//! around it, and try the next node after a short pause. A write that failed, timed out or was
//! redirected may still take effect, so make your commands safe to repeat.
//!
//! **To add a member**, run steps 1 and 2 with a new id, and then call openraft's `add_learner` and
//! `change_membership` on the leader.
//!
//! # Guarantees
//!
//! - `append` returns once the entries are readable, and invokes the callback once they are
//!   durable. Up to 512 KiB of them may still wait for their write, whose error then goes to the
//!   callback. Concurrent appends and votes share one sync, and callbacks run in call order.
//! - `save_vote` returns once the vote is durable. After a crash, the log never reverts to an older
//!   vote.
//! - A former leader does not resume its term with a committed id that a power cut may have set
//!   back. With 0.9 and the alphas of 0.10, `read_vote` then returns the vote as not committed.
//!   Stable 0.10 never resumes a term, and always gets the vote as it was saved.
//! - A truncation is durable when it returns. Purges and the committed id are ordered with the
//!   appends, so a later append cannot become durable without them. They are synced only where
//!   openraft could not recover from their loss. `save_committed` returns before its write, and on
//!   a full disk, writes other than appends can overtake it.
//! - No async method does file I/O on the runtime's threads, or waits there for a lock that is held
//!   during I/O. Only the migration, and the stores for logs without threads, are exempt.
//! - A call that lacks disk space, descriptors, memory or a thread waits for them, by default for
//!   [60 s](DEFAULT_SHORTAGE_LIMIT).
//! - A payload that does not decode, or that does not match its entry header, causes an [`Error`],
//!   never a panic.
//! - A snapshot is durable and marked in the log before the entries it covers are purged. openraft
//!   0.9 requests the purge before the snapshot is installed. With this crate's `StateMachine` the
//!   purge is deferred until then; with your own state machine, until the next write.
//! - The current snapshot never reverts to an older one. A builder that finishes after a newer
//!   snapshot was installed returns the newer one.
//!
//! # Storage layout
//!
//! | openraft | hardlog |
//! |---|---|
//! | index and leader id of an entry | the entry header: index, term, tag ([`LeaderTag`]) |
//! | the whole entry | the payload, encoded with a [`Codec`] |
//! | vote | metadata slot 1, `Class::Promise`; at most 4096 bytes |
//! | committed id | metadata slot 2, `Class::Ordered` |
//! | the adapter's name, and a recovery in progress | metadata slot [`RECOVERY_SLOT`], `Class::Ordered` |
//! | last purged id | the id before the first entry |
//! | snapshot | a file in the snapshot store, with at most 64 KiB of metadata |
//!
//! The engine's own term, vote and commit index are not used.
//!
//! # Limits
//!
//! - An entry can be as large as 512 MiB, or as `Options::batch_max` if you set that.
//! - A leader id must fit two 64-bit numbers. Use numeric node ids, or openraft's standard leader
//!   id, which contains no node id.
//! - Opening a log, a store or a state machine blocks on the disk. So do [`SharedLog::lock`] and
//!   [`StoreHandle::with_log`].
//! - Dropping the last handle of a log that was not [closed](StoreHandle::close) waits up to 200 ms
//!   for a worker to release it. On a slower disk the release ends later, and [`open_log`] waits.
//! - With openraft 0.9, a snapshot is held in memory during a transfer. With 0.10 it is a file on
//!   both sides.

mod app;
mod backend;
mod codec;
mod digest;
mod error;
mod handle;
mod migrate;
#[cfg(any(feature = "v0_9", feature = "v0_10"))]
mod node;
mod pool;
mod runner;
mod shared;
#[cfg(feature = "v0_10")]
pub mod v0_10;
#[cfg(feature = "v0_9-plain")]
pub mod v0_9;

#[doc(inline)]
pub use app::App;
#[doc(inline)]
pub use codec::{Bincode, BoxError, Codec, LeaderTag, MessagePack};
pub use digest::SnapshotDigest;
#[doc(inline)]
pub use error::{Error, ValueKind};
pub use handle::StoreHandle;
pub use hardlog;
pub use hardlog_adapter_core::{
    migration::{CopiedLog, Migration, MigrationError, OldLog},
    open::{accept_lost_vote, open_groups, open_log},
    recovery::{RECOVERY_SLOT, RecoveryStatus},
};
pub use runner::DEFAULT_SHORTAGE_LIMIT;
pub use shared::SharedLog;
