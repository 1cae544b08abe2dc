//! Multi-group adapter for hardlog: one directory, with one `Log` per group.

use std::{ops::Range, path::Path};

use bytes::Bytes;
use hardlog::{Entry, Groups, Log, Options};

use super::store::Store;
use crate::store::Result;

struct Hardlog {
    groups: Groups,
    logs: Vec<Log>,
}

pub(super) fn open(dir: &Path, groups: u64) -> Result<Box<dyn Store>> {
    let (store, logs) = if dir.read_dir()?.next().is_some() {
        let (store, _) = Groups::open(dir, Options::new())?;
        let logs = (0..groups).map(|group| store.get(group)).collect::<Result<Vec<_>, _>>()?;
        (store, logs)
    } else {
        let store = Groups::create(dir, Options::new())?;
        let logs = store.add_all(0..groups)?;
        (store, logs)
    };
    Ok(Box::new(Hardlog { groups: store, logs }))
}

impl Store for Hardlog {
    fn append(&mut self, group: u64, index: u64, payload: Bytes) -> Result<()> {
        self.logs[usize::try_from(group)?].append(&[Entry::new(index, 1, payload)])?;
        Ok(())
    }

    fn entries(&self, group: u64, range: Range<u64>, max_bytes: u64) -> Result<Vec<Bytes>> {
        let log = &self.logs[usize::try_from(group)?];
        log.entries(range, max_bytes).map(|entry| Ok(entry?.payload)).collect()
    }

    fn close(self: Box<Self>) -> Result<()> {
        drop(self.logs);
        Ok(self.groups.close()?)
    }
}
