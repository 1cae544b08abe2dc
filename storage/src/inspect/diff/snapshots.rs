//! Compares the payloads of the snapshots that replicas have of the same entry.
//!
//! Their metadata is not compared, because it may name the node or the transfer that wrote the file.

use std::{collections::BTreeMap, hash::Hasher};

use twox_hash::XxHash3_64;

use crate::{
    entry::Index,
    error::{Error, Result},
    fs::Fs,
    inspect::{live_entries::LiveEntries, report::SnapshotReport},
};

const BUFFER_LEN: usize = 64 << 10;

/// The snapshots of one entry. Replicas are given by their position in the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotComparison {
    /// The index of the last entry that they cover.
    pub index: Index,
    /// The replicas that have one, in sets with equal payloads. If there is only one replica, its
    /// snapshot was compared with no other.
    pub equal: Vec<Vec<usize>>,
    /// The replicas that have marked theirs, but whose file turned out to be corrupt.
    pub corrupt: Vec<usize>,
}

/// Reads each snapshot that has a counterpart in another replica.
pub(super) fn compare(all: &[&dyn Fs], windows: &[LiveEntries]) -> Result<Vec<SnapshotComparison>> {
    let mut by_entry = BTreeMap::<_, Vec<_>>::new();
    for (at, window) in windows.iter().enumerate() {
        for file in window.kept_snapshots() {
            by_entry.entry((file.id.index, file.id.term)).or_default().push((at, file));
        }
    }
    let mut comparisons = Vec::new();
    for ((index, _), files) in by_entry {
        let mut found = SnapshotComparison { index, equal: Vec::new(), corrupt: Vec::new() };
        if let [(at, file)] = files[..] {
            found.equal.push(vec![at]);
            comparisons.extend(file.marked.then_some(found));
            continue;
        }
        let mut sets = BTreeMap::<_, Vec<_>>::new();
        for (at, file) in files {
            // A running log may delete a file, and shortens it in steps once its name is gone.
            let is_gone =
                || windows[at].open_snapshot(all[at], file).is_err_and(|e| e.is_not_found());
            match fingerprint(all[at], &windows[at], file) {
                Ok(fingerprint) => sets.entry(fingerprint).or_default().push(at),
                Err(_) if is_gone() => {}
                Err(Error::Corrupt(_)) => found.corrupt.extend(file.marked.then_some(at)),
                Err(error) => return Err(error),
            }
        }
        found.equal.extend(sets.into_values());
        found.equal.sort();
        comparisons.push(found);
    }
    Ok(comparisons)
}

/// Returns the length and the hash of a snapshot's payload.
fn fingerprint(fs: &dyn Fs, window: &LiveEntries, file: &SnapshotReport) -> Result<(u64, u64)> {
    let mut reader = window.open_snapshot(fs, file)?;
    let (mut hasher, mut buffer, mut len) = (XxHash3_64::new(), vec![0; BUFFER_LEN], 0);
    loop {
        match reader.read_at(&mut buffer, len)? {
            0 => return Ok((len, hasher.finish())),
            count => {
                hasher.write(&buffer[..count]);
                len += count as u64;
            }
        }
    }
}
