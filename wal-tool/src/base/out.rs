//! Writes results to standard output, and shows progress on standard error if that is a terminal.
//!
//! INVARIANT: colour adds no information. The text and symbols are the same without it.
//!
//! INVARIANT: a closed pipe fails only [`Out::writer`]. The other methods discard their output, so
//! that the command still finishes and returns its verdict.

use std::{
    env,
    io::{self, BufWriter, IsTerminal, Write},
    thread,
    time::Duration,
};

use clap::{ColorChoice, ValueEnum};
use hardlog::{inspect::Progress, internal::printable};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;

use crate::base::{json_value::to_result, number};

/// Progress bar template: percentage, bytes, throughput and the current file.
const BAR: &str =
    "{percent:>3} % {bar:24} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {wide_msg}";
/// Spinner template for operations of unknown length: description and elapsed time.
const SPINNER: &str = "{spinner} wal-tool: {msg} {elapsed}";
/// The time between two frames of the spinner.
const TICK: Duration = Duration::from_millis(200);
/// Starts a colour in the text of [`Out::styled`]. No name can contain the zero byte.
const STYLE_START: &str = "\0\x1b[";
/// The terminal width that text output is designed for.
pub(crate) const COLUMNS: usize = 80;
/// Size of the output buffer, in bytes.
const BUFFER: usize = 64 << 10;
/// Maximum size of output captured in memory, in bytes.
const CAPTURED_MAX: usize = 64 << 20;

/// The style in which text is highlighted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    Good,
    Warn,
    Bad,
    Strong,
    Quiet,
}

impl Style {
    const fn code(self) -> &'static str {
        match self {
            Self::Good => "32",
            Self::Warn => "33",
            Self::Bad => "1;31",
            Self::Strong => "1",
            Self::Quiet => "2",
        }
    }
}

/// The destination of the output.
#[derive(Debug)]
enum OutputTarget {
    Stdout(io::StdoutLock<'static>),
    /// The captured bytes and their size limit.
    Memory(Vec<u8>, usize),
}

impl Write for OutputTarget {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Stdout(to) => to.write(bytes),
            Self::Memory(captured, max) if captured.len() + bytes.len() > *max => {
                Err(io::Error::other(format!("more than {} bytes", *max)))
            }
            Self::Memory(captured, _) => captured.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Stdout(to) => to.flush(),
            Self::Memory(..) => Ok(()),
        }
    }
}

/// A buffered output stream with the requested format and colour setting.
#[derive(Debug)]
pub(crate) struct Out {
    pub(crate) format: Format,
    colour: bool,
    to: BufWriter<OutputTarget>,
    is_closed: bool,
    /// Hidden unless standard error is a terminal.
    bar: ProgressBar,
}

impl Out {
    pub(crate) fn new(output: &Output) -> Self {
        let format = if output.json { Format::Json } else { output.format };
        let stdout = io::stdout();
        let set = |name: &str| env::var_os(name).is_some_and(|value| !value.is_empty());
        let forced =
            set("CLICOLOR_FORCE") && env::var_os("CLICOLOR_FORCE").is_some_and(|v| v != "0");
        let colour = match output.color {
            ColorChoice::Always => true,
            ColorChoice::Never => false,
            ColorChoice::Auto => !set("NO_COLOR") && (forced || stdout.is_terminal()),
        };
        let to = BufWriter::with_capacity(BUFFER, OutputTarget::Stdout(stdout.lock()));
        Self { format, colour, to, is_closed: false, bar: line(BAR) }
    }

    /// Creates an output that captures up to [`CAPTURED_MAX`] bytes and shows no progress.
    pub(crate) fn in_memory(format: Format) -> Self {
        let to = BufWriter::with_capacity(BUFFER, OutputTarget::Memory(Vec::new(), CAPTURED_MAX));
        Self { format, colour: false, to, is_closed: false, bar: ProgressBar::hidden() }
    }

    /// Returns the captured output, truncated if it exceeded the limit.
    pub(crate) fn into_captured(mut self) -> Vec<u8> {
        // An overflow was already reported by the write or flush that caused it.
        let _ = self.to.flush();
        match self.to.into_parts().0 {
            OutputTarget::Memory(captured, _) => captured,
            OutputTarget::Stdout(_) => Vec::new(),
        }
    }

    /// Returns whether the format is human-readable text.
    pub(crate) fn human(&self) -> bool {
        self.format == Format::Human
    }

    /// Returns the underlying writer, for commands that stream data and must stop at a closed pipe.
    pub(crate) fn writer(&mut self) -> &mut dyn Write {
        &mut self.to
    }

    /// Returns whether output was discarded because its reader has gone.
    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    fn unless_closed(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        if !self.is_closed {
            match write(&mut self.to) {
                Err(e) if e.kind() == io::ErrorKind::BrokenPipe => self.is_closed = true,
                result => return result,
            }
        }
        Ok(())
    }

    /// Prints a line of text. It may contain names and stored text, so everything that a terminal
    /// would obey is escaped, except for the sequences of [`Self::styled`].
    pub(crate) fn line(&mut self, text: &str) -> io::Result<()> {
        let mut pieces = text.split(STYLE_START).map(printable);
        let mut text = pieces.next().unwrap_or_default();
        for piece in pieces {
            let is_style =
                piece.trim_start_matches(|c| matches!(c, '0'..='9' | ';')).starts_with('m');
            text.extend([if self.colour && is_style { "\x1b[" } else { r"\u{0}\u{1b}[" }, &piece]);
        }
        self.unless_closed(|to| writeln!(to, "{text}"))
    }

    /// Prints text wrapped at 80 columns, prefixing each line with `indent`.
    pub(crate) fn paragraph(&mut self, indent: &str, text: &str) -> io::Result<()> {
        let width = COLUMNS.saturating_sub(indent.chars().count());
        for line in number::wrapped(text, width) {
            self.line(&format!("{indent}{line}"))?;
        }
        Ok(())
    }

    /// Prints items separated by `between`, wrapping at 80 columns, preferably between items.
    /// `first` prefixes the first line; later lines are indented by its width plus two.
    pub(crate) fn pieces(&mut self, first: &str, between: &str, all: &[String]) -> io::Result<()> {
        self.wrap(first, between, all, false)
    }

    /// Prints suggested commands after `next:`, on one line if they fit.
    ///
    /// A command is never split, because a shell would run the halves separately. If a command is
    /// too long for a line, its parenthesised note is dropped.
    pub(crate) fn next(&mut self, commands: &[String]) -> io::Result<()> {
        if commands.is_empty() {
            return Ok(());
        }
        let first = "  next: ";
        let width = COLUMNS - number::columns(first);
        let without_note = |command: &String| match command.rsplit_once("   (") {
            // A quoted path can contain the same characters, but it ends with a quote.
            Some((bare, note)) if note.ends_with(')') && number::columns(command) > width => {
                bare.to_owned()
            }
            _ => command.clone(),
        };
        let commands: Vec<String> = commands.iter().map(without_note).collect();
        self.wrap(first, "   ·   ", &commands, true)
    }

    fn wrap(
        &mut self,
        first: &str,
        between: &str,
        all: &[String],
        are_commands: bool,
    ) -> io::Result<()> {
        let indent = number::columns(first) + if are_commands { 0 } else { 2 };
        let mut line = first.to_owned();
        let mut empty = true;
        for piece in all.iter().filter(|piece| !piece.is_empty()) {
            let more = if empty { 0 } else { number::columns(between) };
            if !empty && number::columns(&line) + more + number::columns(piece) > COLUMNS {
                self.line(line.trim_end())?;
                line = " ".repeat(indent);
                empty = true;
            }
            if !empty {
                line.push_str(between);
            }
            let width = COLUMNS.saturating_sub(indent);
            let mut lines = number::wrapped(piece, width).into_iter();
            if number::columns(piece) > width && !are_commands {
                line.push_str(&lines.next().unwrap_or_default());
                for next in lines {
                    self.line(line.trim_end())?;
                    line = format!("{}{next}", " ".repeat(indent));
                }
            } else {
                line.push_str(piece);
            }
            empty = false;
        }
        self.line(line.trim_end())
    }

    /// Prints text without a trailing newline.
    pub(crate) fn raw(&mut self, text: &str) -> io::Result<()> {
        self.unless_closed(|to| to.write_all(text.as_bytes()))
    }

    /// Prints a JSON object: on one line for ndjson, pretty-printed otherwise.
    pub(crate) fn object(&mut self, object: &impl Serialize) -> io::Result<()> {
        let object = to_result(object);
        match self.format {
            Format::Ndjson => self.unless_closed(|to| writeln!(to, "{object}")),
            Format::Json | Format::Human => self.unless_closed(|to| writeln!(to, "{object:#}")),
        }
    }

    /// Returns `text` highlighted with `style`, or unchanged if colour is disabled.
    pub(crate) fn styled(&self, style: Style, text: &str) -> String {
        let (start, code) = (STYLE_START, style.code());
        if self.colour { format!("{start}{code}m{text}{start}0m") } else { text.to_owned() }
    }

    /// Returns whether the output goes to standard output rather than to memory.
    fn shows_progress(&self) -> bool {
        matches!(self.to.get_ref(), OutputTarget::Stdout(_))
    }

    /// Updates the progress bar, which is redrawn at most ten times per second.
    pub(crate) fn progress(&mut self, at: Progress<'_>) {
        self.step(at.done, at.total, at.file);
    }

    /// Updates the progress bar from a byte count and a file name.
    pub(crate) fn step(&mut self, done: u64, total: u64, what: &str) {
        if !self.shows_progress() {
            return;
        }
        if self.bar.is_finished() {
            self.bar = line(BAR);
        }
        self.bar.set_length(total);
        self.bar.set_position(done);
        // Strip the leading zeros of segment names so that they fit the terminal.
        self.bar.set_message(printable(what.trim_start_matches('0')));
    }

    /// Shows a spinner for an operation of unknown length.
    pub(crate) fn spinner(&mut self, what: &'static str) {
        if !self.shows_progress() {
            return;
        }
        self.bar = line(SPINNER);
        self.bar.set_message(what);
        self.bar.tick();
        if self.bar.is_hidden() {
            return;
        }
        // indicatif's own ticker panics if it cannot start a thread. The spinner then stops.
        let bar = self.bar.downgrade();
        drop(thread::Builder::new().spawn(move || {
            while bar.upgrade().filter(|bar| !bar.is_finished()).map(|bar| bar.tick()).is_some() {
                thread::sleep(TICK);
            }
        }));
    }

    /// Shows a spinner unless standard output is a terminal, where it would mix with streamed rows.
    pub(crate) fn spinner_if_redirected(&mut self, what: &'static str) {
        if !io::stdout().is_terminal() {
            self.spinner(what);
        }
    }

    /// Removes the progress bar or spinner.
    pub(crate) fn clear_progress(&mut self) {
        self.bar.finish_and_clear();
    }

    pub(crate) fn finish(&mut self) -> io::Result<()> {
        self.clear_progress();
        self.unless_closed(|to| to.flush())
    }
}

/// Prints a line on standard error, with control characters escaped. Unlike `eprintln!`, this does
/// not panic if that is closed.
pub(crate) fn note(text: &str) {
    // There is nowhere to report a failure to print.
    let _ = writeln!(io::stderr(), "wal-tool: {}", printable(text));
}

/// Creates a progress bar on standard error, which is hidden unless that is a terminal.
fn line(template: &str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(10));
    // The templates use no colour, so they look the same everywhere, and they fit 80 columns.
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("█▌ "));
    }
    bar
}

/// How results are printed.
#[derive(Debug, clap::Args)]
pub(crate) struct Output {
    /// Output format.
    #[arg(long, value_enum, default_value_t, global = true)]
    pub(crate) format: Format,
    /// The same as --format json.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// When to use colour; `auto` honours NO_COLOR and CLICOLOR_FORCE, and otherwise colours only
    /// terminal output.
    #[arg(long, value_enum, default_value_t, global = true)]
    pub(crate) color: ColorChoice,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    #[default]
    Human,
    /// One JSON object.
    Json,
    /// One JSON object per line, followed by a summary object.
    Ndjson,
}
