//! Preserves damaged files in `quarantine/`, so that they can be deleted from the log.
//!
//! Used by `open::commit`, by `rewrite` before it abandons unreadable entries, and by `repair`.
//!
//! INVARIANT: the quarantined file is durable before State records a group as corrupt, because the
//! original can be deleted from then on.
//! INVARIANT: a copy gets its final name only after it is synced, and an existing file with the
//! same contents is accepted. An interrupted call can therefore be repeated.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
};

use crate::{
    error::{Error, Result},
    fs::{
        Access, Dir, File, Fs, read_full,
        sectors::{part_of, read_around},
        write_full,
    },
    layout::{SegmentId, segment_name},
};

/// The limit on quarantined files with the same original name.
const MAX: u32 = 1000;
/// The size of each read while copying or comparing.
const CHUNK: usize = 1 << 20;

/// Durably quarantines segments.
///
/// # Errors
/// `Io`, `Full`: nothing was changed outside `quarantine/`.
pub(crate) fn quarantine_segments(fs: &dyn Fs, segments: &BTreeSet<SegmentId>) -> Result<()> {
    if segments.is_empty() {
        return Ok(());
    }
    fs.make_dirs().map_err(|e| Error::io("make directories in", fs.root(), e))?;
    for &id in segments {
        quarantine_file(fs, Dir::Root, &segment_name(id))?;
    }
    // DURABILITY: the new names, before State records the corruption and releases the originals.
    fs.sync_names(Dir::Quarantine)
}

/// Hard-links a file into `quarantine/`, or copies it if linking fails. Returns its name there,
/// which has a numeric suffix if a different file has the original name. The caller must sync the
/// directory.
///
/// # Errors
/// As [`quarantine_segments`].
pub(crate) fn quarantine_file(fs: &dyn Fs, dir: Dir, name: &str) -> Result<String> {
    let path = || fs.file_path(Dir::Quarantine, name);
    link_or_copy(fs, dir, name).map_err(|e| Error::io("quarantine a file as", path(), e))
}

fn link_or_copy(fs: &dyn Fs, dir: Dir, name: &str) -> io::Result<String> {
    let original = || fs.open(dir, name, Access::Read);
    let suffixed = (2..MAX).map(|number| format!("{name}.{number}"));
    for target in std::iter::once(name.to_owned()).chain(suffixed) {
        match fs.open(Dir::Quarantine, &target, Access::Read) {
            Ok(existing) if !have_same_contents(&*existing, &*original()?)? => continue,
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::NotFound => fs
                .link((dir, name), (Dir::Quarantine, &target))
                .or_else(|_| copy(fs, &*original()?, &target))?,
            Err(e) => return Err(e),
        }
        return Ok(target);
    }
    Err(ErrorKind::AlreadyExists.into())
}

fn have_same_contents(a: &dyn File, b: &dyn File) -> io::Result<bool> {
    let len = a.len()?;
    if len != b.len()? {
        return Ok(false);
    }
    for at in (0..len).step_by(CHUNK) {
        if read_chunk(a, at, len)? != read_chunk(b, at, len)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Copies a file, if `quarantine/` is on another disk or the file system has no hard links.
pub(crate) fn copy(fs: &dyn Fs, from: &dyn File, target: &str) -> io::Result<()> {
    let part = format!("{target}.part");
    let len = from.len()?;
    match fs.unlink(Dir::Quarantine, &part) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let copied = fs.create(Dir::Quarantine, &part).and_then(|to| {
        for at in (0..len).step_by(CHUNK) {
            write_full(&*to, &read_chunk(from, at, len)?, at)?;
        }
        // DURABILITY: the contents, before the copy gets its final name.
        to.sync()
    });
    copied
        .and_then(|()| fs.rename((Dir::Quarantine, &part), (Dir::Quarantine, target)))
        // The first error is reported, and a leftover only takes space.
        .inspect_err(|_| drop(fs.unlink(Dir::Quarantine, &part)))
}

/// Reads the chunk at offset `at` of a file of `len` bytes. Unreadable sectors read as zeros.
///
/// # Errors
/// Any error that does not indicate a bad sector, because the data may then be intact.
fn read_chunk(file: &dyn File, at: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut chunk = vec![0; usize::try_from(len - at).unwrap_or(CHUNK).min(CHUNK)];
    if read_full(file, &mut chunk, at).is_ok() {
        return Ok(chunk);
    }
    for failed in read_around(file, &mut chunk, at)? {
        part_of(&mut chunk, at, &failed.range).fill(0);
    }
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When};

    #[test]
    fn a_quarantined_file_is_linked_or_copied_once() {
        let fs = SimFs::new(1);
        fs.make_dirs().unwrap();
        let bytes: Vec<u8> = (0..3 << 20).map(|i: u32| (i % 251) as u8).collect();
        fs.write_file(Dir::Root, &segment_name(7), &bytes);
        for count in [1, 1] {
            quarantine_segments(&fs, &[7].into()).unwrap();
            assert_eq!(fs.names(Dir::Quarantine).len(), count, "once is enough");
        }
        // A different file with the same name, and a link call that fails.
        let other = vec![9; 9000];
        fs.unlink(Dir::Root, &segment_name(7)).unwrap();
        fs.write_file(Dir::Root, &segment_name(7), &other);
        let when = When::Kind(Call::Create, fs.count(Call::Create));
        fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
        quarantine_segments(&fs, &[7].into()).unwrap();
        let kept = |name: &str| fs.read_file(Dir::Quarantine, name).unwrap();
        assert!(kept(&segment_name(7)) == bytes);
        assert!(kept(&format!("{}.2", segment_name(7))) == other);
    }

    #[test]
    fn a_quarantined_file_survives_every_power_cut() {
        for is_linked in [true, false] {
            let fs = SimFs::new(1);
            fs.make_dirs().unwrap();
            fs.write_file(Dir::Root, &segment_name(7), &[7; 9000]);
            if !is_linked {
                let when = When::Kind(Call::Create, fs.count(Call::Create));
                fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
            }
            quarantine_segments(&fs, &[7].into()).unwrap();
            for image in fs.crash_images(Model::Strict, 1000, &mut Rng::new(1)) {
                let kept = image.fs.read_file(Dir::Quarantine, &segment_name(7));
                assert_eq!(kept.as_deref(), Some(&[7; 9000][..]), "linked: {is_linked}");
            }
        }
    }
}
