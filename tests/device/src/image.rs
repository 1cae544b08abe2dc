//! The device's contents, as a FUSE file system whose root is a regular file.

use std::{
    ffi::c_int,
    ops::Range,
    path::Path,
    time::{Duration, Instant, UNIX_EPOCH},
};

use fuser::{
    BackgroundSession, FileAttr, FileType, Filesystem, KernelConfig, MountOption, ReplyAttr,
    ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request,
    consts::{FOPEN_DIRECT_IO, FUSE_ASYNC_DIO},
};
use libc::{EIO, ENOSYS};

/// The requests that may be in progress at once, if they overlap.
const QUEUE_DEPTH: u16 = 128;
/// The longest write otherwise. A power cut can treat each part of a longer one differently.
const SERIAL_WRITE_LEN_MAX: u32 = 128 << 10;

/// The behavior of a block device. Every request lies within its length.
pub trait Device: Send + 'static {
    /// Whether the kernel may send a request before the previous one has completed.
    const OVERLAPS_REQUESTS: bool;

    /// Returns the bytes in `range`, or `None` if they are unreadable.
    fn read(&mut self, range: Range<usize>) -> Option<Vec<u8>>;

    /// Stores `data` at `offset`.
    fn write(&mut self, offset: usize, data: &[u8]);

    /// Flushes the write cache.
    fn flush(&mut self);

    /// Completes a read or write that has taken effect, by calling `reply` now or later.
    fn complete(&mut self, _len: u32, _arrival: Instant, reply: impl FnOnce() + Send + 'static) {
        reply();
    }
}

/// Serves a device until it is dropped.
pub type Session = BackgroundSession;

/// Mounts a device of `len` bytes on the existing file `path`.
pub fn serve(device: impl Device, len: usize, path: &Path) -> Result<Session, String> {
    fuser::spawn_mount2(Image { device, len }, path, &[MountOption::AllowOther]).map_err(|e| {
        format!("cannot mount {}: {e}; run as root, on Linux with FUSE", path.display())
    })
}

struct Image<D> {
    device: D,
    len: usize,
}

impl<D> Image<D> {
    /// Returns the part of a request that lies within the image.
    fn clamp(&self, offset: i64, len: usize) -> Range<usize> {
        let start = usize::try_from(offset).unwrap_or(self.len).min(self.len);
        start..self.len.min(start + len)
    }
}

impl<D: Device> Filesystem for Image<D> {
    fn init(&mut self, _: &Request<'_>, config: &mut KernelConfig) -> Result<(), c_int> {
        if !D::OVERLAPS_REQUESTS {
            return config.set_max_write(SERIAL_WRITE_LEN_MAX).map(drop).map_err(|_| ENOSYS);
        }
        // Otherwise the loop device would wait for each request before it sends the next one.
        config.add_capabilities(FUSE_ASYNC_DIO).map_err(|_| ENOSYS)?;
        config.set_max_background(QUEUE_DEPTH).map_err(|_| ENOSYS)?;
        Ok(())
    }

    fn getattr(&mut self, _: &Request<'_>, ino: u64, _: Option<u64>, reply: ReplyAttr) {
        let size = self.len as u64;
        let attributes = FileAttr {
            ino,
            size,
            blocks: size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn open(&mut self, _: &Request<'_>, _: u64, _: i32, reply: ReplyOpen) {
        reply.opened(0, FOPEN_DIRECT_IO);
    }

    fn read(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        len: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyData,
    ) {
        let arrival = Instant::now();
        match self.device.read(self.clamp(offset, len as usize)) {
            Some(data) => self.device.complete(len, arrival, move || reply.data(&data)),
            None => reply.error(EIO),
        }
    }

    fn write(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        data: &[u8],
        _: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyWrite,
    ) {
        let arrival = Instant::now();
        let range = self.clamp(offset, data.len());
        self.device.write(range.start, &data[..range.len()]);
        let len = u32::try_from(range.len()).expect("a request has a 32-bit length");
        self.device.complete(len, arrival, move || reply.written(len));
    }

    fn fsync(&mut self, _: &Request<'_>, _: u64, _: u64, _: bool, reply: ReplyEmpty) {
        self.device.flush();
        reply.ok();
    }
}
