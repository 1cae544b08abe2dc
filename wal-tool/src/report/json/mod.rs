//! Converts inspection results to JSON. Numbers are unformatted, absent values are null, and every
//! top-level object names its schema.
//!
//! This module has the objects that several commands print. [`schema`] defines all objects.

pub(crate) mod schema;

use std::path::Path;

use hardlog::{
    DataLoss, EntryId, Verdict,
    fs::LockState,
    inspect::{
        Contents, Finding, GroupSummary, ReadFailure, SegmentReport, SnapshotReport, Summary,
        VerifyReport,
    },
};
use serde_json::{Value, json};

use crate::report::{advice, group_text, hard_state, mode, next};

/// Adds a `schema` field to `object`.
pub(crate) fn tagged(schema: &str, object: Value) -> Value {
    let mut out = serde_json::Map::new();
    out.insert("schema".to_owned(), json!(schema));
    if let Value::Object(fields) = object {
        out.extend(fields);
    }
    Value::Object(out)
}

/// Converts a complete verification report.
pub(crate) fn report(schema: &str, report: &VerifyReport, dir: &Path) -> Value {
    let all = |items: Vec<Value>| Value::Array(items);
    let mut object = json!({
        "schema": schema,
        "exit": report.outcome().code(),
        "verdict": report.outcome().name().to_lowercase(),
        "advice": (!dir.is_file()).then(|| advice::name(report.advice())),
        "dir": dir.display().to_string(),
        "quick": report.quick,
        "lock": lock(&report.lock),
        "log": summary(&report.summary),
        "bytes": report.bytes,
        "seconds": report.took.as_secs_f64(),
        "segments": all(report.segments.iter().map(|s| segment(s, report)).collect()),
        "snapshots": all(report.snapshots.iter().map(snapshot).collect()),
        "findings": all(report.findings.iter().map(|f| finding(f, dir)).collect()),
        "omitted": report.omitted,
        "troubles": all(report.troubles.iter().map(trouble).collect()),
        "foreign": report.foreign,
    });
    if !report.groups.is_empty() {
        object["groups"] = json!(report.added().count());
    }
    mode::add_mode(&mut object, report);
    object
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

pub(crate) fn id(id: &EntryId) -> Value {
    json!({ "index": id.index, "term": id.term, "tag": id.tag })
}

fn summary(summary: &Summary) -> Value {
    let hs = summary.hard_state;
    let mark = summary.mark.map(
        |mark| json!({ "id": id(&mark.id), "size": mark.size, "crc": format!("{:08x}", mark.crc) }),
    );
    json!({
        "id": summary.log_id.map(|id| id.to_string()),
        "format": 1,
        "first": summary.window.map(|(first, _)| first),
        "next": summary.window.map(|(_, next)| next),
        "last": summary.last.as_ref().map(id),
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

/// Converts one segment of the report `of`.
pub(crate) fn segment(segment: &SegmentReport, of: &VerifyReport) -> Value {
    let mut object = json!({
        "id": segment.id,
        "file": segment.file.display().to_string(),
        "role": segment.role.name(),
        "bytes": segment.len,
        "end": segment.end,
        "created": segment.created.as_secs(),
        "begins": segment.begins,
        "indexed": segment.indexed,
        "live": segment.live,
        "contents": segment.contents.map(contents),
    });
    if !of.groups.is_empty() {
        let (groups, entries) = segment.needed;
        object["needed"] = json!({ "groups": groups, "entries": entries });
    }
    object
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

pub(crate) fn snapshot(snapshot: &SnapshotReport) -> Value {
    let mut object = json!({
        "id": id(&snapshot.id),
        "bytes": snapshot.file_len,
        "payload_bytes": snapshot.len,
        "marked": snapshot.marked,
        "sound": snapshot.sound,
    });
    if let Some(key) = snapshot.group {
        object["group"] = json!(key);
    }
    object
}

pub(crate) fn finding(finding: &Finding, dir: &Path) -> Value {
    let verdict = finding.verdict.map(|verdict| match verdict {
        Verdict::CleanEnd => "clean end",
        Verdict::Unproven => "unproven",
        Verdict::MarkersMissing => "markers missing",
        Verdict::Corrupt => "corrupt",
    });
    let mut object = json!({
        "code": finding.code.name(),
        "title": finding.code.title(),
        "severity": finding.severity.name(),
        "file": finding.file.display().to_string(),
        "offset": finding.offset,
        "len": finding.len,
        "indexes": finding.indexes,
        "term": finding.term,
        "verdict": verdict,
        "evidence": finding.evidence.map(|evidence| evidence.to_string()),
        "detail": finding.detail,
        "next": next::about(finding, dir),
    });
    if !finding.groups.is_empty() {
        object["groups"] = json!(finding.groups);
    }
    object
}

fn trouble(trouble: &ReadFailure) -> Value {
    let kind = match trouble {
        ReadFailure::NewerFormat { .. } => "newer format",
        _ => "i/o",
    };
    json!({ "kind": kind, "message": trouble.to_string() })
}
