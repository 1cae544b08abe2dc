//! Opens a log directory, and lets an operator accept a vote that it may have lost.

use std::path::Path;

use hardlog::{
    Class, Error, Groups, HardState, Log, Options, RecoveryReport, Result, inspect::Client,
    internal::slots::VOTE_IN_DOUBT,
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
/// Set `Options::create_if_missing` only for a member's first start. It is refused once the log has
/// an entry or a vote, because a node would otherwise start empty whenever its volume is missing.
///
/// # Errors
/// Those of `Log::open`; `Exists` for a used log with `create_if_missing`.
pub fn open_log(dir: impl AsRef<Path>, options: Options) -> Result<(Log, RecoveryReport)> {
    let opened = open_after_release(|| Log::open(&dir, options.clone()))?;
    check_first_start(dir.as_ref(), &options, || is_used(&opened.0))?;
    Ok(opened)
}

/// As [`open_log`], for a directory of many groups. A truncation affects every group.
///
/// # Errors
/// Those of `Groups::open`; `Exists` with `create_if_missing` if any group is used.
pub fn open_groups(dir: impl AsRef<Path>, options: Options) -> Result<(Groups, RecoveryReport)> {
    let (groups, report) = open_after_release(|| Groups::open(&dir, options.clone()))?;
    check_first_start(dir.as_ref(), &options, || {
        let added = groups.list().into_iter().map(|group| groups.get(group.key));
        added.chain([groups.default_log()]).any(|log| log.map_or(true, |log| is_used(&log)))
    })?;
    Ok((groups, report))
}

/// Fails if `options` would create a log, although the node has one that it has used.
pub(crate) fn check_first_start(
    dir: &Path,
    options: &Options,
    is_used: impl FnOnce() -> bool,
) -> Result<()> {
    if options.creates_if_missing() && is_used() {
        let found = "with entries or a vote: remove Options::create_if_missing, which is only for \
                     the first start";
        return Err(Error::Exists { path: dir.to_owned(), found: found.to_owned() });
    }
    Ok(())
}

/// Whether a log has ever held an entry or a vote.
pub(crate) fn is_used(log: &Log) -> bool {
    log.last_id().is_some()
        || log.hard_state() != HardState::default()
        || log.metas().iter().any(|(_, class, _)| *class == Class::Promise)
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
    use std::{collections::BTreeSet, fs, sync::Arc};

    use hardlog::{DataLoss, fs::sim::SimFs, types::META_SLOTS_MAX};

    use super::*;
    use crate::{migration::MigrateOnce, recovery::finish_batch};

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

    /// The public functions of the adapters that open a directory, and so could create one.
    #[test]
    fn every_function_that_opens_a_directory_refuses_to_create_after_the_first_start() {
        type Open = fn(&Path, Options) -> Option<Log>;
        let functions: [(&str, Open); 3] = [
            ("open_groups", |dir, options| {
                let (groups, _) = open_groups(dir, options).ok()?;
                groups.get(1).or_else(|_| groups.add(1)).ok()
            }),
            ("open_log", |dir, options| Some(open_log(dir, options).ok()?.0)),
            ("open_or_migrate", |dir, options| {
                let once = MigrateOnce::begin(dir, options, dir.with_file_name("old"));
                Some(once.and_then(MigrateOnce::finish).ok()?.0)
            }),
        ];
        let listed = functions.map(|(name, _)| name.to_owned());
        assert_eq!(opening_functions(), BTreeSet::from(listed));
        let uses: [fn(&mut Log) -> Result<hardlog::Ticket>; 3] = [
            |log| log.save_term(1),
            |log| log.save_meta(1, Class::Promise, b"vote"),
            |log| log.append_commands(0, ["entry"]),
        ];
        for (name, open) in functions {
            for use_log in uses {
                let root = tempfile::tempdir().unwrap();
                let dir = root.path().join("volume/log");
                let creating = options().create_if_missing(true);
                assert!(open(&dir, options()).is_none() && !root.path().join("volume").exists());
                // A first start that has failed can be repeated.
                prepare_log(&mut open(&dir, creating.clone()).unwrap(), Client::RaftRs);
                let mut log = open(&dir, creating.clone()).unwrap();
                use_log(&mut log).and_then(|_| log.sync()).unwrap();
                drop(log);
                assert!(open(&dir, creating).is_none(), "{name}");
                assert!(open(&dir, options()).is_some(), "{name}");
            }
        }
    }

    /// Returns the names of the adapters' public functions that return a log with its report.
    fn opening_functions() -> BTreeSet<String> {
        let adapters = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut paths =
            ["core", "openraft", "raft-rs"].map(|it| adapters.join(it).join("src")).to_vec();
        let mut names = BTreeSet::new();
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let text = fs::read_to_string(path).unwrap().replace("pub async fn ", "pub fn ");
            let code = text.split("mod tests {").next().unwrap();
            let signatures = code.split("pub fn ").skip(1).filter_map(|it| it.split('{').next());
            let opening = signatures.filter(|it| it.contains("RecoveryReport"));
            names.extend(opening.filter_map(|it| it.split(['(', '<']).next()).map(str::to_owned));
        }
        names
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
