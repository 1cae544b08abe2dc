//! Nodes with host names, such as `localhost` or the name of a Kubernetes Service.
//!
//! A name may resolve to a different address later. The transport therefore resolves it for every
//! connection ([`Hosts::contacts`]), and each node announces its own address.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs},
    str::FromStr,
    sync::mpsc::channel,
    thread,
    time::{Duration, Instant},
};

use super::{Member, Members, MembersError};

/// How long to retry resolving this node's name at startup.
const OWN_RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the names of peers to resolve.
const PEER_RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between attempts to resolve this node's name.
const PAUSE: Duration = Duration::from_millis(500);

/// A node's configured location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// A host name, or an IP address without brackets.
    pub name: String,
    /// Port for clients.
    pub client_port: u16,
    /// Port for the other nodes.
    pub raft_port: u16,
}

/// All configured nodes by id. The map is never empty, and ids start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hosts(BTreeMap<u64, Host>);

impl Host {
    /// Parses `HOST:PORT@RAFTPORT`.
    fn parse(text: &str) -> Option<Self> {
        let (client, raft_port) = text.split_once('@')?;
        let (name, client_port) = client.rsplit_once(':')?;
        let (client_port, raft_port) = (client_port.parse().ok()?, raft_port.parse().ok()?);
        let name = match name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
            Some(inner) => inner.parse::<Ipv6Addr>().ok()?.to_string(),
            // An IPv6 address without brackets is ambiguous.
            None if name.contains(':') => return None,
            None => name.to_owned(),
        };
        let host = Self { name, client_port, raft_port };
        (host.ip().is_some() || is_host_name(&host.name)).then_some(host)
    }

    /// Returns the IP address if `name` is one.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.name.parse().ok()
    }

    /// Returns the node's addresses if its name resolves to `ip`.
    #[must_use]
    pub fn at(&self, ip: IpAddr) -> Member {
        Member { ip, client_port: self.client_port, raft_port: self.raft_port }
    }

    /// Resolves the name, and returns its addresses with the preferred one first. The list is empty
    /// if the lookup fails.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpAddr> {
        let found = (self.name.as_str(), self.raft_port).to_socket_addrs().into_iter().flatten();
        let mut found: Vec<IpAddr> = found.map(|address| address.ip()).collect();
        // Prefer IPv4: `localhost` often has both addresses, but many programs listen only on IPv4.
        found.sort_by_key(IpAddr::is_ipv6);
        found
    }

    fn look_up(&self) -> Option<IpAddr> {
        self.addresses().first().copied()
    }
}

/// Accepts dot-separated labels of letters, digits, hyphens and underscores. An all-numeric name is
/// rejected as a mistyped IP address.
fn is_host_name(name: &str) -> bool {
    let is_label_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let label =
        |label: &str| !label.is_empty() && label.len() <= 63 && label.bytes().all(is_label_byte);
    let numeric = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    let labels = name.strip_suffix('.').unwrap_or(name);
    labels.len() <= 253 && labels.split('.').all(label) && !labels.split('.').all(numeric)
}

impl Hosts {
    /// Returns the node with this id.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Host> {
        self.0.get(&id)
    }

    /// Iterates over the nodes in id order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Host)> {
        self.0.iter().map(|(id, host)| (*id, host))
    }

    /// Resolves all names. Waits at most one second for peers, which may be started later, and up
    /// to 30 more seconds for node `own`, which needs its address to listen. An unresolved peer
    /// gets the address `0.0.0.0`.
    ///
    /// # Errors
    /// Fails if the name of node `own` cannot be resolved.
    pub fn look_up(&self, own: u64) -> Result<Members, String> {
        self.look_up_by(own, Host::look_up)
    }

    fn look_up_by(
        &self,
        own: u64,
        look_up: fn(&Host) -> Option<IpAddr>,
    ) -> Result<Members, String> {
        let (sender, answers) = channel();
        let mut members = BTreeMap::new();
        for (id, host) in &self.0 {
            members.insert(*id, host.at(host.ip().unwrap_or(Ipv4Addr::UNSPECIFIED.into())));
            if host.ip().is_none() {
                let (id, host, sender) = (*id, host.clone(), sender.clone());
                // Lookups cannot be cancelled, so each runs on a thread that may outlive the
                // receiver.
                thread::spawn(move || sender.send((id, look_up(&host))));
            }
        }
        drop(sender);
        let deadline = Instant::now() + PEER_RESOLVE_TIMEOUT;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        while let Ok((id, found)) = answers.recv_timeout(time_left()) {
            if let (Some(member), Some(ip)) = (members.get_mut(&id), found) {
                member.ip = ip;
            }
        }
        let deadline = Instant::now() + OWN_RESOLVE_TIMEOUT;
        while let Some((host, member)) = self.get(own).zip(members.get_mut(&own))
            && host.ip().is_none()
            && !member.is_placed()
        {
            match look_up(host) {
                Some(ip) => member.ip = ip,
                None if Instant::now() > deadline => {
                    let name = &host.name;
                    return Err(format!("peers: cannot resolve host {name:?} of node {own}"));
                }
                None => thread::sleep(PAUSE),
            }
        }
        Ok(Members(members))
    }

    /// Returns the host names and client addresses that hardlog-raft needs in addition to the Raft
    /// addresses in `members`.
    #[must_use]
    pub fn contacts(&self, members: &Members) -> hardlog_raft::types::Contacts {
        let mut contacts = hardlog_raft::types::Contacts::default();
        let named = self.0.iter().filter(|(_, host)| host.ip().is_none());
        contacts.hosts = named.map(|(id, host)| (*id, host.name.clone())).collect();
        let placed = members.iter().filter(|(_, member)| member.is_placed());
        contacts.about = placed.map(|(id, member)| (id, member.about())).collect();
        contacts
    }
}

impl From<&Members> for Hosts {
    fn from(members: &Members) -> Self {
        let host = |(id, member): (u64, Member)| {
            let Member { ip, client_port, raft_port } = member;
            (id, Host { name: ip.to_string(), client_port, raft_port })
        };
        Self(members.iter().map(host).collect())
    }
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, (id, host)) in self.0.iter().enumerate() {
            let comma = if n == 0 { "" } else { "," };
            let Host { name, client_port, raft_port } = host;
            let (open, close) = if name.contains(':') { ("[", "]") } else { ("", "") };
            write!(f, "{comma}{id}={open}{name}{close}:{client_port}@{raft_port}")?;
        }
        Ok(())
    }
}

/// Parses a list of nodes, ignoring whitespace around each node and a trailing comma.
impl FromStr for Hosts {
    type Err = MembersError;

    fn from_str(text: &str) -> Result<Self, MembersError> {
        let error = |what, text: &str| MembersError { what, text: text.to_owned() };
        let list = text.trim();
        let list = list.strip_suffix(',').unwrap_or(list);
        let mut hosts = BTreeMap::new();
        for node in list.split(',').map(str::trim) {
            let parsed = node
                .split_once('=')
                .and_then(|(id, host)| Some((id.trim().parse().ok()?, Host::parse(host.trim())?)));
            let (id, host) = parsed.ok_or_else(|| error("invalid id or address", node))?;
            if id == 0 {
                return Err(error("node id 0 (ids start from 1)", node));
            }
            if hosts.insert(id, host).is_some() {
                return Err(error("node id used twice", node));
            }
        }
        Ok(Self(hosts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_round_trip() {
        let text = "1=localhost:7001@17001,2=[::1]:7002@17002,3=kv-2.kv.default.svc:7001@17001";
        let hosts: Hosts = text.parse().unwrap();
        assert_eq!(hosts.to_string(), text);
        let typed = text.replace(',', " ,\n ") + ", ";
        assert_eq!(typed.parse::<Hosts>().unwrap(), hosts);
        let members: Members = "1=127.0.0.1:1@2,2=[::1]:3@4".parse().unwrap();
        assert_eq!(Hosts::from(&members).to_string(), members.to_string());
    }

    #[test]
    fn invalid_hosts_are_rejected() {
        for bad in ["", ",", "1=h", "1=h:1", "1=:1@2", "1=1.2.3:1@2", "1=a b:1@2", "1=::1:1@2"] {
            assert!(bad.parse::<Hosts>().is_err(), "{bad}");
        }
        assert!("1=h:1@2,1=i:1@2".parse::<Hosts>().unwrap_err().to_string().contains("twice"));
    }

    #[test]
    fn names_are_resolved_and_also_passed_to_the_transport() {
        let hosts: Hosts = "1=here:1@2,2=nowhere:3@4,3=127.0.0.9:5@6".parse().unwrap();
        let names = |host: &Host| (host.name == "here").then_some(Ipv4Addr::LOCALHOST.into());
        let members = hosts.look_up_by(1, names).unwrap();
        assert_eq!(members.client(1), Some("127.0.0.1:1".parse().unwrap()));
        assert!(!members.get(2).unwrap().is_placed());
        let contacts = hosts.contacts(&members);
        assert_eq!(contacts.hosts.keys().collect::<Vec<_>>(), [&1, &2]);
        assert_eq!(contacts.about.keys().collect::<Vec<_>>(), [&1, &3]);
        assert_eq!(contacts.about[&3], "127.0.0.9:5");
    }
}
