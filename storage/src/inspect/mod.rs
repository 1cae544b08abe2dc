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

pub(crate) mod advice;
mod changed;
pub(crate) mod diff;
pub(crate) mod dump;
pub(crate) mod envelopes;
mod files;
pub(crate) mod hex;
pub(crate) mod live_entries;
mod report;
pub(crate) mod single_file;
mod snapshots;
pub(crate) mod stats;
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
