//! Retains the log for followers that are catching up.
//!
//! Without this, a busy leader trims the entries after a snapshot before the follower has received
//! them, and the follower needs one snapshot after another. Retention starts when a follower is
//! sent a snapshot, or responds but lags. It ends when the follower has caught up, stays silent for
//! too long, or needs more than [`Policy::catch_up_bytes_max`](crate::Policy::catch_up_bytes_max).

use std::collections::{BTreeMap, BTreeSet};

use hardlog::Index;

use super::{Driver, Output};
use crate::{core::progress::Progress, message::NodeId, tasks::TransferTask};

/// The default limit is this multiple of the snapshot's size, but at least [`DEFAULT_BYTES_MIN`].
const DEFAULT_SNAPSHOT_FACTOR: u64 = 2;
const DEFAULT_BYTES_MIN: u64 = 64 << 20;
/// Election timeouts for which a silent follower keeps its entries, so that it can reconnect.
const UNRESPONSIVE_TIMEOUTS_MAX: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct Retention {
    followers: BTreeMap<NodeId, RetainedRange>,
    /// Some entries are no longer retained, and the log has not been trimmed since.
    trim_is_due: bool,
}

/// The entries that are kept for one follower.
#[derive(Clone, Copy, Debug)]
struct RetainedRange {
    /// The first entry that the follower needs.
    first_index: Index,
    /// The snapshot against which the limit was last checked.
    checked_index: Index,
    /// The follower needs more bytes than the limit allows, so its entries are no longer kept.
    over_limit: bool,
}

impl RetainedRange {
    fn new(first_index: Index) -> Self {
        Self { first_index, checked_index: 0, over_limit: false }
    }
}

impl Retention {
    /// A follower is being sent the snapshot at `index`. An existing range stays, because the
    /// follower may still be installing an earlier snapshot whose transfer timed out.
    pub(super) fn sends_snapshot(&mut self, to: NodeId, index: Index, log_first_index: Index) {
        let is_usable =
            |range: &RetainedRange| !range.over_limit && range.first_index >= log_first_index;
        if !self.followers.get(&to).is_some_and(is_usable) {
            self.followers.insert(to, RetainedRange::new(index + 1));
        }
    }

    /// The first index that must not be trimmed.
    pub(super) fn floor(&self) -> Index {
        let ranges = self.followers.values().filter(|range| !range.over_limit);
        ranges.map(|range| range.first_index).min().unwrap_or(Index::MAX)
    }
}

impl Driver {
    pub(super) fn tick_retention(&mut self, out: &mut Output) {
        self.update_ranges();
        let mut given_up = self.enforce_retention_limit();
        // A transfer keeps the file of an older snapshot open, and the entries after it in the log.
        if self.needs_space(self.log.first_log_index()) {
            given_up.extend(self.transfers.before(self.snapshot_index()));
        }
        for to in given_up {
            self.retention.trim_is_due = true;
            self.transfers.remove(to);
            self.core.snapshot_failed(to);
            out.transfer_tasks.push(TransferTask::Close { to });
        }
        if self.retention.trim_is_due {
            self.retention.trim_is_due = !self.trim_to_snapshot();
        }
    }

    fn update_ranges(&mut self) {
        let (config, first) = (self.core.config(), self.log.first_log_index());
        let snapshot_index = self.log.snapshot_mark().map_or(0, |mark| mark.id.index);
        let silent_max = config.election_ticks_max.saturating_mul(UNRESPONSIVE_TIMEOUTS_MAX);
        let mut previous = std::mem::take(&mut self.retention.followers);
        for (id, peer) in self.core.followers().into_iter().flatten() {
            let replicates = matches!(peer.progress, Progress::Replicate { .. });
            let is_done = replicates && peer.has_caught_up() && peer.matched >= snapshot_index;
            if is_done || peer.leaving.is_some() || peer.quiet_ticks() > silent_max {
                continue;
            }
            let needed = peer.matched + 1;
            let responds = peer.quiet_ticks() <= 2 * config.heartbeat_ticks;
            let lags = replicates && responds && !peer.has_caught_up() && needed >= first;
            let mut range = match previous.remove(id) {
                Some(range) => range,
                None if lags => RetainedRange::new(needed),
                None => continue,
            };
            range.first_index = range.first_index.max(needed);
            self.retention.followers.insert(*id, range);
        }
        self.retention.trim_is_due |= !previous.is_empty();
    }

    /// Stops retaining entries for followers that need more than the limit, and returns those. The
    /// limit applies to entries that a snapshot covers, and only a new snapshot adds to those, so
    /// each follower is checked once per snapshot.
    fn enforce_retention_limit(&mut self) -> BTreeSet<NodeId> {
        let mut given_up = BTreeSet::new();
        let Some(mark) = self.log.snapshot_mark() else { return given_up };
        let default = mark.size.saturating_mul(DEFAULT_SNAPSHOT_FACTOR).max(DEFAULT_BYTES_MIN);
        let limit = self.policy.catch_up_bytes_max.unwrap_or(default);
        let end = mark.id.index + 1;
        for (id, range) in &mut self.retention.followers {
            if range.over_limit || range.checked_index == mark.id.index {
                continue;
            }
            range.checked_index = mark.id.index;
            let bytes = self.sizes.bytes_in(range.first_index..end, self.log.next_log_index());
            let kept_anyway =
                end.saturating_sub(self.retained_entries).max(self.sizes.keep_from(end));
            if bytes <= limit || range.first_index >= kept_anyway {
                continue;
            }
            tracing::warn!(
                "node {id} needs {bytes} bytes of log from before the latest snapshot, more than \
                 the catch-up limit of {limit}; trimming the log and sending it a new snapshot. \
                 If this repeats, raise the limit, reduce the write rate, or check that node's \
                 disk and network"
            );
            range.over_limit = true;
            given_up.insert(*id);
        }
        given_up
    }
}
