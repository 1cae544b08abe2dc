//! Describes disk states and failed opens, for failure messages and counts.

use hardlog::{
    Error,
    error::Evidence,
    fs::{Dir, sim::SimFs},
};

use super::recovery::Fault;
use crate::evidence;

/// Describes the files and batches on a disk, for failure messages.
pub(super) fn describe(fs: &SimFs, fault: Option<&Fault>) -> String {
    let mut out = Vec::new();
    for dir in [Dir::Root, Dir::Snapshots] {
        out.extend(fs.names(dir).into_iter().filter(|name| name != "LOCK"));
    }
    for segment in evidence::segments(fs) {
        let headers: Vec<String> = segment
            .headers
            .iter()
            .map(|h| {
                let kind = if h.state {
                    "S"
                } else if h.marker {
                    "m"
                } else {
                    ""
                };
                format!("{kind}{}/{}@{}..{}", h.seq, h.durable, h.at, h.end)
            })
            .collect();
        let (name, initial_len) = (&segment.name, segment.initial_synced_len);
        out.push(format!(
            "{name} after {} synced {initial_len}: {}",
            segment.pred_seq,
            headers.join(" ")
        ));
    }
    out.extend(fault.map(|fault| format!("{fault:?}")));
    out.join("; ")
}

/// Names the reason why an open failed.
pub(super) fn refusal(e: &Error) -> String {
    match e {
        Error::Corrupt(damage) => {
            let row = match damage.evidence {
                Evidence::BornEnd(_) => "row 1",
                Evidence::SealedEnd(_) => "row 2",
                Evidence::LaterBatch { .. } => "row 3",
                _ => "the chain",
            };
            format!("refused by {row}: {}", damage.reason)
        }
        Error::Io { .. } => "refused: a sector cannot be read".to_owned(),
        other => format!("refused: {other}"),
    }
}
