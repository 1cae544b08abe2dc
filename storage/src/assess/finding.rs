//! The problems that inspection reports: their codes, severities and locations.
//!
//! Codes are a stable API that scripts depend on. A code never changes its meaning or is reused.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use crate::{
    batch::groups::GroupNumber,
    entry::{EntryId, Index, Term},
    error::{Error, Evidence},
    segment::{
        header::SegmentHeader,
        scan::FoundBatch,
        verdict::Verdict,
        walk::{Gap, GapCause, WalkEnd},
    },
};

macro_rules! codes {
    ($($code:ident $title:literal: $doc:literal;)*) => {
        /// The kind of a finding. The codes are stable across releases.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Code { $(#[doc = $doc] $code,)* }

        impl Code {
            /// All codes, in the order of their numeric values.
            pub const ALL: &'static [Self] = &[$(Self::$code),*];

            /// Returns the code as printed, such as `W101`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$code => stringify!($code),)* }
            }

            /// Returns a short title.
            #[must_use]
            pub const fn title(self) -> &'static str {
                match self { $(Self::$code => $title,)* }
            }
        }
    };
}

// Add new codes at the end: the position of a code is its numeric value.
codes! {
    W101 "unproven tail": "A torn write, or a corrupt last batch not known to be durable.";
    W102 "marker missing": "Only a marker is missing; the batches after it are intact.";
    W103 "obsolete file": "A stale temporary file or an obsolete file.";
    W104 "unusable index file": "An index file is missing or corrupt and will be rebuilt.";
    W105 "harmless damage": "Damage to padding or to unneeded data, or a bit that an open corrects.";
    W106 "corrupt group": "An open marked a group as corrupt, which lasts until its removal.";
    W201 "batch header CRC": "The header of a durable batch fails its checksum.";
    W202 "payload CRC": "A durable payload fails its checksum; the entry's id is known.";
    W203 "length out of bounds": "A batch length exceeds the file or the batch size limit.";
    W204 "malformed batch": "A batch has a valid checksum but malformed contents.";
    W205 "sequence gap": "A valid batch has an unexpected sequence number.";
    W301 "missing segment": "A segment that the log needs is missing.";
    W302 "predecessor mismatch": "A segment does not match its successor's record of it.";
    W303 "foreign log id": "The file belongs to another log.";
    W304 "corrupt segment header": "A copy of a segment header is corrupt, or the copies differ.";
    W401 "index gap": "Entry indexes are not consecutive.";
    W402 "decreasing term": "An entry has a lower term than the one before it.";
    W403 "commit past the end": "The commit index lies beyond the last entry.";
    W404 "hard state older than an entry": "The term of the hard state is below an entry's.";
    W501 "snapshot CRC": "A snapshot file fails its checksum.";
    W502 "missing snapshot": "The file of the marked snapshot is missing.";
    W503 "truncated snapshot": "A snapshot file is truncated and has no valid trailer.";
    W504 "gap between snapshot and log": "Entries between the snapshot and the log are missing.";
    W601 "replicas differ below commit": "Replicas differ at an index that both committed.";
    W602 "replicas differ above commit": "Replicas differ at an index not committed by both.";
    W107 "truncated segment": "The newest segment was truncated externally; a vote may be lost.";
    W206 "invalid envelope": "An entry has a valid checksum but cannot be decoded.";
}

impl Code {
    /// Returns whether this code reports an unreadable entry whose id is known, so that a peer can
    /// supply it.
    #[must_use]
    pub const fn is_faulty_entry(self) -> bool {
        matches!(self, Self::W202 | Self::W206)
    }

    /// Parses a code such as `W101`, ignoring case.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name().eq_ignore_ascii_case(name))
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// Informational, such as a write in progress in a running process.
    Note,
    /// An open repairs the problem, or it affects no live data.
    Warning,
    /// Damage that an open does not repair.
    Error,
}

impl Severity {
    /// Returns the lowercase name used in `wal-tool` output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// A problem found by inspection, with its location and the entries and groups it affects.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Finding {
    /// The kind of problem.
    pub code: Code,
    /// Its severity.
    pub severity: Severity,
    /// The affected file.
    pub file: PathBuf,
    /// The offset of the affected bytes, or 0 if the finding concerns the whole file.
    pub offset: u64,
    /// The number of affected bytes, or 0 if not applicable.
    pub len: u64,
    /// The first and last index of the affected entries, if known.
    pub indexes: Option<(Index, Index)>,
    /// The term of the first affected entry.
    pub term: Option<Term>,
    /// How recovery classifies the bytes, if they were classified.
    #[doc(hidden)]
    pub verdict: Option<Verdict>,
    /// The evidence on whether the bytes were durable.
    pub evidence: Option<Evidence>,
    /// A human-readable description of this instance. The wording may change between releases.
    pub detail: String,
    /// The keys of the affected groups in a multi-group store, if known. `None` means the
    /// default log (group 0).
    pub groups: Vec<Option<u64>>,
    /// The numbers of the affected groups. Unlike `groups`, this is also set for a single log.
    pub(crate) numbers: Vec<GroupNumber>,
    pub(super) subject: Subject,
}

/// Which data a finding is about, where its code does not say so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Any,
    /// Non-zero padding, which nothing depends on.
    Padding,
    /// The end of a file that is shorter than when it was added to the log.
    TruncatedEnd,
    /// Data that only groups need that are recorded as corrupt.
    CorruptGroups,
}

impl Finding {
    /// Returns a finding for non-zero bytes in padding, which nothing depends on.
    pub(crate) fn nonzero_padding(file: impl Into<PathBuf>, from: u64, to: u64) -> Self {
        let detail = "non-zero bytes in padding; no live data is affected";
        let finding = Self::warning(Code::W105, file, detail).at(from, to - from);
        Self { subject: Subject::Padding, ..finding }
    }

    /// Returns the title of the code, or a more exact one if the damage has made groups corrupt.
    #[must_use]
    pub fn title(&self) -> &'static str {
        if self.subject == Subject::CorruptGroups {
            "damage to corrupt groups"
        } else {
            self.code.title()
        }
    }

    /// Notes that only groups that are recorded as corrupt need the damaged data.
    pub(crate) fn confine_to_corrupt_groups(&mut self) {
        self.subject = Subject::CorruptGroups;
        self.detail.push_str("; only corrupt groups are affected");
    }

    /// Returns whether this finding is about non-zero padding, which needs no repair.
    pub(crate) fn is_not_zero(&self) -> bool {
        self.subject == Subject::Padding
    }

    /// Returns whether this finding is an error about a missing or unusable segment file.
    pub(crate) fn is_lost_file(&self) -> bool {
        let codes = [Code::W301, Code::W302, Code::W303, Code::W304];
        self.severity == Severity::Error && codes.contains(&self.code)
    }

    /// Returns whether this finding is an error about batches that a scan cannot read.
    pub(crate) fn is_gap(&self) -> bool {
        let codes = [Code::W201, Code::W203, Code::W204, Code::W205];
        self.severity == Severity::Error && codes.contains(&self.code)
    }

    /// Returns a finding for a durable batch that has a valid header but a corrupt body.
    pub(crate) fn bad_body(code: Code, file: &Path, at: &FoundBatch, evidence: Evidence) -> Self {
        Self::error(code, file, "").at_batch(at).with_verdict(Verdict::Corrupt, evidence)
    }

    /// Returns a finding for an entry that cannot be decoded.
    pub(crate) fn invalid_envelope(file: &Path, batch: &FoundBatch, id: EntryId) -> Self {
        let detail = "the checksum is valid, but authentication or decompression fails";
        Self::error(Code::W206, file, detail).at_batch(batch).entry(id)
    }

    /// Returns a finding for the bytes after the last valid batch, which may have been durable.
    pub(crate) fn unproven_tail(
        file: &Path,
        header: &SegmentHeader,
        ending: &WalkEnd,
        is_live: bool,
    ) -> Self {
        let unproven = "no later record shows that it was durable";
        let detail = match ending.later_header_count {
            _ if is_live => "the running process may be in the middle of a write".to_owned(),
            _ if ending.evidence.unreadable().is_some() => ending.evidence.to_string(),
            0 if header.recycled => {
                "the segment is recycled and stale data follows its last batch; no record shows \
                 whether durable batches were lost"
                    .to_owned()
            }
            0 => unproven.to_owned(),
            count => format!("{unproven}; valid batch headers after it: {count}"),
        };
        let severity = if is_live { Severity::Note } else { Severity::Warning };
        Self::new(Code::W101, severity, file, detail)
            .at(ending.valid_end, ending.dropped)
            .with_verdict(ending.verdict, ending.evidence)
    }

    /// Returns a finding for a durable region that holds no valid batch.
    pub(crate) fn gap(file: impl Into<PathBuf>, gap: &Gap) -> Self {
        let error = |code, detail: &str| Self::error(code, file, detail);
        let mut finding = match gap.cause {
            GapCause::Malformed => {
                error(Code::W204, "a batch has a valid checksum but malformed contents")
            }
            GapCause::NoState => error(Code::W204, "the segment does not begin with a State batch"),
            GapCause::Sequence(found) => {
                error(Code::W205, &format!("found sequence {found}, expected {}", gap.seq))
            }
            GapCause::Zeros => error(Code::W201, "found zeros, expected a batch"),
            GapCause::NoHeader => error(Code::W201, "no valid batch header at this offset"),
            GapCause::Length(len) => error(Code::W203, &format!("invalid length of {len} bytes")),
            GapCause::Checksum(stored, computed) => {
                error(Code::W201, &format!("stored {stored:08x} computed {computed:08x}"))
            }
            GapCause::Digest => {
                error(Code::W201, "the CRCs match but the digest does not; the disk lost a write")
            }
            GapCause::Numbers => error(Code::W201, "invalid values in the batch header"),
        };
        // A gap that no batch follows extends to the end of the file, unless it is one whole batch.
        let is_batch = matches!(gap.cause, GapCause::Malformed | GapCause::NoState);
        let ends_early = matches!(gap.evidence, Evidence::BornEnd(end) if gap.to < end);
        if ends_early && gap.next_seq.is_none() && !is_batch {
            finding.detail = "the file is truncated".to_owned();
            finding.subject = Subject::TruncatedEnd;
        }
        finding.at(gap.from, gap.to - gap.from).with_verdict(Verdict::Corrupt, gap.evidence)
    }

    /// Returns a finding for a region in which only markers are missing.
    pub(crate) fn markers_missing(file: &Path, from: u64, to: u64, evidence: Evidence) -> Self {
        let finding = Self::warning(Code::W102, file, "").at(from, to.saturating_sub(from));
        finding.with_verdict(Verdict::MarkersMissing, evidence)
    }

    /// Downgrades the finding because its data has since been truncated, trimmed or refilled.
    pub(crate) fn into_obsolete(self) -> Self {
        Self { code: Code::W105, severity: Severity::Warning, ..self }
    }

    /// Returns a finding that concerns a whole file.
    pub(crate) fn new(
        code: Code,
        severity: Severity,
        file: impl Into<PathBuf>,
        detail: impl fmt::Display,
    ) -> Self {
        Self {
            code,
            severity,
            file: file.into(),
            offset: 0,
            len: 0,
            indexes: None,
            term: None,
            verdict: None,
            evidence: None,
            detail: detail.to_string(),
            groups: Vec::new(),
            numbers: Vec::new(),
            subject: Subject::Any,
        }
    }

    pub(crate) fn error(code: Code, file: impl Into<PathBuf>, detail: impl fmt::Display) -> Self {
        Self::new(code, Severity::Error, file, detail)
    }

    pub(crate) fn warning(code: Code, file: impl Into<PathBuf>, detail: impl fmt::Display) -> Self {
        Self::new(code, Severity::Warning, file, detail)
    }

    /// Adds an affected group.
    pub(crate) fn for_group(mut self, number: GroupNumber) -> Self {
        self.numbers.push(number);
        self
    }

    pub(crate) fn at(self, offset: u64, len: u64) -> Self {
        Self { offset, len, ..self }
    }

    fn at_batch(self, batch: &FoundBatch) -> Self {
        self.at(batch.offset, batch.end() - batch.offset)
    }

    pub(crate) fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    pub(crate) fn with_verdict(self, verdict: Verdict, evidence: Evidence) -> Self {
        Self { verdict: Some(verdict), evidence: Some(evidence), ..self }
    }

    pub(crate) fn entries(self, indexes: Option<(Index, Index)>, term: Option<Term>) -> Self {
        Self { indexes, term, ..self }
    }

    pub(crate) fn entry(self, id: EntryId) -> Self {
        self.entries(Some((id.index, id.index)), Some(id.term))
    }

    /// Returns the file name without its directory.
    #[must_use]
    pub fn file_name(&self) -> String {
        self.file.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Returns a value that is equal for the same problem found in two passes.
    pub(crate) fn identity(&self) -> (Code, u64, Option<&Path>) {
        // These describe a log's state, and name whichever segment is the newest during the pass.
        let is_about_state = matches!(self.code, Code::W403 | Code::W404 | Code::W504);
        (self.code, self.offset, (!is_about_state).then_some(&self.file))
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.code, self.title(), self.file_name())?;
        if self.len > 0 || self.offset > 0 {
            write!(f, " at offset {:#x}", self.offset)?;
        }
        match self.indexes {
            Some((first, last)) if first == last => write!(f, ", entry {first}")?,
            Some((first, last)) => write!(f, ", entries {first}..{last}")?,
            None => {}
        }
        if !self.detail.is_empty() {
            write!(f, ": {}", self.detail)?;
        }
        Ok(())
    }
}

/// An error that prevented a file from being inspected.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadFailure {
    /// An I/O error. The rest of the file was not inspected.
    #[error("{message}")]
    Io {
        /// The affected file or directory.
        file: PathBuf,
        /// The error message.
        message: String,
    },
    /// The file was written in a newer format than this version supports.
    #[error("{file}: format {found} is newer than {supported}, the newest this version reads")]
    NewerFormat {
        /// The affected file.
        file: PathBuf,
        /// The format of the file.
        found: String,
        /// The newest format this version reads.
        supported: String,
    },
}

impl ReadFailure {
    /// Converts an error that occurred while reading `file`.
    pub(crate) fn new(file: PathBuf, error: &Error) -> Self {
        match error {
            Error::NewerFormat { path, found, supported } => Self::NewerFormat {
                file: path.clone(),
                found: found.clone(),
                supported: supported.clone(),
            },
            other => Self::Io { file, message: other.to_string() },
        }
    }

    /// Returns whether this error concerns the file at `path`.
    #[must_use]
    pub fn concerns(&self, path: &Path) -> bool {
        let (Self::Io { file, .. } | Self::NewerFormat { file, .. }) = self;
        file == path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_but_invalid_batch_is_not_called_a_truncation() {
        for (cause, is_truncated) in
            [(GapCause::Zeros, true), (GapCause::Malformed, false), (GapCause::NoState, false)]
        {
            let gap = Gap {
                cause,
                from: 8192,
                to: 8496,
                seq: 1,
                next_seq: None,
                lost: None,
                in_state: true,
                evidence: Evidence::BornEnd(12440),
            };
            let detail = Finding::gap("segment", &gap).detail;
            assert_eq!(detail.contains("truncated"), is_truncated, "{detail}");
        }
    }
}
