//! Creates and opens logs. Recovery diagnoses the directory, then commits with one rename.
//!
//! ```text
//!   diagnose: lock ─▶ list ─▶ check the key ─▶ scan the newest segment ─▶ walk the chain ─▶ replay
//!   commit:   sync the directory ─▶ write the successor ─▶ RENAME ─▶ delete obsolete files
//! ```
//!
//! The successor starts with a State record as of the sealed length of the old segment. It then
//! contains a copy of the batches between that point and the end of valid data, and the latest hard
//! state. `outline` and `sealed` do the reading; `commit` and `write::rotation` the writing. If the
//! reading meets damage, `damage` asks `assess` what it means. Usually the chain is loaded and the
//! batches are replayed during the scan; see `early_replay`.
//!
//! INVARIANT: before the rename, only `LOCK` and temporary files (`tmp/`, `snapshots/*.part`) are
//! modified, apart from a [`flipped`] bit, so an interrupted recovery can be repeated with the same
//! result. On a full disk, `commit` also deletes files that recovery does not need.
//! See "Opening" in docs/format.md.

pub(crate) mod batch_list;
mod commit;
mod damage;
mod early_replay;
mod faulty;
mod flipped;
mod index_builders;
pub(crate) mod keys;
pub(crate) mod outline;
pub(crate) mod preserved;
pub(crate) mod replay;
pub(crate) mod report;
mod sealed;
mod tail;
pub(crate) mod truncated_snapshots;
mod unmarked_snapshots;

pub(crate) use self::{commit::remove_temporary, faulty::read_uncommitted};

use std::{any::Any, collections::BTreeSet, sync::Arc, time::Instant};

use crate::{
    assess::records::losses_in,
    batch::groups::{GroupNumber, corruption::CorruptGroups},
    core::tail::{Tail, TailBatch},
    directory::{Inventory, check_no_backup, is_backup_copy, is_log, lock, occupied},
    entry::LogId,
    envelope::Codec,
    error::{Error, Evidence, Reason, Result},
    fs::{Dir, Fs, LockState, reread::Reread},
    group::{Version, index::load::shows_successor},
    layout::SegmentId,
    metrics,
    open::batch_list::Keep,
    open::{
        batch_list::{BatchList, BatchRecord, Totals},
        commit::commit,
        damage::Damage,
        early_replay::read_and_replay,
        faulty::Suspects,
        outline::{Condition, SegmentOutline},
        replay::ReplayState,
        report::RecoveryReport,
        sealed::{Chain, ChainSegment, load_chain},
        tail::{FoundTail, read_again},
    },
    options::{OnDamage, Options},
    segment::{
        file::SegmentFile,
        recent::Ring,
        scan::BufferedReader,
        segment_path,
        verdict::{Row, Verdict},
        walk::WalkEnd,
    },
    stream::{
        ballast::Ballast,
        offsets::{DurablePoint, WriteOffsets},
    },
    write::{
        Wal,
        rotation::{replace_max, standby::ENTRIES_DIVISOR},
    },
};

/// A log that was created or opened.
pub(crate) struct Opened {
    pub(crate) wal: Wal,
    pub(crate) lock: Box<dyn Any + Send + Sync>,
    pub(crate) report: RecoveryReport,
}

/// Creates a new log in an empty directory.
pub(crate) fn create(fs: Arc<dyn Fs>, options: Options) -> Result<Opened> {
    let started = Instant::now();
    let root = fs.root().to_path_buf();
    // Any new file would keep an unfinished restore from being repeated.
    if !is_log(&*fs)? {
        check_no_backup(&*fs)?;
    }
    fs.make_dirs().map_err(|e| Error::io("make directories in", &root, e))?;
    let lock = lock(&*fs)?;
    if let Some(found) = occupied(&*fs)? {
        return Err(Error::Exists { path: root, found });
    }
    remove_temporary(&*fs, Dir::Tmp, |_, _| false)?;
    remove_temporary(&*fs, Dir::Snapshots, |_, _| false)?;
    let foreign = Inventory::of(&*fs, LockState::Free, &[Dir::Root])?.foreign;
    if !foreign.is_empty() {
        tracing::warn!(dir = %root.display(), files = ?foreign, "creating a log beside other files");
    }
    let mut log_id = LogId::default();
    for half in log_id.0.chunks_mut(size_of::<u64>()) {
        let random = fs.random().map_err(|e| Error::io("generate a log ID for", &root, e))?;
        half.copy_from_slice(&random.to_le_bytes());
    }
    let window = (options.first_index, options.first_index);
    let wal = Wal::create(fs, options, log_id)?;
    keys::warn_if_weak(&wal.options);
    let report = RecoveryReport {
        log_id,
        incarnation: 1,
        window,
        foreign,
        mode: wal.codec().encoding().directory_mode(),
        key_id: wal.codec().encoding().key_id(),
        took: started.elapsed(),
        ..RecoveryReport::default()
    };
    Ok(Opened { wal, lock, report })
}

/// The handle that an open returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenAs {
    /// The open fails if group 0 is corrupt.
    Log,
    Groups,
}

/// Opens the logs in a directory.
pub(crate) fn open(fs: Arc<dyn Fs>, options: Options, handle: OpenAs) -> Result<Opened> {
    if !is_log(&*fs)? {
        return Err(Error::NotALog { path: fs.root().to_path_buf() });
    }
    let lock = lock(&*fs)?;
    open_locked(fs, options, handle, lock)
}

/// Like [`open`], for a caller that already holds the directory's `lock`.
pub(crate) fn open_locked(
    fs: Arc<dyn Fs>,
    mut options: Options,
    handle: OpenAs,
    lock: Box<dyn Any + Send + Sync>,
) -> Result<Opened> {
    let started = Instant::now();
    let _span = tracing::info_span!("open", log = %fs.root().display()).entered();
    let examine = || match diagnose(&fs, &options) {
        Err(error) if error.is_unreadable() => {
            tracing::warn!(%error, "failed to read part of the log; retrying");
            diagnose_again(&fs, &options)
        }
        found => found,
    };
    let mut diagnosis = examine()?;
    // A group stays corrupt once that is recorded, and a passing I/O error looks like a further loss.
    if !diagnosis.newly_corrupt.is_empty() {
        diagnosis = std::cmp::min_by_key(diagnosis, examine()?, |it| it.newly_corrupt.len());
    }
    if handle == OpenAs::Log {
        diagnosis.newest.check_group0(&*fs)?;
    }
    options.on_damage = diagnosis.on_damage;
    preserved::preserve(&*fs, &diagnosis.inventory, &diagnosis.newly_corrupt);
    let corrupt = diagnosis.newest.corrupt_groups.clone();
    let (wal, mut report) = commit(fs, options, diagnosis)?;
    if report.group_count.is_some() && report.read_only.is_none() {
        preserved::release(&*wal.fs, &corrupt);
        wal.reclaimer().resume_pass(Instant::now());
        report.incarnation = wal.writer().stream.active().id();
    }
    report.took = started.elapsed();
    if report.rotated_from.is_some() {
        keys::warn_if_weak(&wal.options);
    }
    if report.is_restored {
        tracing::warn!("the log comes from a backup, and lacks all later votes and entries");
    } else if report.vote_maybe_lost() {
        tracing::error!("the newest segment was truncated externally; a vote may be lost");
    }
    metrics::record(metrics::RECOVERY_DURATION, report.took);
    metrics::count(metrics::DROPPED_BYTES, report.dropped_bytes);
    tracing::info!(
        log_id = %report.log_id,
        window = ?report.window,
        verdict = ?report.verdict,
        maybe_lost = ?report.maybe_lost,
        took = ?report.took,
        "log opened"
    );
    Ok(Opened { wal, lock, report })
}

/// Repeats [`diagnose`] after a read error, treating sectors that fail three times as corrupt.
/// Under `OnDamage::Refuse`, the caller gets the I/O error instead of the resulting corruption,
/// because the sectors may become readable again.
fn diagnose_again(fs: &Arc<dyn Fs>, options: &Options) -> Result<Diagnosis> {
    let disk = Reread::new(Arc::clone(fs));
    let found = diagnose(&(Arc::new(disk.clone()) as Arc<dyn Fs>), options);
    disk.stop_retrying();
    let (is_damaged, on_damage) = match &found {
        Ok(found) => (found.report.unreadable.is_some(), found.on_damage),
        Err(e) => (matches!(e, Error::Corrupt(_)), options.on_damage),
    };
    if is_damaged
        && on_damage == OnDamage::Refuse
        && let Some((name, e)) = disk.take_first_error()
    {
        // Report the failed read, and not the damage that it looks like.
        return Err(Error::io("read", fs.root().join(name), e));
    }
    found
}

/// The result of the first phase of recovery, which changes nothing but a [`flipped`] bit.
struct Diagnosis {
    codec: Codec,
    /// The sealed segments that the logs need, newest first.
    sealed: Vec<ChainSegment>,
    inventory: Inventory,
    /// The log of every group after the newest segment has been replayed.
    newest: ReplayState,
    /// The number to assign to the next group. `None` in a single-log store.
    next_group: Option<GroupNumber>,
    /// The end of valid data in the newest segment, and of the batches that need no copy.
    offsets: WriteOffsets,
    /// The last batches of the newest segment, which the successor may have to copy.
    tail: Tail,
    plan: TailPlan,
    /// The effective policy for entries with corrupt payloads.
    on_damage: OnDamage,
    faulty: Suspects,
    /// Segments to preserve in `quarantine/`.
    quarantined: BTreeSet<SegmentId>,
    /// The corrupt groups that no State records yet.
    newly_corrupt: CorruptGroups,
    report: RecoveryReport,
}

/// Lists the root and snapshot directories, which are all that recovery needs. The caller holds the
/// lock.
fn inventory(fs: &dyn Fs) -> Result<Inventory> {
    let lock = LockState::Held(String::new());
    let found = Inventory::of(fs, lock, &[Dir::Root, Dir::Snapshots])?;
    if let Some(name) = found.irregular.first() {
        let why = "not a regular file (symlink, directory or device): put the segment itself there";
        let refused = std::io::Error::new(std::io::ErrorKind::InvalidInput, why);
        return Err(Error::io("open", fs.root().join(name), refused));
    }
    Ok(found)
}

/// Opens the newest segment, and checks the options and keys against the directory.
fn open_newest(
    fs: &dyn Fs,
    inventory: &Inventory,
    options: &Options,
) -> Result<(SegmentFile, Codec)> {
    let Some((&newest_id, _)) = inventory.segments.last_key_value() else {
        return Err(Error::corrupt(fs.root(), 0, Reason::MissingSegment, Evidence::Chain));
    };
    match SegmentFile::open(fs, newest_id) {
        Ok(found) => keys::unlock(fs, &found.header, options).map(|codec| (found, codec)),
        // A caller may respond to corruption with a repair, so check the key with an older header.
        Err(e @ Error::Corrupt(_)) => keys::check(fs, &inventory.segments, options).and(Err(e)),
        Err(e) => Err(e),
    }
}

/// Reads the newest segment. Also returns the chain and the logs after the released records, if
/// those could be replayed early.
fn read_newest(
    shared: &Arc<dyn Fs>,
    inventory: &Inventory,
    found: &SegmentFile,
    options: &Options,
) -> Result<(SegmentOutline, Option<(Chain, ReplayState)>)> {
    let fs = &**shared;
    if inventory.indexes.contains_key(&found.header.id) && shows_successor(fs, &found.header)? {
        let evidence = Evidence::IndexWithoutSuccessor;
        return Err(Error::corrupt(&found.path, found.len, Reason::MissingSegment, evidence));
    }
    let keep = Keep { len_max: replace_max(options), block: Some(fs.block()) };
    let mut chain = None;
    let (outline, logs) = read_and_replay(found, None, keep, |outline| {
        // The segment that causes an error may be obsolete. If not, the second attempt reports it.
        let (loaded, logs) = load_chain(shared, &inventory.segments, found, outline).ok()?;
        chain = Some(loaded);
        Some(logs)
    })?;
    let loaded_count = chain.as_ref().map_or(0, |chain| chain.segments.len());
    let chain = chain.and_then(|it| it.confirmed(fs, &inventory.segments, &found.header, &outline));
    let mut early = chain.zip(logs);
    if let Some((Chain { segments, .. }, logs)) = &mut early
        && segments.len() < loaded_count
    {
        logs.release_before(segments.last().map_or(found.header.id, |it| it.segment.id()));
    }
    Ok((outline, early))
}

/// Which batches of the newest segment the successor may have to copy.
#[derive(Clone, Copy)]
struct TailPlan {
    /// The segment is intact, and so small that all of its batches can be copied.
    is_small: bool,
    /// The segment is small and ends cleanly, so its successor replaces it.
    replaces_tail: bool,
    /// The successor must follow the end of valid data. State holds an `Ordered` slot as of the
    /// sealed length, so it would lack a value that is corrupt there and only replaced later. The
    /// successor then copies no batch, so the segment must be synced.
    seals_all: bool,
    /// The position of the record at whose end the segment can be sealed.
    proven: usize,
    /// All batches are kept in memory, and not only the unproven ones.
    is_loaded: bool,
}

impl TailPlan {
    fn of(fs: &dyn Fs, found: &SegmentFile, outline: &SegmentOutline, options: &Options) -> Self {
        let header = &found.header;
        let is_small = outline.condition == Condition::Intact
            && outline.batches.totals.len <= replace_max(options)
            && !(header.confines_damage() && outline.may_record_repair(header.initial_synced_len));
        let WalkEnd { valid_end, row, verdict, .. } = outline.ending;
        // After a read error, assuming a tag only copies more.
        let has_tag = |end| found.has_tag(end).unwrap_or(true);
        let sealable = outline.batches.last_sealable(header, valid_end, fs.block(), has_tag);
        let seals_all = outline.last_replacement > sealable;
        let proven = if seals_all { outline.batches.len() - 1 } else { sealable };
        let is_loaded = !seals_all && (is_small || may_be_standby(fs, outline, found.len));
        let ends_cleanly = row == Some(Row::Zeros) && verdict == Verdict::CleanEnd;
        let replaces_tail = is_small && !seals_all && ends_cleanly;
        Self { is_small, replaces_tail, seals_all, proven, is_loaded }
    }
}

fn diagnose(shared: &Arc<dyn Fs>, options: &Options) -> Result<Diagnosis> {
    let fs = &**shared;
    let inventory = inventory(fs)?;
    let (found, codec) = open_newest(fs, &inventory, options)?;
    let header = found.header;
    let read = || read_newest(shared, &inventory, &found, options);
    let (mut outline, early) = flipped::read_corrected(fs, &found, read)?;
    let mut damage = Damage::new(fs, &inventory, &codec, options);
    damage.assess_if(outline.condition != Condition::Intact)?;
    if outline.condition == Condition::LostChanges {
        outline.mark_corrupt(header.id, losses_in(fs, &found, None)?);
    }
    let is_restored = !options.open_arguments.keeps_backup_marker && is_backup_copy(fs)?;
    let plan = TailPlan::of(fs, &found, &outline, options);
    let early = early.filter(|_| !plan.is_loaded);
    let is_unread = early.is_none();
    let (chain, mut newest) =
        early.map_or_else(|| load_chain(shared, &inventory.segments, &found, &outline), Ok)?;
    damage.assess_if(chain.is_damaged())?;
    if outline.condition == Condition::Intact {
        newest.segment.verified.trust_all();
    }
    if let Some(id) = chain.foreign {
        // The open would delete it with the other segment files outside the chain.
        return Err(Error::corrupt(segment_path(fs, id), 0, Reason::ForeignLog, Evidence::Chain));
    }
    let (base, tail) = replay_all(&mut newest, &outline, (&found, is_unread), plan, fs.block())?;
    newest.apply_ending(&outline, is_restored)?;
    newest.inherit_losses(&options.open_arguments.inherited_losses);
    let mut report = report_of(&chain.segments, &outline, &newest, &inventory);
    report.is_restored = is_restored;
    damage.mark_corrupt(&mut newest, &chain, outline.ending.valid_end)?;
    damage.report_harmless(&mut report);
    // A corrupt payload in one group must not block the others.
    let on_damage = if header.confines_damage() { OnDamage::Faulty } else { options.on_damage };
    let faulty = damage.suspects(&chain, on_damage)?;
    let quarantined = newest.segments_to_quarantine(&outline, &chain, &inventory.segments);
    let mut durable = base;
    report.batches_again = tail.batches().count();
    if plan.is_loaded {
        let BatchList { kept, released_count, .. } = &outline.batches;
        let after = kept.iter().skip(plan.proven + 1 - released_count);
        report.batches_again = after.filter(|item| item.changes.is_some()).count();
        let last_proven = tail.batches().rev().nth(report.batches_again);
        if let Some(last) = last_proven.filter(|_| !plan.is_small) {
            durable = DurablePoint { end: last.end, seq: last.seq };
        }
    }
    if durable.seq > outline.ending.seq {
        // The sequence numbers go back after a gap, which no writer and no disk fault can cause.
        return Err(Error::corrupt(&found.path, durable.end, Reason::Meaning, Evidence::Chain));
    }
    let synced = WriteOffsets::new(fs.block(), durable.seq, durable.end);
    Ok(Diagnosis {
        codec,
        sealed: chain.segments,
        inventory,
        newly_corrupt: newest.newly_corrupt(&outline),
        newest,
        next_group: header.recorded(outline.hard_states.shared).map(|shared| shared.next_group),
        offsets: synced.with_unsynced(outline.ending.seq, outline.ending.valid_end),
        tail,
        plan,
        on_damage,
        faulty,
        quarantined,
        report,
    })
}

/// Whether the newest segment may be a standby file of the ballast, or hold the rewrites of an
/// unfinished pass. The open then loads all of its batches, because on a full disk a standby file
/// has to replace it.
fn may_be_standby(fs: &dyn Fs, outline: &SegmentOutline, file_len: u64) -> bool {
    /// With both standby files in place, only the copied batches of a regular segment have entries.
    const COPIED_LEN_MAX: u64 = 128 << 10;
    let standby_len = Ballast::standby_len_in(fs);
    let limit = (file_len / ENTRIES_DIVISOR).min(standby_len.map_or(u64::MAX, |_| COPIED_LEN_MAX));
    let Totals { entries_len, has_rewrites, .. } = outline.batches.totals;
    entries_len <= limit
        && outline.condition <= Condition::MarkersMissing
        && standby_len.is_none_or(|len| {
            (len == file_len || has_rewrites) && !outline.may_record_repair(u64::MAX)
        })
}

/// Replays the batches of the newest segment. Returns the point after which the successor may have
/// to copy batches, and those batches. `is_unread` is set unless the released records of `file`
/// have been replayed.
fn replay_all(
    replayed: &mut ReplayState,
    outline: &SegmentOutline,
    (file, is_unread): (&SegmentFile, bool),
    plan: TailPlan,
    block: u64,
) -> Result<(DurablePoint, Tail)> {
    let base_pos = if plan.is_loaded { 0 } else { plan.proven };
    let proven_end = outline.batches.kept[plan.proven - outline.batches.released_count].end;
    let mut tail = FoundTail::new(if plan.is_small { 0 } else { proven_end }, block);
    let newest_segment = Arc::clone(&replayed.segment);
    let mut position = if is_unread { 0 } else { outline.batches.released_count };
    let mut base = DurablePoint { end: outline.ending.valid_end, seq: 0 };
    let mut source = BufferedReader::new(&*newest_segment.file, outline.ending.valid_end);
    let mut ring = None;
    let mut replay = |item: &BatchRecord| {
        let BatchRecord { offset, end, seq, .. } = *item;
        position += 1;
        if position <= base_pos + 1 {
            base = DurablePoint { end, seq };
            return replayed.replay(item);
        }
        if item.changes.is_some() {
            tail.push(TailBatch { offset, end, seq }, replayed.versions_before(item));
            replayed.replay(item)?;
            let bytes = read_again(&mut source, file, outline, item)?;
            ring.get_or_insert(Ring::at(offset)).push(offset, &bytes);
        } else if let Some(ring) = ring.as_mut().filter(|_| item.marker) {
            // A read can search past a marker that is missing.
            ring.push(offset, &read_again(&mut source, file, outline, item).unwrap_or_default());
        }
        Ok(())
    };
    if is_unread {
        outline.read_released(file, None, &mut replay)?;
    }
    outline.batches.kept.iter().try_for_each(replay)?;
    newest_segment.set_recent(ring.unwrap_or(Ring::at(outline.ending.valid_end)));
    for Version { state, index, .. } in replayed.versions() {
        if state.last.is_none() && state.first < state.next {
            // State may lack the last ID if a later trim had already released the older segments.
            state.last = index.id(state.next - 1);
        }
    }
    Ok((base, tail.finish(base, plan.is_loaded)))
}

fn report_of(
    sealed: &[ChainSegment],
    outline: &SegmentOutline,
    replayed: &ReplayState,
    inventory: &Inventory,
) -> RecoveryReport {
    let newest_segment = &replayed.segment;
    let group0 = replayed.group0();
    let marked = group0.mark.map(|mark| mark.id);
    let scanned =
        sealed.iter().filter(|older| older.scanned.is_some() || older.index.needs_search());
    let WalkEnd { valid_end, row, verdict, dropped, header_count, .. } = outline.ending;
    RecoveryReport {
        log_id: newest_segment.header.log_id,
        incarnation: newest_segment.id(),
        mode: newest_segment.header.encoding.directory_mode(),
        key_id: newest_segment.header.encoding.key_id(),
        end: Some((newest_segment.path.clone(), valid_end)),
        verdict: Some(verdict),
        row,
        reused_file: newest_segment.header.recycled,
        dropped_bytes: if verdict == Verdict::Unproven { dropped } else { 0 },
        batches_beyond: header_count,
        length: outline.ending.length,
        unreadable: outline.ending.evidence.unreadable(),
        maybe_lost: group0.maybe_lost,
        window: (group0.first, group0.next),
        lost_snapshot: marked.filter(|&id| !inventory.has_snapshot(0, id)),
        foreign: inventory.foreign.clone(),
        scanned: scanned.map(|older| older.segment.id()).collect(),
        ..RecoveryReport::default()
    }
}

#[cfg(test)]
mod tests;
