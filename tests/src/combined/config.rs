//! The random choices of a seed: which steps it takes, and the options of each open.

use hardlog::{OnDamage, Options, fs::sim::Rng, options::ReadMode};
use hardlog_effort::payloads::Payloads;

/// A seeded source of random choices and payloads.
pub(super) struct Random {
    pub(super) rng: Rng,
    pub(super) payloads: Payloads,
}

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::new(seed), payloads: Payloads::new(seed) }
    }

    /// A source for another thread of the same application.
    pub(super) fn fork(&mut self) -> Self {
        Self { rng: Rng::new(self.rng.next_u64()), payloads: self.payloads.clone() }
    }

    /// A number in `0..limit`, or 0 if `limit` is 0.
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.rng.next_u64().checked_rem(limit).unwrap_or(0)
    }

    pub(super) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len())].clone()
    }
}

/// One action of the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Append,
    AppendAtLimit,
    Appender,
    FillSegment,
    Vote,
    Elections,
    Meta,
    Commit,
    Truncate,
    Trim,
    Snapshot,
    InstallSnapshot,
    AcknowledgeLoss,
    WriteTogether,
    WriteToMany,
    WriteToReclaim,
    Add,
    Remove,
    Sync,
    Notify,
    Read,
    Inspect,
    Iterate,
    Refill,
    Hold,
    Reclaim,
    Rewrite,
    Worker,
    Idle,
    Scrub,
    Fail,
    FillDisk,
    ClearFaults,
    RecoverSpace,
    Restart,
    ArmCrash,
    Backup,
    Corrupt,
    CorruptAndRefill,
    Repair,
    ExhaustDescriptors,
    Measure,
}

impl Step {
    /// Whether the step may run while a backup is in progress.
    pub(super) const fn keeps_store_open(self) -> bool {
        !matches!(
            self,
            Self::FillDisk
                | Self::ClearFaults
                | Self::RecoverSpace
                | Self::Restart
                | Self::ArmCrash
                | Self::Backup
                | Self::Corrupt
                | Self::CorruptAndRefill
                | Self::Repair
                | Self::ExhaustDescriptors
                | Self::Measure
        )
    }
}

/// Each step with its weight, and the percentage of seeds that enable it.
const STEPS: [(Step, usize, u64); 42] = [
    (Step::Append, 24, 100),
    (Step::AppendAtLimit, 4, 50),
    (Step::Appender, 3, 40),
    (Step::FillSegment, 4, 80),
    (Step::Vote, 6, 80),
    (Step::Elections, 2, 40),
    (Step::Meta, 3, 60),
    (Step::Commit, 3, 60),
    (Step::Truncate, 3, 60),
    (Step::Trim, 6, 80),
    (Step::Snapshot, 5, 60),
    (Step::InstallSnapshot, 1, 50),
    (Step::AcknowledgeLoss, 1, 60),
    (Step::WriteTogether, 4, 50),
    (Step::WriteToMany, 4, 60),
    (Step::WriteToReclaim, 2, 40),
    (Step::Add, 3, 90),
    (Step::Remove, 2, 70),
    (Step::Sync, 8, 90),
    (Step::Notify, 2, 50),
    (Step::Read, 2, 100),
    (Step::Inspect, 1, 40),
    (Step::Iterate, 1, 40),
    (Step::Refill, 2, 70),
    (Step::Hold, 1, 30),
    (Step::Reclaim, 3, 70),
    (Step::Rewrite, 2, 40),
    (Step::Worker, 12, 90),
    (Step::Idle, 1, 50),
    (Step::Scrub, 1, 50),
    (Step::Fail, 3, 40),
    (Step::FillDisk, 2, 45),
    (Step::ClearFaults, 1, 100),
    (Step::RecoverSpace, 1, 70),
    (Step::Restart, 4, 90),
    (Step::ArmCrash, 3, 50),
    (Step::Backup, 1, 35),
    (Step::Corrupt, 2, 40),
    (Step::CorruptAndRefill, 2, 20),
    (Step::Repair, 2, 60),
    (Step::ExhaustDescriptors, 1, 20),
    (Step::Measure, 1, 50),
];

/// The features that a seed enables.
pub(super) struct Features {
    /// The enabled steps, each repeated according to its weight.
    pub(super) steps: Vec<Step>,
    pub(super) step_count: u64,
    /// The most groups that the seed adds. With 0 it tests a single log.
    pub(super) groups_max: u64,
    pub(super) changes_options: bool,
    /// Whether corruption is limited to structures that recovery does not need.
    pub(super) corrupts_only_redundant: bool,
    /// Whether a batch may be longer than a segment.
    has_long_batches: bool,
    segment_sizes: &'static [u64],
}

impl Features {
    pub(super) fn draw(random: &mut Random) -> Self {
        let enabled = STEPS.into_iter().filter(|(.., percent)| random.below(100) < *percent);
        let steps = enabled.flat_map(|(step, weight, _)| vec![step; weight]).collect();
        let groups_max = random.pick(&[0, 0, 0, 1, 3, 3, 8, 8, 40, 200]);
        // Only batches above 4 MiB can exceed the limit that a segment of groups records.
        let (segment_sizes, step_count): (&[u64], u64) = match random.below(60) {
            0 => (&[256 << 10, 12 << 20], 50),
            1..=5 => (&[256 << 10, 1 << 20], 120),
            _ if groups_max > 40 => (&[128 << 10, 256 << 10], 150),
            _ => (&[32 << 10, (32 << 10) + 1, 60 << 10, 64 << 10, 128 << 10], 300),
        };
        Self {
            steps,
            step_count,
            groups_max,
            changes_options: random.one_in(2),
            corrupts_only_redundant: random.one_in(2),
            has_long_batches: random.one_in(4) && step_count > 50,
            segment_sizes,
        }
    }

    /// The highest batch limit of any open.
    pub(super) fn batch_len_max(&self) -> u64 {
        let size = self.segment_size_max();
        if self.has_long_batches { 3 * size / 2 } else { self.segment_size_min() / 2 }
    }

    pub(super) const fn segment_size_min(&self) -> u64 {
        self.segment_sizes[0]
    }

    pub(super) fn segment_size_max(&self) -> u64 {
        self.segment_sizes.last().map_or(0, |size| size.next_multiple_of(4096))
    }
}

/// The options of one open, with the values that the test needs to know.
#[derive(Clone, Debug)]
pub(super) struct Config {
    pub(super) options: Options,
    pub(super) segment_size: u64,
    pub(super) recent_max: u64,
    pub(super) reuse_files: usize,
    pub(super) read_mode: ReadMode,
    pub(super) snapshots_kept: usize,
    pub(super) has_worker: bool,
    pub(super) write_through: bool,
}

impl Config {
    pub(super) fn draw(random: &mut Random, features: &Features) -> Self {
        let segment_size = random.pick(features.segment_sizes);
        let (snapshots_kept, has_worker) = (random.pick(&[1, 2, 3]), !random.one_in(3));
        let recent_max = random.pick(&[0, 8 << 10, 64 << 10, 16 << 20]);
        let reuse_files = random.pick(&[0, 1, 2, 2, 4]);
        let read_mode = random.pick(&[ReadMode::Positioned, ReadMode::Mapped]);
        let half = segment_size.next_multiple_of(4096) / 2;
        let batch_max = random.pick(&[8 << 10, half / 2, half, half, features.batch_len_max()]);
        let write_through = random.one_in(3);
        let options = Options::new()
            .segment_size(segment_size)
            .batch_max(batch_max)
            .shrink_slack(random.pick(&[4 << 10, 1 << 20]))
            .write_window(random.pick(&[0, 16 << 10, 32 << 20, 32 << 20]))
            .recent_max(recent_max)
            .reuse_files(reuse_files)
            .read_mode(read_mode)
            .on_damage(random.pick(&[OnDamage::Refuse, OnDamage::Faulty]))
            .snapshot_chunk(random.pick(&[4096, 1 << 20]))
            .snapshots_kept(snapshots_kept)
            .gather_always(random.one_in(4))
            // hardlog-raft-engine sets these three together.
            .write_through(write_through)
            .long_blocks(write_through)
            .space_budget(if write_through { 6 * segment_size } else { 0 })
            .scrub_rate(u64::MAX)
            .background(has_worker)
            .manual_worker(true);
        Self {
            options,
            segment_size,
            recent_max,
            reuse_files,
            read_mode,
            snapshots_kept,
            has_worker,
            write_through,
        }
    }
}
