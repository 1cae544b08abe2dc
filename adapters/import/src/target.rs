//! Writes each group to a new log as a node would, then reopens the log and compares it with the
//! source.
//!
//! ```text
//!  by default   TO.partial/GROUP/     one directory per group
//!  --together   TO.partial/groups/    one directory for all groups, keyed by group number
//! ```

use std::path::{Path, PathBuf};

use hardlog::{Groups, Log, Options};
use hardlog_raft_rs::{
    Error as AdapterError, LogStorage, Update,
    raft::{
        GetEntriesContext, Storage,
        eraftpb::{ConfState, HardState},
    },
};

use crate::{
    Error, Result,
    source::{Source, SourceGroup},
};

/// The data needed to copy and verify one group.
pub(crate) struct GroupCopy {
    pub(crate) found: SourceGroup,
    pub(crate) members: Option<ConfState>,
}

/// Copies each group into a separate log directory under `to`, and verifies it.
pub(crate) fn copy_separately(
    source: &Source,
    copies: &[GroupCopy],
    to: &Path,
    options: &Options,
) -> Result<()> {
    for group in copies {
        let id = group.found.group.id;
        let group_error = |source: AdapterError| Error::Log { group: id, source };
        let dir = to.join(id.to_string());
        let log = Log::create(&dir, options.clone()).map_err(|e| group_error(e.into()))?;
        // DURABILITY: closing syncs the log and writes a marker that proves the last batch durable.
        copy(source, group, log)?.close().map_err(group_error)?;
        let (log, _) = Log::open(&dir, options.clone()).map_err(|e| group_error(e.into()))?;
        verify(source, group, log)?;
    }
    Ok(())
}

/// Copies all groups into one directory below `to`, and verifies them. Returns that directory.
pub(crate) fn copy_together(
    source: &Source,
    copies: &[GroupCopy],
    to: &Path,
    options: &Options,
) -> Result<PathBuf> {
    let dir = to.join("groups");
    let directory_error = |source| Error::Groups { path: dir.clone(), source };
    let groups = Groups::create(&dir, options.clone()).map_err(directory_error)?;
    for chunk in copies.chunks(1000) {
        let keys = chunk.iter().map(|group| group.found.group.id);
        for (group, log) in chunk.iter().zip(groups.add_all(keys).map_err(directory_error)?) {
            drop(copy(source, group, log)?);
        }
    }
    // DURABILITY: syncs all groups and writes a final marker.
    groups.close().map_err(directory_error)?;
    let (groups, _) = Groups::open(&dir, options.clone()).map_err(directory_error)?;
    for group in copies {
        let id = group.found.group.id;
        let group_error = |e: hardlog::Error| Error::Log { group: id, source: e.into() };
        verify(source, group, groups.get(id).map_err(group_error)?)?;
    }
    groups.close().map_err(directory_error)?;
    Ok(dir)
}

/// Copies a group into a new log. The copy is durable once the log is closed.
fn copy(source: &Source, copy: &GroupCopy, log: Log) -> Result<LogStorage> {
    let GroupCopy { found: SourceGroup { group, before }, members } = copy;
    let group_error = |source: AdapterError| Error::Log { group: group.id, source };
    let mut storage = LogStorage::new(log).map_err(group_error)?;
    // The id before the first entry is needed only if that is the last committed entry. Otherwise,
    // a follower that needs it receives a snapshot.
    storage.log_mut().reset(group.first, *before).map_err(|e| group_error(e.into()))?;
    source.each_chunk(group, |entries| {
        storage.write(Update { entries, ..Update::default() }).map(drop).map_err(group_error)
    })?;
    let hard_state = Some(&group.hard_state);
    storage.write(Update { hard_state, ..Update::default() }).map_err(group_error)?;
    if let Some(members) = members {
        // The index is unknown. With 0, no membership change in the log counts as applied, and the
        // state machine's own record of a change replaces this membership.
        storage.save_conf_state(0, members).map_err(group_error)?;
    }
    Ok(storage)
}

/// Compares the contents of a reopened log with the source.
fn verify(source: &Source, copy: &GroupCopy, log: Log) -> Result<()> {
    let GroupCopy { found: SourceGroup { group, before }, members } = copy;
    let group_error = |source: AdapterError| Error::Log { group: group.id, source };
    let differs = |what: String| Error::Differs { group: group.id, what };
    if log.maybe_lost().is_some() {
        return Err(differs("the synced end of the log".to_owned()));
    }
    let storage = LogStorage::new(log).map_err(group_error)?;
    let log = storage.log();
    let index_range = (log.prev_id(), log.first_log_index(), log.next_log_index());
    if index_range != (*before, group.first, group.last + 1) {
        return Err(differs("the index range".to_owned()));
    }
    let hs = storage.log().hard_state();
    let found = (hs.term, hs.vote.unwrap_or(0), hs.commit);
    let HardState { term, vote, commit, .. } = group.hard_state;
    if found != (term, vote, commit) {
        return Err(differs("the hard state".to_owned()));
    }
    if storage.conf_state().map_err(group_error)?.1 != members.clone().unwrap_or_default() {
        return Err(differs("the membership".to_owned()));
    }
    source.each_chunk(group, |expected| {
        let (Some(first), Some(last)) = (expected.first(), expected.last()) else { return Ok(()) };
        let context = GetEntriesContext::empty(false);
        let found = storage.entries(first.index, last.index + 1, None, context).map_err(|e| {
            Error::Group { group: group.id, why: format!("its new log cannot be read: {e}") }
        })?;
        match expected.iter().zip(&found).find(|(expected, found)| expected != found) {
            None if expected.len() == found.len() => Ok(()),
            other => Err(differs(format!("entry {}", other.map_or(last.index, |(e, _)| e.index)))),
        }
    })
}
