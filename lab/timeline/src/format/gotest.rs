//! Parses the `go test -v` logs of eliben/raft and raft-consensus:
//!
//! ```text
//! === RUN   TestElectionBasic
//! 12:00:00.000123 [0] becomes Candidate (currentTerm=1); log=[]
//! --- PASS: TestElectionBasic (0.46s)
//! ```
//!
//! The name in brackets selects the column. A server number or `kv N` (the service on server N)
//! selects that server's column. Any other name, such as `TEST` or `client…`, selects the column
//! for non-server events. Timestamps are times of day, and may pass midnight. A repeated test gets
//! its run number as a suffix: `TestElectionBasic_2`.

use std::collections::HashMap;

use super::{is_alarm, number_after};
use crate::{
    clock::{Days, time_of_day},
    row::{Place, Role, Row},
};

/// The maximum number of test names tracked for numbering repeated runs.
const NAMES_MAX: usize = 10_000;
const RESULTS: [&str; 3] = ["--- PASS: ", "--- FAIL: ", "--- SKIP: "];

/// The parser state kept between lines.
#[derive(Debug, Default)]
pub(super) struct State {
    days: Days,
    /// The number of times each test has started.
    run_counts: HashMap<String, u32>,
    /// The results of the tests that have finished.
    pub(super) tally: Tally,
}

/// Counts of Go test results.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Tally {
    /// The number of `--- PASS` lines.
    pub passed: u64,
    /// The number of `--- FAIL` lines.
    pub failed: u64,
    /// The number of `--- SKIP` lines.
    pub skipped: u64,
}

/// Returns whether the line is a log message of a server, service or client.
pub(super) fn is_line(text: &str) -> bool {
    parts(text).is_some()
}

/// Returns whether the line is a `go test -v` start or result line, which can occur in any Go log.
pub(super) fn is_about_tests(text: &str) -> bool {
    let text = text.trim_start();
    text.starts_with("=== RUN ") || RESULTS.iter().any(|prefix| text.starts_with(prefix))
}

/// Splits a line into its time, the name in brackets and the message.
fn parts(text: &str) -> Option<(&str, &str, &str)> {
    let (mut time, mut rest) = text.trim_start().split_once(' ')?;
    if time.len() == 10 && time.bytes().all(|b| b.is_ascii_digit() || b == b'/') {
        // Skip the date that Go's logger prints by default.
        (time, rest) = rest.split_once(' ')?;
    }
    time_of_day(time)?;
    let (name, message) = rest.trim_start().strip_prefix('[')?.split_once(']')?;
    Some((time, name, message.trim_start()))
}

impl State {
    pub(super) fn row(&mut self, number: u64, text: &str) -> Row {
        let Some((time, name, message)) = parts(text) else {
            return self.about_tests(number, text);
        };
        let (place, shown) = column_and_text(name, message);
        let mut row = Row::wide(number, topic(name, message), shown);
        row.place = place;
        row.micros = time_of_day(time).map(|time| self.days.since_start(time));
        time.clone_into(&mut row.clock);
        row.term =
            number_after(message, "term", false).or(number_after(message, "currentTerm", false));
        row.role = role(message).filter(|_| matches!(place, Place::Node(_)));
        row
    }

    /// Converts a line without a timestamp: `=== RUN`, a test result, or other test output.
    pub(super) fn about_tests(&mut self, number: u64, text: &str) -> Row {
        let text = text.trim();
        let (kind, description) = if let Some(name) = text.strip_prefix("=== RUN ") {
            ("test", self.run_number(name.trim()))
        } else if let Some(end) = RESULTS.iter().find_map(|prefix| text.strip_prefix(prefix)) {
            let word = text.get(4..8).unwrap_or_default();
            let (kind, count) = match word {
                "FAIL" => ("fail", &mut self.tally.failed),
                "PASS" => ("pass", &mut self.tally.passed),
                _ => ("pass", &mut self.tally.skipped),
            };
            *count += 1;
            (kind, format!("{word} {}", end.trim()))
        } else {
            ("note", text.to_owned())
        };
        let mut row = Row::wide(number, "TEST", description);
        row.kind = kind.into();
        row.alarm = is_alarm(text);
        row.micros = self.days.last();
        row
    }

    /// Counts a run of the test and returns its name, numbered from the second run onwards.
    fn run_number(&mut self, name: &str) -> String {
        if self.run_counts.len() >= NAMES_MAX && !self.run_counts.contains_key(name) {
            return name.to_owned();
        }
        let run_number = self.run_counts.entry(name.to_owned()).or_default();
        *run_number += 1;
        if *run_number == 1 { name.to_owned() } else { format!("{name}_{run_number}") }
    }
}

/// Returns the column and the message. The message keeps the bracketed name as a prefix if the
/// column does not imply it.
fn column_and_text(name: &str, message: &str) -> (Place, String) {
    let name = name.trim();
    if let Ok(server) = name.parse::<u64>() {
        return (Place::Node(server), message.to_owned());
    }
    let service = name.strip_prefix("kv").map(str::trim).and_then(|n| n.parse::<u64>().ok());
    if let Some(server) = service {
        return (Place::Node(server), format!("[kv] {message}"));
    }
    (Place::World, if name == "TEST" { message.to_owned() } else { format!("[{name}] {message}") })
}

fn topic(name: &str, message: &str) -> &'static str {
    if name.starts_with("kv") {
        return "kv";
    }
    if name.starts_with("client") {
        return "client";
    }
    if !name.trim().bytes().all(|b| b.is_ascii_digit()) {
        return "TEST";
    }
    let lower = message.to_ascii_lowercase();
    let has = |word: &str| lower.contains(word);
    if role(message).is_some() || has("starts election") {
        "role"
    } else if has("vote") {
        "vote"
    } else if has("appendentries") || has("append entries") {
        "append"
    } else if has("commit") {
        "commit"
    } else if has("timer") || has("timeout") {
        "timer"
    } else {
        "log"
    }
}

/// Extracts the role from phrases such as "becomes Follower" and "became Leader".
fn role(message: &str) -> Option<Role> {
    let (_, after) = message.split_once("becomes ").or_else(|| message.split_once("became "))?;
    Role::named(after.split(|c: char| !c.is_ascii_alphanumeric()).next()?)
}
