//! What can go wrong, in three families: the world failed, the data is damaged, the request cannot
//! be met.

mod convert;

use std::{
    ffi::OsStr,
    io,
    path::{Path, PathBuf},
};

use crate::{
    entry::{EntryId, Index},
    hard_state::HardStateError,
};

/// Result of the engine's calls.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why the engine could not do what it was asked for.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    // ---- the world failed
    /// The operating system said no. Whether a write or sync that failed took effect is unknown.
    #[error("{}{source}", place(op, path))]
    Io {
        /// What was being done; empty where that is not known (of an `io::Error` from outside).
        op: &'static str,
        /// To which file or directory; empty likewise.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// No room: ENOSPC, a quota, or a file size limit. The log stays readable, can be trimmed and
    /// can vote; appends go on once there is room.
    #[error("{}no room: {source}", place(op, path))]
    Full {
        /// What was being done.
        op: &'static str,
        /// To which file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },

    // ---- the data is damaged
    /// Bytes that were durable are damaged. Nothing was changed on disk.
    #[error(fmt = std::fmt::Display::fmt)]
    Corrupt(Box<Damage>),
    /// The entry's id is known and its bytes are bad (`OnDamage::Faulty`): ask a peer for it and
    /// hand it to `Log::refill`.
    #[error("entry {} of term {} is faulty: its bytes are damaged", id.index, id.term)]
    Faulty {
        /// Which entry.
        id: EntryId,
    },

    // ---- the request cannot be met
    /// The index lies below the window.
    #[error("index {index} was trimmed: the log begins at {first}")]
    Trimmed {
        /// What was asked for.
        index: Index,
        /// First index of the window.
        first: Index,
    },
    /// The index lies beyond the last entry.
    #[error("index {index} is beyond the end: the next entry is {next}")]
    BeyondEnd {
        /// What was asked for.
        index: Index,
        /// One past the last entry.
        next: Index,
    },
    /// Somebody has the log open.
    #[error("{} is locked{}", path.display(), holder.as_ref().map(|h| format!(" by {h}")).unwrap_or_default())]
    Locked {
        /// The log's directory.
        path: PathBuf,
        /// What the holder says of itself.
        holder: Option<String>,
    },
    /// The entry or batch is larger than the log takes; nothing was written.
    #[error("{len} bytes are too many: the limit is {max}")]
    TooLarge {
        /// Bytes needed.
        len: u64,
        /// Bytes allowed.
        max: u64,
    },
    /// An earlier write or sync failed and the log could not go on: reopen it. Reads still work.
    #[error("the log stopped after an earlier failure ({why}); reopen it")]
    Poisoned {
        /// The first failure.
        why: String,
    },
    /// `try_write` would have had to wait.
    #[error("the write would have to wait")]
    WouldBlock,
    /// The directory holds a log already, or leftovers of one.
    #[error("{} holds a log already ({found})", path.display())]
    Exists {
        /// The directory.
        path: PathBuf,
        /// What was found there.
        found: String,
    },
    /// There is no log in the directory.
    #[error("{} holds no log", path.display())]
    NotALog {
        /// The directory.
        path: PathBuf,
    },
    /// The file was written by a newer version.
    #[error("{}: format {found} is newer than {supported}, the newest this version reads", path.display())]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// What it says.
        found: String,
        /// What this version reads.
        supported: String,
    },
    /// The hard state may not change like that.
    #[error("the hard state may not change like this: {0:?}")]
    HardState(HardStateError),
    /// The batch does not fit the log; nothing was written.
    #[error("the batch does not fit the log: {0}")]
    Invalid(Misfit),
    /// An option is out of range.
    #[error("{what}")]
    Options {
        /// Which, and its range.
        what: &'static str,
    },
    /// A group cannot be given, added or removed.
    #[error("group {key}: {why}")]
    Group {
        /// By which the program knows it.
        key: u64,
        /// Why not.
        why: GroupError,
    },
}

/// Why a group cannot be given, added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// One with this key lives.
    #[error("there is one already")]
    Exists,
    /// None with this key lives.
    #[error("there is none")]
    Unknown,
    /// Somebody has its handle.
    #[error("its log is in use")]
    InUse,
}

/// Why a batch does not fit the log as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Misfit {
    /// Entries must begin right after the last one.
    #[error("entry {found} instead of {expected}")]
    Gap {
        /// Index of the entry.
        found: Index,
        /// Index it should have had.
        expected: Index,
    },
    /// Terms never go back from one entry to the next.
    #[error("term goes back from {before} to {found}")]
    TermWentBack {
        /// Term of the entry before.
        before: u64,
        /// Term of the entry.
        found: u64,
    },
    /// What is committed is never truncated.
    #[error("truncation from {from} would drop entries committed up to {commit}")]
    Committed {
        /// First index to be dropped.
        from: Index,
        /// Commit index.
        commit: Index,
    },
    /// Indexes end at `u64::MAX - 1`.
    #[error("the index space is exhausted")]
    IndexSpace,
    /// The index to trim or truncate to lies outside the window.
    #[error("index {index} lies outside the window {first}..{next}")]
    OutsideWindow {
        /// What was asked for.
        index: Index,
        /// First index of the window.
        first: Index,
        /// One past the last entry.
        next: Index,
    },
    /// The id before the window does not lie just below it, or contradicts the one that the log
    /// holds there.
    #[error("the id before the window must have the index just below it, and match the log")]
    BadPrevious,
    /// At most 16 slots of at most 4 KiB each.
    #[error("metadata slots: at most 16, of at most 4096 bytes")]
    Slots,
    /// A slot's class is fixed when it is first written.
    #[error("the class of metadata slot {0} may not change")]
    SlotClass(u64),
    /// Only a faulty entry can be refilled, and only with its own id.
    #[error("entry {0} is not faulty, or the id differs")]
    NotFaulty(Index),
    /// The log states another checksum for the entry than these bytes have.
    #[error("the bytes given for entry {0} are not those that it had")]
    OtherBytes(Index),
    /// The log belongs to another directory than the batch is written to.
    #[error("a log of another directory")]
    OtherDirectory,
    /// A piece of a snapshot came before those ahead of it.
    #[error("snapshot bytes from {offset} on, but those from {accepted} on are missing")]
    SnapshotGap {
        /// Where the piece begins, in payload bytes.
        offset: u64,
        /// Payload bytes received so far.
        accepted: u64,
    },
    /// More or fewer bytes of a snapshot than were announced.
    #[error("the snapshot has {len} bytes, and {total} were announced")]
    SnapshotLen {
        /// Payload bytes received.
        len: u64,
        /// Payload bytes announced.
        total: u64,
    },
    /// The bytes received are not those that were announced.
    #[error("the snapshot has checksum {found:08x}, and {expected:08x} was announced")]
    SnapshotCrc {
        /// CRC of the payload received.
        found: u32,
        /// CRC announced.
        expected: u32,
    },
}

/// Damage with everything an operator needs to decide.
///
/// `{:#}` leaves out what to do next, for a program that heals by itself.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Damage {
    /// The damaged file.
    pub file: PathBuf,
    /// Where in it, in bytes.
    pub offset: u64,
    /// Entries concerned, first and last, where they are known.
    pub indexes: Option<(Index, Index)>,
    /// What is wrong.
    pub reason: Reason,
    /// Why this is damage and not a torn write.
    pub evidence: Evidence,
    /// The key of the group that it stops, in a directory of many. None where it stops the log that every
    /// directory has, or all groups.
    pub group: Option<u64>,
    /// It stops all groups, since nothing tells whose the lost batches were.
    pub(crate) is_unattributed: bool,
}

/// What is wrong with damaged bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Reason {
    /// Neither copy of the segment's header is valid.
    #[error("both copies of the header are damaged")]
    Header,
    /// The two copies of the header are valid and differ.
    #[error("the two copies of the header differ")]
    HeaderCopiesDiffer,
    /// A file of another log.
    #[error("the file belongs to another log")]
    ForeignLog,
    /// The State batch that begins a segment is missing or bad.
    #[error("the State batch is damaged")]
    State,
    /// The head of a batch is damaged.
    #[error("a batch's head is damaged")]
    BatchHead,
    /// A payload is damaged; the entry is known.
    #[error("a payload is damaged")]
    Payload,
    /// A batch or marker is missing.
    #[error("a batch is missing")]
    MissingBatch,
    /// A segment is missing or is not the predecessor that its successor names.
    #[error("a segment is missing")]
    MissingSegment,
    /// The entries have a hole, or begin elsewhere than after the last.
    #[error("the entries do not follow each other")]
    Entries,
    /// A snapshot is marked in the log and there is no such file.
    #[error("a marked snapshot is missing")]
    MissingSnapshot,
    /// A snapshot file is damaged.
    #[error("the snapshot is damaged")]
    Snapshot,
    /// A valid batch says something no version of this log writes.
    #[error("no version of this log writes such a batch")]
    Meaning,
}

/// What proves that the damaged bytes were durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Evidence {
    /// The segment's own header states them durable before the file had its name (`born_end`).
    #[error("all before offset {0:#x} was synced before the file got its name")]
    BornEnd(u64),
    /// The successor states that the segment was durable up to here.
    #[error("the successor states this file durable up to offset {0:#x}")]
    SealedEnd(u64),
    /// The index file says that the segment was sealed, and its successor is gone.
    #[error("the index file says that a successor existed, and it is gone")]
    IndexWithoutSuccessor,
    /// A later batch, at this offset, states that the sequence was durable.
    #[error("the batch at offset {offset:#x} states everything up to sequence {durable} durable")]
    LaterBatch {
        /// Offset of that batch.
        offset: u64,
        /// Highest sequence it states durable.
        durable: u64,
    },
    /// The chain of segments, or what is said about it, does not fit.
    #[error("the chain of segments does not fit")]
    Chain,
    /// The bytes were verified when they were read before, or lie in a sealed file.
    #[error("the bytes lie in a sealed, synced file")]
    Sealed,
    /// The file carries a checksum of all its bytes.
    #[error("the file's own checksum")]
    WholeFile,
    /// The log marks the snapshot, and writes a mark only when the snapshot is durable.
    #[error("the log marks it, which it does only once it is durable")]
    Marked,
    /// An open found the damage, and the log says so since then.
    #[error("an open found it, and the log says so since then")]
    Noted,
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { offset, reason, evidence, group, .. } = self;
        if let Some(key) = group {
            write!(f, "group {key}: ")?;
        }
        write!(f, "{} is corrupt at offset {offset:#x}: {reason}", self.file.display())?;
        if let Some((first, last)) = self.indexes {
            write!(f, ", entries {first}..={last}")?;
        }
        let dir = self.dir().display();
        write!(f, "; proof: {evidence}")?;
        if f.alternate() {
            return Ok(());
        }
        if self.is_unattributed {
            write!(f, "; nothing tells which groups lost something, so none opens")?;
        }
        if group.is_some() {
            return write!(
                f,
                "; next: remove the group, add it again, and let it join its peers as a new member"
            );
        }
        write!(f, "; nothing was changed; next: wal-tool verify {dir}")
    }
}

impl Damage {
    /// The log's directory.
    fn dir(&self) -> &Path {
        // Where all files are gone, the directory itself is named.
        let ours = |extension: &OsStr| ["wal", "idx", "snap"].map(OsStr::new).contains(&extension);
        if !self.file.extension().is_some_and(ours) {
            return &self.file;
        }
        // A snapshot lies one directory below the log.
        let dir = self.file.parent().filter(|dir| !dir.ends_with("snapshots"));
        dir.or_else(|| self.file.parent()?.parent()).unwrap_or(&self.file)
    }
}

/// What was being done to which file, in front of what the system said of it.
fn place(op: &str, path: &Path) -> String {
    if op.is_empty() { String::new() } else { format!("{op} {}: ", path.display()) }
}

impl Error {
    /// Wraps an error of the system, telling a full disk from the rest.
    pub(crate) fn io(op: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        if crate::fs::is_full(&source) {
            Self::Full { op, path, source }
        } else {
            Self::Io { op, path, source }
        }
    }

    /// Damage of which no index is known: see [`Self::with_entries`].
    pub(crate) fn corrupt(
        file: impl Into<PathBuf>,
        offset: u64,
        reason: Reason,
        evidence: Evidence,
    ) -> Self {
        Self::Corrupt(Box::new(Damage {
            file: file.into(),
            offset,
            indexes: None,
            reason,
            evidence,
            group: None,
            is_unattributed: false,
        }))
    }

    /// Says which entries the damage concerns, first and last.
    pub(crate) fn with_entries(mut self, indexes: Option<(Index, Index)>) -> Self {
        if let Self::Corrupt(damage) = &mut self {
            damage.indexes = indexes;
        }
        self
    }

    /// Says that nothing tells which groups it concerns.
    pub(crate) fn unattributed(mut self) -> Self {
        if let Self::Corrupt(damage) = &mut self {
            damage.is_unattributed = true;
        }
        self
    }

    /// Whether the file or directory is not there.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_sends_the_operator_to_the_directory_of_the_log() {
        let files = ["data/n1/7.wal", "data/n1/snapshots/40-5.snap", "data/n1", "data/n.1"];
        for file in files {
            let damage = Error::corrupt(file, 0, Reason::MissingSegment, Evidence::Chain);
            let said = damage.to_string();
            let dir = if file == "data/n.1" { file } else { "data/n1" };
            assert!(said.ends_with(&format!("next: wal-tool verify {dir}")), "{said}");
            // Whoever heals it by itself sends nobody.
            let fact = format!("{damage:#}");
            assert!(said.starts_with(&fact) && !fact.contains("next:"), "{fact}");
        }
    }
}
