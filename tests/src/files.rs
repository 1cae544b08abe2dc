//! Compares and searches the files of a simulated disk, and fills a real one.

use std::{
    fs,
    io::{self, BufRead, Write},
    path::Path,
};

use hardlog::fs::{Dir, sim::SimFs};

/// The path and contents of every file except the lock file, which any open may create.
#[must_use]
pub fn contents(fs: &SimFs) -> Vec<(String, Vec<u8>)> {
    let names = Dir::ALL.into_iter().flat_map(|dir| {
        fs.names(dir).into_iter().filter(|name| name != "LOCK").map(move |name| (dir, name))
    });
    let read = |(dir, name): (Dir, String)| {
        Some((format!("{}/{name}", dir.name()), fs.read_file(dir, &name)?))
    };
    names.filter_map(read).collect()
}

/// The paths of the files that contain `needle`, which must not be empty.
#[must_use]
pub fn containing(fs: &SimFs, needle: &[u8]) -> Vec<String> {
    let has_needle = |bytes: &[u8]| find_all(bytes, needle).next().is_some();
    contents(fs).into_iter().filter(|(_, bytes)| has_needle(bytes)).map(|(path, _)| path).collect()
}

/// Returns each offset at which `needle` starts in `bytes`.
pub fn find_all<'a>(bytes: &'a [u8], needle: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
    let mut rest = bytes;
    // `skip_until` is precompiled, and so is much faster than a loop in an unoptimized build.
    let candidates = std::iter::from_fn(move || {
        let skipped = rest.skip_until(*needle.first()?).ok()?;
        (skipped > 0).then(|| bytes.len() - rest.len() - 1)
    });
    candidates.filter(move |&at| bytes[at..].starts_with(needle))
}

/// Extends the file `path` until its file system is full, as another program might.
///
/// # Errors
/// Any error other than a full disk.
pub fn take_free_space(path: &Path) -> io::Result<()> {
    let unless_full = |result: io::Result<()>| match result {
        Err(e) if e.kind() == io::ErrorKind::StorageFull => Ok(false),
        other => other.map(|()| true),
    };
    let mut file = match fs::File::options().create(true).append(true).open(path) {
        Ok(file) => file,
        Err(e) => return unless_full(Err(e)).map(drop),
    };
    // Allocating most of the space is much faster than writing it.
    let most = fs2::available_space(path)?.saturating_sub(2 << 20);
    if file.metadata()?.len() == 0 && most > 0 {
        // fs2 loses the error number. The writes take the space if this fails.
        let _ = fs2::FileExt::allocate(&file, most);
    }
    for len in [64 << 10, 4096, 512] {
        let zeros = vec![0; len];
        while unless_full(file.write_all(&zeros))? {}
        unless_full(file.sync_all())?;
    }
    Ok(())
}
