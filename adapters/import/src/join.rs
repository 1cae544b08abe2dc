//! Merges single logs, one directory per group, into one directory for all groups.
//!
//! ```text
//!  FROM/7/ ── backup ──▶ TO.partial/source/ ── opened, copied ──▶ TO.partial/groups/, key 7
//! ```
//!
//! The copy uses only `hardlog`, so it works regardless of which Raft library wrote the logs. Only
//! the marked snapshot of each log is copied.
//!
//! INVARIANT: FROM is never written. Opening a log creates a segment, so each log is backed up
//! first and the backup is opened, one log at a time.

use std::{
    collections::{BTreeMap, BTreeSet, hash_map::DefaultHasher},
    fs::{self, TryLockError},
    hash::{Hash, Hasher},
    io::{self, Read},
    path::{Path, PathBuf},
};

use hardlog::{
    Batch, Entry, Groups, Log, Options, RecoveryReport,
    backup::backup,
    fs::DiskFs,
    internal::{printable, unmark_copy},
};
use hardlog_adapter_core::loss::Loss;
use hardlog_raft_engine::convert::source::lock;

use crate::{
    Error, Group, ImportOptions, Refusal, Result, entries, io_error, publish, with_partial_dir,
};

/// Bytes of entries read at a time.
const CHUNK: u64 = 4 << 20;

/// Copies the logs in `from` into the new [`hardlog::Groups`] directory `to`, and verifies them.
/// Each log is in a subdirectory named by its group's number, which becomes the group's key.
///
/// # Errors
/// `InUse` if a process has one of the logs open, or opens one during the import.
/// `Refused` if logs were skipped because they record a loss or hold several groups; `to`
/// then contains the others, if there are any. After any other error, `to` is not created.
pub fn join_logs(from: &Path, to: &Path) -> Result<Vec<Group>> {
    join_logs_with(from, to, &ImportOptions::new(None))
}

/// As [`join_logs`], with the options for a move, compression and encryption. The others are ignored.
///
/// # Errors
/// As [`join_logs`]. `WouldDecrypt` if a log is encrypted and `options` has neither `key` nor
/// `plaintext`; `Log` if a log's master key is missing.
pub fn join_logs_with(from: &Path, to: &Path, options: &ImportOptions) -> Result<Vec<Group>> {
    with_partial_dir(to, &[from], |partial| join_into(partial, from, to, options))
}

fn join_into(
    partial: &Path,
    from: &Path,
    to: &Path,
    options: &ImportOptions,
) -> Result<Vec<Group>> {
    let dirs = log_dirs(from)?;
    // Holding every lock until the end would exhaust the file descriptors with many groups.
    // Instead, list the files of each log now, and check at the end that the lists are unchanged.
    let before = dirs.values().map(|dir| idle_files(dir)).collect::<Result<Vec<_>>>()?;
    fs::create_dir_all(partial).map_err(|e| io_error(partial, e))?;
    let (built, source) = (partial.join("groups"), partial.join("source"));
    let directory_error = |source| Error::Groups { path: built.clone(), source };
    crate::create_log_dir(&built, to)?;
    let groups = Groups::create(&built, options.target()).map_err(directory_error)?;
    let (mut expected, mut imported, mut refused) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (&id, dir) in &dirs {
        let group_error = |e| Error::Log { group: id, source: in_dir(dir, &source, e).into() };
        let (old, report) = open_copy(id, dir, &source, options)?;
        if let Some(why) = reason_to_skip(&old, &report) {
            refused.push(Refusal { group: id, why });
        } else {
            let mut new = groups.add(id).map_err(group_error)?;
            copy(&old, &mut new).map_err(group_error)?;
            expected.insert(id, digest(&old).map_err(group_error)?);
            imported.push(group(id, &old));
        }
        drop(old);
        fs::remove_dir_all(&source).map_err(|e| io_error(&source, e))?;
    }
    // DURABILITY: syncs all groups and writes a final marker.
    groups.close().map_err(directory_error)?;
    let (groups, _) = Groups::open(&built, options.target()).map_err(directory_error)?;
    for (id, expected) in expected {
        let group_error = |e: hardlog::Error| Error::Log { group: id, source: e.into() };
        let log = groups.get(id).map_err(group_error)?;
        if log.maybe_lost().is_some() || digest(&log).map_err(group_error)? != expected {
            return Err(Error::Differs { group: id, what: "the log".to_owned() });
        }
    }
    groups.close().map_err(directory_error)?;
    for (dir, before) in dirs.values().zip(&before) {
        check_still_idle(dir, before)?;
    }
    if imported.is_empty() {
        return Err(Error::Refused { refused, imported });
    }
    publish(&built, to, options)?;
    fs::remove_dir(partial).map_err(|e| io_error(partial, e))?;
    if refused.is_empty() { Ok(imported) } else { Err(Error::Refused { refused, imported }) }
}

/// Why a log must not be copied, if so. A copy has no record of losses, so a node would trust it.
fn reason_to_skip(log: &Log, report: &RecoveryReport) -> Option<String> {
    if let Some(count @ 1..) = report.group_count {
        return Some(format!("the directory holds {count} more groups; --logs copies single logs"));
    }
    let has_node = false;
    match Loss::of(log).forbidding_start(has_node) {
        Some(Loss::SyncedData) => Some(
            "a repair has dropped synced data from the log; run it with Node until it has \
             recovered, or replace the node with a new member"
                .to_owned(),
        ),
        Some(_) => Some(
            "the log was damaged or restored, and may have lost a vote; if it is a truncated copy, \
             copy it again, and otherwise replace the node with a new member"
                .to_owned(),
        ),
        // The plain store starts on such a log, but a `Node` needs the record.
        None => log.maybe_lost().map(|index| {
            format!(
                "entries from index {index} on may be lost; run the node until it has recovered \
                 or, without Node, until it has trimmed its log past that index"
            )
        }),
    }
}

/// The directory of each group in `from`.
fn log_dirs(from: &Path) -> Result<BTreeMap<u64, PathBuf>> {
    let mut dirs = BTreeMap::new();
    for name in entries(from)? {
        let Ok(id) = name.parse() else { continue };
        let dir = from.join(name);
        if let Some(other) = dirs.insert(id, dir.clone()) {
            let (dir, other) = (printable(dir), printable(other));
            let why = format!("both {dir} and {other} have this number; rename one of them");
            return Err(Error::Group { group: id, why });
        }
    }
    if dirs.is_empty() { Err(Error::NoLogs(from.to_owned())) } else { Ok(dirs) }
}

/// Backs up the log of group `id` from `dir` to `copy`, and opens the backup. A backup has the mode
/// of its log, so the copy of an encrypted log holds no plaintext.
fn open_copy(
    id: u64,
    dir: &Path,
    copy: &Path,
    options: &ImportOptions,
) -> Result<(Log, RecoveryReport)> {
    let group_error = |e: hardlog::Error| Error::Log { group: id, source: e.into() };
    let to = DiskFs::new(copy);
    if !backup(&DiskFs::new(dir), &to, &mut |_| {}).map_err(group_error)?.report.is_backup_copy {
        // The log is idle, so this copy lacks none of its votes.
        unmark_copy(&to).map_err(group_error)?;
    }
    // Only an encrypted log accepts keys, and only such a log fails without them.
    let opened = match Log::open(copy, Options::new()) {
        Err(hardlog::Error::Key { .. }) if options.key.is_none() && !options.plaintext => {
            return Err(Error::WouldDecrypt(dir.to_owned()));
        }
        Err(hardlog::Error::Key { .. }) => {
            let keys = options.source_keys.iter().chain(&options.key).cloned();
            Log::open(copy, Options::new().keys(keys))
        }
        opened => opened,
    };
    opened.map_err(|e| group_error(in_dir(dir, copy, e)))
}

/// The file names of a log that no process has open.
fn idle_files(dir: &Path) -> Result<BTreeSet<String>> {
    let _lock = lock(dir)?;
    // A log also locks its directory, in case its lock file is deleted.
    if let Ok(Err(TryLockError::WouldBlock)) = fs::File::open(dir).map(|dir| dir.try_lock_shared())
    {
        return Err(Error::InUse(dir.to_owned()));
    }
    Ok(entries(dir)?.into_iter().collect())
}

/// Fails if the log was opened since `before` was listed, because every open creates a segment.
fn check_still_idle(dir: &Path, before: &BTreeSet<String>) -> Result<()> {
    if idle_files(dir)? == *before { Ok(()) } else { Err(Error::InUse(dir.to_owned())) }
}

/// Makes an error about the temporary `copy` name the file in the source directory `dir`.
fn in_dir(dir: &Path, copy: &Path, mut e: hardlog::Error) -> hardlog::Error {
    let file = match &mut e {
        hardlog::Error::Corrupt(damage) => &mut damage.file,
        hardlog::Error::Key { path, .. } => path,
        _ => return e,
    };
    if let Ok(relative) = file.strip_prefix(copy) {
        *file = dir.join(relative);
    }
    e
}

fn group(id: u64, log: &Log) -> Group {
    let mut hard_state = hardlog_raft_rs::raft::eraftpb::HardState::default();
    let now = log.hard_state();
    (hard_state.term, hard_state.vote) = (now.term, now.vote.unwrap_or(0));
    hard_state.commit = now.commit;
    Group {
        id,
        first: log.first_log_index(),
        last: log.next_log_index().saturating_sub(1),
        hard_state,
    }
}

fn copy(old: &Log, new: &mut Log) -> hardlog::Result<()> {
    // A reset to `prev` would raise the commit index, which stays 0 in a log written by openraft.
    match old.prev_id() {
        Some(prev) => new.write(Batch::new().reset(prev.index, None).trim_through(prev))?,
        None => new.reset(old.first_log_index(), None)?,
    };
    for_each_chunk(old, |entries| new.append(entries).map(drop))?;
    let mut batch = Batch::new();
    batch.save_hard_state(old.hard_state());
    for (key, class, value) in old.metas() {
        batch.save_meta(key, class, value);
    }
    if let Some(mark) = old.snapshot_mark() {
        let mut file = old.snapshots().open(mark.id)?;
        let mut copy = new.snapshots().begin(mark.id, file.meta())?;
        io::copy(&mut file, &mut copy)?;
        batch.mark_snapshot(copy.commit()?);
    }
    new.write(&batch).map(drop)
}

/// Hashes the contents of a log, for comparison within this process.
fn digest(log: &Log) -> hardlog::Result<u64> {
    let mut hasher = DefaultHasher::new();
    let index_range = (log.prev_id(), log.first_log_index(), log.next_log_index());
    (index_range, log.hard_state()).hash(&mut hasher);
    for (key, class, value) in log.metas() {
        (key, format!("{class:?}"), value).hash(&mut hasher);
    }
    for_each_chunk(log, |entries| {
        entries.iter().for_each(|entry| (entry.id, &entry.payload).hash(&mut hasher));
        Ok(())
    })?;
    if let Some(mark) = log.snapshot_mark() {
        let mut file = log.snapshots().open(mark.id)?;
        (mark.id, file.len(), file.meta()).hash(&mut hasher);
        let mut chunk = vec![0; 64 << 10];
        loop {
            match file.read(&mut chunk)? {
                0 => break,
                len => hasher.write(&chunk[..len]),
            }
        }
    }
    Ok(hasher.finish())
}

/// Calls `with` for all entries of a log, in chunks of bounded size.
fn for_each_chunk(
    log: &Log,
    mut with: impl FnMut(&[Entry]) -> hardlog::Result<()>,
) -> hardlog::Result<()> {
    let (mut next, end) = (log.first_log_index(), log.next_log_index());
    while next < end {
        let entries = log.entries(next..end, CHUNK).collect::<hardlog::Result<Vec<_>>>()?;
        next += entries.len() as u64;
        with(&entries)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_ran_and_stopped_during_the_import_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        Log::create(&dir, Options::new()).unwrap().close().unwrap();
        let before = idle_files(dir.path()).unwrap();
        check_still_idle(dir.path(), &before).unwrap();
        Log::open(&dir, Options::new()).unwrap().0.close().unwrap();
        assert!(matches!(check_still_idle(dir.path(), &before), Err(Error::InUse(_))));
    }
}
