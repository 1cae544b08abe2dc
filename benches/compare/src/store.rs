//! The interface between the single-log workloads and the stores under test.
//!
//! Each adapter uses its library in the idiomatic way for a Raft log: entries keyed by index, one
//! write and one sync per batch, and the library's own group commit if it has one. Settings are the
//! library's defaults unless the adapter gives a reason to change them.
//!
//! INVARIANT: `append` with [`Sync::Yes`] and `commit` return only after the library has reported
//! the write as durable. sled's guarantee is weaker than the others'; see its adapter.

use std::{error::Error as StdError, path::Path};

use bytes::Bytes;

mod fjall;
mod hardlog;
mod okaywal;
pub(crate) mod raft_engine;
mod raft_log;
mod redb;
#[cfg(feature = "rocksdb")]
mod rocks;
mod sled;
mod sqlite;

/// An error from any of the libraries.
pub type Error = Box<dyn StdError + Send + core::marker::Sync>;
/// The result of a store operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Whether a write must be durable before the call returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// The write is durable on return.
    Yes,
    /// The write may remain in the page cache or a library buffer, where a crash can lose it.
    No,
}

/// A Raft log in one of the stores. Indexes are contiguous and start at 1.
pub trait Store: Send + core::marker::Sync {
    /// Appends `payloads` in one write, starting at index `first`.
    fn append(&self, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()>;

    /// Appends one entry at the next free index and returns once it is durable. Many threads call
    /// this concurrently.
    fn commit(&self, payload: &Bytes) -> Result<()>;

    /// Reads an entry, with the library's own integrity checks, and returns its payload length.
    fn read(&self, index: u64) -> Result<usize>;

    /// Reads the entries `first..=last` in order and returns their total payload length.
    fn scan(&self, first: u64, last: u64) -> Result<u64>;

    /// Removes all entries with indexes below `to`.
    ///
    /// With [`Sync::Yes`], the trim is durable on return and the library has reclaimed whatever
    /// space it can reclaim synchronously. With [`Sync::No`], the next synced append makes the trim
    /// durable, which is sufficient for Raft, and reclamation may run in the background.
    fn trim_prefix(&self, to: u64, sync: Sync) -> Result<()>;

    /// Removes all entries from index `from` onwards. The next synced append makes this durable.
    fn trim_tail(&self, from: u64) -> Result<()>;

    /// Closes the store cleanly.
    fn close(self: Box<Self>) -> Result<()>;
}

/// A store implementation.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The name shown in result tables.
    pub name: &'static str,
    /// Whether the store supports writes without a sync.
    pub buffers: bool,
    /// Opens or creates the store in a directory.
    pub open: fn(&Path) -> Result<Box<dyn Store>>,
}

/// All stores, with hardlog first.
pub const ALL: &[Kind] = &[
    Kind { name: "hardlog", buffers: true, open: hardlog::open },
    Kind { name: "raft-engine", buffers: true, open: raft_engine::open },
    #[cfg(feature = "rocksdb")]
    Kind { name: "rocksdb", buffers: true, open: rocks::open },
    Kind { name: "redb", buffers: true, open: redb::open },
    Kind { name: "fjall", buffers: true, open: fjall::open },
    Kind { name: "sled", buffers: true, open: sled::open },
    Kind { name: "okaywal", buffers: false, open: okaywal::open },
    Kind { name: "raft-log", buffers: true, open: raft_log::open },
    Kind { name: "sqlite", buffers: false, open: sqlite::open },
];

/// Looks up a store by name.
#[must_use]
pub fn named(name: &str) -> Option<Kind> {
    ALL.iter().find(|kind| kind.name == name).copied()
}

/// Encodes an entry for a key-value store: the term, followed by the payload.
fn value(payload: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(8 + payload.len());
    value.extend_from_slice(&1u64.to_be_bytes());
    value.extend_from_slice(payload);
    value
}

/// Returns the payload length of a value encoded by [`value`].
fn payload_len(value: &[u8]) -> Result<usize> {
    let payload = value.get(8..).ok_or("the stored value is too short to hold a term")?;
    std::hint::black_box(payload.last());
    Ok(payload.len())
}

#[cfg(test)]
mod tests;
