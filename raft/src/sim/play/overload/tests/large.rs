//! Commands that are large for their disks, with and without the safeguard.

use hardlog_effort::budget;

use super::{super::large::MIB, Config, Incident, Mutation, NodeId, Run, SECOND, start};

fn start_nodes(seed: u64, has_safeguard: bool) -> (Run, NodeId) {
    let mutation = (!has_safeguard).then_some(Mutation::NoAdmissionControl);
    start(Incident::LargeCommand, seed, |config: &mut Config| config.mutation = mutation)
}

#[test]
fn a_large_command_is_refused_only_if_the_leader_lacks_room() {
    for seed in 0..budget(4, 24) {
        let (mut run, leader) = start_nodes(seed, true);
        assert_eq!(run.large_command(leader), Ok(()), "seed {seed}");
        assert_eq!(run.cluster.violation, None, "seed {seed}");
    }
}

#[test]
fn only_the_safeguard_keeps_small_commands_flowing() {
    for has_safeguard in [false, true] {
        let (mut run, leader) = start_nodes(1, has_safeguard);
        (1..=3).for_each(|id| run.limit_free_space(id, MIB));
        assert_eq!(run.propose_large(leader, 2 * MIB).acknowledged, 0);
        assert_eq!(run.serves_within(SECOND, "").is_ok(), has_safeguard);
    }
}

#[test]
fn the_safeguard_fails_no_large_command_on_disks_with_room() {
    for has_safeguard in [false, true] {
        let (mut run, leader) = start_nodes(2, has_safeguard);
        (1..=3).for_each(|id| run.limit_free_space(id, 24 * MIB));
        for _ in 0..3 {
            assert_eq!(run.propose_large(leader, MIB).acknowledged, 1, "{has_safeguard}");
        }
    }
}
