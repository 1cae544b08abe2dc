//! The on-disk state of an openraft node: the key of each write, and the latest snapshot.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use serde::{Deserialize, Serialize};

use crate::{LogId, Membership, SnapshotMeta, file};

/// The writes between two flushes, by which the file may lag.
const FLUSH_INTERVAL: u64 = 7;

#[derive(Default, Serialize, Deserialize)]
pub struct State {
    pub applied: Option<LogId>,
    pub membership: Membership,
    pub keys: BTreeSet<String>,
    pub snapshot: Option<(SnapshotMeta, Vec<u8>)>,
}

#[derive(Clone)]
pub struct Database {
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

impl Database {
    pub fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join("state");
        Ok(Self { state: Arc::new(Mutex::new(file::load(&path)?)), path })
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// A command is a key, a space and padding.
    pub fn apply(&self, id: LogId, command: Option<&str>) -> io::Result<()> {
        let mut state = self.lock();
        state.applied = Some(id);
        state.keys.extend(command.and_then(|it| it.split(' ').next()).map(str::to_owned));
        if id.index.is_multiple_of(FLUSH_INTERVAL) {
            file::store(&self.path, &*state)
        } else {
            Ok(())
        }
    }

    pub fn take_snapshot(&self, meta: impl FnOnce(&State) -> SnapshotMeta) -> io::Result<()> {
        let mut state = self.lock();
        state.snapshot = Some((meta(&state), serde_json::to_vec(&state.keys)?));
        file::store(&self.path, &*state)
    }

    pub fn install(&self, meta: &SnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        let installed = State {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            keys: serde_json::from_slice(&data)?,
            snapshot: Some((meta.clone(), data)),
        };
        let mut state = self.lock();
        file::store(&self.path, &installed)?;
        *state = installed;
        Ok(())
    }
}
