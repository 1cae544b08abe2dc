//! Simulates a power cut at every mutating disk call of an operation, and checks the resulting
//! crash images. A crash image is a copy of the disk with contents that the power cut may leave.
//!
//! Writes become durable in call order. Each reopened image must therefore equal a state that the
//! log had at or after the last durable operation. Its vote may be from a later state.

use std::sync::{Arc, Mutex};

use hardlog::{
    Entry, EntryId, Log, Options,
    fs::sim::{Model, Rng, SimFs},
};

/// The metadata slots of the adapter.
pub(crate) const VOTE: u64 = 1;
const COMMITTED: u64 = 2;

/// The contents of a log. The vote is separate, because it may be newer than the rest.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) contents: Contents,
    pub(crate) vote: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) prev: Option<EntryId>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) committed: Option<Vec<u8>>,
    pub(crate) snapshot: Option<EntryId>,
}

impl Contents {
    /// Whether these contents are `before` plus a prefix of the entries that `after` appended.
    fn is_between(&self, before: &Self, after: &Self) -> bool {
        let without_entries = |other: &Self| Self { entries: Vec::new(), ..other.clone() };
        without_entries(self) == without_entries(before)
            && without_entries(self) == without_entries(after)
            && self.entries.starts_with(&before.entries)
            && after.entries.starts_with(&self.entries)
    }
}

impl View {
    pub(crate) fn of(log: &Log) -> Self {
        let range = log.first_log_index()..log.next_log_index();
        let entries = log.entries(range, u64::MAX).map(|entry| entry.unwrap().detach());
        let contents = Contents {
            prev: log.prev_id(),
            entries: entries.collect(),
            committed: log.meta(COMMITTED).map(|bytes| bytes.to_vec()),
            snapshot: log.snapshot_mark().map(|mark| mark.id),
        };
        Self { contents, vote: log.meta(VOTE).map(|bytes| bytes.to_vec()) }
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ids: Vec<_> = self.contents.entries.iter().map(|e| (e.id.index, e.id.term)).collect();
        write!(f, "after {:?}: {ids:?}, ", self.contents.prev)?;
        write!(
            f,
            "snapshot {:?}, committed {:?}, ",
            self.contents.snapshot, self.contents.committed
        )?;
        write!(f, "vote {:?}", self.vote)
    }
}

pub(crate) fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).create_if_missing(true)
}

pub(crate) fn open(disk: &SimFs) -> Log {
    let (log, report) =
        Log::open_on(Arc::new(disk.clone()), options()).expect("the log should open");
    assert_eq!(report.maybe_lost, None, "{report}");
    log
}

/// Opens a log whose last write a power cut may have torn.
pub(crate) fn open_torn(disk: &SimFs) -> Log {
    let (mut log, _) =
        Log::open_on(Arc::new(disk.clone()), options()).expect("the log should open");
    assert!(log.data_loss() <= Some(hardlog::DataLoss::UnprovenTail), "{:?}", log.data_loss());
    log.acknowledge_loss().unwrap();
    log
}

/// The state that a restart finds after the process is killed.
pub(crate) fn after_kill(disk: &SimFs) -> View {
    View::of(&open(&disk.kill_image()))
}

/// A simulated disk, and the states that its log may have after a power cut.
pub(crate) struct PowerCuts {
    pub(crate) disk: SimFs,
    pub(crate) seed: u64,
    rng: Rng,
    /// The state after the last durable operation, followed by all later states.
    history: Vec<View>,
    images: Arc<Mutex<Vec<SimFs>>>,
    /// The number of images checked. Tests assert a minimum, so that they cannot pass vacuously.
    pub(crate) compared: usize,
}

impl PowerCuts {
    pub(crate) fn new(seed: u64) -> (Self, Log) {
        let disk = SimFs::new(seed);
        let log = open(&disk);
        let (rng, history) = (Rng::new(seed), vec![View::of(&log)]);
        let cuts = Self { disk, seed, rng, history, images: Arc::default(), compared: 0 };
        (cuts, log)
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        self.rng.below(n)
    }

    /// Starts to capture crash images at every mutating disk call.
    pub(crate) fn arm(&mut self) {
        let (images, mut rng) = (Arc::clone(&self.images), Rng::new(self.rng.next_u64()));
        self.disk.on_step(move |disk, _| {
            let cut = disk.crash_images(Model::Strict, 3, &mut rng);
            let cut = cut.filter(|image| image.harmed.is_none()).map(|image| image.fs);
            images.lock().unwrap().extend(cut);
        });
    }

    /// Call this after the operation has returned. Checks the captured images, and those of a power
    /// cut now, which must include the operation if `must_be_durable` is set. Then randomly returns
    /// a log reopened after a power cut or a kill, or `None` to continue with the current one.
    /// `call_name` names the operation in failure messages.
    pub(crate) fn returned(&mut self, must_be_durable: bool, call_name: &str) -> Option<Log> {
        self.disk.clear_hook();
        self.history.push(after_kill(&self.disk));
        let images = std::mem::take(&mut *self.images.lock().unwrap());
        for image in images {
            self.compare(&image, call_name);
        }
        if must_be_durable {
            self.history.drain(..self.history.len() - 1);
        }
        let crash_images_now = self.disk.crash_images(Model::Strict, 4, &mut self.rng);
        let crash_images_now: Vec<_> =
            crash_images_now.filter(|image| image.harmed.is_none()).map(|i| i.fs).collect();
        for image in &crash_images_now {
            self.compare(image, call_name);
        }
        match self.rng.below(3) {
            0 => return None,
            1 if must_be_durable => {
                self.disk = crash_images_now[self.rng.below(crash_images_now.len())].kill_image()
            }
            _ => self.disk = self.disk.kill_image(),
        }
        // Opening makes the recovered state durable.
        self.history.drain(..self.history.len() - 1);
        Some(open(&self.disk))
    }

    /// Opens the log in `image`, and asserts that its state is one of those in `history`.
    fn compare(&mut self, image: &SimFs, call_name: &str) {
        let found = View::of(&open_torn(&image.kill_image()));
        let contents = self.history.iter().position(|state| state.contents == found.contents);
        let contents = contents.or_else(|| {
            // An append that spans several batches may survive as a prefix.
            let pairs = self.history.windows(2);
            pairs
                .into_iter()
                .position(|pair| found.contents.is_between(&pair[0].contents, &pair[1].contents))
        });
        let vote = self.history.iter().rposition(|state| state.vote == found.vote);
        let is_allowed = contents.zip(vote).is_some_and(|(contents, vote)| contents <= vote);
        assert!(
            is_allowed,
            "seed {}: a power cut during {call_name} left {found:?}, expected one of {:?}",
            self.seed, self.history
        );
        self.compared += 1;
    }
}
