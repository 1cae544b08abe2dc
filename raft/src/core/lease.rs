//! The leader lease (dissertation 6.4.1): a period in which no other leader can be elected.
//!
//! After receiving a heartbeat, a follower votes for no other node for the minimum election
//! timeout. Once a majority has replied, the leader is therefore the only one for that long,
//! measured from when the heartbeat was *sent* and reduced by the possible clock drift. Leases
//! require a bound on the drift in
//! [`Config::lease_drift_percent`](crate::Config::lease_drift_percent).
//!
//! The follower's side is the *promise*, which has its own timer. Only time ends it: no change of
//! term, role or leader does, and a node that starts assumes that it has just made one. The caller
//! must report the ticks that have passed before it passes on a message, or they would count
//! against a promise that began after them.
//!
//! A leader that has sent `TimeoutNow` has no lease for the rest of its term, because in the
//! resulting election followers vote even if they have just heard from the leader. The message may
//! be delayed, so no time limit makes the lease safe again. A slow leader therefore asks before it
//! sends one: see `driver::handover`.
//!
//! A leader that missed ticks has no lease until the next round of heartbeats.

use std::collections::VecDeque;

use super::{Core, LogView, Role};
use crate::config::Config;

impl<L: LogView> Core<L> {
    /// Promises not to help elect another leader for the minimum election timeout.
    pub(super) fn renew_promise(&mut self) {
        self.promised_until = self.ticks + u64::from(self.config.election_ticks_min);
    }

    /// Leader stickiness: a node that leads, or recently heard from a leader, ignores candidates.
    pub(super) fn has_live_leader(&self) -> bool {
        let leads = matches!(self.role, Role::Leader(_));
        self.config.check_quorum && (leads || self.ticks < self.promised_until)
    }
}

/// When each recent round of heartbeats was sent.
#[derive(Clone, Debug, Default)]
pub(super) struct Lease {
    /// Round and tick, oldest first.
    sent: VecDeque<(u64, u64)>,
}

impl Lease {
    pub(super) fn sent(&mut self, round: u64, now: u64, config: &Config) {
        let ticks = ticks(config);
        while self.sent.front().is_some_and(|(_, sent)| now - sent >= ticks) {
            self.sent.pop_front();
        }
        self.sent.push_back((round, now));
    }

    /// Whether the round that a majority confirmed was sent recently enough.
    pub(super) fn is_valid(&self, confirmed: u64, now: u64, config: &Config) -> bool {
        let last = self.sent.iter().rev().find(|(round, _)| *round <= confirmed);
        last.is_some_and(|(_, sent)| now - sent < ticks(config))
    }

    pub(super) fn expire(&mut self) {
        self.sent.clear();
    }
}

/// The lease duration. One tick is subtracted at each end, because either may be a partial tick.
fn ticks(config: &Config) -> u64 {
    let drift = config.lease_drift_percent.unwrap_or(100).min(100);
    let ticks = u64::from(config.election_ticks_min.saturating_sub(1));
    (ticks * u64::from(100 - drift) / 100).saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_starts_at_the_heartbeat_and_ends_before_the_shortest_election_timeout() {
        let config = Config { lease_drift_percent: Some(10), ..Config::production() };
        assert_eq!(ticks(&config), 11, "14 ticks, minus 10% for drift, minus one tick");
        let mut lease = Lease::default();
        assert!(!lease.is_valid(0, 0, &config), "nothing was sent");
        lease.sent(1, 100, &config);
        lease.sent(2, 103, &config);
        assert!(!lease.is_valid(0, 104, &config), "no follower has replied");
        assert!(lease.is_valid(1, 110, &config) && !lease.is_valid(1, 111, &config));
        assert!(lease.is_valid(2, 113, &config) && !lease.is_valid(2, 114, &config));
        lease.expire();
        assert!(!lease.is_valid(2, 104, &config));
        let config = Config { lease_drift_percent: None, ..config };
        assert_eq!(ticks(&config), 0);
    }
}
