//! The names under which methods were released. They are hidden, and not deprecated, so that
//! existing programs compile without warnings. `tests/all/released/` pins them.

use bytes::Bytes;

use crate::{
    Batch, Class, Entry, Error, Groups, HardState, Index, Log, LogReader, Result, SnapshotMark,
    Ticket, entry::FaultyEntry, fs::Fs, inspect::LiveEntries,
};
#[cfg(feature = "tools")]
use crate::{
    EntryId, RecoveryReport,
    repair::{DamagedLog, MissingData, Plan, RepairError},
};

impl Log {
    #[doc(hidden)]
    pub fn truncate_from(&mut self, from: Index) -> Result<Ticket> {
        self.trim_tail(from)
    }

    #[doc(hidden)]
    pub fn trim_before(&mut self, first: Index) -> Result<Ticket> {
        self.trim_prefix(first)
    }

    #[doc(hidden)]
    pub fn lacks(&self) -> Vec<FaultyEntry> {
        self.faulty_entries()
    }
}

impl LogReader {
    #[doc(hidden)]
    pub fn lacks(&self) -> Vec<FaultyEntry> {
        self.faulty_entries()
    }
}

impl Batch {
    #[doc(hidden)]
    pub fn truncate_from(&mut self, from: Index) -> &mut Self {
        self.trim_tail(from)
    }

    #[doc(hidden)]
    pub fn trim_before(&mut self, first: Index) -> &mut Self {
        self.trim_prefix(first)
    }

    #[doc(hidden)]
    pub fn hard_state(&mut self, hard_state: HardState) -> &mut Self {
        self.save_hard_state(hard_state)
    }

    #[doc(hidden)]
    pub fn meta(&mut self, key: u64, class: Class, value: impl Into<Bytes>) -> &mut Self {
        self.save_meta(key, class, value)
    }

    #[doc(hidden)]
    pub fn snapshot_mark(&mut self, mark: SnapshotMark) -> &mut Self {
        self.mark_snapshot(mark)
    }
}

impl Groups {
    #[doc(hidden)]
    pub fn own(&self) -> Result<Log> {
        self.default_log()
    }
}

impl FaultyEntry {
    #[doc(hidden)]
    pub fn fits(&self, entry: &Entry) -> bool {
        self.matches(entry)
    }
}

impl Error {
    #[doc(hidden)]
    pub fn behind<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        Self::find_in(error)
    }
}

impl LiveEntries {
    #[doc(hidden)]
    pub fn look(fs: &dyn Fs) -> Result<Self> {
        Self::new(fs)
    }
}

#[cfg(feature = "tools")]
impl Plan {
    #[doc(hidden)]
    pub fn ways_out(&self) -> Vec<&'static str> {
        self.next_steps()
    }
}

#[cfg(feature = "tools")]
impl DamagedLog {
    #[doc(hidden)]
    pub fn why(&self) -> &Error {
        self.cause()
    }

    #[doc(hidden)]
    pub fn vote_in_doubt(&self) -> bool {
        self.vote_maybe_lost()
    }

    #[doc(hidden)]
    pub fn wants(&self) -> Option<MissingData> {
        self.missing()
    }

    #[doc(hidden)]
    pub fn behind_gap(&self, index: Index) -> Option<EntryId> {
        self.entry_after_gap(index)
    }

    #[doc(hidden)]
    pub fn take(&mut self, entries: &[Entry]) -> Result<()> {
        self.stage(entries)
    }

    #[doc(hidden)]
    pub fn mend(self, promises: &[(u64, Bytes)]) -> Result<(Log, RecoveryReport), RepairError> {
        self.repair(promises)
    }
}
