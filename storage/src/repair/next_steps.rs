//! The operator's options after a plan.

use super::{GroupOutcome, Plan};

impl Plan {
    /// Returns the operator's options, safest first. Empty if nothing is lost.
    #[must_use]
    pub fn next_steps(&self) -> Vec<&'static str> {
        let mut ways = self.steps_for_groups();
        if self.is_trim_uncovered {
            ways.extend([
                "let the application take a snapshot first: the log has none, so the dropped \
                 entries would be lost and the state machine could not be rebuilt from the log",
                "accept the loss: only safe if the application has applied the dropped entries \
                 and stores that state durably outside the log",
            ]);
        }
        let loses_end = self.loss.is_some() || self.cuts_groups();
        let loses_entries = loses_end || self.is_start_lost;
        if !loses_entries && self.hopeless.is_none() && !self.vows_doubtful {
            return ways;
        }
        if self.has_replica && self.loss.is_some() {
            ways.push(
                "try another replica: this one has trimmed or never received the lost entries, or \
                 its copies cannot be shown to match",
            );
        } else if loses_end || self.hopeless.is_some() && self.log_id.is_some() {
            ways.push(
                "copy the lost data from a healthy replica: --from-replica DIR; entries are \
                 checked by index, term and checksum",
            );
        }
        if self.cuts_groups() {
            ways.push(
                "repair the groups one at a time with --group KEY, whose plan says whether a trim \
                 can keep the entries after the damage",
            );
        }
        ways.push(
            "rebuild the node under a new id: remove it from the cluster, empty the directory, \
             add it again",
        );
        if self.hopeless.is_none() && self.vows_doubtful {
            ways.push(
                "apply the plan: only safe for a cluster of one node, or if this node never votes \
                 again under its id; the log keeps a record of the lost vote",
            );
        } else if self.hopeless.is_none() && self.is_start_lost {
            ways.push(
                "accept the loss: only safe if the application has applied the entries that are \
                 dropped at the start, and stores that state durably outside the log; until the \
                 node has caught up it must neither vote nor be counted",
            );
        } else if self.hopeless.is_none() {
            ways.push(
                "accept the loss: for the only copy, or while every committed entry is on a majority \
                 without this node; in a cluster it must neither vote nor count until it has caught up",
            );
        }
        ways
    }

    fn steps_for_groups(&self) -> Vec<&'static str> {
        let mut ways = Vec::new();
        if self.needs_another_replica() {
            ways.push(
                "restore the remaining groups from another replica; add --group KEY to see what \
                 repairing one group would lose",
            );
        } else if self.groups.iter().any(|group| group.obstacle.is_some()) {
            ways.push(
                "restore the damaged groups from a healthy replica: wal-tool repair DIR \
                 --from-replica OTHER; add --group KEY to see what repairing one group would lose",
            );
        }
        if self.groups.iter().any(|group| group.fate == GroupOutcome::Corrupt) {
            ways.push(
                "each group that no replica restores: remove it, add it again under its key, and \
                 let it join its peers as a new member; under its old identity it must not vote",
            );
        }
        if self.dropped_group_count() > 0 || !self.replica_only_groups.is_empty() {
            ways.push(
                "each group that is missing after the repair: add it again under its key, and let \
                 it join its peers as a new member; under its old identity it must not vote",
            );
        }
        ways
    }
}
