//! Reads an entry through the page cache, although its segment is read from the device.
//!
//! Once the scrubber has found damage beneath the page cache, ordinary reads fail so that the entry
//! can be refilled. The cached page may be the last good copy, so a rewrite still uses it.

use super::{PROBE_LEN, check_in_range, fetch::ReadLens, published::PublishedLog};
use crate::{
    batch::stored::StoredEntry,
    entry::Index,
    error::{Result, unless_lost},
    fs::Fs,
    group::{Version, index::RowLocation},
};

impl PublishedLog {
    /// Returns the entry if ordinary reads of its segment bypass the page cache, and the page cache
    /// has an intact copy.
    ///
    /// # Errors
    /// `Io` if it is unknown whether there is such a copy.
    pub(crate) fn read_cached_copy(
        &self,
        fs: &dyn Fs,
        version: &Version,
        index: Index,
    ) -> Result<Option<StoredEntry>> {
        let read = || {
            if let Some((segment, offset)) = version.index.refill_location(index) {
                let Some(segment) = segment.reopen_cached(fs)? else { return Ok(None) };
                let payload = self.find_refill(version, &segment, offset, index)?;
                return self.read_payload(&segment, payload).map(Some);
            }
            let location =
                check_in_range(version, index).and_then(|()| self.locate(version, index));
            // This does not depend on the page cache, so an ordinary read has the same error.
            let Ok(location) = location else { return Ok(None) };
            let Some(segment) = location.segment.reopen_cached(fs)? else { return Ok(None) };
            let location = RowLocation { segment: &segment, ..location };
            let lens = ReadLens { first: PROBE_LEN, later: PROBE_LEN };
            let payload = self.on_disk(&location, lens, index, |_, run| run.payload(index))?;
            self.read_payload(&segment, payload).map(Some)
        };
        unless_lost(read()).map(Option::flatten)
    }
}
