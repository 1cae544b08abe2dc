//! Simulates a torn write at the end of a log.
//!
//! A power cut can tear a write but SIGKILL cannot, so the demo fakes one in the killed node's log.
//! It writes a partial batch after the last valid batch. No acknowledged data is touched, because a
//! torn batch is by definition one whose sync never returned.

use std::{
    fs::OpenOptions,
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use hardlog::{
    fs::DiskFs,
    inspect::{self, Role, VerifyOptions},
};

/// How much of the batch reached the disk.
const TORN_LEN: u64 = 700;

/// The location of the torn write.
#[derive(Debug)]
pub(super) struct Torn {
    /// The segment.
    pub(super) file: PathBuf,
    /// The byte offset of the partial batch.
    pub(super) offset: u64,
    /// The length of the partial batch.
    pub(super) len: u64,
}

/// Writes a partial batch at the end of valid data.
pub(super) fn tear(dir: &Path) -> io::Result<Torn> {
    let report = inspect::verify(&DiskFs::new(dir), VerifyOptions::new().quick(true), &mut |_| {})
        .map_err(io::Error::other)?;
    let active = report.segments.iter().find(|segment| segment.role == Role::Active);
    let active = active.ok_or_else(|| io::Error::other("no active segment"))?;
    // The report's paths already include the directory.
    let torn = Torn { file: active.file.clone(), offset: active.end, len: TORN_LEN };
    let mut file = OpenOptions::new().read(true).write(true).open(&torn.file)?;
    // Copy the preceding bytes. They resemble a batch but are invalid here, because a batch's
    // checksum depends on its offset.
    file.seek(SeekFrom::Start(torn.offset.saturating_sub(TORN_LEN)))?;
    let mut bytes = Vec::new();
    Read::by_ref(&mut file).take(TORN_LEN).read_to_end(&mut bytes)?;
    file.seek(SeekFrom::Start(torn.offset))?;
    file.write_all(&bytes)?;
    // DURABILITY: no sync, because these bytes simulate a write that was never synced.
    Ok(torn)
}

#[cfg(test)]
mod tests {
    use hardlog::{Entry, Log, Options, internal::Verdict};

    use super::*;

    #[test]
    fn open_drops_the_torn_write_and_keeps_earlier_entries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = Log::create(&path, Options::new().background(false)).unwrap();
        for index in 1..=20 {
            log.append(&[Entry::new(index, 1, vec![b'x'; 200])]).unwrap();
        }
        log.sync().unwrap();
        drop(log);
        let torn = tear(&path).unwrap();
        let (log, report) = Log::open(&path, Options::new().background(false)).unwrap();
        assert_eq!(report.end, Some((torn.file, torn.offset)), "{report}");
        assert_eq!(report.verdict, Some(Verdict::Unproven), "{report}");
        assert_eq!(log.last_log_index(), Some(20));
        assert_eq!(log.at(20).unwrap().payload, vec![b'x'; 200]);
    }
}
