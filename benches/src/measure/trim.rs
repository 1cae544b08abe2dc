//! Measures the cost of trimming half of a log, net of the unavoidable syncs and unlinks.

use std::{fs, path::Path, time::Instant};

use hardlog::{Log, Options};

use super::Plan;
use crate::{
    data::{Content, link, segments},
    raw::RawFile,
    stats::median,
    table::{Figure, Target, time},
};

/// Trims the first half of several copies of a closed log and reclaims their segment files.
#[must_use]
pub fn trim_half(plan: &Plan, log: &Path, content: Content) -> Vec<Figure> {
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds.max(7) {
        rounds.push(once(plan, log, content));
    }
    let median_of = |pick: fn(&[f64; 3]) -> f64| median(rounds.iter().map(pick).collect());
    let name = format!("trim_prefix of half of {} MiB", content.bytes >> 20);
    let figure = |name, engine: f64, raw: f64, value: f64, target| Figure {
        name,
        engine: time(engine),
        raw: if raw > 0.0 { time(raw) } else { "–".into() },
        value,
        unit: "ms",
        target,
    };
    vec![
        figure(
            format!("{name}, the call"),
            median_of(|r| r[0]),
            0.0,
            median_of(|r| r[0]) / 1e6,
            Target::ReportOnly,
        ),
        figure(
            format!("{name} and reclaim, beyond syncs and unlinks"),
            median_of(|r| r[1]),
            median_of(|r| r[2]),
            median_of(|r| r[1] - r[2]) / 1e6,
            Target::AtMost(2.0),
        ),
    ]
}

/// Returns three times in nanoseconds: `trim_prefix` alone, `trim_prefix` plus `reclaim`, and the
/// same syncs and unlinks without the log.
fn once(plan: &Plan, log: &Path, content: Content) -> [f64; 3] {
    let scratch = plan.scratch();
    let (ours, bare) = (scratch.path().join("ours"), scratch.path().join("bare"));
    link(log, &ours).expect("hard-linking the log should succeed");
    // Disable background threads so that the timed calls do all the work.
    let options = Options::new().background(false).scrub_rate(0);
    let (mut engine, _) = Log::open(&ours, options).expect("the log should open");
    engine.sync().expect("benchmark I/O should succeed");
    let before = segments(&ours).expect("the log should be readable").len();
    let started = Instant::now();
    engine.trim_prefix(content.entries() / 2).expect("benchmark I/O should succeed");
    let call = started.elapsed();
    engine.reclaim().expect("benchmark I/O should succeed");
    let total = started.elapsed();
    let gone = before - segments(&ours).expect("the log should be readable").len();
    assert!(gone > 0, "the trim removed no file");

    link(log, &bare).expect("hard-linking the log should succeed");
    let mut raw =
        RawFile::create(&bare.join("raw"), 1 << 20).expect("the disk should have free space");
    let found = segments(&bare).expect("the log should be readable");
    let started = Instant::now();
    // Two synced writes: the trim record, and the marker that records it as durable.
    for _ in 0..2 {
        raw.append(&[1; 128]).and_then(|()| raw.sync()).expect("benchmark I/O should succeed");
    }
    for path in &found[..gone] {
        fs::remove_file(path).expect("unlinking the segment should succeed");
        let _ = fs::remove_file(path.with_extension("idx"));
    }
    let limit = started.elapsed();
    [call, total, limit].map(|took| took.as_secs_f64() * 1e9)
}
