//! Opens a log directory, and records a possibly lost vote so that no node starts on it.
//!
//! A truncated segment, for example from an interrupted copy, may have contained a synced vote. The
//! log records that itself. These functions also store it in a slot, which outlasts an export and
//! which earlier releases read.

use std::path::Path;

use hardlog::{Batch, Class, Error, Groups, Log, Options, RecoveryReport, Result};

use crate::{
    loss::Loss,
    recovery::{RECOVERY_SLOT, TAIL_LOST, VOTE_LOST, is_vote_lost, reserve_batch, warn_unreserved},
    release::open_after_release,
};

/// Opens the log of a node.
///
/// This is `Log::open`, except that it records `RecoveryReport::vote_maybe_lost` in the log. No node
/// then starts on that log; see [`accept_lost_vote`]. If a store of this process was dropped but has
/// not released the log yet, the call waits for that.
///
/// # Errors
/// Those of `Log::open`, and write errors if the record cannot be stored.
pub fn open_log(dir: impl AsRef<Path>, options: Options) -> Result<(Log, RecoveryReport)> {
    let (mut log, report) = open_after_release(|| Log::open(&dir, options.clone()))?;
    if report.vote_maybe_lost() {
        log.save_meta(RECOVERY_SLOT, Class::Ordered, VOTE_LOST)?;
        // DURABILITY: the next open does not set the slot.
        log.sync()?;
    }
    Ok((log, report))
}

/// As [`open_log`], for a directory of many groups. A truncation affects every group.
///
/// # Errors
/// Those of `Groups::open`, and write errors if the record cannot be stored.
pub fn open_groups(dir: impl AsRef<Path>, options: Options) -> Result<(Groups, RecoveryReport)> {
    let (groups, report) = open_after_release(|| Groups::open(&dir, options.clone()))?;
    if !report.vote_maybe_lost() {
        return Ok((groups, report));
    }
    let added = groups.list().into_iter().map(|group| groups.get(group.key));
    // A slot would make an unused default log count as used, and its loss would then fail every
    // backup. Should the application use that log later, the engine's own record still stops it.
    let default_log = Some(groups.default_log()).filter(|log| !log.as_ref().is_ok_and(is_blank));
    let mut last = None;
    for log in added.chain(default_log) {
        let mut log = match log {
            // No node can start on a corrupt group.
            Err(Error::Corrupt(_)) => continue,
            other => other?,
        };
        log.save_meta(RECOVERY_SLOT, Class::Ordered, VOTE_LOST)?;
        last = Some(log);
    }
    // DURABILITY: the next open does not set the slots. One sync covers all groups.
    last.map_or(Ok(()), |log| log.sync())?;
    Ok((groups, report))
}

/// Whether a log stores nothing.
fn is_blank(log: &Log) -> bool {
    log.last_id().is_none()
        && log.hard_state().term == 0
        && log.snapshot_mark().is_none()
        && log.reader().metas().is_empty()
}

/// Lets a node start on a log that may have lost a vote. Does nothing on other logs.
///
/// Call this only if you know that the node is the only member of its group. The log cannot show
/// that, because the truncation may have removed the entries that added other members. With other
/// voters, this node could lead beside their leader, or vote twice in one term. A learner could keep
/// lost entries whose ids this node gives to new ones.
///
/// In a directory of many groups, call it for the default log too, or no group can be added.
///
/// # Errors
/// Those of `Log::save_meta`.
pub fn accept_lost_vote(log: &mut Log) -> Result<()> {
    if is_vote_lost(log) {
        // DURABILITY: needs no sync. If this write is lost, the node refuses to start again.
        let mut batch = Batch::new();
        log.write(batch.save_meta(RECOVERY_SLOT, Class::Ordered, TAIL_LOST).acknowledge_loss())?;
    }
    Ok(())
}

/// Prepares a log for a store: reports a dropped tail, and creates the slot in which a repair
/// records a lost vote.
pub fn prepare_log(log: &mut Log) {
    if Loss::of(log) == Loss::Tail {
        tracing::info!(
            log = %log.log_id(),
            from_index = log.maybe_lost(),
            "writes at the end of the log were dropped, which is normal after a power cut"
        );
    }
    if let Some(batch) = reserve_batch(log)
        && let Err(error) = log.write(&batch)
    {
        warn_unreserved(&error);
    }
}
