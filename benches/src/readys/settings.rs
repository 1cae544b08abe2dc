//! The parameters of the workload, and their command-line options.

use std::fmt;

use crate::{shape::Shape, store::Result};

/// The help text for the options that [`Selection::set`] accepts.
pub const USAGE: &str = "\
options of readys; a list runs each of its values:
  --groups 1000,10000    the number of groups
  --batch 64             the groups per batch, such as 8,64,256
  --writers 1            the threads that write, each to its own groups, such as 1,4
  --entry 256B           the size of an entry, such as 256B,4KiB
  --choice skewed        how groups are drawn: skewed (floor(u³ × groups)) or uniform
  --commit-index no      whether every Ready also stores a commit index: yes or no
  --scrub yes            whether hardlog's scrubber runs: yes or no
  --purge-mib 512        raft-engine's purge threshold
  --mib 1200             the payload per round";

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The number of groups.
    pub groups: u32,
    /// The number of groups in each batch.
    pub batch_groups: u32,
    /// The number of threads that write.
    pub writers: u32,
    /// The size of each payload in bytes.
    pub entry_len: usize,
    /// Whether groups with low numbers are written more often.
    pub is_skewed: bool,
    /// Whether every Ready stores a commit index.
    pub has_commit: bool,
    /// Whether hardlog's scrubber runs, as it does by default.
    pub has_scrubber: bool,
    /// raft-engine's purge threshold in MiB.
    pub purge_mib: u32,
    /// The total payload in MiB.
    pub mib: u32,
}

impl Settings {
    /// The workload that the manual reports.
    pub const DEFAULT: Self = Self {
        groups: 1000,
        batch_groups: 64,
        writers: 1,
        entry_len: 256,
        is_skewed: true,
        has_commit: false,
        has_scrubber: true,
        purge_mib: 512,
        mib: 1200,
    };

    pub(super) const fn batch(&self) -> Shape {
        Shape { count: self.batch_groups as usize, len: self.entry_len }
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.batch_groups > self.groups / self.writers {
            let advice = "lower --batch or --writers, or raise --groups";
            return Err(format!("cannot run {self}: {advice}").into());
        }
        if !self.batch().is_valid() {
            return Err(format!("cannot run {self}: lower --batch or --entry").into());
        }
        Ok(())
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let choice = if self.is_skewed { "skewed" } else { "uniform" };
        let commit = if self.has_commit { " with commit index" } else { "" };
        let scrubber = if self.has_scrubber { "" } else { ", no scrubber" };
        let Self { groups, mib, .. } = self;
        write!(
            f,
            "readys of {groups} {choice} groups, {}{commit}, {mib} MiB{scrubber}",
            self.batch()
        )?;
        if self.writers > 1 {
            write!(f, ", {} writers", self.writers)?;
        }
        if self.purge_mib != Self::DEFAULT.purge_mib {
            write!(f, ", purge at {} MiB", self.purge_mib)?;
        }
        Ok(())
    }
}

/// The values that the command line selects for each parameter. An empty list means the default.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    groups: Vec<u32>,
    batch_groups: Vec<u32>,
    writers: Vec<u32>,
    entry_len: Vec<usize>,
    is_skewed: Vec<bool>,
    has_commit: Vec<bool>,
    has_scrubber: Vec<bool>,
    purge_mib: Vec<u32>,
    mib: Vec<u32>,
}

impl Selection {
    /// Applies one option. Returns `None` if it is unknown or its value is invalid.
    pub fn set(&mut self, option: &str, value: &str) -> Option<()> {
        fn list<T>(value: &str, parse: impl Fn(&str) -> Option<T>) -> Option<Vec<T>> {
            value.split(',').map(parse).collect()
        }
        let positive = |word: &str| word.parse().ok().filter(|&number| number > 0);
        let len = |word: &str| word.parse().ok().filter(|s: &Shape| s.count == 1).map(|s| s.len);
        let either = |yes, no| list(value, |word| (word == yes || word == no).then(|| word == yes));
        match option {
            "--groups" => self.groups = list(value, positive)?,
            "--batch" => self.batch_groups = list(value, positive)?,
            "--writers" => self.writers = list(value, positive)?,
            "--entry" => self.entry_len = list(value, len)?,
            "--choice" => self.is_skewed = either("skewed", "uniform")?,
            "--commit-index" => self.has_commit = either("yes", "no")?,
            "--scrub" => self.has_scrubber = either("yes", "no")?,
            "--purge-mib" => self.purge_mib = list(value, positive)?,
            "--mib" => self.mib = list(value, positive)?,
            _ => return None,
        }
        Some(())
    }

    /// Returns every combination of the selected values. A quick run has smaller defaults.
    #[must_use]
    pub fn combinations(&self, is_quick: bool) -> Vec<Settings> {
        let base = Settings::DEFAULT;
        let mut all = if is_quick {
            vec![Settings { mib: 16, ..base }]
        } else if self.groups.is_empty() {
            vec![base, Settings { groups: 10_000, ..base }]
        } else {
            vec![base]
        };
        vary(&mut all, &self.groups, |of| &mut of.groups);
        vary(&mut all, &self.batch_groups, |of| &mut of.batch_groups);
        vary(&mut all, &self.writers, |of| &mut of.writers);
        vary(&mut all, &self.entry_len, |of| &mut of.entry_len);
        vary(&mut all, &self.is_skewed, |of| &mut of.is_skewed);
        vary(&mut all, &self.has_commit, |of| &mut of.has_commit);
        vary(&mut all, &self.has_scrubber, |of| &mut of.has_scrubber);
        vary(&mut all, &self.purge_mib, |of| &mut of.purge_mib);
        vary(&mut all, &self.mib, |of| &mut of.mib);
        all
    }
}

/// Replaces each element of `all` by one copy per value, unless there are no values.
fn vary<T: Copy>(all: &mut Vec<Settings>, values: &[T], field: fn(&mut Settings) -> &mut T) {
    if values.is_empty() {
        return;
    }
    for mut settings in std::mem::take(all) {
        for &value in values {
            *field(&mut settings) = value;
            all.push(settings);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_multiply_and_invalid_values_are_rejected() {
        let mut selection = Selection::default();
        selection.set("--batch", "8,256").unwrap();
        selection.set("--choice", "uniform").unwrap();
        let all = selection.combinations(false);
        let shapes: Vec<_> = all.iter().map(|of| (of.groups, of.batch_groups)).collect();
        assert_eq!(shapes, [(1000, 8), (1000, 256), (10_000, 8), (10_000, 256)]);
        assert!(all.iter().all(|of| !of.is_skewed && of.check().is_ok()));
        for (option, value) in [("--batch", "0"), ("--entry", "2x1B"), ("--choice", "")] {
            assert_eq!(selection.set(option, value), None, "{option} {value}");
        }
        assert!(Settings { groups: 63, ..Settings::DEFAULT }.check().is_err());
    }
}
