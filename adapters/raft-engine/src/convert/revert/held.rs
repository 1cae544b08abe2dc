//! The disk of a log that is opened and closed while the caller keeps its lock.

use std::{any::Any, io, path::Path, sync::Arc, time::Duration};

use hardlog::fs::{Access, Dir, DirEntry, DiskFs, File, Fs};

#[derive(Debug)]
pub(super) struct HeldFs {
    pub(super) disk: DiskFs,
    /// Whether the disk seems to have no room for another file.
    pub(super) is_full: bool,
}

macro_rules! forward {
    ($(fn $method:ident(&self $(, $name:ident: $type:ty)*) -> $output:ty;)*) => {$(
        fn $method(&self $(, $name: $type)*) -> $output {
            self.disk.$method($($name),*)
        }
    )*};
}

impl Fs for HeldFs {
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(()))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        if self.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.disk.create(dir, name)
    }

    fn free_space(&self) -> io::Result<u64> {
        if self.is_full { Ok(0) } else { self.disk.free_space() }
    }

    forward! {
        fn root(&self) -> &Path;
        fn make_dirs(&self) -> io::Result<()>;
        fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>>;
        fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>>;
        fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>;
        fn rename_space(&self) -> u64;
        fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>;
        fn unlink(&self, dir: Dir, name: &str) -> io::Result<()>;
        // DURABILITY: the log says what depends on each of its syncs.
        fn sync_dir(&self, dir: Dir) -> io::Result<()>;
        fn check_sync(&self, weak: bool) -> io::Result<()>;
        fn lock_holder(&self) -> Option<String>;
        fn is_pinned(&self) -> bool;
        fn is_out_of_inodes(&self) -> bool;
        fn block(&self) -> u64;
        fn random(&self) -> io::Result<u64>;
        fn now(&self) -> Duration;
    }
}
