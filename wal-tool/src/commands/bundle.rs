//! `bundle`: creates a tar archive with everything needed to diagnose a log on another machine.
//!
//! ```text
//!   bundle-NAME/README.txt      describes the archive and any sensitive data in it
//!   bundle-NAME/bundle.json     lists the included and omitted files
//!   bundle-NAME/*.txt *.json    output of the read-only commands
//!   bundle-NAME/hex/…           hex dumps of damaged regions             ┐ only with
//!   bundle-NAME/log/…           the log's files, up to a size limit      ┘ --redact=false
//! ```
//!
//! The command runs the read-only commands with their output captured in memory. Like them, it
//! takes no lock and works on a running node.
//!
//! INVARIANT: unless `--redact=false` is given, the archive contains no bytes from an entry
//! payload, a metadata slot, a snapshot or the lock file. Any file or field that could contain them
//! is omitted entirely. That includes the key blocks of an encrypted log.
//!
//! INVARIANT: the archive never contains the stale part of a recycled segment, which holds payloads
//! that were trimmed long ago.
//!
//! INVARIANT: the command is given no master key, so it cannot decrypt.

use std::{
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
};

use hardlog::{
    Mode,
    fs::{Access, Dir, DiskFs, File, Fs},
    inspect::{self, Outcome, Severity, VerifyOptions, VerifyReport},
    internal::layout::{BACKUP_MARKER, BACKUP_MARKER_TEXT, Classified, classify},
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    base::{
        exit::{CommandResult, Failure},
        json_value::to_json,
        number,
        out::{Format, Out},
        staging::{self, StagedFile},
    },
    commands::{dump, groups, hex, ls, snapshot, stats, status, verify},
    formats::{archive::Archive, manifest::check_backup},
    input::{
        log_path::log_dir,
        options::{GroupSelector, number as parse},
    },
    report::{
        json::{self, ModeFields},
        mode, next,
    },
};

/// Number of entries from the end of the log to include in the dump.
const DUMPED_ENTRY_COUNT: u64 = 1000;
/// Maximum number of damaged regions to include as hex dumps.
const HEX_DUMPS_MAX: usize = 20;
/// Size of the copy buffer, in bytes.
const CHUNK_LEN: usize = 1 << 20;

/// Create a diagnostic tar archive, by default without any stored data.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory; a process may have it open.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// The tar file to create; it must not exist. Defaults to `NAME.bundle.tar`.
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Omit all stored data: payloads, metadata, snapshots and the lock holder. Lengths and names
    /// are kept. With --redact=false, the archive includes the log's files.
    #[arg(
        long,
        value_name = "BOOL",
        action = clap::ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value_t = true,
        default_missing_value = "true"
    )]
    pub(crate) redact: bool,
    /// With --redact=false, the maximum total size of the log files. Damaged files take priority.
    #[arg(long, value_name = "BYTES", value_parser = parse, default_value_t = 256 << 20)]
    pub(crate) files_max: u64,
}

/// The files added to the archive, and the reasons for any omissions.
#[derive(Default)]
struct BundleListing {
    files: Vec<(String, u64)>,
    left_out: Vec<String>,
}

/// `bundle.json`, and the JSON output.
#[derive(Serialize)]
struct Contents<'a> {
    schema: &'static str,
    exit: u8,
    verdict: String,
    dir: String,
    file: String,
    version: &'static str,
    redacted: bool,
    files: Vec<Value>,
    left_out: &'a [String],
    /// The size of the archive, which the copy inside it cannot have.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    #[serde(flatten)]
    mode: ModeFields,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    let disk = DiskFs::new(&args.dir);
    let options = VerifyOptions::new();
    let report = inspect::verify(&disk, options, &mut |at| out.progress(at))?;
    out.clear_progress();
    let name = name(&args.dir);
    let output = args.output.clone().unwrap_or_else(|| format!("{name}.bundle.tar").into());
    staging::outside_snapshots(&args.dir, &output)?;
    let mut file = StagedFile::new(&output)?;
    // With the log's own name, an archive that is unpacked beside the log would end up inside it.
    let root = format!("bundle-{name}");
    let mut tar = Archive::new(&mut file, &root, disk.now());
    let mut list = BundleListing::default();
    out.spinner("bundling");
    add_reports(args, &report, &mut tar, &mut list)?;
    if args.redact {
        list.left_out
            .push("hex and log: they hold stored data; --redact=false includes them".to_owned());
    } else {
        add_hex_dumps(args, &report, &mut tar, &mut list)?;
        files(args, &disk, &report, &mut tar, &mut list)?;
    }
    let (code, verdict) = match check_backup(&args.dir, &report) {
        Ok(()) => (report.outcome().code(), json::verdict_of(&report)),
        Err(failure) => {
            let (code, why) = failure.code_and_message();
            list.left_out.push(format!("from verify.txt: {}", why.unwrap_or_default()));
            let is_damaged = matches!(failure, Failure::Damaged(_));
            (code, json::verdict(if is_damaged { Outcome::Damaged } else { Outcome::Unreadable }))
        }
    };
    let listed = |(name, len): &(String, u64)| json!({ "name": name, "len": len });
    let manifest = Contents {
        schema: "wal-tool.bundle/1",
        exit: code,
        verdict,
        dir: args.dir.display().to_string(),
        file: output.display().to_string(),
        version: env!("CARGO_PKG_VERSION"),
        redacted: args.redact,
        files: list.files.iter().map(listed).collect(),
        left_out: &list.left_out,
        bytes: None,
        mode: ModeFields::new(&report),
    };
    let note = privacy_note(args.redact, report.mode);
    tar.file("bundle.json", format!("{:#}\n", to_json(&manifest)).as_bytes())?;
    tar.file("README.txt", readme(note, &manifest.verdict).as_bytes())?;
    let bytes = tar.end()?;
    out.clear_progress();
    file.commit()?;
    if out.human() {
        let count = number::count(list.files.len() as u64 + 2, "file");
        out.line(&format!("{count}, {} in {}", number::size(bytes), output.display()))?;
        out.paragraph("  ", note)?;
        mode::print_unchecked(&report, out)?;
        for what in &list.left_out {
            out.paragraph("  ", &format!("omitted: {what}"))?;
        }
        // GNU tar takes `a:b` for a file on the host `a`.
        let here = if output.to_string_lossy().contains(':') { "." } else { "" };
        let unpack = format!("tar xf {}", next::shell_quote(&Path::new(here).join(&output)));
        out.next(&[unpack, format!("less {}/README.txt", next::shell_quote(Path::new(&root)))])?;
    } else {
        out.object(&Contents { bytes: Some(bytes), ..manifest })?;
    }
    Ok(code)
}

/// Returns the directory's name with unusual characters removed, after resolving `.` and `..`.
fn name(dir: &Path) -> String {
    let full = dir.canonicalize().unwrap_or_else(|_| dir.to_path_buf());
    let name = full.file_name().map_or_else(|| "log".to_owned(), |n| n.to_string_lossy().into());
    let is_usual = |c: &char| c.is_ascii_alphanumeric() || "._-".contains(*c);
    let name: String = name.chars().filter(is_usual).take(40).collect();
    if name.trim_matches('.').is_empty() { "log".to_owned() } else { name }
}

fn privacy_note(redacted: bool, mode: Mode) -> &'static str {
    if mode == Mode::Encrypted && redacted {
        "The archive contains no payloads, metadata, snapshots, key blocks, process names or host \
         names. It does contain indexes, terms, lengths, the id of the master key and the \
         directory path."
    } else if mode == Mode::Encrypted {
        "The archive contains encrypted data and its wrapped data key. Anyone who has the master \
         key can read it. Without --redact=false, it has neither."
    } else if redacted {
        "The archive contains no payloads, metadata, snapshots, process names or host names. It \
         does contain indexes, terms, lengths, checksums and the directory path. A short payload \
         can be guessed from its checksum."
    } else {
        "The archive contains entry payloads. Share it only with recipients who may see the data. \
         Without --redact=false, it has none."
    }
}

fn readme(privacy_note: &str, verdict: &str) -> String {
    let mut text = format!(
        "Diagnostic bundle created by wal-tool {}. Verification result: {verdict}.\n\n",
        env!("CARGO_PKG_VERSION"),
    );
    for line in number::wrapped(privacy_note, 76) {
        text.push_str(&line);
        text.push('\n');
    }
    text.push_str(
        "\nverify.txt and verify.json: the verification report. Start here.\n\
         ls.txt, snapshots.json, stats.json, status.json: the directory's contents.\n\
         dump.ndjson: the last entries, and any damage between them.\n\
         hex/: annotated hex dumps of damaged regions. log/: the log's files.\n\
         bundle.json: the list of included and omitted files.\n",
    );
    text
}

/// Runs the read-only commands and adds their output to the archive.
fn add_reports(
    args: &Args,
    report: &VerifyReport,
    tar: &mut Archive<'_>,
    list: &mut BundleListing,
) -> Result<(), Failure> {
    let (dir, selector) = (&args.dir, GroupSelector::default());
    let mut capture = |name: &str,
                       format: Format,
                       run: &mut dyn FnMut(&mut Out) -> CommandResult| {
        let mut out = Out::in_memory(format);
        let result = run(&mut out);
        let result = result.and_then(|code| out.finish().map(|()| code).map_err(Failure::Output));
        let mut text = out.into_captured();
        match result {
            Ok(_) => {}
            // Record the failure and continue, because a partial bundle is still useful.
            Err(Failure::Output(e)) => list.left_out.push(format!("part of {name}: {e}")),
            Err(failure) => {
                let (_, why) = failure.code_and_message();
                list.left_out.push(format!("{name}: {}", why.unwrap_or_default()));
            }
        }
        if args.redact && name.ends_with(".json") {
            text = without_holder(&text);
        }
        list.files.push((name.to_owned(), text.len() as u64));
        tar.file(name, &text)
    };
    let (human, json, rows) = (Format::Human, Format::Json, Format::Ndjson);
    capture("verify.txt", human, &mut |out| verify::show(report, dir, out))?;
    capture("verify.json", json, &mut |out| verify::show(report, dir, out))?;
    capture("status.json", json, &mut |out| status::summarize(dir, selector, &[], out))?;
    let segments = ls::Args { dir: dir.clone(), snapshots: false, quick: true, selector };
    capture("ls.txt", human, &mut |out| ls::run(&segments, &[], out))?;
    if !report.groups.is_empty() {
        let all = groups::Args { dir: dir.clone(), damaged: false, quick: false };
        capture("groups.json", json, &mut |out| groups::run(&all, &[], out))?;
    }
    capture("snapshots.json", json, &mut |out| snapshot::list(dir, selector, &[], out))?;
    let all = stats::Args { dir: dir.clone(), selector };
    capture("stats.json", json, &mut |out| stats::run(&all, out))?;
    let stored = report.mode == Mode::Encrypted;
    let last = dump::Args::last_entries(dir, DUMPED_ENTRY_COUNT, !args.redact && !stored);
    let last = dump::Args { stored, ..last };
    capture("dump.ndjson", rows, &mut |out| dump::print_rows(&last, &[], out))
}

/// Removes the lock holder from a JSON report.
fn without_holder(text: &[u8]) -> Vec<u8> {
    let Ok(mut object) = serde_json::from_slice::<Value>(text) else { return Vec::new() };
    if let Some(holder) = object.pointer_mut("/lock/holder") {
        *holder = Value::Null;
    }
    format!("{object:#}\n").into_bytes()
}

/// Adds hex dumps of the damaged regions.
fn add_hex_dumps(
    args: &Args,
    report: &VerifyReport,
    tar: &mut Archive<'_>,
    list: &mut BundleListing,
) -> Result<(), Failure> {
    let bad = report.findings.iter().filter(|finding| finding.severity > Severity::Note);
    let mut bad: Vec<(u64, u64)> = bad
        .filter_map(|finding| {
            let name = finding.file_name();
            let id = name.strip_suffix(".wal")?.parse().ok()?;
            Some((id, finding.offset))
        })
        .collect();
    bad.dedup();
    if bad.len() > HEX_DUMPS_MAX {
        list.left_out
            .push(format!("hex dumps of {} more damaged regions", bad.len() - HEX_DUMPS_MAX));
    }
    for (id, offset) in bad.into_iter().take(HEX_DUMPS_MAX) {
        let hex_args = hex::Args { dir: args.dir.clone(), location: (id, Some(offset)) };
        let mut out = Out::in_memory(Format::Human);
        let name = format!("hex/{id}@{offset:#x}.txt");
        // A dump follows the lengths that it finds, so it can reach the stale part from anywhere.
        if report.segments.iter().any(|segment| segment.id == id && segment.stale_from.is_some()) {
            list.left_out.push(format!("{name}: the file may be recycled; dump its copy instead"));
            continue;
        }
        if let Err(failure) = hex::run(&hex_args, &mut out) {
            // The verification report already lists missing and unreadable files.
            let (_, why) = failure.code_and_message();
            list.left_out.push(format!("{name}: {}", why.unwrap_or_default()));
            continue;
        }
        out.finish()?;
        let text = out.into_captured();
        list.files.push((name.clone(), text.len() as u64));
        tar.file(&name, &text)?;
    }
    Ok(())
}

/// Adds the log's files up to `--files-max`: damaged files first, then from newest to oldest.
fn files(
    args: &Args,
    disk: &DiskFs,
    report: &VerifyReport,
    tar: &mut Archive<'_>,
    list: &mut BundleListing,
) -> Result<(), Failure> {
    let mut remaining = args.files_max;
    // The files can be unpacked and opened, so they are a copy like any other.
    let mark = format!("log/{BACKUP_MARKER}");
    tar.file(&mark, BACKUP_MARKER_TEXT)?;
    list.files.push((mark, BACKUP_MARKER_TEXT.len() as u64));
    let mut all: Vec<(Dir, String)> = Vec::new();
    for dir in [Dir::Root, Dir::Snapshots] {
        // The verification report already lists directories that cannot be read.
        for found in disk.list(dir).unwrap_or_default() {
            let is_log_file = matches!(
                classify(dir, &found.name),
                Classified::Segment(_) | Classified::Index(_) | Classified::Snapshot { .. }
            );
            if is_log_file {
                all.push((dir, found.name));
            }
        }
    }
    let is_bad = |name: &str| report.findings.iter().any(|finding| finding.file_name() == *name);
    all.sort_by_key(|(_, name)| (is_bad(name), name.clone()));
    for (dir, name) in all.into_iter().rev() {
        let archive_path =
            format!("log/{}{}{name}", dir.name(), if dir == Dir::Root { "" } else { "/" });
        let opened = disk.open(dir, &name, Access::Read);
        let sized = opened.and_then(|file| file.len().map(|len| (file, len)));
        let (file, len) = match sized {
            Ok(sized) => sized,
            Err(e) => {
                list.left_out.push(format!("{archive_path}: {e}"));
                continue;
            }
        };
        if len > remaining {
            let size = number::size(len);
            list.left_out.push(format!("{archive_path}: {size} would exceed --files-max"));
            continue;
        }
        let Some(copied_len) = len_without_stale_data(report, dir, &name, len) else {
            list.left_out.push(format!("{archive_path}: it was created after the verification"));
            continue;
        };
        if copied_len < len {
            let why = "may be stale data of a recycled file, and are replaced by zeros";
            list.left_out.push(format!("{archive_path}: the bytes from {copied_len:#x} {why}"));
        }
        remaining -= len;
        let mut reader = LenientReader { file: &*file, offset: 0, read_len: 0 };
        let contents = reader.by_ref().take(copied_len);
        tar.copy(&archive_path, len, BufReader::with_capacity(CHUNK_LEN, contents))?;
        if let lost @ 1.. = copied_len - reader.read_len {
            let why = "could not be read, and are replaced by zeros";
            list.left_out.push(format!("{archive_path}: {lost} bytes {why}"));
        }
        list.files.push((archive_path, len));
    }
    Ok(())
}

/// Returns how many of the `len` bytes of a file are its own, or `None` if `report` does not tell.
fn len_without_stale_data(report: &VerifyReport, dir: Dir, name: &str, len: u64) -> Option<u64> {
    let Classified::Segment(id) = classify(dir, name) else { return Some(len) };
    let segment = report.segments.iter().find(|segment| segment.id == id)?;
    Some(segment.stale_from.map_or(len, |offset| offset.min(len)))
}

/// Reads a file from its start. A read that fails yields zeros, so that the rest is still copied.
struct LenientReader<'a> {
    file: &'a dyn File,
    offset: u64,
    /// How many bytes have come from the file.
    read_len: u64,
}

impl Read for LenientReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset);
        let len = read.inspect(|len| self.read_len += *len as u64).unwrap_or_else(|_| {
            buffer.fill(0);
            buffer.len()
        });
        self.offset += len as u64;
        Ok(len)
    }
}
