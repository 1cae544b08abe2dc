//! Queries `/proc` about locks and processes. Linux only.
//!
//! Used by [`super::lock`] through [`super::linux`].

use std::{fs, path::Path};

use rustix::fs::{AtFlags, statat};

use crate::fs::holder::LockHolder;

/// Tolerated difference between the wall clock and process start times.
const CLOCK_SLACK_SECS: u64 = 10;

/// Returns the process that holds a `flock` on `name` in `root`, according to `/proc/locks`. That
/// table lists only this container's processes, and uses different device numbers for some file
/// systems.
pub(super) fn flock_holder(root: &fs::File, name: &str) -> Option<u32> {
    let stat = statat(root, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    let table = fs::read_to_string("/proc/locks").unwrap_or_default();
    let major = rustix::fs::major(stat.st_dev);
    let minor = rustix::fs::minor(stat.st_dev);
    holder_in(&table, major, minor, stat.st_ino)
}

/// Returns whether the lock's holder is still running, or `None` if that cannot be determined.
pub(super) fn is_running(holder: &LockHolder<'_>) -> Option<bool> {
    let read = |path: &str| fs::read_to_string(path).ok();
    let started = read(&format!("/proc/{}/stat", holder.pid))
        .filter(|process| !has_exited(process))
        .map(|process| started(&process, &read("/proc/stat").unwrap_or_default()));
    match started {
        Some(Some(started)) if started <= holder.since.saturating_add(CLOCK_SLACK_SECS) => {
            Some(true)
        }
        Some(None) => Some(true),
        // The process is gone, or its ID was reused by one that started after the lock was taken.
        _ => sees_all_processes().then_some(false),
    }
}

/// Returns whether `/proc` shows every process on the machine. A container has its own PID
/// namespace, and `/proc` may hide the processes of other users.
pub(super) fn sees_all_processes() -> bool {
    /// The initial PID namespace has this inode number on every Linux system.
    const INITIAL_NAMESPACE: &str = "pid:[4026531836]";
    let table = fs::read_link("/proc/self/ns/pid");
    table.is_ok_and(|table| table == Path::new(INITIAL_NAMESPACE))
        && Path::new("/proc/1/stat").exists()
}

/// Finds the `flock` holder of a file in the text of `/proc/locks`, whose lines look like `1: FLOCK
/// ADVISORY  WRITE 1234 fe:00:4711 0 EOF`. Lines of waiters have an extra `->`.
fn holder_in(table: &str, major: u32, minor: u32, inode: u64) -> Option<u32> {
    let wanted = format!("{major:02x}:{minor:02x}:{inode}");
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let ["FLOCK", _, _, pid, file, ..] = fields.get(1..)? else { return None };
        if *file == wanted { pid.parse().ok() } else { None }
    })
}

/// Returns whether the text of `/proc/PID/stat` describes a zombie or dead process, which holds no
/// locks.
fn has_exited(process_stat: &str) -> bool {
    let state =
        process_stat.rsplit_once(')').and_then(|(_, fields)| fields.trim_start().chars().next());
    matches!(state, Some('Z' | 'X'))
}

/// Returns a process's start as a Unix time, from the texts of `/proc/PID/stat` and `/proc/stat`.
fn started(process_stat: &str, system_stat: &str) -> Option<u64> {
    /// `USER_HZ`: clock ticks per second as reported to user space.
    const TICKS: u64 = 100;
    // The command name may contain any character, so parse from the last parenthesis.
    let (_, fields) = process_stat.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(19)?.parse().ok()?;
    let boot = system_stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    Some(boot.trim().parse::<u64>().ok()?.saturating_add(ticks / TICKS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_table_yields_the_holder_and_ignores_waiters() {
        let table = "1: POSIX  ADVISORY  WRITE 7 fe:00:5 0 EOF\n\
                     2: FLOCK  ADVISORY  WRITE 8 fe:00:5 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 9 fe:00:6 0 EOF\nrubbish\n";
        assert_eq!(holder_in(table, 0xfe, 0, 5), Some(8));
        assert_eq!(holder_in(table, 0xfe, 0, 6), None);
        assert_eq!(holder_in(table, 0xfe, 1, 5), None);
    }

    #[test]
    fn the_start_time_is_parsed_for_any_command_name() {
        let stat = "7 (a) b (c)) S 1 7 7 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 250 1 1";
        assert_eq!(started(stat, "cpu 1\nbtime 1000\n"), Some(1002));
        assert_eq!(started(stat, "cpu 1\n"), None);
        assert_eq!(started("7 (x", "btime 1\n"), None);
        assert!(!has_exited(stat) && has_exited("7 (a) S) Z 1") && has_exited("7 (a) X 1"));
    }
}
