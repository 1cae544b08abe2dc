//! An open directory with the handles of all its logs, opened as a single log or as groups.

use std::{collections::BTreeMap, io::Write, sync::Arc};

use hardlog::{EntryId, Error, Groups, Log, Options, RecoveryReport, SnapshotMark, fs::Fs};
use hardlog_effort::payloads::Payloads;

use super::history::Key;

pub(super) struct Store {
    /// The logs that are not corrupt. It includes the key `None`.
    pub(super) logs: BTreeMap<Key, Log>,
    pub(super) groups: Option<Groups>,
    pub(super) report: RecoveryReport,
}

impl Store {
    pub(super) fn open(fs: Arc<dyn Fs>, options: Options, as_groups: bool) -> Result<Self, Error> {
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

    pub(super) fn default_log(&self) -> &Log {
        &self.logs[&None]
    }

    pub(super) fn log(&mut self, key: Key) -> &mut Log {
        self.logs.get_mut(&key).expect("the model has only groups with a handle")
    }

    /// The keys of all groups in ascending order, including corrupt ones.
    pub(super) fn keys(&self) -> Vec<Key> {
        let added = self.groups.iter().flat_map(Groups::list).map(|info| Some(info.key));
        let mut keys: Vec<_> = added.chain([None]).collect();
        keys.sort_unstable();
        keys
    }

    pub(super) fn close(mut self) -> Result<(), Error> {
        match self.groups {
            Some(groups) => groups.close(),
            None => self.logs.remove(&None).map_or(Ok(()), Log::close),
        }
    }
}

pub(super) fn write_snapshot(key: Key, log: &Log, id: EntryId) -> Result<SnapshotMark, Error> {
    let mut file = log.snapshots().begin(id, &snapshot_meta(key))?;
    file.write_all(&snapshot_payload(key, id))?;
    file.commit()
}

/// Depends only on the group and the entry, as a real snapshot does. Some span several chunks.
pub(super) fn snapshot_payload(key: Key, id: EntryId) -> Vec<u8> {
    let len = [0, 32, 640, 4096, 4128, 9600][usize::try_from(id.index % 6).unwrap_or(0)];
    let group = key.map_or(0, |key| key + 1);
    Payloads::colliding(id.index).distinct(group << 32 | id.term, len)
}

pub(super) fn snapshot_meta(key: Key) -> Vec<u8> {
    format!("the configuration of {key:?}").into_bytes()
}
