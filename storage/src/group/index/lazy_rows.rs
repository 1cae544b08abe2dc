//! The index rows of a sealed segment, loaded on first use if it was sealed before the log opened.
//!
//! Opening verifies the index file of each sealed segment but does not keep the rows. They make up
//! most of the file, most segments are not read soon, and the page faults for that much new memory
//! cost more than the verification. `open::sealed` implements the loading.
//!
//! Concurrent readers may each load the rows, and the first result is kept. If loading fails, the
//! next reader tries again.
//!
//! INVARIANT: the loaded rows are the ones seen on open, because sealed segments are immutable. If
//! the index file has been deleted or corrupted since, the segment is scanned instead.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use super::{Index, IndexRow, file::RowsInfo};
use crate::{batch::groups::GroupNumber, error::Result};

/// Loads index rows of one segment.
pub(crate) trait LoadRows: Send + Sync {
    /// Reads the rows that `info` describes. Returns `None` if the index file has been deleted or
    /// corrupted since the open.
    ///
    /// # Errors
    /// `Io`.
    fn read_rows(&self, info: &RowsInfo) -> Result<Option<Vec<IndexRow>>>;

    /// Returns the rows of the group `number` from a scan of the segment.
    ///
    /// # Errors
    /// `Io`, `Corrupt`.
    fn scan_rows(&self, number: GroupNumber) -> Result<Vec<IndexRow>>;
}

/// Index rows that are either in memory or can be loaded on demand.
pub(crate) struct LazyRows {
    pub(crate) info: RowsInfo,
    number: GroupNumber,

    rows: OnceLock<Box<[IndexRow]>>,
    /// Shared by all groups in a segment, of which there may be ten thousand. `None` if the rows
    /// were in memory from the start.
    load: Option<Arc<dyn LoadRows>>,
}

impl LazyRows {
    /// Creates rows that `load` will read on first use.
    pub(crate) fn new(number: GroupNumber, info: RowsInfo, load: Arc<dyn LoadRows>) -> Self {
        Self { info, number, rows: OnceLock::new(), load: Some(load) }
    }

    /// Wraps rows that end before the index `next`. Returns `None` if `rows` is empty.
    pub(crate) fn in_memory(rows: Vec<IndexRow>, next: Index) -> Option<Arc<Self>> {
        rows.first()?;
        let info = RowsInfo::of(rows.iter().copied(), next);

        let rows = rows.into_boxed_slice().into();
        Some(Arc::new(Self { info, number: 0, rows, load: None }))
    }

    /// Returns the rows, loading them if necessary.
    ///
    /// # Errors
    /// `Io`, `Corrupt`.
    pub(crate) fn rows(&self) -> Result<&[IndexRow]> {
        if let (None, Some(loader)) = (self.rows.get(), &self.load) {
            let rows = match loader.read_rows(&self.info) {
                Ok(Some(rows)) => rows,
                Ok(None) => loader.scan_rows(self.number)?,
                // The index file may be intact, so damage that stops the scan is no loss.
                Err(e) => loader.scan_rows(self.number).map_err(|_| e)?,
            };
            self.rows.get_or_init(|| rows.into());
        }
        Ok(self.rows.get().expect("rows without a loader are set from the start"))
    }

    /// Returns the rows if they are in memory or can be read from the index file.
    pub(crate) fn indexed_rows(&self) -> Option<&[IndexRow]> {
        if self.rows.get().is_none() {
            // The rows are optional here. A read uses `rows`, which reports the error.
            let rows = self.load.as_ref()?.read_rows(&self.info).ok()??;
            self.rows.get_or_init(|| rows.into());
        }
        self.rows.get().map(|rows| &**rows)
    }
}

impl fmt::Debug for LazyRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LazyRows").field("info", &self.info).finish_non_exhaustive()
    }
}
