//! `raft-lab columns`: shows a trace in the terminal, with one column per node.
//!
//! Rows are parsed, filtered and printed one at a time, so memory use does not depend on the file
//! size. The heading needs the set of nodes in advance, so a regular file is scanned once for them
//! first. For input that cannot be read twice, a new heading is printed whenever a node appears.

mod filter;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal},
    path::PathBuf,
};

use self::filter::{RowFilter, Selection};
use crate::{
    Failure,
    clock::Moment,
    format::{Format, Reading, Tally},
    layout::Layout,
    lines::Lines,
    pager::Output,
    paint::{self, By, Depth},
    row::{Place, Role, Row},
    visible,
};

/// The output width if neither `--width`, the terminal nor `COLUMNS` provides one.
const WIDTH: usize = 120;
/// The minimum output width. Narrower output is unreadable.
const WIDTH_MIN: usize = 20;

/// The arguments of `raft-lab columns`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A trace, a log from the MIT 6.824 debug helpers, or the output of `go test -v`; `-` reads
    /// standard input.
    file: PathBuf,
    /// Show only these topics or event kinds (comma-separated).
    #[arg(short = 'j', long, visible_alias = "just", value_delimiter = ',', value_name = "TOPICS")]
    only: Vec<String>,
    /// Hide these topics or event kinds (comma-separated).
    #[arg(
        short = 'i',
        long,
        visible_alias = "ignore",
        value_delimiter = ',',
        value_name = "TOPICS"
    )]
    skip: Vec<String>,
    /// Show only these nodes (comma-separated).
    #[arg(short = 'n', long, value_delimiter = ',')]
    nodes: Vec<u64>,
    /// Show only events about the entry at this index, with context rows.
    #[arg(long, value_name = "INDEX")]
    around: Option<u64>,
    /// Start at this time: 1.5s, 200ms, 12:00:01.5, or a value from the time column.
    #[arg(long, value_parser = Moment::parse)]
    from: Option<Moment>,
    /// Stop at this time.
    #[arg(long, value_parser = Moment::parse)]
    to: Option<Moment>,
    /// Show only the first safety violation, failed test or panic, with context rows.
    #[arg(long)]
    first_violation: bool,
    /// Context rows before and after a match [default: 2 for --around, 20 for --first-violation]
    #[arg(short = 'C', long, value_name = "ROWS")]
    context: Option<usize>,
    /// Keep reading as the file grows.
    #[arg(short, long)]
    follow: bool,
    /// Colour rows by topic, term or role [default: role for `go test` logs, otherwise topic]
    #[arg(long, value_enum)]
    by: Option<By>,
    /// When to use colour; `auto` respects NO_COLOR and CLICOLOR_FORCE.
    #[arg(long, value_enum, default_value_t)]
    color: clap::ColorChoice,
    /// The same as --color never.
    #[arg(long)]
    no_color: bool,
    /// Output width in characters [default: the terminal's width]
    #[arg(long)]
    width: Option<usize>,
    /// Do not send the output through $PAGER.
    #[arg(long)]
    no_pager: bool,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let named = |error: io::Error| Failure::Invalid(format!("{}: {error}", args.file.display()));
    let mut lines = Lines::open(&args.file, args.follow).map_err(named)?;
    let mut view = View::new(args, prescan(args)?);
    let mut reading = Reading::default();
    let ended = print_rows(&mut lines, &mut reading, &mut view).map_err(|failure| match failure {
        Failure::Invalid(why) => Failure::Invalid(format!("{}: {why}", args.file.display())),
        other => other,
    });
    if ended.is_ok() {
        view.print_summary(reading.tally())?;
    }
    // Close the pager even after an error, so that it shows the rows printed so far.
    let closed = view.output.close();
    ended?;
    closed?;
    if view.printed_count == 0 && view.filter.is_active() {
        return Err(Failure::Unsuccessful(format!("{}: no rows match", args.file.display())));
    }
    if view.printed_count > 0 && reading.format().is_none() {
        return Err(crate::unknown(&args.file));
    }
    Ok(())
}

/// Scans the file for its format and nodes. Returns empty state if the input cannot be read twice
/// or is being followed.
fn prescan(args: &Args) -> Result<Reading, Failure> {
    let mut reading = Reading::default();
    if args.follow || !args.file.metadata().is_ok_and(|meta| meta.is_file()) {
        return Ok(reading);
    }
    let mut lines = Lines::open(&args.file, false)?;
    while let Some(line) = lines.next(|| Ok(()))? {
        reading.row(&line)?;
    }
    Ok(reading)
}

fn print_rows(lines: &mut Lines, reading: &mut Reading, view: &mut View) -> Result<(), Failure> {
    while let Some(line) = lines.next(|| view.output.flush())? {
        let Some(row) = reading.row(&line)? else { continue };
        if !view.row(reading, row)? {
            break;
        }
    }
    Ok(())
}

/// The output state.
struct View {
    output: Output,
    /// The terminal's colour support.
    depth: Depth,
    by: Option<By>,
    width: usize,
    nodes: Vec<u64>,
    /// The format and nodes found by [`prescan`].
    known: Reading,
    layout: Option<Layout>,
    filter: RowFilter,
    /// The current term and role of each node.
    state: BTreeMap<Place, (Option<u64>, Option<Role>)>,
    /// The number of rows printed.
    printed_count: u64,
}

impl View {
    fn new(args: &Args, known: Reading) -> Self {
        let terminal = io::stdout().is_terminal();
        let when = if args.no_color { clap::ColorChoice::Never } else { args.color };
        Self {
            output: Output::open(!args.follow && !args.no_pager),
            depth: Depth::of(when, terminal),
            by: args.by,
            width: args.width.unwrap_or_else(terminal_width).max(WIDTH_MIN),
            nodes: args.nodes.clone(),
            known,
            layout: None,
            filter: RowFilter::new(args),
            state: BTreeMap::new(),
            printed_count: 0,
        }
    }

    /// Prints the test summary, if the log contained test results.
    fn print_summary(&mut self, tally: Tally) -> io::Result<()> {
        let Tally { passed, failed, skipped } = tally;
        if passed + failed + skipped == 0 || self.filter.searches() {
            return Ok(());
        }
        let status = if failed > 0 { "FAIL" } else { "PASS" };
        let text = format!("{status}: {passed} passed, {failed} failed, {skipped} skipped");
        let mut line = String::new();
        let colour = if failed > 0 { paint::ALARM } else { (0x70, 0xc4, 0x8f) };
        self.depth.paint(&mut line, Some(colour), true, &text);
        self.output.line(&line)
    }

    /// Processes one row. Returns `false` if no further rows are needed.
    fn row(&mut self, reading: &Reading, row: Row) -> io::Result<bool> {
        if &*row.kind == "test" {
            // Each test starts a new cluster.
            self.state.clear();
        }
        let node = self.state.entry(row.place).or_default();
        *node = (row.term.or(node.0), row.role.or(node.1));
        let node = *node;
        let by = self.by.unwrap_or(match reading.format() {
            Some(Format::GoTest) => By::Role,
            _ => By::Topic,
        });
        let colour = paint::colour(by, &row, node.0, node.1);
        let Selection { rows, more } = self.filter.take(row, colour);
        for (gap, row, colour) in rows {
            self.print_heading(reading)?;
            let Some(layout) = &self.layout else { continue };
            if gap && self.printed_count > 0 {
                self.output.line(&"┄".repeat(self.width.min(40)))?;
            }
            for line in layout.lines(&row, self.depth, colour) {
                self.output.line(&line)?;
            }
            self.printed_count += 1;
        }
        Ok(more)
    }

    /// Prints the heading before the first row and whenever the set of columns changes.
    fn print_heading(&mut self, reading: &Reading) -> io::Result<()> {
        let (nodes, world) = (self.known.nodes().union(reading.nodes()), reading.world());
        let wanted = |node: &u64| self.nodes.is_empty() || self.nodes.contains(node);
        let mut places: Vec<Place> = Vec::new();
        if world || self.known.world() {
            places.push(Place::World);
        }
        places.extend(nodes.copied().filter(wanted).map(Place::Node));
        if self.layout.as_ref().is_some_and(|layout| layout.places() == places) {
            return Ok(());
        }
        // Prefer the format from the prescan, which has seen the entire file.
        let format = self.known.format().or(reading.format());
        let time = match format {
            Some(Format::Trace) => 11,
            Some(Format::GoTest) => 15,
            Some(Format::Students) | None => self.known.clock_len().max(reading.clock_len()).max(8),
        };
        let description = reading.header().words();
        if self.layout.is_none() && !description.is_empty() {
            self.output.line(&visible(&description))?;
        }
        let layout = Layout::new(places, time, self.width);
        self.output.line(&layout.heading(self.depth, |place| named(format, place)))?;
        self.layout = Some(layout);
        Ok(())
    }
}

/// Returns a column's heading in the notation of the log format.
fn named(format: Option<Format>, place: Place) -> String {
    match (format, place) {
        (Some(Format::Students), Place::Node(node)) => format!("S{node}"),
        (Some(Format::GoTest), Place::Node(node)) => format!("[{node}]"),
        (_, Place::Node(node)) => format!("node {node}"),
        (Some(Format::Trace), _) => "environment".to_owned(),
        (_, Place::World | Place::Wide) => "TEST".to_owned(),
    }
}

fn terminal_width() -> usize {
    let from_env = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    let reported = || rustix::termios::tcgetwinsize(io::stdout()).ok();
    let reported =
        || reported().map(|size| usize::from(size.ws_col)).filter(|columns| *columns > 0);
    reported().or(from_env).unwrap_or(WIDTH)
}
