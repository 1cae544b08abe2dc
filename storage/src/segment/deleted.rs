//! Frees the blocks of a deleted file, even if a backup or another process still has it open.
//!
//! INVARIANT: a file is emptied only once the removal of its name is durable, and only if it has no
//! other name, no mapping and no reader in this process.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use super::{Segment, fill, header::BATCHES_OFFSET};
use crate::{
    fs::{Access, Dir, File, Fs, Process, SyncPoint},
    layout::segment_name,
    options::{Options, ReadMode},
};

/// The most space that is freed at a time while other threads write.
///
/// A sync waits while the file system frees blocks, above all if it discards them on the device.
pub(crate) const FREE_STEP: u64 = 4 << 20;

/// How the blocks of a file are freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Steps,
    AtOnce,
}

/// The last field of a [`Segment`], which is dropped after its file and its mapping.
#[derive(Debug, Default)]
pub(crate) struct Closer {
    /// The file to empty. A forked child must leave it to its parent.
    file: OnceLock<(Arc<dyn File>, Process)>,
    /// Lives until the file is closed, which takes long if that frees many blocks.
    pub(crate) open: Arc<()>,
}

impl Drop for Closer {
    fn drop(&mut self) {
        if let Some((file, process)) = self.file.take()
            && process.check().is_ok()
            && Arc::strong_count(&file) == 1
        {
            empty(&*file);
        }
    }
}

impl Segment {
    /// Returns the handle for [`Self::free`], while the file still has its name. `None` if it must
    /// not be changed or cannot be opened. Its last close then frees it.
    pub(crate) fn open_to_free(&self, fs: &dyn Fs, options: &Options) -> Option<Arc<dyn File>> {
        if self.created_by_process {
            return Some(Arc::clone(&self.file));
        }
        open_earlier(fs, options, (Dir::Root, &segment_name(self.id())))
    }

    /// Empties the unlinked `file` of this segment now, or when its last reader has finished.
    ///
    /// # Errors
    /// Any file system error. The last close frees what is left.
    pub(crate) fn free(
        self: Arc<Self>,
        fs: &dyn Fs,
        options: &Options,
        file: Arc<dyn File>,
        pace: Pace,
    ) -> io::Result<()> {
        // DURABILITY: the removal of the name, so that no crash leaves a shortened segment.
        if !options.test_switches.omitted_sync.is(SyncPoint::LostName) {
            fs.sync_dir(Dir::Root)?;
        }
        self.closer.file.get_or_init(|| (file, Process::default()));
        let Some(closer) = Arc::into_inner(self).map(|segment| segment.closer) else {
            return Ok(());
        };
        match closer.file.get() {
            Some((file, _)) if pace == Pace::Steps && Arc::strong_count(file) == 1 => {
                shorten_in_steps(&**file)
            }
            _ => Ok(()),
        }
    }
}

/// Opens a segment of an earlier open, unless an earlier process may still have its payloads mapped.
/// Not every system lets [`File::is_deleted`] see that.
fn open_earlier(fs: &dyn Fs, options: &Options, (dir, name): (Dir, &str)) -> Option<Arc<dyn File>> {
    (options.read_mode != ReadMode::Mapped).then(|| fs.open(dir, name, Access::ReadWrite).ok())?
}

/// Deletes and empties a segment that is not part of the open log, or an earlier open's file for one.
///
/// # Errors
/// Those of [`Fs::unlink`].
pub(crate) fn delete_leftover(
    fs: &dyn Fs,
    options: &Options,
    dir: Dir,
    name: &str,
) -> io::Result<()> {
    let file = open_earlier(fs, options, (dir, name));
    fs.unlink(dir, name)?;
    // DURABILITY: as in `Segment::free`.
    if let Some(file) = file.filter(|_| fs.sync_dir(Dir::Root).is_ok()) {
        empty(&*file);
    }
    Ok(())
}

fn shorten_in_steps(file: &dyn File) -> io::Result<()> {
    let step_count = file.len()?.div_ceil(FREE_STEP);
    if step_count > 1 && file.is_deleted()? {
        // Another process that is copying the file detects the change by its headers.
        fill(file, 0, BATCHES_OFFSET)?;
        for step in (1..step_count).rev() {
            file.truncate(step * FREE_STEP)?;
            // DURABILITY: for performance only. A journal would otherwise free all steps together.
            file.sync()?;
        }
    }
    Ok(())
}

/// Frees all blocks of `file` if it has been deleted. After an error, its last close frees them.
pub(crate) fn empty(file: &dyn File) {
    if file.is_deleted().unwrap_or(false) {
        // DURABILITY: no sync, because a crash frees a deleted file too.
        let _ = file.truncate(0);
    }
}
