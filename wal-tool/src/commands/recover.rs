//! `recover`: salvages a log into a new directory without modifying the data of the source.
//!
//! The output is staged under a `.partial` name and moved into place when it is complete.
//!
//! INVARIANT: the two logs of a move never both vote. The output is published as a copy, then the
//! source is marked as one, and only then does the output lose its mark.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use hardlog::{
    Error, MasterKey, Options,
    fs::{Dir, DiskFs, Fs, LockState},
    inspect::{self, Inventory, Outcome},
    internal::{self, layout::BACKUP_MARKER},
    repair::{self, Loss, Recovered, RepairOptions, Step},
};
use serde_json::json;

use crate::{
    base::{
        exit::{self, CommandResult, Failure},
        interrupt, number,
        out::{Format, Out, Style, note},
        staging::{self, StagedDir},
    },
    input::{
        log_path::log_dir,
        options::{GroupSelector, Move},
    },
    plan::{
        outcome::print_advice,
        paragraph,
        text::{dropped, warnings},
    },
    report::{
        advice,
        copy::{check_whole_region, print_move_hint},
        json,
        next::shell_quote,
    },
};

/// Copy the entries before the first damaged one to a new directory, leaving the source
/// unchanged.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory. Only --move modifies it, by adding the mark that keeps it from voting.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// The new directory; it must be missing or empty.
    #[arg(long, value_name = "NEW")]
    pub(crate) output: PathBuf,
    /// The log directory or a backup of a healthy peer, from which to copy lost entries.
    #[arg(long, value_name = "DIR", value_parser = log_dir())]
    pub(crate) from_replica: Option<PathBuf>,
    /// Allow copying data from an encrypted replica into a log that is NOT encrypted.
    #[arg(long, requires = "from_replica")]
    pub(crate) plaintext: bool,
    #[command(flatten)]
    pub(crate) moved: Move,
    #[command(flatten)]
    pub(crate) selector: GroupSelector,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let from = repair::retry_reads(Arc::new(DiskFs::new(&args.dir)));
    internal::check_keys(&*from, keys)?;
    staging::outside_snapshots(&args.dir, &args.output)?;
    let moved = args.moved.is_declared.then(|| check_movable(args)).transpose()?;
    let staged = StagedDir::new(&args.output)?;
    let to = staged.fs();
    let peer =
        args.from_replica.as_ref().map(|dir| repair::retry_reads(Arc::new(DiskFs::new(dir))));
    let repair_options = RepairOptions { replica: peer.as_deref(), ..RepairOptions::default() };
    out.spinner("recovering");
    let request =
        repair_options.for_group(args.selector.key).with_keys(keys).allow_plaintext(args.plaintext);
    let recovered = request.recover(&*from, &to, &Options::default());
    out.clear_progress();
    let mut recovered = recovered?;
    drop(to);
    check_whole_region(&args.dir, &recovered.report)?;
    let unfinished = match &moved {
        Some(before) => interrupt::deferred(|| complete_move(args, before, staged))?.err(),
        None => staged.commit().map(|()| None)?,
    };
    let is_moved = moved.is_some() && unfinished.is_none();
    recovered.report.is_backup_copy &= !is_moved;
    let code = match recovered.plan.to_accept() {
        _ if unfinished.is_some() => exit::UNREADABLE,
        Some(_) => exit::DAMAGED,
        None => recovered.report.outcome().code(),
    };
    print_result(&recovered, args, code, is_moved, out)?;
    if let Some(error) = unfinished {
        let (old, new) = (args.dir.display(), args.output.display());
        note(&format!(
            "cannot finish the move of {old}: {error}; {new} is complete, but refuses to vote; {}",
            last_step(args)
        ));
    }
    if moved.is_none() && args.selector.key.is_none() {
        print_move_hint(out)?;
    }
    Ok(code)
}

/// Lists the source of a move. Fails unless it can hand over its right to vote.
fn check_movable(args: &Args) -> Result<Inventory, Failure> {
    let source = DiskFs::new(&args.dir);
    let found = inspect::list_files(&source)?;
    if matches!(found.lock, LockState::Held(_)) {
        Err(Error::Locked { path: args.dir.clone(), holder: source.lock_holder() }.into())
    } else if args.selector.key.is_some() {
        Err(not_moved(args, "one group cannot replace the whole directory"))
    } else if is_copy(&args.output) {
        let (old, new) = (args.dir.display(), args.output.display());
        let next = match found.is_backup_copy {
            true => last_step(args),
            false => "delete it, and repeat the command".to_owned(),
        };
        Err(Failure::Refused(format!(
            "cannot move {old}: {new} is not empty; if {old} is the original log, not a restored \
             one, and an unfinished move of it has left that, {next}"
        )))
    } else if found.is_backup_copy {
        Err(not_moved(args, "it is a copy itself, and may lack votes"))
    } else {
        Ok(found)
    }
}

/// Returns whether `dir` is a complete log that is marked as a copy.
fn is_copy(dir: &Path) -> bool {
    !staging::is_vacant(dir)
        && inspect::list_files(&DiskFs::new(dir)).is_ok_and(|found| found.is_backup_copy)
}

/// Tells the operator how to finish a move by hand.
fn last_step(args: &Args) -> String {
    let [root, tmp] = [args.output.clone(), args.output.join(Dir::Tmp.name())]
        .map(|dir| shell_quote(&dir.join(BACKUP_MARKER)));
    let old = args.dir.display();
    format!(
        "make sure that {old} has not run since and never runs again, and then delete {root} and {tmp}"
    )
}

/// Keeps the source from voting, and lets the new log vote. `before` lists the source before it was
/// read. It was not locked for that, because the end of a locked log counts as a write in progress.
///
/// The inner error leaves the new log in place as a copy, because reading a failing disk again may
/// save less.
fn complete_move(
    args: &Args,
    before: &Inventory,
    staged: StagedDir,
) -> Result<Result<(), Error>, Failure> {
    let source = DiskFs::new(&args.dir);
    let lock = source.lock();
    let is_open = lock.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock);
    // An open writes a new segment before any vote.
    if is_open || inspect::list_files(&source)?.segments != before.segments {
        return Err(not_moved(args, "a process has opened it meanwhile"));
    }
    staged.commit()?;
    let lock = lock.map_err(|source| Error::Io { op: "lock", path: args.dir.clone(), source });
    Ok(lock.and_then(|_lock| {
        // A damaged source may lack `tmp/`. If that cannot be made, the next call reports it.
        drop(source.make_dirs());
        // A full disk has no room for the text of the mark. The empty file that the first call
        // then leaves counts too, and the second call makes it durable.
        internal::mark_as_copy(&source).or_else(|_| internal::mark_as_copy(&source))?;
        internal::unmark_copy(&DiskFs::new(&args.output))
    }))
}

fn not_moved(args: &Args, why: &str) -> Failure {
    let dir = args.dir.display();
    Failure::Refused(format!("cannot move {dir}: {why}; repeat the command without --move"))
}

fn print_result(
    recovered: &Recovered,
    args: &Args,
    code: u8,
    is_moved: bool,
    out: &mut Out,
) -> std::io::Result<()> {
    let Recovered { plan, report, quarantined, .. } = recovered;
    if out.format != Format::Human {
        return out.object(&json!({
            "schema": "wal-tool.recovered/1",
            "exit": code,
            "dir": args.dir.display().to_string(),
            "output": args.output.display().to_string(),
            "moved": is_moved,
            "first": report.summary.window.map(|(first, _)| first),
            "next": report.summary.window.map(|(_, next)| next),
            "loss": plan.loss.as_ref().map(Loss::range),
            "trimmed": plan.trimmed.as_ref().map(Loss::range),
            "unproven": plan.unproven,
            "vows_doubtful": plan.vows_doubtful,
            "slots_doubtful": plan.slots_doubtful,
            "quarantined": quarantined,
            "verdict": json::verdict_of(report),
        }));
    }
    let title = out.styled(Style::Strong, &args.output.display().to_string());
    let window = match report.summary.window {
        Some((first, next)) if first < next => number::span(first, next - 1),
        _ => "no entries".to_owned(),
    };
    out.line(&format!("{title}  {window}  {}", advice::verdict(report)))?;
    for name in quarantined {
        out.line(&format!("  {name}: copied unchanged to quarantine/"))?;
    }
    for step in plan.steps.iter().filter(|step| matches!(step, Step::FallBack(_))) {
        out.line(&format!("  {step}"))?;
    }
    dropped(plan, out)?;
    warnings(plan, out)?;
    if plan.to_accept().is_none() {
        let which = if plan.unproven.is_some() { "all readable" } else { "all" };
        out.line(&format!("  {which} entries were recovered"))?;
    }
    let old = args.dir.display();
    let new = args.output.display();
    if let Some(key) = args.selector.key {
        let text = format!(
            "{new} is a single log with only the data of group {key}, and must not replace {old}; \
             in a cluster, repair the group from a replica, or replace it with a new member; only \
             if this is the only copy, have the application remove the group, add it again, and \
             copy the vote, the slots, the snapshot and the entries into it"
        );
        return paragraph("ADVICE  ", &text, out);
    }
    // An unfinished move has its own next step, which must come before any start.
    if args.moved.is_declared && !is_moved {
        return Ok(());
    }
    if is_moved && matches!(report.outcome(), Outcome::Clean | Outcome::Heals) {
        let (old, new) = (shell_quote(&args.dir), shell_quote(&args.output));
        out.line(&format!("  to use it, move {old} away, and move {new} to its place"))?;
    }
    print_advice(plan, report, &args.output, out)
}
