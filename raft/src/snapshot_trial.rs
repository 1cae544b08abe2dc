//! Finds out whether a snapshot would free enough disk space, without writing it.
//!
//! The size of a state is unknown until it is serialized, and a file that turned out too long would
//! have taken the space of other writes meanwhile.

use std::io::{self, ErrorKind, Write};

use hardlog::Syncer;

use crate::state_machine::FrozenSnapshot;

/// The lengths that a snapshot may have. `None` allows no length.
pub(crate) struct SnapshotTrial {
    /// If it releases only the segments that are already sealed.
    pub(crate) len_max: Option<u64>,
    /// If the active segment is sealed for it.
    pub(crate) len_max_with_seal: Option<u64>,
    pub(crate) syncer: Syncer,
}

impl SnapshotTrial {
    /// Returns whether to take a snapshot, after sealing the active segment if that is necessary.
    pub(crate) fn run(&self, view: &dyn FrozenSnapshot) -> bool {
        let Some(len_max) = self.len_max.max(self.len_max_with_seal) else { return false };
        let mut counter = Counter { len: 0, len_max };
        if view.write_to(&mut counter).is_err() || counter.len > len_max {
            return false;
        }
        if Some(counter.len) <= self.len_max {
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
