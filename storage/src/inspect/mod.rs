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
//! and on the newest segment, not on the size of the log.
//!
//! Inspection cannot get a consistent view of a log that is being written, so it confirms errors by
//! reading such a log again. To fix damage, see [`repair`](crate::repair). To dump a log or to
//! compare replicas, use `wal-tool`, which can print JSON.

mod advice;
mod changed;
mod diff;
mod dump;
pub(crate) mod envelopes;
mod files;
mod hex;
mod live_entries;
mod report;
mod single_file;
mod snapshots;
mod stats;
mod store_size;
mod summarize;
#[cfg(test)]
mod tests;
mod verify;

#[cfg(feature = "tools")]
pub(crate) use self::verify::{Verified, verify_for_reading};
pub use self::{
    advice::Advice,
    live_entries::{LiveEntries, LiveEntry, LiveItem},
    report::{
        Condition, GroupSummary, Outcome, Role, SegmentReport, SnapshotReport, Summary,
        VerifyReport,
    },
    verify::{Progress, VerifyOptions, verify, verify_with_keys},
};
pub use crate::assess::{
    contents::Contents,
    finding::{Code, Finding, ReadFailure, Severity},
};
pub use crate::directory::{Inventory, list_files};

// The parts of wal-tool's commands that need engine internals.
#[doc(hidden)]
pub use self::{
    advice::OnlyCopyStep,
    diff::{
        Conflict, DiffReport, Difference, REPLICAS_MAX, Replica, diff, diff_of_group,
        diff_with_keys,
    },
    dump::{
        BatchKind, BatchRow, ChangeRow, DumpOptions, DumpRow, EntryRow, Liveness, dump, dump_live,
        follow, follow_with_report,
    },
    envelopes::check_keys,
    hex::{Field, FieldValidity, hex},
    live_entries::all_logs::{AllLogs, LogItem, OrderedLogs},
    single_file::SingleSegmentFs,
    stats::{Count, Stats, stats, stats_of_group},
};
#[doc(hidden)]
pub use crate::clients::openraft::OpenraftSlots;

// Released names.
#[doc(hidden)]
pub use self::{
    Conflict as Broken, DumpRow as Row, FieldValidity as Good, LiveEntries as Window,
    LiveItem as Live, ReadFailure as Trouble, SingleSegmentFs as LoneFile, list_files as look,
};
