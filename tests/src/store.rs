//! An open directory with the handles of all its logs, opened as a single log or as groups.

pub(crate) mod reads;

use std::{collections::BTreeMap, io::Write, sync::Arc};

use hardlog::{EntryId, Error, Groups, Log, Options, RecoveryReport, SnapshotMark, fs::Fs};
use hardlog_effort::payloads::Payloads;

use crate::{
    history::{History, Key, State},
    view::{Op, batch_of},
};

pub(crate) struct Store {
    /// The logs that are not corrupt. It includes the key `None`.
    pub(crate) logs: BTreeMap<Key, Log>,
    pub(crate) groups: Option<Groups>,
    pub(crate) report: RecoveryReport,
}

impl Store {
    pub(crate) fn open(fs: Arc<dyn Fs>, options: Options, as_groups: bool) -> Result<Self, Error> {
        if !as_groups {
            let (log, report) = Log::open_on(fs, options)?;
            return Ok(Self { logs: [(None, log)].into(), groups: None, report });
        }
        let (groups, report) = Groups::open_on(fs, options)?;
        let mut logs = BTreeMap::from([(None, groups.default_log()?)]);
        for info in groups.list().into_iter().filter(|info| info.damage.is_none()) {
            logs.insert(Some(info.key), groups.get(info.key)?);
        }
        Ok(Self { logs, groups: Some(groups), report })
    }

    pub(crate) fn default_log(&self) -> &Log {
        &self.logs[&None]
    }

    pub(crate) fn log(&mut self, key: Key) -> &mut Log {
        self.logs.get_mut(&key).expect("the model has only groups with a handle")
    }

    /// The keys of all groups in ascending order, including corrupt ones.
    pub(crate) fn keys(&self) -> Vec<Key> {
        let added = self.groups.iter().flat_map(Groups::list).map(|info| Some(info.key));
        let mut keys: Vec<_> = added.chain([None]).collect();
        keys.sort_unstable();
        keys
    }

    /// Writes one batch, through a log's own handle if it has only one part.
    pub(crate) fn write(&mut self, batch: &[(Key, Vec<Op>)]) -> Result<(), Error> {
        if let (Some(groups), 2..) = (&self.groups, batch.len()) {
            return write_together(groups, &mut self.logs, batch);
        }
        batch.iter().try_for_each(|(key, ops)| self.log(*key).write(&batch_of(ops)).map(drop))
    }

    /// Records an attempt to reach `state` by adding or removing groups, and takes the missing
    /// handles. A success is durable, and even a failure can take effect.
    pub(crate) fn record_groups(&mut self, history: &mut History, state: State, is_ok: bool) {
        if is_ok || self.keys().iter().eq(state.keys()) {
            history.push(state);
        } else {
            history.push_unknown(state);
        }
        if is_ok {
            history.acknowledge(history.current());
        }
        let Some(groups) = &self.groups else { return };
        for &key in history.state().keys().flatten() {
            let take = || groups.get(key).expect("the store has every group of the model");
            self.logs.entry(Some(key)).or_insert_with(take);
        }
    }

    pub(crate) fn close(mut self) -> Result<(), Error> {
        match self.groups {
            Some(groups) => groups.close(),
            None => self.logs.remove(&None).map_or(Ok(()), Log::close),
        }
    }
}

/// Writes the changes of several groups as one batch.
pub(crate) fn write_together(
    groups: &Groups,
    logs: &mut BTreeMap<Key, Log>,
    batch: &[(Key, Vec<Op>)],
) -> Result<(), Error> {
    let batches: BTreeMap<_, _> = batch.iter().map(|(key, ops)| (*key, batch_of(ops))).collect();
    groups.write(logs.iter_mut().filter_map(|(key, log)| Some((log, batches.get(key)?)))).map(drop)
}

pub(crate) fn write_snapshot(key: Key, log: &Log, id: EntryId) -> Result<SnapshotMark, Error> {
    let mut file = log.snapshots().begin(id, &snapshot_meta(key))?;
    file.write_all(&snapshot_payload(key, id))?;
    file.commit()
}

/// Depends only on the group and the entry, as a real snapshot does. Some span several chunks.
pub(crate) fn snapshot_payload(key: Key, id: EntryId) -> Vec<u8> {
    let len = [0, 32, 640, 4096, 4128, 9600][usize::try_from(id.index % 6).unwrap_or(0)];
    let group = key.map_or(0, |key| key + 1);
    Payloads::colliding(id.index).distinct(group << 32 | id.term, len)
}

pub(crate) fn snapshot_meta(key: Key) -> Vec<u8> {
    format!("the configuration of {key:?}").into_bytes()
}
