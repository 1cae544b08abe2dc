//! Sets up the loop device and the file system, and removes them again.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::Device;

/// A file system on a loop device. Dropping it undoes the steps of the setup that have succeeded.
pub struct Mount {
    device: String,
    dir: PathBuf,
    is_mounted: bool,
}

impl Mount {
    /// Attaches the `image` of a `D`, formats it with `mkfs`, and mounts it beside that file.
    pub fn create<D: Device>(image: &Path, mkfs: &mut Command) -> Result<Self, String> {
        let dir = image.with_file_name("disk");
        fs::create_dir(&dir).map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
        // With direct I/O, the loop device does not wait for one request before it sends the next.
        let direct = D::OVERLAPS_REQUESTS.then_some("--direct-io=on");
        let device =
            run(Command::new("losetup").args(["--find", "--show"]).args(direct).arg(image))?;
        let mut mount = Self { device, dir, is_mounted: false };
        run(mkfs.arg(&mount.device))?;
        mount.mount()?;
        Ok(mount)
    }

    /// The root of the file system.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Mounts the file system after [`Self::unmount`].
    pub fn mount(&mut self) -> Result<(), String> {
        run(Command::new("mount").args(["-o", "nodiscard", &self.device]).arg(&self.dir))?;
        self.is_mounted = true;
        Ok(())
    }

    /// Unmounts the file system, and drops the device's blocks from the page cache.
    pub fn unmount(&mut self) -> Result<(), String> {
        run(Command::new("umount").arg(&self.dir))?;
        self.is_mounted = false;
        run(Command::new("blockdev").args(["--flushbufs", &self.device])).map(drop)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let undo = |command: &mut Command| {
            if let Err(error) = run(command) {
                eprintln!("{error}; repeat that command once nothing uses the volume");
            }
        };
        if self.is_mounted {
            undo(Command::new("umount").arg(&self.dir));
        }
        undo(Command::new("losetup").args(["--detach", &self.device]));
    }
}

/// Runs a program and returns its output.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|e| format!("cannot run {command:?}: {e}"))?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command:?} failed: {}", cause.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
