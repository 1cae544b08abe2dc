//! The files of raft-engine that a conversion has kept, and their deletion on a full disk.
//!
//! The text file `verified` among them names those that the log replaces, one on each line. Its first
//! line is a random number, and the `spill-dir` has a copy, which tells it from that of another
//! engine. The conversions of earlier releases have no such list.
//!
//! INVARIANT: only listed files are deleted, and only by the process that holds the log's lock.

use std::{
    collections::HashSet,
    fmt::Write,
    fs, io,
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, Weak},
};

use hardlog::internal::lock_unpoisoned;

use crate::{
    Error, Result,
    directory::{Directories, ORIGINAL, Step, VERIFIED, is_data, names, remove_tree, sync},
    volume::volume_of,
};

/// Those of the open engines, because one engine's originals can take the space that another needs.
static OPEN: Mutex<Vec<Weak<Originals>>> = Mutex::new(Vec::new());

pub(crate) struct Originals {
    /// The directories that may have the subdirectory [`ORIGINAL`], the main one first.
    dirs: Vec<PathBuf>,
    /// The volume of each. Every refused write needs them.
    volumes: OnceLock<Vec<Option<u64>>>,
}

/// A full disk, and the files that only an operator may remove from it.
#[derive(Debug, thiserror::Error)]
#[error("{source}{advice}")]
struct Crowded {
    source: io::Error,
    advice: String,
}

impl Originals {
    pub(crate) fn of(directories: &Directories) -> Self {
        let absolute = |dir: &Path| path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        Self { dirs: directories.all().map(absolute).collect(), volumes: OnceLock::new() }
    }

    /// Lets all engines of this process delete these files, until the result is dropped.
    pub(crate) fn share(self) -> Arc<Self> {
        let shared = Arc::new(self);
        let mut open = lock_unpoisoned(&OPEN);
        open.retain(|originals| originals.strong_count() > 0);
        open.push(Arc::downgrade(&shared));
        shared
    }

    /// Ends the sharing, and waits for any deletion by another engine.
    pub(crate) fn unshare(self: Arc<Self>) {
        lock_unpoisoned(&OPEN).retain(|other| other.as_ptr() != Arc::as_ptr(&self));
    }

    /// Deletes the verified files of the open engines on this volume.
    pub(crate) fn make_room(&self) {
        self.for_each_on_volume(|originals| {
            if let Err(error) = originals.delete_verified(&mut || Ok(())) {
                tracing::warn!(%error, "failed to delete raft-engine's original files");
            }
        });
    }

    /// Adds the files that remain on this volume to the error of a full disk.
    pub(crate) fn explain(&self, error: Error) -> Error {
        let mut advice = String::new();
        if error.is_disk_full() {
            self.for_each_on_volume(|originals| advice.push_str(&originals.advice()));
        }
        match error {
            Error::Io(source) if !advice.is_empty() => {
                Error::Io(io::Error::new(source.kind(), Crowded { source, advice }))
            }
            other => other,
        }
    }

    fn volumes(&self) -> &[Option<u64>] {
        self.volumes.get_or_init(|| self.dirs.iter().map(|dir| volume_of(dir)).collect())
    }

    fn for_each_on_volume(&self, mut visit: impl FnMut(&Self)) {
        let volume = self.volumes()[0];
        // The lock also makes other writers wait until the space is free.
        for other in lock_unpoisoned(&OPEN).iter().filter_map(Weak::upgrade) {
            if other.volumes().contains(&volume) {
                visit(&other);
            }
        }
    }

    /// Deletes the listed files, and then the list.
    pub(crate) fn delete_verified(&self, step: Step<'_>) -> Result<()> {
        // An operator who has replaced the directory with a link means to keep the files.
        if self.dirs.iter().any(|dir| dir.join(ORIGINAL).is_symlink()) {
            return Ok(());
        }
        let Some(text) = read_list(&self.dirs[0])? else { return Ok(()) };
        let listed: HashSet<_> = text.split(|byte| *byte == b'\n').collect();
        let is_listed = |name: &&String| is_data(name) && listed.contains(name.as_bytes());
        for parent in self.dirs.iter().rev() {
            if read_list(parent)?.as_ref() != Some(&text) {
                continue;
            }
            let dir = &parent.join(ORIGINAL);
            let mut bytes = 0;
            for name in names(dir)?.iter().filter(is_listed) {
                let file = dir.join(name);
                bytes += file_len(&file);
                step()?;
                fs::remove_file(&file).map_err(Error::io("remove", &file))?;
            }
            // DURABILITY: a file that reappeared without the list would never be deleted. Some file
            // systems also reuse the space only after this.
            sync(dir)?;
            if bytes > 0 {
                tracing::warn!(
                    dir = %dir.display(),
                    bytes,
                    "deleted raft-engine's original files to free space; the log has their data, \
                     and `hardlog-import --revert` does not need them"
                );
            }
            step()?;
            remove_tree(&dir.join(VERIFIED))?;
            // DURABILITY: a list that outlasts the main one would seem to be another engine's.
            sync(dir)?;
            // This fails if unlisted files remain.
            let _ = fs::remove_dir(dir);
        }
        Ok(())
    }

    /// A clause for each directory with kept files, including those that a revert has renamed.
    pub(crate) fn advice(&self) -> String {
        let mut advice = String::new();
        for dir in &self.dirs {
            let all = names(dir).unwrap_or_default();
            for kept in all.iter().filter(|it| it.starts_with(ORIGINAL)).map(|it| dir.join(it)) {
                let files = names(&kept).unwrap_or_default();
                let files = files.iter().filter(|name| *name != VERIFIED);
                let len: u64 = files.map(|name| file_len(&kept.join(name))).sum();
                if len > 0 && !kept.is_symlink() {
                    let _ = write!(
                        advice,
                        "; {} keeps {} MiB of raft-engine's old files, which are not in use: move \
                         them to another volume, or delete them if the node lacks no data",
                        kept.display(),
                        mib(len)
                    );
                }
            }
        }
        advice
    }
}

/// The list among the originals of `dir`, if there is one.
pub(crate) fn read_list(dir: &Path) -> Result<Option<Vec<u8>>> {
    let list = dir.join(ORIGINAL).join(VERIFIED);
    match fs::read(&list) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(Error::io("read", &list)),
    }
}

/// The text of a list of `files`, which differs from every other list.
#[cfg(feature = "convert")]
pub(crate) fn new_list(dir: &Path, files: &[String]) -> Result<String> {
    use hardlog::fs::{DiskFs, Fs};

    let id = DiskFs::new(dir).random().map_err(Error::io("get a random number for", dir))?;
    Ok(format!("{id:016x}\n{}\n", files.join("\n")))
}

/// Writes a list into `dir`, durably.
#[cfg(feature = "convert")]
pub(crate) fn write_list(dir: &Path, text: &str) -> Result<()> {
    use hardlog::fs::{Dir, DiskFs, Fs};

    let path = dir.join(VERIFIED);
    let write = || {
        // This gives it the owner of the directory.
        let file = DiskFs::new(dir).create(Dir::Root, VERIFIED)?;
        let is_whole = file.write_at(text.as_bytes(), 0)? == text.len();
        if is_whole { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    };
    write().map_err(Error::io("write", &path))?;
    // DURABILITY: without the list and its name, the files could not be deleted on a full disk.
    crate::directory::sync_file(&path)?;
    sync(dir)
}

/// The length of a file, or 0 if that is unknown.
pub(crate) fn file_len(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// Bytes as MiB, rounded up.
pub(crate) const fn mib(len: u64) -> u64 {
    len.div_ceil(1 << 20)
}
