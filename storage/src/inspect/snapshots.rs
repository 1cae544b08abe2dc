//! Verifies snapshot files and checks them against each group's latest snapshot mark.

use crate::{
    assess::{
        finding::{Code, Finding, ReadFailure, Severity},
        troubles::is_obstacle,
    },
    batch::groups::GroupNumber,
    directory::Inventory,
    entry::EntryId,
    envelope::{Codec, Mode},
    error::{Damage, Error, Evidence, Reason, Result},
    fs::{Dir, Fs},
    inspect::report::{SnapshotReport, VerifyReport},
    layout::SnapshotName,
    snapshot::{SnapshotReader, format::HEADER_LEN},
};

/// How snapshot files are read.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotAccess<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) codec: &'a Codec,
    /// Only headers and trailers are read.
    pub(crate) quick: bool,
}

/// Checks all snapshot files and adds the results to `report`, which must list every group.
/// Fails at an error that says nothing about a file.
pub(crate) fn check(
    access: SnapshotAccess<'_>,
    inventory: &Inventory,
    report: &mut VerifyReport,
    read: &mut dyn FnMut(&str, u64),
) -> Result<()> {
    let is_log_known = report.groups.iter().any(|group| group.log.log_id.is_some());
    for (parts, file_len) in inventory.snapshot_files() {
        let name = parts.file_name();
        let id = EntryId::new(parts.index, parts.term);
        let group = None;
        let len = None;
        let marked = false;
        let sound = false;
        let mut file = SnapshotReport { name, group, id, file_len, len, marked, sound };
        if inventory.segments.is_empty() || !is_log_known {
            access.check_lone_file(&mut file, report)?;
        } else {
            access.check_file(parts.group, &mut file, report)?;
        }
        read(&file.name, file_len);
        report.snapshots.push(file);
    }
    Ok(())
}

impl SnapshotAccess<'_> {
    /// Verifies the checksums of a snapshot file whose directory has no readable segment. Nothing says
    /// which log it belongs to or whether it is needed, and it may be the only data that is left.
    fn check_lone_file(self, file: &mut SnapshotReport, report: &mut VerifyReport) -> Result<()> {
        let path = self.fs.file_path(Dir::Snapshots, &file.name);
        let opened = SnapshotReader::open_in(self.fs, Dir::Snapshots, &file.name, None);
        let checked = opened.and_then(|mut reader| {
            file.id = reader.id();
            file.len = Some(reader.len());
            if self.quick { Ok(()) } else { reader.verify() }
        });
        file.sound = checked.is_ok();
        match checked {
            Ok(()) => {}
            Err(Error::Corrupt(damage)) => {
                let finding = Finding::warning(Code::W501, &damage.file, damage.reason);
                report.findings.push(finding.at(damage.offset, 0));
            }
            Err(e) if is_obstacle(&e) => return Err(e),
            Err(e) => report.troubles.push(ReadFailure::new(path, &e)),
        }
        Ok(())
    }

    /// Reads a snapshot file of the group `number`, and completes its row.
    fn check_file(
        self,
        number: GroupNumber,
        file: &mut SnapshotReport,
        report: &mut VerifyReport,
    ) -> Result<()> {
        let path = self.fs.file_path(Dir::Snapshots, &file.name);
        let note = |detail| Finding::new(Code::W103, Severity::Note, &path, detail);
        let Ok(at) = report.groups.binary_search_by_key(&number, |group| group.number) else {
            let mut losses = report.findings.iter().filter(|it| it.is_gap() || it.is_lost_file());
            let may_be_lost = losses.any(|finding| finding.numbers.is_empty());
            let detail = match may_be_lost || report.log_with_lost_end(0).is_some() {
                true => "its group was removed, or the damage destroyed the record of the group",
                false => "its group was removed; the file will be deleted automatically",
            };
            report.findings.push(note(detail));
            return Ok(());
        };
        let group = &report.groups[at];
        let named = SnapshotName::new(number, file.id);
        let marked = group.log.mark.map(|mark| SnapshotName::new(number, mark.id));
        file.group = group.key;
        file.marked = marked == Some(named);
        let log_id = group.log.log_id.unwrap_or_default();
        let checked = SnapshotReader::open(self.fs, log_id, &file.name).and_then(|mut reader| {
            // The application opens the file by the id in the mark, which includes a tag.
            if file.marked && group.log.mark.is_some_and(|mark| mark.id != reader.id()) {
                return Err(Error::corrupt(&path, 0, Reason::Snapshot, Evidence::Marked));
            }
            file.id = reader.id();
            file.len = Some(reader.len());
            if !report.unauthenticated {
                reader.unlock(self.codec)?;
            } else if reader.encoding.mode() != Mode::Encrypted {
                return Err(Error::corrupt(&path, 0, Reason::MixedModes, Evidence::WholeFile));
            }
            if self.quick { Ok(()) } else { reader.verify() }
        });
        file.sound = checked.is_ok();
        match checked {
            // The lost end may have marked it, so it is not obsolete.
            Ok(()) if report.log_with_lost_end(number).is_some() => {}
            Ok(()) if marked < Some(named) => {
                let detail =
                    "newer than the marked snapshot: its creation or installation did not finish";
                report.findings.push(note(detail).for_group(number));
            }
            Ok(()) => {}
            Err(Error::Corrupt(damage)) => {
                let finding = damaged(&damage, file.len.is_some(), file.marked);
                report.findings.push(finding.for_group(number));
            }
            // The file was deleted after the directory was listed.
            Err(e) if e.is_not_found() && !file.marked => {}
            Err(e) if is_obstacle(&e) => return Err(e),
            Err(e) => report.troubles.push(ReadFailure::new(path, &e)),
        }
        Ok(())
    }
}

fn damaged(damage: &Damage, has_trailer: bool, marked: bool) -> Finding {
    let code = match damage.reason {
        Reason::ForeignLog => Code::W303,
        _ if !has_trailer && damage.offset > HEADER_LEN as u64 => Code::W503,
        _ => Code::W501,
    };
    let severity = if marked { Severity::Error } else { Severity::Warning };
    let requires = if marked { "requires" } else { "does not require" };
    let detail = format!("{}; the log {requires} this snapshot", damage.reason);
    Finding::new(code, severity, &damage.file, detail).at(damage.offset, 0)
}
