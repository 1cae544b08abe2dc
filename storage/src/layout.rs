//! Formats and parses the file names in a log directory. Names are built from numbers only.
//!
//! A name is recognized only if formatting its numbers reproduces it exactly.

use std::ops::RangeInclusive;

pub use crate::fs::staging::{STAGING_DIR, STAGING_LOCK};
use crate::{
    entry::{EntryId, Index, Term},
    fs::{Dir, RENAME_PROBE, SEGMENT_DIGITS, segment_id},
};

/// A segment's number. Numbers only increase over the life of a log.
pub type SegmentId = u64;

/// The longest padding of a segment's number.
const ZEROS: &str = "00000000000000000000";
const _: () = assert!(ZEROS.len() == SEGMENT_DIGITS);
/// Width of a snapshot's term in its file name; a larger term is simply longer.
const TERM_DIGITS: usize = 10;

/// The directory that stages entries from peers, as a small log, until a damaged log is repaired.
pub(crate) const PEER_REPAIR_DIR: &str = "healing";

/// An empty directory in the place of raft-engine's first file. `hardlog-raft-engine` creates it,
/// so that raft-engine fails on the log's directory instead of starting empty.
pub const RAFT_ENGINE_GUARD: &str = "0000000000000001.raftlog";
/// An empty file that `hardlog-raft-engine` creates for applications that recognize an existing
/// store by raft-engine's file extension. raft-engine ignores it, and a backup includes it.
pub const RAFT_ENGINE_MARKER: &str = "hardlog.raftlog";

/// The file in the top directory of a backup that lists its files.
pub const BACKUP_MANIFEST: &str = "manifest.json";
/// The subdirectory of a backup that contains the copied files.
pub const BACKUP_FILES: &str = "log";

/// The names of the ballast files in `tmp/`: the two standby files, then the rewrite pool (see
/// `stream::ballast`). Their names start with `spare-`, like those of preallocated segments.
pub(crate) const BALLAST: [&str; 3] = ["spare-ballast-1", "spare-ballast-2", "spare-ballast-3"];
/// A short-lived file in `tmp/`: the replacement of a ballast file, or a probe for free space.
pub(crate) const BALLAST_SCRATCH: &str = "spare-ballast-new";

/// The file that marks a backup, or any other copy of a log. The first open records a lost vote,
/// and then deletes it.
pub const BACKUP_MARKER: &str = "backup-copy";
/// Its contents, for operators and for programs that skip empty files. An open looks only at the name.
pub const BACKUP_MARKER_TEXT: &[u8] =
    b"This hardlog directory is a copy, and may lack votes. Keep \
    this file with its segments: without it, a node could vote twice.\n";

/// The prefixes of the files that wait in `tmp/` to become segments (see `stream::file_pool`). Only
/// earlier releases use the last.
const POOL_PREFIXES: [&str; 3] = ["spare-", "spare-of-", "spare-mapped-"];

/// `spare-00000000000000000007.wal`: a new file for that segment.
pub(crate) fn preallocated_name(id: SegmentId) -> String {
    format!("{}{}", POOL_PREFIXES[0], segment_name(id))
}

/// `spare-of-00000000000000000007.wal`: the file of that segment after its trim.
pub(crate) fn trimmed_name(id: SegmentId) -> String {
    format!("{}{}", POOL_PREFIXES[1], segment_name(id))
}

pub(crate) fn is_pool_file(name: &str) -> bool {
    POOL_PREFIXES.iter().any(|prefix| name.strip_prefix(prefix).and_then(segment_id).is_some())
}

/// `00000000000000000007.wal`
#[must_use]
pub fn segment_name(id: SegmentId) -> String {
    numbered_name(id, ".wal")
}

/// `00000000000000000007.idx`
#[must_use]
pub fn index_name(id: SegmentId) -> String {
    numbered_name(id, ".idx")
}

/// Pads `id` with zeros. A format string would add them one by one, and an open builds many names.
fn numbered_name(id: SegmentId, extension: &str) -> String {
    let digits = id.to_string();
    [&ZEROS[digits.len()..], &digits, extension].concat()
}

/// `00000000000000000040-0000000005.snap`
#[must_use]
pub fn snapshot_name(index: u64, term: u64) -> String {
    format!("{index:0SEGMENT_DIGITS$}-{term:0TERM_DIGITS$}.snap")
}

/// The parts of a snapshot's file name. A group's snapshots sort from oldest to newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SnapshotName {
    /// The group's number.
    pub(crate) group: u32,
    pub(crate) index: Index,
    pub(crate) term: Term,
}

impl SnapshotName {
    pub(crate) const fn new(group: u32, id: EntryId) -> Self {
        Self { group, index: id.index, term: id.term }
    }

    /// Reverses [`Self::file_name`].
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut fields = name.strip_suffix(".snap")?.rsplit('-');
        let term = fields.next()?.parse().ok()?;
        let index = fields.next()?.parse().ok()?;
        let group = fields.next().unwrap_or("0").parse().ok()?;
        Some(Self { group, index, term }).filter(|parsed| parsed.file_name() == name)
    }

    /// `0000000007-00000000000000000040-0000000005.snap` for group 7. Group 0 has no prefix.
    pub(crate) fn file_name(self) -> String {
        let Self { group, index, term } = self;
        let name = snapshot_name(index, term);
        if group == 0 { name } else { format!("{group:0TERM_DIGITS$}-{name}") }
    }

    /// All names of one group.
    pub(crate) const fn all_of(group: u32) -> RangeInclusive<Self> {
        Self { group, index: 0, term: 0 }..=Self { group, index: Index::MAX, term: Term::MAX }
    }
}

/// `00000000000000000040-0000000005.snap.7.part`: a snapshot that is still being written.
/// `number` distinguishes concurrent writers of the same snapshot.
#[must_use]
pub fn unfinished_name(snapshot: &str, number: u64) -> String {
    format!("{snapshot}.{number}.part")
}

/// The kind of file that a name in a log directory denotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Classified {
    /// `LOCK`, [`RAFT_ENGINE_MARKER`] or [`BACKUP_MARKER`], whose contents do not matter.
    Lock,
    /// A segment.
    Segment(SegmentId),
    /// The index file of a segment.
    Index(SegmentId),
    /// A snapshot of any group.
    Snapshot {
        /// Last index the snapshot covers.
        index: u64,
        /// Term of the entry at that index.
        term: u64,
    },
    /// A file that the log or its tools create under `tmp/`, or an unfinished snapshot.
    Temporary,
    /// Anything under `quarantine/`.
    Quarantined,
    /// One of the directories `snapshots`, `tmp`, `quarantine`, `healing` and
    /// [`RAFT_ENGINE_GUARD`].
    Directory,
    /// Not a file of the log. It is reported but never modified.
    Foreign,
}

/// Classifies the name `name` found in `dir`.
#[must_use]
pub fn classify(dir: Dir, name: &str) -> Classified {
    match dir {
        Dir::Tmp if is_temporary(name) => Classified::Temporary,
        Dir::Tmp => Classified::Foreign,
        Dir::Quarantine => Classified::Quarantined,
        Dir::Snapshots => match SnapshotName::parse(name) {
            Some(SnapshotName { index, term, .. }) => Classified::Snapshot { index, term },
            None => classify_unfinished(name).unwrap_or(Classified::Foreign),
        },
        Dir::Root => match name {
            "LOCK" | RAFT_ENGINE_MARKER | BACKUP_MARKER => Classified::Lock,
            "tmp" | "snapshots" | "quarantine" | PEER_REPAIR_DIR | RAFT_ENGINE_GUARD => {
                Classified::Directory
            }
            _ => classify_numbered(name).unwrap_or(Classified::Foreign),
        },
    }
}

/// The name of [`other_store`] for raft-engine.
pub const RAFT_ENGINE: &str = "raft-engine";

/// Returns the store that keeps data in a file with this name, among those that Raft logs are
/// usually migrated from.
#[must_use]
pub fn other_store(name: &str) -> Option<&'static str> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_hexdigit());
    let is_numbered = |prefix| name.strip_prefix(prefix).is_some_and(is_number);
    let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
    let is_pair = stem.split_once('-').is_some_and(|(a, b)| is_number(a) && is_number(b));
    match extension {
        "raftlog" | "rewrite" if is_number(stem) => Some(RAFT_ENGINE),
        "sst" | "ldb" if is_number(stem) => Some("RocksDB or LevelDB"),
        "" if is_numbered("MANIFEST-") => Some("RocksDB or LevelDB"),
        "" if is_numbered("wal-") => Some("okaywal"),
        "wal" if is_pair => Some("etcd or raft-wal"),
        "wal" if stem.starts_with("r-") => Some("raft-log"),
        "redb" => Some("redb"),
        "mdb" => Some("LMDB"),
        "sqlite" | "sqlite3" => Some("SQLite"),
        _ if name == "raft.db" => Some("raft-boltdb"),
        _ if name == "db" => Some("sled or bbolt"),
        _ => None,
    }
}

/// Whether any release creates a file with this name in `tmp/`. An application may keep its own
/// files there, so a new kind of temporary file must be added here or it is never cleaned up.
fn is_temporary(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok_and(|number| number.to_string() == text);
    let is_copy = |name| classify_numbered(name).is_some() || SnapshotName::parse(name).is_some();
    classify_numbered(name).is_some()
        || is_pool_file(name)
        || BALLAST.contains(&name)
        || name == BALLAST_SCRATCH
        || name == BACKUP_MARKER
        || RENAME_PROBE.contains(&name)
        || name.strip_prefix("copy-").is_some_and(is_copy)
        || name.strip_prefix("wal-tool-bench-").is_some_and(is_number)
        // An unfinished snapshot of the first release.
        || name.split_once('-').is_some_and(|(number, rest)| is_number(number) && SnapshotName::parse(rest).is_some())
}

/// Recognizes the name of a segment or an index file.
fn classify_numbered(name: &str) -> Option<Classified> {
    if let Some(id) = segment_id(name) {
        return Some(Classified::Segment(id));
    }
    let id = name.strip_suffix(".idx")?.parse().ok()?;
    (name == index_name(id)).then_some(Classified::Index(id))
}

/// Recognizes the result of [`unfinished_name`].
fn classify_unfinished(name: &str) -> Option<Classified> {
    let (snapshot, number) = name.strip_suffix(".part")?.rsplit_once('.')?;
    SnapshotName::parse(snapshot)?;
    (name == unfinished_name(snapshot, number.parse().ok()?)).then_some(Classified::Temporary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_at_the_extremes() {
        for id in [0, 1, 99, u64::MAX] {
            assert_eq!(classify(Dir::Root, &segment_name(id)), Classified::Segment(id));
            assert_eq!(classify(Dir::Root, &index_name(id)), Classified::Index(id));
            let found = classify(Dir::Snapshots, &snapshot_name(id, u64::MAX - id));
            assert_eq!(found, Classified::Snapshot { index: id, term: u64::MAX - id });
            let unfinished = unfinished_name(&snapshot_name(id, u64::MAX - id), id);
            assert_eq!(classify(Dir::Snapshots, &unfinished), Classified::Temporary);
            assert_eq!(classify(Dir::Root, &unfinished), Classified::Foreign);
            for group in [0, 1, u32::MAX] {
                let parts = SnapshotName { group, index: id, term: u64::MAX - id };
                let name = parts.file_name();
                assert_eq!(SnapshotName::parse(&name), Some(parts));
                assert_eq!(classify(Dir::Snapshots, &name), found);
                let unfinished = unfinished_name(&name, id);
                assert_eq!(classify(Dir::Snapshots, &unfinished), Classified::Temporary);
            }
        }
    }

    #[test]
    fn only_the_names_that_a_release_creates_in_tmp_are_temporary() {
        let segment = segment_name(7);
        let snapshot = snapshot_name(40, 5);
        let prefixed = ["", "copy-", "spare-", "spare-of-", "spare-mapped-"];
        let mut names = prefixed.map(|prefix| format!("{prefix}{segment}")).to_vec();
        names.extend([index_name(7), format!("copy-{snapshot}"), format!("0-{snapshot}")]);
        names.extend(BALLAST.map(str::to_owned));
        names.extend([BALLAST_SCRATCH, "wal-tool-bench-42"].map(str::to_owned));
        names.extend(["spare-probe", "spare-probe-renamed"].map(str::to_owned));
        for name in names {
            assert_eq!(classify(Dir::Tmp, &name), Classified::Temporary, "{name}");
            for foreign in [format!("{name}.bak"), format!("my-{name}")] {
                assert_eq!(classify(Dir::Tmp, &foreign), Classified::Foreign, "{foreign}");
            }
        }
    }

    #[test]
    fn anything_but_the_canonical_name_is_foreign() {
        for name in ["1.wal", "+0000000000000000001.wal", "00000000000000000001.wal~", ".wal", "x"]
        {
            assert_eq!(classify(Dir::Root, name), Classified::Foreign, "{name}");
        }
        for name in [
            "1-1.snap",
            "00000000000000000001.snap",
            "00000000000000000001-00000000001.snap",
            "00000000000000000001-0000000001.snap.part",
            "00000000000000000001-0000000001.snap.01.part",
            "00000000000000000001-0000000001.snap~",
            "1-1.snap.0.part",
            "+0000000000000000001-0000000001.snap",
            "00000000000000000001-0000000001.snap.+1.part",
            "0000000000-00000000000000000001-0000000001.snap",
            "4294967296-00000000000000000001-0000000001.snap",
            "7-00000000000000000001-0000000001.snap",
            "0000000001-0000000001-00000000000000000001-0000000001.snap",
        ] {
            assert_eq!(classify(Dir::Snapshots, name), Classified::Foreign, "{name}");
        }
        let too_large = format!("{}9.wal", "9".repeat(19));
        assert_eq!(classify(Dir::Root, &too_large), Classified::Foreign);
    }
}
