//! The device's contents, as a FUSE file system whose root is a regular file.

use std::{
    io::{self, ErrorKind},
    ops::Range,
    path::Path,
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant, UNIX_EPOCH},
};

use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty,
    ReplyOpen, ReplyWrite, Request, SessionACL, WriteFlags,
};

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
    let mut config = Config::default();
    config.acl = SessionACL::All;
    fuser::spawn_mount(Image { device: Mutex::new(device), len }, path, &config).map_err(|e| {
        format!("cannot mount {}: {e}; run as root, on Linux with FUSE", path.display())
    })
}

struct Image<D> {
    device: Mutex<D>,
    len: usize,
}

impl<D> Image<D> {
    fn device(&self) -> MutexGuard<'_, D> {
        self.device.lock().expect("a panic ends the only thread that serves requests")
    }

    /// Returns the part of a request that lies within the image.
    fn clamp(&self, offset: u64, len: usize) -> Range<usize> {
        let start = usize::try_from(offset).unwrap_or(self.len).min(self.len);
        start..self.len.min(start + len)
    }
}

impl<D: Device> Filesystem for Image<D> {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        if !D::OVERLAPS_REQUESTS {
            config.set_max_write(SERIAL_WRITE_LEN_MAX).map_err(|_| ErrorKind::Unsupported)?;
            return Ok(());
        }
        // Otherwise the loop device would wait for each request before it sends the next one.
        config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).map_err(|_| ErrorKind::Unsupported)?;
        config.set_max_background(QUEUE_DEPTH).map_err(|_| ErrorKind::Unsupported)?;
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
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

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let arrival = Instant::now();
        let mut device = self.device();
        match device.read(self.clamp(offset, len as usize)) {
            Some(data) => device.complete(len, arrival, move || reply.data(&data)),
            None => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let arrival = Instant::now();
        let mut device = self.device();
        let range = self.clamp(offset, data.len());
        device.write(range.start, &data[..range.len()]);
        let len = u32::try_from(range.len()).expect("a request has a 32-bit length");
        device.complete(len, arrival, move || reply.written(len));
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.device().flush();
        reply.ok();
    }
}
