//! One attempt to copy a log: which files belong to the backup, and how much of each.
//!
//! The newest segment is copied first, up to the end of its valid data. That copy fixes the point
//! in time of the backup, so the marked snapshots are read from the copy and not from the source,
//! in which the writer may have marked newer snapshots since.
//!
//! The writer may delete files that were obsolete before the backup pinned the log. The backup
//! does not need those and skips them. If a needed file is gone, the attempt fails with `NotFound`.

use std::collections::{BTreeMap, BTreeSet};

use super::{BaseBackup, CopiedFile, completeness::check_scan, copy::FileLocation, sync_all_names};
use crate::{
    directory::Inventory,
    error::{Error, Evidence, Result},
    fs::{Dir, Fs, Uncached, disk::is_unreadable},
    inspect::{Code, Condition, Role, SegmentReport, VerifyOptions, VerifyReport, verify},
    layout::{
        Classified, RAFT_ENGINE_MARKER, SegmentId, SnapshotName, classify, index_name, segment_name,
    },
    segment::header::SegmentHeader,
    snapshot::continuity::is_past_log,
};

/// The state of one attempt.
pub(super) struct BackupAttempt<'a> {
    pub(super) from: &'a dyn Fs,
    /// The source without retries and without the page cache, unless the attempt is to use that.
    pub(super) device: Option<&'a dyn Fs>,
    pub(super) to: &'a dyn Fs,
    pub(super) linkable: Option<&'a LinkableFiles<'a>>,
    pub(super) progress: &'a mut dyn FnMut(&CopiedFile),
    pub(super) files: Vec<CopiedFile>,
    /// How many of `files` are links to an earlier backup.
    pub(super) linked_count: usize,
    /// The newest segment, once its name is durable in the target.
    pub(super) durable_newest: Option<SegmentId>,
}

impl BackupAttempt<'_> {
    /// Copies the log that `source` describes and makes the copy durable.
    pub(super) fn run(&mut self, source: &VerifyReport) -> Result<()> {
        check_scan(self.from, source)?;
        let is_live = source.lock.is_held();
        let wanted = |segment: &&SegmentReport| !is_live || segment.role != Role::Leftover;
        let mut segments = source.segments.iter().rev().filter(wanted);
        let newest = segments.next();
        if let Some(newest) = newest {
            self.segment(newest, source)?;
        }
        // DURABILITY: without the newest segment, the older ones would pass for a shorter log.
        self.to.sync_names(Dir::Root)?;
        self.durable_newest = newest.map(|newest| newest.id);
        if is_live && !source.segments.is_empty() {
            self.live_snapshots(source)?;
        } else {
            for snapshot in &source.snapshots {
                if !self.is_of_truncated_entries(&snapshot.name, source)? {
                    self.file(Dir::Snapshots, &snapshot.name, None)?;
                }
            }
        }
        segments.try_for_each(|segment| self.segment(segment, source))?;
        // If the newest segment was sealed since it was copied, its index file would tell recovery
        // that a successor is missing. If one is, the copy needs that evidence.
        let is_sealed = |segment: &&SegmentReport| match segment.role {
            Role::Sealed => true,
            Role::Active => is_damaged_from(segment.id.saturating_add(1), source),
            Role::Leftover | Role::Unreadable => false,
        };
        let sealed = source.segments.iter().filter(is_sealed);
        let sealed: BTreeSet<_> = sealed.map(|segment| segment.id).collect();
        let found = Inventory::of(self.from, source.lock.clone(), &[Dir::Root])?;
        for id in found.indexes.into_keys().filter(|id| !is_live || sealed.contains(id)) {
            self.file_if_present(Dir::Root, &index_name(id))?;
        }
        if found.marker_len.is_some() {
            self.file_if_present(Dir::Root, RAFT_ENGINE_MARKER)?;
        }
        debug_assert_eq!(first_duplicate(&self.files), None, "a file was overwritten");
        sync_all_names(self.to)
    }

    /// Returns whether an interrupted truncation has left this snapshot for the next open to remove.
    /// The open recognizes it by its namesake in `quarantine/`, which a backup does not include.
    fn is_of_truncated_entries(&self, file: &str, source: &VerifyReport) -> Result<bool> {
        let Some(name) = SnapshotName::parse(file) else { return Ok(false) };
        let log = match source.groups.binary_search_by_key(&name.group, |group| group.number) {
            Ok(at) if source.groups[at].condition != Condition::Corrupt => &source.groups[at].log,
            Err(_) if name.group == 0 => &source.summary,
            _ => return Ok(false),
        };
        let is_past = log.window.is_some_and(|(_, next)| is_past_log(name.index, next, log.mark));
        Ok(is_past && FileLocation::new(self.from, Dir::Quarantine, file).exists()?)
    }

    /// Copies the snapshots of the groups that exist in the copy of the newest segment.
    fn live_snapshots(&mut self, source: &VerifyReport) -> Result<()> {
        let copy = verify(&Uncached::new(self.to), VerifyOptions::new().quick(true), &mut |_| {})?;
        let groups = copy.groups.iter().map(|group| (group.number, group.log.mark));
        let marks: BTreeMap<_, _> = groups.chain([(0, copy.summary.mark)]).collect();
        let marked = marks.iter().filter_map(|(&group, mark)| {
            mark.map(|mark| SnapshotName::new(group, mark.id).file_name())
        });
        // Skip the snapshots of groups that were added after the newest segment was copied. A
        // restored directory assigns those group numbers again, and its new groups must not inherit
        // the snapshots.
        let is_known = |name: &String| {
            copy.summary.log_id.is_none()
                || SnapshotName::parse(name).is_some_and(|name| marks.contains_key(&name.group))
        };
        let listed = source.snapshots.iter().map(|snapshot| snapshot.name.clone());
        let names: BTreeSet<String> = listed.filter(is_known).chain(marked).collect();
        // A snapshot may be missing because the writer has just deleted it, or because the source
        // has lost it. Skip it here: the final verification detects whether it was needed.
        names.iter().try_for_each(|name| self.file_if_present(Dir::Snapshots, name))
    }

    fn segment(&mut self, segment: &SegmentReport, source: &VerifyReport) -> Result<()> {
        debug_assert!(
            self.files.is_empty() || self.durable_newest > Some(segment.id),
            "segment {} is copied while the durable newest segment is {:?}",
            segment.id,
            self.durable_newest
        );
        let name = segment_name(segment.id);
        let at = FileLocation::new(self.from, Dir::Root, name.as_str());
        let (file, _) = at.open()?;
        let headers = at.read_prefix(&*file)?;
        let assessed = file.lost_ranges();
        // A segment without a valid header is copied whole.
        let is_recycled = SegmentHeader::decode(&headers).is_ok_and(|header| header.recycled);
        let is_torn = || source.findings.iter().any(|finding| finding.code == Code::W101);
        let omit_tail = match segment.role {
            // The tail may be the damage, or the only proof of it.
            Role::Active if is_damaged_from(segment.id, source) => false,
            // The tail may hold half of a write in progress.
            Role::Active if source.lock.is_held() => true,
            // The tail of a recycled segment holds trimmed payloads, and garbage for a bad sector
            // would look like a torn write. A torn tail is kept, because the copy would otherwise
            // appear to end cleanly.
            Role::Active => (is_recycled || !assessed.is_empty()) && !is_torn(),
            // A scan that meets damage can end before the data does.
            Role::Sealed => is_recycled && source.findings.iter().all(|f| f.file != segment.file),
            Role::Leftover | Role::Unreadable => false,
        };
        self.file(Dir::Root, &name, omit_tail.then_some(segment.end))?;
        if segment.role == Role::Active {
            // The garbage for a bad sector could make synced data in the copy pass for a torn
            // write, or for one in progress. `source` takes only the `assessed` ones into account.
            let new = file.lost_ranges().into_iter().find(|range| !assessed.contains(range));
            let new = new.map(|range| Evidence::Unreadable(range.start));
            let evidence = source.findings.iter().filter_map(|finding| finding.evidence);
            if let Some(why) = evidence.chain(new).find(|it| it.unreadable().is_some()) {
                let why = format!("{why}; repair the log first");
                return Err(at.error("copy", std::io::Error::other(why)));
            }
        }
        // Detect whether the writer recycled the file during the copy. Recycling overwrites the
        // headers before any other byte, so comparing them is enough.
        if at.read_prefix(&*file)? != headers {
            return Err(at.changed("it was recycled"));
        }
        Ok(())
    }

    fn file_if_present(&mut self, dir: Dir, name: &str) -> Result<()> {
        match self.file(dir, name, None) {
            Err(error) if error.is_not_found() => Ok(()),
            other => other,
        }
    }

    /// Links or copies one file, up to the offset `end` if one is given.
    fn file(&mut self, dir: Dir, name: &str, end: Option<u64>) -> Result<()> {
        let from = FileLocation::new(self.from, dir, name);
        let linked = self.linkable.and_then(|earlier| earlier.link(from));
        self.linked_count += usize::from(linked.is_some());
        let file = linked.map_or_else(|| self.copy(from, end), Ok)?;
        (self.progress)(&file);
        self.files.push(file);
        Ok(())
    }

    fn copy(&self, from: FileLocation<'_>, end: Option<u64>) -> Result<CopiedFile> {
        // The scan has just read the newest segment and the index files through the page cache.
        let is_cold = !self.files.is_empty()
            && !matches!(classify(from.dir, from.name), Classified::Index(_));
        if let Some(fs) = self.device.filter(|_| is_cold) {
            match (FileLocation { fs, ..from }).copy_checked(self.to, end) {
                Err(Error::Io { op: "read", source, .. }) if is_unreadable(&source) => {}
                other => return other,
            }
        }
        from.copy_checked(self.to, end)
    }
}

/// Returns whether `source` has lost batches of the segment `first` or of a newer one.
fn is_damaged_from(first: SegmentId, source: &VerifyReport) -> bool {
    let losses = source.findings.iter().filter(|f| f.is_gap() || f.is_lost_file());
    let mut files = losses.map(|finding| classify(Dir::Root, &finding.file_name()));
    files.any(|file| matches!(file, Classified::Segment(id) if id >= first))
}

fn first_duplicate(files: &[CopiedFile]) -> Option<&CopiedFile> {
    let mut names = BTreeSet::new();
    files.iter().find(|file| !names.insert((file.dir, &file.name)))
}

/// The immutable files of an earlier backup: its snapshots and its sealed segments.
pub(super) struct LinkableFiles<'a> {
    earlier: BaseBackup<'a>,
    files: BTreeMap<(Dir, &'a str), &'a CopiedFile>,
}

impl<'a> LinkableFiles<'a> {
    pub(super) fn new(earlier: BaseBackup<'a>) -> Self {
        let kind = |file: &CopiedFile| classify(file.dir, &file.name);
        let kinds = earlier.files.iter().map(kind);
        let newest = kinds.filter(|kind| matches!(kind, Classified::Segment(_))).max();
        let immutable = earlier.files.iter().filter(|file| match kind(file) {
            segment @ Classified::Segment(_) => Some(segment) != newest,
            other => matches!(other, Classified::Snapshot { .. }),
        });
        Self { earlier, files: immutable.map(|file| ((file.dir, &*file.name), file)).collect() }
    }

    /// Links the earlier copy of `source` into the new backup, if that copy is still intact.
    fn link(&self, source: FileLocation<'_>) -> Option<CopiedFile> {
        let FileLocation { dir, name, .. } = source;
        let recorded = *self.files.get(&(dir, name))?;
        // After any error here, the caller copies the file instead.
        let old = FileLocation::new(self.earlier.fs, dir, name);
        // Segments and snapshots start with a random salt, which identifies the file.
        let prefix = |at: FileLocation<'_>| at.read_prefix(&*at.open().ok()?.0).ok();
        if prefix(old)? != prefix(source)? {
            return None;
        }
        if old.checksum().ok().as_ref() != Some(recorded) {
            let file = old.path().display().to_string();
            tracing::warn!(%file, "earlier backup is corrupt; copying the file again");
            return None;
        }
        (self.earlier.link)(dir, name).ok().map(|()| recorded.clone())
    }
}
