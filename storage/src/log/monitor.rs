//! Reports a stalled disk: a query on each handle, a gauge and a warning.
//!
//! The monitor has its own thread because the other threads block on a stalled disk.

use std::time::Duration;

use super::Syncer;
use crate::{core::wake::Wake, metrics, write::Wal};

const INTERVAL: Duration = Duration::from_millis(500);
/// The age at which the first warning is logged. Warnings repeat whenever the age has doubled.
const STALL: Duration = Duration::from_secs(1);

/// The monitor thread. Runs until `wake` is stopped.
pub(super) fn run(wal: &Wal, wake: &Wake) {
    let mut threshold = STALL;
    let mut previous = Duration::ZERO;
    metrics::oldest_pending_io(previous);
    while wake.wait(INTERVAL) {
        let age = wal.read_shared.pending_io.oldest().unwrap_or_default();
        // All logs in a process share the gauge. Set it only after a change, so that an idle log
        // does not overwrite the value of a stalled one.
        if age != previous {
            metrics::oldest_pending_io(age);
        }
        if age >= threshold {
            let log = wal.fs.root().display();
            tracing::warn!(
                %log,
                ?age,
                "a write or sync is stalled and blocks commits; check the disk"
            );
            threshold = 2 * age;
        } else if age < STALL {
            threshold = STALL;
        }
        previous = age;
    }
    if !previous.is_zero() {
        metrics::oldest_pending_io(Duration::ZERO);
    }
}

impl Syncer {
    /// See [`LogReader::oldest_pending_io`](crate::LogReader::oldest_pending_io).
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<Duration> {
        self.wal.read_shared.pending_io.oldest()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc::channel};

    use crate::{Log, Options, fs::sim::SimFs};

    #[test]
    fn every_call_of_a_write_sync_or_rotation_is_visible_while_it_runs() {
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(256 << 10).background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        let (reader, (observe, observed)) = (log.reader(), channel());
        // The hook runs inside the call, with the engine's locks held.
        fs.on_step(move |_, step| {
            observe.send((step.to_string(), reader.oldest_pending_io())).unwrap();
        });
        while log.incarnation() < 4 {
            log.append_commands(1, [vec![7; 9000]]).unwrap();
            log.trim_prefix(log.next_log_index() - 1).unwrap();
            log.reclaim().unwrap();
            assert_eq!(log.oldest_pending_io(), None);
        }
        fs.clear_hook();
        let steps: Vec<_> = observed.try_iter().collect();
        assert!(steps.len() > 100);
        assert_eq!(steps.iter().find(|(_, age)| age.is_none()), None);
    }
}
