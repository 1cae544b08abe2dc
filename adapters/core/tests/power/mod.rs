//! Simulated power cuts for the cluster tests of both adapters.

use std::{
    fs,
    path::Path,
    sync::{Arc, mpsc},
};

use hardlog::{
    Groups, Log, Options,
    fs::sim::{Call, Model, Rng, SimFs, Step},
};

/// The length of a command that spans enough sectors to be torn. It repeats one nonzero byte.
pub(crate) const LARGE_LEN: usize = 3000;

/// Opens a node's directory. Group 0 is the directory's own log, as `Log::open` returns it.
pub(crate) fn open_logs(disk: &SimFs, group_count: u64) -> Vec<Log> {
    let (groups, _) = Groups::open_on(Arc::new(disk.clone()), options()).unwrap();
    (0..group_count)
        .map(|key| if key == 0 { groups.default_log() } else { groups.get(key) }.unwrap())
        .collect()
}

pub(crate) fn new_disk(seed: u64, group_count: u64) -> SimFs {
    let disk = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    groups.add_all(1..group_count).unwrap();
    groups.close().unwrap();
    disk
}

fn options() -> Options {
    Options::new().segment_size(1 << 20).background(false)
}

/// Writes are padded to whole pages, so only their contents tell them apart.
fn writes_large_command(disk: &SimFs, step: &Step) -> bool {
    if step.call != Call::Write || step.len < LARGE_LEN as u64 {
        return false;
    }
    let file = disk.read_file(step.dir, &step.name).unwrap();
    let written =
        &file[usize::try_from(step.offset).unwrap()..][..usize::try_from(step.len).unwrap()];
    written.chunk_by(PartialEq::eq).any(|run| run[0] != 0 && run.len() >= LARGE_LEN)
}

/// Captures the states that a power cut during the append of the next large command may leave.
pub(crate) struct PowerCut(mpsc::Receiver<SimFs>);

impl PowerCut {
    pub(crate) fn during_next_append(disk: &SimFs) -> Self {
        let (sender, captured) = mpsc::channel();
        disk.on_step(move |disk, step| {
            if writes_large_command(disk, step) {
                let _ = sender.send(disk.kill_image());
            }
        });
        Self(captured)
    }

    /// A state in which the append is torn, so that the log reports `maybe_lost`.
    pub(crate) fn torn_disk(self) -> SimFs {
        let disk = self.0.try_recv().expect("the command reached this node");
        let mut images =
            disk.crash_images(Model::Strict, 64, &mut Rng::new(1)).map(|image| image.fs);
        images.find(|image| open_logs(&image.kill_image(), 1)[0].maybe_lost().is_some()).unwrap()
    }
}

/// Truncates the newest segment of a closed log in the middle of a page, as an interrupted copy
/// does.
pub(crate) fn truncate_newest_segment(dir: &Path) {
    let newest = hardlog_effort::files::newest(dir, "wal");
    let len = fs::read(&newest).unwrap().iter().rposition(|byte| *byte != 0).unwrap() / 2;
    let file = fs::OpenOptions::new().write(true).open(newest).unwrap();
    file.set_len(len as u64 | 1).unwrap();
}
