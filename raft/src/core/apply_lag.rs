//! Rules for a node whose state machine lags behind its commit index.
//!
//! - With a full backlog, the node takes no more commands from clients or from the leader. Its log
//!   cannot be trimmed before they are applied, so it would grow without bound.
//! - With a stalled state machine, a leader takes no more commands either. It could not answer them.
//! - In either case, or if it is far behind, the node could not answer clients in time. It declines
//!   leadership transfers and lets the other voters campaign first. It still votes and campaigns,
//!   because it may be the only electable node.
//!
//! The driver measures the lag. It counts only work that the apply thread can finish without
//! further input, so no rule waits for another node.

use hardlog::Entry;

use super::{Core, LogView, RoleName};
use crate::payload::Payload;

/// Maximum election timeouts by which a lagging node delays its campaign.
const CAMPAIGN_DELAY_TIMEOUTS: u64 = 2;

/// How the state machine keeps up with the commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ApplyLag {
    /// The committed entries that wait to be applied have reached their size limit.
    pub(crate) backlog_is_full: bool,
    /// The apply thread has work, and has made no progress for a long time.
    pub(crate) is_stalled: bool,
    /// The apply thread's oldest work has waited for half the request timeout, or is from before the
    /// node started.
    pub(crate) is_behind: bool,
}

impl ApplyLag {
    pub(crate) fn is_lagging(self) -> bool {
        self.backlog_is_full || self.is_stalled || self.is_behind
    }
}

impl<L: LogView> Core<L> {
    /// Sets the lag of the state machine. Call it on each tick.
    pub(crate) fn set_apply_lag(&mut self, lag: ApplyLag) {
        self.apply_lag = lag;
    }

    pub(crate) fn apply_lag(&self) -> ApplyLag {
        self.apply_lag
    }

    /// Whether this node would campaign if the leader transferred leadership to it.
    pub(crate) fn accepts_leadership(&self) -> bool {
        self.may_campaign() && !self.apply_lag.is_lagging()
    }

    /// Whether this node refuses commands because of its state machine.
    pub(crate) fn waits_for_state_machine(&self) -> bool {
        match self.role() {
            RoleName::Leader => self.apply_lag.backlog_is_full || self.apply_lag.is_stalled,
            _ => self.apply_lag.backlog_is_full,
        }
    }

    /// Whether `entries` must wait for the state machine. The leader will resend them.
    pub(super) fn must_apply_before(&self, entries: &[Entry]) -> bool {
        self.waits_for_state_machine() && entries.iter().any(Payload::is_command)
    }

    /// The ticks that are added to the election timeout.
    pub(super) fn campaign_delay(&self) -> u64 {
        match self.apply_lag.is_lagging() {
            true => CAMPAIGN_DELAY_TIMEOUTS * u64::from(self.config.election_ticks_max),
            false => 0,
        }
    }
}
