//! The second phase of recovery, and the only one that modifies the directory.
//!
//! After `open` has read everything, this module creates the successor segment through
//! `write::rotation`. Renaming it into place is the commit point. Before that, the only files
//! deleted are temporary files, snapshots that a truncation has quarantined and, on a full disk,
//! index files that can be rebuilt, and segments that a durable successor has replaced.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    batch::groups::GroupNumber,
    core::WalContents,
    directory::{Inventory, copy_mark::unmark_copy, list},
    entry::EntryId,
    error::{Error, Result},
    fs::{Access, Dir, DirEntry, Fs, Kind, SyncPoint},
    group::{index::file::IndexContents, retention::Release},
    hard_state::data_loss::DataLoss,
    layout::{
        BACKUP_MARKER, Classified, SegmentId, classify, index_name, is_pool_file, segment_name,
    },
    maintenance::quarantine,
    open::{
        Diagnosis,
        damage::Damage,
        faulty::read_uncommitted,
        report::{GroupReport, RecoveryReport},
        sealed::{ChainSegment, rebuild_index},
        truncated_snapshots, unmarked_snapshots,
    },
    options::{OnDamage, Options},
    read::published::PublishedLog,
    segment::deleted::delete_leftover,
    stream::Stream,
    write::Wal,
};

/// Unlinks the log's own temporary files in `dir`, except those for whose name and length `keep`
/// returns true. Returns the removed paths. No snapshot may be being written.
pub(crate) fn remove_temporary(
    fs: &dyn Fs,
    dir: Dir,
    mut keep: impl FnMut(&str, u64) -> bool,
) -> Result<Vec<String>> {
    let mut removed = Vec::new();
    for DirEntry { name, kind, len } in list(fs, dir)? {
        let is_own = kind != Kind::Directory && classify(dir, &name) == Classified::Temporary;
        if !is_own || (kind == Kind::File && keep(&name, len)) {
            continue;
        }
        // DURABILITY: no directory sync. If the file reappears, the next open removes it again.
        match fs.unlink(dir, &name) {
            Ok(()) => removed.push(format!("{}/{name}", dir.name())),
            // Not fatal: code that needs this name removes the file itself and reports a failure.
            Err(e) => tracing::warn!(name, error = %e, "failed to delete a temporary file"),
        }
    }
    Ok(removed)
}

/// Creates the successor segment, whose rename is the commit point, then deletes obsolete files.
pub(super) fn commit(
    fs: Arc<dyn Fs>,
    options: Options,
    found: Diagnosis,
) -> Result<(Wal, RecoveryReport)> {
    let Diagnosis { codec, sealed, inventory, next_group, tail, faulty, mut report, .. } = found;
    if !options.test_switches.omitted_sync.is(SyncPoint::FoundNames) {
        // DURABILITY: the listed names may exist only in the page cache. Even a log that stays
        // read-only counts their files as durable, and deletes the files that they replace.
        fs.sync_names(Dir::Root)?;
    }
    if !inventory.snapshots.is_empty() || !inventory.group_snapshots.is_empty() {
        // DURABILITY: the application may mark a snapshot that a killed process has just renamed.
        fs.sync_names(Dir::Snapshots)?;
    }
    if found.plan.seals_all {
        let newest = &found.newest.segment;
        let file = fs.open(Dir::Root, &segment_name(newest.id()), Access::ReadWrite);
        // DURABILITY: the successor's header will record that all of the valid data is durable.
        file.and_then(|file| file.sync()).map_err(|e| Error::io("sync", &newest.path, e))?;
    }
    let oldest_first = sealed.iter().rev().map(|older| &older.segment);
    let chain = oldest_first.chain([&found.newest.segment]).cloned().collect();
    let stream = Stream::new(&options, chain, found.offsets);
    stream.health.mark_unwritable("the log is being opened".to_owned());
    // This also drops the reference to the newest segment. The open may remove that segment and
    // need its space at once.
    let groups = found.newest.into_group_list(next_group);
    let contents = WalContents { log_id: report.log_id, codec, stream, groups, tail };
    let wal = Wal::new(fs, options, contents);
    for ChainSegment { segment, scanned, .. } in sealed {
        if let Some(groups) = scanned {
            let contents = IndexContents::of(segment.header.format, groups);
            wal.indexes.enqueue(segment, contents);
        }
    }
    let logs = wal.logs();
    for log in logs.iter() {
        log.faulty.defer_warnings();
    }
    if !faulty.search(&wal, &logs)? && wal.options.on_damage == OnDamage::Refuse {
        Damage::new(&*wal.fs, &inventory, wal.codec(), &wal.options).refuse_corrupt_payloads()?;
    }
    // An error fails the open, because a read-only log becomes writable again at its next write.
    report.removed.extend(truncated_snapshots::remove(&wal, &inventory)?);
    truncated_snapshots::keep_of_lost_groups(&wal, &inventory, next_group.unwrap_or(0));
    let flagged = &faulty.searched;
    let mut committer =
        Committer { wal: &wal, found: &inventory, flagged, removed: &mut report.removed };
    committer.record_snapshots(next_group.unwrap_or(0));
    quarantine::quarantine_segments(&*wal.fs, &found.quarantined)?;
    // Must precede any index file write, so that the next open finds the faulty entries again.
    for &id in &faulty.segments {
        wal.read_shared.damaged_segments.insert(id);
    }
    committer.start_active_segment(found.plan.replaces_tail)?;
    report.read_only = wal.health.halted();
    if report.is_restored {
        remove_backup_marker(&*wal.fs, report.read_only.as_deref())?;
    }
    committer.remove_leftovers();
    report.removed.extend(unmarked_snapshots::remove_surplus(&wal, &inventory));
    if report.read_only.is_none() {
        wal.deleter.delete_obsolete();
        // Without space for the ballast the log still opens, and recreates the ballast files later.
        let _ = wal.writer().restock();
    }
    faulty.read(&wal, &logs, report.read_only.is_none())?;
    if wal.options.on_damage == OnDamage::Faulty {
        read_uncommitted(&wal, &wal.group0)?;
        report.faulty = wal.group0.faulty_entries().into_iter().map(|entry| entry.id).collect();
    }
    for log in logs.iter() {
        log.faulty.warn_pending();
    }
    complete_report(&wal, &logs, &mut report);
    Ok((wal, report))
}

/// Removes the marker of a restored log, whose new segment records the loss unless it is
/// `read_only`. A marker that stayed would record the loss again after its acknowledgement.
fn remove_backup_marker(fs: &dyn Fs, read_only: Option<&str>) -> Result<()> {
    if let Some(why) = read_only {
        let why = std::io::Error::other(format!("{why}; remove that cause, and open it again"));
        return Err(Error::io("record the loss of later votes in the copy", fs.root(), why));
    }
    unmark_copy(fs)
}

/// Adds the state of the groups and of the new segment to `report`.
fn complete_report(wal: &Wal, logs: &[Arc<PublishedLog>], report: &mut RecoveryReport) {
    if wal.writer().format().lists_groups() {
        report.group_count = Some(logs.len() - 1);
        report.groups = logs.iter().filter_map(|log| report_if_unhealthy(wal, log)).collect();
    }
    report.losses = logs.iter().filter_map(|log| restricting_loss(log)).collect();
    let mut corrupt = report.groups.iter().filter_map(|group| group.damage.as_ref());
    if let Some(first) = corrupt.next() {
        tracing::error!(count = corrupt.count() + 1, %first, "groups are corrupt");
    }
    let active = wal.writer().stream.active().header;
    let key_id = active.encoding.key_id();
    report.rotated_from = report.key_id.filter(|&found| Some(found) != key_id);
    report.incarnation = active.id;
    report.key_id = key_id;
    report.mode = active.encoding.directory_mode();
}

/// Returns the key and the recorded loss of a log that has lost more than an unproven tail.
fn restricting_loss(log: &PublishedLog) -> Option<(Option<u64>, DataLoss)> {
    let loss = log.version().state.loss.filter(|loss| *loss > DataLoss::UnprovenTail)?;
    Some(((log.number != 0).then_some(log.key), loss))
}

/// Reports a group that is corrupt, has faulty entries or may have lost its tail.
fn report_if_unhealthy(wal: &Wal, log: &Arc<PublishedLog>) -> Option<GroupReport> {
    let damage = wal.damage_of(log);
    let maybe_lost = log.version().state.maybe_lost;
    let faulty: Vec<EntryId> = log.faulty_entries().into_iter().map(|entry| entry.id).collect();
    let is_healthy = damage.is_none() && maybe_lost.is_none() && faulty.is_empty();
    let key = (log.number != 0).then_some(log.key);
    (!is_healthy).then_some(GroupReport { key, damage, maybe_lost, faulty })
}

/// The changes that an open makes to the files that it has found.
struct Committer<'a> {
    wal: &'a Wal,
    found: &'a Inventory,
    /// The segments whose index file has or needs the damage flag.
    flagged: &'a [SegmentId],
    /// The deleted files, for the report.
    removed: &'a mut Vec<String>,
}

impl<'a> Committer<'a> {
    /// Creates the new active segment. If that is not possible now, the log stays unwritable until
    /// a write or the background worker succeeds.
    fn start_active_segment(&mut self, replaces_tail: bool) -> Result<()> {
        let wal = self.wal;
        let rotate = || wal.rotator().commit_open(replaces_tail);
        self.prepare()?;
        let result = match rotate() {
            Err(Error::Full { .. }) if self.free_space() => rotate(),
            result => result,
        };
        wal.health.check_poison()?;
        if let Err(e) = result {
            tracing::warn!(error = %e, "failed to create a segment; the log is now read-only");
            wal.health.mark_unwritable(e.to_string());
        }
        Ok(())
    }

    fn prepare(&mut self) -> Result<()> {
        let io = |e| Error::io("make directories in", self.wal.fs.root(), e);
        match self.wal.fs.make_dirs().map_err(io) {
            // On a full disk, the files in `tmp/` must still be adopted or deleted.
            Err(Error::Full { .. }) => {}
            // No later step would repeat the sync of the directory's own name.
            made => made?,
        }
        let keep = |name: &str, len| {
            // Another process may still have a trimmed segment open, so its file is emptied too.
            let is_emptied = is_pool_file(name)
                && delete_leftover(&*self.wal.fs, &self.wal.options, Dir::Tmp, name).is_ok();
            if is_emptied {
                self.removed.push(format!("tmp/{name}"));
            }
            is_emptied || self.wal.writer().space.ballast.claim(name, len) || name == BACKUP_MARKER
        };
        let removed = remove_temporary(&*self.wal.fs, Dir::Tmp, keep)?;
        self.removed.extend(removed);
        if !self.found.temporary.is_empty() {
            // After a failure, `remove_leftovers` queues the unfinished snapshots.
            let removed = remove_temporary(&*self.wal.fs, Dir::Snapshots, |_, _| false);
            self.removed.extend(removed.unwrap_or_default());
        }
        for id in self.replaced() {
            // A crash on a full disk may have interrupted the recycling of this replaced segment as
            // a standby file, so try again.
            let name = segment_name(*id);
            if self.wal.writer().space.ballast.recycle(&name, self.found.segments[id], None) {
                self.removed.push(name);
            }
        }
        Ok(())
    }

    /// Frees space on a full disk by deleting replaced segments and index files, which recovery
    /// does not need. Returns whether it deleted anything.
    fn free_space(&mut self) -> bool {
        let count = self.removed.len();
        let needed = self.queue_rebuilt_indexes();
        let indexes = self.found.indexes.keys().filter(|id| !needed.contains(id));
        self.remove(file_names(self.replaced(), indexes));
        self.removed.len() > count
    }

    /// Queues each index file that a scan can rebuild, so that it returns once there is room.
    ///
    /// Returns the other segments. Their index file may be their only complete description, because
    /// they are damaged or their successor is lost.
    fn queue_rebuilt_indexes(&self) -> BTreeSet<SegmentId> {
        let chain = self.wal.writer().stream.chain().to_vec();
        let mut needed = BTreeSet::new();
        for (segment, successor) in chain.iter().zip(chain.iter().skip(1)) {
            let id = segment.id();
            let is_candidate = self.found.indexes.contains_key(&id) && !self.flagged.contains(&id);
            let record = successor.header.predecessor.filter(|it| is_candidate && it.id == id);
            if let Some(contents) = record.and_then(|it| rebuild_index(&*self.wal.fs, it)) {
                self.wal.indexes.enqueue(Arc::clone(segment), contents);
            } else {
                needed.insert(id);
            }
        }
        needed
    }

    /// The segments that the newest one has replaced.
    fn replaced(&self) -> impl Iterator<Item = &'a SegmentId> + use<'a> {
        let header = self.wal.writer().stream.active().header;
        // DURABILITY: the directory entry of the newest segment is durable by now, so no segment
        // between it and its predecessor is needed.
        let before = header.predecessor.map_or(0, |p| p.id);
        self.found.segments.keys().filter(move |&&id| before < id && id < header.id)
    }

    /// Queues for deletion the snapshot files that a newer snapshot mark or a group removal
    /// released before this open. They are deleted once the new segment proves those changes
    /// durable. Files with a group number from `next_group` on are kept, because no removal has
    /// released them. New groups get other numbers.
    fn record_snapshots(&self, next_group: GroupNumber) {
        let writer = &mut *self.wal.writer();
        let numbers = self.found.group_snapshots.keys().map(|(number, ..)| *number);
        let (mut numbers, unassigned): (BTreeSet<GroupNumber>, _) =
            numbers.partition(|number| *number < next_group);
        writer.groups.skip_numbers(unassigned);
        numbers.insert(0);
        for number in numbers {
            let release = match writer.groups.log(number).map(|log| log.version().state.mark) {
                Some(Some(mark)) if self.needs_older_snapshots(number, mark.id) => continue,
                Some(Some(mark)) => Release::Mark(number, mark.id),
                Some(None) => continue,
                None => Release::Removal(number),
            };
            writer.retention.record(writer.stream.offsets().seq(), release);
        }
    }

    /// Whether a group has older snapshots than it should keep, but cannot do without them because
    /// the `marked` one is unusable. That is read only if there is a file to delete.
    fn needs_older_snapshots(&self, number: GroupNumber, marked: EntryId) -> bool {
        let EntryId { index, term, .. } = marked;
        let older_count = match number {
            0 => self.found.snapshots.range(..(index, term)).count(),
            _ => self.found.group_snapshots.range((number, 0, 0)..(number, index, term)).count(),
        };
        older_count >= self.wal.options.snapshots_kept.max(1)
            && self.wal.snapshots.of_group(number).verify(marked).is_err()
    }

    /// Deletes the segments and index files that are not part of the chain, and the remaining
    /// unfinished snapshots. If the open is not committed yet, that happens once it is.
    fn remove_leftovers(&mut self) {
        for (path, _) in self.found.temporary.iter().filter(|it| !self.removed.contains(&it.0)) {
            if let Some(name) = path.strip_prefix("snapshots/") {
                self.wal.leftovers.add(Dir::Snapshots, name);
            }
        }
        let keep: BTreeSet<SegmentId> =
            self.wal.writer().stream.chain().iter().map(|s| s.id()).collect();
        let segments = self.found.segments.keys().filter(|id| !keep.contains(id));
        let indexes = self.found.indexes.keys().filter(|id| !keep.contains(id));
        if self.wal.writer().stream.active().created_by_process {
            return self.remove(file_names(segments, indexes));
        }
        for name in file_names(segments, indexes) {
            self.wal.leftovers.add(Dir::Root, &name);
        }
    }

    fn remove(&mut self, names: impl Iterator<Item = String>) {
        for name in names {
            let (fs, options) = (&*self.wal.fs, &self.wal.options);
            // DURABILITY: no directory sync. If the file reappears, the next open removes it again.
            let deleted = match classify(Dir::Root, &name) {
                Classified::Segment(_) => delete_leftover(fs, options, Dir::Root, &name),
                _ => fs.unlink(Dir::Root, &name),
            };
            match deleted {
                Ok(()) => self.removed.push(name),
                // Already deleted before or during the creation of the new segment.
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => tracing::warn!(name, error = %e, "failed to delete an obsolete file"),
            }
        }
    }
}

fn file_names<'a>(
    segments: impl Iterator<Item = &'a SegmentId>,
    indexes: impl Iterator<Item = &'a SegmentId>,
) -> impl Iterator<Item = String> {
    segments.map(|&id| segment_name(id)).chain(indexes.map(|&id| index_name(id)))
}
