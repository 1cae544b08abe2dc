//! Formats the summary, which must fit a terminal of 24 lines and 100 columns.

use std::fmt;

use hardlog::internal::printable;

use super::disk::Disk;
use crate::{
    rounds::{Disturbance, RAW, Rounds},
    shape::Shape,
    table::time,
    trial::{Trial, median_of, median_ratio},
};

const COLUMNS: usize = 100;
const NAME_WIDTH: usize = 38;
const HEADING: [&str; 6] = ["writes/s", "MB/s", "p50", "p99", "raw MB/s", "vs raw"];
const LEGEND: &str = "\
raw: the same payloads written to a preallocated file and synced, without the log.
vs raw: the log's throughput divided by the raw disk's, so 1.00 is as fast as the disk.";

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub(super) disk: Disk,
    pub(super) rows: Vec<Row>,
}

#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) name: String,
    /// `None` if there was no time left for this workload.
    pub(super) measured: Option<Measured>,
}

/// The medians over the rounds of one workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measured {
    /// Writes per second.
    rate: f64,
    raw_rate: f64,
    ratio: f64,
    /// The payload of one write, in MB.
    megabytes: f64,
    p50_nanos: f64,
    p99_nanos: f64,
    was_setup_cut: bool,
    disturbance: Disturbance,
}

impl Measured {
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    pub(super) fn of(rounds: &Rounds<Trial>, shape: Shape, was_setup_cut: bool) -> Self {
        let log = &rounds.by_contender[1];
        let raw = &rounds.by_contender[RAW];
        Self {
            rate: median_of(log, Trial::rate),
            raw_rate: median_of(raw, Trial::rate),
            ratio: median_ratio(log, raw, Trial::rate),
            megabytes: shape.bytes() as f64 / 1e6,
            p50_nanos: median_of(log, |trial| trial.samples.percentile(0.5)),
            p99_nanos: median_of(log, |trial| trial.samples.percentile(0.99)),
            was_setup_cut,
            disturbance: rounds.disturbance,
        }
    }

    /// Returns the values under [`HEADING`].
    fn cells(&self) -> [String; 6] {
        [
            number(self.rate),
            number(self.rate * self.megabytes),
            time(self.p50_nanos),
            time(self.p99_nanos),
            number(self.raw_rate * self.megabytes),
            format!("{:.2}", self.ratio),
        ]
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_field(f, "Directory:  ", &printable(&self.disk.dir))?;
        write_field(f, "File system:", &self.disk.file_system())?;
        writeln!(f)?;
        write_row(f, "workload", HEADING)?;
        for Row { name, measured } in &self.rows {
            match measured {
                Some(measured) => {
                    let cut = if measured.was_setup_cut { "*" } else { "" };
                    let disturbed = if measured.disturbance.remaining > 0 { "!" } else { "" };
                    write_row(f, &format!("{name} {cut}{disturbed}"), measured.cells())?;
                }
                None => writeln!(f, "{name:NAME_WIDTH$} skipped for lack of time: raise --time")?,
            }
        }
        writeln!(f, "\n{LEGEND}")?;
        if self.rows.iter().filter_map(|row| row.measured).any(|row| row.was_setup_cut) {
            writeln!(
                f,
                "* The warm-up ran out of time, which can lower the result: raise --time."
            )?;
        }
        let all = || self.rows.iter().filter_map(|row| row.measured).map(|row| row.disturbance);
        let total = Disturbance {
            repeated: all().map(|of| of.repeated).sum(),
            remaining: all().map(|of| of.remaining).sum(),
        };
        if total != Disturbance::default() {
            writeln!(f, "Rounds in which the machine was busy: {total} (marked with !).")?;
        }
        if self.disk.is_memory() {
            writeln!(
                f,
                "WARNING: this file system is in memory. To measure a disk: cargo bench -- DIR"
            )?;
        }
        writeln!(f, "More measurements: cargo bench -- --detail (see docs/benchmarking.md)")
    }
}

/// Writes a labelled value on one line. A value that is too long loses its middle.
fn write_field(f: &mut fmt::Formatter<'_>, label: &str, value: &str) -> fmt::Result {
    let room = COLUMNS - label.len() - 1;
    let chars: Vec<char> = value.chars().collect();
    if chars.len() <= room {
        return writeln!(f, "{label} {value}");
    }
    let kept = (room - 1) / 2;
    let start = String::from_iter(&chars[..kept]);
    let end = String::from_iter(&chars[chars.len() - kept..]);
    writeln!(f, "{label} {start}…{end}")
}

fn write_row(f: &mut fmt::Formatter<'_>, name: &str, cells: [impl fmt::Display; 6]) -> fmt::Result {
    let [rate, megabytes, p50, p99, raw, ratio] = cells;
    writeln!(
        f,
        "{name:NAME_WIDTH$} {rate:>9} {megabytes:>8} {p50:>11} {p99:>11} {raw:>9} {ratio:>7}"
    )
}

/// Formats a rate with about three significant digits, or as a whole number if it has more.
fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].into_iter().filter(|limit| value < *limit).count();
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        stats::Samples,
        summary::{WORKLOADS, disk::Mount},
    };

    fn disk(dir: &str, kind: &str) -> Disk {
        let mount = Mount { device: "/dev/sda1".into(), kind: kind.into() };
        Disk { dir: dir.into(), mount: Some(mount) }
    }

    /// Returns a trial with writes of 1, 2, 3 and up to 200 µs.
    fn trial(seconds: f64) -> Trial {
        let mut samples = Samples::default();
        (1..=200).for_each(|micros| samples.push(Duration::from_micros(micros)));
        Trial::of(samples, seconds)
    }

    #[test]
    fn a_row_has_the_medians_of_the_rounds() {
        let trials = [[0.08, 0.1, 4.5], [0.1, 0.2, 5.0]].map(|rounds| rounds.map(trial).to_vec());
        let rounds = Rounds { by_contender: trials.into(), disturbance: Disturbance::default() };
        let measured = Measured::of(&rounds, Shape { count: 64, len: 256 }, false);
        let rows = vec![
            Row { name: "first".into(), measured: Some(measured) },
            Row { name: "second".into(), measured: None },
        ];
        let expected = "\
Directory:   /data
File system: ext4 on /dev/sda1

workload                                writes/s     MB/s         p50         p99  raw MB/s  vs raw
first                                       1000     16.4    101.0 µs    199.0 µs      32.8    0.80
second                                 skipped for lack of time: raise --time
";
        let text = Report { disk: disk("/data", "ext4"), rows }.to_string();
        assert!(text.starts_with(expected), "{text}");
        assert!(!text.contains("WARNING") && !text.contains(['*', '!']), "{text}");
    }

    #[test]
    fn extreme_results_with_every_note_fit_one_screen() {
        let measured = Measured {
            rate: 9e6,
            raw_rate: 9e6,
            ratio: 999.0,
            megabytes: 0.01,
            p50_nanos: 60e9,
            p99_nanos: 60e9,
            was_setup_cut: true,
            disturbance: Disturbance { repeated: 3, remaining: 1 },
        };
        let rows = WORKLOADS.map(|row| Row { name: row.to_string(), measured: Some(measured) });
        let report = Report { disk: disk(&"/é".repeat(200), "tmpfs"), rows: rows.to_vec() };
        let text = report.to_string();
        assert!(text.contains("WARNING") && text.contains("* The warm-up"), "{text}");
        assert!(text.contains("*!") && text.contains("33 repeated, 11 still disturbed"), "{text}");
        // The shell's prompt takes the last line.
        assert!(text.lines().count() < 24, "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= COLUMNS), "{text}");
    }

    #[test]
    fn a_low_rate_keeps_its_digits() {
        assert_eq!([12345.6, 12.34, 1.234, 0.0128].map(number), ["12346", "12.3", "1.23", "0.013"]);
    }
}
