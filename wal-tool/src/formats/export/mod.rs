//! The format of `export` and `snapshot export`: one JSON object on each line.
//!
//! ```text
//!   "header"     index range, previous entry id, hard state, metadata, marked snapshot, losses
//!   "snapshot"   length and metadata of the marked snapshot; "piece" rows hold its payload
//!   "entry"      one row per entry, in index order
//!   "end"        number of entries, and a checksum of all preceding bytes
//! ```
//!
//! With `--all-groups`, a "groups" row comes first. The default log follows, and then each group
//! after a "group" row with its key.

pub(crate) mod reader;
pub(crate) mod writer;

/// The schema of the first row of an export with all groups.
pub(crate) const GROUPS_SCHEMA: &str = "wal-tool.export.groups/1";
