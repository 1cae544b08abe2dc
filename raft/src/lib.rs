//! A Raft library with its own log and transport.
//!
//! Implement [`StateMachine`], start a [`Node`] with a [`NodeConfig`], and send requests through
//! its [`Handle`]. A node runs on its own threads, and its futures work with any executor.
//!
//! ```no_run
//! use hardlog_raft::{Node, NodeConfig, NodeId, StateMachine};
//!
//! async fn run(
//!     id: NodeId,
//!     is_first_start: bool,
//!     machine: impl StateMachine,
//! ) -> Result<(), Box<dyn std::error::Error>> {
//!     let cluster_id = 42;
//!     let peers = [1, 2, 3].map(|n| (u64::from(n), ([127, 0, 0, 1], 7100 + n).into()));
//!     let config = NodeConfig::new(id, cluster_id, peers, format!("node-{id}"));
//!     let node = Node::builder(config.first_start(is_first_start)).start(machine)?;
//!
//!     let raft = node.handle();
//!     if raft.wait_for_leader().await? == id {
//!         // Resolves once a majority has synced the command and this node has applied it.
//!         let reply = raft.propose_async("set x 1").await?;
//!         println!("{reply:?}");
//!         raft.read_async().await?; // a read of the state machine is now linearizable
//!     }
//!     Ok(node.shutdown_async().await?)
//! }
//! ```
//!
//! [`StateMachine`] describes what to implement. `raft/README.md` in the repository has the
//! dependency line and a complete service.
//!
//! | To | Use |
//! |---|---|
//! | add or remove a node | [`Handle::change_membership_async`], [`membership`] |
//! | retry a command without applying it twice | [`sessions`] |
//! | monitor a node | [`Handle::status`], [`mod@metrics`], [`trace`] |
//! | secure the connections between nodes | [`NodeConfig::security`], [`transport`] |
//! | recover from a permanent loss of quorum | [`rescue`] |
//! | run the protocol with your own threads and I/O | [`mod@core`] |
//!
//! # Durability
//!
//! A candidate syncs its term and its own vote before it requests votes. A node syncs a vote before
//! granting it, and entries before acknowledging them. A leader sends AppendEntries in parallel
//! with its own write, and counts itself toward the quorum only once that is durable. The term,
//! vote, truncation and entries of one step share one batch and one sync.

// These lints keep the core pure. `core/mod.rs` enables them; other modules may do I/O.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)]

mod applier;
mod apply_queue;
mod boot;
mod call;
mod codec;
mod config;
pub mod core;
mod driver;
mod durable;
mod error;
mod identity;
mod inbox;
mod incoming_snapshot;
#[doc(hidden)]
pub mod internal;
mod json_ids;
mod log_view;
mod member;
pub mod membership;
mod message;
pub mod metrics;
mod node;
mod origin;
mod outgoing_snapshots;
mod payload;
mod ready;
mod repair;
pub mod rescue;
mod restriction;
mod resume;
mod role;
mod rollback;
mod safeguards;
pub mod sessions;
#[cfg(feature = "sim")]
mod sim;
mod snapshot_transfer;
mod space_watch;
mod state_machine;
pub mod status;
mod tasks;
pub mod trace;
pub mod transport;
mod view;

#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(no_inline)]
pub use hardlog::{self, EntryId, Options as LogOptions};

#[doc(inline)]
pub use self::{
    call::{AdminError, ProposeError},
    config::Config,
    error::Error,
    message::NodeId,
    node::{Handle, Node, NodeBuilder, NodeConfig},
    state_machine::{Command, FrozenSnapshot, StateMachine},
};

#[doc(no_inline)]
pub use self::{
    status::{RoleName, Status},
    types::Policy,
};

/// The smaller types of the methods of [`Config`], [`NodeBuilder`] and [`Handle`].
pub mod types {
    #[doc(inline)]
    pub use crate::{
        config::{ConfigError, Policy},
        node::{ChangeRequest, Contacts, RepairConfig, Response},
        safeguards::Safeguards,
    };
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
