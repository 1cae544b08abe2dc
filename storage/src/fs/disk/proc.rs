//! Queries `/proc` about locks. Linux only.
//!
//! Used by [`super::lock`] through [`super::linux`].

use std::fs;

use rustix::fs::{AtFlags, major, minor, statat};

/// Returns the process that holds a `flock` on `name` in `root`, according to `/proc/locks`. That
/// table lists only this container's processes, and uses different device numbers for some file
/// systems.
pub(super) fn flock_holder(root: &fs::File, name: &str) -> Option<u32> {
    let stat = statat(root, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    let table = fs::read_to_string("/proc/locks").unwrap_or_default();
    holder_in(&table, major(stat.st_dev), minor(stat.st_dev), stat.st_ino)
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
}
