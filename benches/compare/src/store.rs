//! The stores that the single-log workloads compare.
//!
//! Each adapter uses its library in the idiomatic way for a Raft log: entries keyed by index, one
//! write and one sync per batch, and the library's own group commit if it has one. Settings are the
//! library's defaults unless the adapter gives a reason to change them.
//!
//! INVARIANT: `append` with [`Sync::Yes`] and `commit` return only after the library has reported
//! the write as durable.

use hardlog_benches::store::HARDLOG;
pub use hardlog_benches::store::{Error, Kind, Result, Store, Sync};

#[cfg(feature = "other-stores")]
mod okaywal;
pub(crate) mod raft_engine;
#[cfg(feature = "other-stores")]
mod raft_log;
#[cfg(feature = "other-stores")]
mod redb;
#[cfg(feature = "rocksdb")]
mod rocks;
#[cfg(feature = "other-stores")]
mod sqlite;

/// All stores, with hardlog first.
pub const ALL: &[Kind] = &[
    HARDLOG,
    Kind { name: "raft-engine", open: |dir, _| raft_engine::open(dir) },
    #[cfg(feature = "rocksdb")]
    Kind { name: "rocksdb", open: |dir, _| rocks::open(dir) },
    #[cfg(feature = "other-stores")]
    Kind { name: "redb", open: |dir, _| redb::open(dir) },
    #[cfg(feature = "other-stores")]
    Kind { name: "okaywal", open: |dir, _| okaywal::open(dir) },
    #[cfg(feature = "other-stores")]
    Kind { name: "raft-log", open: |dir, _| raft_log::open(dir) },
    #[cfg(feature = "other-stores")]
    Kind { name: "sqlite", open: |dir, _| sqlite::open(dir) },
];

/// Looks up a store by name.
#[must_use]
pub fn named(name: &str) -> Option<Kind> {
    ALL.iter().find(|kind| kind.name == name).copied()
}

/// Encodes an entry for a key-value store: the term, followed by the payload.
#[cfg(any(feature = "other-stores", feature = "rocksdb"))]
fn value(payload: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(8 + payload.len());
    value.extend_from_slice(&1u64.to_be_bytes());
    value.extend_from_slice(payload);
    value
}

/// Returns the payload length of a value encoded by [`value`].
#[cfg(any(feature = "other-stores", feature = "rocksdb"))]
fn payload_len(value: &[u8]) -> Result<usize> {
    let payload = value.get(8..).ok_or("the stored value is too short to hold a term")?;
    std::hint::black_box(payload.last());
    Ok(payload.len())
}

#[cfg(test)]
mod tests;
