//! Searches all states of three production cores with stateright, within small bounds.
//!
//! Every search starts with node 1 as the leader of term 1. It checks each state for safety, and
//! runs the cluster from it until a command commits: without faults, and while one node stays full
//! or cannot send entries.
//!
//! Each kind of fault is searched with two elections, which rules about votes need in order to
//! matter. Where that is too expensive for all states, the search takes the shortest histories, and
//! a second one covers all states with fewer elections. `HARDLOG_SEARCH_ELECTIONS` overrides the
//! number of elections in each search, and lifts that limit.
//!
//! A search allows at most one command, three torn tails, one lost acknowledged entry, one full
//! disk and one removal. No state may lose a committed entry while the grace period is unlimited.
//! Deliberately broken rules, such as a node that votes twice, must be found.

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

/// The states to expand in a search that cannot cover all of them.
const EXPANSIONS: usize = 40_000;

fn assert_holds(bounds: Bounds) {
    let bounds = match setting("HARDLOG_SEARCH_ELECTIONS", u8::MAX) {
        u8::MAX => bounds,
        elections => Bounds { elections, expansions: None, ..bounds },
    };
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

/// Searches with two elections, and checks that this search finds a node that votes twice.
fn assert_holds_with_two_elections(bounds: Bounds) {
    let bounds = Bounds { elections: 2, ..bounds };
    assert_holds(Bounds { expansions: budget(Some(50), bounds.expansions), ..bounds });
    assert_finds(bounds, BrokenRule::Core(Mutation::VotesTwice), SAFETY);
}

#[test]
fn two_elections_lose_no_committed_entry() {
    let bounds = Bounds { commands: 1, elections: 2, ..Bounds::default() };
    assert_holds_with_two_elections(bounds);
    assert_finds(bounds, BrokenRule::Core(Mutation::LongerLogWins), SAFETY);
    assert_finds(bounds, BrokenRule::Core(Mutation::NeverYields), PROGRESS);
}

#[test]
fn torn_tails_never_block_or_fork_the_cluster() {
    let bounds = Bounds { torn_tails: budget(2, 3), elections: budget(0, 1), ..Bounds::default() };
    assert_holds(bounds);
    assert_holds_with_two_elections(Bounds { torn_tails: 1, ..bounds });
    assert_finds(bounds, BrokenRule::AbstainsAfterTornTail, PROGRESS);
}

#[test]
fn a_committed_entry_survives_its_loss_on_one_voter() {
    let bounds = Bounds { lost_entries: 1, commands: 1, elections: 1, ..Bounds::default() };
    assert_holds(Bounds { elections: budget(0, 1), ..bounds });
    assert_holds_with_two_elections(Bounds { expansions: Some(EXPANSIONS), ..bounds });
    assert_finds(bounds, BrokenRule::VotesWithoutReports, SAFETY);
    assert_finds(bounds, BrokenRule::Core(Mutation::LossClearedAtCommit), SAFETY);
}

#[test]
fn a_lost_entry_survives_a_torn_tail_on_another_voter() {
    let bounds =
        Bounds { lost_entries: 1, torn_tails: 1, commands: budget(0, 1), ..Bounds::default() };
    assert_holds(bounds);
    assert_holds_with_two_elections(Bounds { expansions: Some(EXPANSIONS), ..bounds });
    assert_finds(bounds, BrokenRule::AbstainsAfterTornTail, PROGRESS);
}

#[test]
fn a_full_disk_loses_no_committed_entry_and_stops_no_majority() {
    let bounds = Bounds { full_disks: 1, commands: 1, ..Bounds::default() };
    assert_holds_with_two_elections(bounds);
    assert_finds(bounds, BrokenRule::AcknowledgesOnFullDisk, SAFETY);
    assert_finds(bounds, BrokenRule::FullLeaderStays, PROGRESS);
}

#[test]
fn a_removal_loses_no_committed_entry() {
    let bounds =
        Bounds { removals: 1, elections: 1, torn_tails: budget(0, 1), ..Bounds::default() };
    assert_holds(bounds);
    assert_holds_with_two_elections(Bounds { torn_tails: 0, ..bounds });
    assert_finds(bounds, BrokenRule::Core(Mutation::UnsortedQuorum), SAFETY);
}
