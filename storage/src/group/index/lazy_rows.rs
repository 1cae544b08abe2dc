//! The rows of a sealed segment. Those sealed before the open stay on disk until somebody looks there.
//!
//! An open checks the whole index file of each sealed segment, but the rows are most of what it says,
//! and most segments are not read soon: to keep them all took more time than to check them, since
//! fresh memory is dear to touch first.
//!
//! Above: `index`. Below: `open::chain`, which loads the rows.
//! INVARIANT: what is loaded is what was checked at open: a sealed segment never changes. Where the
//! index file is gone or has rotted since, the segment itself is scanned, as at open.
//! It does not try twice at once: readers of one segment wait for the first of them. After a failure
//! the next one tries again.

use std::{
    fmt,
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use super::{Index, IndexRow, groups::RowsInfo};
use crate::{batch::groups::GroupNumber, error::Result};

/// Reads rows of one segment.
pub(crate) trait LoadRows: Send + Sync {
    /// Those of a group, which are as `about` says.
    ///
    /// # Errors
    /// `Io`, `Corrupt`.
    fn load(&self, number: GroupNumber, about: &RowsInfo) -> Result<Vec<IndexRow>>;
}

/// The rows, or how to get them.
pub(crate) struct LazyRows {
    pub(crate) info: RowsInfo,
    number: GroupNumber,
    loading: Mutex<()>,
    rows: OnceLock<Box<[IndexRow]>>,
    /// All groups in a segment share it: there may be ten thousand. None where the rows were never on disk.
    load: Option<Arc<dyn LoadRows>>,
}

impl LazyRows {
    /// Rows of a group, which `load` can read.
    pub(crate) fn new(number: GroupNumber, about: RowsInfo, load: Arc<dyn LoadRows>) -> Self {
        let (loading, rows) = (Mutex::new(()), OnceLock::new());
        Self { info: about, number, loading, rows, load: Some(load) }
    }

    /// Rows that need not be loaded, up to the index `next`, if there are any.
    pub(crate) fn in_memory(rows: Vec<IndexRow>, next: Index) -> Option<Arc<Self>> {
        let first = rows.first()?.first;
        let bytes = rows.iter().filter_map(IndexRow::payload_bytes).sum();
        let rows = rows.into_boxed_slice().into();
        let (about, loading) = (RowsInfo::of_log((first, next), bytes), Mutex::new(()));
        Some(Arc::new(Self { info: about, number: 0, loading, rows, load: None }))
    }

    /// The rows, loaded now where that was not done before.
    ///
    /// # Errors
    /// `Io`, `Corrupt`.
    pub(crate) fn rows(&self) -> Result<&[IndexRow]> {
        let _first = match self.rows.get() {
            Some(rows) => return Ok(rows),
            None => self.loading.lock().unwrap_or_else(PoisonError::into_inner),
        };
        if let (None, Some(disk)) = (self.rows.get(), &self.load) {
            let rows = disk.load(self.number, &self.info)?;
            let _ = self.rows.set(rows.into());
        }
        Ok(self.rows.get().expect("loaded by now"))
    }
}

impl fmt::Debug for LazyRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.rows.get().map(|rows| rows.len());
        f.debug_struct("Stored")
            .field("about", &self.info)
            .field("rows", &count)
            .finish_non_exhaustive()
    }
}
