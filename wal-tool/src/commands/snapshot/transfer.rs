//! `snapshot export` and `snapshot import`, which use the same line format as `export`.
//!
//! Importing into a missing or empty directory creates a log that starts after the snapshot.
//!
//! INVARIANT: an existing log accepts a snapshot only if the log itself shows that they share a
//! history: the snapshot is the marked one, or its last entry is in the log and committed.
//! Otherwise the node could acknowledge entries that it never had.

use std::{
    io::Write,
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use hardlog::{
    Batch, EntryId, Error, HardState, Log, MasterKey, Options, SnapshotMark, SnapshotStore,
    fs::{Dir, DiskFs, Fs},
    inspect::{self, Code, LiveEntries, LiveItem, Summary, VerifyOptions},
    internal::{
        layout::snapshot_name,
        location::{UNFINISHED, is_unfinished},
    },
    snapshot::SnapshotReader,
};
use serde_json::json;

use super::SnapshotCatalog;
use crate::{
    base::{
        exit::{CLEAN, CommandResult, Failure},
        out::{Out, note},
        staging::{self, StagedDir, StagedFile},
    },
    formats::export::{
        Opening, Row, SnapshotHeader,
        reader::Lines,
        writer::{LineWriter, read_piece},
    },
    input::{
        keys::{self, NewLogMode},
        log_path::{finished_path, log_dir},
        lone_snapshot,
        options::{GroupSelector, number as parse},
    },
    report::{json, next},
};

/// Arguments of `snapshot export`.
#[derive(Debug, clap::Args)]
pub(super) struct ExportArgs {
    /// The log's directory, or a snapshot file. Neither needs the log's segments.
    #[arg(value_parser = log_dir())]
    dir: PathBuf,
    /// Index of the snapshot's last entry. Defaults to the current snapshot.
    #[arg(value_parser = parse)]
    index: Option<u64>,
    /// Write to this file, which must not exist, instead of standard output.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Write only the raw payload, as the application stored it.
    #[arg(long)]
    payload: bool,
    /// Allow exporting from an encrypted log. The export is NOT encrypted.
    #[arg(long)]
    plaintext: bool,
    #[command(flatten)]
    selector: GroupSelector,
}

/// Arguments of `snapshot import`.
#[derive(Debug, clap::Args)]
pub(super) struct ImportArgs {
    /// A log directory that no process has open, or a directory to create.
    dir: PathBuf,
    /// The output of `snapshot export`, or `-` for standard input.
    #[arg(default_value = "-", value_name = "FILE", value_parser = finished_path())]
    input: PathBuf,
    #[command(flatten)]
    mode: NewLogMode,
}

fn open(args: &ExportArgs, keys: &[MasterKey]) -> Result<SnapshotReader, Failure> {
    if let Some(file) = lone_snapshot::find(&args.dir, args.index, args.selector)? {
        let reader = lone_snapshot::open(&file, keys)?;
        if reader.is_encrypted() {
            keys::check_plaintext(&args.dir, args.plaintext)?;
        } else if !keys.is_empty() {
            note("the key was not used: the snapshot is not encrypted");
        }
        return Ok(reader);
    }
    let options = keys::unlock_for_export(&DiskFs::new(&args.dir), keys, args.plaintext)?;
    let catalog = SnapshotCatalog::open(&args.dir, args.selector, &options)?;
    Ok(catalog.store.open(catalog.find(&args.dir, args.index)?.id)?)
}

pub(super) fn export(args: &ExportArgs, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let mut reader = open(args, keys)?;
    match args.output {
        Some(_) => out.spinner("exporting"),
        None => out.spinner_if_redirected("exporting"),
    }
    args.output.iter().try_for_each(|to| staging::outside_snapshots(&args.dir, to))?;
    let mut file = args.output.as_deref().map(StagedFile::new).transpose()?;
    let mut to: Box<dyn Write + '_> = match &mut file {
        Some(file) => Box::new(file),
        None => Box::new(out.writer()),
    };
    if args.payload {
        while let Some(piece) = read_piece(&mut reader)? {
            to.write_all(&piece)?;
        }
        to.flush()?;
        drop(to);
    } else {
        lines(&mut reader, LineWriter::new(to))?;
    }
    if let Some(file) = file {
        file.commit()?;
    }
    Ok(CLEAN)
}

fn lines(reader: &mut SnapshotReader, mut lines: LineWriter<'_>) -> Result<(), Failure> {
    lines.opening(&Opening::Snapshot(SnapshotHeader { id: reader.id().into() }))?;
    lines.snapshot(reader)?;
    Ok(lines.end(None, CLEAN)?)
}

/// The outcome of a snapshot import.
enum ImportOutcome {
    /// The missing or damaged file of the marked snapshot was replaced.
    Replaced,
    /// The snapshot was added and marked as the log's current one.
    Marked,
    /// A new log was created that starts after the snapshot.
    New,
    /// The snapshot was already present and intact.
    AlreadyPresent,
}

impl ImportOutcome {
    const fn word(&self) -> &'static str {
        match self {
            Self::Replaced => "replaced",
            Self::Marked => "marked",
            Self::New => "new log",
            Self::AlreadyPresent => "was there",
        }
    }

    const fn message(&self) -> &'static str {
        match self {
            Self::Replaced => "The snapshot file that the log requires has been restored.",
            Self::Marked => "This is now the log's current snapshot.",
            Self::New => {
                "A new log was created that starts after the snapshot. It lacks the votes of \
                 its source, so it refuses to vote: use it only under a new id, or as the only \
                 copy. verify shows the next step."
            }
            Self::AlreadyPresent => {
                "The snapshot was already present and intact; nothing was changed."
            }
        }
    }
}

pub(super) fn import(args: &ImportArgs, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let is_new = staging::is_vacant(&args.dir);
    let options = if is_new {
        args.mode.options(keys)?
    } else if is_unfinished(&args.dir) {
        return Err(Failure::Usage(format!("cannot use {}: {UNFINISHED}", args.dir.display())));
    } else if args.mode.is_given() {
        return Err(Failure::Usage(format!(
            "cannot change the mode of {}: --mode and --compress apply only to a new log",
            args.dir.display()
        )));
    } else {
        staging::clean_up_beside(&args.dir);
        keys::unlock(&DiskFs::new(&args.dir), keys)?
    };
    let mut lines = Lines::open(&args.input)?;
    let Opening::Snapshot(header) = lines.opening()? else {
        return Err(lines.invalid("not a snapshot export, or an unsupported export version"));
    };
    let id = EntryId::from(header.id);
    out.spinner("importing");
    let outcome = match is_new {
        true => new(&args.dir, options, id, &mut lines),
        false => import_into_log(&args.dir, options, id, &mut lines),
    };
    out.clear_progress();
    let outcome = outcome?;
    if out.human() {
        let (index, term) = (id.index.to_string(), id.term.to_string());
        out.line(&format!("snapshot of entry {index} (term {term}): {}", outcome.word()))?;
        out.paragraph("  ", outcome.message())?;
        out.next(&[next::verify(&args.dir)])?;
    } else {
        out.object(&json!({
            "schema": "wal-tool.snapshot.import/1",
            "exit": CLEAN,
            "dir": args.dir.display().to_string(),
            "id": json::Id::from(id),
            "became": outcome.word(),
        }))?;
    }
    Ok(CLEAN)
}

/// Creates a log that starts after the snapshot.
fn new(
    dir: &Path,
    options: Options,
    id: EntryId,
    lines: &mut Lines<'_>,
) -> Result<ImportOutcome, Failure> {
    let staged = StagedDir::new(dir)?;
    let mut log = Log::create_on(staged.fs(), options)?;
    let mark = copy(&log.snapshots(), id, lines)?;
    let hard_state = HardState { term: id.term, vote: None, commit: id.index };
    let mut batch = Batch::new();
    batch.reset(id.index + 1, Some(id)).mark_snapshot(mark).save_hard_state(hard_state);
    log.write(&batch)?;
    log.close()?;
    staged.commit()?;
    Ok(ImportOutcome::New)
}

/// Imports the snapshot into an existing log.
fn import_into_log(
    dir: &Path,
    options: Options,
    id: EntryId,
    lines: &mut Lines<'_>,
) -> Result<ImportOutcome, Failure> {
    let disk = DiskFs::new(dir);
    // Verification does not report the end of a locked log, so it comes first.
    let unlocked = inspect::verify(&disk, VerifyOptions::new().quick(true), &mut |_| {})?;
    let lock = disk.lock().map_err(|e| locked(&disk, &e))?;
    let catalog = SnapshotCatalog::open(dir, GroupSelector::default(), &options)?;
    let summary = &catalog.report.summary;
    let is_marked = summary.mark.is_some_and(|mark| mark.id == id);
    match is_marked.then(|| catalog.store.verify(id)) {
        Some(Ok(_)) => return Ok(ImportOutcome::AlreadyPresent),
        Some(Err(e)) if !e.shows_loss() => return Err(e.into()),
        _ => {}
    }
    // An open changes the directory, so check the history and the input before it.
    if !is_marked {
        // Only the first open reports a lost vote, and that must be the application's or a repair's.
        if unlocked.findings.iter().any(|finding| finding.code == Code::W107) {
            return Err(vote_maybe_lost(dir));
        }
        let id_in_log = stored_id(&disk, summary, id.index, options.master_keys())?;
        let first = summary.window.map_or(0, |(first, _)| first);
        let entry = id_in_log.map(|own| (own, summary.is_entry_of(id, own, first)));
        check_history(id, summary.mark, summary.hard_state.commit, entry)?;
    }
    disk.make_dirs().map_err(|e| Failure::Io(format!("{}: {e}", dir.display())))?;
    let name = snapshot_name(id.index, id.term);
    let existed = catalog.report.snapshots.iter().any(|file| file.name == name);
    // The new file need not match the checksum in an existing mark. Any snapshot of the same entry
    // is valid, just as when the application takes the snapshot again.
    let mark = copy(&catalog.store, id, lines)?;
    drop(lock);
    if is_marked {
        return Ok(ImportOutcome::Replaced);
    }
    let (mut log, report) = Log::open(dir, options).inspect_err(|e| {
        // A process that has opened the log meanwhile may have a file of the same name.
        if !existed && !matches!(e, Error::Locked { .. }) {
            // DURABILITY: no sync. A snapshot without a mark is harmless if it reappears.
            drop(disk.unlink(Dir::Snapshots, &name));
        }
    })?;
    // The log was unlocked for a moment.
    if report.vote_maybe_lost() && !unlocked.is_backup_copy {
        return Err(vote_maybe_lost(dir));
    }
    let id_in_log = log.id_at(id.index).ok();
    let entry = id_in_log.map(|own| (own, summary.is_entry_of(id, own, log.first_log_index())));
    check_history(id, log.snapshot_mark(), log.hard_state().commit, entry)?;
    log.mark_snapshot(mark)?;
    log.close()?;
    Ok(ImportOutcome::Marked)
}

fn vote_maybe_lost(dir: &Path) -> Failure {
    Failure::Damaged(format!(
        "cannot import a snapshot into {}: its newest segment is truncated (W107), so a vote may be \
         lost; do not let this node vote under its old id, and run {}",
        dir.display(),
        next::command("repair", dir, GroupSelector::default())
    ))
}

/// Returns the id that the log has for `index`, without opening the log.
fn stored_id(
    disk: &DiskFs,
    summary: &Summary,
    index: u64,
    keys: &[MasterKey],
) -> Result<Option<EntryId>, Failure> {
    let mut id = summary.prev.filter(|prev| prev.index == index);
    LiveEntries::with_keys(disk, None, keys)?.entries(disk, index..=index, &mut |row| {
        if let LiveItem::Entry(entry) = row {
            id = Some(entry.id);
        }
        ControlFlow::Break(())
    })?;
    Ok(id)
}

fn locked(disk: &DiskFs, error: &std::io::Error) -> Failure {
    let path = disk.root().to_path_buf();
    if error.kind() == std::io::ErrorKind::WouldBlock {
        return Failure::Log(Error::Locked { path, holder: disk.lock_holder() });
    }
    Failure::Io(format!("lock {}: {error}", path.display()))
}

/// Fails unless a log with this `mark` and `commit` index can accept a snapshot ending at `id`.
/// `entry` is the log's id at that index, and whether that is the snapshot's entry.
fn check_history(
    id: EntryId,
    mark: Option<SnapshotMark>,
    commit: u64,
    entry: Option<(EntryId, bool)>,
) -> Result<(), Failure> {
    let index = id.index;
    let why = match (mark.filter(|mark| mark.id.index >= id.index), entry) {
        (Some(newer), _) => {
            format!("the log already has a snapshot at index {}", newer.id.index)
        }
        _ if id.index > commit => format!(
            "entry {index} is not committed in this log (commit index {}); let the leader install \
             the snapshot, or import it into a new directory",
            commit
        ),
        (None, Some((_, true))) => return Ok(()),
        (None, Some((id_in_log, false))) => format!(
            "entry {index} has term {} in the log but term {} in the snapshot, so their histories \
             differ",
            id_in_log.term, id.term
        ),
        (None, None) => format!("cannot match the snapshot to the log, which lacks entry {index}"),
    };
    Err(Failure::Refused(why))
}

/// Writes the snapshot to `store`, committing it only if the export's checksum is valid.
fn copy(
    store: &SnapshotStore,
    id: EntryId,
    lines: &mut Lines<'_>,
) -> Result<SnapshotMark, Failure> {
    let Row::Snapshot { len, meta } = lines.row()? else {
        return Err(lines.invalid("the snapshot is missing"));
    };
    let mut writer = store.begin(id, &meta.0)?;
    lines.copy_pieces(len, &mut writer)?;
    let Row::End(end) = lines.row()? else {
        return Err(lines.invalid("the snapshot is longer than its header says"));
    };
    lines.check_end(&end, None)?;
    Ok(writer.commit()?)
}
