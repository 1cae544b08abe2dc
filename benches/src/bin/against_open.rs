//! Compares the time and the peak memory of an open and of a verification with those of an earlier
//! commit, on undamaged logs in the page cache.
//!
//! Each measurement is a process of its own, on hard links to the same files. `benches/against`
//! builds this program with the earlier engine. Built by itself, it compares the checkout with
//! itself, which shows the noise.

use std::{
    env,
    error::Error,
    fs,
    io::{self, Write},
    path::Path,
    process::Command,
    time::Instant,
};

#[cfg(earlier)]
use earlier as commit;
#[cfg(not(earlier))]
use hardlog as commit;
use hardlog::{Batch, Entry, Groups, HardState, Options};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const USAGE: &str = "usage: against_open DIR GIB";
const ENGINES: [&str; 2] = ["checkout", "commit"];
/// Each operation, with the number of rounds of which the median is reported.
const OPERATIONS: [(&str, usize); 2] = [("open", 21), ("verify", 3)];
/// The number of added groups, and the length of the one entry in each batch.
const SHAPES: [(u64, usize); 3] = [(0, 16 << 10), (0, 1 << 10), (1000, 1 << 10)];

/// Writes about `len` bytes as a Raft node would, and leaves the newest segment mostly full.
fn write_log(dir: &Path, (group_count, entry_len): (u64, usize), len: u64) -> Result<()> {
    let groups = Groups::create(dir, Options::new())?;
    let mut logs = match group_count {
        0 => vec![groups.default_log()?],
        _ => groups.add_all(0..group_count)?,
    };
    let payload = bytes::Bytes::from(vec![7; entry_len]);
    let last_segment = logs[0].incarnation() + (len >> 26).max(1) - 1;
    let mut left = (48 << 20) / entry_len;
    for at in (0..logs.len()).cycle() {
        let log = &mut logs[at];
        let next = log.next_log_index();
        let mut batch = Batch::new();
        batch.append([Entry::new(next, 1, payload.clone())]);
        if next.is_multiple_of(8) {
            batch.save_hard_state(HardState { term: 1, vote: None, commit: next - 1 });
        }
        log.write(&batch)?;
        left -= usize::from(log.incarnation() >= last_segment);
        if left == 0 {
            break;
        }
    }
    drop(logs);
    Ok(groups.close()?)
}

/// Runs one operation of one engine.
macro_rules! run {
    ($engine:ident, $operation:expr, $dir:expr) => {{
        use $engine::{Groups, Options, fs::DiskFs, inspect};
        let started = Instant::now();
        if $operation == "open" {
            let opened = Groups::open($dir, Options::new().background(false))?;
            let took = started.elapsed();
            drop(opened);
            took
        } else {
            let options = inspect::VerifyOptions::new();
            let report = inspect::verify(&DiskFs::new($dir), options, &mut |_| {})?;
            if report.outcome() != inspect::Outcome::Clean {
                return Err(format!("the log is not clean: {report}").into());
            }
            started.elapsed()
        }
    }};
}

/// Prints the milliseconds that an operation takes, and the peak resident memory in MiB.
fn measure_here(engine: &str, operation: &str, dir: &Path) -> Result<()> {
    let took = match engine == ENGINES[0] {
        true => run!(hardlog, operation, dir),
        false => run!(commit, operation, dir),
    };
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    let peak: f64 = peak.ok_or("this system does not report the peak memory")?.trim().parse()?;
    Ok(writeln!(io::stdout(), "{} {}", took.as_secs_f64() * 1e3, peak / 1024.0)?)
}

fn measure(engine: &str, operation: &str, log: &Path) -> Result<Vec<f64>> {
    let copy = tempfile::tempdir_in(log.parent().ok_or(USAGE)?)?;
    for file in fs::read_dir(log)? {
        let file = file?;
        if file.file_type()?.is_file() {
            fs::hard_link(file.path(), copy.path().join(file.file_name()))?;
        }
    }
    let mut command = Command::new(env::current_exe()?);
    let output = command.args([engine, operation]).arg(copy.path()).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    String::from_utf8(output.stdout)?.split_whitespace().map(|it| Ok(it.parse()?)).collect()
}

/// Returns the medians of both engines and their ratio, for the time and then for the memory.
fn compare(operation: &str, round_count: usize, log: &Path) -> Result<String> {
    let mut samples = [Vec::new(), Vec::new()];
    for round in 0..round_count {
        for engine in [round % 2, 1 - round % 2] {
            samples[engine].push(measure(ENGINES[engine], operation, log)?);
        }
    }
    let cells = [0, 1].map(|column| {
        let [checkout, commit] = samples.each_mut().map(|rounds| {
            rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
            rounds[round_count / 2][column]
        });
        format!("{checkout:.1} | {commit:.1} | {:.2}", checkout / commit)
    });
    Ok(cells.join(" | "))
}

fn main() -> Result<()> {
    let (dir, gib) = match &env::args_os().skip(1).collect::<Vec<_>>()[..] {
        [engine, operation, dir] => {
            return measure_here(
                &engine.to_string_lossy(),
                &operation.to_string_lossy(),
                dir.as_ref(),
            );
        }
        [dir, gib] => (dir.clone(), gib.to_string_lossy().parse::<u64>()?),
        _ => return Err(USAGE.into()),
    };
    let mut out = io::stdout();
    writeln!(out, "| groups | entry | operation | ms | earlier | ratio | MiB | earlier | ratio |")?;
    writeln!(out, "|--:|--:|---|--:|--:|--:|--:|--:|--:|")?;
    for shape @ (group_count, entry_len) in SHAPES {
        let dir = tempfile::tempdir_in(&dir)?;
        let log = dir.path().join("log");
        write_log(&log, shape, gib << 30)?;
        for (operation, round_count) in OPERATIONS {
            let cells = compare(operation, round_count, &log)?;
            writeln!(out, "| {group_count} | {entry_len} | {operation} | {cells} |")?;
        }
    }
    Ok(())
}
