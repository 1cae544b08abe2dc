//! Finds the faulty entries of all groups after an open, by reading the entries that may be faulty.
//!
//! Only a failed read records a faulty entry, so this module just decides what to read. It runs
//! after the commit phase has created the logs.
//!
//! An open trusts index files, so new corruption can hide in a sealed segment. Up to the commit
//! index, it is enough that the scrubber finds it later. The entries after that index are read
//! here.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    batch::groups::GroupNumber,
    entry::EntryId,
    error::{Error, Result},
    layout::SegmentId,
    read::{
        faulty::search::{Search, read_errors},
        published::PublishedLog,
    },
    write::Wal,
};

/// The limit on the payload bytes to read after the commit index. The last entry may exceed it.
const UNCOMMITTED_READ_MAX: u64 = 64 << 20;
/// After this many I/O errors, the rest of a flagged segment is left to the scrubber, because each
/// read of a bad sector can take seconds.
const IO_ERRORS_MAX: usize = 16;

/// The evidence of faulty entries that the diagnosis has found.
pub(super) struct Suspects {
    /// The live entries in which a scan found a corrupt payload, sorted by group number and index.
    pub(super) entries: Vec<(GroupNumber, EntryId)>,
    /// The segments that hold these entries, and so must have the damage flag.
    pub(super) segments: Vec<SegmentId>,
    /// The segments that are loaded from their index files although they are known to be damaged.
    pub(super) searched: Vec<SegmentId>,
    /// Those of them whose index file has the damage flag.
    pub(super) flagged: Vec<SegmentId>,
}

impl Suspects {
    /// Reads each `searched` segment once, which records its faulty entries and whether it needs the
    /// damage flag. Returns whether all their live entries are readable. Writes nothing.
    ///
    /// # Errors
    /// As [`unless_damage`].
    pub(super) fn search(&self, wal: &Wal, logs: &[Arc<PublishedLog>]) -> Result<bool> {
        let mut searched = wal.sealed_segments();
        searched.retain(|segment| self.searched.contains(&segment.id()));
        // The damage may lie beneath the page cache, which outlives a process.
        for segment in &searched {
            wal.read_shared.bypass_caches(segment);
        }
        let mut are_all_readable = true;
        for segment in &searched {
            let search = Search::scan(logs, segment, 0, |_| true);
            let has_gap = search.has_gap;
            let mut errors = search.read_others().peekable();
            let is_readable = errors.peek().is_none();
            // The remaining reads record their faulty entries too.
            unless_damage(errors.filter(|e| matches!(e, Error::Io { .. })).take(IO_ERRORS_MAX))?;
            if has_gap || !is_readable {
                wal.read_shared.damaged_segments.insert(segment.id());
            }
            are_all_readable &= is_readable;
        }
        Ok(are_all_readable)
    }

    /// Reads the suspected and the abandoned entries of `logs`, which records those that are faulty.
    /// A flagged segment without any loses its flag, if the log is `is_writable`. Otherwise the
    /// refills and trims that have replaced its faulty entries may not be durable yet.
    ///
    /// # Errors
    /// As [`unless_damage`].
    pub(super) fn read(
        &self,
        wal: &Wal,
        logs: &[Arc<PublishedLog>],
        is_writable: bool,
    ) -> Result<()> {
        for (number, id) in &self.entries {
            if let Ok(at) = logs.binary_search_by_key(number, |log| log.number) {
                unless_damage(logs[at].read(&logs[at].version(), id.index).err())?;
            }
        }
        let damaged = &wal.read_shared.damaged_segments;
        if !is_writable {
            self.searched.iter().for_each(|&segment| damaged.insert(segment));
        }
        for &segment in &self.flagged {
            damaged.set_flagged(segment, true);
        }
        read_abandoned(logs)
    }
}

/// Consumes the errors of reads. Those that have found damage have recorded their faulty entries.
///
/// # Errors
/// One that says nothing about the data, because an entry is then neither verified nor faulty.
fn unless_damage(errors: impl IntoIterator<Item = Error>) -> Result<()> {
    errors
        .into_iter()
        .find(|e| matches!(e, Error::Io { .. }) && !e.shows_loss())
        .map_or(Ok(()), Err)
}

/// Reads the entries that a rewrite has stored without their payload.
fn read_abandoned(logs: &[Arc<PublishedLog>]) -> Result<()> {
    // The index cannot tell them from empty entries, of which every idle group may have one. Each
    // batch is therefore checked once, instead of once per group.
    let mut batches = BTreeMap::new();
    for log in logs {
        let version = log.version();
        for (segment, run) in version.index.empty_rewritten_runs() {
            let batch = batches.entry((segment.id(), run.offset));
            let is_suspect = *batch.or_insert_with(|| log.may_hold_abandoned(segment, run.offset));
            if is_suspect && run.first.index >= version.state.first {
                // The read of an abandoned entry fails, which records it as faulty.
                unless_damage(log.read(&version, run.first.index).err())?;
            }
        }
    }
    Ok(())
}

/// Reads a group's entries after its commit index, if it has one, to detect corruption. The index
/// file of a sealed segment does not reveal new corruption, and a node must not acknowledge an
/// entry whose payload it has lost.
///
/// # Errors
/// As [`unless_damage`].
pub(crate) fn read_uncommitted(wal: &Wal, log: &Arc<PublishedLog>) -> Result<()> {
    let version = log.version();
    let commit = version.state.hard_state.commit;
    if commit > 0 {
        let first = commit.saturating_add(1).max(version.state.first);
        unless_damage(read_errors(log, first..version.state.next, UNCOMMITTED_READ_MAX))?;
    }
    log.resolve_failed_reads(|pause| wal.fs.wait(pause));
    Ok(())
}
