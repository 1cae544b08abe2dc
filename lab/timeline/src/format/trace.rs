//! Parses `hardlog.trace/1`: one JSON object per line, starting with a header.
//!
//! This module derives each event's topic, description and index range. Events of unknown kinds are
//! shown with their raw fields, because later writers of version 1 may add kinds.

use std::{collections::BTreeMap, fmt::Write, ops::RangeInclusive};

use serde_json::{Map, Value};

use super::{Header, NODES_MAX};
use crate::{
    clock::seconds,
    row::{Place, Role, Row},
};

/// The header's format name, without the version number.
const NAME: &str = "hardlog.trace/";
const VERSION: &str = "1";

type Fields = Map<String, Value>;

/// The parser state kept between events.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The last commit index of each node, used to compute which entries a commit event covers.
    commits: BTreeMap<u64, u64>,
}

/// Returns whether a line is a trace header of any version.
pub(super) fn is_header(text: &str) -> bool {
    header(text).is_some()
}

/// Returns whether a line looks like a trace event.
pub(super) fn is_event(text: &str) -> bool {
    object(text).is_ok_and(|fields| fields.contains_key("t") && fields.contains_key("e"))
}

fn object(text: &str) -> Result<Fields, String> {
    match serde_json::from_str(text) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => Err("not a JSON object".to_owned()),
        Err(error) => Err(format!("invalid JSON: {error}")),
    }
}

/// Parses a header and its node list. Returns `None` if the line is not a header, and an error if
/// the version is unsupported.
pub(super) fn header(text: &str) -> Option<Result<(Header, Vec<u64>), String>> {
    if !text.trim_start().starts_with('{') || !text.contains(NAME) {
        return None;
    }
    let fields = object(text).ok()?;
    let version = fields.get("trace")?.as_str()?.strip_prefix(NAME)?;
    if version != VERSION {
        return Some(Err(format!(
            "this is a trace of version {version}; this program reads version {VERSION}"
        )));
    }
    let word = |key: &str| fields.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let header =
        Header { source: word("source"), seed: number(&fields, "seed"), clock: word("clock") };
    Some(Ok((header, numbers(&fields, "nodes"))))
}

impl State {
    pub(super) fn row(&mut self, line: u64, text: &str) -> Row {
        let fields = match object(text) {
            Ok(fields) => fields,
            Err(why) => return Row::broken(line, &why),
        };
        let Some(kind) = fields.get("e").and_then(Value::as_str).map(str::to_owned) else {
            return Row::broken(line, "the event has no kind (field e)");
        };
        let mut row = Row::wide(line, topic(&kind, &fields), describe(&kind, &fields));
        row.micros = number(&fields, "t");
        row.clock = row.micros.map(seconds).unwrap_or_default();
        row.place = place(&kind, &fields);
        row.term = number(&fields, "term");
        row.alarm = kind == "violation" || kind == "mark" && word(&fields, "what") == "fail";
        row.role = (kind == "role").then(|| Role::named(word(&fields, "role"))).flatten();
        row.indexes = self.indexes(&kind, row.place, &fields);
        row.kind = kind.into();
        row.fields = fields;
        row
    }

    /// Returns the range of log indexes that an event affects.
    fn indexes(&mut self, kind: &str, place: Place, f: &Fields) -> Option<RangeInclusive<u64>> {
        let index = number(f, "index");
        match kind {
            "commit" => {
                let (Place::Node(node), Some(index)) = (place, index) else { return None };
                if self.commits.len() >= NODES_MAX && !self.commits.contains_key(&node) {
                    return Some(index..=index);
                }
                let before = self.commits.insert(node, index).unwrap_or(0);
                Some(before.saturating_add(1).min(index)..=index)
            }
            "trim-tail" => number(f, "after").map(|after| after.saturating_add(1)..=u64::MAX),
            "trim-prefix" => number(f, "first").map(|first| 0..=first.saturating_sub(1)),
            "snapshot" => index.map(|index| 0..=index),
            _ => {
                let first = number(f, "first").or(index)?;
                Some(first..=number(f, "last").unwrap_or(first))
            }
        }
    }
}

fn place(kind: &str, fields: &Fields) -> Place {
    match (kind, number(fields, "n")) {
        ("violation" | "mark", _) => Place::Wide,
        (_, Some(node)) if node != 0 => Place::Node(node),
        _ => Place::World,
    }
}

fn topic(kind: &str, fields: &Fields) -> &'static str {
    match kind {
        "role" => "role",
        "ask-vote" | "vote" => "vote",
        "send" | "recv" => match word(fields, "kind") {
            message if message.contains("vote") => "vote",
            message if message.starts_with("append") => "append",
            message if message.starts_with("heartbeat") => "heartbeat",
            message if message.starts_with("snapshot") => "snapshot",
            _ => "message",
        },
        "lost" => "lost",
        "commit" | "apply" => "commit",
        "snapshot" => "snapshot",
        "members" => "members",
        "write" | "sync" | "rotate" | "trim-tail" | "trim-prefix" => "disk",
        "recover" => "recover",
        "fault" => "fault",
        "call" | "return" => "client",
        "violation" => "violation",
        "mark" => "test",
        _ => "other",
    }
}

fn number(fields: &Fields, key: &str) -> Option<u64> {
    fields.get(key).and_then(Value::as_u64)
}

fn numbers(fields: &Fields, key: &str) -> Vec<u64> {
    let list = fields.get(key).and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_u64).collect()
}

fn word<'a>(fields: &'a Fields, key: &str) -> &'a str {
    fields.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Formats a JSON value for display: strings without quotes, and arrays separated by spaces.
fn display_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(display_value).collect::<Vec<_>>().join(" "),
        other => other.to_string(),
    }
}

/// Builds an event description from the fields that are present.
struct Description<'a> {
    fields: &'a Fields,
    text: String,
}

impl<'a> Description<'a> {
    fn new(fields: &'a Fields, prefix: impl Into<String>) -> Self {
        Self { fields, text: prefix.into() }
    }

    /// Appends `prefix` and the value of field `key`, if the field is present.
    fn with(mut self, prefix: &str, key: &str) -> Self {
        if let Some(value) = self.fields.get(key) {
            // Writing to a String cannot fail.
            let _ = write!(self.text, "{prefix}{}", display_value(value));
        }
        self
    }

    /// Appends `prefix` and the range `first..last`, or a single index.
    fn range(mut self, prefix: &str) -> Self {
        let (first, last) = (number(self.fields, "first"), number(self.fields, "last"));
        let _ = match (first, last) {
            (Some(first), Some(last)) if first > last => write!(self.text, "{prefix}nothing"),
            (Some(first), Some(last)) if first < last => {
                write!(self.text, "{prefix}{first}..{last}")
            }
            (Some(one), _) | (None, Some(one)) => write!(self.text, "{prefix}{one}"),
            (None, None) => Ok(()),
        };
        self
    }

    /// Appends `text` if field `key` is true.
    fn when(mut self, key: &str, text: &str) -> Self {
        if self.fields.get(key) == Some(&Value::Bool(true)) {
            self.text.push_str(text);
        }
        self
    }
}

/// Describes an event as a phrase whose implied subject is the node.
fn describe(kind: &str, f: &Fields) -> String {
    let new = |prefix: &str| Description::new(f, prefix);
    let description = match kind {
        "role" => {
            let role = word(f, "role");
            let new = new(if role == "down" { "goes " } else { "becomes " }).with("", "role");
            new.with(", term ", "term").with(", leader ", "leader").with(": ", "why")
        }
        "ask-vote" => new("asks for votes")
            .when("pre", " (pre-vote)")
            .with(", term ", "term")
            .with(", log ends at ", "last_index")
            .with(" of term ", "last_term"),
        "vote" => {
            let granted = f.get("granted") == Some(&Value::Bool(true));
            new(if granted { "votes for " } else { "refuses its vote to " })
                .with("", "for")
                .with(", term ", "term")
                .when("pre", " (pre-vote)")
                .with(": ", "why")
        }
        "send" => message(f),
        "recv" => new("← ").with("", "from").with(" ", "kind"),
        "lost" => new("✗ lost").with(" to ", "to").with(": ", "why"),
        "commit" => new("commits ").with("", "index").with(", term ", "term"),
        "apply" => new("applies ").range(""),
        "snapshot" => {
            new("snapshot ").with("", "what").with(" at ", "index").with(", term ", "term")
        }
        "members" => new("members ")
            .with("", "voters")
            .with(", outgoing ", "outgoing")
            .with(", learners ", "learners")
            .with(", by entry ", "index"),
        _ => return describe_other(kind, f),
    };
    description.text
}

/// Describes a send, for example `→ 2 append 5..7 after 4, …`.
fn message(f: &Fields) -> Description<'_> {
    let first = number(f, "first");
    let last = number(f, "last");
    let empty = matches!((first, last), (Some(first), Some(last)) if first > last);
    let description = Description::new(f, "→ ").with("", "to").with(" ", "kind");
    let description = if empty { description } else { description.range(" ") };
    description
        .with(" after ", "prev")
        .with(", term ", "term")
        .with(", commit ", "commit")
        .when("reject", ", rejected")
        .with(", conflict at ", "conflict_index")
        .with(" of term ", "conflict_term")
}

/// Describes disk, fault, client and test events, and events of unknown kinds.
fn describe_other(kind: &str, f: &Fields) -> String {
    let new = |prefix: &str| Description::new(f, prefix);
    let description = match kind {
        "write" => new("writes")
            .range(" ")
            .with(", term ", "term")
            .with(", vote ", "vote")
            .with(", batch ", "batch"),
        "sync" => new("synced").with(" in ", "us"),
        "rotate" => new("rotates to segment ").with("", "segment"),
        "trim-tail" => new("truncates its log after ").with("", "after"),
        "trim-prefix" => new("trims its log before ").with("", "first"),
        "recover" => new("recovers").range(" ").with(": ", "verdict").with("; ", "detail"),
        "fault" => new("fault ").with("", "what").with(" ", "nodes").with(": ", "detail"),
        "call" => new("client ").with("", "client").with(" request ", "serial").with(": ", "op"),
        "return" => {
            let ok = f.get("ok") == Some(&Value::Bool(true));
            let new = new("client ").with("", "client").with(" reply ", "serial");
            let text = new.text + if ok { ": ok" } else { ": failed" };
            Description::new(f, text).with(", ", "result")
        }
        "violation" => new("VIOLATION ").with("", "rule").with(": ", "text"),
        "mark" => {
            let note = word(f, "what") == "note";
            new("").with("", if note { "" } else { "what" }).with(" ", "text")
        }
        unknown => {
            let known = ["t", "n", "q", "e"];
            let others = f.iter().filter(|(key, _)| !known.contains(&key.as_str()));
            let pairs = others.map(|(key, value)| format!(" {key}={}", display_value(value)));
            return format!("{unknown}{}", pairs.collect::<String>());
        }
    };
    let unit = if kind == "sync" && f.contains_key("us") { " µs" } else { "" };
    description.text.trim().to_owned() + unit
}
