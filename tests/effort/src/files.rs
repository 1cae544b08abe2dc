//! Lists, reads and copies the real directories of tests. Each function panics if it cannot.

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
