//! Prints findings, and describes the segments that they are in.

use std::{collections::BTreeMap, io, path::Path};

use hardlog::{
    error::Evidence,
    inspect::{Code, Finding, SegmentReport, Severity},
    internal::Verdict,
};

use crate::{
    base::{
        number,
        out::{Out, Style},
    },
    input::source::title,
    report::{advice::is_group_warning, group_text},
};

/// Returns `findings`, with one finding for all the corrupt groups that have the same cause.
pub(crate) fn merged<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Vec<Finding> {
    let mut merged: Vec<Finding> = Vec::new();
    let mut causes: BTreeMap<&str, usize> = BTreeMap::new();
    for finding in findings {
        let at = match is_group_warning(finding) {
            true => *causes.entry(&finding.detail).or_insert(merged.len()),
            false => merged.len(),
        };
        match merged.get_mut(at) {
            Some(first) => first.groups.extend(&finding.groups),
            None => merged.push(finding.clone()),
        }
    }
    merged
}

/// Prints a finding: its location, code, affected entries and evidence.
pub(crate) fn print(finding: &Finding, dir: &Path, out: &mut Out) -> io::Result<()> {
    let (style, symbol) = match finding.severity {
        Severity::Error => (Style::Bad, "✘"),
        Severity::Warning => (Style::Warn, "!"),
        Severity::Note => (Style::Quiet, "·"),
    };
    let symbol = out.styled(style, symbol);
    let code = out.styled(Style::Strong, finding.code.name());
    let name = finding.file.strip_prefix(dir).unwrap_or(&finding.file).display().to_string();
    let name = if name.is_empty() { title(dir) } else { name };
    let mut pieces = vec![name];
    if finding.offset > 0 || finding.len > 0 {
        pieces.push(format!("offset {:#08x}", finding.offset));
    }
    let mut what = format!("{code} {}", finding.title());
    if finding.len > 0 {
        // Unused space can make up most of a tail.
        let bound = if finding.code == Code::W101 { "within " } else { "" };
        what.push_str(&format!(", {bound}{} bytes", finding.len));
    }
    pieces.push(what);
    pieces.extend(group_text::describe_affected(&finding.groups));
    if let Some((first, last)) = finding.indexes {
        let noun = if first == last { "entry" } else { "entries" };
        let term = finding.term.map_or(String::new(), |t| format!(" (term {})", t));
        pieces.push(format!("{noun} {}{term}", number::span(first, last)));
    }
    pieces.push(finding.detail.clone());
    out.pieces(&format!("  {symbol} "), "  ", &pieces)?;
    if let Some(proof) = proof(finding) {
        out.paragraph("      ", &format!("proof: {proof}"))?;
    }
    Ok(())
}

/// Describes the evidence that a finding is corruption rather than a torn write.
fn proof(finding: &Finding) -> Option<String> {
    if finding.verdict != Some(Verdict::Corrupt) {
        return None;
    }
    let text = match finding.evidence? {
        Evidence::LaterBatch { offset, durable } => {
            format!("the batch at {offset:#08x} records that sequence {} was synced", durable)
        }
        other => other.to_string(),
    };
    Some(format!("{text} → corrupt, not torn"))
}

/// Describes the entries in a segment, as far as they are known.
pub(crate) fn describe_entries(segment: &SegmentReport) -> String {
    match (segment.contents, segment.begins) {
        (Some(contents), _) => match (contents.indexes, contents.entries) {
            (Some((first, last)), _) => number::span(first, last),
            (None, 0) => "no entries".to_owned(),
            // The segment holds several groups, so a single index range would be meaningless.
            (None, entries) => number::count_of(entries, "entry", "entries"),
        },
        (None, Some(begins)) => format!("from {}", begins),
        (None, None) => "?".to_owned(),
    }
}
