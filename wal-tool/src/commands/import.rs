//! `import`: creates a log from the output of `export`.
//!
//! The log is built in a staging directory and moved into place only when it is complete and
//! durable, so an interrupted import is never mistaken for a valid log.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use hardlog::{
    Batch, Class, DataLoss, Entry, EntryId, Groups, HardState, Log, MasterKey, Mode, Options,
    SnapshotMark,
    fs::Fs,
    internal::{InheritedLoss, inherit_losses},
};
use hardlog_adapter_core::append_any_size;
use serde_json::json;

use crate::{
    base::{
        exit::{self, CLEAN, CommandResult, Failure},
        number,
        out::{Out, note},
        staging::StagedDir,
    },
    formats::export::{GroupsHeader, LogHeader, Opening, Row, reader::Lines},
    input::{keys::NewLogMode, log_path::finished_path, options::Move},
    report::{copy::print_move_hint, group_text::describe_affected, json, next},
};

/// Bytes of entries that are buffered before they are appended.
const BATCH: usize = 1 << 20;

const NOT_AN_EXPORT: &str = "not an export, or an unsupported export version";

/// The losses to record, by the key of their group.
type Losses = BTreeMap<Option<u64>, InheritedLoss>;

/// Create a new log from an export.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log directory to create; it must be missing or empty.
    pub(crate) dir: PathBuf,
    /// An export file, or `-` for standard input.
    #[arg(default_value = "-", value_name = "FILE", value_parser = finished_path())]
    pub(crate) input: PathBuf,
    /// Segment size of the new log, in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 64 << 20)]
    pub(crate) segment_size: u64,
    #[command(flatten)]
    pub(crate) mode: NewLogMode,
    #[command(flatten)]
    pub(crate) moved: Move,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let options = args.mode.options(keys)?.segment_size(args.segment_size);
    let mode = options.mode();
    let mut lines = Lines::open(&args.input)?;
    let staged = StagedDir::new(&args.dir)?;
    out.spinner("importing");
    let imported = import(&mut lines, &staged.fs(), options);
    out.clear_progress();
    let entries = imported?;
    if args.moved.is_declared { staged.commit_move() } else { staged.commit() }?;
    if out.human() {
        let entries = number::count_of(entries, "entry", "entries");
        out.line(&format!("{entries} imported into {}", args.dir.display()))?;
        let also = if mode == Mode::Plain { String::new() } else { format!(" is {mode} and") };
        out.line(&format!("  The imported log{also} has a new log id."))?;
    } else {
        out.object(&json!({
            "schema": "wal-tool.import/1",
            "exit": CLEAN,
            "dir": args.dir.display().to_string(),
            "entries": entries,
            "mode": mode.to_string(),
        }))?;
    }
    if !args.moved.is_declared {
        print_move_hint(out)?;
    }
    if out.human() {
        out.next(&[next::verify(&args.dir)])?;
    }
    Ok(CLEAN)
}

/// Creates the directory, and returns the number of entries in all its logs.
fn import(lines: &mut Lines<'_>, fs: &Arc<dyn Fs>, options: Options) -> Result<u64, Failure> {
    let mut losses = Losses::new();
    let entries = match lines.opening()? {
        Opening::Groups(GroupsHeader { count }) => import_groups(
            lines,
            count,
            Groups::create_on(Arc::clone(fs), options.clone())?,
            &mut losses,
        )?,
        Opening::Log(header) => {
            let mut log =
                Log::create_on(Arc::clone(fs), options.clone().first_index(begin(&header)))?;
            let entries = import_log(lines, &header, &mut log)?;
            losses.extend(missing_loss(lines, &header, &log)?.map(|loss| (None, loss)));
            log.close()?;
            entries
        }
        Opening::Snapshot(_) | Opening::Unknown => return Err(lines.invalid(NOT_AN_EXPORT)),
    };
    // Other text, such as the signature of a mail, may follow.
    if lines.row().is_ok() {
        return Err(lines.invalid("a second export follows the first; use export --all-groups"));
    }
    if let Some(named) = describe_affected(&losses.keys().copied().collect::<Vec<_>>()) {
        inherit_losses(Arc::clone(fs), options, losses)?;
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
            _ => match lines.row()? {
                Row::Group { key } => Some(key),
                _ => return Err(lines.invalid("the key of the next group is missing")),
            },
        };
        let Opening::Log(header) = lines.opening()? else {
            return Err(lines.invalid(NOT_AN_EXPORT));
        };
        // DURABILITY: no sync. Closing the directory makes all groups durable.
        let add = |key| groups.add_unsynced([key]).and_then(|()| groups.get(key));
        let mut log = key.map_or_else(|| groups.default_log(), add)?;
        entries += import_log(lines, &header, &mut log)?;
        losses.extend(missing_loss(lines, &header, &log)?.map(|loss| (key, loss)));
    }
    groups.close()?;
    Ok(entries)
}

/// Returns the loss that `header` records, unless the imported slots of `log` already do.
fn missing_loss(
    lines: &Lines<'_>,
    header: &LogHeader,
    log: &Log,
) -> Result<Option<InheritedLoss>, Failure> {
    let maybe_lost = header.maybe_lost;
    let named = json::LOSSES.iter().find(|(name, _)| header.data_loss.as_deref() == Some(name));
    if named.is_none() && header.data_loss.is_some() {
        return Err(lines.invalid("the header has an unknown data_loss"));
    }
    let loss = named.map(|(_, loss)| *loss).or(maybe_lost.map(|_| DataLoss::UnprovenTail));
    let is_recorded = log.data_loss() >= loss && maybe_lost.is_none();
    Ok(loss.filter(|_| !is_recorded).map(|loss| InheritedLoss { loss, maybe_lost }))
}

/// Returns the index at which the import of the log with this header starts to append.
fn begin(header: &LogHeader) -> u64 {
    header.prev.map_or(header.first, |prev| EntryId::from(prev).index)
}

/// Fills the empty `log` with the rows from `header` to the next "end" row.
fn import_log(lines: &mut Lines<'_>, header: &LogHeader, log: &mut Log) -> Result<u64, Failure> {
    let begin = begin(header);
    if log.next_log_index() != begin {
        log.reset(begin, None)?;
    }
    // To restore the id that precedes the first entry, append a placeholder and trim it at once.
    if let Some(prev) = header.prev {
        let mut batch = Batch::new();
        batch.append([Entry::with_id(prev.into(), Vec::new())]).trim_prefix(header.first);
        log.write(&batch)?;
    }
    let mut mark = None;
    let mut entries = 0_u64;
    let mut pending = Vec::new();
    let mut size = 0;
    let end = loop {
        match lines.row_of_log()? {
            Row::Snapshot { len, meta } => {
                let Some(id) = header.snapshot else {
                    return Err(lines.invalid("the header does not refer to this snapshot"));
                };
                let mut writer = log.snapshots().begin(id.into(), &meta.0)?;
                lines.copy_pieces(len, &mut writer)?;
                mark = Some(writer.commit()?);
            }
            Row::Entry { index, term, tag, base64 } => {
                let entry = Entry::with_id(EntryId { index, term, tag }, base64.0);
                size += size_of::<Entry>() + entry.payload.len();
                pending.push(entry);
                entries += 1;
                if size >= BATCH {
                    append_any_size(log, &pending)?;
                    pending.clear();
                    size = 0;
                }
            }
            Row::End(end) => break end,
            Row::Missing { .. } => {
                return Err(lines.invalid("cannot import an export with missing entries"));
            }
            _ => return Err(lines.invalid("unknown row type")),
        }
    };
    append_any_size(log, &pending)?;
    lines.check_end(&end, Some(entries))?;
    if header.snapshot.is_some() && mark.is_none() {
        return Err(lines.invalid("the export lacks the snapshot that its header refers to"));
    }
    if end.exit == exit::DAMAGED {
        return Err(lines.invalid("cannot import the export of a damaged log; repair it first"));
    }
    finish(log, header, mark)?;
    if log.next_log_index() != header.next {
        return Err(lines.invalid("entries are missing"));
    }
    Ok(entries)
}

/// Writes the metadata, snapshot mark and hard state in one final batch.
fn finish(log: &mut Log, header: &LogHeader, mark: Option<SnapshotMark>) -> Result<(), Failure> {
    let mut batch = Batch::new();
    for slot in &header.meta {
        let class = if slot.promise { Class::Promise } else { Class::Ordered };
        batch.save_meta(slot.key, class, slot.base64.0.clone());
    }
    if let Some(mark) = mark {
        batch.mark_snapshot(mark);
    }
    let LogHeader { term, vote, commit, .. } = *header;
    let hard_state = HardState { term, vote, commit };
    if hard_state != HardState::default() {
        batch.save_hard_state(hard_state);
    }
    if !batch.is_empty() {
        // DURABILITY: no sync, because the import closes the log before it moves into place.
        log.write(&batch)?;
    }
    Ok(())
}
