//! Verifying and reading a log directory without opening the log.
//!
//! - [`list_files`] lists the files and the lock state without reading any segment.
//! - [`verify()`] checks every checksum and cross-reference or, in quick mode, what an open checks.
//! - [`LiveEntries`] yields the live entries in index order.
//!
//! ```
//! # let temp_dir = tempfile::tempdir()?;
//! # let dir = temp_dir.path().join("n1");
//! # hardlog::Log::create(&dir, hardlog::Options::new())?.close()?;
//! use hardlog::{fs::DiskFs, inspect::{self, Outcome, VerifyOptions}};
//!
//! let report = inspect::verify(&DiskFs::new(&dir), VerifyOptions::new(), &mut |_progress| {})?;
//! assert_eq!(report.outcome(), Outcome::Clean, "{report}");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`list_files`] and [`verify()`] need no key, because checksums cover the stored bytes. To
//! authenticate or read the contents of an encrypted log, use [`verify_with_keys`] and
//! [`LiveEntries::with_keys`].
//!
//! Inspection takes no lock, writes nothing, maps no file and needs only read permission. It works
//! on a running node, on a read-only mount and on forensic copies. It continues past damage and
//! reports the region that it skipped. Its memory use depends on the number of segments and groups
//! and on the largest batch, not on the size of the log.
//!
//! Inspection cannot get a consistent view of a log that is being written, so it confirms errors by
//! reading such a log again. To fix damage, see [`repair`](crate::repair). To dump a log or to
//! compare replicas, use `wal-tool`, which can print JSON.

// Inspection shares the codecs, the segment reader and the retention rules with the open path, so
// that the two cannot interpret the format differently.

mod analyze;
pub(crate) mod chain;
mod changed;
pub(crate) mod contribution;
mod diff;
mod dump;
pub(crate) mod envelopes;
mod finding;
mod hex;
mod indexed_gaps;
pub(crate) mod ledger;
mod live_entries;
pub(crate) mod overlay;
pub(crate) mod prefetch;
mod report;
pub(crate) mod salvage;
mod scan;
mod single_file;
mod snapshots;
mod stats;
mod stored_entry;
#[cfg(test)]
mod tests;
mod verify;

pub use self::{
    finding::{Code, Finding, ReadFailure, Severity},
    live_entries::{LiveEntries, LiveEntry, LiveItem},
    report::{
        Condition, Contents, GroupSummary, Outcome, Role, SegmentReport, SnapshotReport, Summary,
        VerifyReport,
    },
    verify::{Progress, VerifyOptions, verify, verify_with_keys},
};
pub use crate::directory::{Inventory, list_files};

// The parts of wal-tool's `diff`, `dump`, `hex` and `stats` that need the engine's internals.
#[doc(hidden)]
pub use self::{
    diff::{
        Conflict, DiffReport, Difference, REPLICAS_MAX, Replica, diff, diff_of_group,
        diff_with_keys,
    },
    dump::{BatchKind, BatchRow, ChangeRow, DumpOptions, DumpRow, EntryRow, dump, follow},
    envelopes::check_keys,
    hex::{Field, FieldValidity, hex},
    single_file::SingleSegmentFs,
    stats::{Count, Stats, stats, stats_of_group},
};

// Released names.
#[doc(hidden)]
pub use self::{
    Conflict as Broken, DumpRow as Row, FieldValidity as Good, LiveEntries as Window,
    LiveItem as Live, ReadFailure as Trouble, SingleSegmentFs as LoneFile, list_files as look,
};
