//! A file system on a device in memory, whose requests complete when `model` allows it.

use std::{
    fs,
    ops::Range,
    path::Path,
    process::Command,
    sync::mpsc::{Sender, channel},
    thread,
    time::Instant,
};

use hardlog_device::{Device, Mount, Session, serve};
use tempfile::TempDir;

use crate::{
    Result,
    model::{Limits, Model},
};

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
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

/// A mounted volume. Its fields are in the order in which they must be dropped.
pub(crate) struct Volume {
    mount: Mount,
    _session: Session,
    _home: TempDir,
}

impl Volume {
    pub(crate) fn mount(file_system: FileSystem, limits: Limits, len: usize) -> Result<Self> {
        let home = tempfile::Builder::new().prefix("modelled-volume-").tempdir()?;
        let image = home.path().join("image");
        fs::write(&image, [])?;
        let session = serve(Delayed::new(limits, len), len, &image)?;
        let mount = Mount::create::<Delayed>(&image, &mut file_system.mkfs())?;
        Ok(Self { mount, _session: session, _home: home })
    }

    /// The root of the file system.
    pub(crate) fn dir(&self) -> &Path {
        self.mount.dir()
    }
}

type Reply = Box<dyn FnOnce() + Send>;

/// A request takes effect when it arrives. A second thread sends its reply, so that the next
/// request can arrive meanwhile.
struct Delayed {
    contents: Vec<u8>,
    model: Model,
    /// The replies with their times, which never decrease.
    replies: Sender<(Instant, Reply)>,
}

impl Delayed {
    fn new(limits: Limits, len: usize) -> Self {
        let (replies, queue) = channel::<(Instant, Reply)>();
        thread::spawn(move || {
            for (due, reply) in queue {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                reply();
            }
        });
        Self { contents: vec![0; len], model: Model::new(limits, Instant::now()), replies }
    }
}

impl Device for Delayed {
    const OVERLAPS_REQUESTS: bool = true;

    fn read(&mut self, range: Range<usize>) -> Option<Vec<u8>> {
        Some(self.contents[range].to_vec())
    }

    fn write(&mut self, offset: usize, data: &[u8]) {
        self.contents[offset..][..data.len()].copy_from_slice(data);
    }

    fn flush(&mut self) {}

    fn complete(&mut self, len: u32, arrival: Instant, reply: impl FnOnce() + Send + 'static) {
        let due = self.model.admit(len, arrival);
        self.replies.send((due, Box::new(reply))).expect("the thread ends only after the device");
    }
}
