//! When a busy leader hands over, and what an offer or a new leader costs.

use std::sync::Arc;

use super::{
    CAPACITY, Config, Incident, Run, SECOND, SharedResults, filler, healthy::burden_leader, lock,
    start,
};
use crate::call::{AdminRequest, Call};

/// Offers twice the capacity to whichever node leads, which has `percent` more work.
fn overload(run: &mut Run, percent: u64, seconds: u64) -> SharedResults {
    let results = SharedResults::default();
    for _ in 0..10 * seconds {
        burden_leader(run, CAPACITY, percent);
        if let Some(id) = run.cluster.leader() {
            run.propose_counted(id, &filler(1), CAPACITY / 5, &results);
        }
        run.idle_for(SECOND / 10);
    }
    results
}

#[test]
fn declined_offers_cost_neither_the_leadership_nor_the_lease() {
    let (mut run, leader) =
        start(Incident::Overload, 0, |config| config.lease_drift_percent = Some(10));
    let terms = run.cluster.checks.terms_led();
    let results = overload(&mut run, 25, 20);
    run.idle_for(10 * SECOND);
    assert_eq!((run.cluster.checks.terms_led(), lock(&results).unknown), (terms, 0));
    run.cluster.network.disconnected.push(leader);
    let (sender, read) = std::sync::mpsc::channel();
    run.cluster.process(leader).unwrap().read(move |result| sender.send(result).unwrap());
    run.idle_for(SECOND / 20);
    assert_eq!(read.try_recv(), Ok(Ok(())));
}

#[test]
fn leadership_stops_moving_if_leading_is_what_makes_a_node_slow() {
    let (mut run, _) = start(Incident::Overload, 0, |_| {});
    let terms = run.cluster.checks.terms_led();
    overload(&mut run, 200, 70);
    assert_eq!(run.cluster.checks.terms_led(), terms + 2);
}

#[test]
fn a_new_leader_starts_from_the_rate_at_which_it_has_been_applying() {
    let default = Config::default().append_bytes_max;
    let (mut run, old) = start(Incident::Overload, 0, |config| config.append_bytes_max = default);
    overload(&mut run, 0, 3);
    run.admin_request(old, AdminRequest::Transfer(None, Call::new(&Arc::default(), |_| {})));
    run.idle_for(SECOND / 5);
    let new = run.cluster.leader().filter(|new| *new != old).unwrap();
    let results = SharedResults::default();
    run.propose_counted(new, &filler(1), 1000, &results);
    run.idle_for(11 * SECOND);
    let found = *lock(&results);
    assert!(found.unknown == 0 && found.acknowledged >= 4 * CAPACITY, "{found:?}");
}

#[test]
fn a_transfer_that_fails_refuses_no_command() {
    let (mut run, leader) = start(Incident::Overload, 0, |_| {});
    let to = run.others(leader)[0];
    run.stop(to);
    run.admin_request(leader, AdminRequest::Transfer(Some(to), Call::new(&Arc::default(), |_| {})));
    let results = SharedResults::default();
    run.propose_counted(leader, &filler(1), 10, &results);
    run.idle_for(SECOND);
    assert_eq!(lock(&results).acknowledged, 10);
}
