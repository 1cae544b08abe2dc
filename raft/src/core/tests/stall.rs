//! When a leader that cannot commit yields.

use hardlog::EntryId;

use super::net::{Net, message_from};
use crate::{
    config::Config,
    core::{Role, RoleName, progress::Progress},
    message::{AppendReply, Body, NodeId},
};

/// Well beyond the four election timeouts after which a leader yields.
const TICKS: u64 = 300;
/// The ticks for which a leader first tolerates a transfer, and then the lack of progress.
const TRANSFER_TICKS: u64 = 12 * 30;
const STALL_TICKS: u64 = 4 * 30;

/// What the leader hears from a follower.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Follower {
    /// It answers heartbeats, but acknowledges no entry.
    Unserved,
    /// It also reports backpressure.
    Full,
    Silent,
    /// It has stored the leader's entry.
    Served,
    /// It has the committed entries, and reports that the next one is arriving.
    Receiving,
    /// It lacks a committed entry, and reports that a snapshot is arriving.
    CatchingUp,
}

/// Node 1 as a leader with an entry that no follower has received.
fn leader_with_entry(size: u64) -> Net {
    let mut net = Net::new(size, Config::production(), 1);
    net.elect(1);
    net.propose(1, "x");
    net
}

fn reply(net: &mut Net, from: NodeId, body: Body) {
    let term = net.core(1).term();
    net.core(1).step(message_from(from, 1, term, body));
}

/// Ticks only the leader, and returns whether it stays. `each_tick` can add input.
fn stays(net: &mut Net, followers: &[Follower], each_tick: impl FnMut(&mut Net, u64)) -> bool {
    yields_at(net, followers, TICKS, each_tick).is_none()
}

/// As [`stays`], but returns the tick at which the leader steps down, if that is within `ticks`.
fn yields_at(
    net: &mut Net,
    followers: &[Follower],
    ticks: u64,
    mut each_tick: impl FnMut(&mut Net, u64),
) -> Option<u64> {
    (0..ticks).find(|&tick| {
        for (id, follower) in (2..).zip(followers) {
            if *follower != Follower::Silent {
                reply(net, id, Body::HeartbeatReply { round: 0 });
            }
            if *follower == Follower::Full {
                net.core(1).on_backpressure(id);
            }
            if matches!(follower, Follower::Receiving | Follower::CatchingUp) {
                net.core(1).on_arriving(id);
            }
            if *follower == Follower::CatchingUp && tick == 0 {
                needs_snapshot(net, id);
            }
            if *follower == Follower::Served && tick == 0 {
                reply(net, id, Body::AppendReply(AppendReply::Accepted { matched: 2 }));
            }
        }
        each_tick(net, tick);
        net.core(1).tick();
        if net.core(1).role() == RoleName::Leader && !net.core(1).waits_for_space() {
            net.settle_one(1);
        }
        net.core(1).role() != RoleName::Leader
    })
}

fn needs_snapshot(net: &mut Net, id: NodeId) {
    let Role::Leader(leader) = &mut net.core(1).role else { return };
    let peer = leader.peers.get_mut(&id).unwrap();
    peer.matched = 0;
    peer.progress = Progress::Snapshot;
}

/// Makes node 1 the leader, and delivers nothing that it sends as such.
fn elect_without_replication(net: &mut Net) {
    net.core(1).campaign();
    while net.core(1).role() != RoleName::Leader {
        (1..=3).for_each(|id| net.settle_one(id));
        for message in std::mem::take(&mut net.wire) {
            net.core(message.to).step(message);
        }
    }
}

#[test]
fn a_leader_yields_exactly_if_a_quorum_could_commit_under_another() {
    const KINDS: [Follower; 4] =
        [Follower::Unserved, Follower::Full, Follower::Silent, Follower::Served];
    for size in 2..=hardlog_effort::budget(4_usize, 5) {
        for (case, is_full) in
            (0..4_usize.pow(size as u32 - 1)).flat_map(|n| [(n, false), (n, true)])
        {
            let kind = |at| KINDS[case / 4_usize.pow(at) % 4];
            let followers: Vec<_> = (0..size as u32 - 1).map(kind).collect();
            let count = |kind| followers.iter().filter(|follower| **follower == kind).count();
            let [unserved, full, silent, served] = KINDS.map(count);
            let quorum = size / 2 + 1;
            let mut net = leader_with_entry(size as u64);
            if is_full {
                let _refused = net.core(1).ready();
                assert!(net.core(1).wait_for_space());
            }
            // Of two voters, only the one with the entry can be elected.
            let helps_successor = !is_full && size > 2;
            // The driver makes a full leader step down once its followers commit without it.
            let commits = usize::from(!is_full) + served >= quorum;
            let is_at_fault = !commits && (is_full || unserved > 0);
            let able = unserved + served + silent + usize::from(helps_successor);
            // Otherwise only the silent voters can be missing, and a successor must reach them.
            let reaches_silent = served + silent >= quorum || served > 0 && able >= quorum;
            let is_heard = 1 + unserved + served + full >= quorum;
            let what = format!("{followers:?}, full: {is_full}");
            let stayed = stays(&mut net, &followers, |_, _| {});
            assert_eq!(stayed, is_heard && !(is_at_fault && able >= quorum), "{what}");
            if stayed && !commits {
                let later = yields_at(&mut net, &followers, 2 * TRANSFER_TICKS, |_, _| {});
                assert_eq!(later.is_some(), !is_at_fault && reaches_silent, "{what}");
            }
        }
    }
}

#[test]
fn backpressure_excuses_a_leader_only_while_it_is_repeated() {
    let mut net = leader_with_entry(3);
    assert!(stays(&mut net, &[Follower::Full; 2], |_, _| {}));
    assert!(!stays(&mut net, &[Follower::Unserved; 2], |_, _| {}));
}

#[test]
fn a_leader_stays_while_a_needed_follower_receives_more_of_a_snapshot() {
    // The ticks per chunk, and those after which the follower starts again.
    let long = 2 * STALL_TICKS;
    for (step, period, yields) in [(20, u64::MAX, false), (20, long, false), (1, 20, true)] {
        let mut net = leader_with_entry(3);
        let ticks = if yields { TICKS } else { TICKS.max(3 * long) };
        let followers = [Follower::Unserved, Follower::Silent];
        let tick = yields_at(&mut net, &followers, ticks, |net, tick| {
            needs_snapshot(net, 2);
            let offset = tick % period / step;
            reply(net, 2, Body::SnapshotReply { id: EntryId::new(1, 1), offset });
        });
        assert_eq!(tick.is_some(), yields, "a restart every {period} ticks");
    }
}

#[test]
fn a_new_leader_stays_while_a_needed_follower_receives_an_uncommitted_tail() {
    for last_received in [20, 40] {
        let mut net = Net::with_logs(Config::production(), &[&[1; 40], &[1], &[1]]);
        elect_without_replication(&mut net);
        let stayed = stays(&mut net, &[Follower::Unserved, Follower::Silent], |net, tick| {
            let matched = last_received.min(1 + tick / 8);
            reply(net, 2, Body::AppendReply(AppendReply::Accepted { matched }));
        });
        assert_eq!((stayed, net.core(1).commit()), (last_received == 40, 0));
    }
}

/// A leader whose uplink only trickled stayed for as long as its data kept arriving.
#[test]
fn a_slow_transfer_ends_the_leadership_only_if_a_successor_needs_no_catch_up() {
    use Follower::{CatchingUp, Full, Receiving, Served, Silent};

    let cases: [(&[Follower], bool); 12] = [
        (&[Receiving, Receiving], true),
        (&[Receiving, Full], true),
        (&[Receiving, CatchingUp], true),
        (&[Receiving, Receiving, Receiving, Silent], true),
        (&[Receiving, Receiving, CatchingUp, CatchingUp], true),
        (&[Served, Receiving, Silent, Silent], true),
        // No follower could be elected.
        (&[Receiving], false),
        (&[Receiving, Silent], false),
        (&[CatchingUp, Silent], false),
        // Every leader needs a follower that is catching up.
        (&[CatchingUp, Full], false),
        (&[Served, CatchingUp, Silent, Silent], false),
        (&[Served, CatchingUp, CatchingUp, CatchingUp], false),
    ];
    for (followers, yields) in cases {
        let mut net = leader_with_entry(followers.len() as u64 + 1);
        let tick = yields_at(&mut net, followers, 4 * TRANSFER_TICKS, |_, _| {});
        let timeouts = tick.map(|tick| tick / 30);
        let expected = yields.then_some((TRANSFER_TICKS + STALL_TICKS) / 30);
        assert_eq!(timeouts, expected, "{followers:?}");
    }
}

#[test]
fn a_new_leader_yields_if_its_uncommitted_tail_only_trickles() {
    for acknowledging in [&[][..], &[2, 3]] {
        let mut net = Net::with_logs(Config::production(), &[&[1; 200], &[1], &[1]]);
        elect_without_replication(&mut net);
        let tick =
            yields_at(&mut net, &[Follower::Receiving; 2], 2 * TRANSFER_TICKS, |net, tick| {
                for &id in acknowledging {
                    reply(
                        net,
                        id,
                        Body::AppendReply(AppendReply::Accepted { matched: 1 + tick / 8 }),
                    );
                }
            });
        assert!(tick.is_some_and(|tick| tick > TRANSFER_TICKS), "{tick:?}");
    }
}

#[test]
fn the_limit_for_a_transfer_doubles_while_a_node_keeps_yielding() {
    let mut net = Net::new(3, Config::production(), 1);
    let mut limit_after = |idle_ticks: u64| {
        net.core(1).ticks += idle_ticks;
        net.core(1).pause_ticks = 0;
        net.elect(1);
        net.propose(1, "x");
        let tick = yields_at(&mut net, &[Follower::Receiving; 2], 8 * TRANSFER_TICKS, |_, _| {});
        net.wire.clear();
        tick.map(|tick| (tick - STALL_TICKS + 1) / TRANSFER_TICKS)
    };
    let idle_ticks = [0, TICKS, TICKS, 32 * 8 * TRANSFER_TICKS];
    assert_eq!(idle_ticks.map(&mut limit_after), [1, 2, 4, 1].map(Some));
}

#[test]
fn the_limit_for_silent_voters_is_capped_and_ends_with_the_outage() {
    use Follower::{Full, Served, Silent};

    let mut net = leader_with_entry(5);
    let limit_of = |net: &mut Net| {
        let matched = net.core(1).log.last_index();
        let tick =
            yields_at(net, &[Full, Served, Silent, Silent], 20 * TRANSFER_TICKS, |net, _| {
                // The leader keeps resending to the full follower.
                net.core(1).on_arriving(2);
                reply(net, 3, Body::AppendReply(AppendReply::Accepted { matched }));
            });
        net.wire.clear();
        net.core(1).pause_ticks = 0;
        tick.map(|tick| (tick - STALL_TICKS + 1) / TRANSFER_TICKS)
    };
    assert_eq!(limit_of(&mut net), Some(1));
    for expected in [2, 4, 8, 16, 16] {
        let term = net.core(1).term() + 1;
        net.core(1).term = term;
        net.core(1).become_leader();
        net.settle_one(1);
        assert_eq!(limit_of(&mut net), Some(expected));
    }
    assert_eq!(net.core(1).transfer_limit(), TRANSFER_TICKS);
    net.core(1).commit += 1;
    assert_eq!(net.core(1).silence_limit(), TRANSFER_TICKS);
}

#[test]
fn a_minority_that_keeps_storing_new_entries_is_not_progress() {
    let mut net = leader_with_entry(5);
    let stayed = stays(&mut net, &[Follower::Unserved; 4], |net, _| {
        if let Ok(id) = net.core(1).propose(&"y".into()) {
            reply(net, 2, Body::AppendReply(AppendReply::Accepted { matched: id.index }));
        }
    });
    assert!(!stayed);
}

#[test]
fn a_leader_without_a_no_op_waits_for_a_command_to_commit_older_entries() {
    let mut net = Net::with_logs(Config::classic(), &[&[1], &[1], &[1]]);
    net.elect(1);
    net.tick(TICKS as u32);
    assert_eq!((net.leaders(), net.core(1).commit()), (vec![(1, 2)], 0));
}

#[test]
fn a_follower_reports_backpressure_for_a_slow_sync_and_a_refused_save() {
    let mut net = Net::new(3, Config::production(), 1);
    net.elect(1);
    net.hung.push(2);
    net.propose(1, "x");
    net.tick(10);
    assert_eq!([2, 3].map(|id| net.core(id).take_backpressure()), [Some(1), None]);
    net.core(3).abandon_unsaved("its disk is full");
    assert_eq!([3, 3].map(|id| net.core(id).take_backpressure()), [Some(1), None]);
    assert_eq!(net.core(3).leader(), Some(1), "a full follower still redirects");
    net.isolate(3);
    net.tick(40);
    assert_eq!(net.core(3).leader(), None);
}
