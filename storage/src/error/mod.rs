//! The details that the variants of [`Error`] contain.

mod convert;
pub(crate) mod key;
pub(crate) mod kinds;
pub(crate) mod shell;

use std::path::{Path, PathBuf};

pub use self::key::KeyError;
pub(crate) use self::{
    key::KeyId,
    kinds::{Error, Result},
    shell::shell_quote,
};
use crate::entry::Index;
#[doc(inline)]
pub use crate::hard_state::HardStateError;

/// Why a group cannot be opened, written to, added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// A group with this key already exists.
    #[error("already exists")]
    Exists,
    /// No group has this key.
    #[error("does not exist")]
    Unknown,
    /// A handle to the group's log already exists.
    #[error("its log is in use; drop the existing handle first")]
    InUse,
    /// The directory [may have lost a vote](crate::DataLoss::Vote), and with it a group of this key.
    #[error(
        "may have existed and voted in writes that this directory has lost; if it joins its peers \
         as a new member, first call acknowledge_loss on the default log"
    )]
    MaybeLost,
}

/// Why a batch or a received snapshot is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidBatch {
    /// Appended entries must directly follow the last entry.
    #[error("non-contiguous append, expected index {expected} but got {found}")]
    Gap {
        /// Index of the entry.
        found: Index,
        /// The expected index.
        expected: Index,
    },
    /// Terms must not decrease from one entry to the next.
    #[error("term goes back from {before} to {found}")]
    TermWentBack {
        /// Term of the previous entry.
        before: u64,
        /// Term of the entry.
        found: u64,
    },
    /// A truncation or a reset cannot make the log end before its commit index.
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
    /// The index to trim or truncate at is outside the log's index range.
    #[error(
        "index {index} is outside the log's range: its first index is {first}, its next {next}"
    )]
    OutsideWindow {
        /// The requested index.
        index: Index,
        /// The log's first index.
        first: Index,
        /// One past the last entry.
        next: Index,
    },
    /// The id given for the entry before the first one has the wrong index, or contradicts the log.
    #[error("the previous entry id must directly precede the first index and match the log")]
    BadPrevious,
    /// At most 16 slots of at most 4 KiB each.
    #[error("a log can have at most 16 metadata slots of at most 4096 bytes each")]
    Slots,
    /// A slot's class is fixed when it is first written.
    #[error("the class of metadata slot {0} may not change")]
    SlotClass(u64),
    /// Only a faulty entry can be refilled, and only with its own id.
    #[error("cannot refill entry {0}: it is not faulty, or its id differs")]
    NotFaulty(Index),
    /// The payload of a refill does not match the checksum that the log has stored.
    #[error("cannot refill entry {0}: the payload does not match the stored checksum")]
    OtherBytes(Index),
    /// A log passed to `Groups::write` belongs to another directory.
    #[error("the log belongs to another directory")]
    OtherDirectory,
    /// A snapshot chunk arrived out of order.
    #[error("non-contiguous snapshot chunk, expected offset {accepted} but got {offset}")]
    SnapshotGap {
        /// The chunk's offset in the payload.
        offset: u64,
        /// Payload bytes received so far.
        accepted: u64,
    },
    /// The received snapshot does not have the announced length.
    #[error("the snapshot has {len} bytes, but {total} were announced")]
    SnapshotLen {
        /// Payload bytes received.
        len: u64,
        /// Payload bytes announced.
        total: u64,
    },
    /// The received snapshot does not have the announced checksum.
    // The message omits the values, which would reveal the contents of a short encrypted snapshot.
    #[error("the received snapshot does not have the announced checksum")]
    SnapshotCrc {
        /// CRC of the payload received.
        found: u32,
        /// CRC announced.
        expected: u32,
    },
    /// The log uses this term and tag for entries whose ids are unknown.
    #[error("an entry cannot have both the term and the tag u64::MAX; use another tag")]
    ReservedId,
    /// The snapshot is older than the current one, and the log lacks the entries between them.
    #[error(
        "cannot mark the snapshot of entry {index}: the log, which starts at {first}, lacks entries \
         between it and the newer snapshot of entry {current}; discard the older one"
    )]
    OutdatedSnapshot {
        /// The last entry that the snapshot covers.
        index: Index,
        /// The last entry that the current snapshot covers.
        current: Index,
        /// The log's first index.
        first: Index,
    },
    /// The log has another entry than the snapshot at this index, so a trim cannot install that.
    #[error(
        "cannot start the log after its snapshot: they have different terms for entry {0}; install \
         the snapshot with `reset`"
    )]
    ConflictingSnapshot(Index),
    /// The log has no terms, and the digest of the entry's batch does not show that the refill is the
    /// lost entry.
    #[error(
        "cannot refill entry {0}: the log has no terms, and the digest of the damaged batch does not \
         confirm this copy; refill all faulty entries of that batch in one write, try another \
         peer's copy, or run `wal-tool repair --from-replica`"
    )]
    Unconfirmed(Index),
}

/// The location, kind and evidence of corruption.
///
/// Formatting with `{:#}` omits the advice to the operator, for programs that repair automatically.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Damage {
    /// The damaged file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub offset: u64,
    /// The first and last affected index, if known.
    pub indexes: Option<(Index, Index)>,
    /// What is wrong.
    pub reason: Reason,
    /// Why this is damage and not a torn write.
    pub evidence: Evidence,
    /// The key of the affected group. `None` if the damage affects the default log or all groups.
    pub group: Option<u64>,
    /// The lost batches cannot be attributed to any group, so no group opens.
    pub(crate) is_unattributed: bool,
    /// Repair from peers was requested for a log or damage that it does not support.
    pub(crate) needs_offline_repair: bool,
    /// How the file differs from the expected segment, if `reason` alone would mislead.
    pub(crate) mismatch: Option<String>,
}

/// The kind of corruption.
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
    /// The State batch, which records the log's metadata at the start of a segment, is damaged.
    #[error("the State batch is damaged")]
    State,
    /// A batch header is damaged.
    #[error("a batch header is damaged")]
    BatchHead,
    /// A payload is damaged; the entry is known.
    #[error("a payload is damaged")]
    Payload,
    /// A batch or marker is missing.
    #[error("a batch is missing")]
    MissingBatch,
    /// A segment is missing, or is not the one that the next segment's header refers to.
    #[error("a segment is missing")]
    MissingSegment,
    /// The entry indexes are not contiguous.
    #[error("the entry indexes are not contiguous")]
    Entries,
    /// The log refers to a snapshot whose file is missing.
    #[error("a marked snapshot is missing")]
    MissingSnapshot,
    /// A snapshot file is damaged.
    #[error("the snapshot is damaged")]
    Snapshot,
    /// A batch has valid checksums but malformed contents.
    #[error("a batch has valid checksums but malformed contents")]
    Meaning,
    /// An entry or metadata slot has a valid checksum, but cannot be decrypted or decompressed.
    #[error("an entry or slot fails authentication or decompression")]
    Envelope,
    /// The file is plain, compressed or encrypted, and the rest of the log is not.
    #[error("the file's mode (plain, compressed or encrypted) differs from the log's")]
    MixedModes,
}

/// The proof that the damaged bytes were durable, which rules out a torn write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Evidence {
    /// The bytes are within the segment's initial synced length, which its header records.
    #[error("the file was synced up to offset {0:#x} before it was added to the log")]
    BornEnd(u64),
    /// The next segment's header records that this one was durable up to this offset.
    #[error("the next segment records this file as durable up to offset {0:#x}")]
    SealedEnd(u64),
    /// An index file shows that the segment was sealed, but the next segment is missing.
    #[error("the index file shows that a newer segment existed")]
    IndexWithoutSuccessor,
    /// A later batch records that the damaged batch was durable.
    #[error("the batch at offset {offset:#x} records sequence {durable} as durable")]
    LaterBatch {
        /// Offset of that batch.
        offset: u64,
        /// The highest sequence number that it records as durable.
        durable: u64,
    },
    /// The references between the segments are inconsistent.
    #[error("the segments do not match their records of each other")]
    Chain,
    /// The bytes passed verification earlier, or are in a sealed segment.
    #[error("the bytes are in a sealed, synced file")]
    Sealed,
    /// The file has a checksum over all of its bytes.
    #[error("the file's checksum covers all of its bytes")]
    WholeFile,
    /// The log has a mark for the snapshot, and marks are written only for durable snapshots.
    #[error("the log marks a snapshot only after its file is durable")]
    Marked,
    /// An earlier open found the damage and recorded it in the log.
    #[error("an earlier open found the damage and recorded it in the log")]
    Noted,
    /// The checksum of the stored bytes is valid, so they were written completely.
    #[error("the checksum of the stored bytes is valid")]
    ValidChecksum,
    /// The sector at this offset cannot be read, which no torn write causes.
    #[error("the sector at offset {0:#x} cannot be read, and may have held synced data")]
    Unreadable(u64),
    /// The write is complete except for one bit. A torn write lacks whole sectors.
    #[error("the write is complete except for bit {bit} at offset {offset:#x}")]
    FlippedBit {
        /// The offset of the byte.
        offset: u64,
        /// The number of the bit; 0 is the least significant.
        bit: u8,
    },
}

impl Evidence {
    /// Returns the offset of the unreadable sector, if that is the evidence.
    pub(crate) const fn unreadable(self) -> Option<u64> {
        match self {
            Self::Unreadable(offset) => Some(offset),
            _ => None,
        }
    }
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { offset, reason, evidence, group, .. } = self;
        if let Some(key) = group {
            write!(f, "group {key}: ")?;
        }
        let file = shell::printable(&self.file);
        match (reason, &self.mismatch) {
            (Reason::MissingSegment, Some(how)) => {
                write!(f, "{file} does not match the next segment: {how}")?;
            }
            (_, Some(how)) => write!(f, "{file} cannot be used: {how}")?,
            (Reason::MissingSegment | Reason::MissingSnapshot, _) => write!(f, "{file}: {reason}")?,
            _ => write!(f, "{file} is corrupt at offset {offset:#x}: {reason}")?,
        }
        if let Some((first, last)) = self.indexes {
            write!(f, ", entries {first}..{last}")?;
        }
        let dir = shell_quote(self.dir());
        write!(f, "; proof: {evidence}")?;
        if f.alternate() {
            return Ok(());
        }
        if self.is_unattributed {
            write!(f, "; the affected groups cannot be determined, so no group opens")?;
        }
        if self.needs_offline_repair {
            return write!(
                f,
                "; a lost entry 0, a log without terms or a multi-group directory cannot be repaired \
                 from peers; nothing was changed; next: wal-tool repair {dir} --from-replica OTHER"
            );
        }
        if group.is_some() {
            return write!(f, "; next: wal-tool repair {dir} --from-replica OTHER");
        }
        write!(f, "; nothing was changed; next: wal-tool verify {dir}")
    }
}

impl Damage {
    /// Damage that names no entries and no group.
    pub(crate) fn new(file: PathBuf, offset: u64, reason: Reason, evidence: Evidence) -> Self {
        Self {
            file,
            offset,
            indexes: None,
            reason,
            evidence,
            group: None,
            is_unattributed: false,
            needs_offline_repair: false,
            mismatch: None,
        }
    }

    /// The log's directory.
    fn dir(&self) -> &Path {
        // If all files are missing, `file` is the directory itself.
        let name = self.file.file_name().unwrap_or_default().to_string_lossy();
        let (stem, extension) = name.split_once('.').unwrap_or_default();
        let is_numbered = stem.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        // Only a recorded corruption outlives its segment, which may then be in `quarantine/`.
        let is_quarantined = self.evidence == Evidence::Noted
            && self.file.parent().is_some_and(|dir| dir.ends_with("quarantine"));
        let depth = match extension {
            "wal" if is_numbered && is_quarantined => 2,
            "wal" | "idx" if is_numbered => 1,
            "snap" if is_numbered => 2,
            _ => 0,
        };
        self.file.ancestors().nth(depth).unwrap_or(&self.file)
    }
}

/// Turns an error that [shows a loss](Error::shows_loss) into `None`, and keeps any other error.
/// Code that can do without a file uses this, so that a passing error does not count as damage.
pub(crate) fn unless_lost<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if e.shows_loss() => Ok(None),
        result => result.map(Some),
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
            let message = damage.to_string();
            let dir = if file == "data/n.1" { file } else { "data/n1" };
            assert!(message.ends_with(&format!("next: wal-tool verify {dir}")), "{message}");
            assert!(message.starts_with(&format!("{file}: a segment is missing")), "{message}");
            // The alternate format omits the advice.
            let fact = format!("{damage:#}");
            assert!(message.starts_with(&fact) && !fact.contains("next:"), "{fact}");
        }
    }
}
