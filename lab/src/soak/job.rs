//! Executes one test run in its own process group, so that it can be killed with its descendants.
//!
//! The run's output goes to a file with a size limit. Only the end of that file is read into
//! memory.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use super::{
    guard::{self, Guard},
    target::Process,
};

/// The maximum output of a run, in bytes.
const OUTPUT_MAX: u64 = 64 << 20;
/// The number of bytes at the end of the output that are searched for a failure reason.
const TAIL: u64 = 64 << 10;
/// The maximum length of a failure reason, in characters.
const REASON_MAX: usize = 300;

/// The result of a completed run.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RunResult {
    pub(super) seconds: f64,
    /// The failure reason, or `None` if the run passed.
    pub(super) failed: Option<String>,
}

/// The reason why waiting for a process ended.
enum Exit {
    Exited(ExitStatus),
    Timeout,
    Output,
    Stop,
}

/// The mechanisms that terminate a run that does not exit by itself.
#[derive(Clone, Copy)]
pub(super) struct Bounds<'a> {
    pub(super) timeout: Duration,
    /// Set when the soak receives SIGINT or SIGTERM.
    pub(super) stop: &'a AtomicBool,
    /// Kills the run if the soak process is killed.
    pub(super) guard: &'a Guard,
}

/// A running process group. Dropping it kills the group and unregisters it from the watchdog.
struct Group<'a>(Child, &'a Guard);

impl<'a> Group<'a> {
    fn new(child: Child, guard: &'a Guard) -> Self {
        guard.register(child.id());
        Self(child, guard)
    }
}

impl Drop for Group<'_> {
    fn drop(&mut self) {
        guard::kill(self.0.id());
        let _reaped = self.0.wait();
        self.1.unregister(self.0.id());
    }
}

/// Runs `process` in `dir`. Returns `None` if a signal interrupted the run.
///
/// # Errors
/// Fails if the process cannot be started or its output file cannot be accessed.
pub(super) fn run(
    process: &Process,
    dir: &Path,
    output: &Path,
    bounds: Bounds<'_>,
) -> io::Result<Option<RunResult>> {
    let Bounds { timeout, stop, guard } = bounds;
    let to = File::create(output)?;
    let (program, args) = process.argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(args).envs(process.vars.iter().map(|(name, value)| (*name, value)));
    command.current_dir(dir).stdin(Stdio::null());
    command.stdout(to.try_clone()?).stderr(to).process_group(0);
    let began = Instant::now();
    let child = command.spawn();
    let child = child.map_err(|error| {
        io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
    })?;
    let mut group = Group::new(child, guard);
    let by = wait(&mut group.0, output, began + timeout, stop)?;
    let seconds = began.elapsed().as_secs_f64();
    // Kill any leftover descendants too, so that a finished run does not occupy a core.
    drop(group);
    let failed = match by {
        Exit::Stop => return Ok(None),
        Exit::Timeout => Some(format!("killed after {:.0} s", timeout.as_secs_f64())),
        Exit::Output => Some(format!("killed after {} MiB of output", OUTPUT_MAX >> 20)),
        Exit::Exited(status) => failure_reason(status, process, &tail(output)?),
    };
    Ok(Some(RunResult { seconds, failed }))
}

fn wait(child: &mut Child, output: &Path, until: Instant, stop: &AtomicBool) -> io::Result<Exit> {
    let mut pause = Duration::from_millis(1);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Exit::Exited(status));
        }
        if stop.load(Ordering::Relaxed) {
            return Ok(Exit::Stop);
        }
        if Instant::now() > until {
            return Ok(Exit::Timeout);
        }
        if fs::metadata(output)?.len() > OUTPUT_MAX {
            return Ok(Exit::Output);
        }
        thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(20));
    }
}

/// Reads the last [`TAIL`] bytes of the output.
pub(super) fn tail(output: &Path) -> io::Result<String> {
    let mut file = File::open(output)?;
    let from = file.metadata()?.len().saturating_sub(TAIL);
    file.seek(SeekFrom::Start(from))?;
    let mut bytes = Vec::new();
    file.take(TAIL).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns `None` if the run passed. Otherwise extracts a reason from the output: the panic
/// message, a simulator violation, a Go test failure or the last line, in that order.
fn failure_reason(status: ExitStatus, process: &Process, captured: &str) -> Option<String> {
    let lacks_required_output =
        process.required_output.is_some_and(|required_output| !captured.contains(required_output));
    if status.success() && !lacks_required_output {
        return None;
    }
    if status.success() {
        return Some(format!("the output lacks {:?}", process.required_output.unwrap_or_default()));
    }
    let mut lines =
        captured.lines().map(str::trim).skip_while(|line| !line.contains("panicked at"));
    let panic = lines.nth(1).filter(|line| !line.is_empty());
    let violation =
        captured.lines().find(|line| line.starts_with("seed ") && line.contains(" broke "));
    let go = captured.lines().map(str::trim).find(|line| line.starts_with("--- FAIL"));
    let last = captured.lines().map(str::trim).rfind(|line| !line.is_empty());
    let reason = panic.or(violation).or(go).or(last).map(|reason| reason.chars().take(REASON_MAX));
    let reason = reason.map(Iterator::collect::<String>).unwrap_or_default();
    Some(if reason.is_empty() { status.to_string() } else { format!("{reason} ({status})") })
}
