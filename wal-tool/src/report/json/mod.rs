//! Converts inspection results to JSON. Numbers are unformatted, absent values are null, and every
//! top-level object names its schema.
//!
//! This module has the objects that several commands print. [`schema`] defines all objects.

mod rows;
mod scalars;
pub(crate) mod schema;

use std::{io, path::Path};

use hardlog::{
    DataLoss, Mode,
    fs::LockState,
    inspect::{
        self, Contents, GroupSummary, Outcome, ReadFailure, SegmentReport, SnapshotReport, Summary,
        VerifyReport,
    },
    internal::Verdict,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    base::out::Out,
    report::{advice, group_text, hard_state, next},
};

pub(crate) use self::{
    rows::{Rows, Tagged},
    scalars::{Base64, Crc, Id},
};

/// A complete verification report.
#[derive(Serialize)]
pub(crate) struct Report<'a> {
    schema: &'static str,
    exit: u8,
    verdict: String,
    advice: Option<&'static str>,
    dir: String,
    quick: bool,
    lock: Value,
    log: Value,
    bytes: u64,
    seconds: f64,
    segments: Rows,
    snapshots: Rows,
    findings: Rows,
    omitted: u64,
    troubles: Vec<Value>,
    foreign: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<usize>,
    #[serde(flatten)]
    mode: ModeFields,
}

impl<'a> Report<'a> {
    pub(crate) fn new(schema: &'static str, report: &'a VerifyReport, dir: &Path) -> Self {
        Self {
            schema,
            exit: report.outcome().code(),
            verdict: verdict_of(report),
            advice: (!dir.is_file()).then(|| advice::name(report.advice())),
            dir: dir.display().to_string(),
            quick: report.quick,
            lock: lock(&report.lock),
            log: summary(&report.summary),
            bytes: report.bytes,
            seconds: report.took.as_secs_f64(),
            segments: report.segments.iter().map(|it| Segment::new(it, report)).collect(),
            snapshots: report.snapshots.iter().map(Snapshot::new).collect(),
            findings: report.findings.iter().map(|it| Finding::new(it, dir)).collect(),
            omitted: report.omitted,
            troubles: report.troubles.iter().map(trouble).collect(),
            foreign: &report.foreign,
            groups: (!report.groups.is_empty()).then(|| report.added().count()),
            mode: ModeFields::new(report),
        }
    }

    /// Prints the report. In ndjson, the elements of its lists come first.
    pub(crate) fn print(mut self, out: &mut Out) -> io::Result<()> {
        self.segments.stream("wal-tool.segment/1", out)?;
        self.snapshots.stream("wal-tool.snapshot/1", out)?;
        self.findings.stream("wal-tool.finding/1", out)?;
        out.object(&self)
    }
}

/// The mode of a compressed or encrypted directory, and the limits of its verification.
#[derive(Serialize)]
pub(crate) struct ModeFields {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cached: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unauthenticated: Option<bool>,
}

impl ModeFields {
    pub(crate) fn new(report: &VerifyReport) -> Self {
        Self {
            cached: report.cached,
            mode: (report.mode != Mode::Plain).then(|| report.mode.to_string()),
            key_id: report.key_id.map(|id| id.to_string()),
            unauthenticated: report.key_id.map(|_| report.unauthenticated),
        }
    }
}

/// Returns the value of a `verdict` field.
pub(crate) fn verdict(outcome: Outcome) -> String {
    outcome.name().to_lowercase()
}

/// Returns that field for a directory, which may open although it has lost data.
pub(crate) fn verdict_of(report: &VerifyReport) -> String {
    advice::verdict(report).to_lowercase()
}

/// Converts one group of a multi-group directory.
pub(crate) fn group(group: &GroupSummary) -> Value {
    json!({
        "key": group.key,
        "number": group.number,
        "log": summary(&group.log),
        "bytes": group.bytes,
        "oldest": group.oldest,
        "condition": if group_text::is_unchecked(group) { "unchecked" } else { group.condition.name() },
    })
}

fn lock(lock: &LockState) -> Value {
    let (state, holder) = match lock {
        LockState::Free => ("free", None),
        LockState::Held(holder) => ("live", Some(holder)),
        LockState::Stale(holder) => ("stale", Some(holder)),
        LockState::Unknown(holder) => ("unknown", Some(holder)),
    };
    json!({ "state": state, "holder": holder })
}

fn summary(summary: &Summary) -> Value {
    let hs = summary.hard_state;
    let mark = summary
        .mark
        .map(|mark| json!({ "id": Id::from(mark.id), "size": mark.size, "crc": Crc(mark.crc) }));
    json!({
        "id": summary.log_id.map(|id| id.to_string()),
        "format": 1,
        "first": summary.window.map(|(first, _)| first),
        "next": summary.window.map(|(_, next)| next),
        "last": summary.last.map(Id::from),
        "term": hs.term,
        "vote": hs.vote,
        "commit": hard_state::commit(summary),
        "slots": summary.slots,
        "mark": mark,
        "maybe_lost": summary.maybe_lost,
        "data_loss": summary.data_loss().map(loss_name),
    })
}

/// The name of each kind of loss, from the mildest to the worst.
pub(crate) const LOSSES: [(&str, DataLoss); 3] = [
    ("unproven-tail", DataLoss::UnprovenTail),
    ("synced-data", DataLoss::SyncedData),
    ("vote", DataLoss::Vote),
];

pub(crate) fn loss_name(loss: DataLoss) -> &'static str {
    LOSSES.iter().find(|(_, known)| *known == loss).map_or("vote", |(name, _)| name)
}

/// One segment.
#[derive(Serialize)]
pub(crate) struct Segment {
    id: u64,
    file: String,
    role: &'static str,
    bytes: u64,
    end: u64,
    created: u64,
    begins: Option<u64>,
    indexed: bool,
    live: Option<(u64, u64)>,
    contents: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    needed: Option<Value>,
}

impl Segment {
    pub(crate) fn new(segment: &SegmentReport, of: &VerifyReport) -> Self {
        let (groups, entries) = segment.needed;
        Self {
            id: segment.id,
            file: segment.file.display().to_string(),
            role: segment.role.name(),
            bytes: segment.len,
            end: segment.end,
            created: segment.created.as_secs(),
            begins: segment.begins,
            indexed: segment.indexed,
            live: segment.live,
            contents: segment.contents.map(contents),
            needed: (!of.groups.is_empty())
                .then(|| json!({ "groups": groups, "entries": entries })),
        }
    }
}

fn contents(contents: Contents) -> Value {
    json!({
        "indexes": contents.indexes,
        "terms": contents.terms,
        "batches": contents.batches,
        "markers": contents.markers,
        "entries": contents.entries,
        "payload_bytes": contents.bytes,
    })
}

/// One snapshot file.
#[derive(Serialize)]
pub(crate) struct Snapshot {
    id: Id,
    bytes: u64,
    payload_bytes: Option<u64>,
    marked: bool,
    sound: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<u64>,
}

impl Snapshot {
    pub(crate) fn new(snapshot: &SnapshotReport) -> Self {
        Self {
            id: snapshot.id.into(),
            bytes: snapshot.file_len,
            payload_bytes: snapshot.len,
            marked: snapshot.marked,
            sound: snapshot.sound,
            group: snapshot.group,
        }
    }
}

/// One finding, with the commands to run next.
#[derive(Serialize)]
pub(crate) struct Finding<'a> {
    code: &'static str,
    title: &'static str,
    severity: &'static str,
    file: String,
    offset: u64,
    len: u64,
    indexes: Option<(u64, u64)>,
    term: Option<u64>,
    verdict: Option<&'static str>,
    evidence: Option<String>,
    detail: &'a str,
    next: Vec<String>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    groups: &'a [Option<u64>],
}

impl<'a> Finding<'a> {
    pub(crate) fn new(finding: &'a inspect::Finding, dir: &Path) -> Self {
        let verdict = finding.verdict.map(|verdict| match verdict {
            Verdict::CleanEnd => "clean end",
            Verdict::Unproven => "unproven",
            Verdict::MarkersMissing => "markers missing",
            Verdict::Corrupt => "corrupt",
        });
        Self {
            code: finding.code.name(),
            title: finding.code.title(),
            severity: finding.severity.name(),
            file: finding.file.display().to_string(),
            offset: finding.offset,
            len: finding.len,
            indexes: finding.indexes,
            term: finding.term,
            verdict,
            evidence: finding.evidence.map(|evidence| evidence.to_string()),
            detail: &finding.detail,
            next: next::about(finding, dir),
            groups: &finding.groups,
        }
    }
}

fn trouble(trouble: &ReadFailure) -> Value {
    let kind = match trouble {
        ReadFailure::NewerFormat { .. } => "newer format",
        _ => "i/o",
    };
    json!({ "kind": kind, "message": trouble.to_string() })
}
