//! The `hardlog-import` program. See `docs/migration.md`.

use std::{
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use hardlog_import::{
    Committed, Error, Group, ImportOptions, Plan, Refusal, StateKey, import_reporting, join_logs,
};

const USAGE: &str = "\
usage: hardlog-import FROM TO [options]
       hardlog-import --logs FROM TO

Copies each group of the raft-engine directory FROM into a separate log, TO/GROUP, and verifies
it. TO must be missing or empty. Stop the node that owns FROM first; FROM is only read.

With --logs, FROM contains one hardlog directory per group, named by the group's number, and TO
becomes one directory for all groups, as with --together.

  --together          write one directory TO for all groups, with the group numbers as keys
  --spill-dir DIR     raft-engine's second directory, if the node has one
  --local-state KEY   key of TiKV's RaftLocalState of each group (default: R)
  --hard-state KEY    key of raft-rs's HardState of each group; replaces --local-state
  --members KEY       key of the encoded ConfState of each group, if it is in raft-engine
  --voters 1,2,3      the voters of every group without a stored ConfState
  --committed [GROUP:]INDEX:TERM,...
                      the last committed entry of one or all groups that have compacted it;
                      use 5:5 for TiKV regions that have committed nothing since a split

Exit status: 0 all groups were imported, 1 nothing was imported, 2 invalid arguments,
3 some groups were skipped and are listed.
";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match &args[..] {
        [logs, from, to] if logs == "--logs" => join_logs(from.as_ref(), to.as_ref()),
        _ => match parse(args.into_iter()) {
            Some((plan, options)) => import_reporting(&plan, &options, &mut warn_skipped),
            None => {
                let _ = io::stderr().write_all(USAGE.as_bytes());
                return ExitCode::from(2);
            }
        },
    };
    // A failure to print does not change the outcome of the import.
    match result {
        Ok(groups) => {
            let _ = table(&groups);
            ExitCode::SUCCESS
        }
        Err(Error::Refused { refused, imported }) if !imported.is_empty() => {
            let _ = table(&imported);
            let _ = print_skipped(&refused);
            ExitCode::from(3)
        }
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}\nnothing was imported");
            ExitCode::FAILURE
        }
    }
}

fn parse(mut args: impl Iterator<Item = String>) -> Option<(Plan, ImportOptions)> {
    let mut plan = Plan {
        from: PathBuf::new(),
        to: PathBuf::new(),
        state: StateKey::default(),
        members_key: None,
        voters: Vec::new(),
    };
    let mut options = ImportOptions::default();
    let mut dirs = Vec::new();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--local-state" => plan.state = StateKey::Local(args.next()?.into_bytes()),
            "--hard-state" => plan.state = StateKey::Bare(args.next()?.into_bytes()),
            "--members" => plan.members_key = Some(args.next()?.into_bytes()),
            "--voters" => {
                let voters = args.next()?;
                plan.voters = voters.split(',').map(|id| id.parse().ok()).collect::<Option<_>>()?;
            }
            "--together" => options.together = true,
            "--spill-dir" => options.spill_dir = Some(args.next()?.into()),
            "--committed" => {
                let value = args.next()?;
                options
                    .committed
                    .extend(value.split(',').map(committed).collect::<Option<Vec<_>>>()?);
            }
            _ if arg.starts_with("--") => return None,
            _ => dirs.push(arg),
        }
    }
    let [from, to] = <[String; 2]>::try_from(dirs).ok()?;
    (plan.from, plan.to) = (from.into(), to.into());
    Some((plan, options))
}

/// Parses `INDEX:TERM` or `GROUP:INDEX:TERM`.
fn committed(value: &str) -> Option<Committed> {
    let numbers: Vec<u64> = value.split(':').map(|n| n.parse().ok()).collect::<Option<_>>()?;
    match numbers[..] {
        [index, term] => Some(Committed { group: None, index, term }),
        [group, index, term] => Some(Committed { group: Some(group), index, term }),
        _ => None,
    }
}

fn warn_skipped(group: u64, key: &[u8]) {
    let key = key.escape_ascii();
    let _ = writeln!(
        io::stderr(),
        "warning: group {group}: key \"{key}\" is not copied; move it before deleting the source"
    );
}

fn print_skipped(refused: &[Refusal]) -> io::Result<()> {
    let mut out = io::stderr().lock();
    for Refusal { group, why } in refused {
        writeln!(out, "group {group}: {why}")?;
    }
    writeln!(out, "{} groups were not imported", refused.len())
}

fn table(groups: &[Group]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let headings = ["group", "first", "last", "entries", "term", "vote", "commit"];
    for heading in headings {
        write!(out, "{heading:>12}")?;
    }
    writeln!(out)?;
    for Group { id, first, last, hard_state: hs } in groups {
        for number in [*id, *first, *last, last + 1 - first, hs.term, hs.vote, hs.commit] {
            write!(out, "{number:>12}")?;
        }
        writeln!(out, "  verified")?;
    }
    let entries: u64 = groups.iter().map(|group| group.last + 1 - group.first).sum();
    writeln!(out, "{} groups, {entries} entries", groups.len())
}
