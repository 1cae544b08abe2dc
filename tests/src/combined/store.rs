//! An open directory with the handles of all its logs, opened as a single log or as groups.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    sync::Arc,
};

use hardlog::{EntryId, Error, Groups, Log, Options, RecoveryReport, SnapshotMark, fs::Fs};

use super::{
    Check,
    history::{Key, Recovered, Tolerance},
};
use crate::view::View;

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

    /// The keys of all added groups, including corrupt ones.
    pub(super) fn keys(&self) -> Vec<u64> {
        self.groups.iter().flat_map(Groups::list).map(|info| info.key).collect()
    }

    /// Reads every entry and every marked snapshot.
    pub(super) fn read_all(&self, loss: Tolerance) -> Check<Recovered> {
        let mut found: Recovered = self.keys().into_iter().map(|key| (Some(key), None)).collect();
        for (key, log) in &self.logs {
            found.insert(*key, Some(read_log(*key, log, loss)?));
        }
        Ok(found)
    }

    pub(super) fn close(mut self) -> Result<(), Error> {
        match self.groups {
            Some(groups) => groups.close(),
            None => self.logs.remove(&None).map_or(Ok(()), Log::close),
        }
    }
}

/// Reads a log's entries, and checks its marked snapshot.
pub(super) fn read_log(key: Key, log: &Log, loss: Tolerance) -> Check<View> {
    // In a corrupt segment, an iterator and single reads may stop at different entries.
    let view = if loss == Tolerance::Nothing { View::of(log) } else { View::single(log) };
    let view = view.map_err(|why| format!("group {key:?}: {why}"))?;
    let Some(SnapshotMark { id, .. }) = view.mark else { return Ok(view) };
    let mut payload = Vec::new();
    let read = log.snapshots().open(id).and_then(|mut file| Ok(file.read_to_end(&mut payload)?));
    match read {
        Ok(_) => ensure!(payload == snapshot_payload(key, id), "group {key:?}: wrong snapshot"),
        Err(e) => ensure!(loss > Tolerance::Nothing, "group {key:?} lost its snapshot: {e}"),
    }
    Ok(view)
}

pub(super) fn write_snapshot(key: Key, log: &Log, id: EntryId) -> Result<SnapshotMark, Error> {
    let mut file = log.snapshots().begin(id, b"configuration")?;
    file.write_all(&snapshot_payload(key, id))?;
    file.commit()
}

/// Depends only on the group and the entry, as a real snapshot does. Some span several chunks.
fn snapshot_payload(key: Key, id: EntryId) -> Vec<u8> {
    let pattern = [key.unwrap_or(u64::MAX), id.index, id.term, 0].map(u64::to_le_bytes).concat();
    pattern.repeat([0, 1, 20, 128, 129, 300][usize::try_from(id.index % 6).unwrap_or(0)])
}
