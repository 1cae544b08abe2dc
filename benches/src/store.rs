//! The interface between the single-log workloads and the stores under test.
//!
//! This crate has the adapter for hardlog, and `benches/compare` has those for the other stores.

mod hardlog;

use std::{error::Error as StdError, path::Path};

use ::hardlog::Options;
use bytes::Bytes;

pub use self::hardlog::{HARDLOG, HARDLOG_TICKETS};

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

/// A Raft log in one of the stores. Indexes are contiguous and start at 1. Each method returns any
/// error from the store.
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
    /// Opens or creates the store in a directory. Only hardlog uses the options.
    pub open: fn(&Path, &Options) -> Result<Box<dyn Store>>,
}
