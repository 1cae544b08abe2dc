//! The interface between the multi-group workloads and the stores under test.

use std::{ops::Range, path::Path};

use bytes::Bytes;

use super::{hardlog, raft_engine};
use crate::store::{Result, Sync};

/// The Raft logs of many groups. Groups are numbered from 0. The indexes of each group are
/// contiguous and start at 1.
pub trait Store: Send + std::marker::Sync {
    /// Appends `payloads` to a group in one write, starting at index `first`. Threads call this
    /// concurrently for different groups. With [`Sync::Yes`], the entries are durable on return.
    fn append(&self, group: u64, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()>;

    /// Removes a group's entries with indexes below `to`. A later synced append makes this durable.
    fn trim(&self, group: u64, to: u64) -> Result<()>;

    /// Reclaims disk space, if the library leaves that to the application.
    fn purge(&self) -> Result<()>;

    /// Reads an entry, with the library's own integrity checks, and returns its payload length.
    fn read(&self, group: u64, index: u64) -> Result<usize>;

    /// Reads the payloads of the first entries in `range`, up to about `max_bytes`.
    fn entries(&self, group: u64, range: Range<u64>, max_bytes: u64) -> Result<Vec<Bytes>>;

    /// Closes the store cleanly.
    fn close(self: Box<Self>) -> Result<()>;
}

/// A store implementation.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The name shown in result tables.
    pub name: &'static str,
    /// Opens or creates the store in a directory, with the given number of groups.
    pub open: fn(&Path, u64) -> Result<Box<dyn Store>>,
}

/// All multi-group stores.
pub const ALL: &[Kind] = &[
    Kind { name: "hardlog", open: hardlog::open },
    Kind { name: "raft-engine", open: raft_engine::open },
];

/// Looks up a store by name.
///
/// # Errors
/// Fails if no store has that name.
pub fn named(name: &str) -> Result<Kind> {
    let found = ALL.iter().find(|kind| kind.name == name);
    Ok(*found.ok_or("no such store")?)
}
