//! The part of a plan that concerns a node's threads, limits and directory.

use hardlog::fs::sim::Rng;

use super::{Churn, Kind, Plan};
use crate::sim::network::{between, chance};

/// The bytes that a key, a value and a session add to a command's padding, at most.
const COMMAND_OVERHEAD: u64 = 64;

impl Plan {
    /// Adds stalls, offline edits and extreme command sizes, each to some plans.
    pub(in crate::sim) fn add_whole_node_faults(&mut self, rng: &mut Rng) {
        // The guarantee for torn tails does not cover any other loss.
        let may_lose_data = !self.kinds.contains(&Kind::TornTail);
        if may_lose_data && chance(rng, 100) {
            self.start_alone();
        }
        let possible = [
            (Kind::Stall, true),
            (Kind::Absence, self.kinds.contains(&Kind::Members)),
            (Kind::Offline, may_lose_data),
            (Kind::SnapshotRot, may_lose_data && self.setting.heals),
        ];
        for (kind, is_possible) in possible {
            if is_possible && chance(rng, 400) {
                let weight = 1 + rng.below(1 + self.kinds.len() / 8);
                self.kinds.extend(std::iter::repeat_n(kind, weight));
            }
        }
        self.setting.snapshots_kept = Some(1 + rng.below(2));
        let config = &mut self.setting.config;
        config.command_bytes_max = self.habits.padding + COMMAND_OVERHEAD;
        if chance(rng, 250) {
            config.command_bytes_max += between(rng, 0, 1500);
            self.habits.fillers = 50;
        }
    }

    /// Founds the cluster with one node, and changes its members often.
    fn start_alone(&mut self) {
        self.setting.size = 1;
        self.churn = Churn::AroundFour;
        self.kinds.extend(std::iter::repeat_n(Kind::Members, 1 + self.kinds.len() / 2));
    }
}
