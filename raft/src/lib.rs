//! Raft as a pure state machine, and the parts that drive it over a durable log.
//!
//! ```text
//!   proposals, reads ─▶ core ──Ready──▶ driver ──Batch──▶ hardlog::Log ──▶ disk
//!       messages ─▶    (pure)             │                    │
//!          ticks ─▶                       ▼                    ▼
//!                                  what may leave      durable watermark
//!                                  at once                     │
//!                                                       promises, commit, apply
//! ```
//! Most services need [`Node`], [`NodeConfig`], [`Handle`] and the trait [`StateMachine`].
//!
//! - [`core`]: elections, replication, commitment, reads. A function of what comes in.
//! - [`durable`]: the types that keep a promise sealed until the log's watermark covers it.
//! - [`membership`]: who takes part, and how a majority is counted.
//! - [`message`], [`payload`]: what is said, and what stands in an entry.
//! - [`transport`]: messages between nodes over TCP.
//! - [`node`]: threads, timer, handle; with it the driver, where a [`Ready`] meets the log, the
//!   thread that owns the state machine, and the one that moves snapshots between nodes.
//! - [`rescue`]: disaster recovery, from one surviving node or from a backup.
//! - [`sessions`]: commands that are safe to retry.
//! - [`metrics`]: what is counted and timed.
//! - [`trace`]: what happened, event by event, for tools.
//!
//! What is durable before what is said: a candidate's term and its vote for itself before it asks
//! for votes, a vote before it is given, entries before they are acknowledged, a leader's own
//! entries before it counts itself. A leader's AppendEntries leave at once, in parallel with its
//! own disk write. Term, vote, truncation and entries of one step are one batch and one sync.

// What the pure core may not use is forbidden in `core/mod.rs`, and free elsewhere.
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
pub mod payload;
pub mod ready;
mod repair;
pub mod rescue;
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
    status::{Cluster, ElectionWait, Follower, Health, Standing, Status},
    trace::Tracer,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
