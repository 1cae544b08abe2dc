//! The adapter for openraft 0.10, with its default codec and its own thread.

use std::path::Path;

use hardlog::Options;
use hardlog_openraft::{open_log, v0_10::message_pack::LogStore};
use openraft::{
    LogId, RaftLogReader,
    entry::RaftEntry,
    storage::{RaftLogStorage, RaftLogStorageExt},
    type_config::alias::{EntryOf, LeaderIdOf, VoteOf},
    vote::RaftLeaderId,
};

use crate::{BATCH_LEN, Operation, RANGE_LEN, Result, check_len, command, ranges};

openraft::declare_raft_types!(Types: D = String, R = ());

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn log(operation: Operation, dir: &Path, count: u64) -> Result {
    let (log, _) = open_log(dir, Options::new().create_if_missing(true))?;
    let mut store = LogStore::<Types>::open(log)?;
    // openraft counts from 0.
    let id = |number: u64| LogId::new(LeaderIdOf::<Types>::new(1, 1), number - 1);
    match operation {
        Operation::Write => {
            store.save_vote(&VoteOf::<Types>::new_committed(1, 1)).await?;
            for range in ranges(count, BATCH_LEN) {
                let last = id(range.end - 1);
                let entry = |number| EntryOf::<Types>::new_normal(id(number), command().to_owned());
                store.blocking_append(range.map(entry)).await?;
                store.save_committed(Some(last)).await?;
            }
        }
        Operation::Open => {}
        Operation::Read => {
            let mut reader = store.get_log_reader().await;
            for range in ranges(count, RANGE_LEN) {
                let entries = reader.try_get_log_entries(range.start - 1..range.end - 1).await?;
                check_len(&range, entries.len())?;
            }
        }
    }
    let handle = store.handle();
    drop(store);
    Ok(handle.close().await?)
}
