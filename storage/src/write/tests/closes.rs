//! Closing a deleted file frees its space, and takes long.

use std::{any::Any, io, path::Path, sync::mpsc::Sender};

use super::*;
use crate::{
    fs::{Access, DirEntry, File, forward::forward},
    layout::segment_name,
};

/// Reports the start and the end of the slow close of the first segment.
#[derive(Debug)]
struct SlowFs {
    fs: SimFs,
    events: Sender<&'static str>,
}

#[derive(Debug)]
struct SlowFile {
    file: Arc<dyn File>,
    events: Sender<&'static str>,
}

impl Fs for SlowFs {
    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        let file = self.fs.create(dir, name)?;
        let events = self.events.clone();
        Ok(if name == segment_name(1) { Arc::new(SlowFile { file, events }) } else { file })
    }

    forward! {
        fs: root, make_dirs, list, open, rename, unlink, sync_dir, lock, lock_holder, free_space,
        random, now,
    }
}

impl File for SlowFile {
    forward! { file: read_at, write_at, sync, len, allocate, map }
}

impl Drop for SlowFile {
    fn drop(&mut self) {
        let _ = self.events.send("closing");
        std::thread::sleep(Duration::from_millis(100));
        let _ = self.events.send("closed");
    }
}

#[test]
fn a_pass_waits_for_a_close_that_a_reader_has_begun() {
    let (sender, events) = channel();
    let fs = SlowFs { fs: SimFs::new(1), events: sender };
    let options = options(256 << 10).reuse_files(0).manual_worker(false);
    let mut log = Log::create_on(Arc::new(fs), options).unwrap();
    let segment = Arc::clone(log.wal().writer().stream.active());
    (0..8).for_each(|_| _ = log.append_commands(1, [vec![7; 100_000]]).unwrap());
    log.trim_prefix(8).unwrap();
    log.reclaim().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || drop(segment));
        assert_eq!(events.recv_timeout(Duration::from_secs(300)), Ok("closing"));
        log.wal().deleter.await_closes();
        assert_eq!(events.try_recv(), Ok("closed"));
    });
}
