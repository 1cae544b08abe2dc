//! `raft-lab timeline`: renders a trace as an HTML page with `raft-lab-timeline`. The `w` command
//! of `play` uses this module too.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
};

use raft_lab_timeline::{Ask as RenderOptions, EVENTS_MAX};

use crate::{Failure, clock::Moment, lines::Lines};

/// The arguments of `raft-lab timeline`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// A trace, a log from the MIT 6.824 debug helpers, or the output of `go test -v`; `-` reads
    /// standard input.
    file: PathBuf,
    /// The output file; `-` writes to standard output [default: FILE.html]
    #[arg(short, long)]
    output: Option<PathBuf>,
    /// The page title [default: the trace's source, seed and file name]
    #[arg(long)]
    title: Option<String>,
    /// Start at this time: 1.5s, 200ms, 12:00:01.5, or a time printed by `columns`.
    #[arg(long, value_parser = Moment::parse)]
    from: Option<Moment>,
    /// Stop at this time.
    #[arg(long, value_parser = Moment::parse)]
    to: Option<Moment>,
    /// The maximum number of events on the page. More than the default slows browsers down.
    #[arg(long, default_value_t = EVENTS_MAX)]
    max: u64,
}

impl Args {
    /// Returns the arguments that render all of `file` to `output`.
    pub(crate) fn of(file: PathBuf, output: PathBuf) -> Self {
        Self { file, output: Some(output), title: None, from: None, to: None, max: EVENTS_MAX }
    }
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    write(args, Lines::open(&args.file, false).map_err(|error| named(&args.file, error))?)
}

fn named(path: &Path, error: io::Error) -> Failure {
    Failure::Invalid(format!("{}: {error}", path.display()))
}

/// Renders `lines` to the output file.
pub(crate) fn write(args: &Args, lines: Lines) -> Result<(), Failure> {
    let output = args.output.clone().unwrap_or_else(|| beside(&args.file));
    let to: Box<dyn Write> = if output.as_os_str() == "-" {
        Box::new(io::stdout().lock())
    } else {
        Box::new(File::create(&output).map_err(|error| named(&output, error))?)
    };
    let Args { title, from, to: until, max, .. } = args.clone();
    let options = RenderOptions { title, from, to: until, max, ..RenderOptions::of(&args.file) };
    let written = raft_lab_timeline::write_page(lines, &options, to)?;
    if written.left_out > 0 {
        let left_out = written.left_out;
        eprintln!("raft-lab: {left_out} events were omitted; see --from, --to and --max");
    }
    if written.unknown {
        return Err(crate::unknown(&args.file));
    }
    Ok(())
}

/// Returns the default output path, `FILE.html`.
fn beside(file: &Path) -> PathBuf {
    let mut name =
        if file.as_os_str() == "-" { "trace".into() } else { file.as_os_str().to_owned() };
    name.push(".html");
    name.into()
}
