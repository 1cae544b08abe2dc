//! Shows progress on standard error. On a terminal, a result table is redrawn in place; otherwise a
//! progress line is printed periodically. Failures are printed immediately, above the table.

use std::{
    env,
    fmt::Write as _,
    io::{self, Write as _},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use rustix::termios::tcgetwinsize;
use unicode_width::UnicodeWidthStr;

use super::{
    tally::{Tally, TestStats},
    text::seconds,
};
use crate::visible;

/// The interval between redraws on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between progress lines if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The state of the progress display.
pub(super) struct Progress {
    /// Holds the table. It is hidden unless standard error is a terminal.
    bar: ProgressBar,
    colour: bool,
    began: Instant,
    drawn_at: Option<Instant>,
}

impl Progress {
    pub(super) fn new() -> Self {
        let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
        let colour = env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let bar = ProgressBar::no_length().with_style(style);
        Self { bar, colour, began: Instant::now(), drawn_at: None }
    }

    /// Updates the display if an update is due. `all` is the total number of runs planned.
    pub(super) fn show(&mut self, tally: &Tally, all: u64) {
        let pause = if self.bar.is_hidden() { LINE_INTERVAL } else { REDRAW_INTERVAL };
        if self.drawn_at.unwrap_or(self.began).elapsed() < pause {
            return;
        }
        self.drawn_at = Some(Instant::now());
        let progress = progress(tally, all, self.began.elapsed());
        if self.bar.is_hidden() {
            return self.report(&progress);
        }
        let (columns, rows) = size();
        let table = table(tally, rows.saturating_sub(4).max(1), columns, self.colour);
        self.bar.set_message(table + &progress);
    }

    /// Prints a message that later redraws do not erase.
    pub(super) fn report(&self, message: &str) {
        let lines: Vec<_> = message.lines().map(visible).collect();
        // Ignore errors: progress is optional, and results go to standard output and to files.
        let _unread = self.bar.suspend(|| writeln!(io::stderr(), "{}", lines.join("\n")));
    }

    /// Erases the table.
    pub(super) fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

/// Returns the terminal's size as columns and rows.
fn size() -> (usize, usize) {
    let size = tcgetwinsize(io::stderr()).ok();
    let size = size.filter(|size| size.ws_col > 0 && size.ws_row > 0);
    size.map_or((100, 24), |size| (usize::from(size.ws_col), usize::from(size.ws_row)))
}

fn progress(tally: &Tally, all: u64, elapsed: Duration) -> String {
    let (total, failed) = (tally.total(), tally.failed());
    let running: u64 = tally.test_stats.iter().map(|stats| stats.running).sum();
    let elapsed = seconds(elapsed.as_secs_f64());
    format!("{total} of {all} runs, {failed} failed, {running} running, {elapsed}")
}

/// Formats the result table for at most `rows` tests and a width of `columns`. If not all tests
/// fit, failed tests come first, followed by running tests.
pub(super) fn table(tally: &Tally, rows: usize, columns: usize, colour: bool) -> String {
    let mut test_stats: Vec<&TestStats> = tally.test_stats.iter().collect();
    if test_stats.len() > rows {
        test_stats.sort_by_key(|stats| (stats.failed.is_empty(), stats.running == 0));
    }
    let names = test_stats.iter().take(rows).map(|stats| visible(&stats.name).width());
    let width = names.max().unwrap_or(4).max(4).min(columns.saturating_sub(48).max(16));
    let mut text =
        format!("{:width$} {:>8} {:>7} {:>8}  {}\n", "test", "passed", "failed", "total", "time");
    for stats in test_stats.iter().take(rows) {
        let line = row(stats, width);
        let (from, to) = match (colour, stats.failed.is_empty(), stats.running > 0) {
            (true, false, _) => ("\x1b[31m", "\x1b[0m"),
            (true, true, true) => ("\x1b[1m", "\x1b[0m"),
            _ => ("", ""),
        };
        writeln!(text, "{from}{line}{to}").expect("writing to a String cannot fail");
    }
    if test_stats.len() > rows {
        writeln!(text, "and {} more", test_stats.len() - rows)
            .expect("writing to a String cannot fail");
    }
    text
}

fn row(stats: &TestStats, width: usize) -> String {
    let name = visible(&stats.name);
    // Truncate from the front, because the end of a test name is the distinctive part.
    let skip = name.chars().count().saturating_sub(width);
    let name: String = match skip {
        0 => name,
        skip => std::iter::once('…').chain(name.chars().skip(skip + 1)).collect(),
    };
    let pad = " ".repeat(width.saturating_sub(name.width()));
    let (passed, failed, total) = (stats.passed, stats.failed.len(), stats.total());
    let time = match total {
        0 => String::new(),
        1 => seconds(stats.mean()),
        _ => format!("{} ± {}", seconds(stats.mean()), seconds(stats.deviation())),
    };
    format!("{name}{pad} {passed:>8} {failed:>7} {total:>8}  {time}")
}
