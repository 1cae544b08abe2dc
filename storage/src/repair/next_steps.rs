//! The operator's options after a plan.

use super::{GroupOutcome, Plan};

impl Plan {
    /// Returns the operator's options, safest first. Empty if nothing is lost.
    #[must_use]
    pub fn next_steps(&self) -> Vec<&'static str> {
        let has_obstacle = self.groups.iter().any(|group| group.obstacle.is_some());
        let has_corrupt = self.groups.iter().any(|group| group.fate == GroupOutcome::Corrupt);
        let lacks_groups = self.dropped_group_count() > 0 || !self.replica_only_groups.is_empty();
        let is_hopeless = self.hopeless.is_some();
        let loses_end = self.loss.is_some() || self.cuts_groups();
        let has_tried_replica = self.has_replica && self.loss.is_some();
        let needs_replica = loses_end || is_hopeless && self.log_id.is_some();
        let loses_only_entries = !is_hopeless && !self.vows_doubtful;
        let ways = [
            (RESTORE_REMAINING_GROUPS, self.needs_another_replica()),
            (RESTORE_GROUPS, has_obstacle && !self.needs_another_replica()),
            (REPLACE_CORRUPT_GROUPS, has_corrupt),
            (ADD_MISSING_GROUPS, lacks_groups),
            (SNAPSHOT_FIRST, self.is_trim_uncovered),
            (ACCEPT_TRIM, self.is_trim_uncovered),
            (TRY_ANOTHER_REPLICA, has_tried_replica),
            (COPY_FROM_REPLICA, needs_replica && !has_tried_replica),
            (REPAIR_EACH_GROUP, self.cuts_groups()),
            (REBUILD_NODE, loses_end || self.is_start_lost || self.vows_doubtful || is_hopeless),
            (ACCEPT_LOST_VOTE, self.vows_doubtful && !is_hopeless),
            (ACCEPT_LOST_START, loses_only_entries && self.is_start_lost),
            (ACCEPT_LOST_END, loses_only_entries && loses_end && !self.is_start_lost),
        ];
        ways.into_iter().filter_map(|(way, applies)| applies.then_some(way)).collect()
    }
}

const RESTORE_REMAINING_GROUPS: &str = "restore the remaining groups from another replica; add \
    --group KEY to see what repairing one group would lose";
const RESTORE_GROUPS: &str = "restore the damaged groups from a healthy replica: wal-tool repair \
    DIR --from-replica OTHER; add --group KEY to see what repairing one group would lose";
const REPLACE_CORRUPT_GROUPS: &str = "each group that no replica restores: remove it, add it again \
    under its key, and let it join its peers as a new member; under its old identity it must not \
    vote";
const ADD_MISSING_GROUPS: &str = "each group that is missing after the repair: add it again under \
    its key, and let it join its peers as a new member; under its old identity it must not vote";
const SNAPSHOT_FIRST: &str = "let the application take a snapshot first: the log has none, so the \
    dropped entries would be lost and the state machine could not be rebuilt from the log";
const ACCEPT_TRIM: &str = "accept the loss: only safe if the application has applied the dropped \
    entries and stores that state durably outside the log";
const TRY_ANOTHER_REPLICA: &str = "try another replica: this one has trimmed or never received the \
    lost entries, or its copies cannot be shown to match";
const COPY_FROM_REPLICA: &str = "copy the lost data from a healthy replica: --from-replica DIR; \
    entries are checked by index, term and checksum";
const REPAIR_EACH_GROUP: &str = "repair the groups one at a time with --group KEY, whose plan says \
    whether a trim can keep the entries after the damage";
const REBUILD_NODE: &str = "rebuild the node under a new id: remove it from the cluster, empty the \
    directory, add it again";
const ACCEPT_LOST_VOTE: &str = "apply the plan: only safe for a cluster of one node, or if this \
    node never votes again under its id; the log keeps a record of the lost vote";
const ACCEPT_LOST_START: &str = "accept the loss: only safe if the application has applied the \
    entries that are dropped at the start, and stores that state durably outside the log; until \
    the node has caught up it must neither vote nor be counted";
const ACCEPT_LOST_END: &str = "accept the loss: for the only copy, or while every committed entry \
    is on a majority without this node; in a cluster it must neither vote nor count until it has \
    caught up";
