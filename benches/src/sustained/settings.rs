//! The parameters of a run, and their command-line options.

use std::time::Duration;

use super::shape::{Payload, Shape};
use crate::{
    cli::{Timing, positive},
    rounds::Schedule,
    store::{Result, Sync},
};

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
#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum Set {
    /// 1,000 groups, 700 MiB, 5 rounds of 2 s; 1,64,noise,0,sync 4,100,json,0,sync
    /// 1,64,noise,0,nosync
    #[default]
    Local,
    /// 100,000 groups, 600 MiB, 3 rounds of 15 s; 2,64,noise,0,sync
    Many,
    /// For a modelled volume: 1,000 groups, 900 MiB, 3 rounds of 3 s; 1,64,noise,0,sync
    /// 3,16,noise,0,sync 4,8,noise,2500,sync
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
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Options of sustained")]
pub struct Selection {
    /// The defaults of the other options, and of --rounds and --seconds.
    #[arg(long, value_enum, default_value_t)]
    set: Set,
    /// The numbers of groups, such as 10,1000; each has its own run.
    #[arg(long, value_delimiter = ',', value_parser = positive::<u32>)]
    pub groups: Vec<u32>,
    /// The length of each payload, up to 65,535 (default: 256).
    #[arg(long = "entry-bytes", value_parser = positive::<u16>)]
    entry_len: Option<u16>,
    /// The payload that each store receives first.
    #[arg(long)]
    warm_mib: Option<u32>,
    /// THREADS,READYS,noise|json,PAUSE_US,sync|nosync: each thread writes that many Readys per
    /// batch, and then pauses for that long on average; may be repeated.
    #[arg(long = "shape", value_parser = |text: &str| Shape::parse(text).ok_or("see --help"))]
    pub shapes: Vec<Shape>,
    /// Whether hardlog's compression is on (default: no).
    #[arg(long, value_parser = ["yes", "no"])]
    compression: Option<String>,
    /// The rounds, which the program shares with its other workloads.
    #[arg(skip)]
    pub timing: Timing,
}

impl Selection {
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
            has_compression: self.compression.as_deref() == Some("yes"),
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
            let value = clap::ValueEnum::to_possible_value(&set).unwrap();
            assert!(value.get_help().unwrap().to_string().ends_with(&shapes.join(" ")), "{set:?}");
        }
    }

    #[test]
    fn options_override_the_set() {
        let runs =
            Selection { groups: vec![128, 127], set: Set::Many, ..Selection::default() }.runs();
        assert_eq!((runs[0].groups, runs[0].warm_mib), (128, 600));
        assert!(runs[0].check().is_ok() && runs[1].check().is_err());
    }
}
