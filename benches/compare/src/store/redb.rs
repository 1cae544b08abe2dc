//! Adapter for redb: a table keyed by index, with one transaction per append.

use std::{
    path::Path,
    sync::{Mutex, PoisonError},
};

use bytes::Bytes;
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

use super::{Result, Store, Sync, payload_len, value};

const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");

struct Redb {
    db: Database,
    /// The next index. The mutex adds no contention, because redb allows only one writer at a time.
    next: Mutex<u64>,
}

pub(super) fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let db = Database::create(dir.join("log.redb"))?;
    let writing = db.begin_write()?;
    let last = writing.open_table(LOG)?.last()?.map_or(0, |(index, _)| index.value());
    writing.commit()?;
    Ok(Box::new(Redb { db, next: Mutex::new(last + 1) }))
}

impl Redb {
    fn write(
        &self,
        sync: Sync,
        work: impl FnOnce(&mut redb::Table<'_, u64, &'static [u8]>) -> Result<()>,
    ) -> Result<()> {
        let mut writing = self.db.begin_write()?;
        let durability = if sync == Sync::Yes { Durability::Immediate } else { Durability::None };
        writing.set_durability(durability)?;
        work(&mut writing.open_table(LOG)?)?;
        Ok(writing.commit()?)
    }
}

/// Removes the entries one by one. `retain_in` keeps every page that it allocates until the
/// transaction ends, which takes 34 GiB of disk and 90 seconds for half of a 1 GiB log.
fn remove(
    log: &mut redb::Table<'_, u64, &'static [u8]>,
    range: impl redb::KeyRange<u64>,
) -> Result<()> {
    let indices: Vec<_> =
        log.range(range)?.map(|found| Ok(found?.0.value())).collect::<Result<_>>()?;
    for index in indices {
        log.remove(index)?;
    }
    Ok(())
}

impl Store for Redb {
    fn append(&self, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()> {
        *self.next.lock().unwrap_or_else(PoisonError::into_inner) = first + payloads.len() as u64;
        self.write(sync, |log| {
            for (index, payload) in (first..).zip(payloads) {
                log.insert(index, value(payload).as_slice())?;
            }
            Ok(())
        })
    }

    fn commit(&self, payload: &Bytes) -> Result<()> {
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        self.write(Sync::Yes, |log| {
            log.insert(*next, value(payload).as_slice())?;
            Ok(())
        })?;
        *next += 1;
        Ok(())
    }

    fn read(&self, index: u64) -> Result<usize> {
        let log = self.db.begin_read()?.open_table(LOG)?;
        payload_len(log.get(index)?.ok_or("no such entry")?.value())
    }

    fn scan(&self, first: u64, last: u64) -> Result<u64> {
        let log = self.db.begin_read()?.open_table(LOG)?;
        let mut sum = 0;
        for found in log.range(first..=last)? {
            sum += payload_len(found?.1.value())? as u64;
        }
        Ok(sum)
    }

    fn trim_prefix(&self, to: u64, sync: Sync) -> Result<()> {
        self.write(sync, |log| remove(log, ..to))
    }

    fn trim_tail(&self, from: u64) -> Result<()> {
        self.write(Sync::No, |log| remove(log, from..))
    }

    fn close(self: Box<Self>) -> Result<()> {
        // A durable commit also makes all earlier non-durable commits durable.
        self.write(Sync::Yes, |_| Ok(()))
    }
}
