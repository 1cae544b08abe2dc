//! Opens a log directory, and lets an operator accept a vote that it may have lost.

use std::path::Path;

use hardlog::{Batch, Class, Groups, Log, Options, RecoveryReport, Result};

use crate::{
    loss::Loss,
    recovery::{RECOVERY_SLOT, TAIL_LOST, reserve_batch},
    release::open_after_release,
};

/// Opens the log of a node.
///
/// This is `Log::open`, except that it waits for a store of this process that was dropped but has
/// not released the log yet. No node starts on a log that may have lost a vote, as after an
/// interrupted copy; see [`accept_lost_vote`].
///
/// # Errors
/// Those of `Log::open`.
pub fn open_log(dir: impl AsRef<Path>, options: Options) -> Result<(Log, RecoveryReport)> {
    open_after_release(|| Log::open(&dir, options.clone()))
}

/// As [`open_log`], for a directory of many groups. A truncation affects every group.
///
/// # Errors
/// Those of `Groups::open`.
pub fn open_groups(dir: impl AsRef<Path>, options: Options) -> Result<(Groups, RecoveryReport)> {
    open_after_release(|| Groups::open(&dir, options.clone()))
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
    if Loss::of(log) == Loss::Vote {
        // DURABILITY: needs no sync. If this write is lost, the node refuses to start again.
        let mut batch = Batch::new();
        log.write(batch.save_meta(RECOVERY_SLOT, Class::Ordered, TAIL_LOST).acknowledge_loss())?;
    }
    Ok(())
}

/// Prepares a log for a store: reports a dropped tail, and creates [`RECOVERY_SLOT`], so that the
/// application cannot use up all slots.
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
        // The node still starts, because it could not free a full disk otherwise.
        tracing::warn!(%error, "cannot create the recovery slot; the next start tries again");
    }
}
