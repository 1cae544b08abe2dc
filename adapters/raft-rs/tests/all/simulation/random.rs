//! Draws the options of raft-rs and the membership changes of a seed.

use hardlog::fs::sim::Rng;
use hardlog_raft_rs::raft::{
    Config,
    eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2},
};

use super::IDS;

pub(super) fn id(rng: &mut Rng) -> u64 {
    1 + rng.below(IDS.count()) as u64
}

/// A third of the seeds keep the defaults. Reads are never based on leases, which raft-rs does not
/// guarantee to be linearizable.
pub(super) fn config(rng: &mut Rng) -> Config {
    let mut config = Config::default();
    if rng.below(3) > 0 {
        config.pre_vote = rng.below(2) == 0;
        config.check_quorum = rng.below(2) == 0;
        config.skip_bcast_commit = rng.below(4) == 0;
        config.max_size_per_msg = [0, 4000, 1 << 20][rng.below(3)];
        config.max_inflight_msgs = [4, 256][rng.below(2)];
        config.max_committed_size_per_ready = [4000, u64::MAX][rng.below(2)];
        config.election_tick = [10, 20][rng.below(2)];
    }
    config
}

/// A simple change, or one that enters or leaves a joint configuration. It may be invalid.
pub(super) fn change(rng: &mut Rng) -> ConfChangeV2 {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    let mut change = ConfChangeV2::default();
    for _ in 0..[0, 1, 1, 2, 3][rng.below(5)] {
        let kind = [AddNode, AddNode, AddLearnerNode, RemoveNode][rng.below(4)];
        change.changes.push(single(id(rng), kind));
    }
    if !change.changes.is_empty() && rng.below(6) == 0 {
        change.set_transition(ConfChangeTransition::Explicit);
    }
    change
}

/// A change that removes a voter or makes it a learner.
pub(super) fn retirement(rng: &mut Rng, voter: u64) -> ConfChangeV2 {
    let kind = [ConfChangeType::RemoveNode, ConfChangeType::AddLearnerNode][rng.below(2)];
    let mut change = ConfChangeV2::default();
    change.changes.push(single(voter, kind));
    change
}

fn single(node_id: u64, kind: ConfChangeType) -> ConfChangeSingle {
    let mut single = ConfChangeSingle { node_id, ..ConfChangeSingle::default() };
    single.set_change_type(kind);
    single
}
