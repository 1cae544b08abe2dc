//! `raft-lab export`: converts a trace for other viewers.
//!
//! ```text
//!   rows ─▶ chrome   the trace event format: Perfetto, chrome://tracing
//!        ─▶ shiviz   a line with a vector clock, then the event: ShiViz
//! ```
//! Rows are streamed. The state kept between events (open spans and the vector clocks of sent
//! messages) is bounded.

mod chrome;
mod shiviz;
#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use crate::{Failure, format::Reading, lines::Lines, row::Row};

/// The maximum number of messages tracked. Further sends are not linked to their receives.
const MESSAGES_MAX: usize = 1 << 20;

/// The arguments of `raft-lab export`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A trace; `-` reads standard input.
    file: PathBuf,
    #[command(flatten)]
    format: FormatArgs,
    /// The output file; `-` writes to standard output.
    #[arg(short, long, default_value = "-")]
    output: PathBuf,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct FormatArgs {
    /// Write the trace event format (JSON), for ui.perfetto.dev and chrome://tracing.
    #[arg(long)]
    chrome: bool,
    /// Write a log with vector clocks, for ShiViz's default parser.
    #[arg(long)]
    shiviz: bool,
}

/// An output format.
trait Export {
    fn row(&mut self, row: &Row, to: &mut dyn Write) -> io::Result<()>;

    /// Finishes the output after the last row.
    fn end(&mut self, to: &mut dyn Write) -> io::Result<()>;
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let named =
        |path: &Path, error: io::Error| Failure::Invalid(format!("{}: {error}", path.display()));
    let mut lines = Lines::open(&args.file, false).map_err(|error| named(&args.file, error))?;
    let to: Box<dyn Write> = if args.output.as_os_str() == "-" {
        Box::new(io::stdout().lock())
    } else {
        Box::new(File::create(&args.output).map_err(|error| named(&args.output, error))?)
    };
    let mut to = BufWriter::new(to);
    let mut export: Box<dyn Export> = if args.format.chrome {
        Box::new(chrome::Chrome::default())
    } else {
        Box::new(shiviz::Shiviz::default())
    };
    let mut reading = Reading::default();
    while let Some(line) = lines.next(|| Ok(()))? {
        if let Some(row) = reading.row(&line)? {
            export.row(&row, &mut to)?;
        }
    }
    export.end(&mut to)?;
    to.flush()?;
    Ok(())
}

/// Returns an integer field of an event.
fn number(row: &Row, key: &str) -> Option<u64> {
    row.fields.get(key).and_then(serde_json::Value::as_u64)
}
