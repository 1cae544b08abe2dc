//! Lists, reads, edits and copies the real directories of tests. Each function panics if it cannot.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// Returns the paths of the entries of `dir`, in order.
#[must_use]
pub fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|e| panic!("list {}: {e}", dir.display()));
    let mut paths: Vec<_> = entries.map(|it| it.expect("read the directory").path()).collect();
    paths.sort();
    paths
}

/// Like [`list`], for the names that end in `.extension`.
#[must_use]
pub fn with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    list(dir)
        .into_iter()
        .filter(|path| path.extension().is_some_and(|it| it == extension))
        .collect()
}

/// Returns the last of [`with_extension`], which is a log's newest segment or snapshot.
#[must_use]
pub fn newest(dir: &Path, extension: &str) -> PathBuf {
    let newest = with_extension(dir, extension).pop();
    newest.unwrap_or_else(|| panic!("{} has no .{extension} file", dir.display()))
}

/// Like [`list`], but returns the names.
#[must_use]
pub fn names(dir: &Path) -> Vec<String> {
    list(dir).iter().map(|path| name(path).to_owned()).collect()
}

/// Returns the last component of `path`.
#[must_use]
pub fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).expect("the name is UTF-8")
}

/// Returns the paths below `dir` that `enters` accepts, in order. It follows no symbolic link, and
/// skips what a running program deletes meanwhile.
pub fn walk(dir: &Path, enters: fn(&Path) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut all = Vec::new();
    for path in entries.map(|entry| entry.path()).filter(|path| enters(path)) {
        if !path.is_symlink() {
            all.extend(walk(&path, enters));
        }
        all.push(path);
    }
    all.sort();
    all
}

/// Returns the contents of everything below `dir`. Those of a directory or an unreadable file are
/// empty.
#[must_use]
pub fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in list(dir) {
        if path.is_dir() {
            all.extend(tree(&path));
        }
        all.insert(path.clone(), fs::read(path).unwrap_or_default());
    }
    all
}

/// Returns whether a file below `dir` contains `text`.
#[must_use]
pub fn contains(dir: &Path, text: &str) -> bool {
    list(dir).iter().any(|path| match path.is_dir() {
        true => contains(path, text),
        false => String::from_utf8_lossy(&fs::read(path).expect("read the file")).contains(text),
    })
}

/// Copies everything below `from` into `to`, which may be missing.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create the directory");
    for path in list(from) {
        let to = to.join(path.file_name().expect("an entry has a name"));
        if path.is_dir() {
            copy_dir(&path, &to);
        } else {
            fs::copy(path, to).expect("copy the file");
        }
    }
}

/// Lets `change` edit the contents of a file.
pub fn edit(file: &Path, change: impl FnOnce(&mut [u8])) {
    let mut bytes = fs::read(file).unwrap_or_else(|e| panic!("read {}: {e}", file.display()));
    change(&mut bytes);
    fs::write(file, bytes).expect("write the file");
}

/// Flips the lowest bit of the byte at `offset`.
pub fn flip(file: &Path, offset: u64) {
    edit(file, |bytes| bytes[usize::try_from(offset).expect("the file fits in memory")] ^= 1);
}

/// Returns the first offset of `text` in a file.
#[must_use]
pub fn offset_of(file: &Path, text: &[u8]) -> Option<u64> {
    let bytes = fs::read(file).expect("read the file");
    bytes.windows(text.len()).position(|window| window == text).map(|at| at as u64)
}
