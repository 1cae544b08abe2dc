//! Commit latency while another thread trims a large log or writes a large snapshot.
//!
//! One writer syncs every write through three phases: undisturbed, a trim, and a snapshot. A
//! disturbed phase lasts exactly as long as its disturbance, so its length differs between
//! contenders. The writer waits for each commit, so a long stall is only one sample and may not
//! show in a percentile. The tables therefore include the maximum.

use std::{
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog_benches::{
    measure::Plan,
    rounds::Rounds,
    shape::Shape,
    stats::Samples,
    table::time,
    trial::{Trial, median_of},
};

use self::subjects::{Create, SUBJECTS, Subject};
use super::{Comparison, note};
use crate::{
    store::{Result, named},
    table::{ResultTable, Row},
};

mod subjects;

const DEFAULT_SHAPE: Shape = Shape { count: 1, len: 4 << 10 };

/// One round of one contender: the undisturbed phase, the trim and the snapshot.
struct Round([Trial; 3]);

impl AsRef<Trial> for Round {
    fn as_ref(&self) -> &Trial {
        &self.0[0]
    }
}

/// Runs the workload on the raw disk, hardlog and raft-engine. Returns one table per phase and
/// batch shape.
///
/// # Errors
/// Returns any store or I/O error.
pub fn run(of: &Comparison) -> Result<Vec<ResultTable>> {
    let is_selected =
        |name: &str| named(name).is_none() || of.kinds.iter().any(|kind| kind.name == name);
    let subjects: Vec<_> = SUBJECTS.into_iter().filter(|(name, _)| is_selected(name)).collect();
    let mib = of.mib();
    let mut tables = Vec::new();
    for &shape in of.shapes_or(&[DEFAULT_SHAPE]) {
        note(&format!("disturbed, {shape}"));
        let trial = |contender: usize| one(&of.plan, subjects[contender].1, mib, &shape.payloads());
        let Rounds { by_contender, disturbance } = of.plan.schedule().run(subjects.len(), trial)?;
        let all: Vec<_> = subjects.iter().map(|(name, _)| *name).zip(by_contender).collect();
        let phases =
            ["undisturbed".into(), format!("trim of {mib} MiB"), format!("snapshot of {mib} MiB")];
        for (phase, name) in phases.iter().enumerate() {
            tables.push(table(
                format!("{shape} + sync, {name} (rounds: {disturbance})"),
                phase,
                &all,
            ));
        }
    }
    Ok(tables)
}

fn one(plan: &Plan, create: Create, mib: u64, payloads: &[Bytes]) -> Result<Round> {
    let scratch = plan.scratch()?;
    let subject = &*create(scratch.path(), mib)?;
    // Let the subject finish its background work after the fill.
    thread::sleep(plan.span() / 4);
    subject.commit(payloads)?;
    let writer = Writer { subject, payloads };
    let undisturbed = writer.commit_for(plan.span())?;
    let trim = writer.commit_during("trim", || subject.trim())?;
    writer.commit_for(plan.span() / 4)?;
    let snapshot = writer.commit_during("snapshot", || subject.snapshot(mib))?;
    Ok(Round([undisturbed, trim, snapshot]))
}

/// Commits to a subject and records every commit.
struct Writer<'a> {
    subject: &'a dyn Subject,
    payloads: &'a [Bytes],
}

impl Writer<'_> {
    fn commit_for(&self, span: Duration) -> Result<Trial> {
        let end = Instant::now() + span;
        self.commit_until(|| Instant::now() >= end)
    }

    /// Commits for as long as `disturb` runs on another thread.
    fn commit_during(
        &self,
        name: &str,
        disturb: impl FnOnce() -> Result<()> + Send,
    ) -> Result<Trial> {
        thread::scope(|scope| {
            let disturbance = scope.spawn(disturb);
            let trial = self.commit_until(|| disturbance.is_finished())?;
            disturbance.join().map_err(|_| format!("the {name} thread panicked"))??;
            Ok(trial)
        })
    }

    /// Commits at least once, and then until `is_done` returns `true`.
    fn commit_until(&self, is_done: impl Fn() -> bool) -> Result<Trial> {
        let (start, mut samples) = (Instant::now(), Samples::default());
        while samples.is_empty() || !is_done() {
            let at = Instant::now();
            self.subject.commit(self.payloads)?;
            samples.push(at.elapsed());
        }
        Ok(Trial::of(samples, start.elapsed().as_secs_f64()))
    }
}

fn table(name: String, phase: usize, all: &[(&'static str, Vec<Round>)]) -> ResultTable {
    let rows = all.iter().map(|(name, rounds)| {
        let trials: Vec<Trial> = rounds.iter().map(|round| round.0[phase].clone()).collect();
        let mut cells = vec![
            format!("{:.2}", median_of(&trials, |trial| trial.seconds)),
            format!("{:.0}", median_of(&trials, Trial::rate)),
        ];
        let at = |part| time(median_of(&trials, |trial| trial.samples.percentile(part)));
        cells.extend([0.5, 0.99, 0.999, 1.0].map(at));
        let tail = |trial: &Trial| trial.samples.percentile(0.999);
        let ratio = |round: &Round| tail(&round.0[phase]) / tail(&round.0[0]);
        Row { name, cells, ratios: rounds.iter().map(ratio).collect() }
    });
    let columns = &["seconds", "writes/s", "p50", "p99", "p99.9", "max"];
    ResultTable { name, columns, ratio: "p99.9 ÷ undisturbed", rows: rows.collect() }
}
