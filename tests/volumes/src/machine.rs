//! A file system that is mounted on a `drive`.

use std::{
    error::Error,
    fs,
    io::{self, Read, Write},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::Arc,
};

use hardlog::fs::{DiskFs, Fs};
use hardlog_device::{Mount, run};
use hardlog_tests::{
    Check,
    combined::{admission::SizedVolume, volume::Volume},
    files::take_free_space,
    intercept::{Intercepted, Skip},
};

use crate::drive::Image;

pub(crate) struct Machine {
    /// Precedes the drive, so that it is dropped first.
    mount: Mount,
    drive: DriveProcess,
    /// Whether the log's syncs do nothing.
    pub(crate) omits_syncs: bool,
}

impl Machine {
    pub(crate) fn new(system: &str) -> Result<Self, Box<dyn Error>> {
        let flags: &[&str] = match system {
            "ext4" => &["-b", "4096", "-N", "4096", "-O", "has_journal", "-E", "nodiscard"],
            "xfs" | "btrfs" => &["-K"],
            _ => return Err(crate::USAGE.into()),
        };
        let dir = tempfile::tempdir()?;
        let image = dir.path().join("image");
        fs::write(&image, [])?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("drive").arg(&image).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut drive = DriveProcess { child: command.spawn()?, dir };
        drive.send("boot 0")?;
        let mut mkfs = Command::new(format!("mkfs.{system}"));
        let mount = Mount::create::<Image>(&image, mkfs.arg("-q").args(flags))?;
        Ok(Self { mount, drive, omits_syncs: false })
    }

    fn filler(&self) -> PathBuf {
        self.mount.dir().join("filler")
    }

    /// Makes the sectors with these `contents` unreadable, and empties the page cache.
    pub(crate) fn make_unreadable(&mut self, contents: &[u8]) -> Check {
        self.reboot(0)?;
        let bytes: Vec<_> = contents.iter().map(u8::to_string).collect();
        self.drive.send(&format!("rot {}", bytes.join(" ")))
    }
}

impl Volume for Machine {
    fn fs(&self) -> Arc<dyn Fs> {
        let fs = DiskFs::new(self.mount.dir().join("log"));
        if self.omits_syncs { Arc::new(Intercepted::skipping(fs, Skip::All)) } else { Arc::new(fs) }
    }

    fn fill(&mut self) -> Check {
        take_free_space(&self.filler()).map_err(|e| format!("cannot fill the disk: {e}"))
    }

    fn free(&mut self) -> Check {
        match fs::remove_file(self.filler()) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(format!("cannot free space: {e}")),
            _ => Ok(()),
        }
    }

    fn stall(&mut self) -> Check {
        self.drive.send("stall")
    }

    fn cut_power(&mut self) -> Check {
        self.drive.send("cut")
    }

    fn reboot(&mut self, seed: u64) -> Check {
        self.mount.unmount()?;
        self.drive.send(&format!("boot {seed}"))?;
        self.mount.mount()
    }
}

impl SizedVolume for Machine {
    fn with_free_space(&mut self, len: u64) -> Check<Arc<dyn Fs>> {
        // Shortening the filler would free less on btrfs, which frees only whole extents.
        let placeholder = self.mount.dir().join("placeholder");
        run(Command::new("fallocate").arg("-l").arg(len.to_string()).arg(&placeholder))?;
        self.fill()?;
        fs::remove_file(placeholder).map_err(|e| format!("cannot free space: {e}"))?;
        // Some file systems free the blocks only with their next commit.
        run(Command::new("sync").arg("-f").arg(self.filler()))?;
        Ok(self.fs())
    }
}

/// A process that served its own file system could not exit while a call is in progress.
struct DriveProcess {
    child: Child,
    dir: tempfile::TempDir,
}

impl DriveProcess {
    /// Has the drive execute a command.
    fn send(&mut self, command: &str) -> Check {
        let input = self.child.stdin.as_mut().expect("the input is a pipe");
        let output = self.child.stdout.as_mut().expect("the output is a pipe");
        let done = writeln!(input, "{command}").and_then(|()| output.read_exact(&mut [0]));
        done.map_err(|e| format!("the drive did not answer `{command}`: {e}"))
    }
}

impl Drop for DriveProcess {
    fn drop(&mut self) {
        // This fails if the drive has not started.
        let _ = run(Command::new("umount").arg("--lazy").arg(self.dir.path().join("image")));
        // This closes the drive's input, which ends it.
        let _ = self.child.wait();
    }
}
