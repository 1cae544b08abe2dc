//! The adapter for raft-rs, with one log and with many groups.

use std::path::Path;

use hardlog::Options;
use hardlog_raft_rs::{
    LogStorage, Update, open_groups, open_log,
    raft::{
        GetEntriesContext, Storage,
        eraftpb::{Entry, HardState},
    },
    write_all,
};

use crate::{BATCH_LEN, GROUP_LEN, Operation, RANGE_LEN, Result, check_len, command, ranges};

pub(crate) fn log(operation: Operation, dir: &Path, count: u64) -> Result {
    let (log, _) = open_log(dir, Options::new().create_if_missing(true))?;
    let mut storage = LogStorage::new(log)?;
    match operation {
        Operation::Write => {
            for range in ranges(count, BATCH_LEN) {
                let state = state_before(range.start);
                let entries: Vec<_> = range.map(entry).collect();
                let ticket = storage.write(update(&entries, &state))?;
                storage.log().syncer().wait(ticket)?;
            }
        }
        Operation::Open => {}
        Operation::Read => read(&storage, count)?,
    }
    Ok(storage.close()?)
}

pub(crate) fn groups(operation: Operation, dir: &Path, count: u64) -> Result {
    let (groups, _) = open_groups(dir, Options::new().create_if_missing(true))?;
    let keys = 1..=count / GROUP_LEN;
    if operation == Operation::Write {
        groups.add_all(keys.clone())?;
    }
    let storages = keys.map(|key| Ok(LogStorage::new(groups.get(key)?)?));
    let mut storages = storages.collect::<Result<Vec<_>>>()?;
    match operation {
        Operation::Write => {
            let syncer = groups.writer().syncer();
            for index in 1..=GROUP_LEN {
                let (entries, state) = ([entry(index)], state_before(index));
                for some in storages.chunks_mut(BATCH_LEN.try_into()?) {
                    let updates = some.iter_mut().map(|it| (it, update(&entries, &state)));
                    syncer.wait(write_all(&groups, updates)?)?;
                }
            }
        }
        Operation::Open => {}
        Operation::Read => storages.iter().try_for_each(|storage| read(storage, GROUP_LEN))?,
    }
    drop(storages);
    Ok(groups.close()?)
}

fn entry(index: u64) -> Entry {
    Entry { index, term: 1, data: command().into(), ..Entry::default() }
}

fn state_before(index: u64) -> HardState {
    HardState { term: 1, commit: index - 1, ..HardState::default() }
}

fn update<'a>(entries: &'a [Entry], state: &'a HardState) -> Update<'a> {
    Update { snapshot: None, entries, hard_state: Some(state) }
}

fn read(storage: &LogStorage, count: u64) -> Result {
    ranges(count, RANGE_LEN).try_for_each(|range| {
        let context = GetEntriesContext::empty(false);
        check_len(&range, storage.entries(range.start, range.end, None, context)?.len())
    })
}
