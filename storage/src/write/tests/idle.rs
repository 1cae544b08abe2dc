//! What an idle log costs: its wake-ups, what it keeps without a worker, and the writes of an open.

use std::time::Instant;

use super::*;
use crate::{core::wake::WaitEnd, write::worker::Worker};

/// Runs the worker as its thread does, in simulated time.
struct Rounds {
    worker: Worker,
    now: Instant,
    pause: Duration,
}

impl Rounds {
    fn new() -> Self {
        let now = Instant::now();
        Self { worker: Worker::new(now), now, pause: Duration::ZERO }
    }

    /// Returns the number of rounds that start within `time`.
    fn run_for(&mut self, log: &Log, time: Duration) -> u64 {
        let end = self.now + time;
        let mut count = 0;
        loop {
            if log.wal().worker_wake.wait(Duration::ZERO) == WaitEnd::Woken {
                self.pause = Duration::ZERO;
            }
            let left = end - self.now;
            if self.pause > left {
                self.pause -= left;
                self.now = end;
                return count;
            }
            self.now += self.pause;
            self.pause = self.worker.run_tasks(log.wal(), self.now);
            count += 1;
            assert!(count < 10_000, "the worker never sleeps");
        }
    }

    /// Lets the worker finish its work, and checks that it then wakes only for its audits.
    #[track_caller]
    fn assert_rests(&mut self, log: &Log) {
        self.run_for(log, Duration::from_secs(30));
        assert_eq!(self.run_for(log, Duration::from_secs(20)), 20);
    }
}

fn fill(log: &mut Log, count: usize) {
    for _ in 0..count {
        log.append_commands(1, [vec![7; 30_000]]).unwrap();
    }
    log.sync().unwrap();
}

fn has_final_marker(log: &Log) -> bool {
    let writer = log.wal().writer();
    writer.stream.offsets().marker_seq() == writer.stream.offsets().seq()
}

#[test]
fn an_idle_worker_wakes_once_a_second_also_if_its_work_has_to_wait() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options(256 << 10)).unwrap();
    let mut lagging = groups.add(1).unwrap();
    let mut log = groups.add(2).unwrap();
    let mut rounds = Rounds::new();
    rounds.assert_rests(&log);

    fill(&mut lagging, 2);
    fill(&mut log, 100);
    let hold = groups.hold();
    log.trim_prefix(101).unwrap();
    rounds.assert_rests(&log);
    assert!(segment_count(&fs) > 10);
    // Nothing wakes the worker for this.
    drop(hold);
    rounds.assert_rests(&log);
    assert!(segment_count(&fs) <= 3, "{:?}", fs.names(Dir::Root));

    fs.set_capacity(Some(fs.used()));
    while log.append_commands(1, [vec![7; 30_000]]).is_ok() {}
    rounds.assert_rests(&log);
    assert!(log.wal().is_full());
    fs.set_capacity(None);
    rounds.assert_rests(&log);
    try_append(&mut log, 10).unwrap();
}

#[test]
fn a_write_or_a_late_sync_wakes_a_resting_worker_for_the_idle_marker() {
    for idle_marker in [1, 200, 700, 2500].map(Duration::from_millis) {
        let options = options(1 << 20).idle_marker(idle_marker);
        let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let mut rounds = Rounds::new();
        rounds.assert_rests(&log);
        log.append_commands(1, ["synced at once"]).unwrap();
        log.sync().unwrap();
        rounds.run_for(&log, idle_marker / 2);
        assert!(!has_final_marker(&log));
        rounds.run_for(&log, idle_marker / 2);
        assert!(has_final_marker(&log), "{idle_marker:?}");

        log.append_commands(1, ["synced much later"]).unwrap();
        rounds.assert_rests(&log);
        log.sync().unwrap();
        assert!(!has_final_marker(&log));
        rounds.run_for(&log, Duration::ZERO);
        assert!(has_final_marker(&log), "{idle_marker:?}");
    }
}

#[test]
fn without_a_worker_reclaim_frees_the_cache_and_the_files_of_an_idle_log() {
    for has_groups in [false, true] {
        let fs = SimFs::new(1);
        let options = Options::new().background(false);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        let mut log = if has_groups { groups.add(1) } else { groups.default_log() }.unwrap();
        fill(&mut log, 400);
        log.trim_prefix(400).unwrap();
        let cached_len = |log: &Log| log.wal().ring_capacity();
        // A log that is in use keeps both, however often it is asked.
        for _ in 0..5 {
            log.append_commands(1, ["x"]).unwrap();
            log.reclaim().unwrap();
        }
        assert!(cached_len(&log) > 512 << 10 && fs.used() > 12 << 20);
        (0..2).for_each(|_| log.reclaim().unwrap());
        assert!(cached_len(&log) <= 256 << 10, "{} bytes are cached", cached_len(&log));
        log.reclaim().unwrap();
        assert!(fs.used() < 8 << 20, "the files have {} bytes", fs.used());
        assert_eq!(log.entries(400..406, u64::MAX).map(Result::unwrap).count(), 6);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn without_a_worker_reclaim_closes_the_segments_that_are_no_longer_read() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    let open_segments = || {
        let links = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let files = links.filter_map(|link| std::fs::read_link(link.path()).ok());
        files.filter(|it| it.starts_with(&root) && it.extension() == Some("wal".as_ref())).count()
    };
    let options = Options::new().segment_size(64 << 10).recent_max(0).background(false);
    let mut log = Log::create(&root, options).unwrap();
    fill(&mut log, 10);
    assert_eq!(log.entries(1..11, u64::MAX).map(Result::unwrap).count(), 10);
    assert!(open_segments() > 5);
    (0..2).for_each(|_| log.reclaim().unwrap());
    assert_eq!(open_segments(), 1);
}

/// The open copies up to 96 KiB of batches, so some lengths are just below that.
#[test]
fn opening_and_closing_a_small_log_writes_less_than_100_kib() {
    for len in [0, 1, 50, 94, 95, 96, 97, 2000].map(|kib| kib << 10) {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), Options::new()).unwrap();
        log.append_commands(1, [vec![7; len]]).unwrap();
        log.close().unwrap();
        fs.record_steps();
        Log::open_on(Arc::new(fs.clone()), Options::new()).unwrap().0.close().unwrap();
        let writes = fs.steps().into_iter().filter(|step| step.call == Call::Write);
        let written: u64 = writes.map(|step| step.len).sum();
        assert!((1..100 << 10).contains(&written), "{written} bytes for an entry of {len}");
    }
}
