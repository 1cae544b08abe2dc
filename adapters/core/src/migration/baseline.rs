//! What an old store held when it was last read, to tell whether a node has run on it since.
//!
//! Its contents alone cannot show that: entries that the log lacks may be a tail that a later leader
//! has overwritten. The record lies with the log, because a restore may remove the marker. It also
//! lists the store's files, so that a store in which none was written need not be opened.
//!
//! If the record is missing or torn, the text and the time of the marker take its place.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use super::{
    marker::{MARKER, Marker},
    staging_of, sync_parent,
};

/// The file's name in the log's directory.
pub(super) const BASELINE_FILE: &str = "ORIGIN.baseline";
/// Separates the store's description from the list of its files.
const FILES_HEADING: &str = "files\n";
/// A store with more files and directories counts as written.
const PATH_COUNT_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct Baseline {
    /// The store's last entry and vote, as `marker::describe` gives them.
    pub(super) description: String,
    files: Option<BTreeSet<String>>,
}

struct StoreFile {
    /// Its length, time and name.
    line: String,
    modified: SystemTime,
}

impl Baseline {
    pub(super) fn of_log(dir: &Path) -> Option<Self> {
        let text = fs::read_to_string(dir.join(BASELINE_FILE)).ok()?;
        let (description, files) = text.split_once(FILES_HEADING)?;
        let files = files.lines().map(str::to_owned).collect();
        Some(Self { description: description.to_owned(), files: Some(files) })
    }

    pub(super) fn of_marker(marker: &Marker) -> Option<Self> {
        let description = fs::read_to_string(&marker.path).ok()?;
        Some(Self { description, files: None })
    }

    /// Whether no file of the store was written since. Files may have been deleted.
    pub(super) fn is_current(&self, dir: &Path, marker: &Marker) -> bool {
        let marked = fs::metadata(&marker.path).and_then(|marker| marker.modified()).ok();
        let is_known = |file: &StoreFile| match &self.files {
            Some(lines) => lines.contains(&file.line),
            None => Some(file.modified) <= marked,
        };
        list_files(&marker.store, dir).is_ok_and(|files| files.iter().all(is_known))
    }

    /// Records that the store's present files hold what `description` says.
    pub(super) fn record(dir: &Path, marker: &Marker, description: &str) {
        let path = dir.join(BASELINE_FILE);
        let mut text = format!("{description}{FILES_HEADING}");
        let files = list_files(&marker.store, dir).unwrap_or_default();
        text.extend(files.into_iter().map(|file| file.line + "\n"));
        if fs::read(&path).is_ok_and(|recorded| recorded == text.as_bytes()) {
            return;
        }
        let write = || {
            let temporary = path.with_extension("new");
            let mut file = fs::File::create(&temporary)?;
            file.write_all(text.as_bytes())?;
            // DURABILITY: an operator may roll back right after a power cut. The next upgrade then
            // needs both the contents and the name.
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            sync_parent(&path).map_err(io::Error::other)
        };
        // A node must be able to start on a full disk, or it could not trim its log.
        if let Err(error) = write() {
            let file = path.display();
            tracing::warn!(%file, %error, "cannot record the old store's state; the next start retries");
        }
    }
}

/// Lists the files of `store`, except for markers and the log in `dir`.
fn list_files(store: &Path, dir: &Path) -> io::Result<Vec<StoreFile>> {
    let parent = store.parent().unwrap_or(store);
    let mut paths = vec![store.to_owned()];
    if !store.is_dir() {
        // A single file may have a journal beside it, as SQLite's `FILE-wal`.
        paths = children(parent)?;
        paths.retain(|path| name_of(path).starts_with(&name_of(store)));
    }
    let own_dirs = [dir.to_owned(), staging_of(dir)];
    let mut files = Vec::new();
    let mut path_count = paths.len();
    while let Some(path) = paths.pop() {
        if own_dirs.contains(&path) || name_of(&path).contains(MARKER) {
            continue;
        }
        let metadata = fs::metadata(&path)?;
        if metadata.is_file() {
            let modified = metadata.modified()?;
            let nanos = modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
            let name = path.strip_prefix(parent).unwrap_or(&path).display();
            files.push(StoreFile { line: format!("{} {nanos} {name}", metadata.len()), modified });
        } else if metadata.is_dir() && name_of(&path) != "lost+found" {
            let found = children(&path)?;
            path_count += found.len();
            check_count(path_count)?;
            paths.extend(found);
        }
    }
    Ok(files)
}

fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir)?.take(PATH_COUNT_MAX + 1);
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    check_count(paths.len())?;
    Ok(paths)
}

fn check_count(path_count: usize) -> io::Result<()> {
    if path_count > PATH_COUNT_MAX { Err(io::Error::other("too many files")) } else { Ok(()) }
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
