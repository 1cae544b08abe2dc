//! Shows and verifies a single snapshot file, such as one that is attached to a bug report.

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use hardlog::MasterKey;
use serde_json::json;

use crate::{
    base::{
        exit::{CLEAN, CommandResult, Failure},
        number,
        out::{Out, Style},
    },
    input::{lone_snapshot, source::title},
    report::{json, next},
};

/// Number of payload bytes to preview.
pub(crate) const PREVIEW_LEN: usize = 40;

pub(crate) fn show(path: &Path, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let mut reader = lone_snapshot::open(path, keys)?;
    let mut prefix = Vec::new();
    let read = reader.by_ref().take(PREVIEW_LEN as u64).read_to_end(&mut prefix);
    read.map_err(|e| lone_snapshot::failure(e.into()))?;
    let id = reader.id();
    let crc = format!("{:08x}", reader.mark().crc);
    let len = file_len(path)?;
    if !out.human() {
        out.object(&json!({
            "schema": "wal-tool.snapshot.show/1",
            "exit": CLEAN,
            "dir": path.display().to_string(),
            "file": title(path),
            "id": json::Id::from(id),
            "marked": false,
            "bytes": len,
            "payload_bytes": reader.len(),
            "crc": crc,
            "meta": number::base64(reader.meta()),
            "begins": number::base64(&prefix),
            "damage": null,
        }))?;
        return Ok(CLEAN);
    }
    let heading = out.styled(Style::Strong, &title(path));
    out.line(&heading)?;
    let mut row = |name: &str, text: String| out.line(&format!("  {name:<9} {text}"));
    row("covers", format!("every entry up to {} (term {})", id.index, id.term))?;
    row("file", format!("{}, CRC {crc}", number::size(len)))?;
    row("metadata", format_preview(reader.meta(), reader.meta().len() as u64))?;
    row("payload", format_preview(&prefix, reader.len()))?;
    out.next(&[next::verify(path)])?;
    Ok(CLEAN)
}

/// Reads the whole file, which checks every checksum.
pub(crate) fn verify(path: &Path, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let mut reader = lone_snapshot::open(path, keys)?;
    io::copy(&mut reader, &mut io::sink()).map_err(|e| lone_snapshot::failure(e.into()))?;
    let id = reader.id();
    let len = file_len(path)?;
    if !out.human() {
        out.object(&json!({
            "schema": "wal-tool.snapshot.verify/1",
            "exit": CLEAN,
            "dir": path.display().to_string(),
            "verdict": "clean",
            "cached": true,
            "snapshots": [{
                "id": json::Id::from(id),
                "bytes": len,
                "payload_bytes": reader.len(),
                "marked": false,
                "sound": true,
            }],
            "findings": [],
        }))?;
        return Ok(CLEAN);
    }
    let sign = out.styled(Style::Good, "✔");
    out.line(&format!("  {sign} snapshot of entry {} (term {})", id.index, id.term))?;
    let word = out.styled(Style::Good, "CLEAN");
    out.line(&format!("RESULT  {word}  1 snapshot, {} read via page cache", number::size(len)))?;
    Ok(CLEAN)
}

fn file_len(path: &Path) -> Result<u64, Failure> {
    let failed = |e| Failure::Io(format!("stat {}: {e}", path.display()));
    Ok(fs::metadata(path).map_err(failed)?.len())
}

/// Formats a length and a preview of the first bytes.
pub(crate) fn format_preview(prefix: &[u8], len: u64) -> String {
    if len == 0 {
        return "none".to_owned();
    }
    let preview = prefix.get(..PREVIEW_LEN).unwrap_or(prefix);
    // Limit the preview again after escaping, which expands each binary byte to four characters.
    let text: String = number::text(preview).chars().take(PREVIEW_LEN).collect();
    let more = if (preview.len() as u64) < len || text.len() == PREVIEW_LEN { "…" } else { "" };
    format!("{}  \"{text}{more}\"", number::size(len))
}
