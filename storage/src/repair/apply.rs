//! Executes a repair plan, in an order that can be interrupted at any point and restarted.
//!
//! INVARIANT: the log is unchanged until the new segment is renamed into place. Before that, the
//! repair only adds files to `tmp/`, `quarantine/` and the backup, or replaces a corrupt snapshot
//! with an intact copy. After the rename the log is repaired, even if old files remain: the next
//! open removes them, including the snapshots of truncated entries.

use std::{
    any::Any,
    ops::{ControlFlow, Range, RangeInclusive},
    sync::Arc,
};

use crate::{
    assess::entries::{
        Wanted,
        sorter::{Scratch, Sorter},
    },
    backup::copy::FileLocation,
    batch::{Op, state::LogState, stored::StoredEntry},
    directory::{self, list_files},
    entry::{Entry, Index},
    envelope::{Mode, Stored},
    error::{Error, Result},
    fs::{Dir, Fs, Uncached},
    inspect::{VerifyOptions, VerifyReport, verify_with_keys},
    layout::{SnapshotName, segment_name},
    open::{preserved::preserve, report::RecoveryReport},
    options::Options,
    repair::{
        Loss, Plan, Refusal, RepairError, RepairOptions, RepairRequest, Step,
        backup::{Linker, backup, needs_backup, quarantine_with_note},
        build::SegmentWriter,
        copy::copy_groups,
        opened::open_once,
        plan::{LogPlan, RepairWork, SegmentSpec, findings_by_file},
        replica::Source,
        salvage::LogSource,
    },
    snapshot::SnapshotStore,
};

/// How many bytes of a snapshot are copied in one step.
const CHUNK: usize = 1 << 20;

/// The lowest `batch_max` that a rebuilt segment records in its header.
const BATCH_MAX_FLOOR: u64 = 128 << 10;

/// Options for [`apply()`]. Without a backup, a repair cannot be undone.
#[derive(Clone, Default)]
pub struct ApplyOptions<'a> {
    /// The digest of the plan that the caller reviewed. If `None`, any plan is applied.
    pub digest: Option<&'a str>,
    /// The entries that may be dropped. This must equal the range of [`Plan::to_accept`], with
    /// `u64::MAX` for an unknown end.
    pub accept: Option<RangeInclusive<Index>>,
    /// The directory to which the log is backed up before the repair. It must be missing, empty, or
    /// the backup of an interrupted run of this repair.
    pub backup: Option<&'a dyn Fs>,
    /// Hard-links immutable files into the backup instead of copying them.
    pub link: Option<Linker<'a>>,
    /// The options with which the log is opened after the repair. Their keys must include the
    /// master keys of an encrypted log and replica. The log keeps its mode and master key, and
    /// [`Options::snapshots_kept`] is ignored.
    pub options: Options,
}

impl std::fmt::Debug for ApplyOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApplyOptions")
            .field("digest", &self.digest)
            .field("accept", &self.accept)
            .field("backup", &self.backup.map(Fs::root))
            .finish_non_exhaustive()
    }
}

/// The result of [`apply()`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Applied {
    /// The plan that was executed. If it has no steps, nothing was changed.
    pub plan: Plan,
    /// The report from opening the repaired log, or `None` if there was nothing to do.
    pub opened: Option<RecoveryReport>,
    /// The result of verifying the log afterwards.
    pub report: VerifyReport,
}

/// Plans a repair and executes it under the directory lock. [`RepairOptions::for_group`] selects a
/// group.
///
/// # Errors
/// `Refused` if a safety check fails, in which case the log is unchanged. `Locked` if a process has
/// the log open. `Key`. `Io` or `Full` if the repair was interrupted; make a new plan and apply it.
/// `Diverged` if the log that finally opens is not the planned one.
pub fn apply(
    fs: &Arc<dyn Fs>,
    repair_options: &RepairOptions<'_>,
    how: &ApplyOptions<'_>,
) -> Result<Applied, RepairError> {
    repair_options.for_group(None).apply(fs, how)
}

impl RepairRequest<'_> {
    /// Like [`apply()`], for the selected group.
    ///
    /// # Errors
    /// As [`apply()`]; `Group` if the group does not exist.
    pub fn apply(&self, fs: &Arc<dyn Fs>, how: &ApplyOptions<'_>) -> Result<Applied, RepairError> {
        // Probe the lock first, to fail before the slow planning if the log is in use.
        if fs.lock_state().may_be_live() {
            drop(directory::lock(&**fs)?);
        }
        let options = &self.add_keys(&how.options);
        let device: Arc<dyn Fs> = Arc::new(Uncached::new(Arc::clone(fs)));
        let mut plan = self.plan_with(&*device, options)?;
        check_preconditions(&plan, how)?;
        let lock = execute(&device, &self.repair_options, &plan, how)?;
        // The open needs no assessment of the replica, and the verification needs none at all.
        let work = plan.work.take().map(|work| RepairWork { replica: None, ..*work });
        let opened = work.map(|work| open_once(fs, &work, options, lock)).transpose()?;
        // No later open repeats this report.
        plan.vows_doubtful |= opened.as_ref().is_some_and(RecoveryReport::vote_maybe_lost);
        let report =
            verify_with_keys(&**fs, VerifyOptions::new(), options.master_keys(), &mut |_| {})?;
        Ok(Applied { plan, opened, report })
    }
}

/// Takes the directory lock and executes all steps except the final open. Returns the lock.
pub(crate) fn execute(
    fs: &Arc<dyn Fs>,
    repair_options: &RepairOptions<'_>,
    plan: &Plan,
    how: &ApplyOptions<'_>,
) -> Result<Box<dyn Any + Send + Sync>, RepairError> {
    debug_assert_eq!(plan.hopeless, None, "an impossible repair must be refused");
    let lock = directory::lock(&**fs)?;
    let Some(work) = &plan.work else { return Ok(lock) };
    let found = list_files(&**fs)?;
    // Planning ran without the lock. An open in the meantime would have created a new segment.
    if found.segments.keys().next_back() != Some(&work.local.headers.newest) {
        let given = plan.digest.clone();
        return Err(Refusal::PlanChanged { given, now: "unknown".to_owned() }.into());
    }
    // Free the space of the temporary files, which include those of an interrupted repair.
    for (dir, name, _) in found.temporary_files() {
        // DURABILITY: no directory sync. If the file reappears, the next open removes it.
        if let Err(error) = FileLocation::new(&**fs, dir, name).unlink_if_present() {
            tracing::warn!(name, %error, "failed to delete a temporary file");
        }
    }
    if let Some(to) = how.backup {
        // What is left to do if a run was interrupted after its rename. That run's backup stays.
        let is_remainder =
            work.write.is_none() || (repair_options.is_manual_edit() && plan.to_accept().is_none());
        if needs_backup(to, &found, work.local.log_id, is_remainder)? {
            backup(&**fs, to, &found, how.link)?;
        }
    }
    fs.make_dirs().map_err(|e| Error::io("make directories in", fs.root(), e))?;
    let Some(write) = &work.write else { return Ok(lock) };
    // DURABILITY: the new segment may mark a snapshot whose name is only in the page cache.
    fs.sync_names(Dir::Snapshots)?;
    quarantine(&**fs, plan)?;
    let waiting = write.copied.iter().map(|number| &work.local.logs[number]);
    let unmarked = waiting.filter(|log| !log.is_marked_corrupt());
    let newly_corrupt = unmarked.filter_map(|log| Some((log.number, log.corruption()?)));
    preserve(&**fs, &found, &newly_corrupt.collect());
    let rebuild = Rebuild { plan, work, from: &**fs, replica: repair_options.replica, to: fs };
    if let Err(error) = rebuild.run(write.clone(), &how.options, u64::MAX) {
        // DURABILITY: no directory sync, because nothing depends on a name in `tmp/`. If the file
        // stays, the next open deletes it.
        let _ = fs.unlink(Dir::Tmp, &segment_name(write.header.id));
        return Err(error);
    }
    remove(&**fs, plan)?;
    Ok(lock)
}

/// Checks that the digest matches, that repair is possible and that any loss was accepted.
fn check_preconditions(plan: &Plan, how: &ApplyOptions<'_>) -> Result<(), Refusal> {
    if let Some(given) = how.digest.filter(|given| **given != *plan.digest) {
        return Err(Refusal::PlanChanged { given: given.to_owned(), now: plan.digest.clone() });
    }
    plan.check_possible()?;
    let planned = plan.to_accept();
    let range = || planned.map_or_else(|| "nothing".to_owned(), Loss::range);
    match (planned, &how.accept) {
        (None, None) => Ok(()),
        (Some(loss), Some(accepted)) if loss.is(accepted) => Ok(()),
        (Some(_), None) => Err(Refusal::LossNotAccepted(range())),
        (_, Some(accepted)) => {
            let last = Some(*accepted.end()).filter(|last| *last < Index::MAX);
            let given = Loss { first: *accepted.start(), last, complete: 0, committed: 0 }.range();
            Err(Refusal::OtherLoss { planned: range(), given })
        }
    }
}

impl Plan {
    /// Refuses a plan that is [hopeless](Plan::hopeless).
    pub(crate) fn check_possible(&self) -> Result<(), Refusal> {
        self.hopeless.clone().map_or(Ok(()), |why| Err(Refusal::Hopeless(why)))
    }

    /// Returns the names of the files to quarantine.
    pub(crate) fn quarantined(&self) -> impl Iterator<Item = &String> {
        let steps = self.steps.iter();
        steps.filter_map(|step| if let Step::Quarantine(name) = step { Some(name) } else { None })
    }
}

/// Returns the directory of a file that a step names.
pub(crate) fn dir_of(name: &str) -> Dir {
    if SnapshotName::parse(name).is_some() { Dir::Snapshots } else { Dir::Root }
}

/// Preserves damaged files in `quarantine/` before they are removed from the log.
fn quarantine(fs: &dyn Fs, plan: &Plan) -> Result<()> {
    let by_file = findings_by_file(&plan.findings);
    for name in plan.quarantined() {
        let mut note = format!("{name}: quarantined by repair plan {}\n", plan.digest);
        note.extend(by_file.get(name).into_iter().flatten().map(|finding| format!("{finding}\n")));
        quarantine_with_note(fs, dir_of(name), name, &note)?;
    }
    if plan.quarantined().next().is_none() {
        return Ok(());
    }
    // DURABILITY: the quarantined names must be durable before the originals are removed.
    fs.sync_names(Dir::Quarantine)
}

/// Writes the planned logs into the directory `to`, which is `from` for a repair in place.
pub(crate) struct Rebuild<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) work: &'a RepairWork,
    pub(crate) from: &'a dyn Fs,
    pub(crate) replica: Option<&'a dyn Fs>,
    pub(crate) to: &'a Arc<dyn Fs>,
}

impl Rebuild<'_> {
    /// Fetches the snapshots, writes the entries in segments of about `size` bytes, checks them,
    /// and renames them into place. Only a single log may be split into several segments.
    pub(crate) fn run(
        &self,
        mut spec: SegmentSpec,
        options: &Options,
        size: u64,
    ) -> Result<(), RepairError> {
        debug_assert!(
            size == u64::MAX || (spec.logs.len() == 1 && spec.copied.is_empty()),
            "several groups cannot be split into segments of {size} bytes"
        );
        let local = &self.work.local;
        let snapshots = SnapshotStore::new(Arc::clone(self.to), spec.header.log_id, options)
            .with_codec(local.codec.clone());
        for log in &mut spec.logs {
            self.fetch_snapshot(log, &snapshots.of_group(log.new_number))?;
        }
        let stores = self.work.replica.iter().chain([local]);
        let limits = stores.flat_map(|store| &store.segments).map(|old| old.header.batch_max);
        spec.header.batch_max = limits.fold(BATCH_MAX_FLOOR, u64::max);
        let has_groups = spec.header.confines_damage();
        let mut names = Vec::new();
        while names.is_empty() || spec.logs.iter().any(|log| !log.sources.is_empty()) {
            let rows = spec.state_rows(local);
            debug_assert!(
                !has_groups || rows.iter().map(|row| &row.number).eq(local.logs.keys()),
                "the new segment must keep all {} groups, but has {} rows",
                local.logs.len(),
                rows.len()
            );
            let mut writer = SegmentWriter::begin(&**self.to, spec.header, rows, spec.shared)?;
            if !spec.copied.is_empty() {
                copy_groups(self.from, local, &spec.copied, &mut writer)?;
            }
            let mut sorter = self.sorter(&spec);
            for log in &mut spec.logs {
                if let Some(from) = log.truncation() {
                    writer.write(log.new_number, Op::TruncateFrom(from))?;
                } else if has_groups {
                    // The kept segments may be damaged, and may hold entries whose truncation was
                    // in a lost batch.
                    let LogState { first, prev, hard_state, .. } = log.state;
                    writer.write(log.new_number, Op::Reset { first, prev })?;
                    // A reset raises the commit index to `prev`, which a trim does not.
                    if prev.is_some_and(|prev| prev.index > hard_state.commit) {
                        writer.write(log.new_number, Op::HardState(hard_state))?;
                    }
                }
                self.write_entries(&mut writer, log, size, sorter.as_mut())?;
            }
            names.push(segment_name(spec.header.id));
            spec.header.predecessor = Some(writer.finish()?);
            spec.header.id += 1;
        }
        self.check(&names)?;
        Ok(rename_segments(&**self.to, &names)?)
    }

    pub(super) fn in_replica(&self, log: &LogPlan) -> Option<LogSource<'_>> {
        let store = self.work.replica.as_ref()?;
        Some(LogSource::new(self.replica?, store, store.logs.get(&log.replica_number?)?))
    }

    /// Returns the entries of each source of `log`.
    fn wanted(&self, log: &LogPlan) -> Vec<Wanted<'_>> {
        let store = &self.work.local;
        let ours = LogSource::new(self.from, store, &store.logs[&log.number]);
        let from = |it: &Source| self.in_replica(log).filter(|_| it.theirs).unwrap_or(ours);
        log.sources.iter().map(|source| from(source).entries(source.first..=source.last)).collect()
    }

    /// Returns a reader of all sources, unless reading them in turn already makes a single pass.
    fn sorter(&self, spec: &SegmentSpec) -> Option<Sorter<'_>> {
        let wanted: Vec<_> = spec.logs.iter().flat_map(|log| self.wanted(log)).collect();
        if !spec.header.confines_damage() || wanted.len() < 2 {
            return None;
        }
        // The scratch file holds entries as their source stores them.
        let has_plaintext = wanted.iter().any(|it| it.source.store.codec.mode() != Mode::Encrypted);
        let may_spill = !has_plaintext || self.work.local.codec.mode() != Mode::Encrypted;
        let scratch = may_spill.then(|| Scratch::create(&**self.to, Dir::Tmp, self.plan.bytes));
        Some(Sorter::new(wanted, scratch.flatten()))
    }

    /// Copies the contents of a lost snapshot from the replica into a new file, and makes the new
    /// file the log's current snapshot.
    fn fetch_snapshot(&self, log: &mut LogPlan, store: &SnapshotStore) -> Result<()> {
        let Some(((id, _), theirs)) = log.fetched_snapshot().zip(self.in_replica(log)) else {
            return Ok(());
        };
        let mut reader = theirs.open_snapshot(id)?;
        let mut writer = store.begin(id, reader.meta())?;
        let mut buf = vec![0; usize::try_from(reader.len()).map_or(CHUNK, |len| len.min(CHUNK))];
        let mut position = 0;
        while let read @ 1.. = reader.read_at(&mut buf, position)? {
            // A write error is reported by `commit`.
            let _ = std::io::Write::write_all(&mut writer, &buf[..read]);
            position += read as u64;
        }
        log.state.mark = Some(writer.commit()?);
        Ok(())
    }

    /// Writes the remaining entries of `log` until the segment exceeds `size`. Updates `log` so
    /// that the next segment can continue.
    fn write_entries(
        &self,
        writer: &mut SegmentWriter,
        log: &mut LogPlan,
        size: u64,
        mut sorter: Option<&mut Sorter<'_>>,
    ) -> Result<()> {
        let store = &self.work.local;
        let log_id = store.log_id.of_group(log.number);
        let encode = |entry: Entry| -> Result<StoredEntry> {
            let Stored { envelope, checksum } = store.codec.encode_entry(log_id, &entry)?;
            Ok(StoredEntry { entry: Entry { payload: envelope, ..entry }, checksum })
        };
        let append_empty = |writer: &mut SegmentWriter, number, mut indexes: Range<u64>| {
            indexes.try_for_each(|it| writer.append(number, encode(Entry::new(it, 0, Vec::new()))?))
        };
        let wanted = self.wanted(log);
        let state = &mut log.state;
        state.next = log.write_from;
        for (source, entries) in log.sources.iter().zip(wanted) {
            append_empty(writer, log.new_number, state.next..source.first.min(log.emptied_end))?;
            let mut decoder = entries.source.store.codec.decoder();
            let mut append = |mut stored: StoredEntry| {
                if source.theirs {
                    // The replica may have another mode, and has another key.
                    stored = encode(entries.source.decode(&mut decoder, stored)?)?;
                }
                state.next = stored.entry.id.index + 1;
                state.last = Some(stored.entry.id);
                writer.append(log.new_number, stored)?;
                let is_full = writer.len() > size;
                Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            };
            match &mut sorter {
                Some(sorter) => sorter.read_next(&mut append)?,
                None => entries.read_stored(&mut append)?,
            }
            if writer.len() > size {
                break;
            }
        }
        log.skip_to(log.state.next);
        if log.sources.is_empty() {
            append_empty(writer, log.new_number, log.state.next..log.emptied_end)?;
        }
        writer.flush(log.new_number)
    }
}

/// Moves new segments from `tmp/` into the log, newest first.
fn rename_segments(to: &dyn Fs, names: &[String]) -> Result<()> {
    debug_assert!(names.is_sorted(), "the newest segment is not the last of {names:?}");
    for (at, name) in names.iter().rev().enumerate() {
        let path = to.root().join(name);
        to.rename((Dir::Tmp, name), (Dir::Root, name))
            .map_err(|e| Error::io("rename to", &path, e))?;
        if at == 0 {
            // DURABILITY: the newest name must be durable first. Otherwise the older segments could
            // pass for a shorter log, and no old file may be deleted until then. The other names
            // need no sync here, because the open that follows starts by syncing the directory.
            to.sync_dir(Dir::Root).map_err(|e| Error::io("sync the directory of", path, e))?;
        }
    }
    Ok(())
}

/// Deletes the replaced files. The damaged ones are already in quarantine.
fn remove(fs: &dyn Fs, plan: &Plan) -> Result<()> {
    for step in &plan.steps {
        let Step::Remove(name) = step else { continue };
        let file = FileLocation::new(fs, dir_of(name), name);
        file.unlink_if_present().map_err(|e| file.error("remove", e))?;
    }
    // DURABILITY: a deleted corrupt snapshot must not reappear. The root needs no sync: the open
    // that follows syncs it first, and a segment that reappeared would be obsolete.
    fs.sync_names(Dir::Snapshots)
}
