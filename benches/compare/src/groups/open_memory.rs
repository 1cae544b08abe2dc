//! The peak memory of opening a store of small commands that compress well.
//!
//! A file then holds millions of Readys, of which few are live. Each open is a process of its own.

use std::{
    io::{self, Write},
    path::Path,
    process::Command,
};

use hardlog_benches::{
    process::memory,
    sustained::{Kind, Ready, Store, settings::Selection},
};

use super::sustained::ALL;
use crate::{
    store::{Result, Sync},
    table::{ResultTable, Row},
};

/// The first argument of the process that opens a store.
const CHILD: &str = "--open-store";
const GROUP_COUNT: u32 = 1000;
const READYS_PER_BATCH: usize = 64;
/// Each group trims its log once it has this many entries.
const KEPT_MAX: u64 = 100;

/// Writes `entry_count` entries to each group of each store, and measures the next open.
///
/// # Errors
/// Returns any store or I/O error.
pub fn run(dir: &Path, entry_count: u64) -> Result<ResultTable> {
    let mut rows = Vec::new();
    for kind in ALL {
        let home = tempfile::tempdir_in(dir)?;
        fill(open(kind, home.path())?, entry_count)?;
        let mut child = Command::new(std::env::current_exe()?);
        let output = child.args([CHILD, kind.name]).arg(home.path()).output()?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into());
        }
        let kib: f64 = String::from_utf8(output.stdout)?.trim().parse()?;
        rows.push(Row { name: kind.name, cells: Vec::new(), ratios: vec![kib / 1024.0] });
    }
    let name = format!("{GROUP_COUNT} groups, open after {entry_count} small commands each");
    Ok(ResultTable { name, columns: &[], ratio: "peak memory, MiB", rows })
}

/// Opens a store and prints the peak memory in KiB, if `words` are the arguments of such a process.
#[must_use]
pub fn run_child(words: &[&str], dir: &Path) -> Option<Result<()>> {
    let &[CHILD, name] = words else { return None };
    let kind = ALL.into_iter().find(|kind| kind.name == name)?;
    Some(open(kind, dir).and_then(|store| {
        let (_, peak) = memory().ok_or("this system does not report the peak memory")?;
        writeln!(io::stdout(), "{peak}")?;
        store.close()
    }))
}

fn open(kind: Kind, dir: &Path) -> Result<Box<dyn Store>> {
    let mut settings = Selection::default().runs().swap_remove(0);
    settings.groups = GROUP_COUNT;
    settings.has_compression = true;
    (kind.open)(dir, &settings)
}

fn fill(store: Box<dyn Store>, entry_count: u64) -> Result<()> {
    for index in 1..=entry_count {
        let command = |group| format!(r#"{{"op":"tick","shard":{group:<16},"at":{index:<19}}}"#);
        let commands: Vec<_> = (0..GROUP_COUNT).map(command).collect();
        let trim_before = index.is_multiple_of(KEPT_MAX).then_some(index);
        let mut readys = Vec::new();
        for (group, command) in (0..).zip(&commands) {
            let payload = command.as_bytes();
            readys.push(Ready { group, index, payload, commit: index - 1, trim_before });
        }
        readys.chunks(READYS_PER_BATCH).try_for_each(|batch| store.write(batch, Sync::No))?;
    }
    store.close()
}
