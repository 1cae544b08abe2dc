//! Lays out rows as a time column and one word-wrapped column per node.
//!
//! ```text
//!   time     │ n1                  │ n2                  │ n3
//!   0.150012 │ becomes candidate,  │                     │
//!            │ term 1              │                     │
//! ```

use textwrap::WordSplitter;
use unicode_width::UnicodeWidthStr;

use crate::{
    paint::{self, Depth, Rgb},
    row::{Place, Row},
    visible,
};

/// The minimum column width. If the columns do not fit, lines exceed the terminal width.
const COLUMN_MIN: usize = 14;
const SEPARATOR: &str = " │ ";

/// The order and widths of the columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Layout {
    places: Vec<Place>,
    /// The width of the time column.
    time: usize,
    /// The width of each other column.
    column: usize,
    /// The width available to a row that spans all node columns.
    full_width: usize,
}

impl Layout {
    /// Divides `width` characters between a time column of `time` characters and `places`.
    pub(crate) fn new(places: Vec<Place>, time: usize, width: usize) -> Self {
        let count = places.len().max(1);
        let available = width.saturating_sub(time + count * 3);
        let column = (available / count).max(COLUMN_MIN);
        Self { places, time, column, full_width: count * (column + 3) - 3 }
    }

    pub(crate) fn places(&self) -> &[Place] {
        &self.places
    }

    /// Formats the heading line.
    pub(crate) fn heading(&self, depth: Depth, name: impl Fn(Place) -> String) -> String {
        let mut line = pad("time", self.time);
        for (i, place) in self.places.iter().enumerate() {
            line.push_str(SEPARATOR);
            let last = i + 1 == self.places.len();
            let name = name(*place);
            line.push_str(&if last { name } else { pad(&name, self.column) });
        }
        let mut out = String::new();
        depth.paint(&mut out, Some((0xff, 0xff, 0xff)), true, line.trim_end());
        out
    }

    /// Formats a row as one or more lines.
    pub(crate) fn lines(&self, row: &Row, depth: Depth, colour: Option<Rgb>) -> Vec<String> {
        let at = self.places.iter().position(|place| *place == row.place);
        let width = if at.is_some() { self.column } else { self.full_width };
        let message = visible(&row.text);
        if &*row.kind == "test" {
            // Mark the start of a test with a horizontal rule.
            let text = format!("{} ━━ {message} ", "━".repeat(self.time.saturating_sub(1)));
            let rest = (self.time + 3 + self.full_width).saturating_sub(text.width());
            let mut line = String::new();
            depth.paint(&mut line, colour, true, &[text, "━".repeat(rest)].concat());
            return vec![line];
        }
        let pieces = wrapped(&message, width);
        let mut lines = Vec::with_capacity(pieces.len());
        for (i, piece) in pieces.iter().enumerate() {
            let clock = if i == 0 { row.clock.as_str() } else { "" };
            let mut line = String::new();
            depth.paint(&mut line, Some(paint::QUIET), false, &right(clock, self.time));
            // Iterate at least once, because a full-width row can appear before any node is known.
            for column in 0..=at.unwrap_or(0) {
                depth.paint(&mut line, Some(paint::QUIET), false, SEPARATOR);
                if at.is_none_or(|at| at == column) {
                    depth.paint(&mut line, colour, at.is_none(), piece);
                    break;
                }
                line.push_str(&" ".repeat(self.column));
            }
            let trailing = self.places.len().saturating_sub(at.unwrap_or(usize::MAX - 1) + 1);
            if trailing > 0 {
                line.push_str(&" ".repeat(self.column.saturating_sub(piece.width())));
                let mut bars = format!("{SEPARATOR}{}", " ".repeat(self.column)).repeat(trailing);
                bars.truncate(bars.trim_end().len());
                depth.paint(&mut line, Some(paint::QUIET), false, &bars);
            }
            lines.push(line);
        }
        lines
    }
}

fn pad(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width.saturating_sub(text.width())))
}

fn right(text: &str, width: usize) -> String {
    format!("{}{text}", " ".repeat(width.saturating_sub(text.width())))
}

/// Wraps `text` to `width` columns. Breaks at spaces, or within a word that is too wide. Always
/// returns at least one line.
pub(crate) fn wrapped(text: &str, width: usize) -> Vec<String> {
    let words: Vec<_> = text.split(' ').filter(|word| !word.is_empty()).collect();
    let options = textwrap::Options::new(width).word_splitter(WordSplitter::NoHyphenation);
    textwrap::wrap(&words.join(" "), options).into_iter().map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_wrap_at_spaces_and_long_ones_anywhere() {
        assert_eq!(wrapped("one two three", 8), ["one two", "three"]);
        assert_eq!(wrapped("abcdefghij k", 4), ["abcd", "efgh", "ij k"]);
        assert_eq!(wrapped("", 4), [""]);
        assert_eq!(wrapped("日本語", 4), ["日本", "語"]);
    }

    #[test]
    fn each_row_is_in_its_nodes_column() {
        let layout = Layout::new(vec![Place::Node(1), Place::Node(2)], 5, 50);
        let mut row = Row::wide(1, "x", "says something that is long".to_owned());
        row.place = Place::Node(2);
        row.clock = "1.5".to_owned();
        let lines = layout.lines(&row, Depth::None, None);
        assert_eq!(lines[0], format!("  1.5 │ {:19} │ says something that", ""));
        assert_eq!(lines[1], format!("      │ {:19} │ is long", ""));
        row.place = Place::Node(1);
        let lines = layout.lines(&row, Depth::None, None);
        assert_eq!(lines[1], format!("      │ {:19} │", "is long"));
        row.place = Place::Wide;
        let lines = layout.lines(&row, Depth::None, None);
        assert_eq!(lines, ["  1.5 │ says something that is long"]);
        assert!(lines.iter().all(|line| line.width() <= 50));
    }

    #[test]
    fn full_width_rows_fit_before_any_node_is_known() {
        let layout = Layout::new(Vec::new(), 5, 40);
        let mut row = Row::wide(1, "TEST", "words that stand across it all, wrapped".to_owned());
        let lines = layout.lines(&row, Depth::None, None);
        assert_eq!(lines, ["      │ words that stand across it all,", "      │ wrapped"]);
        row.kind = "test".into();
        let lines = layout.lines(&row, Depth::None, None);
        assert!(lines.len() == 1 && lines[0].contains("━ words that"), "{lines:?}");
    }

    #[test]
    fn the_heading_names_the_columns() {
        let layout = Layout::new(vec![Place::Node(1), Place::Node(2)], 5, 50);
        let heading = layout.heading(Depth::None, |place| format!("{place:?}"));
        assert_eq!(heading, format!("time  │ {:19} │ Node(2)", "Node(1)"));
    }
}
