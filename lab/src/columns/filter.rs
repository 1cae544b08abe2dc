//! Selects the rows to show, by filters or by searching for an entry or a failure with context
//! rows.
//!
//! Only the context rows before a potential match are buffered.

use std::collections::VecDeque;

use super::Args;
use crate::{
    clock::Moment,
    paint::Rgb,
    row::{Place, Row},
};

/// The default number of context rows for `--around`.
const ENTRY_CONTEXT: usize = 2;
/// The default number of context rows for `--first-violation`.
const VIOLATION_CONTEXT: usize = 20;
/// The maximum number of context rows.
const CONTEXT_MAX: usize = 10_000;

/// A row to print: whether rows were skipped before it, the row, and its colour.
type OutputRow = (bool, Row, Option<Rgb>);

/// The result of passing one row to the filter.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) rows: Vec<OutputRow>,
    /// Whether the caller should continue reading.
    pub(super) more: bool,
}

/// The search mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Search {
    /// No search: show every row that passes the filters.
    All,
    Entry(u64),
    Violation,
}

/// The filter settings and the search state.
#[derive(Debug)]
pub(super) struct RowFilter {
    only: Vec<String>,
    skip: Vec<String>,
    nodes: Vec<u64>,
    from: Option<Moment>,
    to: Option<Moment>,
    search: Search,
    context: usize,
    /// Whether the `from` time has been reached.
    begun: bool,
    /// Recent rows, buffered as context for a later match.
    before: VecDeque<(Row, Option<Rgb>)>,
    /// The number of context rows still to show after the last match.
    after: usize,
    /// Whether the search has matched a row.
    found: bool,
    /// Whether rows were skipped since the last row shown.
    gap: bool,
}

impl RowFilter {
    pub(super) fn new(args: &Args) -> Self {
        let search = match (args.around, args.first_violation) {
            (_, true) => Search::Violation,
            (Some(index), false) => Search::Entry(index),
            (None, false) => Search::All,
        };
        let default_context =
            if search == Search::Violation { VIOLATION_CONTEXT } else { ENTRY_CONTEXT };
        Self {
            only: args.only.clone(),
            skip: args.skip.clone(),
            nodes: args.nodes.clone(),
            from: args.from.clone(),
            to: args.to.clone(),
            search,
            context: args.context.unwrap_or(default_context).min(CONTEXT_MAX),
            begun: args.from.is_none(),
            before: VecDeque::new(),
            after: 0,
            found: false,
            gap: false,
        }
    }

    /// Returns whether any filter or search is active. If so, empty output is an error.
    pub(super) fn is_active(&self) -> bool {
        let names = self.only.len() + self.skip.len() + self.nodes.len();
        self.searches() || names > 0 || self.from.is_some() || self.to.is_some()
    }

    /// Returns whether `--around` or `--first-violation` is active.
    pub(super) fn searches(&self) -> bool {
        self.search != Search::All
    }

    /// Processes the next row and returns the rows to print.
    pub(super) fn take(&mut self, row: Row, colour: Option<Rgb>) -> Selection {
        let reached = |moment: &Moment| moment.reached(row.micros, &row.clock);
        if !self.begun {
            self.begun = self.from.as_ref().and_then(reached).unwrap_or(false);
        }
        if self.to.as_ref().and_then(reached) == Some(true) && !self.is_last_moment(&row) {
            return Selection::default();
        }
        if !self.begun || !self.wanted(&row) {
            return Selection { rows: Vec::new(), more: true };
        }
        self.apply_search(row, colour)
    }

    /// Returns whether the row's time equals `--to`, which is inclusive.
    fn is_last_moment(&self, row: &Row) -> bool {
        match &self.to {
            Some(Moment::Since(to)) => row.micros == Some(*to),
            Some(Moment::Printed(to)) => row.clock == *to,
            None => true,
        }
    }

    /// Returns whether the row passes the node and topic filters. Failures (`alarm`) and lines that
    /// could not be parsed (`broken`) always pass.
    fn wanted(&self, row: &Row) -> bool {
        if row.alarm || row.broken {
            return true;
        }
        let named = |list: &[String]| list.iter().any(|name| row.is(name.trim()));
        let node_selected = match row.place {
            Place::Node(node) => self.nodes.is_empty() || self.nodes.contains(&node),
            Place::World | Place::Wide => true,
        };
        node_selected && (self.only.is_empty() || named(&self.only)) && !named(&self.skip)
    }

    fn apply_search(&mut self, row: Row, colour: Option<Rgb>) -> Selection {
        let hit = match self.search {
            Search::All => return Selection { rows: vec![(false, row, colour)], more: true },
            Search::Entry(index) => row.concerns(index),
            Search::Violation => row.alarm && !self.found,
        };
        let mut rows = Vec::new();
        if hit {
            self.found = true;
            self.after = self.context;
            for (row, colour) in std::mem::take(&mut self.before) {
                rows.push((std::mem::take(&mut self.gap), row, colour));
            }
            rows.push((std::mem::take(&mut self.gap), row, colour));
        } else if self.after > 0 {
            self.after -= 1;
            rows.push((false, row, colour));
        } else {
            self.before.push_back((row, colour));
            if self.before.len() > self.context {
                self.before.pop_front();
                self.gap = true;
            }
        }
        let more = self.search != Search::Violation || !self.found || self.after > 0;
        Selection { rows, more }
    }
}
