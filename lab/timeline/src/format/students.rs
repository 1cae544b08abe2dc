//! Parses the output of the MIT 6.824 and 6.5840 debug helpers: `000123 VOTE S0 asks S1 for …`.
//!
//! A line has a timestamp in units of 0.1 ms, a topic, and a message that starts with the server.
//! Students often modify the helper, so the parser also accepts a time of day, a term column
//! (`T0002`), `Server 0` or `[S0 | state=Leader]` as the server, and logger prefixes. Lines about
//! the test itself (topic TEST, tester output and panics) belong to no server.

use super::{is_alarm, number_after};
use crate::{
    clock::{Days, time_of_day},
    row::{Place, Role, Row},
};

/// Microseconds per timestamp unit.
const UNIT: u64 = 100;
/// Filler words allowed between a verb and a role, as in "turns into a leader".
const FILLER_WORDS: [&str; 9] = ["to", "into", "as", "a", "an", "the", "new", "state", "role"];

/// The parser state kept between lines.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The time of the last line that had a timestamp.
    last: Option<u64>,
    days: Days,
}

/// The fields of a line.
struct Parts<'a> {
    clock: &'a str,
    /// The value of the optional term column.
    term: Option<u64>,
    topic: &'a str,
    message: &'a str,
}

/// Returns whether the line identifies this format. A time of day followed by a word is common in
/// other logs, so such a line must also name a server.
pub(super) fn is_line(text: &str) -> bool {
    parts(text).is_some_and(|parts| is_ticks(parts.clock) || server(parts.message).is_some())
}

/// Splits a line into fields, skipping any prefix from a logger (`2026/01/31 12:00:00`) or from
/// `t.Log` (`raft_test.go:12:`).
fn parts(text: &str) -> Option<Parts<'_>> {
    let mut rest = text.trim_start();
    for _ in 0..3 {
        if let Some(parts) = bare_parts(rest) {
            return Some(parts);
        }
        let (front, following) = rest.split_once(' ')?;
        let date = front.len() == 10 && front.bytes().all(|b| b.is_ascii_digit() || b == b'/');
        if !date && time_of_day(front).is_none() && !front.contains(".go:") {
            return None;
        }
        rest = following.trim_start();
    }
    None
}

fn bare_parts(text: &str) -> Option<Parts<'_>> {
    let (clock, rest) = text.split_once(' ')?;
    if !is_ticks(clock) && time_of_day(clock).is_none() {
        return None;
    }
    let (mut topic, mut message) = word(rest)?;
    let term = topic.strip_prefix('T').and_then(|digits| digits.parse().ok());
    if term.is_some() {
        (topic, message) = word(message)?;
    }
    let named = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b == b'-';
    let named = (2..=16).contains(&topic.len())
        && topic.starts_with(|c: char| c.is_ascii_alphabetic())
        && topic.bytes().all(named);
    let is_uppercase = !topic.bytes().any(|b| b.is_ascii_lowercase());
    (named && (is_uppercase || server(message).is_some())).then_some(Parts {
        clock,
        term,
        topic,
        message,
    })
}

fn is_ticks(clock: &str) -> bool {
    (5..=16).contains(&clock.len()) && clock.bytes().all(|b| b.is_ascii_digit())
}

/// Splits off the first word.
fn word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.trim_start().split_once(' ')?;
    Some((word, rest.trim_start()))
}

impl State {
    pub(super) fn row(&mut self, number: u64, text: &str) -> Row {
        let Some(Parts { clock, term, topic, message }) = parts(text) else {
            let topic = if is_alarm(text) { "ERRO" } else { "TEST" };
            let mut row = Row::wide(number, topic, text.trim().to_owned());
            row.alarm = is_alarm(text);
            row.micros = self.last;
            return row;
        };
        let ticks = || clock.parse::<u64>().ok().map(|ticks| ticks.saturating_mul(UNIT));
        self.last = time_of_day(clock).map(|time| self.days.since_start(time)).or_else(ticks);
        let server = server(message).filter(|_| topic != "TEST");
        let mut row = Row::wide(number, "", message.to_owned());
        row.place = server.map_or(Place::Wide, Place::Node);
        row.topic = topic.to_owned().into();
        row.alarm = topic == "ERRO" || topic == "TRCE";
        row.micros = self.last;
        clock.clone_into(&mut row.clock);
        let mentioned_term =
            || number_after(message, "term", true).or_else(|| number_after(message, "t", true));
        row.term = term.or_else(mentioned_term);
        row.role = role(message);
        row
    }
}

/// Parses the server number at the start of a message: `S2`, `Server 2`, `[S2 | …]` or `[2]`.
fn server(message: &str) -> Option<u64> {
    let bare = message.trim_start_matches(['[', '(', '<', '{']);
    let long = ["server", "node", "peer", "raft"].iter().find_map(|name| {
        let front = bare.get(..name.len()).filter(|front| front.eq_ignore_ascii_case(name))?;
        Some(bare.get(front.len()..)?.trim_start_matches([' ', '-', '#', '[', ':', '=']))
    });
    let in_brackets = || message.strip_prefix('[')?.split_once(']')?.0.parse().ok();
    let Some(digits) = long.or_else(|| bare.strip_prefix('S')) else { return in_brackets() };
    let end = digits.bytes().take_while(u8::is_ascii_digit).count();
    let next = digits.get(end..)?.chars().next();
    let ends_word = next.is_none_or(|c| !c.is_alphanumeric());
    digits.get(..end)?.parse().ok().filter(|_| ends_word)
}

/// Infers the logging server's new role from common phrasings.
fn role(text: &str) -> Option<Role> {
    let lower = text.to_ascii_lowercase();
    let words: Vec<&str> =
        lower.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    // An arrow is a transition only between roles ("follower -> Candidate"), unlike "S0 -> S1".
    let arrow = lower.split_once("->").and_then(|(before, after)| {
        let last = before.split(|c: char| !c.is_ascii_alphanumeric()).rfind(|w| !w.is_empty())?;
        let next = after.split(|c: char| !c.is_ascii_alphanumeric()).find(|w| !w.is_empty())?;
        Role::named(last).and(Role::named(next))
    });
    arrow.or_else(|| (0..words.len()).find_map(|at| role_at(&words, at)))
}

/// Returns the role that the verb or field name at `words[at]` assigns to the logging server.
fn role_at(words: &[&str], at: usize) -> Option<Role> {
    let word = *words.get(at)?;
    if word.starts_with("step") && words.get(at + 1) == Some(&"down") {
        return Some(Role::Follower);
    }
    let following = || words.get(at + 1..).unwrap_or_default().iter();
    // "[S0 | state=Leader | …]", "current role Candidate".
    if word.ends_with("state") || word.ends_with("role") {
        return following()
            .find(|word| !word.ends_with("state"))
            .and_then(|word| Role::named(word));
    }
    let is_transition =
        ["becom", "became", "convert", "turn", "return", "switch", "chang", "transit", "back"]
            .iter()
            .any(|verb| word.starts_with(verb));
    // "S1 is leader" and "has 2 votes and is LEADER now", but not "refuses, since S1 is leader".
    let before = at.checked_sub(1).and_then(|before| words.get(before)).unwrap_or(&"");
    let is = word == "is" && (at <= 2 || !before.ends_with(|c: char| c.is_ascii_digit()));
    if !is_transition && !is {
        return None;
    }
    let mut following = following().skip_while(|word| FILLER_WORDS.contains(word));
    match following.next() {
        // "changes from follower to candidate".
        Some(&"from") => {
            following.skip(1).find(|word| !FILLER_WORDS.contains(word)).and_then(|w| Role::named(w))
        }
        other => other.and_then(|word| Role::named(word)),
    }
}
