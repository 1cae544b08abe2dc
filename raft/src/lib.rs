//! Raft as a pure state machine, and the parts that drive it over a durable log.
//!
//! ```text
//!   proposals, reads ─▶ core ──Ready──▶ driver ──Batch──▶ hardlog::Log ──▶ disk
//!       messages ─▶    (pure)             │                    │
//!          ticks ─▶                       ▼                    ▼
//!                                  messages to send    durable watermark
//!                                  immediately                 │
//!                                               deferred replies, commit, apply
//! ```
//! Most services need [`Node`], [`NodeConfig`], [`Handle`] and the trait [`StateMachine`].
//!
//! - [`core`]: elections, replication, commitment and reads, deterministic and without I/O.
//! - [`durable`]: the types that defer a reply until the log's durable watermark covers it.
//! - [`membership`]: voters, learners and quorums.
//! - [`message`], [`payload`]: the messages between nodes, and the format of entry payloads.
//! - [`transport`]: messages between nodes over TCP.
//! - [`node`]: a running node and its handle. Its threads write each [`Ready`] to the log, apply
//!   commands and transfer snapshots.
//! - [`rescue`]: disaster recovery, from one surviving node or from a backup.
//! - [`sessions`]: commands that are safe to retry.
//! - [`metrics`]: counters, gauges and histograms.
//! - [`trace`]: a machine-readable event log.
//!
//! A candidate syncs its term and its own vote before it requests votes. A node syncs a vote before
//! granting it, and entries before acknowledging them. A leader sends AppendEntries in parallel
//! with its own write, and counts itself toward the quorum only once that is durable. The term,
//! vote, truncation and entries of one step share one batch and one sync.

// These lints keep the core pure. `core/mod.rs` enables them; other modules may do I/O.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)]

mod applier;
mod boot;
mod call;
mod codec;
pub mod config;
pub mod core;
mod driver;
pub mod durable;
pub mod error;
pub mod identity;
mod inbox;
pub mod member;
pub mod membership;
pub mod message;
pub mod metrics;
pub mod node;
mod origin;
pub mod payload;
pub mod ready;
mod repair;
pub mod rescue;
mod restriction;
mod role;
mod rollback;
pub mod sessions;
#[doc(hidden)]
#[cfg(feature = "sim")]
pub mod sim;
mod snapshot_transfer;
pub mod state_machine;
pub mod status;
mod tasks;
pub mod trace;
pub mod transport;
pub mod view;

pub use bytes::Bytes;
pub use hardlog::{self, EntryId, Index, Options as LogOptions, RecoveryReport, Term};

pub use self::{
    call::{OrderError, ProposeError},
    config::{Config, Policy},
    core::{Core, Identity, LogView, Refused, Slot},
    error::Error,
    member::Member,
    membership::{Change, ChangeError, Configuration, Membership},
    message::{Message, NodeId},
    node::{
        ChangeRequest, Contacts, Handle, Healing, LeaderChanges, Leadership, Node, NodeBuilder,
        NodeConfig, Response,
    },
    ready::Ready,
    role::RoleName,
    state_machine::{Command, FrozenSnapshot, StateMachine},
    status::{Cluster, ElectionWait, Follower, Health, Standing, Status, VotingRestriction},
    trace::Tracer,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
