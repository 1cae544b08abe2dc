//! The contract of an open file.

use std::{
    fmt,
    io::{self, IoSlice},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

use super::Dir;
#[cfg(doc)]
use super::Fs;

/// An open file. All I/O is positioned, and any thread may call any method.
#[expect(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
#[expect(unused_variables, reason = "the documentation shows the names that the defaults ignore")]
pub trait File: Send + Sync + fmt::Debug {
    /// Reads at `offset`. The read is short only at the end of the file. Retries on `EINTR`.
    ///
    /// # Errors
    /// Any device error. Errors are not cached.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Starts to read a range into the page cache, without waiting. This is only a hint, and fails
    /// silently. Does nothing by default.
    fn read_ahead(&self, offset: u64, len: u64) {}

    /// Drops the file's clean pages from the page cache. This is only a hint, and fails silently.
    /// Does nothing by default.
    fn evict(&self) {}

    /// Writes at `offset` with one system call, which is retried only if it is interrupted before
    /// writing anything. The data is visible immediately and durable after [`File::sync`]. After an
    /// error or a short write, the contents from `offset` on are unspecified.
    ///
    /// # Errors
    /// Any file system error.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize>;

    /// Vectored form of [`File::write_at`], also with one system call. By default, copies the
    /// slices into one buffer.
    ///
    /// # Errors
    /// As [`File::write_at`].
    fn write_pieces_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        let pieces: Vec<&[u8]> = pieces.iter().map(|piece| &**piece).collect();
        self.write_at(&pieces.concat(), offset)
    }

    /// Makes all previous `write_at` and `allocate` calls durable, including the file length, like
    /// `fdatasync`. After an error, *nothing* is known about that data, and a later successful sync
    /// proves nothing. At most one sync per file may be in progress.
    ///
    /// # Errors
    /// Any device error. An interrupted sync is a failure and is not retried, because it may have
    /// consumed the only report of a failed writeback.
    fn sync(&self) -> io::Result<()>;

    /// Starts writeback of a range without waiting, so that a later [`File::sync`] has less to do.
    /// This is only a hint. It fails silently and must not consume a writeback error that `sync`
    /// would report. Does nothing by default.
    fn write_back(&self, offset: u64, len: u64) {}

    /// Like [`File::write_back`], but waits until the device has accepted the range, so that the
    /// caller cannot fill the device's queue. Nothing may rely on this for durability. It may
    /// wait only in some calls, for all earlier ranges, and does not wait by default.
    ///
    /// # Errors
    /// A failed writeback. A later [`File::sync`] may not report it again, so the caller must
    /// discard the file.
    fn write_back_and_wait(&self, offset: u64, len: u64) -> io::Result<()> {
        self.write_back(offset, len);
        Ok(())
    }

    /// Length in bytes.
    ///
    /// # Errors
    /// Any file system error.
    fn len(&self) -> io::Result<u64>;

    /// Extends the file to at least `len` bytes and reserves the space, which reads as zeros. Never
    /// shrinks the file. Syncing the first write to such a block costs more than syncing an
    /// overwrite. A copy-on-write file system may reserve nothing.
    ///
    /// # Errors
    /// `StorageFull` or a similar error, in which case the file is unchanged.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Shortens the file to `len` bytes and frees the space after that. Not durable.
    ///
    /// # Errors
    /// `Unsupported` by default; any file system error.
    fn truncate(&self, len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Bytes of disk space that the file occupies. This is less than its length if it is sparse.
    /// Returns the length by default.
    ///
    /// # Errors
    /// Any file system error.
    fn allocated(&self) -> io::Result<u64> {
        self.len()
    }

    /// Like [`File::read_at`], but reads from the device and bypasses the page cache. Offset and
    /// length are multiples of [`Fs::block`], and no other thread uses this handle meanwhile.
    ///
    /// # Errors
    /// `Unsupported` by default; any device error.
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Like [`File::read_at`], but asks the device for only the sectors that hold the range. The
    /// engine calls this after a read has failed, because a cache may fail for more than was asked.
    ///
    /// # Errors
    /// `Unsupported` by default; any device error.
    fn read_sectors(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the ranges, in order, for which reads have returned garbage instead of an error.
    #[doc(hidden)]
    fn lost_ranges(&self) -> Vec<Range<u64>> {
        Vec::new()
    }

    /// Like [`Fs::wait`].
    #[doc(hidden)]
    fn wait(&self, pause: Duration) {
        std::thread::sleep(pause);
    }

    /// Makes every later [`File::read_at`] of this handle return what the device holds, even if the
    /// page cache has another copy. Nothing is evicted, and other handles are unaffected. Returns
    /// false, and changes nothing, if the backend cannot do that, which is the default.
    fn bypass_cache(&self) -> bool {
        false
    }

    /// Maps the whole file read-only, or returns `None` if the backend cannot. The mapping outlives
    /// the handle and the file's name, and ignores [`File::bypass_cache`].
    ///
    /// Bytes that may still be read through it must be neither overwritten nor truncated away. The
    /// engine truncates a mapped segment only after its sealed length, and overwrites a file only if
    /// [`File::is_sole`] returns true.
    ///
    /// # Errors
    /// Any error from the operating system.
    fn map(&self) -> io::Result<Option<Bytes>>;

    /// Returns whether the file can safely be overwritten: it has exactly one hard link, and no
    /// mapping created through this handle remains. Other open handles are not detected. Returns
    /// false by default.
    ///
    /// # Errors
    /// Any file system error.
    fn is_sole(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Like [`File::is_sole`], for a file that has no hard link left. This also detects the mappings
    /// of other handles and, on most Linux file systems, those of other processes.
    ///
    /// # Errors
    /// Any file system error.
    fn is_deleted(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Returns the device and inode numbers, or `None` if the backend has none, which is the
    /// default. Two open files with equal numbers are the same file. The converse does not hold on
    /// every file system.
    ///
    /// # Errors
    /// Any file system error.
    fn inode(&self) -> io::Result<Option<(u64, u64)>> {
        Ok(None)
    }

    /// Returns the length of the written prefix of the file, if only holes or unwritten extents
    /// follow it. Returns `None` otherwise, or if the backend cannot tell, which is the default.
    ///
    /// # Errors
    /// Any file system error.
    fn written(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Declares the file read-only, which lets the backend close its descriptor and reopen it as
    /// `name` in `dir` on demand. The caller must not depend on any unsynced data. A write or
    /// [`File::hold`] cancels this. Does nothing by default.
    fn rest(&self, dir: Dir, name: &str) {}

    /// Cancels [`File::rest`] and keeps the file open, so that it stays readable after it is
    /// renamed or unlinked. This is unrelated to `Groups::hold`, which defers deletions.
    ///
    /// # Errors
    /// If the file was closed and cannot be reopened. The caller must not unlink it then.
    fn hold(&self) -> io::Result<()> {
        Ok(())
    }
}
