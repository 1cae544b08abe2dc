//! Preserves damaged segments in `quarantine/`, so that the engine can delete them from the log.
//!
//! Used by `open::commit`, and by `rewrite` before it abandons unreadable entries.
//!
//! INVARIANT: the quarantined file is durable before State records a group as corrupt, because the
//! original can be deleted from then on.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
};

use crate::{
    error::{Error, Result},
    fs::{Access, Dir, Fs, read_full, write_full},
    layout::{SegmentId, segment_name},
    segment::header::BATCHES_OFFSET,
};

/// The limit on quarantined files with the same segment name.
const MAX: u32 = 1000;
/// The size of each read while copying.
const CHUNK: usize = 1 << 20;
/// The size of each read when retrying a chunk that failed.
const PAGE: usize = 4096;

/// Hard-links each segment into `quarantine/`, or copies it if linking fails.
///
/// # Errors
/// `Io`, `Full`: nothing was changed outside `quarantine/` and `tmp/`.
pub(crate) fn quarantine_segments(fs: &dyn Fs, segments: &BTreeSet<SegmentId>) -> Result<()> {
    if segments.is_empty() {
        return Ok(());
    }
    let dir = || fs.root().join(Dir::Quarantine.name());
    fs.make_dirs().map_err(|e| Error::io("make directories in", fs.root(), e))?;
    for &id in segments {
        let name = segment_name(id);
        quarantine_one(fs, &name)
            .map_err(|e| Error::io("quarantine a segment as", dir().join(&name), e))?;
    }
    // DURABILITY: the new names, before State records the corruption and releases the originals.
    fs.sync_dir(Dir::Quarantine).map_err(|e| Error::io("sync", dir(), e))
}

fn quarantine_one(fs: &dyn Fs, name: &str) -> io::Result<()> {
    let mut kept = name.to_owned();
    for number in 2..MAX {
        match fs.open(Dir::Quarantine, &kept, Access::Read) {
            Err(e) if e.kind() == ErrorKind::NotFound => {
                return fs
                    .link((Dir::Root, name), (Dir::Quarantine, &kept))
                    .or_else(|_| copy(fs, name, &kept));
            }
            // An interrupted open has already quarantined this file.
            Ok(_) if headers(fs, Dir::Quarantine, &kept)? == headers(fs, Dir::Root, name)? => {
                return Ok(());
            }
            Ok(_) => kept = format!("{name}.{number}"),
            Err(e) => return Err(e),
        }
    }
    Err(ErrorKind::AlreadyExists.into())
}

/// Reads the segment headers, whose random salt identifies the file.
fn headers(fs: &dyn Fs, dir: Dir, name: &str) -> io::Result<Vec<u8>> {
    let mut headers = vec![0; usize::try_from(BATCHES_OFFSET).unwrap_or_default()];
    let read = read_full(&*fs.open(dir, name, Access::Read)?, &mut headers, 0)?;
    headers.truncate(read);
    Ok(headers)
}

/// Copies a file, if `quarantine/` is on another disk or the file system has no hard links.
fn copy(fs: &dyn Fs, name: &str, kept: &str) -> io::Result<()> {
    let part = format!("{kept}.part");
    match fs.unlink(Dir::Quarantine, &part) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let copied = copy_bytes(fs, name, &part)
        .and_then(|()| fs.rename((Dir::Quarantine, &part), (Dir::Quarantine, kept)));
    if copied.is_err() {
        let _ = fs.unlink(Dir::Quarantine, &part);
    }
    copied
}

fn copy_bytes(fs: &dyn Fs, name: &str, part: &str) -> io::Result<()> {
    let from = fs.open(Dir::Root, name, Access::Read)?;
    let to = fs.create(Dir::Quarantine, part)?;
    let (len, mut buf) = (from.len()?, vec![0; CHUNK]);
    let mut at = 0;
    while at < len {
        let piece = usize::try_from(len - at).unwrap_or(CHUNK).min(CHUNK);
        if read_full(&*from, &mut buf[..piece], at).is_err() {
            // Unreadable pages are copied as zeros.
            for (page, into) in (at..).step_by(PAGE).zip(buf[..piece].chunks_mut(PAGE)) {
                into.fill(0);
                let _ = read_full(&*from, into, page);
            }
        }
        write_full(&*to, &buf[..piece], at)?;
        at += piece as u64;
    }
    // DURABILITY: the contents, before the copy gets its final name.
    to.sync()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When};

    #[test]
    fn a_quarantined_file_is_linked_or_copied_once() {
        let fs = SimFs::new(1);
        fs.make_dirs().expect("makes them");
        let bytes: Vec<u8> = (0..3 << 20).map(|i: u32| (i % 251) as u8).collect();
        fs.write_file(Dir::Root, &segment_name(7), &bytes);
        for count in [1, 1] {
            quarantine_segments(&fs, &[7].into()).expect("keeps it");
            assert_eq!(fs.names(Dir::Quarantine).len(), count, "once is enough");
        }
        // A different file with the same name, and a link call that fails.
        let other = vec![9; 9000];
        fs.unlink(Dir::Root, &segment_name(7)).expect("removes");
        fs.write_file(Dir::Root, &segment_name(7), &other);
        let when = When::Kind(Call::Create, fs.count(Call::Create));
        fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
        quarantine_segments(&fs, &[7].into()).expect("copies it");
        let kept = |name: &str| fs.read_file(Dir::Quarantine, name).expect("is there");
        assert!(kept(&segment_name(7)) == bytes);
        assert!(kept(&format!("{}.2", segment_name(7))) == other);
    }

    #[test]
    fn a_quarantined_file_survives_every_power_cut() {
        for is_linked in [true, false] {
            let fs = SimFs::new(1);
            fs.make_dirs().expect("makes them");
            fs.write_file(Dir::Root, &segment_name(7), &[7; 9000]);
            if !is_linked {
                let when = When::Kind(Call::Create, fs.count(Call::Create));
                fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
            }
            quarantine_segments(&fs, &[7].into()).expect("keeps it");
            for image in fs.crash_images(Model::Strict, 1000, &mut Rng::new(1)) {
                let kept = image.fs.read_file(Dir::Quarantine, &segment_name(7));
                assert_eq!(kept.as_deref(), Some(&[7; 9000][..]), "linked: {is_linked}");
            }
        }
    }
}
