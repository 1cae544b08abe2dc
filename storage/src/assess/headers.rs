//! Reads the headers of all segment files in a directory.

use std::collections::BTreeMap;

use super::{
    defect::Defect,
    finding::{Code, Finding},
    site::Site,
    troubles::Troubles,
};
use crate::{
    batch::{BATCH_HEADER_LEN, PAGE},
    directory::Inventory,
    error::Error,
    fs::Fs,
    layout::SegmentId,
    segment::{file::SegmentFile, header::SegmentHeader, segment_path},
};

/// The headers of all segment files. An invalid one is damage only if the chain needs its segment.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentHeaders {
    /// Each valid header, with the length of its file.
    pub(crate) valid: BTreeMap<SegmentId, (SegmentHeader, u64)>,
    /// The headers of which one copy or both are corrupt.
    pub(crate) defects: BTreeMap<SegmentId, Defect>,
    pub(crate) troubles: Troubles,
    /// The id of the newest segment file, whether or not it is readable.
    pub(crate) newest: SegmentId,
}

impl SegmentHeaders {
    pub(crate) fn read(fs: &dyn Fs, inventory: &Inventory) -> Self {
        let newest = inventory.segments.keys().next_back().copied().unwrap_or(0);
        let mut headers = Self { newest, ..Self::default() };
        for &id in inventory.segments.keys() {
            let path = segment_path(fs, id);
            match SegmentFile::open(fs, id) {
                Ok(SegmentFile { header, len, copies, .. }) => {
                    headers.valid.insert(id, (header, len));
                    if let Some(bad) = copies.iter().position(|is_valid| !is_valid) {
                        let detail = "one of the two copies is corrupt; the other is used";
                        let finding = Finding::warning(Code::W304, path, detail);
                        let finding = finding.at(bad as u64 * PAGE, BATCH_HEADER_LEN as u64);
                        headers.defects.insert(id, Defect::new(Site::of(id), finding));
                    }
                }
                Err(Error::Corrupt(damage)) => {
                    let detail = damage.mismatch.unwrap_or_else(|| damage.reason.to_string());
                    let finding = Finding::error(Code::W304, path, detail);
                    let defect = Defect::new(Site::of(id), finding);
                    headers.defects.insert(id, defect.because(damage.reason, damage.evidence));
                }
                // Removed since the directory was listed: if the chain needs it, it is missing.
                Err(e) if e.is_not_found() => {}
                Err(e) => headers.troubles.push(path, e),
            }
        }
        headers
    }

    /// Returns the header of the newest readable segment.
    pub(crate) fn newest_valid(&self) -> Option<&SegmentHeader> {
        self.valid.values().next_back().map(|(header, _)| header)
    }

    /// Returns the finding for a segment that the chain classifies as foreign.
    pub(crate) fn foreign_log(&self, fs: &dyn Fs, id: SegmentId) -> Finding {
        let found = self.valid.get(&id).map(|(header, _)| header.log_id).unwrap_or_default();
        let expected = self.newest_valid().map(|header| header.log_id).unwrap_or_default();
        let detail = match found == expected {
            true => format!("found log {found}, but at least half of the segments have another id"),
            false => format!("found log {found}, expected {expected}"),
        };
        Finding::error(Code::W303, segment_path(fs, id), detail)
    }
}
