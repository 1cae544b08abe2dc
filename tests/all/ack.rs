//! Black-box tests of `storage/examples/ack.rs`, which prints a line for each acknowledged step.
//! They kill it at random times, tear its last write, and corrupt or roll back its files.
//!
//! SIGKILL preserves the page cache, so these tests cover the program and the recovery logic. Power
//! loss is tested on the simulated disk.

mod groups;
mod threads;

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use hardlog::{
    fs::{DiskFs, sim::Rng},
    inspect::{VerifyOptions, verify},
};
use hardlog_effort::{
    budget,
    files::{copy_dir, edit, newest, with_extension},
};

const ACK: &str = env!("CARGO_BIN_EXE_ack");
/// How long to keep killing the program. A slow machine may need longer.
const KILL_PERIOD: Duration = Duration::from_secs(8);

struct Harness {
    dir: PathBuf,
    acks: PathBuf,
}

impl Harness {
    fn new(name: &str) -> Self {
        let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("ack").join(name);
        let _ = fs::remove_dir_all(&root);
        fs::create_dir_all(&root).unwrap();
        Self::at(&root)
    }

    fn at(root: &Path) -> Self {
        Self { dir: root.join("log"), acks: root.join("acks") }
    }

    fn start(&self, steps: u64, seed: u64) -> Command {
        let acks = OpenOptions::new().create(true).append(true).open(&self.acks).unwrap();
        let mut command = Command::new(ACK);
        command.arg("run").arg(&self.dir).arg(steps.to_string());
        command.args(["--segment-size", "65536", "--seed", &seed.to_string()]);
        command.stdout(acks).stderr(Stdio::piped());
        command
    }

    fn run(&self, steps: u64, seed: u64) {
        let output = self.start(steps, seed).output().unwrap();
        assert!(output.status.success(), "{}", stderr_of(&output));
    }

    /// Returns the exit code and the output of `ack check` on `dir`.
    fn check_in(&self, dir: &Path) -> (i32, String) {
        let mut command = Command::new(ACK);
        command.arg("check").arg(dir).arg("--acks").arg(&self.acks);
        let output = command.output().unwrap();
        let acked_lines = String::from_utf8_lossy(&output.stdout).into_owned();
        (output.status.code().unwrap_or(-1), acked_lines + &stderr_of(&output))
    }

    fn check(&self) -> (i32, String) {
        self.check_in(&self.dir)
    }

    /// Checks a copy, so that the next run finds the directory unmodified. Returns the last step.
    fn assert_consistent(&self, when: &str) -> u64 {
        let copy = self.dir.with_extension("checked");
        let _ = fs::remove_dir_all(&copy);
        copy_dir(&self.dir, &copy);
        let (code, printed) = self.check_in(&copy);
        assert_eq!(code, 0, "{when}: {printed}");
        let step = printed.strip_prefix("holds: step ").and_then(|rest| rest.split(',').next());
        step.and_then(|step| step.parse().ok()).unwrap_or_else(|| panic!("{printed}"))
    }

    fn lines(&self) -> usize {
        fs::read_to_string(&self.acks).unwrap().lines().count()
    }

    fn segments(&self) -> Vec<PathBuf> {
        // A run that was killed early may not have created the directory.
        if self.dir.exists() { with_extension(&self.dir, "wal") } else { Vec::new() }
    }

    /// The end of valid data in a segment. In a recycled segment, stale data follows it.
    fn end_of(&self, path: &Path) -> Option<usize> {
        let fs = DiskFs::new(&self.dir);
        let report = verify(&fs, VerifyOptions::new().quick(true), &mut |_| {}).ok()?;
        let found = report.segments.iter().find(|s| s.file.file_name() == path.file_name())?;
        usize::try_from(found.end).ok()
    }
}

fn stderr_of(output: &Output) -> String {
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!printed.contains("panicked"), "{printed}");
    printed
}

/// Returns the offset of the last step's slot value in the newest segment, if that step is after
/// `acked`. No data from that offset on was acknowledged. The search starts at the initial synced
/// length, because earlier bytes cannot be torn.
fn unacknowledged(segment: &[u8], acked: u64, seed: u64) -> Option<usize> {
    let number = |at: usize| u64::from_le_bytes(segment[at..at + 8].try_into().unwrap());
    let initial_synced_len = usize::try_from(number(120)).unwrap();
    let all = (initial_synced_len..segment.len() - 16).filter(|&at| number(at + 8) == seed);
    let last = all.max_by_key(|&at| number(at))?;
    (number(last) > acked).then_some(last)
}

/// Every second kill is followed by a torn write, which zeroes or truncates the file from within
/// the last batch. Only an unacknowledged batch is torn.
#[test]
fn acknowledged_writes_survive_kills_and_torn_writes() {
    let seed = 0x5EED_0FAC_CA11_0001;
    let harness = Harness::new("kills");
    let mut rng = Rng::new(seed);
    let (begun, mut torn, mut rounds, mut step) = (Instant::now(), 0, 0, 0);
    fs::write(&harness.acks, "").unwrap();
    let is_enough = |torn| harness.lines() > 100 && torn > 0;
    let period = budget(KILL_PERIOD / 8, KILL_PERIOD);
    while begun.elapsed() < period || !is_enough(torn) && begun.elapsed() < 10 * KILL_PERIOD {
        let before = harness.lines();
        let mut child = harness.start(1_000_000, seed).spawn().unwrap();
        // One run in three may be killed during its open. The others first make some progress.
        let due = Instant::now() + Duration::from_secs(5);
        while rounds % 3 != 0 && harness.lines() < before + 5 && Instant::now() < due {
            sleep(Duration::from_millis(1));
        }
        sleep(Duration::from_millis(rng.next_u64() % 100));
        child.kill().unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.code().is_none(), "exited before the kill: {}", stderr_of(&output));
        let acked = step + (harness.lines() - before) as u64;
        if let Some(path) = harness.segments().pop().filter(|_| rounds % 2 == 1) {
            let end = harness.end_of(&path);
            torn += usize::from(tear((&path, end), acked, seed, &mut rng));
        }
        rounds += 1;
        // The next run continues after the last written step, even if no line was printed yet.
        if harness.lines() > 0 || !harness.segments().is_empty() {
            step = harness.assert_consistent(&format!("round {rounds}, step {acked}, seed {seed}"));
            assert!(step >= acked, "{step} of {acked} steps");
        }
    }
    println!("{rounds} kills, {torn} torn writes, {step} steps, {} lines", harness.lines());
    assert!(is_enough(torn), "{} lines, {torn} torn", harness.lines());
}

fn tear((path, end): (&Path, Option<usize>), acked: u64, seed: u64, rng: &mut Rng) -> bool {
    let mut bytes = fs::read(path).unwrap();
    let Some(at) = unacknowledged(&bytes, acked, seed) else { return false };
    let end = end.unwrap_or(at).max(at + 1);
    let from = at + rng.below(end - at);
    if rng.below(2) == 0 {
        bytes.truncate(from);
    } else {
        bytes[from..].fill(0);
    }
    fs::write(path, bytes).unwrap();
    true
}

#[test]
fn a_run_resumes_at_the_end_of_the_log_and_prints_every_kind_of_step() {
    let harness = Harness::new("goes-on");
    for _ in 0..4 {
        harness.run(100, 7);
        harness.assert_consistent("between runs");
    }
    assert_eq!(harness.lines(), 400);
    let lines = fs::read_to_string(&harness.acks).unwrap();
    for kind in ["append ", "vote ", "trim-tail ", "snapshot ", "trim-prefix "] {
        assert!(lines.lines().any(|line| line.starts_with(kind)), "no {kind} in\n{lines}");
    }
    let once = Harness::new("at-once");
    once.run(400, 7);
    assert_eq!(fs::read_to_string(&once.acks).unwrap(), lines, "restarts changed the steps");
}

#[test]
fn check_ignores_a_partial_last_line() {
    let harness = Harness::new("cut-line");
    harness.run(50, 1);
    let append = |text: &str| {
        let mut file = OpenOptions::new().append(true).open(&harness.acks).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    };
    append("append 99999 te");
    harness.assert_consistent("with half a line");
    append("rm 9\n");
    let (code, printed) = harness.check();
    assert_eq!(code, 1, "{printed}");
    assert!(printed.contains("append 99999"), "{printed}");
}

#[test]
fn check_detects_a_rolled_back_directory() {
    let harness = Harness::new("put-back");
    harness.run(60, 1);
    let copy = harness.dir.with_extension("copy");
    copy_dir(&harness.dir, &copy);
    harness.run(60, 1);
    harness.assert_consistent("before");
    fs::remove_dir_all(&harness.dir).unwrap();
    fs::rename(&copy, &harness.dir).unwrap();
    assert_eq!(harness.check().0, 1);
    fs::remove_dir_all(&harness.dir).unwrap();
    assert_eq!(harness.check().0, 1, "a deleted log must fail the check");
}

#[test]
fn damage_to_durable_data_is_reported_as_corruption() {
    // During a slow sync, the log writes an idle marker, whose padding moves the batches.
    let root = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let harness = Harness::at(root.path());
    harness.run(150, 1);
    let (path, end) = (harness.segments().into_iter().rev())
        .map(|path| (path.clone(), harness.end_of(&path).unwrap()))
        .find(|(_, end)| *end > 24 << 10)
        .unwrap();
    let mut bytes = fs::read(&path).unwrap();
    // This range is after State and well before the last marker, and holds several batch headers.
    let middle = (8192 + end) / 2;
    let harmed = bytes[middle..middle + 3000].iter_mut().filter(|b| **b != 0);
    harmed.for_each(|b| *b ^= 0x55);
    fs::write(&path, bytes).unwrap();
    let (code, printed) = harness.check();
    assert_eq!(code, 10, "{printed}");
    let output = harness.start(10, 1).output().unwrap();
    assert_eq!(output.status.code(), Some(10), "{}", stderr_of(&output));
}

/// The corruption is detected in `std::io::Read`, which cannot return a `hardlog::Error` directly.
#[test]
fn a_damaged_snapshot_is_reported_as_corruption() {
    let harness = Harness::new("snapshot");
    harness.run(150, 1);
    edit(&newest(&harness.dir.join("snapshots"), "snap"), |bytes| bytes[bytes.len() / 2] ^= 0x10);
    let (code, printed) = harness.check();
    assert_eq!(code, 10, "{printed}");
    assert!(printed.contains("the snapshot is damaged"), "{printed}");
}

#[test]
fn a_log_is_created_in_an_empty_or_partly_created_directory() {
    for leftovers in [&[][..], &["tmp"], &["tmp", "snapshots", "quarantine"]] {
        let harness = Harness::new("begins");
        fs::create_dir(&harness.dir).unwrap();
        for name in leftovers {
            fs::create_dir(harness.dir.join(name)).unwrap();
        }
        if !leftovers.is_empty() {
            fs::write(harness.dir.join("LOCK"), "").unwrap();
            fs::write(harness.dir.join("tmp/00000000000000000001.wal"), "half a segment").unwrap();
        }
        harness.run(20, 1);
        harness.assert_consistent("begun");
    }
}

#[test]
fn disk_and_output_errors_are_reported_without_a_panic() {
    let harness = Harness::new("failures");
    fs::write(&harness.dir, "a file where the directory should be").unwrap();
    let output = harness.start(10, 1).output().unwrap();
    assert!(!output.status.success() && !stderr_of(&output).is_empty());
    fs::remove_file(&harness.dir).unwrap();
    if let Ok(full) = File::options().write(true).open("/dev/full") {
        let output = harness.start(10, 1).stdout(full).output().unwrap();
        assert!(!output.status.success() && !stderr_of(&output).is_empty());
    }
    let output = Command::new(ACK).arg("run").arg(&harness.dir).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{}", stderr_of(&output));
    harness.run(10, 1);
    harness.assert_consistent("after the failures");
}
