//! Sets up the loop device and the file system, and removes them again.

use std::{fs, path::PathBuf, process::Command};

use fuser::{BackgroundSession, MountOption};
use tempfile::TempDir;

use crate::{Result, image::Image, model::Limits};

#[derive(Clone, Copy, Debug)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "ext4" => Some(Self::Ext4),
            "xfs" => Some(Self::Xfs),
            _ => None,
        }
    }

    fn mkfs(self) -> Command {
        let (program, options): (_, &[_]) = match self {
            // Without the second option, the kernel would zero inode tables during the benchmark.
            Self::Ext4 => {
                ("mkfs.ext4", &["-O", "has_journal", "-E", "nodiscard,assume_storage_prezeroed=1"])
            }
            Self::Xfs => ("mkfs.xfs", &["-K"]),
        };
        let mut command = Command::new(program);
        command.arg("-q").args(options);
        command
    }
}

/// A mounted volume. Dropping it undoes the steps of the setup that have succeeded.
pub(crate) struct Volume {
    is_mounted: bool,
    /// The loop device, once it is attached.
    device: Option<String>,
    _session: BackgroundSession,
    /// The last field, so that it is removed after the image is unmounted.
    home: TempDir,
}

impl Volume {
    pub(crate) fn mount(file_system: FileSystem, limits: Limits, len: usize) -> Result<Self> {
        let home = tempfile::Builder::new().prefix("modelled-volume-").tempdir()?;
        let image = home.path().join("image");
        fs::write(&image, [])?;
        let session =
            fuser::spawn_mount2(Image::new(limits, len), &image, &[MountOption::AllowOther]);
        let session = session.map_err(|e| {
            format!("cannot mount {}: {e}; run as root, on Linux with FUSE", image.display())
        })?;
        let mut volume = Self { is_mounted: false, device: None, _session: session, home };
        // With direct I/O, the loop device has no cache and its requests overlap.
        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--direct-io=on"]).arg(&image);
        let device = volume.device.insert(run(&mut attach)?).clone();
        run(file_system.mkfs().arg(&device))?;
        fs::create_dir(volume.dir())?;
        run(Command::new("mount").arg(&device).arg(volume.dir()))?;
        volume.is_mounted = true;
        Ok(volume)
    }

    /// The root of the file system.
    pub(crate) fn dir(&self) -> PathBuf {
        self.home.path().join("disk")
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let undo = |command: &mut Command| {
            if let Err(error) = run(command) {
                eprintln!(
                    "modelled-volume: {error}; repeat that command once nothing uses the volume"
                );
            }
        };
        if self.is_mounted {
            undo(Command::new("umount").arg(self.dir()));
        }
        if let Some(device) = &self.device {
            undo(Command::new("losetup").args(["--detach", device]));
        }
    }
}

/// Runs a program and returns its output.
fn run(command: &mut Command) -> Result<String> {
    let output = command.output().map_err(|e| format!("cannot run {command:?}: {e}"))?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command:?} failed: {}", cause.trim()).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
