//! hardlog-kv: a replicated key-value server that speaks RESP.
//!
//! ```text
//! redis-cli ─▶ server ─▶ connection ─▶ exchange ─▶ command ─▶ op ─▶ replica (Raft) ─▶ store
//!                                          ◀── pipeline ◀── outcome ◀──────────────────┘
//! ```
//! Every node accepts clients. The leader proposes writes to the replicated log, and replies once
//! they are durable on a majority and applied. It serves reads after confirming that it is still
//! the leader. Followers reply `-MOVED` with the leader's address, which `redis-cli -c` follows.
//!
//! The crate also includes a launcher for a cluster on one machine ([`local`]), a client for use
//! without redis-cli ([`client`]), and a failover demonstration ([`demo`]).

pub mod access;
mod budget;
pub mod certificates;
pub mod client;
mod cluster;
pub mod command;
mod connection;
pub mod demo;
mod exchange;
mod glob;
pub mod http;
mod info;
pub mod limits;
pub mod local;
pub mod members;
pub mod meters;
pub mod outcome;
mod owner;
mod pipeline;
pub mod query;
mod raft_info;
pub mod render;
pub mod replica;
pub mod resp;
pub mod server;
mod session;
mod shared;
pub mod slot;
pub mod store;
pub mod tls;
mod topology;
mod transaction;
mod watch;

pub use hardlog_kv_op::{op, wire};
