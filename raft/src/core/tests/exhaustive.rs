//! Searches all states of three production cores with stateright, within small bounds.
//!
//! Every search starts with node 1 as the leader of term 1. It checks each state for safety, and
//! runs the cluster from it without further faults until a command commits.
//! `HARDLOG_SEARCH_ELECTIONS` overrides the number of elections in each search.

#![expect(clippy::disallowed_types, reason = "the checker shares its cache between threads")]

mod model;
mod node;
mod progress;

use hardlog_effort::{budget, setting};
use stateright::{Checker, HasDiscoveries, Model};

use self::{
    model::{Bounds, PROGRESS, SAFETY, Search},
    node::BrokenRule,
};
use crate::config::Mutation;

fn assert_holds(bounds: Bounds) {
    let bounds =
        Bounds { elections: setting("HARDLOG_SEARCH_ELECTIONS", bounds.elections), ..bounds };
    let checker = Search::new(bounds, None, &[SAFETY, PROGRESS]).checker();
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{} states within {bounds:?}", checker.unique_state_count());
    if let Some((property, path)) = checker.discoveries().into_iter().next() {
        panic!("\"{property}\" fails after {:?}", path.into_actions());
    }
}

fn assert_finds(bounds: Bounds, broken: BrokenRule, property: &'static str) {
    let checker = Search::new(bounds, Some(broken), &[property]).checker().spawn_bfs().join();
    assert!(checker.discovery(property).is_some(), "{broken:?} passes within {bounds:?}");
}

#[test]
fn torn_tails_never_block_or_fork_the_cluster() {
    let bounds = Bounds { torn_tails: budget(2, 3), elections: budget(0, 1), ..Bounds::default() };
    assert_holds(bounds);
    assert_finds(bounds, BrokenRule::AbstainsAfterTornTail, PROGRESS);
}

#[test]
fn a_committed_entry_survives_its_loss_on_one_voter() {
    let bounds = Bounds { lost_entries: 1, commands: 1, elections: 1, ..Bounds::default() };
    assert_holds(Bounds { elections: budget(0, 1), ..bounds });
    assert_finds(bounds, BrokenRule::VotesWithoutReports, SAFETY);
    assert_finds(bounds, BrokenRule::Core(Mutation::LossClearedAtCommit), SAFETY);
}

#[test]
fn a_lost_entry_survives_a_torn_tail_on_another_voter() {
    let bounds =
        Bounds { lost_entries: 1, torn_tails: 1, commands: budget(0, 1), ..Bounds::default() };
    assert_holds(bounds);
    assert_finds(bounds, BrokenRule::AbstainsAfterTornTail, PROGRESS);
}

#[test]
fn a_full_disk_loses_no_committed_entry() {
    let bounds =
        Bounds { full_disks: 1, commands: 1, elections: budget(0, 1), ..Bounds::default() };
    assert_holds(bounds);
    assert_finds(bounds, BrokenRule::AcknowledgesOnFullDisk, SAFETY);
}

#[test]
fn a_removal_loses_no_committed_entry() {
    let bounds =
        Bounds { removals: 1, elections: 1, torn_tails: budget(0, 1), ..Bounds::default() };
    assert_holds(bounds);
    assert_finds(bounds, BrokenRule::Core(Mutation::UnsortedQuorum), SAFETY);
}
