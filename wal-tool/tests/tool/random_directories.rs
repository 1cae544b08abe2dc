//! A randomised test of malformed directories. Each round creates a log, applies a few random
//! mutations, and inspects it through both the library and the binary.
//!
//! Nothing may panic, hang or allocate unbounded memory, and the binary must exit with a documented
//! code. `HARDLOG_ROUNDS=N` sets the number of rounds and `HARDLOG_SEED=S` the first seed. A
//! failing round prints its seed; reproduce it with `HARDLOG_ROUNDS=1 HARDLOG_SEED=S`.

use std::{
    fs,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use hardlog::{
    fs::{
        DiskFs, Fs,
        sim::{Rng, SimFs},
    },
    inspect::{self, LiveEntries, LiveItem, VerifyOptions},
    internal::{self, DumpOptions, SingleSegmentFs, layout::segment_name},
    repair::{self, RepairOptions},
};
use hardlog_effort::{budget, setting};

use crate::{
    directories as logs,
    malformed::{self, SEGMENTS},
    text,
};

/// The time after which a round is considered to hang.
const LONG: Duration = Duration::from_secs(60);

/// Read-only commands. `n1` is the mutated directory and `n2` a healthy one.
const COMMANDS: [&str; 20] = [
    "n1",
    "status n1 --json",
    "ls n1",
    "ls n1 --snapshots",
    "dump n1 --value hex",
    "dump n1 --batches --json",
    "dump n1 --tail 3",
    "dump n1 --segment 2 --batches",
    "get n1 200",
    "hex n1 2",
    "hex n1 2@8192 --json",
    "stats n1",
    "diff n1 n2",
    "diff n2 n1 --json",
    "verify n1",
    "verify n1 --format ndjson",
    "export n1",
    "repair n1",
    "repair n1 --json --from-replica n2",
    "truncate n1 --after 595",
];

const BASES: [fn() -> SimFs; 8] = [
    logs::healthy,
    logs::healthy,
    logs::bad_payload,
    logs::torn,
    logs::gap,
    logs::missing_snapshot,
    logs::bad_header,
    logs::obsolete_damage,
];

#[test]
fn randomly_mutated_directories_are_inspected_safely() {
    let rounds: u64 = setting("HARDLOG_ROUNDS", budget(3, 24));
    let seed: u64 = setting("HARDLOG_SEED", 1);
    let bases = BASES.map(|make| make());
    let (mut codes, mut start) = ([0_u64; 8], Instant::now());
    for seed in seed..seed + rounds {
        let mut rng = Rng::new(seed);
        let home = tempfile::tempdir().expect("create a temporary directory");
        let dir = home.path().join("n1");
        logs::write_to(&bases[rng.below(bases.len())], &dir);
        logs::write_to(&bases[0], &home.path().join("n2"));
        let done: Vec<String> =
            (0..=rng.below(4)).map(|_| malformed::mutate(&dir, &mut rng)).collect();
        let what = format!("HARDLOG_ROUNDS=1 HARDLOG_SEED={seed}: {done:?}");
        let result = catch_unwind(AssertUnwindSafe(|| look(home.path())));
        assert!(result.is_ok(), "{what}: panicked");
        // Run a random subset of the commands in each round.
        for _ in 0..7 {
            let command = COMMANDS[rng.below(COMMANDS.len())];
            let code =
                run(home.path(), command).unwrap_or_else(|e| panic!("{what}: {command}: {e}"));
            codes[code] += 1;
        }
        assert!(start.elapsed() < LONG, "{what}: {:?}", start.elapsed());
        start = Instant::now();
    }
    println!("{rounds} directories, exit codes 0 to 7: {codes:?}");
    assert!(rounds < 20 || (codes[3] > 10 && codes[0] > 0 && codes[4] > 0), "{codes:?}");
}

/// Calls every inspection function of the library.
fn look(home: &Path) {
    let (fs, other) = (DiskFs::new(home.join("n1")), DiskFs::new(home.join("n2")));
    let _ = inspect::list_files(&fs);
    for options in [VerifyOptions::new().quick(true), VerifyOptions::new().threads(2)] {
        if let Ok(report) = inspect::verify(&fs, options, &mut |_| {}) {
            assert!(
                [0, 1, 3, 4, 7].contains(&report.outcome().code())
                    && !report.to_string().is_empty()
            );
        }
    }
    let mut rows = 0_u64;
    let _ = internal::dump(&fs, &DumpOptions::default(), &mut |_| {
        rows += 1;
        ControlFlow::Continue(())
    });
    assert!(rows < 100_000, "{rows} rows");
    let _ = internal::stats(&fs, None);
    if let Ok(window) = LiveEntries::new(&fs) {
        let mut next = window.span().map_or(0, |(first, _)| first);
        let _ = window.entries(&fs, 0..=u64::MAX, &mut |row| {
            let (first, last) = match row {
                LiveItem::Entry(entry) => (entry.id.index, entry.id.index),
                LiveItem::Missing(span, _) => span,
                _ => panic!("unexpected row kind"),
            };
            assert!(first == next && last >= first, "got {first}..{last}, expected {next}");
            next = last.saturating_add(1);
            ControlFlow::Continue(())
        });
    }
    for id in SEGMENTS {
        for offset in [None, Some(8192), Some(20_000), Some(1 << 40)] {
            let _ = internal::hex(&fs, id, offset);
        }
        if let Ok(lone) = SingleSegmentFs::new(DiskFs::new(home.join("n1")), &segment_name(id)) {
            let _ = inspect::verify(&lone, VerifyOptions::new(), &mut |_| {});
        }
    }
    let both: [&dyn Fs; 2] = [&fs, &other];
    let _ = internal::diff(&both, None, &[]);
    for replica in [None, Some(&other as &dyn Fs)] {
        let _ = repair::plan(&fs, &RepairOptions { replica, ..RepairOptions::default() });
    }
}

/// Runs a command with memory and time limits, and returns its exit code.
fn run(home: &Path, command: &str) -> Result<usize, String> {
    let limits = format!("ulimit -v 2000000; exec timeout 60 \"$0\" {command}");
    let output = Command::new("sh")
        .args(["-c", &limits, env!("CARGO_BIN_EXE_wal-tool")])
        .current_dir(home)
        .env("NO_COLOR", "1")
        .output()
        .map_err(|e| e.to_string())?;
    let printed = text(&output.stderr);
    match output.status.code() {
        Some(code @ (0..=4 | 6 | 7)) if !printed.contains("panicked") => {
            usize::try_from(code).map_err(|e| e.to_string())
        }
        other => Err(format!("{other:?} {printed}")),
    }
}

/// A permission error is reported with the file's name, and no command panics.
#[test]
fn unreadable_files_are_reported() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    logs::write_to(&logs::healthy(), &dir);
    logs::write_to(&logs::healthy(), &home.path().join("n2"));
    let mode = |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("set the permissions");
    };
    mode(home.path(), 0o755);
    let root = fs::metadata(&dir).expect("read the file metadata").uid() == 0;
    let able = Command::new("setpriv").args(["--reuid", "65534", "true"]).output();
    if root && !able.is_ok_and(|output| output.status.success()) {
        eprintln!("SKIPPED: running as root, and setpriv is not available");
        return;
    }
    for secret in [segment_name(2), segment_name(5), "snapshots".to_owned()] {
        mode(&dir.join(&secret), 0o000);
        for command in COMMANDS {
            let tool = env!("CARGO_BIN_EXE_wal-tool");
            let mut run = if root { Command::new("setpriv") } else { Command::new(tool) };
            if root {
                run.args(["--reuid", "65534", "--clear-groups", tool]);
            }
            let output = run.args(command.split_whitespace()).current_dir(home.path()).output();
            let output = output.expect("run the command");
            let (code, printed) = (output.status.code(), text(&output.stderr));
            assert!(matches!(code, Some(0..=4 | 6)), "{secret}, {command}: {code:?} {printed}");
            assert!(!printed.contains("panicked"), "{secret}, {command}: {printed}");
            if command == "verify n1" {
                let both = format!("{}{printed}", text(&output.stdout));
                assert_eq!(code, Some(4), "{secret}: {both}");
                assert!(both.contains(&secret) && both.contains("ermission"), "{both}");
            }
        }
        mode(&dir.join(&secret), 0o755);
    }
}
