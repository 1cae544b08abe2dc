//! `export`: writes the log as newline-delimited JSON, from which `import` can recreate it.
//!
//! An export has the log's logical contents but no physical details such as the log id, segments or
//! salts. Exporting a log that was imported with `--move` therefore reproduces the same text.
//!
//! `--all-groups` makes two passes over the log, and sorts the entries in a temporary file, in
//! which encrypted ones stay encrypted. If `TMPDIR` lacks twice their uncompressed size, or the
//! output needs that space, it makes more passes: up to one per 64 MiB.

use std::{
    io::Write,
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use hardlog::{
    Error, MasterKey, Options, SnapshotStore,
    fs::{DiskFs, Fs, LockState},
    inspect::{LiveEntries, Outcome, Summary, VerifyReport},
    internal::LogItem,
};

use crate::{
    base::{
        exit::{self, CommandResult, DAMAGED, Failure},
        out::{Out, note},
        staging::{self, StagedFile},
    },
    formats::export::{GroupsHeader, LogHeader, Opening, Row, writer::LineWriter},
    input::{
        keys,
        log_path::log_dir,
        options::GroupSelector,
        source::{Visitor, in_order, pin_briefly, read_log, store},
    },
    report::{copy::check_whole_region, group_text, next},
};

/// Export a log, or all groups, as newline-delimited JSON.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// Write to this file, which must not exist, instead of standard output.
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Allow exporting an encrypted log. The export is NOT encrypted.
    #[arg(long)]
    pub(crate) plaintext: bool,
    /// Export the default log and every group. No process may have the directory open.
    #[arg(long, conflicts_with = "key")]
    pub(crate) all_groups: bool,
    /// Export only the default log of a directory that has groups.
    #[arg(long, conflicts_with_all = ["key", "all_groups"])]
    pub(crate) default_log: bool,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let fs = DiskFs::new(&args.dir);
    pin_briefly(&fs);
    let options = keys::unlock_for_export(&fs, keys, args.plaintext)?;
    match args.output {
        Some(_) => out.spinner("exporting"),
        None => out.spinner_if_redirected("exporting"),
    }
    let window = LiveEntries::with_keys(&fs, args.selector.key, keys)?;
    let report = window.report();
    check_selected(args, report)?;
    header(report, &report.summary, &args.dir)?;
    if args.all_groups {
        check_whole(&fs, report)?;
    }
    if let LockState::Unknown(holder) = &report.lock {
        note(&format!(
            "the log may be open ({holder}), so the export records a lost vote; if that process \
             has ended, start and stop the application once, and repeat the export"
        ));
    }
    args.output.iter().try_for_each(|to| staging::outside_snapshots(&args.dir, to))?;
    let mut file = args.output.as_deref().map(StagedFile::new).transpose()?;
    let to: Box<dyn Write + '_> = match &mut file {
        Some(file) => Box::new(file),
        None => Box::new(out.writer()),
    };
    let mut exporter =
        Exporter { fs: &fs, report, options, lines: LineWriter::new(to), is_damaged: false };
    let written = match args.all_groups {
        true => exporter.all_groups(&window),
        false => exporter.one_log(&window, args.selector),
    };
    let is_damaged = exporter.is_damaged;
    drop(exporter);
    written.or_else(|e| if e.is_closed_pipe() { Ok(()) } else { Err(e) })?;
    if let Some(file) = file {
        file.commit()?;
    }
    out.clear_progress();
    if is_damaged {
        note(&format!("the export is incomplete; run {}", next::verify(&args.dir)));
    }
    Ok(if is_damaged { DAMAGED } else { exit::CLEAN })
}

/// Fails if the directory has groups, and the arguments do not say which logs to export.
fn check_selected(args: &Args, report: &VerifyReport) -> Result<(), Failure> {
    check_whole_region(&args.dir, report)?;
    let is_selected = args.all_groups || args.default_log || args.selector.key.is_some();
    let keys: Vec<_> = report.added().map(|group| group.key).collect();
    match group_text::describe_affected(&keys) {
        Some(groups) if !is_selected => Err(Failure::Refused(format!(
            "cannot export {} as one log: that would omit {groups}; pass --all-groups, or select \
             one log with --group KEY or --default-log",
            args.dir.display()
        ))),
        _ => Ok(()),
    }
}

/// Fails unless the groups can be exported as of one moment, and none is known to have lost data.
/// The import would turn a corrupt group into a healthy one.
fn check_whole(fs: &DiskFs, report: &VerifyReport) -> Result<(), Failure> {
    if matches!(report.lock, LockState::Held(_)) {
        return Err(Error::Locked { path: fs.root().into(), holder: fs.lock_holder() }.into());
    }
    // A recorded loss is no obstacle, because the export has that record.
    if matches!(report.outcome(), Outcome::Clean | Outcome::Heals) && report.losses().count() == 0 {
        return Ok(());
    }
    Err(Failure::Damaged(format!(
        "cannot export all groups of {}: some data is damaged, lost or unreadable; run {}",
        fs.root().display(),
        next::verify(fs.root())
    )))
}

/// Writes the logs of one directory.
struct Exporter<'a> {
    fs: &'a DiskFs,
    report: &'a VerifyReport,
    options: Options,
    lines: LineWriter<'a>,
    /// Whether a log has lost data, or an entry or a snapshot could not be read.
    is_damaged: bool,
}

impl Exporter<'_> {
    fn all_groups(&mut self, default_log: &LiveEntries) -> Result<(), Failure> {
        let groups: Vec<_> = self.report.groups.iter().collect();
        let count = self.report.added().count() as u64;
        self.lines.opening(&Opening::Groups(GroupsHeader { count }))?;
        if count == 0 {
            return self.one_log(default_log, GroupSelector::default());
        }
        let all = default_log.all_logs(self.fs)?;
        let mut logs = in_order(&all, &groups);
        let snapshots = store(self.fs.root(), GroupSelector::default(), self.report, &self.options);
        for group in groups {
            if let Some(key) = group.key {
                self.lines.row(&Row::Group { key })?;
            }
            let snapshots = snapshots.as_ref().map(|store| store.of_group(group.number));
            self.log(&group.log, snapshots, |each| logs.next_log(each))?;
        }
        Ok(())
    }

    fn one_log(&mut self, window: &LiveEntries, selector: GroupSelector) -> Result<(), Failure> {
        let Self { fs, report, .. } = *self;
        self.is_damaged = report.has_lost_data(selector.key);
        if self.is_damaged {
            report.check_unchanged(fs)?;
        }
        let snapshots = store(fs.root(), selector, report, &self.options);
        self.log(&report.summary, snapshots, |each| read_log(fs, window, each))
    }

    fn log(
        &mut self,
        summary: &Summary,
        snapshots: Option<SnapshotStore>,
        read: impl FnOnce(Visitor<'_>) -> Result<(), Error>,
    ) -> Result<(), Failure> {
        let Self { fs, report, lines, is_damaged, .. } = self;
        lines.opening(&Opening::Log(header(report, summary, fs.root())?))?;
        let has_snapshot = snapshot(snapshots, summary, lines)?;
        let mut is_complete = has_snapshot;
        let mut entries = 0;
        let mut written = Ok(());
        let read = read(&mut |item| {
            written = match item {
                LogItem::Entry(id, payload) => {
                    entries += 1;
                    lines.entry(id, payload)
                }
                LogItem::Missing(first, last) => {
                    is_complete = false;
                    lines.row(&Row::Missing { first, last })
                }
            };
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        *is_damaged |= !is_complete;
        written?;
        if !has_snapshot || read.is_err() {
            report.check_unchanged(*fs)?;
        }
        read?;
        let code = if *is_damaged { DAMAGED } else { exit::CLEAN };
        Ok(lines.end(Some(entries), code)?)
    }
}

/// Returns the first row of a log's export. Fails if damage hides a part of it.
fn header(report: &VerifyReport, summary: &Summary, dir: &Path) -> Result<LogHeader, Failure> {
    let why = match summary.window {
        None => "the log's index range is unknown",
        Some(_) if summary.meta.len() < summary.slots => "a metadata slot cannot be decrypted",
        Some(window) => return Ok(LogHeader::new(report, summary, window)),
    };
    let next = next::verify(dir);
    Err(Failure::Damaged(format!("cannot export {}: {why}; run {next}", dir.display())))
}

/// Writes the marked snapshot, if there is one. Returns `false` if it is damaged or missing.
fn snapshot(
    store: Option<SnapshotStore>,
    summary: &Summary,
    lines: &mut LineWriter<'_>,
) -> Result<bool, Failure> {
    let Some((mark, store)) = summary.mark.zip(store) else {
        return Ok(true);
    };
    let opened = store.open(mark.id).map_err(Failure::Log);
    match opened.and_then(|mut reader| lines.snapshot(&mut reader)) {
        Err(Failure::Damaged(_)) => Ok(false),
        Err(Failure::Log(e)) if e.shows_loss() => Ok(false),
        written => written.map(|()| true),
    }
}
