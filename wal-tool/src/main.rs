//! `wal-tool` inspects, backs up and repairs hardlog directories.
//!
//! Each command has its own module. The `hardlog` crate does the work (`inspect`, `repair` and
//! `backup`); this crate parses arguments, formats the results and chooses the exit code.
//!
//! Read-only commands take no lock and write nothing to the log, so they are safe on a running
//! node, a read-only mount or a damaged log. Commands that write say so in their help.

mod acknowledge;
mod advice;
mod archive;
mod args;
mod backup;
mod bench_disk;
mod bundle;
mod corrupt;
mod decode;
mod diff;
mod dump;
mod exit;
mod explain;
mod export;
mod export_reader;
mod get;
mod groups;
mod hard_state;
mod help;
mod hex;
mod import;
mod interrupt;
mod json;
mod keys;
mod ls;
mod meta;
mod mount;
mod nearby;
mod next;
mod number;
mod out;
mod recover;
mod repair;
mod schema;
mod snapshot;
mod source;
mod staging;
mod stats;
mod status;
mod table;
mod trim;
mod truncate;
mod values;
mod verify;

use std::{io::Write, process::ExitCode};

use hardlog::Error;

use crate::{
    args::{Arguments, Command, Format, GroupSelector},
    exit::{CommandResult, Failure},
    out::Out,
};

fn main() -> ExitCode {
    let arguments = match help::parse() {
        Ok(arguments) => arguments,
        Err(e) => return usage_error(&e),
    };
    interrupt::listen();
    let mut out = Out::new(&arguments.output);
    let result = run(arguments, &mut out).and_then(|code| {
        out.finish()?;
        Ok(code)
    });
    let code = result.unwrap_or_else(|failure| fail(&failure, &mut out));
    ExitCode::from(if interrupt::was_requested() { exit::INTERRUPTED } else { code })
}

/// Prints help, the version or a usage error. If JSON output was requested, also prints the error
/// as a JSON object.
fn usage_error(error: &clap::Error) -> ExitCode {
    let code = u8::try_from(error.exit_code()).unwrap_or(exit::USAGE);
    // There is nowhere to report a failure to print.
    let _ = error.print();
    let args: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let json = args.iter().any(|word| matches!(&**word, "--json" | "--format=json"));
    let lines = args.iter().any(|word| word == "--format=ndjson");
    let format = args.windows(2).find(|two| two[0] == "--format").map(|two| two[1].as_str());
    if code != exit::CLEAN && (json || lines || matches!(format, Some("json" | "ndjson"))) {
        let text = error.to_string();
        let text = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        // There is nowhere to report a failure to print.
        let _ = writeln!(std::io::stdout(), "{}", error_object(code, text));
    }
    ExitCode::from(code)
}

fn error_object(code: u8, text: &str) -> serde_json::Value {
    serde_json::json!({ "schema": "wal-tool.error/1", "exit": code, "error": text })
}

/// Prints the failure to standard error, and also to standard output if the format is JSON. Returns
/// the exit code.
fn fail(failure: &Failure, out: &mut Out) -> u8 {
    let (code, text) = failure.code_and_message();
    let Some(mut text) = text else { return code };
    if let Failure::Log(Error::NotALog { path }) = failure
        && let Some(near) = nearby::hint(path)
    {
        text.push_str("; ");
        text.push_str(&near);
    }
    out.clear_progress();
    out::note(&text);
    if out.format != Format::Human {
        // The failure is already on standard error, so a closed pipe can be ignored.
        let _ = out.object(&error_object(code, &text)).and_then(|()| out.finish());
    }
    code
}

fn run(arguments: Arguments, out: &mut Out) -> CommandResult {
    next::set_key_files(&arguments.keys.files());
    let keys = || arguments.keys.load();
    match (arguments.command, arguments.dir) {
        (Some(_), Some(dir)) => {
            let dir = dir.display();
            Err(Failure::Usage(format!(
                "the command must come before the directory {dir}; see wal-tool --help"
            )))
        }
        (Some(Command::Status(args)), _) => nearby::status(&args.dir, args.selector, &keys()?, out),
        (None, Some(dir)) => match help::similar_commands(&dir) {
            Some(hint) => Err(Failure::Io(format!("{}; {hint}", Error::NotALog { path: dir }))),
            None => nearby::status(&dir, GroupSelector::default(), &keys()?, out),
        },
        (Some(Command::Groups(args)), _) => groups::run(&args, &keys()?, out),
        (Some(Command::Verify(args)), _) if snapshot::is_file(&args.dir) => {
            snapshot::verify_file(&args.dir, &keys()?, out)
        }
        (Some(Command::Verify(args)), _) => verify::run(&args, &keys()?, out),
        (Some(Command::Ls(args)), _) => ls::run(&args, &keys()?, out),
        (Some(Command::Get(args)), _) => get::run(&args, &keys()?, out),
        (Some(Command::Values(args)), _) => values::run(&args, &keys()?, out),
        (Some(Command::Hex(args)), _) => hex::run(&args, out),
        (Some(Command::Stats(args)), _) => stats::run(&args, out),
        (Some(Command::Diff(args)), _) => diff::run(&args, &keys()?, out),
        (Some(Command::Dump(args)), _) if args.stored => dump::run(&args, &[], out),
        (Some(Command::Dump(args)), _) => dump::run(&args, &keys()?, out),
        (Some(Command::Export(args)), _) => export::run(&args, &keys()?, out),
        (Some(Command::Import(args)), _) => import::run(&args, &keys()?, out),
        (Some(Command::Snapshot(args)), _) => snapshot::run(&args, &keys()?, out),
        (Some(Command::Bundle(args)), _) => bundle::run(&args, out),
        (Some(Command::Backup(args)), _) => backup::run_backup(&args, out),
        (Some(Command::Restore(args)), _) => backup::run_restore(&args, &arguments.keys, out),
        (Some(Command::Repair(args)), _) => repair::run(&args, &keys()?, out),
        (Some(Command::Recover(args)), _) => recover::run(&args, &keys()?, out),
        (Some(Command::AcknowledgeLoss(args)), _) => acknowledge::run(&args, &keys()?, out),
        (Some(Command::Truncate(args)), _) => truncate::run(&args, &keys()?, out),
        (Some(Command::Trim(args)), _) => trim::run(&args, &keys()?, out),
        (Some(Command::Corrupt(args)), _) => corrupt::run(&args, out),
        (Some(Command::BenchDisk(args)), _) => bench_disk::run(&args, out),
        (Some(Command::Explain(args)), _) => explain::run(&args.code, out),
        (Some(Command::Completions(args)), _) => meta::completions(&args, out),
        (Some(Command::Man), _) => meta::man(out),
        (Some(Command::Schema(args)), _) => schema::run(&args, out),
        (None, None) => Err(Failure::Usage("no directory given; see wal-tool --help".to_owned())),
    }
}
