//! The cluster's members and their addresses.
//!
//! Addresses use the notation of Redis Cluster, with the client port first and the Raft port after
//! the `@`: `1=127.0.0.1:7001@17001,2=127.0.0.1:7002@17002`.
//!
//! Operators may configure host names instead. [`Hosts`] holds those and resolves them to
//! [`Members`]. Only IP addresses are replicated and sent to clients.

mod hosts;

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

pub use self::hosts::{Host, Hosts};

/// The two addresses of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The IP address for both clients and peers.
    pub ip: IpAddr,
    /// The RESP port for clients.
    pub client_port: u16,
    /// The Raft port for peers.
    pub raft_port: u16,
}

impl Member {
    /// Parses `IP:PORT@RAFTPORT`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (client, raft_port) = text.split_once('@')?;
        let client: SocketAddr = client.parse().ok()?;
        let raft_port = raft_port.parse().ok()?;
        Some(Self { ip: client.ip(), client_port: client.port(), raft_port })
    }

    /// Returns the address for clients.
    #[must_use]
    pub fn client(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.client_port)
    }

    /// Returns the address for peers.
    #[must_use]
    pub fn raft(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.raft_port)
    }

    /// Returns whether the IP address is known. It is not if the host name could not be resolved.
    #[must_use]
    pub fn is_placed(&self) -> bool {
        !self.ip.is_unspecified()
    }

    /// Returns the application data that is stored with the member in the Raft membership: its
    /// client address.
    pub(crate) fn about(&self) -> bytes::Bytes {
        self.client().to_string().into()
    }

    /// Returns the member's record in the Raft membership.
    #[must_use]
    pub fn record(&self) -> hardlog_raft::membership::Member {
        hardlog_raft::membership::Member { address: Some(self.raft()), about: self.about() }
    }
}

/// All nodes by id. The map is never empty, and ids start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members(BTreeMap<u64, Member>);

/// An error in a list of nodes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} in {text:?}; expected a comma-separated list of ID=HOST:PORT@RAFTPORT")]
pub struct MembersError {
    what: &'static str,
    text: String,
}

impl Members {
    /// Creates a member list. Returns `None` if `members` is empty or contains id 0.
    pub fn new(members: impl IntoIterator<Item = (u64, Member)>) -> Option<Self> {
        let members: BTreeMap<_, _> = members.into_iter().collect();
        (!members.is_empty() && !members.contains_key(&0)).then_some(Self(members))
    }

    /// Returns the node with this id.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<Member> {
        self.0.get(&id).copied()
    }

    /// Returns a node's client address.
    #[must_use]
    pub fn client(&self, id: u64) -> Option<SocketAddr> {
        self.get(id).map(|member| member.client())
    }

    /// Iterates over the nodes in id order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Member)> {
        self.0.iter().map(|(id, member)| (*id, *member))
    }

    /// Returns the number of nodes, which is at least one.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl fmt::Display for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, (id, member)) in self.0.iter().enumerate() {
            let comma = if n == 0 { "" } else { "," };
            write!(f, "{comma}{id}={}@{}", member.client(), member.raft_port)?;
        }
        Ok(())
    }
}

impl FromStr for Members {
    type Err = MembersError;

    fn from_str(text: &str) -> Result<Self, MembersError> {
        let error = |what, text: &str| MembersError { what, text: text.to_owned() };
        let mut members = BTreeMap::new();
        for node in text.split(',') {
            let (id, member) = parse(node).ok_or_else(|| error("invalid id or address", node))?;
            if id == 0 {
                return Err(error("node id 0 (ids start from 1)", node));
            }
            if members.insert(id, member).is_some() {
                return Err(error("node id used twice", node));
            }
        }
        Ok(Self(members))
    }
}

fn parse(node: &str) -> Option<(u64, Member)> {
    let (id, address) = node.split_once('=')?;
    Some((id.parse().ok()?, Member::parse(address)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_list_round_trips() {
        let text = "1=127.0.0.1:7001@17001,2=[::1]:7002@17002";
        let members: Members = text.parse().unwrap();
        assert_eq!(members.to_string(), text);
        assert_eq!(members.len(), 2);
        assert_eq!(members.client(2), Some("[::1]:7002".parse().unwrap()));
        assert_eq!(members.get(1).unwrap().raft(), "127.0.0.1:17001".parse().unwrap());
        assert_eq!(members.client(3), None);
    }

    #[test]
    fn an_invalid_list_is_rejected_with_the_offending_part() {
        for bad in ["", "1", "1=127.0.0.1:1", "x=127.0.0.1:1@2", "1=127.0.0.1:1@2,", "1=h:1@2"] {
            assert!(bad.parse::<Members>().is_err(), "{bad}");
        }
        let twice = "1=127.0.0.1:1@2,1=127.0.0.1:3@4".parse::<Members>().unwrap_err();
        assert!(twice.to_string().contains("twice") && twice.to_string().contains(":3@4"));
        let zero = "0=127.0.0.1:1@2".parse::<Members>().unwrap_err();
        assert!(zero.to_string().contains("from 1"));
    }
}
