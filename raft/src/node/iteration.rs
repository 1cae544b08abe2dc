//! The order in which the Raft thread passes time and input to the driver. The simulator runs it
//! too.

use crate::error::Error;

/// The maximum missed ticks to replay after the thread was delayed. With more, a paused node would
/// start an election before reading the messages that arrived in the meantime.
const LATE_TICKS_MAX: u32 = 3;

/// One iteration of the Raft thread, on a real or a virtual clock.
pub(crate) trait Iteration {
    /// Returns whether a tick is due, and if so moves the timer to the next one.
    fn take_due_tick(&mut self) -> bool;

    /// Reports one tick to the driver.
    fn tick(&mut self);

    /// Tells the driver that time was lost, and restarts the timer.
    fn skip_missed_ticks(&mut self);

    /// Passes the queued reports, messages and requests to the driver.
    fn feed(&mut self) -> Result<(), Error>;

    /// Reports the due ticks and then the input. Returns whether a tick was due.
    ///
    /// Time comes first: a promise to the leader must not start before the ticks that preceded its
    /// heartbeat, and a lease that has expired must not serve the queued reads.
    fn run(&mut self) -> Result<bool, Error> {
        let mut due_ticks = 0;
        while self.take_due_tick() {
            due_ticks += 1;
            if due_ticks <= LATE_TICKS_MAX { self.tick() } else { self.skip_missed_ticks() }
        }
        self.feed()?;
        Ok(due_ticks > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the steps of a thread that is `due_ticks` late.
    struct Late {
        due_ticks: u32,
        steps: Vec<&'static str>,
    }

    impl Iteration for Late {
        fn take_due_tick(&mut self) -> bool {
            let is_due = self.due_ticks > 0;
            self.due_ticks -= u32::from(is_due);
            is_due
        }

        fn tick(&mut self) {
            self.steps.push("tick");
        }

        fn skip_missed_ticks(&mut self) {
            self.due_ticks = 0;
            self.steps.push("skip");
        }

        fn feed(&mut self) -> Result<(), Error> {
            self.steps.push("feed");
            Ok(())
        }
    }

    #[test]
    fn a_late_thread_reports_time_before_it_reads_any_input() {
        let mut late = Late { due_ticks: 10, steps: Vec::new() };
        assert!(late.run().unwrap());
        assert_eq!(late.steps, ["tick", "tick", "tick", "skip", "feed"]);
    }
}
