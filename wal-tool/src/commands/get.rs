//! `get`: shows one entry with its location, commit status and checksums.

use std::{io, ops::ControlFlow, path::PathBuf};

use hardlog::{
    MasterKey,
    inspect::{Finding, LiveEntries, LiveEntry, LiveItem},
};
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::{
    base::{
        exit::{CLEAN, CommandResult, DAMAGED, Failure},
        number,
        out::{COLUMNS, Format, Out, Style},
    },
    input::{
        decode::{DecodeArgs, Decoder},
        log_path::log_dir,
        options::{self, GroupSelector},
        source::{Source, pin_briefly},
    },
    report::{
        findings, group_text, hard_state,
        json::{self, Crc, Id},
        next,
        payload::{self, Encoding},
    },
};

/// Show one entry with its location and checksums.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory, or a single segment file.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// The entry's index.
    #[arg(value_parser = options::number)]
    pub(crate) index: u64,
    /// Payload encoding. Defaults to text, or to base64 in JSON.
    #[arg(long, value_enum)]
    pub(crate) value: Option<Encoding>,
    #[command(flatten)]
    pub(crate) decode: DecodeArgs,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

/// The JSON output for an entry that can be read.
#[derive(Serialize)]
struct FoundEntry {
    schema: &'static str,
    exit: u8,
    dir: String,
    id: Id,
    segment: u64,
    offset: u64,
    sequence: u64,
    len: usize,
    crc: Json,
    sound: bool,
    refilled: bool,
    committed: bool,
    #[serde(flatten)]
    payload: Option<payload::Field>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<String>,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    pin_briefly(source.fs());
    let window = LiveEntries::with_keys(source.fs(), args.selector.key, keys)?;
    let index = args.index;
    let span = window.span();
    if !span.is_some_and(|(first, last)| (first..=last).contains(&index)) {
        let mut why = out_of_range_message(index, &window);
        if let Some(hint) = group_text::hint(window.report(), &args.dir) {
            why.push_str(&format!("; {hint}"));
        }
        return Err(Failure::Usage(why));
    }
    let mut result = Ok(DAMAGED);
    window.entries(source.fs(), index..=index, &mut |row| {
        result = match row {
            LiveItem::Entry(entry) => entry_found(args, &window, entry, out),
            LiveItem::Missing(_, why) => {
                missing(args, why, out).map(|()| DAMAGED).map_err(Failure::Output)
            }
            _ => Ok(DAMAGED),
        };
        ControlFlow::Break(())
    })?;
    result
}

/// Describes an index that is outside the log's range.
fn out_of_range_message(index: u64, window: &LiveEntries) -> String {
    match window.report().summary.window {
        Some((first, next)) if first == next => {
            format!("no entry {index}: the log is empty, the next entry is {}", next)
        }
        Some((first, next)) => {
            format!("no entry {index}: the log holds {}", number::span(first, next - 1))
        }
        None => format!("no entry {index}: the log's index range is unknown"),
    }
}

fn entry_found(
    args: &Args,
    window: &LiveEntries,
    entry: LiveEntry<'_>,
    out: &mut Out,
) -> CommandResult {
    let code = if entry.sound { CLEAN } else { DAMAGED };
    let commit = hard_state::commit(&window.report().summary);
    let committed = commit > 0 && entry.id.index <= commit;
    let mut decoder = Decoder::start(&args.decode)?;
    let decoded = decoder.decode(entry.payload, entry.sound)?;
    decoder.finish()?;
    if out.format != Format::Human {
        let computed = Crc(crc32fast::hash(entry.payload));
        out.object(&FoundEntry {
            schema: "wal-tool.get/1",
            exit: code,
            dir: args.dir.display().to_string(),
            id: entry.id.into(),
            segment: entry.segment,
            offset: entry.offset,
            sequence: entry.sequence,
            len: entry.payload.len(),
            crc: json!({ "stored": Crc(entry.crc), "computed": computed }),
            sound: entry.sound,
            refilled: entry.refilled,
            committed,
            payload: payload::Field::new(args.value, entry.payload),
            decoded,
        })?;
        return Ok(code);
    }
    let mut row = |name: &str, text: String| out.line(&format!("  {name:<10} {text}"));
    let tag = if entry.id.tag == 0 { String::new() } else { format!(", tag {}", entry.id.tag) };
    row("entry", format!("{}, term {}{tag}", entry.id.index, entry.id.term))?;
    let refilled = if entry.refilled { " (refilled)" } else { "" };
    let (segment, offset, sequence) = (entry.segment, entry.offset, entry.sequence);
    row("location", format!("batch {segment}@{offset:#08x}, sequence {sequence}{refilled}"))?;
    let relation = if committed { "at or below" } else { "above" };
    row("commit", format!("{relation} the commit index {}", commit))?;
    row("length", format!("{} bytes", entry.payload.len()))?;
    let computed = hex(crc32fast::hash(entry.payload));
    row("CRC", format!("stored {} computed {computed}", hex(entry.crc)))?;
    match decoded {
        Some(decoded) => print_wrapped("decoded", &decoded, out)?,
        None => match args.value {
            Some(Encoding::None) => {}
            // Do not wrap an explicitly requested encoding, because a script may parse it.
            Some(value) => row("value", payload::text(value, entry.payload))?,
            None => print_wrapped("value", &payload::text(Encoding::Utf8, entry.payload), out)?,
        },
    }
    if !entry.sound {
        let word = out.styled(Style::Bad, "BAD");
        let why = match crc32fast::hash(entry.payload) == entry.crc {
            true => "the envelope has a valid checksum but cannot be decoded",
            false => "the payload does not match its checksum",
        };
        out.line(&format!("  {word}        {why}"))?;
        out.next(&[next::verify(&args.dir), next::repair_with_note(&args.dir)])?;
    }
    Ok(code)
}

/// Prints a labelled value wrapped at 80 columns, without adding or removing any characters.
fn print_wrapped(name: &str, text: &str, out: &mut Out) -> io::Result<()> {
    const LABEL_WIDTH: usize = 13;
    let characters: Vec<char> = text.chars().collect();
    for (at, line) in characters.chunks(COLUMNS - LABEL_WIDTH).enumerate() {
        let name = if at == 0 { name } else { "" };
        out.line(&format!("  {name:<10} {}", line.iter().collect::<String>()))?;
    }
    Ok(())
}

fn missing(args: &Args, why: Option<Finding>, out: &mut Out) -> io::Result<()> {
    if out.format != Format::Human {
        return out.object(&json!({
            "schema": "wal-tool.get/1",
            "exit": DAMAGED,
            "dir": args.dir.display().to_string(),
            "missing": args.index,
            "finding": why.as_ref().map(|why| json::Finding::new(why, &args.dir)),
        }));
    }
    out.line(&format!("  entry {} cannot be read", args.index))?;
    if let Some(why) = why {
        findings::print(&why, &args.dir, out)?;
    }
    out.next(&[next::verify(&args.dir), next::repair_with_note(&args.dir)])
}

fn hex(crc: u32) -> String {
    format!("{crc:08x}")
}
