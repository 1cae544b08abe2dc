//! Benchmarks of stores that hold the logs of many Raft groups. The `groups` binary runs them.

mod hardlog;
mod raft_engine;
pub mod store;
pub mod work;
