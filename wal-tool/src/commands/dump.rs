//! `dump`: prints the log's contents in the order in which they were written. Rows are streamed, so
//! memory use does not depend on the size of the log.

mod changes;

use std::{
    cell::RefCell,
    io::{self, Write},
    ops::{ControlFlow, RangeInclusive},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use hardlog::{
    MasterKey,
    fs::Fs,
    inspect::{self, VerifyReport},
    internal::{self, BatchKind, BatchRow, ChangeRow, DumpOptions, DumpRow, EntryRow, Liveness},
};
use hardlog_raft::internal::EXACT_MAX;
use serde_json::json;

use self::changes::{as_json, describe_change};
use crate::{
    base::{
        exit::{self, CommandResult, Failure},
        json_value::to_result,
        number,
        out::{Format, Out, Style, note},
    },
    input::{
        decode::{DecodeArgs, Decoder},
        keys::KeyFiles,
        log_path::log_dir,
        options::{GroupSelector, indexes},
        source::{Source, pin_briefly},
    },
    report::{
        findings, group_text, next,
        payload::{self, Encoding},
    },
};

/// Number of payload bytes shown if `--value` is not given.
const PREVIEW_LEN: usize = 28;

/// Print entries, state changes and damage in the order in which they were written.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// Only entries with these indexes, both ends included: `7`, `40..60`, `40..`, `..60`.
    #[arg(value_parser = indexes, value_name = "A..B")]
    pub(crate) indexes: Option<RangeInclusive<u64>>,
    /// Only entries of this term.
    #[arg(long)]
    pub(crate) term: Option<u64>,
    /// Only this segment, even if the log no longer needs it.
    #[arg(long)]
    pub(crate) segment: Option<u64>,
    /// Only the last N entries that the log has.
    #[arg(long, value_name = "N")]
    pub(crate) tail: Option<u64>,
    /// Only the entries that the log has, by index, without truncated and trimmed ones.
    #[arg(long, conflicts_with_all = ["stored", "follow", "batches"])]
    pub(crate) live: bool,
    /// Stop after N entries.
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<u64>,
    /// Only rows of these kinds.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KIND")]
    pub(crate) kind: Vec<RowKind>,
    /// Show new entries as they are written, until Ctrl-C. Not with --format json.
    #[arg(long)]
    pub(crate) follow: bool,
    #[command(flatten)]
    pub(crate) decode: DecodeArgs,
    /// Show each batch before its entries.
    #[arg(long)]
    pub(crate) batches: bool,
    /// Payload encoding. Defaults to a short text preview, or to base64 in JSON.
    #[arg(long, value_enum)]
    pub(crate) value: Option<Encoding>,
    /// Show payloads as they are stored, without decrypting or decompressing them. Needs no key.
    #[arg(long, conflicts_with_all = ["decode", "decoder"])]
    pub(crate) stored: bool,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

impl Args {
    /// Returns the arguments for dumping the last `tail` entries, with or without payloads.
    pub(crate) fn last_entries(dir: &Path, tail: u64, payloads: bool) -> Self {
        Self {
            dir: dir.to_path_buf(),
            indexes: None,
            term: None,
            segment: None,
            tail: Some(tail),
            kind: Vec::new(),
            follow: false,
            live: false,
            limit: None,
            decode: DecodeArgs::default(),
            batches: false,
            value: (!payloads).then_some(Encoding::None),
            stored: false,
            selector: GroupSelector::default(),
        }
    }
}

/// A kind of row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RowKind {
    Entry,
    HardState,
    Meta,
    Truncate,
    Trim,
    Reset,
    SnapshotMark,
    Refill,
    Damage,
}

impl RowKind {
    fn of(row: &DumpRow<'_>) -> Option<Self> {
        Some(match row {
            DumpRow::Entry(_) => Self::Entry,
            DumpRow::Damage(_) => Self::Damage,
            DumpRow::Change(_, _, change) => match change {
                ChangeRow::HardState(_) => Self::HardState,
                ChangeRow::Meta(..) => Self::Meta,
                ChangeRow::TruncateFrom(_) => Self::Truncate,
                ChangeRow::TrimBefore(_) => Self::Trim,
                ChangeRow::Reset(_) => Self::Reset,
                ChangeRow::SnapshotMark(_) => Self::SnapshotMark,
                ChangeRow::Refill(_) => Self::Refill,
                _ => return None,
            },
            _ => return None,
        })
    }
}

pub(crate) fn run(args: &Args, key_files: &KeyFiles, out: &mut Out) -> CommandResult {
    let keys = if args.stored { Vec::new() } else { key_files.load()? };
    print_rows(args, &keys, out)
}

/// Like [`run`], with the keys already read.
pub(super) fn print_rows(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    if args.follow && out.format == Format::Json {
        return Err(Failure::Usage(
            "--follow cannot produce a single JSON object; use --format ndjson".to_owned(),
        ));
    }
    let source = Source::open(&args.dir)?;
    pin_briefly(source.fs());
    if let Some(id) = args.segment
        && !inspect::list_files(source.fs())?.segments.contains_key(&id)
    {
        return Err(Failure::Usage(format!("there is no segment {id} in {}", args.dir.display())));
    }
    let mut options = DumpOptions::default();
    options.indexes.clone_from(&args.indexes);
    (options.term, options.segment, options.tail) = (args.term, args.segment, args.tail);
    (options.group, options.keys, options.stored) = (args.selector.key, keys.to_vec(), args.stored);

    let mut printer = Printer {
        args,
        out,
        kind: BatchKind::Batch,
        rows: 0,
        entries: 0,
        awaits_damage: false,
        failed: None,
        decoder: Decoder::start(&args.decode)?,
        line: Vec::new(),
    };
    let report = if args.follow {
        printer.follow(source.fs(), &options)
    } else {
        printer.out.spinner_if_redirected("reading");
        let dump = if args.live { internal::dump_live } else { internal::dump };
        dump(source.fs(), &options, &mut |row| printer.row(&row))
    };
    let report = printer.finish().and(report.map_err(Failure::Log));
    let Printer { rows, entries, .. } = printer;
    let report = match report {
        Err(e) if rows > 0 && out.format == Format::Json => return close_with_error(out, rows, &e),
        other => other?,
    };
    let code = report.outcome().code();
    close(args, out, rows, code)?;
    if rows == 0 || (entries == 0 && args.indexes.is_some() && args.kind.is_empty()) {
        out.clear_progress();
        let hint =
            group_text::hint(&report, &args.dir).map_or(String::new(), |hint| format!("; {hint}"));
        note(&format!("{}{hint}", no_rows_message(args, report.summary.window)));
    }
    if out.format == Format::Human {
        for trouble in &report.troubles {
            out.line(&format!("  ? {trouble}"))?;
        }
        if code == exit::DAMAGED {
            let commands = [next::verify(&args.dir), next::repair_with_note(&args.dir)];
            out.next(&commands)?;
        }
    } else if let Some(trouble) = report.troubles.first() {
        note(&trouble.to_string());
    }
    Ok(code)
}

/// Explains why no entry was printed, and which entries the log contains.
fn no_rows_message(args: &Args, window: Option<(u64, u64)>) -> String {
    let contents = match window {
        Some((first, next)) if first < next => {
            format!("the log holds {}", number::span(first, next - 1))
        }
        Some((first, _)) => {
            format!("the log is empty, the next entry is {}", first)
        }
        None => "the log's index range is unknown".to_owned(),
    };
    let filtered = args.term.is_some() || args.segment.is_some() || !args.kind.is_empty();
    let requested = match &args.indexes {
        _ if filtered => "no rows match the filters".to_owned(),
        Some(requested) if requested.start() == requested.end() => {
            format!("no entry {}", *requested.start())
        }
        Some(requested) if *requested.end() == u64::MAX => {
            format!("no entry from {} on", *requested.start())
        }
        Some(requested) => {
            format!("no entry in {}", number::span(*requested.start(), *requested.end()))
        }
        None => "nothing to show".to_owned(),
    };
    let (low, high) = args.indexes.clone().map_or((0, u64::MAX), |range| range.into_inner());
    let is_in_log = window.is_some_and(|(first, next)| first.max(low) < next && first <= high);
    if is_in_log && !filtered && !args.live {
        return format!("{requested}: {contents}; --live also shows rewritten entries");
    }
    format!("{requested}: {contents}")
}

/// Ends the output: prints the summary for ndjson, or closes the object for `--format json`.
fn close(args: &Args, out: &mut Out, rows: u64, code: u8) -> io::Result<()> {
    let summary = json!({
        "schema": "wal-tool.dump/1",
        "exit": code,
        "dir": args.dir.display().to_string(),
        "rows": rows,
    });
    match out.format {
        Format::Human => Ok(()),
        Format::Ndjson => out.object(&summary),
        Format::Json => {
            if rows == 0 {
                open(args, out)?;
            }
            let end = if rows == 0 { "]" } else { "\n]" };
            out.raw(&format!("{end}, \"exit\": {code}, \"row_count\": {rows}}}\n"))
        }
    }
}

/// Starts the `--format json` object. This is deferred until the first row, so that an earlier
/// failure can be reported as an ordinary error object.
fn open(args: &Args, out: &mut Out) -> io::Result<()> {
    let dir = json!(args.dir.display().to_string());
    out.raw(&format!("{{\"schema\": \"wal-tool.dump/1\", \"dir\": {dir}, \"rows\": ["))
}

/// Closes the `--format json` object after a failure in the middle of the dump.
fn close_with_error(out: &mut Out, rows: u64, failure: &Failure) -> CommandResult {
    let (code, text) = failure.code_and_message();
    let text = text.unwrap_or_default();
    note(&text);
    let text = json!(text);
    let end = format!("\"exit\": {code}, \"row_count\": {rows}, \"error\": {text}");
    out.raw(&format!("\n], {end}}}\n"))?;
    Ok(code)
}

/// Filters and prints rows as they are read.
struct Printer<'a> {
    args: &'a Args,
    out: &'a mut Out,
    /// Kind of the batch that the current rows belong to.
    kind: BatchKind,
    rows: u64,
    /// Number of printed rows that are entries.
    entries: u64,
    /// A damaged entry was read. Its finding, which decides the exit code, follows its batch.
    awaits_damage: bool,
    /// The error that stopped the dump, if any.
    failed: Option<Failure>,
    decoder: Decoder,
    /// Reusable buffer for formatting a line.
    line: Vec<u8>,
}

impl Printer<'_> {
    /// Prints the existing rows and then new ones as they are written, until interrupted.
    fn follow(&mut self, fs: &dyn Fs, options: &DumpOptions) -> hardlog::Result<VerifyReport> {
        /// Polling interval while the log is idle.
        const PAUSE: Duration = Duration::from_millis(100);
        let printer = RefCell::new(self);
        let each = &mut |row: DumpRow<'_>| printer.borrow_mut().row(&row);
        let mut noted_count = 0;
        internal::follow(fs, options, each, &mut |troubles| {
            let mut printer = printer.borrow_mut();
            let flushed = printer.out.finish().map_err(Failure::Output);
            printer.failed = flushed.and_then(|()| printer.decoder.check_in_step()).err();
            if printer.failed.is_some() || printer.out.is_closed() || printer.is_at_limit() {
                return ControlFlow::Break(());
            }
            // Ctrl-C ends the command without a summary, so report these now.
            troubles.iter().skip(noted_count).for_each(|trouble| note(&trouble.to_string()));
            noted_count = troubles.len();
            std::thread::sleep(PAUSE);
            ControlFlow::Continue(())
        })
    }

    fn finish(&mut self) -> Result<(), Failure> {
        self.failed.take().map_or_else(|| self.decoder.finish(), Err)
    }

    fn is_at_limit(&self) -> bool {
        self.args.limit.is_some_and(|limit| self.entries >= limit)
    }

    fn row(&mut self, row: &DumpRow<'_>) -> ControlFlow<()> {
        match row {
            DumpRow::Damage(_) => self.awaits_damage = false,
            _ if self.is_at_limit() && self.awaits_damage => return ControlFlow::Continue(()),
            _ if self.is_at_limit() => return ControlFlow::Break(()),
            DumpRow::Entry(entry) => self.awaits_damage |= !entry.sound,
            _ => {}
        }
        match self.print(row) {
            // After a closed pipe, the verdict covers only what was read until then.
            Ok(()) if self.out.is_closed() => ControlFlow::Break(()),
            Err(e) if e.is_closed_pipe() => ControlFlow::Break(()),
            Ok(()) => ControlFlow::Continue(()),
            Err(e) => {
                self.failed = Some(e);
                ControlFlow::Break(())
            }
        }
    }

    fn print(&mut self, row: &DumpRow<'_>) -> Result<(), Failure> {
        if let DumpRow::Batch(batch) = row {
            self.kind = batch.kind;
        }
        let shows_repeats = self.args.batches || self.args.segment.is_some();
        let hidden = match row {
            DumpRow::Batch(_) => !self.args.batches,
            // State batches and markers only repeat earlier changes, so hide them by default.
            DumpRow::Change(..) => !shows_repeats && self.kind != BatchKind::Batch,
            _ => false,
        };
        let kinds = &self.args.kind;
        let is_filtered_out =
            !kinds.is_empty() && !RowKind::of(row).is_some_and(|kind| kinds.contains(&kind));
        if hidden || is_filtered_out {
            return Ok(());
        }
        let decoded = match row {
            DumpRow::Entry(entry) => self.decoder.decode(entry.payload, entry.sound)?,
            _ => None,
        };
        Ok(self.write(row, decoded.as_deref())?)
    }

    fn write(&mut self, row: &DumpRow<'_>, decoded: Option<&str>) -> io::Result<()> {
        self.rows += 1;
        self.entries += u64::from(matches!(row, DumpRow::Entry(_)));
        if self.rows == 1 && self.out.format == Format::Json {
            open(self.args, self.out)?;
        }
        if let (DumpRow::Entry(entry), Format::Json | Format::Ndjson) = (row, self.out.format) {
            return self.entry_json(entry, decoded);
        }
        match self.out.format {
            Format::Human => self.human(row, decoded),
            Format::Ndjson => {
                let object = as_json(row, &self.args.dir);
                self.out.object(&object)
            }
            Format::Json => {
                let comma = if self.rows == 1 { "" } else { "," };
                let object = to_result(&as_json(row, &self.args.dir));
                self.out.raw(&format!("{comma}\n  {object}"))
            }
        }
    }

    fn human(&mut self, row: &DumpRow<'_>, decoded: Option<&str>) -> io::Result<()> {
        match row {
            DumpRow::Batch(batch) => {
                let BatchRow { kind, segment, offset, len, sequence, durable, sound, .. } = *batch;
                let bad = if sound { "" } else { "  BAD BODY" };
                let text = format!(
                    "── {} {segment}@{offset:#08x}  sequence {}  durable {}  {} bytes{bad}",
                    kind.name(),
                    sequence,
                    durable,
                    len
                );
                let text = self.out.styled(Style::Quiet, &text);
                self.out.line(&text)
            }
            DumpRow::Change(segment, offset, change) => {
                let text =
                    format!("{:>12}  {segment}@{offset:#08x}  {}", "·", describe_change(change));
                self.out.line(&text)
            }
            DumpRow::Entry(entry) => self.entry(entry, decoded),
            DumpRow::Damage(finding) => findings::print(finding, &self.args.dir, self.out),
        }
    }

    /// Prints an entry as JSON. This is the hot path, so it avoids building a `serde_json::Value`.
    fn entry_json(&mut self, entry: &EntryRow<'_>, decoded: Option<&str>) -> io::Result<()> {
        let EntryRow { id, segment, offset, payload, sound, liveness, .. } = *entry;
        let mut line = std::mem::take(&mut self.line);
        line.clear();
        if self.out.format == Format::Json {
            line.extend_from_slice(if self.rows == 1 { b"\n  " } else { b",\n  " });
        }
        line.push(b'{');
        let value = self.args.value.unwrap_or(Encoding::Base64);
        match (decoded, value) {
            (Some(decoded), _) => write!(line, "\"decoded\":{},", json!(decoded))?,
            (None, Encoding::None) => {}
            (None, Encoding::Base64) => {
                line.extend_from_slice(b"\"base64\":\"");
                number::base64_into(&mut line, payload);
                line.extend_from_slice(b"\",");
            }
            (None, Encoding::Hex) => {
                line.extend_from_slice(b"\"hex\":\"");
                number::hex_into(&mut line, payload);
                line.extend_from_slice(b"\",");
            }
            (None, Encoding::Utf8) => {}
        }
        let (index, term, tag, len) = (id.index, id.term, id.tag, payload.len());
        write!(
            line,
            "\"index\":{index},\"len\":{len},\"offset\":{offset},\"row\":\"entry\",\
             \"segment\":{segment},\"sound\":{sound},\"tag\":{tag},\"term\":{term}"
        )?;
        for (name, id) in [("index", index), ("tag", tag), ("term", term)] {
            if id > EXACT_MAX {
                write!(line, ",\"{name}_text\":\"{id}\"")?;
            }
        }
        match liveness {
            Liveness::Live => line.extend_from_slice(b",\"live\":true"),
            _ => write!(line, ",\"live\":false,\"removed\":\"{}\"", liveness.name())?,
        }
        if decoded.is_none() && value == Encoding::Utf8 {
            write!(line, ",\"utf8\":{}", json!(String::from_utf8_lossy(payload)))?;
        }
        line.push(b'}');
        if self.out.format == Format::Ndjson {
            line.push(b'\n');
        }
        let written = self.out.writer().write_all(&line);
        self.line = line;
        written
    }

    /// Prints an entry as text. This is the hot path, so it avoids allocating a `String`.
    fn entry(&mut self, entry: &EntryRow<'_>, decoded: Option<&str>) -> io::Result<()> {
        /// Width of the index column.
        const WIDTH: usize = 12;
        let EntryRow { id, segment, offset, payload, sound, liveness, .. } = *entry;
        let mut line = std::mem::take(&mut self.line);
        line.clear();
        write!(line, "{:>WIDTH$}  {segment}@{offset:#08x}  term {}", id.index, id.term)?;
        if id.tag != 0 {
            write!(line, " tag {}", id.tag)?;
        }
        write!(line, "  {} bytes  ", payload.len())?;
        // This line bypasses `Out::line`, which would remove the zero bytes.
        let styled = |style, word: &str| self.out.styled(style, word).replace('\0', "");
        if liveness != Liveness::Live {
            write!(line, "{}  ", styled(Style::Warn, &liveness.name().to_uppercase()))?;
        }
        if !sound {
            line.extend_from_slice(styled(Style::Bad, "BAD  ").as_bytes());
        }
        match (decoded, self.args.value) {
            (Some(decoded), _) => line.extend_from_slice(decoded.as_bytes()),
            (None, Some(requested)) => payload::encode_into(&mut line, requested, payload),
            (None, None) => {
                let front = payload.get(..PREVIEW_LEN).unwrap_or(payload);
                line.push(b'"');
                number::text_into(&mut line, front);
                if front.len() < payload.len() {
                    line.extend_from_slice("…".as_bytes());
                }
                line.push(b'"');
            }
        }
        line.push(b'\n');
        let written = self.out.writer().write_all(&line);
        self.line = line;
        written
    }
}
