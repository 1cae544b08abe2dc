//! Benchmarks of stores that hold the logs of many Raft groups. The `groups` binary runs them.

pub mod costs;
mod hardlog;
mod raft_engine;
pub mod readys;
pub mod replay;
pub mod store;
pub mod work;
