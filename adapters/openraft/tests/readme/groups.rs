use std::path::Path;

use hardlog_openraft::hardlog::{self, Groups, Options};
use hardlog_openraft::v0_9::{Config, message_pack::LogStore}; // or v0_10
use hardlog_openraft::{Error, open_groups};

type Stores<C> = Vec<LogStore<C>>;

/// Run once for a new member, from a separate command. Never call it because the log is missing.
fn init(dir: &Path, keys: &[u64]) -> hardlog::Result<()> {
    let groups = Groups::create(dir, Options::new())?;
    groups.add_all(keys.iter().copied())?;
    groups.close()
}

/// Run at every start.
fn open<C: Config>(dir: &Path, keys: &[u64]) -> Result<(Groups, Stores<C>), Error> {
    let (groups, _report) = open_groups(dir, Options::new())?;
    let stores = keys.iter().map(|key| LogStore::open(groups.get(*key)?));
    let stores = stores.collect::<Result<_, _>>()?;
    Ok((groups, stores))
}
