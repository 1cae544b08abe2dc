//! Reports the failures of background tasks, which no caller sees.
//!
//! Each failure is counted. A task is retried at least once a second, so the pause between its
//! warnings doubles for as long as it keeps failing.

use std::{
    collections::BTreeMap,
    fmt::Display,
    path::PathBuf,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::{fs::Fs, metrics};

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// A task counts as recovered once it has not failed for this long.
const RECOVERED_AFTER: Duration = Duration::from_secs(60);

/// Counts and logs the failure of a task in the directory of `fs`.
pub(crate) fn report(fs: &dyn Fs, task: &'static str, error: &dyn Display) {
    static FAILING: Mutex<BTreeMap<Key, Failures>> = Mutex::new(BTreeMap::new());
    metrics::count(metrics::BACKGROUND_FAILURES, 1);
    let key = (fs.root().to_owned(), task);
    let due =
        record(&mut FAILING.lock().unwrap_or_else(PoisonError::into_inner), key, Instant::now());
    if let Some(failures) = due {
        let log = fs.root().display();
        tracing::warn!(%log, task, failures, %error, "a background task failed; retrying later");
    }
}

/// A directory and the name of a task.
type Key = (PathBuf, &'static str);

struct Failures {
    count: u64,
    last: Instant,
    next_warning: Instant,
    pause: Duration,
}

/// Records a failure. Returns the task's failures so far if a warning is due.
fn record(tasks: &mut BTreeMap<Key, Failures>, key: Key, now: Instant) -> Option<u64> {
    tasks.retain(|_, failures| now - failures.last < RECOVERED_AFTER);
    let first = Failures { count: 0, last: now, next_warning: now, pause: PAUSE_MIN };
    let failures = tasks.entry(key).or_insert(first);
    failures.count += 1;
    failures.last = now;
    if now < failures.next_warning {
        return None;
    }
    failures.next_warning = now + failures.pause;
    failures.pause = PAUSE_MAX.min(2 * failures.pause);
    Some(failures.count)
}

#[cfg(test)]
pub(crate) mod test_events;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_back_off_for_each_task_until_it_recovers() {
        let start = Instant::now();
        let mut tasks = BTreeMap::new();
        let mut fail = |task, second| {
            record(&mut tasks, ("log".into(), task), start + Duration::from_secs(second))
        };
        let warned: Vec<u64> = (0..100).filter_map(|second| fail("delete", second)).collect();
        assert_eq!(warned, [1, 2, 4, 8, 16, 32, 64]);
        assert_eq!(fail("rewrite", 100), Some(1));
        assert_eq!(fail("delete", 200), Some(1));
    }
}
