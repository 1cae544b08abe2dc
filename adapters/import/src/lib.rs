//! Copies each group of a raft-engine directory into a log of its own, and verifies it.
//!
//! ```text
//!  FROM (raft-engine) ──▶ TO.partial/GROUP/  ── all verified, synced ──▶ rename ──▶ TO/GROUP/
//!                   or ─▶ TO.partial/groups/ ── the same ──▶ TO, one directory for all groups
//! ```
//!
//! Above: the program. Below: `raft-engine` (reads), `hardlog-raft-rs` (writes as a node would).
//!
//! INVARIANT: FROM is never written, whatever happens: see `view`.
//! INVARIANT: TO appears only once every entry of every group in it was read back from its closed and
//! reopened log and compared. A run that fails removes `TO.partial`; only one that is killed leaves it.
//! INVARIANT: a group is copied whole or not at all: a node that forgot its vote or an entry it
//! acknowledged would be worse than none. One that contradicts itself ends the run; one that
//! raft-engine does not hold everything of is refused by name, and the others are copied.
//!
//! It reads no snapshots and no state machine: raft-engine holds neither.
//!
//! [`join_logs`] does the same with single logs: see `join`.

mod join;
mod source;
mod target;
mod view;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub use join::join_logs;
pub use source::{Group, StateKey};
use source::{Source, members_of};
use target::Wanted;
use view::View;

/// What the name of an unfinished copy ends with.
const PARTIAL: &str = ".partial";

/// What is copied where.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The raft-engine directory; its node must not run.
    pub from: PathBuf,
    /// A directory that is missing or empty.
    pub to: PathBuf,
    /// Where each group keeps its hard state.
    pub state: StateKey,
    /// Key of each group's encoded `ConfState`, if it is kept in raft-engine.
    pub members_key: Option<Vec<u8>>,
    /// The voters of every group that has no membership under its key.
    pub voters: Vec<u64>,
}

/// What a [`Plan`] says nothing about. [`Default`] is what most need.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ImportOptions {
    /// raft-engine's second directory, where the node has one: `spill-dir` in its configuration.
    pub spill_dir: Option<PathBuf>,
    /// The last committed entries of groups that have compacted all that is committed.
    pub committed: Vec<Committed>,
    /// One directory with the logs of all groups, for [`hardlog::Groups`], instead of one for each. The key
    /// of a group is its number.
    pub together: bool,
}

/// The id of an entry that a group has committed and compacted, and that raft-engine therefore does
/// not hold. Raft needs it where it is the last committed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The group; None for each whose last committed entry has this index.
    pub group: Option<u64>,
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
}

/// A group that was left out, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Its number.
    pub group: u64,
    /// What is missing.
    pub why: String,
}

/// Why nothing was imported, or not everything.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Of the raft-engine directory.
    #[error("raft-engine: {0}")]
    Source(#[from] raft_engine::Error),
    /// Of a log that is being written or read back.
    #[error("group {group}: {source}")]
    Log {
        /// Which group.
        group: u64,
        /// What the log or the adapter said.
        source: hardlog_raft_rs::Error,
    },
    /// Of the directory that is to hold all groups.
    #[error("{}: {source}", path.display())]
    Groups {
        /// Which.
        path: PathBuf,
        /// What the log said.
        source: hardlog::Error,
    },
    /// What raft-engine holds is not the state of a Raft node.
    #[error("group {group}: {why}")]
    Group {
        /// Which group.
        group: u64,
        /// What is wrong with it.
        why: String,
    },
    /// The new log does not hold what was copied.
    #[error("group {group}: {what} differs after it was written and read back")]
    Differs {
        /// Which group.
        group: u64,
        /// What was compared.
        what: String,
    },
    /// Directories.
    #[error("{}: {source}", path.display())]
    Io {
        /// Which.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The directory to copy from is none of raft-engine's.
    #[error("{} holds no files of raft-engine", .0.display())]
    NoSource(PathBuf),
    /// The directory to copy from has no logs.
    #[error("{} has no log directory that is named by a number", .0.display())]
    NoLogs(PathBuf),
    /// The directory to copy to holds something.
    #[error("{}", not_empty(.0))]
    NotEmpty(PathBuf),
    /// The directory to copy to lies in one to copy from, which is never written.
    #[error("{} lies in the directory that is copied", .0.display())]
    InSource(PathBuf),
    /// The node that owns a directory to copy from runs.
    #[error("{} is in use: stop its node first", .0.display())]
    InUse(PathBuf),
    /// Two files that should follow each other do not. raft-engine would leave out the first.
    #[error(
        "{} does not follow {}: what belongs between them is missing, or in raft-engine's second \
         directory (spill-dir)", next.display(), file.display()
    )]
    NotInOrder {
        /// A file of raft-engine.
        file: PathBuf,
        /// The next one that is there.
        next: PathBuf,
    },
    /// A file that does not begin as raft-engine's do, as where it is encrypted at rest.
    #[error("{} cannot be read: it is encrypted, damaged, or of a later version", .0.display())]
    Unreadable(PathBuf),
    /// These groups were refused. All others, if there are any, were imported.
    #[error("{}", lines(refused))]
    Refused {
        /// Those that were not imported.
        refused: Vec<Refusal>,
        /// Those that were.
        imported: Vec<Group>,
    },
}

fn not_empty(dir: &Path) -> String {
    let dir = dir.display().to_string();
    let is_partial = dir.ends_with(PARTIAL);
    let why =
        if is_partial { ": an import was cut off there. Remove it, and try again" } else { "" };
    format!("{dir} is not empty{why}")
}

fn lines(refused: &[Refusal]) -> String {
    let lines = refused.iter().map(|Refusal { group, why }| format!("group {group}: {why}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Result of an import.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// [`import_with`], without options.
///
/// # Errors
/// As [`import_with`].
pub fn import(plan: &Plan) -> Result<Vec<Group>> {
    import_with(plan, &ImportOptions::default())
}

/// Copies all groups and verifies them. Groups that hold neither entries nor a hard state (a store's
/// own records) are left out. What is copied from is only read. Use [`import_reporting`] to learn
/// which key-value records are not copied.
///
/// # Errors
/// `Refused` where some groups were left out: `plan.to` holds the others. After any other error it is
/// as it was.
pub fn import_with(plan: &Plan, options: &ImportOptions) -> Result<Vec<Group>> {
    import_reporting(plan, options, &mut |_, _| {})
}

/// As [`import_with`], and calls `skipped` with the group and the key of every key-value record that
/// is not copied. A log stores only the hard state and the membership, so the application must move
/// these records itself before it deletes the source.
///
/// # Errors
/// As [`import_with`].
pub fn import_reporting(
    plan: &Plan,
    options: &ImportOptions,
    skipped: &mut dyn FnMut(u64, &[u8]),
) -> Result<Vec<Group>> {
    let from: Vec<&Path> =
        [&plan.from].into_iter().chain(&options.spill_dir).map(|d| &**d).collect();
    unfinished(&plan.to, &from, |partial| import_into(partial, &from, plan, options, skipped))
}

/// Does the work of an import to `to` in a directory beside it, which goes if that fails.
fn unfinished<T>(to: &Path, from: &[&Path], work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let mut name = to.file_name().unwrap_or_default().to_os_string();
    name.push(PARTIAL);
    let partial = to.with_file_name(name);
    for dir in [to, &partial] {
        if dir.exists() && !entries(dir)?.is_empty() {
            return Err(Error::NotEmpty(dir.to_owned()));
        }
    }
    outside(to, from)?;
    let done = work(&partial);
    if done.is_err() {
        // Half a copy is of no use, and may be what fills the disk.
        let _ = fs::remove_dir_all(&partial);
    }
    done
}

fn import_into(
    partial: &Path,
    from: &[&Path],
    plan: &Plan,
    options: &ImportOptions,
    skipped: &mut dyn FnMut(u64, &[u8]),
) -> Result<Vec<Group>> {
    let source = Source::open(View::new(from, &partial.join("source"))?)?;
    let (mut wanted, mut refused) = (Vec::new(), Vec::new());
    for id in source.groups() {
        let found = source.group(id, &plan.state, &options.committed)?;
        source.each_key(id, |key| {
            let is_raft_state =
                key == plan.state.bytes() || Some(key) == plan.members_key.as_deref();
            if found.is_none() || !is_raft_state {
                skipped(id, key);
            }
        })?;
        let found = match found {
            None => continue,
            Some(Err(why)) => {
                refused.push(Refusal { group: id, why });
                continue;
            }
            Some(Ok(found)) => found,
        };
        wanted.push(Wanted { members: members_of(&source, id, plan)?, found });
    }
    let is_any = !wanted.is_empty() || refused.is_empty();
    let made = if is_any && options.together {
        target::together(&source, &wanted, partial)?
    } else {
        target::apart(&source, &wanted, partial)?;
        partial.to_owned()
    };
    source.close()?;
    if is_any {
        appear(&made, &plan.to)?;
    }
    if made != partial || !is_any {
        fs::remove_dir(partial).map_err(|e| io_error(partial, e))?;
    }
    let imported = wanted.into_iter().map(|wanted| wanted.found.group).collect();
    if refused.is_empty() { Ok(imported) } else { Err(Error::Refused { refused, imported }) }
}

/// Whether `to` lies outside of all of `from`.
fn outside(to: &Path, from: &[&Path]) -> Result<()> {
    let real = |dir: &Path| fs::canonicalize(dir).map_err(|e| io_error(dir, e));
    let parent = to.ancestors().skip(1).find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let parent = real(parent)?;
    for dir in from {
        if parent.starts_with(real(dir)?) {
            return Err(Error::InSource(to.to_owned()));
        }
    }
    Ok(())
}

/// Gives the finished directory its name, durably.
fn appear(partial: &Path, to: &Path) -> Result<()> {
    let parent = match to.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    let sync = |dir: &Path| {
        let opened = fs::File::open(dir);
        opened.and_then(|dir| dir.sync_all()).map_err(|e| io_error(dir, e))
    };
    // DURABILITY: the names of the logs, then the one under which they all appear. The logs
    // themselves were synced when they were closed.
    sync(partial)?;
    fs::rename(partial, to).map_err(|e| io_error(to, e))?;
    sync(parent)
}

fn entries(dir: &Path) -> Result<Vec<String>> {
    let listed = fs::read_dir(dir).map_err(|e| io_error(dir, e))?;
    let name = |entry: io::Result<fs::DirEntry>| {
        Ok(entry.map_err(|e| io_error(dir, e))?.file_name().to_string_lossy().into_owned())
    };
    listed.map(name).collect()
}

fn io_error(path: &Path, source: io::Error) -> Error {
    Error::Io { path: path.to_owned(), source }
}
