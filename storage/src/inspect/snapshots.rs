//! Verifies snapshot files and checks them against each group's latest snapshot mark.

use std::path::PathBuf;

use crate::{
    batch::groups::GroupNumber,
    directory::Inventory,
    entry::{EntryId, Index, LogId, Term},
    error::{Damage, Error, Reason},
    fs::{Dir, Fs},
    inspect::{
        finding::{Code, Finding, Severity, Trouble},
        report::{SnapshotReport, VerifyReport},
    },
    layout::group_snapshot_name,
    snapshot::{SnapshotReader, format::HEADER_LEN},
};

/// Checks all snapshot files and adds the results to `all`. If `quick`, only headers and trailers
/// are read.
pub(crate) fn check(
    fs: &dyn Fs,
    found: &Inventory,
    all: &mut VerifyReport,
    quick: bool,
    read: &mut dyn FnMut(&str, u64),
) {
    let group0 = found.snapshots.iter().map(|(&(index, term), &len)| ((0, index, term), len));
    let others = found.group_snapshots.iter().map(|(&key, &len)| (key, len));
    for (key, file_len) in group0.chain(others) {
        let Some(log) = log_of(all, key.0) else {
            report_orphan(fs, key, file_len, all);
            continue;
        };
        check_file(fs, &log, (key, file_len), all, quick);
        read(&group_snapshot_name(key.0, key.1, key.2), file_len);
    }
    let mut marks: Vec<_> = all.groups.iter().map(|group| (group.number, group.log.mark)).collect();
    if marks.is_empty() {
        marks.push((0, all.summary.mark));
    }
    for (number, mark) in marks {
        let Some(mark) = mark.filter(|_| !fs.is_part()) else { continue };
        let key = (number, mark.id.index, mark.id.term);
        let exists = match number {
            0 => found.snapshots.contains_key(&(key.1, key.2)),
            _ => found.group_snapshots.contains_key(&key),
        };
        if !exists {
            let detail = "the log requires this snapshot and cannot be opened without it";
            let finding = Finding::new(Code::W502, Severity::Error, path(fs, &name(key)));
            all.findings.push(finding.for_group(number).with_detail(detail));
        }
    }
}

/// Group, index and term.
type SnapshotKey = (GroupNumber, Index, Term);

/// The information about a group that is needed to check its snapshots.
struct GroupSnapshots {
    key: Option<u64>,
    id: LogId,
    /// The index and term of its latest snapshot mark.
    newest: Option<(Index, Term)>,
}

/// Looks up the group `number` in the report. Returns `None` if the group was removed.
fn log_of(all: &VerifyReport, number: GroupNumber) -> Option<GroupSnapshots> {
    let at = all.groups.binary_search_by_key(&number, |group| group.number);
    let group = at.ok().map(|at| &all.groups[at]);
    let single = Some(&all.summary).filter(|_| number == 0);
    let summary = group.map(|group| &group.log).or(single)?;
    Some(GroupSnapshots {
        key: group.and_then(|group| group.key),
        id: summary.log_id.unwrap_or_default(),
        newest: summary.mark.map(|mark| (mark.id.index, mark.id.term)),
    })
}

fn name((number, index, term): SnapshotKey) -> String {
    group_snapshot_name(number, index, term)
}

fn path(fs: &dyn Fs, name: &str) -> PathBuf {
    fs.root().join(Dir::Snapshots.name()).join(name)
}

fn report_orphan(fs: &dyn Fs, key: SnapshotKey, file_len: u64, all: &mut VerifyReport) {
    let name = name(key);
    let detail = "its group was removed; the file will be deleted automatically";
    all.findings
        .push(Finding::new(Code::W103, Severity::Note, path(fs, &name)).with_detail(detail));
    let id = EntryId::new(key.1, key.2);
    let (group, len, marked, sound) = (None, None, false, false);
    all.snapshots.push(SnapshotReport { name, group, id, file_len, len, marked, sound });
}

fn check_file(
    fs: &dyn Fs,
    log: &GroupSnapshots,
    (key, file_len): (SnapshotKey, u64),
    all: &mut VerifyReport,
    quick: bool,
) {
    let (number, index, term) = key;
    let name = name(key);
    let marked = log.newest == Some((index, term));
    let mut report = SnapshotReport {
        name: name.clone(),
        group: log.key,
        id: EntryId::new(index, term),
        file_len,
        len: None,
        marked,
        sound: false,
    };
    let mut has_trailer = false;
    let checked = SnapshotReader::open(fs, log.id, &name).and_then(|mut reader| {
        has_trailer = true;
        (report.id, report.len) = (reader.id(), Some(reader.len()));
        if quick { Ok(()) } else { reader.verify() }
    });
    match checked {
        Ok(()) => report.sound = true,
        Err(Error::Corrupt(damage)) => {
            all.findings.push(damaged(&damage, has_trailer, marked).for_group(number));
        }
        // The file was deleted after the directory was listed.
        Err(e) if e.is_not_found() && !marked => {}
        Err(e) => all.troubles.push(Trouble::new(path(fs, &name), e)),
    }
    if !marked && log.newest.is_none_or(|newest| newest < (index, term)) && report.sound {
        let detail = "newer than the marked snapshot: its creation or installation did not finish";
        let finding = Finding::new(Code::W103, Severity::Note, path(fs, &name));
        all.findings.push(finding.for_group(number).with_detail(detail));
    }
    all.snapshots.push(report);
}

fn damaged(damage: &Damage, has_trailer: bool, marked: bool) -> Finding {
    let code = match damage.reason {
        Reason::ForeignLog => Code::W303,
        _ if !has_trailer && damage.offset > HEADER_LEN as u64 => Code::W503,
        _ => Code::W501,
    };
    let (severity, requires) = if marked {
        (Severity::Error, "requires")
    } else {
        (Severity::Warning, "does not require")
    };
    let detail = format!("{}; the log {requires} this snapshot", damage.reason);
    Finding::new(code, severity, &damage.file).at(damage.offset, 0).with_detail(detail)
}
