//! [`Row`] is the format-independent representation of a log line: time, column, topic and text.
//! The `format` module produces rows, and the viewers consume them.

use std::{borrow::Cow, ops::RangeInclusive};

use serde_json::{Map, Value};

/// The column in which a row is displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The column for events that belong to no node: tests, clients and the network.
    World,
    /// The column of the node with this ID.
    Node(u64),
    /// The row spans all columns.
    Wide,
}

/// The Raft role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote to find out whether it could win an election.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Leads the current term.
    Leader,
    /// Receives entries but does not vote.
    Learner,
    /// Is not running.
    Down,
}

impl Role {
    /// Parses a role name as used by any supported format, ignoring case.
    pub fn named(word: &str) -> Option<Self> {
        Some(match word.to_ascii_lowercase().as_str() {
            "follower" => Self::Follower,
            "pre-candidate" | "precandidate" => Self::PreCandidate,
            "candidate" => Self::Candidate,
            "leader" => Self::Leader,
            "learner" => Self::Learner,
            "down" | "dead" => Self::Down,
            _ => return None,
        })
    }

    /// Returns the name used in `hardlog.trace/1`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Learner => "learner",
            Self::Down => "down",
        }
    }
}

/// A parsed log line.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    /// The line number in the input, starting at 1.
    pub number: u64,
    /// Microseconds since the start of the trace.
    pub micros: Option<u64>,
    /// The time as displayed in the time column.
    pub clock: String,
    /// The column in which the row is displayed.
    pub place: Place,
    /// A short category name, used for filtering and colouring.
    pub topic: Cow<'static, str>,
    /// The event kind, or an empty string if the format has none.
    pub kind: Cow<'static, str>,
    /// The description. It is untrusted, so escape it before printing it to a terminal.
    pub text: String,
    /// The term that the line mentions.
    pub term: Option<u64>,
    /// The log indexes that the event affects, if the format provides them.
    pub indexes: Option<RangeInclusive<u64>>,
    /// The role that the node has from this row onwards.
    pub role: Option<Role>,
    /// Whether the row reports a safety violation, a failed test or a panic.
    pub alarm: bool,
    /// Whether the line could not be parsed.
    pub broken: bool,
    /// All fields of the JSON event. Empty for plain-text formats.
    pub fields: Map<String, Value>,
}

impl Row {
    /// Creates a row that spans all columns.
    pub fn wide(number: u64, topic: &'static str, text: String) -> Self {
        Self {
            number,
            micros: None,
            clock: String::new(),
            place: Place::Wide,
            topic: topic.into(),
            kind: "".into(),
            text,
            term: None,
            indexes: None,
            role: None,
            alarm: false,
            broken: false,
            fields: Map::new(),
        }
    }

    /// Creates a row that reports why line `number` could not be parsed.
    pub fn broken(number: u64, why: &str) -> Self {
        Self { broken: true, ..Self::wide(number, "broken", format!("line {number}: {why}")) }
    }

    /// Returns whether `name` equals the row's topic or kind, ignoring case.
    pub fn is(&self, name: &str) -> bool {
        self.topic.eq_ignore_ascii_case(name) || self.kind.eq_ignore_ascii_case(name)
    }

    /// Returns whether the row refers to the entry at `index`. In plain-text formats, this searches
    /// the text for the number as a separate word, unless the preceding word marks it as a term.
    pub fn concerns(&self, index: u64) -> bool {
        if let Some(indexes) = &self.indexes {
            return indexes.contains(&index);
        }
        let words = self.text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|w| !w.is_empty());
        let mut before = "";
        self.fields.is_empty()
            && words.into_iter().any(|word| {
                let term = std::mem::replace(&mut before, word).to_ascii_lowercase();
                word.parse() == Ok(index)
                    && !["t", "plt"].contains(&&*term)
                    && !term.ends_with("term")
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_found_in_its_range_or_as_a_word() {
        let mut row = Row::wide(1, "x", "S1 appended 17 at index 4.".to_owned());
        assert!(row.concerns(4) && row.concerns(17) && !row.concerns(1) && !row.concerns(7));
        row.text = "S1 leads (T:3) PLT:3 term 3 lastLogTerm:3".to_owned();
        assert!(!row.concerns(3));
        row.indexes = Some(5..=9);
        assert!(row.concerns(7) && !row.concerns(4));
    }
}
