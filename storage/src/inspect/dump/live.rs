//! Yields the live entries of a log as the rows of a dump, including refilled and rewritten ones.

use std::ops::ControlFlow;

use super::{DAMAGE_MAX, DumpOptions, DumpRow, EntryRow, Liveness, RowVisitor};
use crate::{
    assess::finding::{Code, Finding},
    entry::Index,
    error::Result,
    fs::Fs,
    inspect::{
        live_entries::{LiveEntries, LiveEntry, LiveItem},
        report::VerifyReport,
    },
    segment::segment_path,
};

/// Like [`dump`](super::dump), for only the entries that the log has, in the order of their indexes.
/// It ignores [`DumpOptions::stored`], and leaves [`EntryRow::stored_at`] empty.
///
/// # Errors
/// `NotALog`, `Key`, `Io`.
pub fn dump_live(fs: &dyn Fs, options: &DumpOptions, each: RowVisitor<'_>) -> Result<VerifyReport> {
    let view = LiveEntries::with_keys(fs, options.group, &options.keys)?;
    let mut report = view.report().clone();
    let options = options.resolve_tail(&report);
    let mut damage = Vec::new();
    view.entries(fs, options.indexes.clone().unwrap_or(0..=Index::MAX), &mut |item| {
        let finding = match item {
            LiveItem::Entry(LiveEntry { id, segment, offset, payload, sound, .. }) => {
                if !options.shows(&id) || options.segment.is_some_and(|only| only != segment) {
                    return ControlFlow::Continue(());
                }
                let stored_at = (offset, 0);
                let liveness = Liveness::Live;
                let row = EntryRow { id, segment, offset, stored_at, payload, sound, liveness };
                each(DumpRow::Entry(row))?;
                if sound {
                    return ControlFlow::Continue(());
                }
                Finding::error(Code::W202, segment_path(fs, segment), "").at(offset, 0).entry(id)
            }
            LiveItem::Missing(indexes, cause) => {
                let unknown = || Finding::error(Code::W401, fs.root(), "no intact copy was found");
                cause.unwrap_or_else(unknown).entries(Some(indexes), None)
            }
        };
        if damage.len() < DAMAGE_MAX {
            damage.push(finding.clone());
        }
        each(DumpRow::Damage(finding))
    })?;
    report.findings.extend(damage);
    Ok(report)
}
