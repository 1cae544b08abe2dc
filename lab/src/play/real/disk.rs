//! Inspects a node's log files and injects corruption into them.
//!
//! Callers kill a node before corrupting its log. The log of a running node is only read, and the
//! result may be out of date immediately.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use hardlog::{
    fs::DiskFs,
    inspect::{self, LiveEntries, LiveItem, VerifyOptions},
};
use hardlog_raft::internal::sim::lab::locate;

/// The maximum number of entries to display.
const ENTRIES_SHOWN_MAX: u64 = 24;
/// The size of each write when zeroing a file.
const CHUNK_LEN: u64 = 64 << 10;

/// The result of tearing the last write.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Torn {
    /// The number of bytes of the batch that were zeroed.
    pub(super) bytes: u64,
    /// The segment file.
    pub(super) file: PathBuf,
    /// The offset at which the zeroed range starts.
    pub(super) offset: u64,
    /// The verification report for the log after the damage.
    pub(super) verdict: String,
}

/// Returns the number and byte length of each segment file.
pub(super) fn files(dir: &Path) -> Vec<(u64, Option<u64>)> {
    let found = inspect::list_files(&DiskFs::new(dir));
    let found = found.map_or_else(|_| Vec::new(), |found| found.segments.into_iter().collect());
    found.into_iter().map(|(file, len)| (file, Some(len))).collect()
}

/// Returns the index and term of the log's last entries.
pub(super) fn entries(dir: &Path) -> Vec<(u64, u64)> {
    let fs = DiskFs::new(dir);
    let mut entries = Vec::new();
    let Ok(window) = LiveEntries::new(&fs) else { return entries };
    let Some((first, last)) = window.span() else { return entries };
    let shown = first.max((last + 1).saturating_sub(ENTRIES_SHOWN_MAX))..=last;
    let mut each = |live: LiveItem<'_>| {
        if let LiveItem::Entry(entry) = live {
            entries.push((entry.id.index, entry.id.term));
        }
        ControlFlow::Continue(())
    };
    // After a read error, show the entries that were read before it.
    let _ = window.entries(&fs, shown, &mut each);
    entries
}

/// Simulates a torn write by zeroing the segment from the middle of the last batch to its end.
pub(super) fn tear(dir: &Path) -> Result<Torn, String> {
    let fs = DiskFs::new(dir);
    let last = locate::last_batch(&fs).map_err(|error| error.to_string())?;
    let (segment, start, len) = last.ok_or("the node has written nothing since its last start")?;
    let (file, offset) = (file_of(&fs, segment)?, start + len / 2);
    zero(&file, offset).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(Torn { bytes: len - len / 2, file, offset, verdict: verdict(dir) })
}

/// Flips one bit in an entry's payload. Returns the file and the offset of the changed byte.
pub(super) fn rot(dir: &Path, index: u64) -> Result<(PathBuf, u64), String> {
    let (segment, batch, payload) = payload(dir, index)?;
    let file = file_of(&DiskFs::new(dir), segment)?;
    let at = flip(&file, batch, &payload)
        .map_err(|error| format!("{}: {error}", file.display()))?
        .ok_or_else(|| no_entry_error(index))?;
    Ok((file, at))
}

/// Locates an entry. Returns its segment number, the offset of its batch, and its payload.
pub(super) fn payload(dir: &Path, index: u64) -> Result<(u64, u64, Vec<u8>), String> {
    let found = locate::payload(&DiskFs::new(dir), index).map_err(|error| error.to_string())?;
    found.ok_or_else(|| no_entry_error(index))
}

fn no_entry_error(index: u64) -> String {
    format!("the log has no entry {index} with a payload to corrupt")
}

/// Verifies the log and returns the report, or the error, as text.
pub(super) fn verdict(dir: &Path) -> String {
    match inspect::verify(&DiskFs::new(dir), VerifyOptions::new(), &mut |_| {}) {
        Ok(report) => report.to_string(),
        Err(error) => error.to_string(),
    }
}

fn file_of(fs: &DiskFs, segment: u64) -> Result<PathBuf, String> {
    let found = locate::file_of(fs, segment).map_err(|error| error.to_string())?;
    found.ok_or_else(|| "the segment file no longer exists".to_owned())
}

/// Overwrites a file with zeros from offset `from` to its end, without changing its length.
fn zero(file: &Path, from: u64) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(file)?;
    let mut left = file.metadata()?.len().saturating_sub(from);
    let zeros = vec![0; usize::try_from(CHUNK_LEN.min(left)).unwrap_or(0)];
    file.seek(SeekFrom::Start(from))?;
    while left > 0 {
        let now = usize::try_from(left.min(CHUNK_LEN)).unwrap_or(0);
        file.write_all(zeros.get(..now).unwrap_or_default())?;
        left -= now as u64;
    }
    // DURABILITY: no sync. This is injected damage, which need not survive a power failure.
    Ok(())
}

/// Searches for `payload` from the batch's offset onwards, and flips one bit of its first byte.
fn flip(file: &Path, batch: u64, payload: &[u8]) -> io::Result<Option<u64>> {
    let mut from = File::open(file)?;
    from.seek(SeekFrom::Start(batch))?;
    let mut bytes = Vec::new();
    // The segment size bounds this read.
    from.read_to_end(&mut bytes)?;
    let at = bytes.windows(payload.len().max(1)).position(|window| window == payload);
    let Some(at) = at.map(|at| batch + at as u64) else { return Ok(None) };
    let mut file = OpenOptions::new().write(true).open(file)?;
    file.seek(SeekFrom::Start(at))?;
    let bit = payload.first().map_or(0, |byte| byte ^ (1 << 3));
    file.write_all(&[bit])?;
    // DURABILITY: no sync. This is injected damage, which need not survive a power failure.
    Ok(Some(at))
}

#[cfg(test)]
mod tests {
    use hardlog::{Entry, Log, OnDamage, Options, internal::Verdict};
    use tempfile::TempDir;

    use super::*;

    fn options() -> Options {
        Options::new().background(false)
    }

    /// Creates a log with twenty entries in batches of two.
    fn log() -> TempDir {
        let dir = TempDir::new().unwrap();
        let mut log = Log::create(dir.path().join("log"), options()).unwrap();
        for index in (1..=20).step_by(2) {
            let entry = |index: u64| Entry::new(index, 1 + index / 10, format!("entry {index}"));
            log.append(&[entry(index), entry(index + 1)]).unwrap();
            log.sync().unwrap();
        }
        drop(log);
        dir
    }

    #[test]
    fn files_and_entries_are_what_was_written() {
        let dir = log();
        let path = dir.path().join("log");
        assert_eq!(files(&path).len(), 1);
        let entries = entries(&path);
        assert_eq!((entries.len(), entries[0], entries[19]), (20, (1, 1), (20, 3)));
        assert_eq!(super::entries(dir.path()), Vec::new());
    }

    #[test]
    fn a_torn_write_is_cut_in_its_middle_and_recovery_drops_it() {
        let dir = log();
        let path = dir.path().join("log");
        let torn = tear(&path).unwrap();
        assert!(torn.bytes > 10 && !torn.verdict.is_empty(), "{torn:?}");
        let (log, report) = Log::open(&path, options()).unwrap();
        assert_eq!(report.verdict, Some(Verdict::Unproven), "{report}");
        assert_eq!(log.last_log_index(), Some(18));
    }

    #[test]
    fn a_flipped_bit_is_detected_on_open() {
        let dir = log();
        let path = dir.path().join("log");
        assert!(rot(&path, 21).unwrap_err().contains("no entry 21"));
        rot(&path, 7).unwrap();
        assert!(verdict(&path).contains("entry 7"), "{}", verdict(&path));
        let refused = Log::open(&path, options().on_damage(OnDamage::Refuse));
        assert!(refused.is_err());
    }
}
