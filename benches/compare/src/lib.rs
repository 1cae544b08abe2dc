//! Compares hardlog with other logs and stores that can hold a Raft log, and with raw disk I/O. See
//! `docs/benchmarking.md`.

pub mod disk;
pub mod groups;
pub mod growth;
pub mod os;
pub mod plot;
pub mod store;
pub mod table;
pub mod work;
