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
use hardlog_tests::{
    Check,
    combined::volume::Volume,
    files::take_free_space,
    intercept::{Intercepted, Skip},
};

pub(crate) struct Machine {
    dir: tempfile::TempDir,
    drive: Child,
    /// The loop device, once it is attached.
    device: Option<String>,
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
        // A process that served its own file system could not exit while a call is in progress.
        let mut drive = Command::new(std::env::current_exe()?);
        drive.arg("drive").arg(&image).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut machine = Self { dir, drive: drive.spawn()?, device: None, omits_syncs: false };
        machine.send("boot 0")?;
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(&image))?;
        let device = machine.device.insert(device);
        run(Command::new(format!("mkfs.{system}")).arg("-q").args(flags).arg(device))?;
        fs::create_dir(machine.mount_point())?;
        machine.mount()?;
        Ok(machine)
    }

    fn mount_point(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    fn filler(&self) -> PathBuf {
        self.mount_point().join("filler")
    }

    fn mount(&self) -> Check {
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "nodiscard"]).args(&self.device).arg(self.mount_point())).map(drop)
    }

    /// Makes the sectors with these `contents` unreadable, and empties the page cache.
    pub(crate) fn make_unreadable(&mut self, contents: &[u8]) -> Check {
        self.reboot(0)?;
        let bytes: Vec<_> = contents.iter().map(u8::to_string).collect();
        self.send(&format!("rot {}", bytes.join(" ")))
    }

    /// Has the drive execute a command.
    fn send(&mut self, command: &str) -> Check {
        let input = self.drive.stdin.as_mut().expect("the input is a pipe");
        let output = self.drive.stdout.as_mut().expect("the output is a pipe");
        let done = writeln!(input, "{command}").and_then(|()| output.read_exact(&mut [0]));
        done.map_err(|e| format!("the drive did not answer `{command}`: {e}"))
    }
}

impl Volume for Machine {
    fn fs(&self) -> Arc<dyn Fs> {
        let fs = DiskFs::new(self.mount_point().join("log"));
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
        self.send("stall")
    }

    fn cut_power(&mut self) -> Check {
        self.send("cut")
    }

    fn reboot(&mut self, seed: u64) -> Check {
        run(Command::new("umount").arg(self.mount_point()))?;
        run(Command::new("blockdev").arg("--flushbufs").args(&self.device))?;
        self.send(&format!("boot {seed}"))?;
        self.mount()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Each step fails if the setup did not get that far.
        let _ = run(Command::new("umount").arg(self.mount_point()));
        if let Some(device) = &self.device {
            let _ = run(Command::new("losetup").args(["--detach", device]));
        }
        let _ = run(Command::new("umount").arg("--lazy").arg(self.dir.path().join("image")));
        // This closes the drive's input, which ends it.
        let _ = self.drive.wait();
    }
}

/// Runs a program and returns its output.
fn run(command: &mut Command) -> Check<String> {
    let output = command.output().map_err(|e| format!("cannot run {command:?}: {e}"))?;
    if !output.status.success() {
        return Err(format!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
