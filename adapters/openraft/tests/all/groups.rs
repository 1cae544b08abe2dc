//! Gives each case of a conformance suite a new group in one shared directory.

use std::sync::atomic::{AtomicU64, Ordering};

use hardlog::{Groups, Log, Options};
use tempfile::TempDir;

pub(crate) struct InGroups {
    groups: Groups,
    added: AtomicU64,
}

impl InGroups {
    pub(crate) fn create(dir: &TempDir) -> Self {
        let options = Options::new().segment_size(1 << 20);
        let groups = Groups::create(dir.path().join("logs"), options).unwrap();
        Self { groups, added: AtomicU64::new(0) }
    }

    pub(crate) fn next(&self) -> Log {
        self.groups.add(self.added.fetch_add(1, Ordering::Relaxed)).unwrap()
    }
}
