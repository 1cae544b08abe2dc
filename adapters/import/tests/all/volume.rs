//! A small file system that a test can fill.

use std::{fs, path::Path, process::Command};

use hardlog::fs::{DiskFs, Fs};
use hardlog_effort::Mount;

use crate::subject::temp_dir;

/// A tmpfs, which is unmounted on drop.
pub(crate) struct Volume {
    _mount: Mount,
    dir: tempfile::TempDir,
    len: u64,
}

impl Volume {
    /// Returns `None` unless this process may mount one.
    pub(crate) fn mount(len: u64) -> Option<Self> {
        let dir = temp_dir();
        let args = ["-t", "tmpfs", "-o", &format!("size={len}"), "tmpfs"];
        Some(Self { _mount: Mount::new(&args, dir.path())?, dir, len })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Shrinks the volume until about `free_len` bytes are free.
    pub(crate) fn leave(&self, free_len: u64) {
        // A size of 0 would mean no limit.
        fs::write(self.path().join("block"), [0]).unwrap();
        let used_len = || self.len - DiskFs::new(self.path()).free_space().unwrap();
        // A background thread may take space meanwhile.
        assert!((0..100).any(|_| self.resize(used_len() + free_len)));
    }

    /// Undoes [`Self::leave`].
    pub(crate) fn restore(&self) {
        assert!(self.resize(self.len));
    }

    fn resize(&self, len: u64) -> bool {
        let args = ["-o", &format!("remount,size={len}")];
        Command::new("mount").args(args).arg(self.path()).output().unwrap().status.success()
    }
}
