//! `wal-tool` inspects, backs up and repairs hardlog directories.
//!
//! The `hardlog` crate does the work (`inspect`, `repair` and `backup`); this crate parses
//! arguments, formats the results and chooses the exit code. Each folder uses only later ones:
//!
//! | Folder | Contents |
//! |---|---|
//! | [`cli`] | Parses the command line, and prints the help and failures |
//! | [`commands`] | One module for each command, and the list of them |
//! | [`plan`] | Shows, confirms and applies the plans of `repair`, `trim` and `truncate` |
//! | [`formats`] | Exports, manifests and archives |
//! | [`report`] | Findings, advice, and the JSON output with its schema |
//! | [`input`] | Shared options, paths, keys and payload decoders |
//! | [`base`] | Exit codes, the output stream, tables and staged files |
//!
//! Read-only commands take no lock and write nothing to the log, so they are safe on a running
//! node, a read-only mount or a damaged log. Commands that write say so in their help.

mod base;
mod cli;
mod commands;
mod formats;
mod input;
mod plan;
mod report;

fn main() -> std::process::ExitCode {
    cli::main()
}
