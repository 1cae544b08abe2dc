//! Result tables: one [`ResultTable`] per workload with a row per contender, and a summary of all
//! tables.

use hardlog_benches::{
    rounds::Rounds,
    stats::spread,
    table::{Quantity, heading, row},
};

const VERSUS: &str = "hardlog ÷ raft-engine";

/// The results of one contender in one workload.
#[derive(Clone, Debug)]
pub struct Row {
    /// The contender's name.
    pub name: &'static str,
    /// The formatted values for the columns in [`ResultTable::columns`].
    pub cells: Vec<String>,
    /// The compared value for each round. Empty if the contender cannot run the workload.
    pub ratios: Vec<f64>,
}

/// The result table of one workload.
#[derive(Clone, Debug)]
pub struct ResultTable {
    /// The workload's name.
    pub name: String,
    /// The column headings for [`Row::cells`].
    pub columns: &'static [&'static str],
    /// The column heading for [`Row::ratios`].
    pub ratio: &'static str,
    /// One row per contender.
    pub rows: Vec<Row>,
}

/// Formats a value with up to two decimal places, using fewer for larger values.
fn figure(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

impl ResultTable {
    /// Compares hardlog with raft-engine and the raw baseline, with one row per quantity. `names`
    /// are the contenders of `rounds`. A store that is not among them has empty cells.
    #[must_use]
    pub fn versus<T>(
        workload: &str,
        names: &[&str],
        rounds: &Rounds<T>,
        quantities: &[Quantity<T>],
    ) -> Self {
        const COLUMNS: [&str; 4] = ["raw", "hardlog", "raft-engine", "hardlog ÷ raw"];
        let [contenders @ .., _] = COLUMNS;
        let results = contenders.map(|column| {
            names.iter().position(|name| *name == column).map(|at| &rounds.by_contender[at])
        });
        let [raw, ours, theirs] = results;
        let rows = quantities.iter().map(|quantity| {
            let ratios = |other: Option<&Vec<T>>| {
                ours.zip(other).map_or(Vec::new(), |(a, b)| quantity.ratios(a, b))
            };
            let values = results.map(|of| of.map(|of| quantity.cell(of)));
            let to_raw = spread(&ratios(raw)).map(|(median, ..)| figure(median));
            let cells = values.into_iter().chain([to_raw]).map(|cell| cell.unwrap_or("–".into()));
            Row { name: quantity.name, cells: cells.collect(), ratios: ratios(theirs) }
        });
        Self {
            name: format!("{workload} (rounds: {})", rounds.disturbance),
            columns: &COLUMNS,
            ratio: VERSUS,
            rows: rows.collect(),
        }
    }

    /// Formats the table as Markdown.
    #[must_use]
    pub fn markdown(&self) -> String {
        let columns = [self.columns, &[self.ratio, "min – max"]].concat();
        let rows = self.rows.iter().map(|Row { name, cells, ratios }| {
            let ratio =
                spread(ratios).map_or(["–"; 2].map(String::from), |(median, low, high)| {
                    [
                        format!("**{}**", figure(median)),
                        format!("{} – {}", figure(low), figure(high)),
                    ]
                });
            row(&[name], &[cells, &ratio[..]].concat()) + "\n"
        });
        format!("### {}\n\n{}\n{}", self.name, heading(&[""], &columns), rows.collect::<String>())
    }
}

/// Formats two summary tables with one row per workload. The first has a column per contender, and
/// the second a column per quantity of [`ResultTable::versus`].
#[must_use]
pub fn summary(tables: &[ResultTable]) -> String {
    let (versus, others): (Vec<_>, Vec<_>) = tables.iter().partition(|table| table.ratio == VERSUS);
    let parts = [others, versus].into_iter().filter(|tables| !tables.is_empty());
    parts.map(|tables| medians(&tables)).collect::<Vec<_>>().join("\n")
}

fn medians(tables: &[&ResultTable]) -> String {
    let mut names: Vec<&str> = Vec::new();
    for row in tables.iter().flat_map(|table| &table.rows) {
        if !names.contains(&row.name) {
            names.push(row.name);
        }
    }
    let rows = tables.iter().map(|table| {
        let cell = |name: &&str| {
            let found = table.rows.iter().find(|row| row.name == *name);
            found.and_then(|row| spread(&row.ratios)).map_or("–".into(), |it| figure(it.0))
        };
        row(&[&table.name, table.ratio], &names.iter().map(cell).collect::<Vec<_>>()) + "\n"
    });
    format!("{}\n{}", heading(&["workload", "figure"], &names), rows.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> ResultTable {
        let row = |name, ratios| Row { name, cells: vec!["1 ms".into()], ratios };
        ResultTable {
            name: "append".into(),
            columns: &["p50"],
            ratio: "time ÷ raw",
            rows: vec![row("raw", vec![1.0]), row("a", vec![3.0, 1.5, 900.0]), row("b", vec![])],
        }
    }

    #[test]
    fn a_row_shows_the_median_minimum_and_maximum() {
        let text = table().markdown();
        assert!(text.contains("| a | 1 ms | **3.00** | 1.50 – 900 |"), "{text}");
        assert!(text.contains("| b | 1 ms | – | – |"), "{text}");
    }

    #[test]
    fn the_summary_has_a_column_for_every_store_in_any_table() {
        let mut other = table();
        other.rows.remove(0);
        let text = summary(&[table(), other]);
        assert!(text.starts_with("| workload | figure | raw | a | b |"), "{text}");
        assert!(text.ends_with("| append | time ÷ raw | – | 3.00 | – |\n"), "{text}");
    }
}
