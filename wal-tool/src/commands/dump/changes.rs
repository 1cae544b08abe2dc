//! Formats the rows of a dump that are not entries.

use std::path::Path;

use hardlog::internal::{ChangeRow, DumpRow};
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::{
    base::{json_value::to_json, number},
    report::json,
};

pub(super) fn describe_change(change: &ChangeRow) -> String {
    match change {
        ChangeRow::HardState(hs) => format!(
            "hard state: term {}, vote {}, commit {}",
            hs.term,
            hs.vote.map_or("none".to_owned(), |vote| format!("n{vote}")),
            hs.commit
        ),
        ChangeRow::Meta(key, promise, len) => {
            let class = if *promise { "promise" } else { "ordered" };
            format!("metadata slot {key} ({class}): {len} bytes")
        }
        ChangeRow::TruncateFrom(from) => format!("truncate from {}", *from),
        ChangeRow::TrimBefore(first) => format!("trim before {}", *first),
        ChangeRow::Reset(first) => format!("reset: next index {}", *first),
        ChangeRow::SnapshotMark(mark) => format!(
            "snapshot of entry {} (term {}), {}",
            mark.id.index,
            mark.id.term,
            number::size(mark.size)
        ),
        ChangeRow::Refill(id) => {
            format!("refill of entry {} (term {})", id.index, id.term)
        }
        ChangeRow::AcknowledgeLoss => "loss acknowledged".to_owned(),
        ChangeRow::Created(first) => {
            format!("group created, first index {}", *first)
        }
        ChangeRow::Destroyed => "group removed".to_owned(),
        ChangeRow::Carried(first, last) => {
            format!("entries {} rewritten from an older segment", number::span(*first, *last))
        }
        _ => "unknown optional section".to_owned(),
    }
}

/// A row with the location of its batch.
#[derive(Serialize)]
struct Located {
    segment: u64,
    offset: u64,
    #[serde(flatten)]
    change: Json,
}

#[derive(Serialize)]
#[serde(tag = "row", rename = "damage")]
struct Damage<'a> {
    #[serde(flatten)]
    finding: json::Finding<'a>,
}

pub(super) fn as_json(row: &DumpRow<'_>, dir: &Path) -> Json {
    match row {
        DumpRow::Batch(batch) => json!({
            "row": batch.kind.name(),
            "segment": batch.segment,
            "offset": batch.offset,
            "len": batch.len,
            "sequence": batch.sequence,
            "durable": batch.durable,
            "sound": batch.sound,
        }),
        &DumpRow::Change(segment, offset, change) => {
            to_json(&Located { segment, offset, change: change_json(&change) })
        }
        DumpRow::Damage(finding) => to_json(&Damage { finding: json::Finding::new(finding, dir) }),
        // Entries are formatted by `Printer::entry_json`.
        _ => json!({ "row": "unknown" }),
    }
}

fn change_json(change: &ChangeRow) -> Json {
    match change {
        ChangeRow::HardState(hs) => {
            json!({ "row": "hard state", "term": hs.term, "vote": hs.vote, "commit": hs.commit })
        }
        ChangeRow::Meta(key, promise, len) => {
            json!({ "row": "meta", "key": key, "promise": promise, "len": len })
        }
        ChangeRow::TruncateFrom(from) => json!({ "row": "truncate", "from": from }),
        ChangeRow::TrimBefore(first) => json!({ "row": "trim", "first": first }),
        ChangeRow::Reset(first) => json!({ "row": "reset", "first": first }),
        ChangeRow::SnapshotMark(mark) => json!({
            "row": "snapshot mark",
            "id": json::Id::from(mark.id),
            "size": mark.size,
            "crc": format!("{:08x}", mark.crc),
        }),
        ChangeRow::Refill(id) => json!({ "row": "refill", "id": json::Id::from(*id) }),
        ChangeRow::AcknowledgeLoss => json!({ "row": "loss acknowledged" }),
        ChangeRow::Created(first) => json!({ "row": "created", "first": first }),
        ChangeRow::Destroyed => json!({ "row": "destroyed" }),
        ChangeRow::Carried(first, last) => json!({ "row": "carried", "indexes": [first, last] }),
        _ => json!({ "row": "unknown" }),
    }
}
