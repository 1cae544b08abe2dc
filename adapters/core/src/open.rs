//! Opens a log directory, and lets an operator accept a vote that it may have lost.

use std::path::Path;

use hardlog::{
    Class, Groups, Log, Options, RecoveryReport, Result,
    internal::{Client, slots::VOTE_IN_DOUBT},
};

use crate::{
    loss::{Loss, RECOVERY_SLOT, is_recovering},
    recovery::begin_batch,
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
        log.write(begin_batch(log).acknowledge_loss())?;
    }
    Ok(())
}

/// Prepares a log for a store: reports a dropped tail, and marks the log as the adapter's. That
/// creates [`RECOVERY_SLOT`] before the application can use up all slots.
pub fn prepare_log(log: &mut Log, client: Client) {
    if Loss::of(log) == Loss::Tail {
        tracing::info!(
            log = %log.log_id(),
            from_index = log.maybe_lost(),
            "writes at the end of the log were dropped, which is normal after a power cut"
        );
    }
    // The slot of an earlier release may be the only record of a lost vote. No node starts then.
    let has_lost_vote = log.meta(RECOVERY_SLOT).is_some_and(|value| value == VOTE_IN_DOUBT);
    if has_lost_vote || Client::of(|key| log.meta(key)).is_some() {
        return;
    }
    // DURABILITY: needs no sync. The sync of the node's next vote includes it.
    let mark = client.mark(is_recovering(&log.reader()));
    if let Err(error) = log.save_meta(RECOVERY_SLOT, Class::Ordered, &mark) {
        // The node still starts, because it could not free a full disk otherwise.
        tracing::warn!(%error, "cannot mark the log as the adapter's; the next start tries again");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hardlog::{DataLoss, fs::sim::SimFs, types::META_SLOTS_MAX};

    use super::*;
    use crate::recovery::finish_batch;

    fn options() -> Options {
        Options::new().segment_size(64 << 10).background(false)
    }

    /// Returns a log of an earlier release, whose application uses all other slots.
    fn unmarked(disk: &SimFs, record: &[u8]) -> Log {
        let mut log = Log::create_on(Arc::new(disk.clone()), options()).unwrap();
        for key in 1..META_SLOTS_MAX as u64 {
            log.save_meta(key, Class::Ordered, b"own").unwrap();
        }
        log.save_meta(RECOVERY_SLOT, Class::Ordered, record).unwrap();
        log
    }

    fn client_of(log: &Log) -> Option<Client> {
        Client::of(|key| log.meta(key))
    }

    #[test]
    fn the_mark_takes_no_slot_and_keeps_the_record_of_a_loss() {
        let records: [(&[u8], _); 3] =
            [(&[], None), (&[1], Some(DataLoss::UnprovenTail)), (&[2], Some(DataLoss::Vote))];
        for client in [Client::Openraft, Client::RaftRs] {
            for (record, loss) in records {
                let mut log = unmarked(&SimFs::new(1), record);
                let before = Loss::of(&log);
                prepare_log(&mut log, client);
                assert_eq!((log.data_loss(), Loss::of(&log)), (loss, before));
                accept_lost_vote(&mut log).unwrap();
                prepare_log(&mut log, client);
                assert_eq!(client_of(&log), Some(client));
                log.write(&begin_batch(&log)).unwrap();
                assert_eq!((client_of(&log), Loss::of(&log)), (Some(client), Loss::Tail));
                log.write(&finish_batch(&log)).unwrap();
                assert_eq!((client_of(&log), Loss::of(&log)), (Some(client), Loss::None));
            }
        }
    }

    #[test]
    fn a_log_without_room_for_the_mark_gets_it_at_a_later_start() {
        let disk = SimFs::new(1);
        let mut log = unmarked(&disk, &[]);
        disk.set_capacity(Some(0));
        while log.append_commands(1, [vec![0; 1000]]).is_ok() {}
        while log.save_meta(1, Class::Ordered, b"own").is_ok() {}
        prepare_log(&mut log, Client::RaftRs);
        assert_eq!(client_of(&log), None);
        disk.set_capacity(None);
        log.close().unwrap();
        let (mut log, _) = Log::open_on(Arc::new(disk), options()).unwrap();
        prepare_log(&mut log, Client::RaftRs);
        assert_eq!(client_of(&log), Some(Client::RaftRs));
    }
}
