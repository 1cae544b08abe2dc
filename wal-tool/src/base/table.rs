//! Formats text tables with aligned columns that are as wide as their contents.

use std::io;

use crate::base::out::{Out, Style};

/// The alignment of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    Right,
}

/// A header row followed by data rows.
#[derive(Debug)]
pub(crate) struct Table {
    alignments: Vec<Align>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(columns: &[(&str, Align)]) -> Self {
        let header = columns.iter().map(|(name, _)| (*name).to_owned()).collect();
        Self {
            alignments: columns.iter().map(|(_, alignment)| *alignment).collect(),
            rows: vec![header],
        }
    }

    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Prints the table, with a dimmed header row.
    pub(crate) fn print(&self, out: &mut Out) -> io::Result<()> {
        for (at, line) in self.lines().into_iter().enumerate() {
            let line = if at == 0 { out.styled(Style::Quiet, &line) } else { line };
            out.line(&line)?;
        }
        Ok(())
    }

    /// Renders the table, starting with the header row.
    fn lines(&self) -> Vec<String> {
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.alignments.len()).map(width).collect();
        let line = |row: &Vec<String>| {
            let mut line = String::new();
            for ((cell, width), alignment) in row.iter().zip(&widths).zip(&self.alignments) {
                let pad = " ".repeat(width.saturating_sub(cell.chars().count()));
                line.push_str("  ");
                match alignment {
                    Align::Left => line.extend([cell.as_str(), &pad]),
                    Align::Right => line.extend([&pad, cell.as_str()]),
                }
            }
            line.trim_end().to_owned()
        };
        self.rows.iter().map(line).collect()
    }
}

/// Draws a bar of at most `width` characters for the fraction `part / whole`, rounded up.
pub(crate) fn bar(part: u64, whole: u64, width: u64) -> String {
    let bar_len = (u128::from(part) * u128::from(width)).div_ceil(u128::from(whole.max(1)));
    "█".repeat(usize::try_from(bar_len).unwrap_or(0).min(usize::try_from(width).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let mut table = Table::new(&[("id", Align::Right), ("name", Align::Left)]);
        table.row(vec!["1".to_owned(), "a".to_owned()]);
        table.row(vec!["1 000".to_owned(), "b".to_owned()]);
        assert_eq!(table.lines(), ["     id  name", "      1  a", "  1 000  b"]);
    }

    #[test]
    fn bars_round_up_and_are_capped_at_the_width() {
        assert_eq!((bar(0, 10, 10), bar(1, 1000, 10)), (String::new(), "█".to_owned()));
        assert_eq!((bar(10, 10, 4), bar(99, 0, 2)), ("████".to_owned(), "██".to_owned()));
    }
}
