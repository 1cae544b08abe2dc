//! `export`: writes the log as newline-delimited JSON, from which `import` can recreate it.
//!
//! ```text
//!   "header"     index range, previous entry id, hard state, metadata, marked snapshot
//!   "snapshot"   length and metadata of the marked snapshot; "piece" rows hold its payload
//!   "entry"      one row per entry, in index order
//!   "end"        number of entries, and a checksum of all preceding bytes
//! ```
//!
//! An export has the log's logical contents but no physical details such as the log id, segments or
//! salts. Exporting an imported log therefore reproduces the same text.

use std::{
    io::{self, Read, Write},
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use crc32fast::Hasher;
use hardlog::{
    Class, MasterKey, Options,
    fs::disk::DiskFs,
    inspect::{Live, LiveEntry, Summary, VerifyReport, Window},
};
use serde_json::{Value, json};

use crate::{
    args::GroupSelector,
    exit::{self, CommandResult, DAMAGED, Failure},
    groups, json, keys, next, number,
    out::Out,
    snapshot::store,
    staging::StagedFile,
};

/// Snapshot payload bytes per line.
const CHUNK_LEN: usize = 192 << 10;
/// Size of the output buffer, in bytes.
const BUFFER: usize = 256 << 10;

/// Arguments of `export`.
#[derive(Debug, clap::Args)]
#[command(after_help = exit::CODES)]
pub(crate) struct Args {
    /// The log's directory.
    pub(crate) dir: PathBuf,
    /// Write to this file, which must not exist, instead of standard output.
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Allow exporting an encrypted log. The export is NOT encrypted.
    #[arg(long)]
    pub(crate) plaintext: bool,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let fs = DiskFs::new(&args.dir);
    let options = keys::unlock_for_export(&fs, keys, args.plaintext)?;
    match args.output {
        Some(_) => out.spinner("exporting"),
        None => out.spinner_if_redirected("exporting"),
    }
    let window = Window::with_keys(&fs, args.selector.key, keys)?;
    let report = window.report();
    check_header(&report.summary, &args.dir)?;
    let mut file =
        args.output.as_deref().map(|to| StagedFile::new(to, args.plaintext)).transpose()?;
    let to: Box<dyn Write + '_> = match &mut file {
        Some(file) => Box::new(file),
        None => Box::new(out.writer()),
    };
    let mut lines = LineWriter::new(to);
    lines.object(&header(&report.summary))?;
    let mut damaged = !snapshot(args, &options, report, &mut lines)?;
    let (mut entries, mut failed) = (0_u64, None);
    window.entries(&fs, 0..=u64::MAX, &mut |row| {
        let written = match row {
            Live::Entry(entry) if entry.sound => {
                entries += 1;
                lines.entry(&entry)
            }
            Live::Entry(LiveEntry { id, .. }) => {
                damaged = true;
                lines.object(&missing(id.index, id.index))
            }
            Live::Missing((first, last), _) => {
                damaged = true;
                lines.object(&missing(first, last))
            }
            _ => Ok(()),
        };
        match written {
            Ok(()) => ControlFlow::Continue(()),
            Err(e) => {
                failed = Some(e);
                ControlFlow::Break(())
            }
        }
    })?;
    if let Some(e) = failed {
        return Err(Failure::Output(e));
    }
    let code = if damaged { DAMAGED } else { 0 };
    lines.end("wal-tool.export.end/1", Some(entries), code)?;
    if let Some(file) = file {
        file.commit()?;
    }
    if damaged {
        eprintln!("wal-tool: the export is incomplete; run {}", next::verify(&args.dir));
    }
    if let Some(hint) = groups::hint(window.report(), &args.dir) {
        eprintln!("wal-tool: the log is empty; {hint}");
    }
    Ok(code)
}

/// Fails if damage hides a part of the export's first row.
fn check_header(summary: &Summary, dir: &Path) -> Result<(), Failure> {
    let why = if summary.window.is_none() {
        "the log's index range is unknown"
    } else if summary.meta.len() < summary.slots {
        "a metadata slot cannot be decrypted"
    } else {
        return Ok(());
    };
    let next = next::verify(dir);
    Err(Failure::Damaged(format!("cannot export {}: {why}; run {next}", dir.display())))
}

fn missing(first: u64, last: u64) -> Value {
    json!({ "row": "missing", "first": first, "last": last })
}

fn header(summary: &Summary) -> Value {
    let hs = summary.hard_state;
    let slot = |(key, class, value): &(u64, Class, bytes::Bytes)| {
        let promise = *class == Class::Promise;
        json!({ "key": key, "promise": promise, "base64": number::base64(value) })
    };
    json!({
        "schema": "wal-tool.export/1",
        "row": "header",
        "first": summary.window.map(|(first, _)| first),
        "next": summary.window.map(|(_, next)| next),
        "prev": summary.prev.as_ref().map(json::id),
        "term": hs.term,
        "vote": hs.vote,
        "commit": hs.commit,
        "meta": summary.meta.iter().map(slot).collect::<Vec<_>>(),
        "snapshot": summary.mark.map(|mark| json::id(&mark.id)),
        "maybe_lost": summary.maybe_lost,
    })
}

/// Writes the marked snapshot, if there is one. Returns `false` if it cannot be read completely.
fn snapshot(
    args: &Args,
    options: &Options,
    report: &VerifyReport,
    lines: &mut LineWriter<'_>,
) -> Result<bool, Failure> {
    let store = store(&args.dir, args.selector, report, options);
    let Some((mark, store)) = report.summary.mark.zip(store) else {
        return Ok(true);
    };
    let Ok(mut reader) = store.open(mark.id) else { return Ok(false) };
    let (len, meta) = (reader.len(), number::base64(reader.meta()));
    lines.object(&json!({ "row": "snapshot", "len": len, "meta": meta }))?;
    let mut piece = vec![0; CHUNK_LEN];
    loop {
        let mut got = 0;
        while got < CHUNK_LEN {
            match reader.read(&mut piece[got..]) {
                Ok(0) => break,
                Ok(n) => got += n,
                Err(_) => return Ok(false),
            }
        }
        if got == 0 {
            return Ok(true);
        }
        lines.object(&json!({ "row": "piece", "base64": number::base64(&piece[..got]) }))?;
    }
}

/// Buffers the lines of an export and maintains their checksum.
pub(crate) struct LineWriter<'a> {
    to: Box<dyn Write + 'a>,
    line: Vec<u8>,
    checksum: Hasher,
    written: u64,
}

impl<'a> LineWriter<'a> {
    pub(crate) fn new(to: Box<dyn Write + 'a>) -> Self {
        Self { to, line: Vec::with_capacity(BUFFER), checksum: Hasher::new(), written: 0 }
    }

    pub(crate) fn object(&mut self, object: &Value) -> io::Result<()> {
        writeln!(self.line, "{object}")?;
        self.flush_if_full(BUFFER)
    }

    fn entry(&mut self, entry: &LiveEntry<'_>) -> io::Result<()> {
        self.line.extend_from_slice(b"{\"base64\":\"");
        number::base64_into(&mut self.line, entry.payload);
        let id = entry.id;
        let (index, tag, term) = (id.index, id.tag, id.term);
        writeln!(
            self.line,
            "\",\"index\":{index},\"row\":\"entry\",\"tag\":{tag},\"term\":{term}}}"
        )?;
        self.flush_if_full(BUFFER)
    }

    /// Flushes the buffer if it contains at least `threshold` bytes.
    fn flush_if_full(&mut self, threshold: usize) -> io::Result<()> {
        if self.line.len() < threshold {
            return Ok(());
        }
        self.checksum.update(&self.line);
        self.written += self.line.len() as u64;
        self.to.write_all(&self.line)?;
        self.line.clear();
        Ok(())
    }

    /// Writes the final line, with the entry count (if given) and the checksum of all earlier
    /// lines.
    pub(crate) fn end(mut self, schema: &str, entries: Option<u64>, code: u8) -> io::Result<()> {
        self.flush_if_full(0)?;
        let crc = self.checksum.clone().finalize();
        let mut end = json!({
            "schema": schema,
            "row": "end",
            "exit": code,
            "bytes": self.written,
            "crc": format!("{crc:08x}"),
        });
        if let Some(entries) = entries {
            end["entries"] = json!(entries);
        }
        writeln!(self.to, "{end}")?;
        self.to.flush()
    }
}
