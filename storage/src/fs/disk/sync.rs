//! Syncs files and directories, and rejects file systems that cannot flush the drive's cache.
//!
//! Used by `dirs` and `file`. The system calls are in the platform modules.

use std::{
    fs,
    io::{self, ErrorKind},
    sync::atomic::{AtomicBool, Ordering},
};

use rustix::{fs::fsync, io::Errno};

use super::system;

/// The error message for a file system whose syncs do not survive a power failure.
const WEAK: &str = "this file system cannot flush the drive's cache, so a power failure may lose \
                    synced data; set `Options::weak_sync` to accept that";

/// The error message for a file system that rejects the sync of a directory.
const NO_DIR_SYNC: &str = "this file system cannot sync directories, so a power failure could lose \
                           whole files; use a local file system, and copy a finished backup from there";

/// The sync policy of one log.
#[derive(Debug, Default)]
pub(super) struct Syncs {
    weak: AtomicBool,
}

impl Syncs {
    /// Sets whether later syncs may leave data in the drive's cache.
    pub(super) fn allow_weak(&self, weak: bool) {
        self.weak.store(weak, Ordering::Relaxed);
    }

    /// Fails if the file system does not support the syncs that the policy requires.
    pub(super) fn check(&self, dir: &fs::File) -> io::Result<()> {
        // DURABILITY: this is only a probe. No data depends on it.
        self.or_weak(system::try_sync(dir), || Ok(()))
    }

    /// Makes the contents and length of a file durable.
    pub(super) fn file(&self, file: &fs::File) -> io::Result<()> {
        // DURABILITY: every file sync of the engine goes through this call.
        self.or_weak(system::sync(file), || fsync(file))
    }

    /// Makes the entries of a directory durable.
    pub(super) fn dir(&self, dir: &fs::File) -> io::Result<()> {
        // DURABILITY: every directory sync of the engine goes through this call.
        match system::sync_dir(dir) {
            Err(Errno::INVAL) => Err(io::Error::new(ErrorKind::Unsupported, NO_DIR_SYNC)),
            synced => self.or_weak(synced, || fsync(dir)),
        }
    }

    fn or_weak(
        &self,
        synced: Result<(), Errno>,
        weak: impl FnOnce() -> Result<(), Errno>,
    ) -> io::Result<()> {
        match synced {
            // DURABILITY: protects only against a process crash, as the application chose.
            Err(Errno::NOTSUP) if self.weak.load(Ordering::Relaxed) => Ok(weak()?),
            Err(Errno::NOTSUP) => Err(io::Error::new(ErrorKind::Unsupported, WEAK)),
            other => Ok(other?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_that_cannot_sync_directories_is_named_as_the_cause() {
        let refused = Syncs::default().dir(&fs::File::open("/proc").unwrap()).unwrap_err();
        assert!(refused.to_string().contains("cannot sync directories"), "{refused}");
    }

    #[test]
    fn a_file_system_without_a_full_sync_is_refused_unless_that_is_allowed() {
        let syncs = Syncs::default();
        let never = || -> Result<(), Errno> { panic!("unexpected fallback to a weak sync") };
        let refused = syncs.or_weak(Err(Errno::NOTSUP), never).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Unsupported);
        assert!(refused.to_string().contains("Options::weak_sync"), "{refused}");
        syncs.allow_weak(true);
        let mut made = 0;
        let mut weak = |result| {
            made += 1;
            result
        };
        syncs.or_weak(Err(Errno::NOTSUP), || weak(Ok(()))).unwrap();
        let failed = syncs.or_weak(Err(Errno::NOTSUP), || weak(Err(Errno::IO))).unwrap_err();
        assert_eq!((failed.raw_os_error(), made), (Some(Errno::IO.raw_os_error()), 2));
        // A failed sync is never masked by a second one.
        for errno in [Errno::IO, Errno::INTR, Errno::NOSPC] {
            let error = syncs.or_weak(Err(errno), never).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(errno.raw_os_error()));
        }
    }
}
