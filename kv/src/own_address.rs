//! Finds the address of a node that `peers` gives by host name, and follows it while the node runs.
//!
//! Clients are redirected to the address that a node announces, so one lookup is not enough. DNS may
//! still give the previous address of a machine that has just moved. And Debian and Ubuntu resolve a
//! machine's own name to 127.0.1.1, which no other machine can use.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use hardlog_kv::members::{Host, Hosts, Member, Members};
use hardlog_raft::Handle;

/// The pause between lookups of the node's name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// How long a starting node waits for its name to resolve to an address that it can listen on.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Resolves all names at startup. If the node `listens_at_name`, waits for its name to have an
/// address of this machine.
pub(crate) fn look_up(hosts: &Hosts, id: u64, listens_at_name: bool) -> Result<Members, String> {
    let deadline = Instant::now() + LOCAL_TIMEOUT;
    loop {
        let members = hosts.look_up(id)?;
        let (Some(host), Some(own)) = (named(hosts, id), members.get(id)) else {
            return Ok(members);
        };
        let others = members.iter().filter(|(other, _)| *other != id).map(|(_, peer)| peer.raft());
        let mut found = host.addresses();
        found.push(own.ip);
        found.sort_by_key(|ip| !is_local(*ip));
        let ip = choose(&found, None, || source_address(others)).unwrap_or(own.ip);
        // After the deadline, the attempt to listen reports the address.
        if !listens_at_name || is_local(ip) || Instant::now() > deadline {
            let placed = |(other, member)| (other, if other == id { host.at(ip) } else { member });
            return Ok(Members::new(members.iter().map(placed)).unwrap_or(members));
        }
        thread::sleep(LOOKUP_INTERVAL);
    }
}

/// The addresses with which a node has started.
pub(crate) struct Addresses<'a> {
    pub(crate) hosts: &'a Hosts,
    pub(crate) peers: &'a Members,
    pub(crate) client_listener: IpAddr,
    pub(crate) raft_listener: IpAddr,
}

/// Starts a thread that resolves the node's name until the process exits, and announces changes.
pub(crate) fn follow(id: u64, addresses: &Addresses<'_>, node: Handle) -> io::Result<()> {
    let Addresses { hosts, peers, client_listener, raft_listener } = *addresses;
    let (Some(host), Some(own)) = (named(hosts, id), peers.get(id)) else {
        return Ok(());
    };
    let listeners = [client_listener, raft_listener];
    let mut tracker = Tracker { host: host.clone(), own, listeners, reported: own.ip };
    let hosts = hosts.clone();
    if own.ip.is_loopback() && !client_listener.is_loopback() {
        tracing::warn!(
            "this node's name {} resolves to the loopback address {}, so clients on other machines \
             cannot follow a redirect to it; correct /etc/hosts, or put an IP address in peers",
            host.name,
            own.ip
        );
    }
    let run = move || loop {
        thread::sleep(LOOKUP_INTERVAL);
        let others = hosts.iter().filter(|(other, _)| *other != id);
        let others =
            others.flat_map(|(_, peer)| peer.addresses().into_iter().map(|ip| peer.at(ip).raft()));
        let found = tracker.host.addresses();
        if let Some(ip) = choose(&found, Some(tracker.own.ip), || source_address(others)) {
            tracker.resolved(ip);
        }
        // Repeated, because a node ignores it while it is repairing its log.
        node.announce(tracker.own.record());
    };
    thread::Builder::new().name("own-address".into()).spawn::<_, ()>(run).map(drop)
}

/// The address that a running node announces.
struct Tracker {
    host: Host,
    own: Member,
    /// The addresses that the client port and the Raft port listen on.
    listeners: [IpAddr; 2],
    /// The result of the latest lookup, so that each change is logged once.
    reported: IpAddr,
}

impl Tracker {
    fn resolved(&mut self, ip: IpAddr) {
        if std::mem::replace(&mut self.reported, ip) == ip || ip == self.own.ip {
            return;
        }
        let name = &self.host.name;
        let old = self.own.ip;
        if self.listeners.contains(&old) {
            tracing::warn!(
                "this node's name {name} now resolves to {ip}, but the node listens on {old}; \
                 restart it, or let it listen on 0.0.0.0"
            );
        } else {
            tracing::info!("this node's name {name} now resolves to {ip} instead of {old}");
            self.own = self.host.at(ip);
        }
    }
}

/// Returns the node's host, unless it is an IP address or is meant to be loopback.
fn named(hosts: &Hosts, id: u64) -> Option<&Host> {
    hosts.get(id).filter(|host| host.ip().is_none() && !host.name.eq_ignore_ascii_case("localhost"))
}

/// Chooses the node's address among those `found` for its name. It keeps the `current` one if
/// possible, because DNS servers rotate their answers. `source` returns the address from which this
/// machine reaches a node on another one, which replaces a loopback address.
fn choose(
    found: &[IpAddr],
    current: Option<IpAddr>,
    source: impl FnOnce() -> Option<IpAddr>,
) -> Option<IpAddr> {
    let preferred = current.filter(|current| found.contains(current)).or(found.first().copied())?;
    if !preferred.is_loopback() {
        return Some(preferred);
    }
    // If no other machine is known at the moment, nothing speaks against the current address.
    let Some(source) = source() else { return current.or(Some(preferred)) };
    found.iter().copied().find(|ip| !ip.is_loopback()).or(Some(source))
}

/// Returns the address from which this machine would reach the first of `peers` that is not on
/// loopback. Connecting a UDP socket only consults the routing table, and sends nothing.
fn source_address(peers: impl Iterator<Item = SocketAddr>) -> Option<IpAddr> {
    let mut remote = peers.filter(|peer| !peer.ip().is_loopback() && !peer.ip().is_unspecified());
    remote.find_map(|peer| {
        let any: IpAddr = if peer.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(peer).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

fn is_local(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const NEW: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const DEBIAN: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

    #[test]
    fn a_new_address_is_chosen_only_once_the_name_has_lost_the_old_one() {
        assert_eq!(choose(&[], Some(OLD), || None), None);
        assert_eq!(choose(&[NEW, OLD], Some(OLD), || None), Some(OLD));
        assert_eq!(choose(&[NEW], Some(OLD), || None), Some(NEW));
    }

    #[test]
    fn a_loopback_address_is_used_only_if_no_node_is_on_another_machine() {
        assert_eq!(choose(&[DEBIAN], None, || None), Some(DEBIAN));
        assert_eq!(choose(&[DEBIAN], None, || Some(NEW)), Some(NEW));
        assert_eq!(choose(&[DEBIAN], Some(DEBIAN), || Some(NEW)), Some(NEW));
        assert_eq!(choose(&[DEBIAN], Some(NEW), || None), Some(NEW));
        assert_eq!(choose(&[DEBIAN, OLD], None, || Some(NEW)), Some(OLD));
    }

    #[test]
    fn a_new_address_is_announced_unless_a_listener_is_bound_to_the_old_one() {
        for (listener, announced) in [(Ipv4Addr::UNSPECIFIED.into(), NEW), (OLD, OLD)] {
            let host = Host { name: "kv-1".to_owned(), client_port: 1, raft_port: 2 };
            let mut tracker =
                Tracker { own: host.at(OLD), host, listeners: [listener; 2], reported: OLD };
            tracker.resolved(NEW);
            assert_eq!(tracker.own.ip, announced);
        }
    }
}
