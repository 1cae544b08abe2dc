//! Executes a repair plan, in an order that can be interrupted at any point and restarted.
//!
//! INVARIANT: the log is unchanged until the new segment is renamed into place. Before that, the
//! repair only adds files to `tmp/`, `quarantine/` and the backup, or replaces a corrupt snapshot
//! with an intact copy. After the rename the log is repaired, even if old files remain.

use std::{
    io::ErrorKind,
    ops::{ControlFlow, RangeInclusive},
    sync::Arc,
};

use crate::{
    backup::copy::path,
    batch::{SnapshotMark, encode, encode_state, hard_state_ops},
    directory::{self, look},
    entry::Index,
    error::{Error, Result},
    fs::{Dir, Fs},
    inspect::{VerifyOptions, VerifyReport, verify},
    layout::{segment_name, snapshot_name},
    log::{Log, groups::Groups},
    open::report::RecoveryReport,
    options::Options,
    repair::{
        Ask, Plan, Refusal, RepairError,
        backup::{Linker, backup, check_free_space, quarantine_file},
        build::{InitialState, SegmentWriter},
        cursor,
        plan::{RepairWork, SegmentSpec, plan},
        replica::Source,
    },
    snapshot::{SnapshotReader, SnapshotStore},
};

/// How many bytes of a snapshot are copied in one step.
const CHUNK: usize = 1 << 20;

/// Options for [`apply()`]. Without a backup, a repair cannot be undone.
#[derive(Clone, Default)]
pub struct ApplyOptions<'a> {
    /// The digest of the plan that the caller reviewed. If `None`, any plan is applied.
    pub digest: Option<&'a str>,
    /// The entries that may be dropped. This must equal the range of [`Plan::to_accept`], with
    /// `u64::MAX` for an unknown end.
    pub accept: Option<RangeInclusive<Index>>,
    /// The directory to which the log is backed up before the repair.
    pub backup: Option<&'a dyn Fs>,
    /// Hard-links immutable files into the backup instead of copying them.
    pub link: Option<Linker<'a>>,
    /// The options with which the log is opened after the repair.
    pub options: Options,
}

impl std::fmt::Debug for ApplyOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { digest, accept, backup, .. } = self;
        let backup = backup.map(Fs::root);
        f.debug_struct("ApplyOptions")
            .field("digest", digest)
            .field("accept", accept)
            .field("backup", &backup)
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

/// Plans a repair and executes it under the directory lock.
///
/// # Errors
/// `Refused` if a safety check fails, in which case the log is unchanged. `Locked` if a process has
/// the log open. `Io` or `Full` if the repair was interrupted; it can be run again.
pub fn apply(
    fs: &Arc<dyn Fs>,
    ask: &Ask<'_>,
    how: &ApplyOptions<'_>,
) -> Result<Applied, RepairError> {
    // Probe the lock first, to fail before the slow planning if the log is in use.
    drop(directory::lock(&**fs)?);
    let plan = plan(&**fs, ask)?;
    check_preconditions(&plan, how)?;
    let lock = directory::lock(&**fs)?;
    let found = look(&**fs)?;
    let Some(work) = plan.work.as_deref().filter(|_| !plan.is_empty()) else {
        drop(lock);
        let report = verify(&**fs, VerifyOptions::new(), &mut |_| {})?;
        return Ok(Applied { plan, opened: None, report });
    };
    // Planning ran without the lock. An open in the meantime would have created a new segment.
    if found.segments.keys().next_back() != work.newest.as_ref() {
        let given = plan.digest.clone();
        return Err(Refusal::PlanChanged { given, now: "unknown".to_owned() }.into());
    }
    check_free_space(&**fs, plan.bytes)?;
    if let Some(to) = how.backup {
        backup(&**fs, to, (&found, how.link))?;
    }
    execute(fs, ask, (&plan, work), &how.options)?;
    drop(lock);
    let options = how.options.clone().background(false);
    let opened = if work.local.groups.is_some() {
        let (groups, opened) = Groups::open_on(Arc::clone(fs), options)?;
        groups.close()?;
        opened
    } else {
        let (log, opened) = Log::open_on(Arc::clone(fs), options)?;
        log.close()?;
        opened
    };
    let report = verify(&**fs, VerifyOptions::new(), &mut |_| {})?;
    Ok(Applied { plan, opened: Some(opened), report })
}

/// Executes all steps except the final open. The caller must hold the directory lock.
pub(crate) fn execute(
    fs: &Arc<dyn Fs>,
    ask: &Ask<'_>,
    (plan, work): (&Plan, &RepairWork),
    options: &Options,
) -> Result<()> {
    fs.make_dirs().map_err(|e| Error::io("make directories in", fs.root(), e))?;
    let Some(write) = &work.write else { return Ok(()) };
    quarantine(&**fs, plan, work)?;
    let mark = fetch_snapshot(fs, ask, work, options)?;
    write_segments((&**fs, &**fs), ask, (work, write), mark, u64::MAX)?;
    remove(&**fs, work)
}

/// Checks that the digest matches, that repair is possible and that any loss was accepted.
fn check_preconditions(plan: &Plan, how: &ApplyOptions<'_>) -> Result<(), Refusal> {
    if let Some(given) = how.digest.filter(|given| **given != *plan.digest) {
        let (given, now) = (given.to_owned(), plan.digest.clone());
        return Err(Refusal::PlanChanged { given, now });
    }
    if let Some(why) = &plan.hopeless {
        return Err(Refusal::Hopeless(why.clone()));
    }
    let planned = plan.to_accept();
    let range = || planned.map_or_else(|| "nothing".to_owned(), super::Loss::range);
    match (planned, &how.accept) {
        (None, None) => Ok(()),
        (Some(loss), Some(accepted)) if loss.is(accepted) => Ok(()),
        (Some(_), None) => Err(Refusal::LossNotAccepted(range())),
        (_, Some(accepted)) => {
            let (low, high) = (accepted.start(), accepted.end());
            let given =
                if *high == Index::MAX { format!("{low}..") } else { format!("{low}..{high}") };
            Err(Refusal::OtherLoss { planned: range(), given })
        }
    }
}

/// Preserves damaged files in `quarantine/` before they are removed from the log.
fn quarantine(fs: &dyn Fs, plan: &Plan, work: &RepairWork) -> Result<()> {
    for (dir, name) in &work.quarantine {
        let mut note = format!("{name}: quarantined by repair plan {}\n", plan.digest);
        let about = plan.findings.iter().filter(|finding| finding.file_name() == *name);
        about.for_each(|finding| note.push_str(&format!("{finding}\n")));
        quarantine_file(fs, *dir, name, &note)?;
    }
    if work.quarantine.is_empty() {
        return Ok(());
    }
    // DURABILITY: the quarantined names must be durable before the originals are removed.
    let path = fs.root().join(Dir::Quarantine.name());
    fs.sync_dir(Dir::Quarantine).map_err(|e| Error::io("sync", path, e))
}

/// Copies the lost snapshot's contents from the replica into a new snapshot file of this log.
pub(crate) fn fetch_snapshot(
    fs: &Arc<dyn Fs>,
    ask: &Ask<'_>,
    work: &RepairWork,
    options: &Options,
) -> Result<Option<SnapshotMark>> {
    let Some(((id, theirs), peer)) = work.fetch.zip(work.replica.as_ref()).zip(ask.replica) else {
        return Ok(None);
    };
    let name = snapshot_name(id.index, id.term);
    let mut reader = SnapshotReader::open(peer, theirs.log_id, &name)?;
    let store = SnapshotStore::new(Arc::clone(fs), work.local.log_id, options);
    let mut writer = store.begin(id, reader.meta())?;
    let mut buf = vec![0; CHUNK];
    let mut position = 0;
    loop {
        let read = reader.read_at(&mut buf, position)?;
        if read == 0 {
            return writer.commit().map(Some);
        }
        // A write error is reported by `commit`.
        let _ = std::io::Write::write_all(&mut writer, &buf[..read]);
        position += read as u64;
    }
}

/// Writes the planned entries to `to` in segments of about `size` bytes, then renames the segments
/// into place, newest first.
pub(crate) fn write_segments(
    (from, to): (&dyn Fs, &dyn Fs),
    ask: &Ask<'_>,
    (work, write): (&RepairWork, &SegmentSpec),
    mark: Option<SnapshotMark>,
    size: u64,
) -> Result<()> {
    let mut state = write.state.clone();
    state.mark = mark.or(state.mark);
    let (mut id, mut predecessor, mut next) = (write.id, write.predecessor, state.first);
    let mut names = Vec::new();
    let last = write.sources.last().map(|source| source.last);
    while names.is_empty() || last.is_some_and(|last| next <= last) {
        let initial = state.clone();
        let log = (work.local.log_id, work.batch_max());
        let groups = work.local.groups.as_deref();
        let single_log =
            || InitialState { state: vec![encode_state(&initial)], last_write_seqs: None };
        let all = groups.map_or_else(single_log, |groups| groups.initial_state(id, &initial));
        let mut writer = SegmentWriter::begin(to, log, (id, predecessor), all)?;
        if let Some(groups) = groups {
            groups.copy(from, &mut writer, write.copies_group0)?;
        }
        if let Some(from) = write.truncate.filter(|_| names.is_empty()) {
            writer.truncate(from)?;
        } else if groups.is_some() && !write.copies_group0 {
            // Older segments may hold entries whose truncation was lost with a corrupt batch.
            writer.reset(&initial)?;
        }
        for source in write.sources.iter().filter(|source| source.last >= next) {
            let rest = Source { first: source.first.max(next), ..*source };
            work.read(from, ask, &rest, &mut |entry| {
                (state.next, state.last) = (entry.id.index + 1, Some(entry.id));
                writer.entry(entry)?;
                Ok(if writer.len() > size {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                })
            })?;
            if writer.len() > size {
                break;
            }
        }
        predecessor = Some(writer.finish(|seq, last_writes| match groups {
            None => encode(&hard_state_ops(&initial), u64::MAX),
            Some(groups) => Ok(groups.marker(id, &initial, (seq, last_writes))),
        })?);
        names.push(segment_name(id));
        (next, id) = (state.next, id + 1);
    }
    for (at, name) in names.iter().rev().enumerate() {
        let path = to.root().join(name);
        to.rename((Dir::Tmp, name), (Dir::Root, name))
            .map_err(|e| Error::io("rename to", &path, e))?;
        if at == 0 {
            // DURABILITY: the newest name must be durable first. Without it the others would form a
            // shorter log, and no old file may be deleted before it. The other names need no sync
            // here, because the open that follows starts by syncing the directory.
            to.sync_dir(Dir::Root).map_err(|e| Error::io("sync the directory of", path, e))?;
        }
    }
    Ok(())
}

impl RepairWork {
    fn batch_max(&self) -> u64 {
        let theirs = self.replica.as_ref().map_or(0, |theirs| theirs.batch_max);
        self.local.batch_max.max(theirs).max(128 << 10)
    }

    /// Reads the entries of `source` from the local log or the replica.
    fn read(
        &self,
        fs: &dyn Fs,
        ask: &Ask<'_>,
        source: &Source,
        each: cursor::EntryVisitor<'_>,
    ) -> Result<()> {
        let range = (source.first, source.last);
        match (source.theirs, self.replica.as_ref().zip(ask.replica)) {
            (true, Some((theirs, peer))) => cursor::read((peer, theirs), range, each),
            _ => cursor::read((fs, &self.local), range, each),
        }
    }
}

/// Deletes the replaced files. The damaged ones are already in quarantine.
fn remove(fs: &dyn Fs, work: &RepairWork) -> Result<()> {
    for (dir, name) in &work.remove {
        match fs.unlink(*dir, name) {
            Err(e) if e.kind() != ErrorKind::NotFound => {
                return Err(Error::io("remove", path((fs, *dir, name)), e));
            }
            _ => {}
        }
    }
    // DURABILITY: a deleted corrupt snapshot must not reappear. The root needs no sync: the open
    // that follows syncs it first, and a segment that reappeared would be obsolete.
    let path = fs.root().join(Dir::Snapshots.name());
    fs.sync_dir(Dir::Snapshots).map_err(|e| Error::io("sync", path, e))
}
