//! A counter in a redb database.
//!
//! Every transaction stores the counter together with the last entry that it includes, so the two
//! agree after any crash. Most transactions are not synced: the Raft log has their commands.

use std::{
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
};

use hardlog_raft::{Bytes, Command, EntryId, FrozenSnapshot, StateMachine};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
};

/// One row: the counter, and the index and term of the last applied entry.
const STATE: TableDefinition<(), (u64, u64, u64)> = TableDefinition::new("state");
/// redb reuses pages only after a synced transaction, so sync whenever this many are unsynced.
const UNSYNCED_MAX: u32 = 16;

/// The node owns one clone and applies commands to it. The application reads another.
#[derive(Clone)]
pub(crate) struct Counter {
    database: Arc<Database>,
    count: u64,
    last_applied: EntryId,
    unsynced: u32,
}

impl Counter {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let database = Arc::new(Database::create(path).map_err(io::Error::other)?);
        let (count, index, term) = read(&database.begin_read().map_err(io::Error::other)?)?;
        Ok(Self { database, count, last_applied: EntryId::new(index, term), unsynced: 0 })
    }

    /// The value in the database, whichever clone has written it.
    pub(crate) fn get(&self) -> io::Result<u64> {
        Ok(read(&self.database.begin_read().map_err(io::Error::other)?)?.0)
    }

    fn store(&mut self, count: u64, id: EntryId, durability: Durability) -> io::Result<()> {
        let mut transaction = self.database.begin_write().map_err(io::Error::other)?;
        transaction.set_durability(durability).map_err(io::Error::other)?;
        let mut table = transaction.open_table(STATE).map_err(io::Error::other)?;
        table.insert((), (count, id.index, id.term)).map_err(io::Error::other)?;
        drop(table);
        transaction.commit().map_err(io::Error::other)?;
        self.count = count;
        self.last_applied = id;
        self.unsynced = if matches!(durability, Durability::None) { self.unsynced + 1 } else { 0 };
        Ok(())
    }
}

fn read(transaction: &ReadTransaction) -> io::Result<(u64, u64, u64)> {
    let table = match transaction.open_table(STATE) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok((0, 0, 0)),
        table => table.map_err(io::Error::other)?,
    };
    Ok(table.get(()).map_err(io::Error::other)?.map_or((0, 0, 0), |row| row.value()))
}

impl StateMachine for Counter {
    fn last_applied(&self) -> Option<EntryId> {
        Some(self.last_applied)
    }

    fn try_apply(&mut self, commands: &[Command]) -> io::Result<Vec<Bytes>> {
        let Some(last) = commands.last() else { return Ok(Vec::new()) };
        let (before, after) = (self.count, self.count + commands.len() as u64);
        let durability =
            if self.unsynced < UNSYNCED_MAX { Durability::None } else { Durability::Immediate };
        self.store(after, EntryId::new(last.index, last.term), durability)?;
        Ok((before + 1..=after).map(|count| count.to_string().into()).collect())
    }

    fn flush(&mut self, applied: EntryId) -> io::Result<()> {
        self.store(self.count, applied, Durability::Immediate)
    }

    /// A read transaction sees none of the later writes, however large the state is.
    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Frozen(self.database.begin_read()))
    }

    fn restore_at(&mut self, id: EntryId, from: &mut dyn Read) -> io::Result<()> {
        let mut count = [0; 8];
        from.read_exact(&mut count)?;
        self.store(u64::from_le_bytes(count), id, Durability::Immediate)
    }

    fn apply(&mut self, _commands: &[Command]) -> Vec<Bytes> {
        unreachable!("the node calls `try_apply` instead")
    }

    fn restore(&mut self, _from: &mut dyn Read) -> io::Result<()> {
        unreachable!("the node calls `restore_at` instead")
    }
}

struct Frozen(Result<ReadTransaction, redb::TransactionError>);

impl FrozenSnapshot for Frozen {
    fn write_to(&self, to: &mut dyn Write) -> io::Result<()> {
        let transaction = self.0.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
        to.write_all(&read(transaction)?.0.to_le_bytes())
    }
}
