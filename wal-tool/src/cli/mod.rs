//! Parses the command line, runs the command that it names, and reports a failure.

mod help;

use std::{io::Write, process::ExitCode};

use clap::{ArgMatches, FromArgMatches};
use hardlog::Error;

use crate::{
    base::{
        exit::{self, CommandResult, Failure},
        interrupt,
        out::{self, Format, Out},
    },
    commands::{self, GlobalArgs},
    input::log_path,
    report::next,
};

/// Runs the program.
pub(crate) fn main() -> ExitCode {
    let parsed = help::parse().and_then(|it| Ok((GlobalArgs::from_arg_matches(&it)?, it)));
    let (args, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(e) => return usage_error(&e),
    };
    interrupt::listen();
    let mut out = Out::new(&args.output);
    let result = run(args, &matches, &mut out).and_then(|code| {
        out.finish()?;
        Ok(code)
    });
    let code = result.unwrap_or_else(|failure| fail(&failure, &mut out));
    ExitCode::from(if interrupt::was_requested() { exit::INTERRUPTED } else { code })
}

fn run(args: GlobalArgs, matches: &ArgMatches, out: &mut Out) -> CommandResult {
    next::set_key_files(&args.keys.files());
    match (matches.subcommand(), args.dir) {
        (Some((name, matches)), None) => {
            let command = commands::all().find(|it| it.name == name);
            let command = command.expect("the parser knows only the listed commands");
            (command.run)(matches, &args.keys, out)
        }
        (Some(_), Some(dir)) => Err(Failure::Usage(format!(
            "the command must come before the directory {}; see wal-tool --help",
            dir.display()
        ))),
        (None, Some(dir)) => match help::similar_commands(&dir) {
            Some(hint) => Err(Failure::Io(format!("{}; {hint}", Error::NotALog { path: dir }))),
            None => commands::run_default(&dir, &args.keys, out),
        },
        (None, None) => Err(Failure::Usage("no directory given; see wal-tool --help".to_owned())),
    }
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
        && let Some(near) = log_path::hint(path)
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
