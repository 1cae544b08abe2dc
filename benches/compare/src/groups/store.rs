//! The interface between the replay workload and the stores under test.

use std::{ops::Range, path::Path};

use bytes::Bytes;

use super::{hardlog, raft_engine};
use crate::store::Result;

/// The Raft logs of many groups. Groups are numbered from 0. The indexes of each group are
/// contiguous and start at 1.
pub trait Store {
    /// Appends one entry to a group, without a sync.
    fn append(&mut self, group: u64, index: u64, payload: Bytes) -> Result<()>;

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
