//! Detects the format of a log and converts its lines to rows.
//!
//! The first line that matches one of these formats determines the format of the file:
//!
//! - `hardlog.trace/1`, with one JSON object per line (module `trace`);
//! - the output of the MIT 6.824 debug helpers, `000123 VOTE S0 …` (module `students`);
//! - the test logs of eliben/raft and raft-consensus, `12:00:00.000000 [0] …` (module `gotest`).
//!
//! The framing that `go test -v` and `go test -json` add is accepted, and colour codes are removed.
//!
//! Lines before the first match, and lines outside the format (such as test output or a panic),
//! become full-width rows. A line that cannot be parsed becomes a row that describes the problem.
//! The only error is a trace with an unsupported version.
//!
//! The parser keeps only a small, bounded amount of state between lines.

mod gotest;
mod students;
mod trace;

use std::{borrow::Cow, collections::BTreeSet};

use serde_json::Value;

pub use self::gotest::Tally;
use crate::{
    lines::Line,
    row::{Place, Row},
};

/// The maximum number of node columns. An untrusted file can name any number of nodes.
pub const NODES_MAX: usize = 64;

/// A supported log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// hardlog's own format, `hardlog.trace/1`.
    Trace,
    /// The output of the MIT 6.824 debug helpers.
    Students,
    /// The `go test -v` output of eliben/raft or raft-consensus.
    GoTest,
}

/// The metadata in the first line of a trace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Header {
    /// The producer, such as `sim`, `kv` or `suite`. Empty if the header omits it.
    pub source: String,
    /// The seed of a run in virtual time.
    pub seed: Option<u64>,
    /// `virtual` or `unix`. Empty if the header omits it.
    pub clock: String,
}

impl Header {
    /// Returns a short description, such as `sim, seed 7, virtual time`.
    pub fn words(&self) -> String {
        let seed = self.seed.map(|seed| format!("seed {seed}"));
        let clock = (!self.clock.is_empty()).then(|| format!("{} time", self.clock));
        let source = Some(self.source.clone()).filter(|source| !source.is_empty());
        [source, seed, clock].into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

/// The error for a trace with an unsupported version. It contains the error message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refused(pub String);

/// A parser for one file. Pass it the file's lines in order.
#[derive(Debug, Default)]
pub struct Reading {
    format: Option<Format>,
    header: Header,
    /// The nodes seen so far, limited to `NODES_MAX`.
    nodes: BTreeSet<u64>,
    /// Whether any row so far had the place [`Place::World`].
    world: bool,
    /// Whether a `go test` start or result line appeared before the format was detected.
    tests: bool,
    /// The length of the longest printed time so far.
    clock_len: usize,
    trace: trace::State,
    gotest: gotest::State,
    students: students::State,
}

impl Reading {
    /// Returns the detected format. Returns [`Format::GoTest`] if only `go test` start and result
    /// lines have been recognised so far.
    pub fn format(&self) -> Option<Format> {
        self.format.or(self.tests.then_some(Format::GoTest))
    }

    /// Returns the length of the longest printed time so far.
    #[must_use]
    pub fn clock_len(&self) -> usize {
        self.clock_len
    }

    /// Returns the counts of Go test results so far.
    pub fn tally(&self) -> Tally {
        self.gotest.tally
    }

    /// Returns the trace header. It is empty for other formats.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the nodes seen so far.
    pub fn nodes(&self) -> &BTreeSet<u64> {
        &self.nodes
    }

    /// Returns whether any row so far had the place [`Place::World`].
    pub fn world(&self) -> bool {
        self.world
    }

    /// Parses a line. Returns `None` if there is nothing to display, as for a blank line or a
    /// header.
    ///
    /// # Errors
    ///
    /// Returns [`Refused`] if the line is the header of a trace with an unsupported version.
    pub fn row(&mut self, line: &Line) -> Result<Option<Row>, Refused> {
        let text = match line.text() {
            Ok(text) => text,
            Err(why) => return Ok(Some(Row::broken(line.number, &why))),
        };
        let Some(text) = self.unwrapped(text) else { return Ok(None) };
        let text = without_colours(text.trim_end());
        let text = text.trim_end();
        if text.trim_start().is_empty() {
            return Ok(None);
        }
        if self.format.is_none() && trace::is_header(text) {
            self.format = Some(Format::Trace);
        }
        let row = match self.format {
            Some(Format::Trace) => self.trace_row(line.number, text)?,
            Some(Format::Students) if gotest::is_about_tests(text) => {
                Some(self.gotest.about_tests(line.number, text))
            }
            Some(Format::Students) => Some(self.students.row(line.number, text)),
            Some(Format::GoTest) => Some(self.gotest.row(line.number, text)),
            None => Some(self.first_row(line.number, text)),
        };
        Ok(row.map(|row| self.placed(row)))
    }

    /// Extracts the `Output` of a `go test -json` event, or returns `None` if the event has none.
    /// Any other line is returned unchanged.
    fn unwrapped<'a>(&self, text: &'a str) -> Option<Cow<'a, str>> {
        let wrapped = self.format != Some(Format::Trace)
            && text.starts_with('{')
            && text.contains("\"Action\":");
        let event = wrapped.then(|| serde_json::from_str::<Value>(text).ok()).flatten();
        let Some(event) = event else { return Some(Cow::Borrowed(text)) };
        event.get("Output")?.as_str().map(|output| Cow::Owned(output.to_owned()))
    }

    fn trace_row(&mut self, number: u64, text: &str) -> Result<Option<Row>, Refused> {
        match trace::header(text) {
            Some(Ok((header, nodes))) => {
                self.header = header;
                self.nodes.extend(nodes.into_iter().take(NODES_MAX));
                Ok(None)
            }
            Some(Err(why)) => Err(Refused(why)),
            None => Ok(Some(self.trace.row(number, text))),
        }
    }

    /// Parses a line while the format is still unknown, and tries to detect the format from it.
    fn first_row(&mut self, number: u64, text: &str) -> Row {
        if students::is_line(text) {
            self.format = Some(Format::Students);
            return self.students.row(number, text);
        }
        if gotest::is_line(text) {
            self.format = Some(Format::GoTest);
            return self.gotest.row(number, text);
        }
        if gotest::is_about_tests(text) {
            self.tests = true;
            return self.gotest.about_tests(number, text);
        }
        match trace::is_event(text) {
            // A trace without its header, for example from `tail -f`.
            true => {
                self.format = Some(Format::Trace);
                self.trace.row(number, text)
            }
            false => Row::wide(number, "text", text.to_owned()),
        }
    }

    /// Records the row's node. Beyond `NODES_MAX` nodes, the row becomes a full-width row.
    fn placed(&mut self, mut row: Row) -> Row {
        self.world |= row.place == Place::World;
        self.clock_len = self.clock_len.max(row.clock.len());
        if let Place::Node(node) = row.place {
            if self.nodes.len() < NODES_MAX {
                self.nodes.insert(node);
            }
            if !self.nodes.contains(&node) {
                row.text = format!("node {node}: {}", row.text);
                row.place = Place::Wide;
            }
        }
        row
    }
}

/// Finds the first number that follows `word`, ignoring case, as in `term=3`, `T:3` or `term 3`. If
/// `separator_optional` is set, `T3` matches too.
fn number_after(text: &str, word: &str, separator_optional: bool) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    for (at, _) in lower.match_indices(&word.to_ascii_lowercase()) {
        let before = lower.get(..at)?;
        if before.ends_with(|c: char| c.is_alphanumeric()) {
            continue;
        }
        let suffix = lower.get(at + word.len()..)?;
        let rest = suffix.trim_start_matches([' ', '=', ':']);
        if rest.len() == suffix.len() && !separator_optional {
            continue;
        }
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        if let Some(number) = rest.get(..digits).and_then(|digits| digits.parse().ok()) {
            return Some(number);
        }
    }
    None
}

/// Removes ANSI colour sequences from `text`.
fn without_colours(text: &str) -> Cow<'_, str> {
    let mut pieces = text.split("\x1b[");
    let prefix = pieces.next().unwrap_or_default();
    let mut plain = Cow::Borrowed(prefix);
    for piece in pieces {
        let end = piece.find(|c: char| !c.is_ascii_digit() && c != ';' && c != ':');
        // Remove `m` (colour) and `K` (erase line, emitted by grep). Keep all other sequences.
        let coloured = end.filter(|&end| piece[end..].starts_with(['m', 'K']));
        let plain = plain.to_mut();
        match coloured {
            Some(end) => plain.push_str(&piece[end + 1..]),
            None => plain.extend(["\x1b[", piece]),
        }
    }
    plain
}

/// Returns whether a line reports a failed test, a panic, a fatal error or a data race.
fn is_alarm(text: &str) -> bool {
    let text = text.trim_start();
    ["--- FAIL", "panic:", "FAIL", "fatal error:", "WARNING: DATA RACE"]
        .iter()
        .any(|prefix| text.starts_with(prefix))
}

#[cfg(test)]
mod tests;
