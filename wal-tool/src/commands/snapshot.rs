//! `snapshot`: lists, shows and verifies a log's snapshot files. Export and import are in
//! `transfer`.
//!
//! A log depends on a snapshot file only if it has recorded a *mark* for it. The marks are taken
//! from the verification report.

mod transfer;

use std::{
    io::{self, Read},
    path::{Path, PathBuf},
};

use hardlog::{
    Error, MasterKey, Options, SnapshotStore,
    fs::{Dir, DiskFs},
    inspect::{self, Finding, ReadFailure, Severity, SnapshotReport, VerifyOptions, VerifyReport},
    internal::layout::snapshot_name,
    snapshot::SnapshotInfo,
};
use serde::Serialize;
use serde_json::json;

use crate::{
    base::{
        exit::{self, CLEAN, CommandResult, DAMAGED, Failure},
        number,
        out::{Format, Out, Style},
    },
    commands::ls,
    input::{
        keys,
        log_path::log_dir,
        lone_snapshot,
        options::{GroupSelector, number as parse},
        source::store,
    },
    report::{
        findings,
        json::{self, ModeFields, Rows},
        mode, next,
        snapshot_file::{self, PREVIEW_LEN, format_preview},
    },
};

/// List, show, verify, export and import snapshots.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// List the snapshots.
    #[command(after_long_help = exit::CODES)]
    Ls {
        /// The log's directory.
        #[arg(value_parser = log_dir())]
        dir: PathBuf,
        #[command(flatten)]
        selector: GroupSelector,
    },
    /// Show a snapshot's last entry, whether the log needs it, and the start of its payload.
    #[command(after_long_help = exit::CODES)]
    Show(SnapshotArgs),
    /// Read snapshots and verify every checksum.
    #[command(after_long_help = exit::CODES)]
    Verify(SnapshotArgs),
    /// Export a snapshot as newline-delimited JSON, or only its payload.
    #[command(after_long_help = exit::CODES)]
    Export(transfer::ExportArgs),
    /// WRITE an exported snapshot into a log with the same history, or create a new log from it.
    #[command(after_long_help = exit::CODES)]
    Import(transfer::ImportArgs),
}

/// Selects a log and one of its snapshots.
#[derive(Debug, clap::Args)]
struct SnapshotArgs {
    /// The log's directory, or a single snapshot file.
    #[arg(value_parser = log_dir())]
    dir: PathBuf,
    /// Index of the snapshot's last entry. By default, `show` uses the current snapshot and
    /// `verify` checks all.
    #[arg(value_parser = parse)]
    index: Option<u64>,
    #[command(flatten)]
    selector: GroupSelector,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    match &args.what {
        Subcommand::Ls { dir, selector } => list(dir, *selector, keys, out),
        Subcommand::Show(one) if lone_snapshot::is_selected(&one.dir, one.index, one.selector)? => {
            snapshot_file::show(&one.dir, keys, out)
        }
        Subcommand::Verify(one)
            if lone_snapshot::is_selected(&one.dir, one.index, one.selector)? =>
        {
            snapshot_file::verify(&one.dir, keys, out)
        }
        Subcommand::Show(one) => show(one, keys, out),
        Subcommand::Verify(one) => check(one, keys, out),
        Subcommand::Export(args) => transfer::export(args, keys, out),
        Subcommand::Import(args) => transfer::import(args, keys, out),
    }
}

/// Runs `snapshot ls`.
pub(crate) fn list(
    dir: &Path,
    selector: GroupSelector,
    keys: &[MasterKey],
    out: &mut Out,
) -> CommandResult {
    ls::run(&ls::Args { dir: dir.to_path_buf(), snapshots: true, quick: true, selector }, keys, out)
}

/// The failure for a log without a readable segment header.
fn unknown_log(dir: &Path) -> Failure {
    Failure::Damaged(format!(
        "{}: cannot determine the log id, so only `snapshot export` can read its snapshots; run {}",
        dir.display(),
        next::verify(dir)
    ))
}

/// A log's snapshot store, together with a quick verification report of the log.
struct SnapshotCatalog {
    selector: GroupSelector,
    store: SnapshotStore,
    report: VerifyReport,
}

impl SnapshotCatalog {
    fn open(dir: &Path, selector: GroupSelector, options: &Options) -> Result<Self, Failure> {
        let quick = VerifyOptions::new().quick(true).group(selector.key);
        let report = inspect::verify(&DiskFs::new(dir), quick, &mut |_| {})?;
        let store = store(dir, selector, &report, options).ok_or_else(|| unknown_log(dir))?;
        Ok(Self { selector, store, report })
    }

    /// Finds the snapshot at `index`. Defaults to the marked snapshot or, if none is marked, the
    /// newest file.
    fn find(&self, dir: &Path, index: Option<u64>) -> Result<SnapshotInfo, Failure> {
        let all = match self.store.list() {
            // A copy of a log may lack its empty subdirectories.
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed?,
        };
        let marked = self.report.summary.mark.map(|mark| mark.id.index);
        let wanted = index.or(marked).or(all.last().map(|info| info.id.index));
        let found = all.iter().rev().find(|info| Some(info.id.index) == wanted);
        found.cloned().ok_or_else(|| {
            let dir_display = dir.display();
            let have: Vec<String> = all.iter().map(|i| i.id.index.to_string()).collect();
            match (index, wanted) {
                (Some(index), _) if have.is_empty() => Failure::Usage(format!(
                    "{dir_display} has no snapshots (requested index: {index})"
                )),
                (Some(index), _) => Failure::Usage(format!(
                    "{dir_display} has no snapshot at index {}; available: {}",
                    index,
                    have.join(", ")
                )),
                (None, Some(wanted)) => Failure::Damaged(format!(
                    "the log requires the snapshot at index {}, but its file is missing (W502); \
                     run {}",
                    wanted,
                    next::verify(dir)
                )),
                (None, None) => Failure::Usage(format!("{dir_display} has no snapshots")),
            }
        })
    }

    /// Returns the snapshot's file name.
    fn name(&self, info: &SnapshotInfo) -> String {
        let id = (info.id.index, info.id.term);
        let matching = self.report.snapshots.iter().filter(|row| (row.id.index, row.id.term) == id);
        let mut in_group = matching.filter(|row| row.group == self.selector.key);
        in_group.next().map_or_else(|| snapshot_name(id.0, id.1), |row| row.name.clone())
    }

    fn is_marked(&self, info: &SnapshotInfo) -> bool {
        let id = (info.id.index, info.id.term);
        self.report.summary.mark.is_some_and(|mark| (mark.id.index, mark.id.term) == id)
    }
}

fn show(args: &SnapshotArgs, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let options = keys::unlock(&DiskFs::new(&args.dir), keys)?;
    let catalog = SnapshotCatalog::open(&args.dir, args.selector, &options)?;
    let info = catalog.find(&args.dir, args.index)?;
    let marked = catalog.is_marked(&info);
    let read = catalog.store.open(info.id).and_then(|reader| {
        let mut prefix = Vec::new();
        reader.take(PREVIEW_LEN as u64).read_to_end(&mut prefix)?;
        Ok(prefix)
    });
    let preview = match read {
        Err(e) if !e.shows_loss() => return Err(e.into()),
        read => read.map_err(|e| e.to_string()),
    };
    let code = match (&preview, marked) {
        (Ok(_), _) => CLEAN,
        (Err(_), true) => DAMAGED,
        (Err(_), false) => exit::HEALS,
    };
    let file = format!("snapshots/{}", catalog.name(&info));
    if out.format != Format::Human {
        out.object(&json!({
            "schema": "wal-tool.snapshot.show/1",
            "exit": code,
            "dir": args.dir.display().to_string(),
            "file": file,
            "id": json::Id::from(info.id),
            "marked": marked,
            "bytes": info.file_len,
            "payload_bytes": info.mark.map(|_| info.len),
            "crc": info.mark.map(|mark| format!("{:08x}", mark.crc)),
            "meta": number::base64(&info.meta),
            "begins": preview.as_ref().ok().map(|prefix| number::base64(prefix)),
            "damage": preview.as_ref().err(),
        }))?;
        return Ok(code);
    }
    let head = out.styled(Style::Strong, &file);
    out.line(&head)?;
    let (index, term) = (info.id.index.to_string(), info.id.term.to_string());
    let mut row = |name: &str, text: String| out.line(&format!("  {name:<9} {text}"));
    row("covers", format!("every entry up to {index} (term {term})"))?;
    row("role", describe_role(marked, preview.is_ok()).to_owned())?;
    let crc = info.mark.map_or(String::new(), |mark| format!(", CRC {:08x}", mark.crc));
    row("file", format!("{}{crc}", number::size(info.file_len)))?;
    match &preview {
        Ok(prefix) => {
            row("metadata", format_preview(&info.meta, info.meta.len() as u64))?;
            row("payload", format_preview(prefix, info.len))?;
            out.next(&[next::command("snapshot verify", &args.dir, args.selector)])?;
        }
        Err(why) => {
            let word = out.styled(Style::Bad, "DAMAGED");
            out.pieces(&format!("  {word}   "), " ", std::slice::from_ref(why))?;
            advice(code, &args.dir, out)?;
        }
    }
    Ok(code)
}

/// Describes whether the log depends on a snapshot.
fn describe_role(marked: bool, sound: bool) -> &'static str {
    match (marked, sound) {
        (true, true) => "current snapshot, required by the log",
        (true, false) => "required by the log",
        (false, _) => "not marked, not required by the log",
    }
}

fn advice(code: u8, dir: &Path, out: &mut Out) -> io::Result<()> {
    match code {
        DAMAGED => out.next(&[next::verify(dir), next::repair_with_note(dir)]),
        _ => out.next(&[next::verify(dir)]),
    }
}

/// Returns whether a finding concerns one of the `listed` snapshots, or any snapshot if `all` is
/// set.
fn concerns(finding: &Finding, listed: &[&SnapshotReport], all: bool) -> bool {
    let name = finding.file_name();
    let is_listed = listed.iter().any(|row| row.name == name);
    is_listed || (all && name.ends_with(".snap"))
}

/// The JSON output of `snapshot verify`.
#[derive(Serialize)]
struct Verified {
    schema: &'static str,
    exit: u8,
    dir: String,
    verdict: String,
    snapshots: Rows,
    findings: Rows,
    #[serde(flatten)]
    mode: ModeFields,
}

fn check(args: &SnapshotArgs, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let fs = DiskFs::new(&args.dir);
    let key = args.selector.key;
    let options = VerifyOptions::new().quick(true).whole_snapshots(true).group(key);
    let report = keys::verify(&fs, options, keys, &mut |at| out.progress(at))?;
    out.clear_progress();
    report.summary.log_id.ok_or_else(|| unknown_log(&args.dir))?;
    let rows = report.snapshots.iter().filter(|row| key.is_none() || row.group == key);
    let rows: Vec<_> = rows.filter(|row| args.index.is_none_or(|i| row.id.index == i)).collect();
    if rows.is_empty() && args.index.is_some() {
        SnapshotCatalog::open(&args.dir, args.selector, &Options::new())?
            .find(&args.dir, args.index)?;
    }
    let all = report.findings.iter();
    let found: Vec<_> =
        all.filter(|f| concerns(f, &rows, args.index.is_none() && key.is_none())).collect();
    let worst = found.iter().map(|finding| finding.severity).max();
    let path = |row: &SnapshotReport| args.dir.join(Dir::Snapshots.name()).join(&row.name);
    let is_listed = |trouble: &&ReadFailure| rows.iter().any(|row| trouble.concerns(&path(row)));
    let troubles: Vec<_> = report.troubles.iter().filter(is_listed).collect();
    let is_newer = troubles.iter().any(|it| matches!(it, ReadFailure::NewerFormat { .. }));
    let (code, verdict, style) = match worst {
        _ if is_newer => (exit::NEWER, "NEWER FORMAT", Style::Bad),
        Some(Severity::Error) => (DAMAGED, "DAMAGED", Style::Bad),
        _ if !troubles.is_empty() => (exit::UNREADABLE, "UNREADABLE", Style::Bad),
        Some(Severity::Warning) => (exit::HEALS, "HEALS ON OPEN", Style::Warn),
        Some(Severity::Note) | None => (CLEAN, "CLEAN", Style::Good),
    };
    if out.format != Format::Human {
        out.object(&Verified {
            schema: "wal-tool.snapshot.verify/1",
            exit: code,
            dir: args.dir.display().to_string(),
            verdict: verdict.to_lowercase(),
            snapshots: rows.iter().map(|row| json::Snapshot::new(row)).collect(),
            findings: found.iter().map(|it| json::Finding::new(it, &args.dir)).collect(),
            mode: ModeFields::new(&report),
        })?;
        return Ok(code);
    }
    for row in rows.iter().filter(|row| row.sound) {
        let sign = out.styled(Style::Good, "✔");
        let (index, term) = (row.id.index.to_string(), row.id.term.to_string());
        let size = number::size(row.file_len);
        out.line(&format!("  {sign} snapshot of entry {index} (term {term}), {size}"))?;
    }
    for finding in &found {
        findings::print(finding, &args.dir, out)?;
    }
    for trouble in troubles {
        out.line(&format!("  {} {trouble}", out.styled(Style::Bad, "?")))?;
    }
    mode::print_cached(&report, out)?;
    let word = out.styled(style, verdict);
    let bytes = number::size(rows.iter().map(|row| row.file_len).sum());
    let count = number::count(rows.len() as u64, "snapshot");
    out.line(&format!("RESULT  {word}  {count}, {bytes} read"))?;
    mode::print_unchecked(&report, out)?;
    if code > CLEAN {
        advice(code, &args.dir, out)?;
    }
    Ok(code)
}
