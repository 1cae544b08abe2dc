//! Searches all states of three voters with stateright, within small bounds.
//!
//! The production [`Recovery`](super::Recovery) runs on a model of a plain Raft library, and is
//! called as the adapters call it. Every search starts with node 0 as the leader of term 1. It
//! checks each state for safety, and runs the cluster from it without further faults until a
//! command commits. `HARDLOG_SEARCH_ELECTIONS` overrides the number of elections in each search.
//!
//! A search allows at most one command, three torn tails, one lost acknowledged entry, one full
//! disk and one removal. No state may lose a committed entry while the grace period is unlimited.
//! Deliberately broken rules, such as a node that votes twice, must be found.
//!
//! After a removal, progress may need the grace period to end. The search omits lost membership
//! entries, and the code of openraft, raft-rs and the two `Node` types.

mod cluster;
mod library;
mod model;

use hardlog_effort::{budget, setting};
use stateright::{Checker, HasDiscoveries, Model};

use self::{
    cluster::BrokenRule,
    model::{AVAILABILITY, Bounds, PROGRESS, SAFETY, Search},
};

fn assert_holds(bounds: Bounds, properties: &'static [&'static str]) {
    let elections = setting("HARDLOG_SEARCH_ELECTIONS", bounds.elections);
    let bounds = Bounds { elections, ..bounds };
    let checker = Search { bounds, broken: None, properties }.checker();
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{} states within {bounds:?}", checker.unique_state_count());
    if let Some((property, path)) = checker.discoveries().into_iter().next() {
        panic!("\"{property}\" fails after {:?}", path.into_actions());
    }
}

fn assert_finds(bounds: Bounds, broken: BrokenRule, properties: &'static [&'static str; 1]) {
    let checker = Search { bounds, broken: Some(broken), properties }.checker().spawn_bfs().join();
    assert!(checker.discovery(properties[0]).is_some(), "{broken:?} passes within {bounds:?}");
}

#[test]
fn torn_tails_never_block_or_fork_the_cluster() {
    let bounds = Bounds { torn_tails: 3, ..Bounds::default() };
    assert_holds(Bounds { elections: budget(0, 1), ..bounds }, &[SAFETY, PROGRESS, AVAILABILITY]);
    assert_finds(bounds, BrokenRule::WaitsForLeader, &[PROGRESS]);
    assert_finds(bounds, BrokenRule::GraceNeverEnds, &[AVAILABILITY]);
}

#[test]
fn a_committed_entry_survives_its_loss_on_one_voter() {
    let bounds = Bounds { lost_entries: 1, commands: 1, elections: 2, ..Bounds::default() };
    assert_holds(Bounds { elections: budget(1, 2), ..bounds }, &[SAFETY, PROGRESS, AVAILABILITY]);
    assert_finds(bounds, BrokenRule::NoGracePeriod, &[SAFETY]);
    assert_finds(bounds, BrokenRule::VotesForAnyCandidate, &[SAFETY]);
    assert_finds(Bounds { commands: 0, ..bounds }, BrokenRule::TrustsOutdatedLeader, &[SAFETY]);
}

#[test]
fn a_lost_entry_survives_torn_tails_on_the_other_voters() {
    let bounds = Bounds { lost_entries: 1, torn_tails: 2, commands: 1, ..Bounds::default() };
    assert_holds(Bounds { torn_tails: budget(1, 2), ..bounds }, &[SAFETY, PROGRESS]);
    assert_finds(Bounds { elections: 1, ..bounds }, BrokenRule::TrustsFirstAnswer, &[SAFETY]);
}

#[test]
fn a_full_disk_loses_no_committed_entry() {
    let bounds = Bounds { full_disks: 1, lost_entries: 1, commands: 1, ..Bounds::default() };
    assert_holds(Bounds { elections: budget(0, 1), ..bounds }, &[SAFETY, PROGRESS]);
    assert_finds(Bounds { elections: 1, ..bounds }, BrokenRule::FinishesOnFullDisk, &[SAFETY]);
}

#[test]
fn a_removal_never_blocks_or_forks_the_cluster() {
    let bounds = Bounds { removals: 1, torn_tails: 2, ..Bounds::default() };
    assert_holds(Bounds { elections: budget(0, 1), ..bounds }, &[SAFETY, PROGRESS]);
    assert_finds(bounds, BrokenRule::GraceNeverEnds, &[PROGRESS]);
}
