//! The file systems that tests mount, which needs root on Linux.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// A mount point, which is unmounted on drop.
#[derive(Debug)]
pub struct Mount(PathBuf);

impl Mount {
    /// Returns `None` unless this process may run `mount` with these arguments.
    #[must_use]
    pub fn new(args: &[&str], path: &Path) -> Option<Self> {
        succeeds(Command::new("mount").args(args).arg(path)).then(|| Self(path.to_owned()))
    }

    /// Creates a file system of `mebibytes` in a file in `dir`, and mounts it beside that file.
    ///
    /// # Panics
    /// If `dir` is not writable.
    #[must_use]
    pub fn of_image(dir: &Path, mkfs: &[&str], mebibytes: u64) -> Option<Self> {
        let (image, disk) = (dir.join("image"), dir.join("disk"));
        let created = std::fs::File::create(&image).and_then(|it| it.set_len(mebibytes << 20));
        created.and_then(|()| std::fs::create_dir(&disk)).expect("create the image");
        succeeds(Command::new(mkfs[0]).args(&mkfs[1..]).arg(&image)).then_some(())?;
        Self::new(&["-o", "loop", image.to_str()?], &disk)
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // A process may still use it, such as a node of a test that has failed.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn succeeds(command: &mut Command) -> bool {
    let output = command.output();
    let succeeded = output.as_ref().is_ok_and(|output| output.status.success());
    if !succeeded {
        super::report_skipped(&format!("{command:?}: {output:?}"));
    }
    succeeded
}
