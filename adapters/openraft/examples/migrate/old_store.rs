//! The application before the migration: an account balance and its Raft log in one redb database,
//! behind openraft 0.9's `RaftStorage`. The migration changes nothing in this file.

use std::{io::Cursor, ops::RangeBounds, path::Path, sync::Arc};

use hardlog_openraft::BoxError;
use openraft09::{
    AnyError, BasicNode, Entry, EntryPayload, LogId, LogState, RaftLogReader, RaftSnapshotBuilder,
    Snapshot, SnapshotMeta, StorageError, StorageIOError, StoredMembership, Vote,
    storage::RaftStorage,
};
use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

openraft09::declare_raft_types!(pub(crate) Types: D = u64, R = u64);

pub(crate) type Result<T, E = StorageError<u64>> = std::result::Result<T, E>;
pub(crate) type Members = StoredMembership<u64, BasicNode>;
pub(crate) type Meta = SnapshotMeta<u64, BasicNode>;
pub(crate) type Data = Box<Cursor<Vec<u8>>>;

const LOG: TableDefinition<u64, Vec<u8>> = TableDefinition::new("log");
const VALUES: TableDefinition<&str, Vec<u8>> = TableDefinition::new("values");

#[derive(Clone)]
pub(crate) struct OldStore(Arc<Database>);

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    applied: Option<LogId<u64>>,
    members: Members,
}

fn failed(error: impl ToString) -> StorageError<u64> {
    StorageIOError::write(AnyError::error(error)).into()
}

fn put(transaction: &WriteTransaction, key: &str, value: &impl Serialize) -> Result<(), BoxError> {
    transaction.open_table(VALUES)?.insert(key, serde_json::to_vec(value)?)?;
    Ok(())
}

#[expect(clippy::result_large_err, reason = "openraft's error type")]
impl OldStore {
    pub(crate) fn create(path: &Path) -> Result<Self, BoxError> {
        Ok(Self(Arc::new(Database::create(path)?)))
    }

    fn read<T>(&self, read: impl FnOnce(ReadTransaction) -> Result<T, BoxError>) -> Result<T> {
        read(self.0.begin_read().map_err(failed)?).map_err(failed)
    }

    fn write(&self, write: impl FnOnce(&WriteTransaction) -> Result<(), BoxError>) -> Result<()> {
        let transaction = self.0.begin_write().map_err(failed)?;
        write(&transaction).map_err(failed)?;
        transaction.commit().map_err(failed)
    }

    fn get<T: DeserializeOwned + Default>(&self, key: &str) -> Result<T> {
        self.read(|transaction| match transaction.open_table(VALUES)?.get(key)? {
            Some(bytes) => Ok(serde_json::from_slice(&bytes.value())?),
            None => Ok(T::default()),
        })
    }
}

impl RaftLogReader<Types> for OldStore {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry<Types>>> {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        self.read(|transaction| {
            let rows = transaction.open_table(LOG)?.range_owned(bounds)?;
            rows.map(|row| Ok(serde_json::from_slice(&row?.1.value())?)).collect()
        })
    }
}

impl RaftSnapshotBuilder<Types> for OldStore {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>> {
        let account: Account = self.get("account")?;
        let data = serde_json::to_vec(&account).map_err(failed)?;
        let snapshot_id = account.applied.unwrap_or_default().to_string();
        let meta =
            Meta { last_log_id: account.applied, last_membership: account.members, snapshot_id };
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

impl RaftStorage<Types> for OldStore {
    type LogReader = Self;
    type SnapshotBuilder = Self;

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<()> {
        self.write(|transaction| put(transaction, "vote", vote))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>> {
        self.get("vote")
    }

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        let last = self.try_get_log_entries(..).await?.pop().map(|entry| entry.log_id);
        let last_purged_log_id = self.get("purged")?;
        Ok(LogState { last_purged_log_id, last_log_id: last.or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn append_to_log<I: IntoIterator<Item = Entry<Types>>>(
        &mut self,
        entries: I,
    ) -> Result<()> {
        self.write(|transaction| {
            let mut log = transaction.open_table(LOG)?;
            for entry in entries {
                log.insert(entry.log_id.index, serde_json::to_vec(&entry)?)?;
            }
            Ok(())
        })
    }

    async fn delete_conflict_logs_since(&mut self, id: LogId<u64>) -> Result<()> {
        self.write(|transaction| Ok(transaction.open_table(LOG)?.retain(|at, _| at < id.index)?))
    }

    async fn purge_logs_upto(&mut self, id: LogId<u64>) -> Result<()> {
        self.write(|transaction| {
            transaction.open_table(LOG)?.retain(|at, _| at > id.index)?;
            put(transaction, "purged", &id)
        })
    }

    async fn last_applied_state(&mut self) -> Result<(Option<LogId<u64>>, Members)> {
        self.get("account").map(|account: Account| (account.applied, account.members))
    }

    async fn apply_to_state_machine(&mut self, entries: &[Entry<Types>]) -> Result<Vec<u64>> {
        let mut account: Account = self.get("account")?;
        let mut balances = Vec::new();
        for entry in entries {
            account.applied = Some(entry.log_id);
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(deposit) => account.balance += deposit,
                EntryPayload::Membership(new) => {
                    account.members = Members::new(account.applied, new.clone())
                }
            }
            balances.push(account.balance);
        }
        self.write(|transaction| put(transaction, "account", &account))?;
        Ok(balances)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Data> {
        Ok(Data::default())
    }

    async fn install_snapshot(&mut self, _: &Meta, data: Data) -> Result<()> {
        let account: Account = serde_json::from_slice(data.get_ref()).map_err(failed)?;
        self.write(|transaction| put(transaction, "account", &account))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>> {
        self.build_snapshot().await.map(Some)
    }
}
