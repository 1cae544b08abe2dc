//! `import`: creates a log from the output of `export`.
//!
//! The log is built in a staging directory and moved into place only when it is complete and
//! durable, so an interrupted import is never mistaken for a valid log.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use hardlog::{
    Batch, Class, DataLoss, Entry, EntryId, Groups, HardState, Log, MasterKey, Mode, Options,
    SnapshotMark, fs::DiskFs, hard_state::InheritedLoss, repair::inherit_losses,
};
use serde_json::{Value, json};

use crate::{
    base::{
        exit::{self, CLEAN, CommandResult, Failure},
        number,
        out::{Out, note},
        staging::StagedDir,
    },
    formats::export::{
        GROUPS_SCHEMA,
        reader::{Lines, pieces},
    },
    input::keys::NewLogMode,
    report::{group_text::describe_affected, json, next},
};

/// Bytes of entries that are buffered before they are appended.
const BATCH: usize = 1 << 20;

/// The losses to record, by the key of their group.
type Losses = BTreeMap<Option<u64>, InheritedLoss>;

/// Create a new log from an export.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log directory to create; it must be missing or empty.
    pub(crate) dir: PathBuf,
    /// An export file, or `-` for standard input.
    #[arg(default_value = "-", value_name = "FILE")]
    pub(crate) input: PathBuf,
    /// Segment size of the new log, in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 64 << 20)]
    pub(crate) segment_size: u64,
    #[command(flatten)]
    pub(crate) mode: NewLogMode,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let options = args.mode.options(keys)?.segment_size(args.segment_size);
    let mode = options.mode();
    let mut lines = Lines::open(&args.input)?;
    let staged = StagedDir::new(&args.dir)?;
    out.spinner("importing");
    let imported = import(&mut lines, staged.path(), options);
    out.clear_progress();
    let entries = imported?;
    staged.commit()?;
    if out.human() {
        let entries = number::count_of(entries, "entry", "entries");
        out.line(&format!("{entries} imported into {}", args.dir.display()))?;
        let also = if mode == Mode::Plain { String::new() } else { format!(" is {mode} and") };
        out.line(&format!("  The imported log{also} has a new log id."))?;
        out.line(&format!("  next: {}", next::verify(&args.dir)))?;
    } else {
        out.object(&json!({
            "schema": "wal-tool.import/1",
            "exit": CLEAN,
            "dir": args.dir.display().to_string(),
            "entries": entries,
            "mode": mode.to_string(),
        }))?;
    }
    Ok(CLEAN)
}

/// Creates the directory, and returns the number of entries in all its logs.
fn import(lines: &mut Lines<'_>, dir: &Path, options: Options) -> Result<u64, Failure> {
    let first_row = lines.next()?;
    let mut losses = Losses::new();
    let entries = if first_row["schema"] == GROUPS_SCHEMA {
        let count = lines.number(&first_row, "count")?;
        import_groups(lines, count, Groups::create(dir, options.clone())?, &mut losses)?
    } else {
        let mut log = Log::create(dir, options.clone().first_index(begin(lines, &first_row)?))?;
        let entries = import_log(lines, &first_row, &mut log)?;
        losses.extend(missing_loss(lines, &first_row, &log)?.map(|loss| (None, loss)));
        log.close()?;
        entries
    };
    // Other text, such as the signature of a mail, may follow.
    if lines.next().is_ok_and(|row| row["row"].is_string()) {
        return Err(lines.invalid("a second export follows the first; use export --all-groups"));
    }
    if let Some(named) = describe_affected(&losses.keys().copied().collect::<Vec<_>>()) {
        inherit_losses(Arc::new(DiskFs::new(dir)), options, losses)?;
        note(&format!(
            "the source ({named}) may have lost entries; the imported log records this too"
        ));
    }
    Ok(entries)
}

/// Imports the default log and `count` groups.
fn import_groups(
    lines: &mut Lines<'_>,
    count: u64,
    groups: Groups,
    losses: &mut Losses,
) -> Result<u64, Failure> {
    let mut entries = 0;
    for number in 0..=count {
        let key = match number {
            0 => None,
            _ => Some(lines.next().and_then(|row| lines.number(&row, "key"))?),
        };
        let header = lines.next()?;
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key))?;
        entries += import_log(lines, &header, &mut log)?;
        losses.extend(missing_loss(lines, &header, &log)?.map(|loss| (key, loss)));
    }
    groups.close()?;
    Ok(entries)
}

/// Returns the loss that `header` records, unless the imported slots of `log` already do.
fn missing_loss(
    lines: &Lines<'_>,
    header: &Value,
    log: &Log,
) -> Result<Option<InheritedLoss>, Failure> {
    let maybe_lost = header["maybe_lost"].as_u64();
    let named = json::LOSSES.iter().find(|(name, _)| header["data_loss"] == *name);
    if named.is_none() && !header["data_loss"].is_null() {
        return Err(lines.invalid("the header has an unknown data_loss"));
    }
    let loss = named.map(|(_, loss)| *loss).or(maybe_lost.map(|_| DataLoss::UnprovenTail));
    let is_recorded = log.data_loss() >= loss && maybe_lost.is_none();
    Ok(loss.filter(|_| !is_recorded).map(|loss| InheritedLoss { loss, maybe_lost }))
}

/// Returns the index at which the import of the log with this header starts to append.
fn begin(lines: &Lines<'_>, header: &Value) -> Result<u64, Failure> {
    if header["schema"] != "wal-tool.export/1" {
        return Err(lines.invalid("not an export, or an unsupported export version"));
    }
    let first = lines.number(header, "first")?;
    Ok(lines.id(&header["prev"])?.map_or(first, |prev| prev.index))
}

/// Fills the empty `log` with the rows from `header` to the next "end" row.
fn import_log(lines: &mut Lines<'_>, header: &Value, log: &mut Log) -> Result<u64, Failure> {
    let begin = begin(lines, header)?;
    if log.next_log_index() != begin {
        log.reset(begin, None)?;
    }
    let first = lines.number(header, "first")?;
    let prev = lines.id(&header["prev"])?;
    // To restore the id that precedes the first entry, append a placeholder and trim it at once.
    if let Some(prev) = prev {
        let mut batch = Batch::new();
        batch.append([Entry { id: prev, payload: bytes::Bytes::new() }]).trim_prefix(first);
        log.write(&batch)?;
    }
    let mark_id = lines.id(&header["snapshot"])?;
    let (mut mark, mut entries) = (None, 0_u64);
    let (mut pending, mut size) = (Vec::new(), 0);
    let end = loop {
        let row = lines.next()?;
        match row["row"].as_str() {
            Some("snapshot") => mark = Some(snapshot(lines, &row, log, mark_id)?),
            Some("entry") => {
                let entry = lines.entry(&row)?;
                size += size_of::<Entry>() + entry.payload.len();
                pending.push(entry);
                entries += 1;
                if size >= BATCH {
                    log.append(&pending)?;
                    pending.clear();
                    size = 0;
                }
            }
            Some("end") => break row,
            Some("missing") => {
                return Err(lines.invalid("cannot import an export with missing entries"));
            }
            _ => return Err(lines.invalid("unknown row type")),
        }
    };
    log.append(&pending)?;
    lines.check_end(&end, Some(entries))?;
    if mark_id.is_some() && mark.is_none() {
        return Err(lines.invalid("the export lacks the snapshot that its header refers to"));
    }
    if end["exit"] == exit::DAMAGED {
        return Err(lines.invalid("cannot import the export of a damaged log; repair it first"));
    }
    finish(log, lines, header, mark)?;
    if log.next_log_index() != lines.number(header, "next")? {
        return Err(lines.invalid("entries are missing"));
    }
    Ok(entries)
}

/// Writes the metadata, snapshot mark and hard state in one final batch, and syncs the log.
fn finish(
    log: &mut Log,
    lines: &Lines<'_>,
    header: &Value,
    mark: Option<SnapshotMark>,
) -> Result<(), Failure> {
    let mut batch = Batch::new();
    for slot in header["meta"].as_array().into_iter().flatten() {
        let class = if slot["promise"] == true { Class::Promise } else { Class::Ordered };
        let value = slot["base64"].as_str().and_then(number::decode_base64);
        let value =
            value.ok_or_else(|| lines.invalid("a metadata slot has no valid base64 value"))?;
        batch.meta(lines.number(slot, "key")?, class, value);
    }
    if let Some(mark) = mark {
        batch.mark_snapshot(mark);
    }
    let (term, commit) = (lines.number(header, "term")?, lines.number(header, "commit")?);
    let vote = header["vote"].as_u64();
    let hard_state = HardState { term, vote, commit };
    if hard_state != HardState::default() {
        batch.save_hard_state(hard_state);
    }
    if !batch.is_empty() {
        log.write(&batch)?;
    }
    log.sync()?;
    Ok(())
}

fn snapshot(
    lines: &mut Lines<'_>,
    row: &Value,
    log: &Log,
    id: Option<EntryId>,
) -> Result<SnapshotMark, Failure> {
    let id = id.ok_or_else(|| lines.invalid("the header does not refer to this snapshot"))?;
    Ok(pieces(lines, row, &log.snapshots(), id)?.commit()?)
}
