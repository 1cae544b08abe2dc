//! A watchdog process that kills the remaining test runs if the soak process is killed.
//!
//! ```text
//!   soak ──▶ watchdog's stdin: `+ GROUP` when a run starts, `- GROUP` when it ends
//!                └─▶ at end of file (the soak has exited): kill the remaining process groups
//! ```
//! The soak continues if the watchdog dies, because the watchdog is needed only for cleanup.

use std::{
    collections::BTreeSet,
    env,
    io::{self, BufRead, Write},
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    sync::{Mutex, PoisonError},
};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::Failure;

/// The soak's handle to the watchdog.
pub(super) struct Guard(Mutex<Child>);

impl Guard {
    /// Starts the watchdog in a separate process group, so that Ctrl-C does not reach it.
    ///
    /// # Errors
    /// Fails if the current executable cannot be spawned.
    pub(super) fn start() -> io::Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.arg("soak-guard").process_group(0).stdin(Stdio::piped());
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Self(Mutex::new(child)))
    }

    pub(super) fn register(&self, group: u32) {
        self.send('+', group);
    }

    pub(super) fn unregister(&self, group: u32) {
        self.send('-', group);
    }

    fn send(&self, what: char, group: u32) {
        let mut child = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(to) = &mut child.stdin {
            // Use a single write, so that the watchdog never reads a partial line. Ignore errors,
            // because runs can continue without a watchdog.
            let _gone = to.write_all(format!("{what} {group}\n").as_bytes());
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // `wait` first closes the watchdog's standard input, which makes it exit.
        let _reaped = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).wait();
    }
}

/// Entry point of the watchdog: reads until the soak exits, then kills the remaining groups.
pub(crate) fn run() -> Result<(), Failure> {
    unfinished_groups(io::stdin().lock())?.into_iter().for_each(kill);
    Ok(())
}

/// Sends SIGKILL to a process group.
pub(super) fn kill(group: u32) {
    if let Some(group) = i32::try_from(group).ok().and_then(Pid::from_raw) {
        // The group may have exited already.
        let _gone = kill_process_group(group, Signal::KILL);
    }
}

/// Reads the input to its end and returns the process groups that started but did not finish.
fn unfinished_groups(input: impl BufRead) -> io::Result<BTreeSet<u32>> {
    let mut groups = BTreeSet::new();
    for line in input.lines() {
        let line = line?;
        let Some((what, group)) = line.split_once(' ') else { continue };
        // A run never has group ID 0 or 1, and `kill` gives those values special meanings.
        let Some(group) = group.parse().ok().filter(|group| *group > 1) else { continue };
        match what {
            "+" => groups.insert(group),
            "-" => groups.remove(&group),
            _ => false,
        };
    }
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use super::unfinished_groups;

    #[test]
    fn only_valid_unfinished_groups_are_returned() {
        let input = "+ 5\n+ 70\n- 5\n+ 6\n+ 1\n+ -1\n+ 0\n? 9\n+ x\n\n";
        assert_eq!(unfinished_groups(input.as_bytes()).unwrap(), [6, 70].into());
    }
}
