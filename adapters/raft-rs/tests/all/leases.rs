//! A restarted `Node` keeps the lease that it may have granted to a leader before.

use hardlog::fs::sim::SimFs;
use hardlog_raft_rs::{
    Node, Update,
    raft::{
        CAMPAIGN_TRANSFER, Config, StateRole,
        eraftpb::{Message, MessageType},
    },
};

use crate::fixtures::{hard_state, logger, open, voters};

const VOTES: [MessageType; 2] = [MessageType::MsgRequestVote, MessageType::MsgRequestPreVote];

fn config() -> Config {
    Config { check_quorum: true, ..Config::new(2) }
}

/// Starts a founding member whose log is in `term`, which is 1 until it first hears from a peer.
fn start(config: &Config, members: &[u64], term: u64) -> Node {
    let mut storage = open(&SimFs::new(1));
    storage.bootstrap(voters(members)).unwrap();
    storage
        .write(Update { hard_state: Some(&hard_state(term, 0, 1)), ..Update::default() })
        .unwrap();
    Node::new(config, storage, &logger()).unwrap()
}

fn grants(node: &mut Node, kind: MessageType, context: &[u8]) -> bool {
    let mut request =
        Message { from: 3, to: 2, term: 9, log_term: 2, index: 9, ..Message::default() };
    request.set_msg_type(kind);
    request.context = context.iter().copied().collect();
    node.raft.msgs.clear();
    node.step(request).unwrap();
    node.raft.msgs.iter().any(|answer| answer.to == 3 && !answer.reject)
}

#[test]
fn a_restarted_node_votes_for_no_one_until_an_election_timeout_has_passed() {
    for kind in VOTES {
        let mut node = start(&config(), &[1, 2, 3], 2);
        for tick in 0..config().election_tick {
            assert!(!grants(&mut node, kind, b""), "{kind:?} at tick {tick}");
            node.campaign().unwrap();
            assert_eq!((node.raft.state, node.raft.term), (StateRole::Follower, 2));
            node.tick();
        }
        assert!(grants(&mut node, kind, b""), "{kind:?}");
    }
}

#[test]
fn a_node_votes_at_once_if_no_leader_can_rely_on_it() {
    for kind in VOTES {
        assert!(grants(&mut start(&config(), &[1, 2, 3], 1), kind, b""), "a new member");
        assert!(grants(&mut start(&Config::new(2), &[1, 2, 3], 2), kind, b""), "no check_quorum");
        assert!(grants(&mut start(&config(), &[1, 2, 3], 2), kind, CAMPAIGN_TRANSFER));
    }
    let mut sole_voter = start(&config(), &[2], 2);
    sole_voter.campaign().unwrap();
    assert_eq!(sole_voter.raft.state, StateRole::Leader);
}
