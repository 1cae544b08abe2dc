//! hardlog as the log, vote and snapshot store of [openraft](https://docs.rs/openraft).
//!
//! Use [`v0_10`] for openraft `=0.10.0-alpha.37` (the default feature), or [`v0_9`] for openraft 0.9
//! (feature `v0_9`). Each has a `LogStore`, a `Node` that starts openraft on it, and an optional
//! `StateMachine` that keeps an [`App`] in memory and its snapshots in files beside the log.
//!
//! # Starting a node
//!
//! Create the log once, with `Log::create`, and call [`open_log`] at every start. `Node` recovers
//! from power cuts by itself. The README has a full example for 0.10; with 0.9 it looks like this:
//!
#![cfg_attr(feature = "v0_9", doc = "```")]
#![cfg_attr(not(feature = "v0_9"), doc = "```ignore")]
//! # use openraft09 as openraft;
//! use std::{io::Cursor, sync::Arc};
//! use hardlog::Options;
//! use hardlog_openraft::{App, Error, MessagePack, open_log, v0_9::{LogStore, Node, StateMachine}};
//! use openraft::{Entry, RaftNetworkFactory};
//!
//! openraft::declare_raft_types!(pub Types: D = String, R = u64);
//!
//! async fn start(
//!     id: u64,
//!     network: impl RaftNetworkFactory<Types> + Clone,
//!     empty_state: impl App<Entry<Types>, u64>,
//! ) -> Result<Node<Types>, Error> {
//!     let (log, _report) = open_log("data/raft-log", Options::new())?;
//!     let log = LogStore::<Types, MessagePack>::open(log)?;
//!     let machine = StateMachine::open(&log, empty_state)?;
//!     Node::start(id, Arc::default(), network, log, machine).await
//! }
//! ```
//!
//! # What is promised to openraft
//!
//! - `append` returns when the entries can be read, and calls back when they are durable. One sync
//!   serves all that wait for one, the vote too, and callbacks come in the order of the calls.
//! - `save_vote` returns when the vote is durable. The log never forgets it for an older one.
//! - Truncations, purges and the committed id are in order with the appends and are not synced for
//!   themselves: what is appended next cannot be durable without them.
//! - Bytes that do not decode, or decode to another entry than the header says, are a typed
//!   [`Error`], never a panic.
//! - A snapshot is durable and marked in the log before the log is purged of what it covers. openraft
//!   0.9 orders the purge before the snapshot is installed: with a `StateMachine` of this crate the log
//!   waits with it, and with a state machine of your own it purges at once.
//! - The current snapshot never goes back: a builder that ends after a newer one was installed returns
//!   that one.
//!
//! # Where things are
//!
//! | openraft | hardlog |
//! |---|---|
//! | index and leader id of an entry | the entry's header: index, term, tag ([`LeaderTag`]) |
//! | the whole entry | its payload, through a [`Codec`] ([`Bincode`] unless another is named) |
//! | vote | metadata slot 1, a promise; at most 4096 bytes |
//! | committed id | metadata slot 2, ordered |
//! | recovery in progress | metadata slot [`RECOVERY_SLOT`], ordered |
//! | last purged id | the id before the window |
//! | snapshot | a file of the snapshot store; its metadata beside it, at most 64 KiB |
//!
//! The engine's own term, vote and commit stay unused.
//!
//! # Limits
//!
//! An entry is at most as large as a batch (32 MiB by default, half a segment). Leader ids must fit two
//! numbers of 64 bits: node ids are numbers, or the leader id is openraft's standard one, which holds
//! none. Reads of entries that are no longer in memory read the disk in the calling task. With
//! openraft 0.9 a snapshot that travels is held in memory as a whole; with 0.10 it is a file on both
//! sides.

pub mod app;
pub mod codec;
mod digest;
pub mod error;
mod migrate;
mod node;
mod pool;
mod shared;
mod shelf;
#[cfg(feature = "v0_10")]
pub mod v0_10;
#[cfg(feature = "v0_9")]
pub mod v0_9;

pub use app::App;
pub use codec::{Bincode, BoxError, Codec, LeaderTag, MessagePack};
pub use digest::SnapshotDigest;
pub use error::{Error, What};
pub use hardlog_adapter_core::{
    migration::{Migration, MigrationError},
    open::{open_groups, open_log},
    recovery::{RECOVERY_SLOT, RecoveryStatus},
};
pub use shared::SharedLog;

/// The README's example, compiled.
#[cfg(all(doctest, feature = "v0_10"))]
#[doc = include_str!("../README.md")]
mod readme {}
