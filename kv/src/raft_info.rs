//! Replies to the RAFT command.
//!
//! This module executes the local subcommands. ADD, REMOVE and TRANSFER have to wait for the
//! cluster, so [`crate::exchange`] runs them and only their reply is formatted here.

use crate::{
    command::Raft,
    info,
    replica::{OrderRefusal, Peer, Refusal},
    resp::Reply,
    shared::Shared,
};

/// Executes a local RAFT subcommand.
pub(crate) fn answer(asked: Raft, shared: &Shared) -> Reply {
    match asked {
        Raft::Info => Reply::text(info::raft(shared)),
        Raft::Leader => leader(shared),
        Raft::Peers => peers(shared),
        Raft::Snapshot => {
            shared.replica.take_snapshot();
            Reply::OK
        }
    }
}

/// Returns the leader's id and address, or null if no leader is known.
fn leader(shared: &Shared) -> Reply {
    let leader = shared.replica.status().leader;
    match leader.and_then(|id| Some((id, shared.members().client(id)?))) {
        None => Reply::Null,
        Some((id, address)) => Reply::Array(vec![number(id), Reply::text(address.to_string())]),
    }
}

/// Returns one map per node with its id, addresses, role, liveness and match index. Only the leader
/// knows the match index of other nodes.
fn peers(shared: &Shared) -> Reply {
    let (status, members) = (shared.replica.status(), shared.members());
    let peer = |peer: Peer| {
        let role = match (status.leader == Some(peer.id), peer.votes) {
            (true, _) => "leader",
            (false, true) => "follower",
            (false, false) => "learner",
        };
        let own = (peer.id == status.id).then_some(status.last);
        let place = members.get(peer.id);
        let text = |text: Option<String>| text.map_or(Reply::Null, Reply::text);
        let pair = |name: &str, value| (Reply::text(name), value);
        Reply::Map(vec![
            pair("id", number(peer.id)),
            pair("client", text(place.map(|member| member.client().to_string()))),
            pair("raft", text(place.map(|member| member.raft().to_string()))),
            pair("role", Reply::text(role)),
            pair("matched", peer.matched.or(own).map_or(Reply::Null, number)),
            pair("active", Reply::Integer(i64::from(peer.active || own.is_some()))),
        ])
    };
    Reply::Array(shared.replica.peers().into_iter().map(peer).collect())
}

/// Formats the reply to a membership change, leadership transfer or ENDGRACE.
pub(crate) fn ordered(
    result: Result<u64, OrderRefusal>,
    refuse: impl FnOnce(Refusal) -> Reply,
) -> Reply {
    match result {
        Ok(done) => number(done),
        Err(OrderRefusal::Refused(refusal)) => refuse(refusal),
        Err(OrderRefusal::Senseless(why)) => Reply::error(format!("ERR {why}; nothing was done")),
    }
}

fn number(number: u64) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}
