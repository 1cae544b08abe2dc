//! A small file system that a test can fill.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use hardlog::fs::{DiskFs, Fs};

use crate::subject::temp_dir;

/// A mount point, which is unmounted on drop.
pub(crate) struct Mount(PathBuf);

impl Mount {
    /// Returns `None` unless this process may run `mount` with these arguments.
    pub(crate) fn new(args: &[&str], path: &Path) -> Option<Self> {
        let output = Command::new("mount").args(args).arg(path).output();
        let is_mounted = output.is_ok_and(|output| output.status.success());
        if !is_mounted {
            eprintln!("a test is skipped, because `mount {}` needs root on Linux", args.join(" "));
        }
        is_mounted.then(|| Self(path.to_owned()))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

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
