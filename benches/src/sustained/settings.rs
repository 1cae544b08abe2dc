//! The parameters of a run, and their command-line options.

use std::time::Duration;

use super::shape::{Payload, Shape};
use crate::{
    cli::{Timing, list, positive},
    rounds::Schedule,
    store::{Result, Sync},
};

/// The help text for the options that [`Selection::set`] accepts.
pub const USAGE: &str = "\
options of sustained:
  --set local            the defaults of the other options, and of --rounds and --seconds:
      local      1,000 groups, 700 MiB, 5 rounds of 2 s;
                 1,64,noise,0,sync  4,100,json,0,sync  1,64,noise,0,nosync
      many       100,000 groups, 600 MiB, 3 rounds of 15 s; 2,64,noise,0,sync
      modelled   for a modelled volume: 1,000 groups, 900 MiB, 3 rounds of 3 s;
                 1,64,noise,0,sync  3,16,noise,0,sync  4,8,noise,2500,sync
  --shape SHAPE          THREADS,READYS,noise|json,PAUSE_US,sync|nosync: each thread writes that
                         many Readys per batch, and then pauses for that long on average;
                         may be repeated
  --groups N,M           the numbers of groups; each has its own run
  --entry-bytes 256      the length of each payload, up to 65,535
  --warm-mib N           the payload that each store receives first
  --compression no       whether hardlog's compression is on: yes or no";

/// The default length of a payload.
const ENTRY_LEN: u16 = 256;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of groups.
    pub groups: u32,
    /// The length of each payload in bytes.
    pub entry_len: u16,
    /// The MiB of payload that each store receives before it is measured.
    pub warm_mib: u32,
    /// The shapes, in the order in which they are measured.
    pub shapes: Vec<Shape>,
    /// Whether hardlog's compression is on.
    pub has_compression: bool,
    /// The rounds of each shape.
    pub schedule: Schedule,
}

impl Settings {
    /// Returns the heading for the results of `shape`.
    #[must_use]
    pub fn title(&self, shape: Shape) -> String {
        let compression = if self.has_compression { ", compression on" } else { "" };
        format!(
            "{} groups, sustained {shape}{compression}{}",
            self.groups,
            self.schedule.load_suffix()
        )
    }

    pub(super) fn check(&self) -> Result<()> {
        for &shape in &self.shapes {
            if shape.readys > self.groups / shape.threads {
                let cause = "a thread has fewer groups than Readys per batch";
                let title = self.title(shape);
                return Err(format!("cannot run {title}: {cause}; raise --groups").into());
            }
        }
        Ok(())
    }
}

/// A named set of defaults.
#[derive(Clone, Copy, Debug, Default)]
enum Set {
    #[default]
    Local,
    Many,
    Modelled,
}

impl Set {
    fn settings(self) -> Settings {
        let schedule = |rounds, seconds| Schedule::new(rounds, Duration::from_secs(seconds));
        let one_thread = Shape::synced(1, 64);
        match self {
            Self::Local => Settings {
                groups: 1000,
                warm_mib: 700,
                shapes: vec![
                    one_thread,
                    Shape { payload: Payload::Json, ..Shape::synced(4, 100) },
                    Shape { sync: Sync::No, ..one_thread },
                ],
                entry_len: ENTRY_LEN,
                has_compression: false,
                schedule: schedule(5, 2),
            },
            Self::Many => Settings {
                groups: 100_000,
                warm_mib: 600,
                shapes: vec![Shape::synced(2, 64)],
                entry_len: ENTRY_LEN,
                has_compression: false,
                schedule: schedule(3, 15),
            },
            Self::Modelled => Settings {
                groups: 1000,
                warm_mib: 900,
                shapes: vec![
                    one_thread,
                    Shape::synced(3, 16),
                    Shape { pause: Duration::from_micros(2500), ..Shape::synced(4, 8) },
                ],
                entry_len: ENTRY_LEN,
                has_compression: false,
                schedule: schedule(3, 3),
            },
        }
    }
}

/// What the command line selects. `None` or an empty list means the value of the set.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    set: Set,
    groups: Vec<u32>,
    entry_len: Option<u16>,
    warm_mib: Option<u32>,
    shapes: Vec<Shape>,
    has_compression: bool,
    timing: Timing,
}

impl Selection {
    /// Applies one option. Returns `None` if it is unknown or its value is invalid.
    pub fn set(&mut self, option: &str, value: &str) -> Option<()> {
        match (option, value) {
            ("--set", "local") => self.set = Set::Local,
            ("--set", "many") => self.set = Set::Many,
            ("--set", "modelled") => self.set = Set::Modelled,
            ("--shape", _) => self.shapes.push(Shape::parse(value)?),
            ("--groups", _) => self.groups = list(value, positive)?,
            ("--entry-bytes", _) => self.entry_len = Some(positive(value)?),
            ("--warm-mib", _) => self.warm_mib = Some(value.parse().ok()?),
            ("--compression", "yes" | "no") => self.has_compression = value == "yes",
            _ => self.timing.set(option, value)?,
        }
        Some(())
    }

    /// Changes the defaults to those of a smoke test.
    pub fn shorten(&mut self) {
        self.warm_mib.get_or_insert(4);
        self.timing.rounds.get_or_insert(3);
        self.timing.span.get_or_insert(Duration::from_millis(200));
    }

    /// Returns the settings of each run.
    #[must_use]
    pub fn runs(&self) -> Vec<Settings> {
        let set = self.set.settings();
        let settings = Settings {
            groups: set.groups,
            entry_len: self.entry_len.unwrap_or(set.entry_len),
            warm_mib: self.warm_mib.unwrap_or(set.warm_mib),
            shapes: if self.shapes.is_empty() { set.shapes } else { self.shapes.clone() },
            has_compression: self.has_compression,
            schedule: self.timing.or(set.schedule),
        };
        if self.groups.is_empty() {
            return vec![settings];
        }
        self.groups.iter().map(|&groups| Settings { groups, ..settings.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_text_lists_the_shapes_of_each_set() {
        for set in [Set::Local, Set::Many, Set::Modelled] {
            let settings = set.settings();
            settings.check().unwrap();
            let shapes: Vec<_> = settings.shapes.iter().map(Shape::to_string).collect();
            assert!(USAGE.contains(&shapes.join("  ")), "{set:?}");
        }
    }

    #[test]
    fn options_override_the_set_in_any_order_and_invalid_values_are_rejected() {
        let mut selection = Selection::default();
        selection.set("--groups", "128,127").unwrap();
        selection.set("--set", "many").unwrap();
        let runs = selection.runs();
        assert_eq!((runs[0].groups, runs[0].warm_mib), (128, 600));
        assert!(runs[0].check().is_ok() && runs[1].check().is_err());
        for (option, value) in [("--groups", "0"), ("--set", "all"), ("--compression", "")] {
            assert_eq!(selection.set(option, value), None, "{option} {value}");
        }
    }
}
