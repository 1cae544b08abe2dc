//! The encoding of hardlog-kv's commands in its log.
//!
//! ```text
//!   server ─▶ Op (Query inside a transaction) ─▶ wire ─▶ bytes of a log entry
//!   wal-tool dump --decode raft-kv ◀─────────────────────┘
//! ```
//! The server encodes and applies these commands. This is a separate crate so that tools can read
//! the log without depending on the store, networking or Raft.
//!
//! INVARIANT: every entry that was accepted when it was written can be decoded, because both sides
//! use the same limits.

pub mod limits;
pub mod op;
pub mod query;
pub mod wire;
