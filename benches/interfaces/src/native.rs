//! `Log` and `Groups`, with which the other interfaces are compared.

use std::path::Path;

use hardlog::{Entry, GroupBatch, Groups, HardState, Log, Options};

use crate::{BATCH_LEN, GROUP_LEN, Operation, RANGE_LEN, Result, check_len, command, ranges};

pub(crate) fn log(operation: Operation, dir: &Path, count: u64) -> Result {
    let (mut log, _) = Log::open(dir, Options::new().create_if_missing(true))?;
    match operation {
        Operation::Write => {
            for range in ranges(count, BATCH_LEN) {
                log.append_commands(1, range.map(|_| command()))?;
                log.sync()?;
            }
        }
        Operation::Open => {}
        Operation::Read => read(&log, count)?,
    }
    Ok(log.close()?)
}

pub(crate) fn groups(operation: Operation, dir: &Path, count: u64) -> Result {
    let (groups, _) = Groups::open(dir, Options::new().create_if_missing(true))?;
    let group_count = count / GROUP_LEN;
    if operation == Operation::Write {
        groups.add_all(1..=group_count)?;
        let writer = groups.writer();
        for index in 1..=GROUP_LEN {
            for keys in ranges(group_count, BATCH_LEN) {
                let mut batch = GroupBatch::new();
                for key in keys {
                    let state = HardState { term: 1, vote: None, commit: index - 1 };
                    batch
                        .group(key)
                        .append([Entry::new(index, 1, command())])
                        .save_hard_state(state);
                }
                writer.syncer().wait(writer.write(&batch)?)?;
            }
        }
    } else {
        let logs = (1..=group_count).map(|key| groups.get(key));
        let logs = logs.collect::<hardlog::Result<Vec<_>>>()?;
        if operation == Operation::Read {
            logs.iter().try_for_each(|log| read(log, GROUP_LEN))?;
        }
    }
    Ok(groups.close()?)
}

fn read(log: &Log, count: u64) -> Result {
    ranges(count, RANGE_LEN).try_for_each(|range| {
        let entries = log.entries(range.clone(), u64::MAX).collect::<hardlog::Result<Vec<_>>>()?;
        check_len(&range, entries.len())
    })
}
