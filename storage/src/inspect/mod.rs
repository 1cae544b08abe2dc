//! Read-only inspection of a log directory.
//!
//! - [`look`] lists the files and the lock state without reading any segment.
//! - [`verify()`] checks every checksum and cross-reference or, in quick mode, what an open checks.
//! - [`dump()`] yields the records in the order they were written.
//! - [`follow`] does the same and then waits for new records.
//! - [`diff()`] compares several replicas entry by entry.
//! - [`Window`] yields the live entries in index order.
//!
//! [`look`], [`verify()`], [`stats()`] and [`hex()`] need no key, because checksums cover the
//! stored bytes. To authenticate or read the contents of an encrypted log, use
//! [`verify_with_keys`], [`DumpOptions::keys`], [`diff_with_keys`] and [`Window::with_keys`].
//!
//! `wal-tool` is built on this module. It shares the codecs, the segment reader and the retention
//! rules with the open path, so that the two cannot interpret the format differently.
//!
//! INVARIANT: inspection takes no lock, writes nothing, maps no file and needs only read
//! permission. It works on a running node, on a read-only mount and on forensic copies.
//!
//! INVARIANT: memory use depends on the number of segments and groups and on the largest batch, not
//! on the size of the log.
//!
//! INVARIANT: inspection continues past damage and reports the region that it skipped.
//!
//! Inspection cannot get a consistent view of a log that is being written, so it confirms errors by
//! reading such a log again. To fix damage, see [`repair`](crate::repair).

mod analyze;
pub(crate) mod chain;
pub(crate) mod contribution;
mod diff;
mod dump;
pub(crate) mod envelopes;
mod finding;
mod hex;
mod indexed_gaps;
mod live_entries;
pub(crate) mod prefetch;
mod report;
mod scan;
mod single_file;
mod snapshots;
mod stats;
mod stored_entry;
#[cfg(test)]
mod tests;
mod verify;

pub use crate::directory::{Inventory, look};

// The names under which these types were released. Hiding them would fail the semver check.
pub use self::{dump::DumpRow as Row, finding::ReadFailure as Trouble};

pub use self::{
    diff::{
        Broken, DiffReport, Difference, REPLICAS_MAX, Replica, diff, diff_of_group, diff_with_keys,
    },
    dump::{BatchKind, BatchRow, ChangeRow, DumpOptions, DumpRow, EntryRow, dump, follow},
    envelopes::check_keys,
    finding::{Code, Finding, ReadFailure, Severity},
    hex::{Field, Good, hex},
    live_entries::{Live, LiveEntry, Window},
    report::{
        Condition, Contents, GroupSummary, Outcome, Role, SegmentReport, SnapshotReport, Summary,
        VerifyReport,
    },
    single_file::LoneFile,
    stats::{Count, Stats, stats, stats_of_group},
    verify::{Progress, VerifyOptions, verify, verify_with_keys},
};
