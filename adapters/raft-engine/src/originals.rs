//! The files of raft-engine that a conversion has kept, and their deletion on a full disk.
//!
//! The text file `verified` among them names those whose data is in the log. It leaves out the files
//! before a gap, and the conversions of earlier releases have no such list.
//!
//! INVARIANT: only listed files are deleted, and only by the process that holds the log's lock.

use std::{
    collections::HashSet,
    fmt::Write,
    fs, io,
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use crate::{
    Error, Result,
    directory::{Directories, ORIGINAL, Step, VERIFIED, is_data, names, sync},
};

/// Those of the open engines, because one engine's originals can take the space that another needs.
static OPEN: Mutex<Vec<Weak<Originals>>> = Mutex::new(Vec::new());

pub(crate) struct Originals {
    /// The directories that may have the subdirectory [`ORIGINAL`], the main one first.
    dirs: Vec<PathBuf>,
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
        Self { dirs: directories.all().map(absolute).collect() }
    }

    /// Lets all engines of this process delete these files, until the result is dropped.
    pub(crate) fn share(self) -> Arc<Self> {
        let shared = Arc::new(self);
        let mut open = lock_open();
        open.retain(|originals| originals.strong_count() > 0);
        open.push(Arc::downgrade(&shared));
        shared
    }

    /// Ends the sharing, and waits for any deletion by another engine.
    pub(crate) fn unshare(self: Arc<Self>) {
        lock_open().retain(|other| other.as_ptr() != Arc::as_ptr(&self));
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
            self.for_each_on_volume(|originals| advice += &originals.advice());
        }
        match error {
            Error::Io(source) if !advice.is_empty() => {
                Error::Io(io::Error::new(source.kind(), Crowded { source, advice }))
            }
            other => other,
        }
    }

    fn for_each_on_volume(&self, mut visit: impl FnMut(&Self)) {
        let volume = volume_of(&self.dirs[0]);
        // The lock also makes other writers wait until the space is free.
        for other in lock_open().iter().filter_map(Weak::upgrade) {
            if other.dirs.iter().any(|dir| volume_of(dir) == volume) {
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
        let list = self.dirs[0].join(ORIGINAL).join(VERIFIED);
        let text = match fs::read(&list) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read.map_err(Error::io("read", &list))?,
        };
        let listed: HashSet<_> = text.split(|byte| *byte == b'\n').collect();
        let kept: Vec<_> = self.dirs.iter().map(|dir| dir.join(ORIGINAL)).collect();
        for dir in kept.iter().filter(|dir| dir.exists()) {
            let mut bytes = 0;
            for name in
                names(dir)?.iter().filter(|it| is_data(it) && listed.contains(it.as_bytes()))
            {
                let file = dir.join(name);
                bytes += file_len(&file);
                step()?;
                fs::remove_file(&file).map_err(Error::io("remove", &file))?;
            }
            // DURABILITY: a file that returned without the list would stay for good. Some file
            // systems also reuse the space only after this.
            sync(dir)?;
            let dir = dir.display();
            tracing::warn!(
                %dir,
                bytes,
                "deleted raft-engine's original files to free space; the log has their data, and \
                 `hardlog-import --revert` does not need them"
            );
        }
        step()?;
        // DURABILITY: no sync, because a list of missing files is harmless.
        fs::remove_file(&list).map_err(Error::io("remove", &list))?;
        for dir in &kept {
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
                let len: u64 = files.iter().map(|name| file_len(&kept.join(name))).sum();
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

fn lock_open() -> MutexGuard<'static, Vec<Weak<Originals>>> {
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes the list of `files` into `dir`, durably.
#[cfg(feature = "convert")]
pub(crate) fn write_list(dir: &Path, files: &[String]) -> Result<()> {
    use hardlog::fs::{Dir, DiskFs, Fs};

    let path = dir.join(VERIFIED);
    let text = files.join("\n") + "\n";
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

/// Identifies the file system that holds `path`.
#[cfg(unix)]
pub(crate) fn volume_of(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().as_ref().map(std::os::unix::fs::MetadataExt::dev)
}

#[cfg(not(unix))]
pub(crate) fn volume_of(_path: &Path) -> Option<u64> {
    None
}
