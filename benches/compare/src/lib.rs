//! Compares hardlog with other logs and stores that can hold a Raft log, and with raw disk I/O. See
//! `docs/benchmarking.md`.

pub mod groups;
pub mod store;
pub mod table;
pub mod work;
