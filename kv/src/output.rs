//! Prints a node's output without blocking the caller.
//!
//! Lifecycle messages go to standard output. Runtime events, such as a rejected connection, an
//! unreachable peer or a failing disk, go to standard error. A dedicated thread writes both, so a
//! paused terminal or a full pipe blocks no other thread. A closed output is not an error.

use std::{
    collections::HashMap,
    fmt::{self, Write as _},
    io::{self, Write},
    sync::{
        Mutex, PoisonError,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use hardlog::internal::printable;
use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    layer::{Context, SubscriberExt},
};

use crate::printable_lines;

/// The capacity of the queue in lines. Further lines are dropped.
const QUEUED_LINES_MAX: usize = 256;
/// How long a flush waits for the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Identical events are suppressed for this long.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// The maximum number of distinct events that are tracked for suppression.
const REMEMBERED_MAX: usize = 256;

enum Line {
    Stdout(String),
    Stderr(String),
    /// Acknowledged once all earlier lines are written.
    Flush(SyncSender<()>),
}

/// The output of node `id`.
pub(crate) struct Output {
    id: u64,
    lines: SyncSender<Line>,
}

impl Output {
    /// Starts the writer thread and installs a global `tracing` subscriber that prints through it.
    pub(crate) fn start(id: u64, level: Level) -> io::Result<Self> {
        let (lines, to_write) = sync_channel(QUEUED_LINES_MAX);
        std::thread::Builder::new().name("output".into()).spawn(move || write(&to_write))?;
        let printer = EventPrinter { id, lines: lines.clone(), recent: Mutex::default() };
        // If a subscriber is already installed, it keeps receiving the events.
        let _ = tracing::subscriber::set_global_default(printer.subscriber(level));
        Ok(Self { id, lines })
    }

    /// Prints a line on standard output.
    pub(crate) fn print(&self, text: impl fmt::Display) {
        let _ = self.lines.try_send(Line::Stdout(with_prefix(self.id, &printable_lines(text))));
    }

    /// Waits up to one second for the queued lines to be written.
    pub(crate) fn flush(&self) {
        let (done, written) = sync_channel(1);
        if self.lines.try_send(Line::Flush(done)).is_ok() {
            let _ = written.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Formats a line with the prefix `node ID: `.
fn with_prefix(id: u64, text: &str) -> String {
    let own = format!("node {id}");
    // Omit the prefix if the message already starts with this node's name.
    let named = text.strip_prefix(&own).is_some_and(|rest| rest.starts_with(' '));
    if named { format!("{text}\n") } else { format!("{own}: {text}\n") }
}

fn write(lines: &Receiver<Line>) {
    for line in lines {
        // Write errors cannot be reported anywhere and must not stop the node.
        let _ = match line {
            Line::Stdout(text) => {
                let mut out = io::stdout().lock();
                out.write_all(text.as_bytes()).and_then(|()| out.flush())
            }
            Line::Stderr(text) => io::stderr().write_all(text.as_bytes()),
            Line::Flush(done) => {
                let _ = done.send(());
                Ok(())
            }
        };
    }
}

/// Formats events and queues them for the writer thread.
struct EventPrinter {
    id: u64,
    lines: SyncSender<Line>,
    recent: Mutex<Recent>,
}

impl EventPrinter {
    /// A subscriber that prints the events of `level` and above.
    fn subscriber(self, level: Level) -> impl Subscriber {
        // The recovery report already covers the log's INFO events from opening.
        let log_level = if level == Level::INFO { Level::WARN } else { level };
        let filter = Targets::new().with_default(level).with_target("hardlog::", log_level);
        tracing_subscriber::registry().with(self).with(filter)
    }
}

impl<S: Subscriber> Layer<S> for EventPrinter {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut parts = EventText::default();
        event.record(&mut parts);
        let level = event.metadata().level();
        let text = parts.text(level);
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        // Debug events must not use up the rate limit of the warnings.
        if *level > Level::INFO || recent.should_print(&text, Instant::now()) {
            let _ = self.lines.try_send(Line::Stderr(with_prefix(self.id, &text)));
        }
    }
}

/// The parts of a formatted event: its message, other fields and error.
#[derive(Default)]
struct EventText {
    message: String,
    other_fields: String,
    error: String,
}

impl EventText {
    fn text(&self, level: &Level) -> String {
        let mut text = match *level {
            Level::ERROR => "error: ".to_owned(),
            Level::WARN => "warning: ".to_owned(),
            Level::INFO => String::new(),
            _ => "debug: ".to_owned(),
        };
        text.push_str(&self.message);
        if !self.other_fields.is_empty() {
            text.extend([" (", &self.other_fields, ")"]);
        }
        if !self.error.is_empty() {
            text.extend([": ", &self.error]);
        }
        // Keep each event on one line, even if it includes text from a peer.
        printable(text.replace('\n', " "))
    }
}

impl Visit for EventText {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            "error" => write!(self.error, "{value:?}"),
            // `lane` names one of the channels to a peer. They all fail for the same reason, so
            // omitting the field makes their events identical, and only one is printed.
            "lane" => Ok(()),
            name => {
                let comma = if self.other_fields.is_empty() { "" } else { ", " };
                write!(self.other_fields, "{comma}{name} {value:?}")
            }
        };
    }
}

/// Recently printed events and when they were printed.
#[derive(Default)]
struct Recent(HashMap<String, Instant>);

impl Recent {
    /// Returns whether to print `text`, which is suppressed if it was printed in the last minute.
    fn should_print(&mut self, text: &str, now: Instant) -> bool {
        if self.0.get(text).is_some_and(|last| now.duration_since(*last) < REPEAT_AFTER) {
            return false;
        }
        if self.0.len() >= REMEMBERED_MAX {
            self.0.retain(|_, last| now.duration_since(*last) < REPEAT_AFTER);
        }
        // Drop the event if too many distinct ones were printed in the last minute.
        let has_capacity = self.0.len() < REMEMBERED_MAX;
        if has_capacity {
            self.0.insert(text.to_owned(), now);
        }
        has_capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_events_and_floods_are_rate_limited() {
        let (mut recent, begun) = (Recent::default(), Instant::now());
        let at = |seconds| begun + Duration::from_secs(seconds);
        assert!(recent.should_print("a", at(0)) && recent.should_print("b", at(1)));
        assert!(!recent.should_print("a", at(59)) && recent.should_print("a", at(60)));
        let printed = (0..10_000).filter(|n| recent.should_print(&n.to_string(), at(60))).count();
        assert!(printed < REMEMBERED_MAX && recent.0.len() == REMEMBERED_MAX);
        assert!(recent.should_print("c", at(121)), "events are printed again after the flood");
    }

    #[test]
    fn the_level_selects_the_events() {
        let count = |level| {
            let (lines, written) = sync_channel(10);
            let printer = EventPrinter { id: 7, lines, recent: Mutex::default() };
            tracing::subscriber::with_default(printer.subscriber(level), || {
                tracing::warn!(target: "hardlog::write", "the disk is slow");
                tracing::info!(target: "hardlog_raft::node", "the node has caught up");
                tracing::info!(target: "hardlog::open", "the log is open");
                tracing::debug!("a connection ended");
            });
            written.try_iter().count()
        };
        assert_eq!([Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG].map(count), [0, 1, 2, 4]);
    }

    #[test]
    fn an_event_is_one_line_with_the_node_and_the_error() {
        let (lines, written) = sync_channel(10);
        let printer = EventPrinter { id: 7, lines, recent: Mutex::default() };
        tracing::subscriber::with_default(printer.subscriber(Level::INFO), || {
            let error = "no\nroute";
            tracing::warn!(peer = 2, lane = ?1, %error, "a connection is refused");
            tracing::info!("the node has caught up");
            tracing::debug!("debug events are not printed");
        });
        let lines: Vec<String> = written
            .try_iter()
            .map(|line| match line {
                Line::Stderr(text) => text,
                Line::Stdout(_) | Line::Flush(_) => panic!("expected an event"),
            })
            .collect();
        assert_eq!(
            lines,
            [
                "node 7: warning: a connection is refused (peer 2): no route\n",
                "node 7: the node has caught up\n"
            ]
        );
    }
}
