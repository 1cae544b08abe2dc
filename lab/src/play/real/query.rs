//! Queries running nodes for their state over the client protocol.
//!
//! The timeout is short, because unresponsive nodes are normal during fault injection.

use std::{net::SocketAddr, time::Duration};

use hardlog_kv::{client::Connection, resp::Reply};
use hardlog_raft::trace::Role;

/// The timeout for a status query.
const QUERY_TIMEOUT: Duration = Duration::from_millis(700);

/// The state that a node reports in `RAFT INFO`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeInfo {
    /// The Raft role.
    pub(super) role: Role,
    pub(super) term: u64,
    pub(super) leader: u64,
    /// The first and last index of the log.
    pub(super) index_range: (u64, u64),
    pub(super) commit: u64,
    pub(super) applied: u64,
    pub(super) snapshot: u64,
}

/// A cluster member as reported by `RAFT PEERS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) votes: bool,
}

/// Queries a node's state. Returns `None` if there is no valid reply in time.
pub(super) fn info(address: SocketAddr) -> Option<NodeInfo> {
    let Ok(Reply::Bulk(text)) = connect(address)?.call(&["RAFT", "INFO"]) else { return None };
    parse_info(&String::from_utf8_lossy(&text))
}

/// Queries the cluster membership from a node.
pub(super) fn members(address: SocketAddr) -> Option<Vec<Member>> {
    match connect(address)?.call(&["RAFT", "PEERS"]) {
        Ok(Reply::Array(peers)) => peers.iter().map(member).collect(),
        _ => None,
    }
}

/// Formats a reply for an error message.
pub(super) fn describe(reply: &Reply) -> String {
    match reply {
        Reply::Error(text) | Reply::Simple(text) | Reply::Bulk(text) => {
            String::from_utf8_lossy(text).into_owned()
        }
        other => format!("unexpected reply: {other:?}"),
    }
}

fn connect(address: SocketAddr) -> Option<Connection> {
    let connection = Connection::open(address).ok()?;
    connection.set_reply_timeout(QUERY_TIMEOUT).ok()?;
    Some(connection)
}

fn parse_info(text: &str) -> Option<NodeInfo> {
    let value = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
    };
    let number = |name: &str| value(name)?.parse::<u64>().ok();
    let role = match value("role")? {
        "leader" => Role::Leader,
        "candidate" => Role::Candidate,
        "follower" => Role::Follower,
        _ => return None,
    };
    Some(NodeInfo {
        role,
        term: number("term")?,
        leader: number("leader")?,
        index_range: (number("first")?, number("last")?),
        commit: number("commit")?,
        applied: number("applied")?,
        snapshot: number("snapshot")?,
    })
}

/// Parses one element of `RAFT PEERS`: a flat array of alternating field names and values.
fn member(peer: &Reply) -> Option<Member> {
    let Reply::Array(fields) = peer else { return None };
    let of = |name: &str| {
        let at = fields.iter().position(|word| *word == Reply::text(name))?;
        fields.get(at + 1)
    };
    let Reply::Integer(id) = of("id")? else { return None };
    let learns = *of("role")? == Reply::text("learner");
    Some(Member { id: u64::try_from(*id).ok()?, votes: !learns })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Replication\r\nrole:leader\r\nterm:4\r\nleader:2\r\n\
        leader_address:127.0.0.1:1\r\ncommit:9\r\napplied:8\r\n\r\n\
        # Log\r\nfirst:1\r\nlast:10\r\nincarnation:2\r\nsnapshot:0\r\n";

    #[test]
    fn valid_info_is_parsed_and_malformed_info_is_rejected() {
        let node = parse_info(TEXT).unwrap();
        assert_eq!((node.role, node.term, node.leader), (Role::Leader, 4, 2));
        assert_eq!((node.index_range, node.commit, node.applied), ((1, 10), 9, 8));
        for (from, to) in [("role:leader", "role:king"), ("term:4", "term:-4"), ("last:10", "")] {
            assert_eq!(parse_info(&TEXT.replace(from, to)), None, "{to}");
        }
    }

    #[test]
    fn a_member_is_read_from_a_flat_list() {
        let list = |role: &str| {
            let fields = ["id", "client", "role"].map(Reply::text);
            let [id, client, role_key] = fields;
            Reply::Array(vec![
                id,
                Reply::Integer(4),
                client,
                Reply::Null,
                role_key,
                Reply::text(role),
            ])
        };
        assert_eq!(member(&list("learner")), Some(Member { id: 4, votes: false }));
        assert_eq!(member(&list("leader")), Some(Member { id: 4, votes: true }));
        assert_eq!(member(&Reply::Null), None);
    }
}
