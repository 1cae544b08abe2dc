//! Formats and parses the file names in a log directory. Names are built from numbers only.

use crate::fs::Dir;

/// A segment's number. Numbers only increase over the life of a log.
pub type SegmentId = u64;

/// Width of a segment's number in its file name, so that names sort as numbers do.
const SEGMENT_DIGITS: usize = 20;
/// Width of a snapshot's term in its file name; a larger term is simply longer.
const TERM_DIGITS: usize = 10;

/// The directory that stages entries from peers, as a small log, until a damaged log is repaired.
pub(crate) const PEER_REPAIR_DIR: &str = "healing";

/// `00000000000000000007.wal`
#[must_use]
pub fn segment_name(id: SegmentId) -> String {
    format!("{id:0SEGMENT_DIGITS$}.wal")
}

/// `00000000000000000007.idx`
#[must_use]
pub fn index_name(id: SegmentId) -> String {
    format!("{id:0SEGMENT_DIGITS$}.idx")
}

/// `00000000000000000040-0000000005.snap`
#[must_use]
pub fn snapshot_name(index: u64, term: u64) -> String {
    format!("{index:0SEGMENT_DIGITS$}-{term:0TERM_DIGITS$}.snap")
}

/// `0000000007-00000000000000000040-0000000005.snap` for group 7. Group 0 has no prefix.
pub(crate) fn group_snapshot_name(group: u32, index: u64, term: u64) -> String {
    let name = snapshot_name(index, term);
    if group == 0 { name } else { format!("{group:0TERM_DIGITS$}-{name}") }
}

/// Parses a snapshot's file name into group number, index and term.
pub(crate) fn snapshot_of(name: &str) -> Option<(u32, u64, u64)> {
    let mut numbers = name.strip_suffix(".snap")?.rsplit('-').map(number);
    let (term, index) = (numbers.next()??, numbers.next()??);
    let group = numbers.next().map_or(Some(0), |group| u32::try_from(group?).ok())?;
    (name == group_snapshot_name(group, index, term)).then_some((group, index, term))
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
    /// `LOCK`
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
    /// Anything under `tmp/`, or an unfinished snapshot.
    Temporary,
    /// Anything under `quarantine/`.
    Quarantined,
    /// One of the directories `snapshots`, `tmp`, `quarantine`, `healing`.
    Directory,
    /// Not a file of the log. It is reported but never modified.
    Foreign,
}

/// Classifies the name `name` found in `dir`.
#[must_use]
pub fn classify(dir: Dir, name: &str) -> Classified {
    match dir {
        Dir::Tmp => Classified::Temporary,
        Dir::Quarantine => Classified::Quarantined,
        Dir::Snapshots => {
            snapshot(name).or_else(|| unfinished(name)).unwrap_or(Classified::Foreign)
        }
        Dir::Root => root(name),
    }
}

fn root(name: &str) -> Classified {
    match name {
        "LOCK" => return Classified::Lock,
        "tmp" | "snapshots" | "quarantine" | PEER_REPAIR_DIR => return Classified::Directory,
        _ => {}
    }
    if let Some(id) = name.strip_suffix(".wal").and_then(number)
        && name == segment_name(id)
    {
        return Classified::Segment(id);
    }
    if let Some(id) = name.strip_suffix(".idx").and_then(number)
        && name == index_name(id)
    {
        return Classified::Index(id);
    }
    Classified::Foreign
}

fn snapshot(name: &str) -> Option<Classified> {
    snapshot_of(name).map(|(_, index, term)| Classified::Snapshot { index, term })
}

fn unfinished(name: &str) -> Option<Classified> {
    let (named, nth) = name.strip_suffix(".part")?.rsplit_once('.')?;
    snapshot(named)?;
    (name == unfinished_name(named, number(nth)?)).then_some(Classified::Temporary)
}

fn number(digits: &str) -> Option<u64> {
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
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
                let name = group_snapshot_name(group, id, u64::MAX - id);
                assert_eq!(snapshot_of(&name), Some((group, id, u64::MAX - id)));
                assert_eq!(classify(Dir::Snapshots, &name), found);
                let unfinished = unfinished_name(&name, id);
                assert_eq!(classify(Dir::Snapshots, &unfinished), Classified::Temporary);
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
