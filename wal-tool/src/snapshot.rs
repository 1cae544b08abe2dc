//! `snapshot`: lists, shows and verifies a log's snapshot files. Export and import are in
//! `transfer`.
//!
//! A log depends on a snapshot file only if it has recorded a *mark* for it. The marks are taken
//! from the verification report.

mod carry;

use std::{
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use hardlog::{
    Error, Options,
    fs::disk::DiskFs,
    inspect::{self, Finding, Severity, SnapshotReport, VerifyOptions, VerifyReport},
    layout::snapshot_name,
    snapshot::{SnapshotInfo, SnapshotStore},
};
use serde_json::{Value, json};

use crate::{
    args::{Format, Whose, number as parse},
    exit::{self, CLEAN, DAMAGED, Ended, Failure},
    json, ls, next, number,
    out::{Out, Tone},
    verify,
};

/// Number of payload bytes to preview.
const GLIMPSE: usize = 40;

/// Arguments of `snapshot`.
#[derive(Debug, clap::Args)]
#[command(after_help = exit::CODES)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// List the snapshots.
    #[command(after_help = exit::CODES)]
    Ls {
        /// The log's directory.
        dir: PathBuf,
        #[command(flatten)]
        whose: Whose,
    },
    /// Show a snapshot's last entry, whether the log needs it, and the start of its payload.
    #[command(after_help = exit::CODES)]
    Show(One),
    /// Read snapshots and verify every checksum.
    #[command(after_help = exit::CODES)]
    Verify(One),
    /// Export a snapshot as newline-delimited JSON, or only its payload.
    #[command(after_help = exit::CODES)]
    Export(carry::ExportArgs),
    /// WRITE an exported snapshot into a log with the same history, or create a new log from it.
    #[command(after_help = exit::CODES)]
    Import(carry::ImportArgs),
}

/// Selects a log and one of its snapshots.
#[derive(Debug, clap::Args)]
struct One {
    /// The log's directory.
    dir: PathBuf,
    /// Index of the snapshot's last entry. By default, `show` uses the current snapshot and
    /// `verify` checks all.
    #[arg(value_parser = parse)]
    index: Option<u64>,
    #[command(flatten)]
    whose: Whose,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> Ended {
    match &args.what {
        What::Ls { dir, whose } => list((dir, *whose), out),
        What::Show(one) => show(one, out),
        What::Verify(one) => check(one, out),
        What::Export(args) => carry::export(args, out),
        What::Import(args) => carry::import(args, out),
    }
}

/// Runs `snapshot ls`.
pub(crate) fn list((dir, whose): (&Path, Whose), out: &mut Out) -> Ended {
    ls::run(&ls::Args { dir: dir.to_path_buf(), snapshots: true, quick: true, whose }, out)
}

/// Returns the snapshot store of the selected log, or `None` if the log id is unknown.
pub(crate) fn store(dir: &Path, whose: Whose, report: &VerifyReport) -> Option<SnapshotStore> {
    let group = report.groups.iter().find(|group| group.key == whose.key);
    let own = report.groups.first().map_or(&report.summary, |own| &own.log);
    let store = SnapshotStore::new(Arc::new(DiskFs::new(dir)), own.log_id?, &Options::new());
    Some(group.map_or(store.clone(), |group| store.of_group(group.number)))
}

/// A log's snapshot store, together with a quick verification report of the log.
struct Shelf {
    whose: Whose,
    store: SnapshotStore,
    report: VerifyReport,
}

impl Shelf {
    fn open(dir: &Path, whose: Whose) -> Result<Self, Failure> {
        let options = VerifyOptions::new().quick(true).group(whose.key);
        let report = inspect::verify(&DiskFs::new(dir), options, &mut |_| {})?;
        let unknown = || {
            let next = next::verify(dir);
            Failure::Damaged(format!("{}: cannot determine the log id; run {next}", dir.display()))
        };
        let store = store(dir, whose, &report).ok_or_else(unknown)?;
        Ok(Self { whose, store, report })
    }

    /// Finds the snapshot at `index`. Defaults to the marked snapshot or, if none is marked, the
    /// newest file.
    fn find(&self, (dir, index): (&Path, Option<u64>)) -> Result<SnapshotInfo, Failure> {
        let all = match self.store.list() {
            // A copy of a log may lack its empty subdirectories.
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed?,
        };
        let marked = self.report.summary.mark.map(|mark| mark.id.index);
        let wanted = index.or(marked).or(all.last().map(|info| info.id.index));
        let found = all.iter().rev().find(|info| Some(info.id.index) == wanted);
        found.cloned().ok_or_else(|| {
            let dir_said = dir.display();
            let have: Vec<String> = all.iter().map(|i| number::grouped(i.id.index)).collect();
            match (index, wanted) {
                (Some(index), _) if have.is_empty() => {
                    let index = number::grouped(index);
                    Failure::Usage(format!(
                        "{dir_said} has no snapshots (requested index: {index})"
                    ))
                }
                (Some(index), _) => Failure::Usage(format!(
                    "{dir_said} has no snapshot at index {}; available: {}",
                    number::grouped(index),
                    have.join(", ")
                )),
                (None, Some(wanted)) => Failure::Damaged(format!(
                    "the log requires the snapshot at index {}, but its file is missing (W502); \
                     run {}",
                    number::grouped(wanted),
                    next::verify(dir)
                )),
                (None, None) => Failure::Usage(format!("{dir_said} has no snapshots")),
            }
        })
    }

    /// Returns the snapshot's file name.
    fn name(&self, info: &SnapshotInfo) -> String {
        let id = (info.id.index, info.id.term);
        let named = self.report.snapshots.iter().filter(|row| (row.id.index, row.id.term) == id);
        let mut ours = named.filter(|row| row.group == self.whose.key);
        ours.next().map_or_else(|| snapshot_name(id.0, id.1), |row| row.name.clone())
    }

    fn is_marked(&self, info: &SnapshotInfo) -> bool {
        let id = (info.id.index, info.id.term);
        self.report.summary.mark.is_some_and(|mark| (mark.id.index, mark.id.term) == id)
    }
}

fn show(args: &One, out: &mut Out) -> Ended {
    let shelf = Shelf::open(&args.dir, args.whose)?;
    let info = shelf.find((&args.dir, args.index))?;
    let marked = shelf.is_marked(&info);
    let mut front = vec![0; GLIMPSE];
    let glimpse = match info.damage.as_ref() {
        Some(damage) => Err(damage.to_string()),
        None => shelf.store.open(info.id).map_err(|e| e.to_string()).and_then(|mut reader| {
            let got = reader.read(&mut front).map_err(|e| e.to_string())?;
            front.truncate(got);
            Ok(front)
        }),
    };
    let code = match (&glimpse, marked) {
        (Ok(_), _) => CLEAN,
        (Err(_), true) => DAMAGED,
        (Err(_), false) => exit::HEALS,
    };
    let file = format!("snapshots/{}", shelf.name(&info));
    if out.format != Format::Human {
        out.object(&json!({
            "schema": "wal-tool.snapshot.show/1",
            "exit": code,
            "dir": args.dir.display().to_string(),
            "file": file,
            "id": json::id(&info.id),
            "marked": marked,
            "bytes": info.file_len,
            "payload_bytes": info.mark.map(|_| info.len),
            "crc": info.mark.map(|mark| format!("{:08x}", mark.crc)),
            "meta": number::base64(&info.meta),
            "begins": glimpse.as_ref().ok().map(|front| number::base64(front)),
            "damage": glimpse.as_ref().err(),
        }))?;
        return Ok(code);
    }
    let head = out.toned(Tone::Strong, &file);
    out.line(&head)?;
    let (index, term) = (number::grouped(info.id.index), number::grouped(info.id.term));
    let mut row = |name: &str, text: String| out.line(&format!("  {name:<9} {text}"));
    row("covers", format!("every entry up to {index} (term {term})"))?;
    row("role", about(marked, glimpse.is_ok()).to_owned())?;
    let crc = info.mark.map_or(String::new(), |mark| format!(", CRC {:08x}", mark.crc));
    row("file", format!("{}{crc}", number::size(info.file_len)))?;
    match &glimpse {
        Ok(front) => {
            row("metadata", glimpsed(&info.meta, info.meta.len() as u64))?;
            row("payload", glimpsed(front, info.len))?;
            out.line(&format!("  next: wal-tool snapshot verify {}", next::typed(&args.dir)))?;
        }
        Err(why) => {
            let word = out.toned(Tone::Bad, "DAMAGED");
            out.pieces(&format!("  {word}   "), " ", std::slice::from_ref(why))?;
            advice(code, &args.dir, out)?;
        }
    }
    Ok(code)
}

/// Formats a length and a preview of the first bytes.
fn glimpsed(front: &[u8], len: u64) -> String {
    if len == 0 {
        return "none".to_owned();
    }
    let shown = front.get(..GLIMPSE).unwrap_or(front);
    // Limit the preview again after escaping, which expands each binary byte to four characters.
    let text: String = number::text(shown).chars().take(GLIMPSE).collect();
    let more = if (shown.len() as u64) < len || text.len() == GLIMPSE { "…" } else { "" };
    format!("{}  \"{text}{more}\"", number::size(len))
}

/// Describes whether the log depends on a snapshot.
fn about(marked: bool, sound: bool) -> &'static str {
    match (marked, sound) {
        (true, true) => "current snapshot, required by the log",
        (true, false) => "required by the log",
        (false, _) => "not marked, not required by the log",
    }
}

fn advice(code: u8, dir: &Path, out: &mut Out) -> io::Result<()> {
    match code {
        DAMAGED => out.next(&[next::verify(dir), next::repair_said(dir)]),
        _ => out.next(&[next::verify(dir)]),
    }
}

/// Returns whether a finding concerns one of the `shown` snapshots, or any snapshot if `all` is
/// set.
fn concerns(finding: &Finding, shown: &[&SnapshotReport], all: bool) -> bool {
    let name = finding.file_name();
    let named = shown.iter().any(|row| row.name == name);
    named || (all && name.ends_with(".snap"))
}

fn check(args: &One, out: &mut Out) -> Ended {
    let fs = DiskFs::new(&args.dir);
    let key = args.whose.key;
    let options = VerifyOptions::new().quick(true).whole_snapshots(true).group(key);
    let report = inspect::verify(&fs, options, &mut |at| out.progress(at))?;
    out.still();
    let rows = report.snapshots.iter().filter(|row| key.is_none() || row.group == key);
    let rows: Vec<_> = rows.filter(|row| args.index.is_none_or(|i| row.id.index == i)).collect();
    if rows.is_empty() && args.index.is_some() {
        Shelf::open(&args.dir, args.whose)?.find((&args.dir, args.index))?;
    }
    let all = report.findings.iter();
    let found: Vec<_> =
        all.filter(|f| concerns(f, &rows, args.index.is_none() && key.is_none())).collect();
    let worst = found.iter().map(|finding| finding.severity).max();
    let (code, verdict, tone) = match worst {
        Some(Severity::Error) => (DAMAGED, "DAMAGED", Tone::Bad),
        Some(Severity::Warning) => (exit::HEALS, "HEALS ON OPEN", Tone::Warn),
        Some(Severity::Note) | None => (CLEAN, "CLEAN", Tone::Good),
    };
    if out.format != Format::Human {
        let list = |all: Vec<Value>| Value::Array(all);
        out.object(&json!({
            "schema": "wal-tool.snapshot.verify/1",
            "exit": code,
            "dir": args.dir.display().to_string(),
            "verdict": verdict.to_lowercase(),
            "snapshots": list(rows.iter().map(|row| json::snapshot(row)).collect()),
            "findings": list(found.iter().map(|f| json::finding(f, &args.dir)).collect()),
        }))?;
        return Ok(code);
    }
    for row in rows.iter().filter(|row| row.sound) {
        let sign = out.toned(Tone::Good, "✔");
        let (index, term) = (number::grouped(row.id.index), number::grouped(row.id.term));
        let size = number::size(row.file_len);
        out.line(&format!("  {sign} snapshot of entry {index} (term {term}), {size}"))?;
    }
    for finding in &found {
        verify::print(finding, &args.dir, out)?;
    }
    let word = out.toned(tone, verdict);
    let bytes = number::size(rows.iter().map(|row| row.file_len).sum());
    let count = number::count(rows.len() as u64, "snapshot");
    out.line(&format!("RESULT  {word}  {count}, {bytes} read"))?;
    if code > CLEAN {
        advice(code, &args.dir, out)?;
    }
    Ok(code)
}
