//! Benchmarks of stores that hold the logs of many Raft groups. The `groups` binary runs them.

pub mod costs;
mod hardlog;
pub mod plan;
mod raft_engine;
pub mod replay;
pub mod scale;
pub mod store;
pub mod sustained;
