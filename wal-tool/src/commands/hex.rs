//! `hex`: prints an annotated hex dump of a segment header or batch.

use std::{io, path::PathBuf};

use hardlog::{
    inspect,
    internal::{self, Field},
};
use serde_json::{Value, json};

use crate::{
    base::{
        exit::{CLEAN, CommandResult, DAMAGED, Failure},
        number,
        out::{COLUMNS, Out, Style},
    },
    input::{log_path::log_dir, source::Source},
    report::json::Rows,
};

/// Show an annotated hex dump of a segment header or batch.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory, or a single segment file.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// `7` shows the header of segment 7; `7@0x2000` shows the batch at or around that offset.
    #[arg(value_parser = location, value_name = "SEGMENT[@OFFSET]")]
    pub(crate) location: (u64, Option<u64>),
}

/// Parses `7`, `7@8192` or `7@0x2000`.
fn location(text: &str) -> Result<(u64, Option<u64>), String> {
    let number = |text: &str| {
        let parsed = match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16),
            None => text.parse(),
        };
        parsed.map_err(|e| format!("{text:?}: {e}"))
    };
    match text.split_once('@') {
        Some((segment, offset)) => Ok((number(segment)?, Some(number(offset)?))),
        None => Ok((number(text)?, None)),
    }
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    let (segment, offset) = args.location;
    let found = inspect::list_files(source.fs())?;
    if !found.segments.contains_key(&segment) {
        let dir = args.dir.display();
        return Err(Failure::Usage(format!("there is no segment {segment} in {dir}")));
    }
    let fields = internal::hex(source.fs(), segment, offset)?;
    let bad = fields.iter().any(|field| field.good == Some(false));
    let code = if bad { DAMAGED } else { CLEAN };
    if out.human() {
        human(&fields, out)?;
        return Ok(code);
    }
    let mut fields: Rows = fields.iter().map(object).collect();
    fields.stream("wal-tool.field/1", out)?;
    out.object(&json!({
        "schema": "wal-tool.hex/1",
        "exit": code,
        "dir": args.dir.display().to_string(),
        "segment": segment,
        "fields": fields,
    }))?;
    Ok(code)
}

fn object(field: &Field) -> Value {
    json!({
        "offset": field.offset,
        "len": field.len,
        "bytes": hex::encode(&field.bytes),
        "name": field.name,
        "says": field.says,
        "good": field.good,
    })
}

fn human(fields: &[Field], out: &mut Out) -> io::Result<()> {
    /// Bytes per line.
    const ROW: usize = 8;
    /// The column at which the description starts, after the offset, bytes and field name.
    const DESCRIPTION_COLUMN: usize = 58;
    for field in fields {
        if field.len == 0 {
            let title = out.styled(Style::Strong, &field.name);
            let symbol = if field.good == Some(false) { "✘ " } else { "" };
            out.line(&format!("{:#08x}  {title}  {symbol}{}", field.offset, field.says))?;
            continue;
        }
        let mut rows = field
            .bytes
            .chunks(ROW)
            .map(|row| row.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" "));
        // `inspect::hex` returns no bytes for a secret field, so dots are shown in their place.
        let placeholder = ["··"; ROW].join(" ");
        let first = rows.next().unwrap_or(placeholder);
        let symbol = match field.good {
            Some(true) => out.styled(Style::Good, " ✔"),
            Some(false) => out.styled(Style::Bad, " ✘"),
            None => String::new(),
        };
        let offset = out.styled(Style::Quiet, &format!("{:#08x}", field.offset));
        let mut message = format!("{}{symbol}", field.says);
        let width = COLUMNS.saturating_sub(DESCRIPTION_COLUMN);
        // Move a description that does not fit to the next line.
        let below = if number::columns(&message) > width {
            std::mem::take(&mut message)
        } else {
            String::new()
        };
        let text = format!("{offset}  {first:<23}  {:<22} {message}", field.name);
        out.line(text.trim_end())?;
        let second = rows.next();
        if second.is_some() || !below.is_empty() {
            let text = format!("          {:<23}  {below}", second.unwrap_or_default());
            out.line(text.trim_end())?;
        }
        for row in rows {
            out.line(&format!("          {row}"))?;
        }
        if field.len > field.bytes.len() as u64 && !field.bytes.is_empty() {
            let more = field.len - field.bytes.len() as u64;
            out.line(&format!("          … {more} more bytes"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_parsed_in_the_printed_format() {
        assert_eq!(location("7"), Ok((7, None)));
        assert_eq!(location("7@0x2000"), Ok((7, Some(8192))));
        assert_eq!(location("7@8192"), Ok((7, Some(8192))));
        for bad in ["", "x", "7@", "7@0xg", "@5"] {
            assert!(location(bad).is_err(), "{bad}");
        }
    }
}
