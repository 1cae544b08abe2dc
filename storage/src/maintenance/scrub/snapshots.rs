//! Verifies each group's marked snapshot, so that a damaged one can be replaced before a restart or
//! a follower needs it. `Log::damaged_snapshot` reports the result.
//!
//! One turn reads about as much as a segment holds, so a large snapshot delays neither the segments
//! nor the other groups. No file stays open between turns.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use super::{
    is_stopped, pause, read_time,
    schedule::{RESCRUB_INTERVAL, RETRY_INTERVAL},
};
use crate::{
    core::Core,
    entry::EntryId,
    error::{Error, Result},
    fs::{
        paced::IO_STEP,
        reread::{FAILURES_MAX, RETRY_PAUSE},
    },
    layout::SnapshotName,
    metrics,
    read::published::PublishedLog,
    snapshot::scrubs::ScrubRecord,
};

/// The most groups that one turn examines, so that its cost does not depend on their number.
const GROUPS_PER_TURN: usize = 1024;

/// Visits the groups in rotation.
#[derive(Debug, Default)]
pub(super) struct SnapshotScrubber {
    /// The position of the next group to visit among all groups.
    position: usize,
}

impl SnapshotScrubber {
    /// Continues with the next snapshot that is due at `now`. Returns whether there was one.
    pub(super) fn take_turn(&mut self, core: &Core, now: Instant) -> bool {
        let Some(turn) = self.next_due(core, now) else { return false };
        self.position += 1;
        turn.run();
        true
    }

    /// Advances to the next group whose snapshot is due.
    pub(super) fn next_due<'a>(&mut self, core: &'a Core, now: Instant) -> Option<Turn<'a>> {
        let logs = core.logs();
        (0..logs.len().min(GROUPS_PER_TURN)).find_map(|_| {
            self.position %= logs.len();
            let turn = Turn::due(core, &logs[self.position], now);
            self.position += usize::from(turn.is_none());
            turn
        })
    }
}

/// Verifies all marked snapshots from their start, whether or not they are due.
pub(crate) fn scrub_all(core: &Core) {
    let now = Instant::now();
    for log in core.logs().iter() {
        if let Some(id) = marked(log) {
            core.snapshots.scrubs().forget(SnapshotName::new(log.number, id));
        }
        while let Some(turn) = Turn::due(core, log, now).filter(|_| !is_stopped(core)) {
            turn.run();
        }
    }
}

fn marked(log: &PublishedLog) -> Option<EntryId> {
    log.version().state.mark.map(|mark| mark.id)
}

/// One turn of one snapshot.
pub(super) struct Turn<'a> {
    core: &'a Core,
    log: Weak<PublishedLog>,
    id: EntryId,
    name: SnapshotName,
    record: ScrubRecord,
    now: Instant,
}

impl<'a> Turn<'a> {
    fn due(core: &'a Core, log: &Arc<PublishedLog>, now: Instant) -> Option<Self> {
        let id = marked(log)?;
        let name = SnapshotName::new(log.number, id);
        let record = core.snapshots.scrubs().begin(name);
        let is_due = record.due_at.is_none_or(|due_at| due_at <= now);
        is_due.then(|| Self { core, log: Arc::downgrade(log), id, name, record, now })
    }

    fn run(mut self) {
        let result = self.verify_chunks();
        let has_device_error = result.as_ref().is_err_and(Error::is_unreadable);
        let failure_count = if has_device_error { self.record.failure_count + 1 } else { 0 };
        let continued = |pause: Option<Duration>| ScrubRecord {
            failure_count,
            due_at: pause.map(|pause| self.now.max(Instant::now()) + pause),
            ..self.record
        };
        let finished = |is_damaged| ScrubRecord {
            due_at: Some(self.now + RESCRUB_INTERVAL),
            is_damaged,
            ..ScrubRecord::default()
        };
        let record = match &result {
            Ok(true) => finished(false),
            Ok(false) => continued(None),
            Err(_) if has_device_error && failure_count < FAILURES_MAX => {
                continued(Some(RETRY_PAUSE))
            }
            Err(error) if error.shows_loss() => finished(true),
            Err(_) => continued(Some(RETRY_INTERVAL)),
        };
        // The file of a snapshot that is no longer marked may have been deleted.
        let is_current = self.core.snapshots.scrubs().update(self.name, record) && self.is_marked();
        let Some(error) = result.err().filter(|_| is_current) else { return };
        let error = format_args!("{error:#}");
        if record.is_damaged {
            tracing::error!(%error, "scrub found the marked snapshot damaged; it must be replaced");
        } else {
            tracing::warn!(%error, "scrub postponed: cannot read the marked snapshot");
        }
    }

    /// Verifies the next chunks at the scrubber's rate. Returns whether it reached the end.
    fn verify_chunks(&mut self) -> Result<bool> {
        let started = Instant::now();
        let mut reader = self.core.snapshots.of_group(self.name.group).open_for_scrub(self.id)?;
        let step_len = usize::try_from(IO_STEP).expect("a step is small");
        let rate = self.core.options.scrub_rate;
        let mut read_len = 0;
        while self.record.next_chunk < reader.chunk_count() {
            // A deleted snapshot occupies its space until the turn ends.
            let is_cancelled = is_stopped(self.core) || !self.is_marked();
            if read_len >= self.core.options.segment_size || is_cancelled {
                return Ok(false);
            }
            reader.load_in_steps(self.record.next_chunk, step_len, |len| {
                metrics::count(metrics::SCRUBBED_BYTES, len);
                read_len += len;
                if rate > 0 {
                    pause(self.core, started, read_time(read_len, rate), || !self.is_marked());
                }
            })?;
            self.record.next_chunk += 1;
        }
        Ok(true)
    }

    fn is_marked(&self) -> bool {
        self.log.upgrade().is_some_and(|log| marked(&log) == Some(self.id))
    }
}
