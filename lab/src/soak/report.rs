//! Formats the final report as text, JSON or JUnit XML.

use std::{fmt::Write as _, time::Duration};

use serde_json::{Value, json};

use super::{
    End,
    progress::table,
    tally::{Tally, TestStats},
    target::Target,
    text::seconds,
};

/// The maximum number of failed seeds listed per test in the text summary.
const SEEDS_MAX: usize = 10;

/// The results of a soak.
pub(super) struct Result<'a> {
    pub(super) target: &'a Target,
    pub(super) tally: &'a Tally,
    pub(super) end: End,
    /// The elapsed time.
    pub(super) seconds: Duration,
}

impl Result<'_> {
    /// Formats the text summary.
    pub(super) fn summary(&self) -> String {
        let mut text = table(self.tally, usize::MAX, 200, false);
        for (test, stats) in self.tally.test_stats.iter().enumerate() {
            let seeds: Vec<String> =
                stats.failed.keys().take(SEEDS_MAX).map(u64::to_string).collect();
            let Some(first) = stats.failed.keys().next() else { continue };
            let more = stats.failed.len().saturating_sub(SEEDS_MAX);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            let (name, replay) = (&stats.name, self.target.replay(test, *first));
            let seeds = seeds.join(", ");
            writeln!(text, "{name} failed with seed {seeds}{more}\n  replay: {replay}")
                .expect("writing to a String cannot fail");
        }
        let (total, failed) = (self.tally.total(), self.tally.failed());
        let (time, end) = (seconds(self.seconds.as_secs_f64()), self.end.description());
        writeln!(text, "{total} runs, {failed} failed, {time}: {end}")
            .expect("writing to a String cannot fail");
        text
    }

    /// Formats the JSON report. `lab/README.md` lists its fields.
    pub(super) fn json(&self) -> String {
        let test = |(test, stats): (usize, &TestStats)| {
            let failure = |(seed, why): (&u64, &String)| {
                let kept = format!("failures/{}", self.target.file_name(test, *seed));
                let replay = self.target.replay(test, *seed);
                json!({ "seed": seed, "why": why, "replay": replay, "kept": kept })
            };
            json!({
                "name": stats.name,
                "passed": stats.passed,
                "failed": stats.failed.len(),
                "total": stats.total(),
                "mean_seconds": stats.mean(),
                "deviation_seconds": stats.deviation(),
                "failures": stats.failed.iter().map(failure).collect::<Vec<Value>>(),
            })
        };
        let end = match self.end {
            End::Done => "done",
            End::Failed => "failed",
            End::Time => "time",
            End::Stopped => "stopped",
        };
        let tests: Vec<Value> = self.tally.test_stats.iter().enumerate().map(test).collect();
        let document = json!({
            "soak": "raft-lab.soak/1",
            "target": self.target.describe(),
            "end": end,
            "seconds": self.seconds.as_secs_f64(),
            "total": self.tally.total(),
            "failed": self.tally.failed(),
            "tests": tests,
        });
        format!("{document:#}\n")
    }

    /// Formats the JUnit report. Each test has one case for all its passing runs, if there are any,
    /// and one case per failed seed.
    pub(super) fn junit(&self) -> String {
        let (mut cases, mut count) = (String::new(), 0_u64);
        for (test, stats) in self.tally.test_stats.iter().enumerate() {
            if stats.passed > 0 {
                count += 1;
                let name = match stats.failed.is_empty() {
                    true => stats.name.clone(),
                    false => format!("{} ({} seeds that pass)", stats.name, stats.passed),
                };
                let time = stats.mean() * stats.passed as f64;
                cases += &format!("    {}/>\n", case(&name, time));
            }
            for (seed, why) in &stats.failed {
                count += 1;
                let open_tag = case(&format!("{} (seed {seed})", stats.name), stats.mean());
                let replay = escaped(&self.target.replay(test, *seed));
                let why = escaped(why);
                cases += &format!(
                    "    {open_tag}>\n      <failure message=\"{why}\">{replay}</failure>\n    \
                     </testcase>\n"
                );
            }
        }
        let (failed, time) = (self.tally.failed(), self.seconds.as_secs_f64());
        let counts = format!("tests=\"{count}\" failures=\"{failed}\" time=\"{time:.3}\"");
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites {counts}>\n  \
             <testsuite name=\"raft-lab soak\" errors=\"0\" skipped=\"0\" {counts}>\n{cases}  \
             </testsuite>\n</testsuites>\n"
        )
    }
}

fn case(name: &str, time: f64) -> String {
    let (name, time) = (escaped(name), format!("{time:.3}"));
    format!("<testcase classname=\"soak\" name=\"{name}\" time=\"{time}\"")
}

/// Escapes text for XML. Replaces control characters, most of which XML does not allow.
pub(super) fn escaped(text: &str) -> String {
    let mut to = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => to.push_str("&amp;"),
            '<' => to.push_str("&lt;"),
            '>' => to.push_str("&gt;"),
            '"' => to.push_str("&quot;"),
            '\t' | '\n' => to.push(c),
            c if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => to.push('\u{fffd}'),
            c => to.push(c),
        }
    }
    to
}
