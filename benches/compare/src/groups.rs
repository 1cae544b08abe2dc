//! Benchmarks of stores that hold the logs of many Raft groups. The `groups` binary runs them.

pub mod open_memory;
pub mod scale;
pub mod sustained;
