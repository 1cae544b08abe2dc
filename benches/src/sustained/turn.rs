//! One contender's turn: its writer threads, and the purges that run beside them.

use std::{
    panic::resume_unwind,
    path::Path,
    sync::{
        OnceLock,
        mpsc::{Receiver, RecvTimeoutError, channel},
    },
    thread,
    time::{Duration, Instant},
};

use super::{
    Store,
    logs::{Logs, Payloads},
    shape::Shape,
};
use crate::{
    arrivals::{Arrivals, Pace},
    data::Rng,
    stats::Samples,
    store::Result,
    trial::{Start, Trial},
};

/// TiKV purges every ten seconds, which is longer than most turns.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Turn<'a> {
    /// A directory on the device whose counters are read.
    pub(super) dir: &'a Path,
    pub(super) store: &'a dyn Store,
    pub(super) logs: &'a Logs,
    pub(super) payloads: &'a Payloads,
    pub(super) shape: Shape,
    pub(super) pace: Pace,
}

impl Turn<'_> {
    /// Writes for `span`, or until each thread has written `batch_count_max` batches, and syncs.
    /// Each thread writes at least one batch.
    pub(super) fn run(&self, span: Duration, batch_count_max: usize) -> Result<Trial> {
        let end = &OnceLock::new();
        let first_arrival = &OnceLock::new();
        let threads = self.shape.threads as usize;
        // Nothing is sent. The channel disconnects when the last writer has ended.
        let (running, ended) = channel::<()>();
        let start = Start::now(self.dir);
        let samples = thread::scope(|scope| -> Result<Samples> {
            let spawn = |thread| {
                let running = running.clone();
                scope.spawn(move || {
                    let _running = running;
                    let start = *first_arrival.get_or_init(Instant::now);
                    let arrivals = Arrivals::new(self.pace, start, thread, threads);
                    self.write(thread, arrivals, batch_count_max, end)
                })
            };
            let writers: Vec<_> = (0..threads).map(spawn).collect();
            drop(running);
            // The writers continue during the last purge, so that no idle time counts against a store.
            let purged = self.purge(span, &ended);
            end.get_or_init(Instant::now);
            let mut samples = Samples::default();
            for writer in writers {
                samples.extend(writer.join().unwrap_or_else(|panic| resume_unwind(panic))?);
            }
            purged.map(|()| samples)
        })?;
        self.store.sync()?;
        Ok(start.finish(samples))
    }

    /// Purges at once and then periodically, until `span` has passed or the writers have ended.
    fn purge(&self, span: Duration, ended: &Receiver<()>) -> Result<()> {
        let started = Instant::now();
        loop {
            self.store.purge()?;
            let pause = PURGE_INTERVAL.min(span.saturating_sub(started.elapsed()));
            let has_writers = ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
            if !has_writers || started.elapsed() >= span {
                return Ok(());
            }
        }
    }

    /// Writes to the groups whose number is `thread` modulo the number of threads. Serves all
    /// requests that arrive before `end`.
    fn write(
        &self,
        thread: usize,
        mut arrivals: Arrivals,
        count_max: usize,
        end: &OnceLock<Instant>,
    ) -> Result<Samples> {
        let Shape { threads, readys: ready_count, payload, pause, sync } = self.shape;
        let threads = threads as usize;
        let own_count = self.logs.group_count() / threads;
        // Each turn draws other groups, or the rarely written ones would be the same in every turn.
        let mut rng = Rng::new(self.logs.next_seed());
        let mut drawn = Vec::new();
        let mut readys = Vec::new();
        let mut samples = Samples::default();
        loop {
            draw(&mut rng, ready_count as usize, own_count, &mut drawn);
            let groups = drawn.iter().map(|own| own * threads + thread);
            readys.clear();
            readys.extend(groups.map(|group| self.logs.next_ready(group, self.payloads, payload)));
            arrivals.serve(&mut samples, || self.store.write(&readys, sync))?;
            if end.get().is_some_and(|end| arrivals.next_at() >= *end) || samples.len() >= count_max
            {
                return Ok(samples);
            }
            if !pause.is_zero() && self.pace == Pace::FullSpeed {
                // An exponential distribution with the mean `pause`.
                thread::sleep(pause.mul_f64((1.0 - uniform(&mut rng)).ln().abs()));
            }
        }
    }
}

/// Fills `drawn` with `count` distinct numbers in ascending order. Each is `floor(u² × limit)` for
/// a uniform `u`.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "the product is in 0..limit, which is far below 2^53"
)]
fn draw(rng: &mut Rng, count: usize, limit: usize, drawn: &mut Vec<usize>) {
    assert!(count <= limit, "cannot draw {count} of {limit} groups");
    drawn.clear();
    while drawn.len() < count {
        let missing = count - drawn.len();
        drawn.extend((0..missing).map(|_| (uniform(rng).powi(2) * limit as f64) as usize));
        drawn.sort_unstable();
        drawn.dedup();
    }
}

/// Returns a number in `0..1`.
fn uniform(rng: &mut Rng) -> f64 {
    f64::from((rng.next_u64() >> 32) as u32) / (f64::from(u32::MAX) + 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_has_distinct_groups_and_half_of_the_draws_fall_on_a_quarter_of_them() {
        let mut rng = Rng::new(1);
        let mut drawn = Vec::new();
        draw(&mut rng, 8, 8, &mut drawn);
        assert_eq!(drawn, [0, 1, 2, 3, 4, 5, 6, 7]);
        draw(&mut rng, 10_000, 40_000_000, &mut drawn);
        let hot_count = drawn.partition_point(|&group| group < 10_000_000);
        assert!((4800..5200).contains(&hot_count), "{hot_count}");
    }
}
