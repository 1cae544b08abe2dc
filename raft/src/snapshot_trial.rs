//! Finds out whether a snapshot would free enough disk space, without writing it.
//!
//! The size of a state is unknown until it is serialized, and a file that turned out too long would
//! have taken the space of other writes meanwhile.

use std::{
    cmp::Reverse,
    io::{self, ErrorKind, Write},
};

use hardlog::{DiskUse, SnapshotStore, Syncer};

use crate::state_machine::FrozenSnapshot;

/// What a snapshot must leave free, for its own checksums and for the writes meanwhile.
const SPARE_LEN: u64 = 256 << 10;
/// The space that a new segment gets for its first entries.
const FIRST_STEP_LEN: u64 = 512 << 10;

/// A request to free `missing` bytes of `disk`.
pub(crate) struct SnapshotTrial {
    pub(crate) missing: u64,
    pub(crate) disk: DiskUse,
    pub(crate) syncer: Syncer,
}

impl SnapshotTrial {
    /// The longest snapshot that helps, without and with sealing the active segment for it.
    fn limits(&self, store: &SnapshotStore) -> [Option<u64>; 2] {
        let DiskUse { free, sealing, sealed, active, snapshots_kept, .. } = self.disk;
        let mut files = store.list().unwrap_or_default();
        files.sort_by_key(|file| Reverse(file.id.index));
        let superseded = files.iter().skip(snapshots_kept.saturating_sub(1));
        let released = sealed + superseded.map(|file| file.len).sum::<u64>();
        [(released, 0), (released + active, sealing + FIRST_STEP_LEN)].map(|(released, cost)| {
            Some(released.checked_sub(self.missing)?.min(free?.checked_sub(cost + SPARE_LEN)?))
        })
    }

    /// Whether a snapshot of any length would help, so that the state is worth freezing.
    pub(crate) fn may_pass(&self, store: &SnapshotStore) -> bool {
        self.limits(store) != [None, None]
    }

    /// Returns whether to take a snapshot, after sealing the active segment if that is necessary.
    pub(crate) fn run(&self, store: &SnapshotStore, view: &dyn FrozenSnapshot) -> bool {
        let [without_seal, with_seal] = self.limits(store);
        let Some(len_max) = without_seal.max(with_seal) else { return false };
        let mut counter = Counter { len: 0, len_max };
        if view.write_to(&mut counter).is_err() || counter.len > len_max {
            return false;
        }
        if Some(counter.len) <= without_seal {
            return true;
        }
        let sealed = self.syncer.seal_segment();
        sealed.inspect_err(|error| tracing::debug!(%error, "could not seal the segment")).is_ok()
    }
}

/// Discards what it is given, and fails beyond `len_max` bytes.
struct Counter {
    len: u64,
    len_max: u64,
}

impl Write for Counter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.len = self.len.saturating_add(bytes.len() as u64);
        match self.len <= self.len_max {
            true => Ok(bytes.len()),
            false => Err(io::Error::new(ErrorKind::StorageFull, "the snapshot would not fit")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
