//! The device's contents, as a FUSE file system whose root is a regular file.
//!
//! A request takes effect when it arrives. A second thread sends its reply when `model` allows it,
//! so that the next request can arrive meanwhile.

use std::{
    ffi::c_int,
    ops::Range,
    sync::mpsc::{Sender, channel},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use fuser::{
    FileAttr, FileType, Filesystem, KernelConfig, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen,
    ReplyWrite, Request,
    consts::{FOPEN_DIRECT_IO, FUSE_ASYNC_DIO},
};

use crate::model::{Limits, Model};

/// The requests that may be in progress at once.
const QUEUE_DEPTH: u16 = 128;
const ENOSYS: c_int = 38;

type Reply = Box<dyn FnOnce() + Send>;

pub(crate) struct Image {
    contents: Vec<u8>,
    model: Model,
    /// The replies with their times, which never decrease.
    replies: Sender<(Instant, Reply)>,
}

impl Image {
    pub(crate) fn new(limits: Limits, len: usize) -> Self {
        let (replies, queue) = channel::<(Instant, Reply)>();
        thread::spawn(move || {
            for (due, reply) in queue {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                reply();
            }
        });
        Self { contents: vec![0; len], model: Model::new(limits, Instant::now()), replies }
    }

    /// Returns the part of a request that lies within the image, and when it completes.
    fn admit(&mut self, offset: i64, len: u32) -> (Range<usize>, Instant) {
        let end = self.contents.len();
        let start = usize::try_from(offset).unwrap_or(end).min(end);
        (start..end.min(start + len as usize), self.model.admit(len, Instant::now()))
    }

    fn reply_at(&self, due: Instant, reply: impl FnOnce() + Send + 'static) {
        self.replies.send((due, Box::new(reply))).expect("the thread ends only after the image");
    }
}

impl Filesystem for Image {
    fn init(&mut self, _: &Request<'_>, config: &mut KernelConfig) -> Result<(), c_int> {
        // Otherwise the loop device would wait for each request before it sends the next one.
        config.add_capabilities(FUSE_ASYNC_DIO).map_err(|_| ENOSYS)?;
        config.set_max_background(QUEUE_DEPTH).map_err(|_| ENOSYS)?;
        Ok(())
    }

    fn getattr(&mut self, _: &Request<'_>, ino: u64, _: Option<u64>, reply: ReplyAttr) {
        let size = self.contents.len() as u64;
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
        let (range, due) = self.admit(offset, len);
        let data = self.contents[range].to_vec();
        self.reply_at(due, move || reply.data(&data));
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
        let len_of = |len| u32::try_from(len).expect("a request has a 32-bit length");
        let (range, due) = self.admit(offset, len_of(data.len()));
        let written = range.len();
        self.contents[range].copy_from_slice(&data[..written]);
        self.reply_at(due, move || reply.written(len_of(written)));
    }

    fn fsync(&mut self, _: &Request<'_>, _: u64, _: u64, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }
}
