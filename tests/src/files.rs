//! Compares and searches the files of a simulated disk.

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
    let has_needle = |bytes: &[u8]| {
        bytes.windows(needle.len()).any(|window| window[0] == needle[0] && window == needle)
    };
    contents(fs).into_iter().filter(|(_, bytes)| has_needle(bytes)).map(|(path, _)| path).collect()
}
