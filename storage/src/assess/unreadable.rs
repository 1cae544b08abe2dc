//! Names the unreadable sectors in the findings of an assessment, which has seen them as garbage.

use std::ops::Range;

use super::{
    Assessment,
    finding::{Code, Finding, ReadFailure},
};
use crate::{
    fs::{Dir, Fs},
    segment::{segment_path, verdict::Verdict},
};

/// Adds each of the `lost` ranges to the finding that it has caused, or as a warning if it has
/// caused none. Returns the read error with which an open would stop under `OnDamage::Refuse`
/// although the sectors hide only the end of the log.
pub(crate) fn report(
    fs: &dyn Fs,
    store: &Assessment,
    lost: Vec<(Dir, String, Range<u64>)>,
    findings: &mut Vec<Finding>,
) -> Option<ReadFailure> {
    // A caller whose own file system retries reads gets no read error from an open either.
    if lost.is_empty() {
        return None;
    }
    for (dir, name, Range { start, end }) in lost {
        let file = fs.file_path(dir, &name);
        let note = format!("the disk cannot read {} bytes at offset {start:#x}", end - start);
        let is_caused = |finding: &&mut Finding| {
            let overlaps = finding.offset < end && start < finding.offset + finding.len;
            finding.file == file && (overlaps || finding.len == 0) && !finding.is_not_zero()
        };
        match findings.iter_mut().find(is_caused) {
            Some(finding) if finding.detail.is_empty() => finding.detail = note,
            Some(finding) => finding.detail = format!("{}; {note}", finding.detail),
            None => findings.push(Finding::warning(Code::W105, file, note).at(start, end - start)),
        }
    }
    let ending = store.ending.filter(|ending| ending.verdict == Verdict::Unproven)?;
    let header = &store.newest().header;
    // A directory with groups always opens with `OnDamage::Faulty`.
    if ending.evidence.unreadable().is_none() || header.confines_damage() {
        return None;
    }
    let file = segment_path(fs, header.id);
    let message = format!("cannot read {}: {}", file.display(), ending.evidence);
    Some(ReadFailure::Io { file, message })
}
