//! Reserves the ports of a local cluster with bound, non-listening sockets. Ports stay the same
//! across runs unless another program has taken one.

use std::{
    fmt, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use tokio::net::TcpSocket;

use super::{KEEP_PORTS_BOUND, POLL_PAUSE, file::ClusterFile};
use crate::members::{Member, Members};

/// How long to wait for a port that is in use, most likely by an exiting node of the last run.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// A port that had to be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moved {
    /// The node's id.
    pub id: u64,
    /// The port's purpose: `clients`, `HTTP` or `the other nodes`.
    pub whom: &'static str,
    /// The port that another program holds.
    pub from: u16,
    /// The replacement port.
    pub to: u16,
}

impl fmt::Display for Moved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, whom, from, to } = self;
        write!(f, "port {from} of node {id} (for {whom}) is in use; using port {to} instead")
    }
}

/// The nodes' addresses and the sockets that reserve them.
pub(super) struct Reserved {
    pub(super) members: Members,
    pub(super) http_ports: Vec<u16>,
    pub(super) moved: Vec<Moved>,
    pub(super) kept: Vec<TcpSocket>,
}

/// Binds the ports in `wanted`, and picks a new port for any that is in use.
pub(super) fn reserve(wanted: Option<&ClusterFile>, count: usize) -> io::Result<Reserved> {
    let deadline = Instant::now() + PORT_RELEASE_TIMEOUT;
    let (mut moved, mut kept) = (Vec::new(), Vec::new());
    let mut port = |id, whom, wanted: Option<u16>| -> io::Result<u16> {
        let bound = match wanted.map(|port| bind_until(port, deadline)) {
            Some(Ok(bound)) => bound,
            Some(Err(_)) | None => bind(0)?,
        };
        let to = bound.local_addr()?.port();
        moved.extend(wanted.filter(|from| *from != to).map(|from| Moved { id, whom, from, to }));
        if KEEP_PORTS_BOUND {
            kept.push(bound);
        }
        Ok(to)
    };
    let (mut members, mut http_ports) = (Vec::new(), Vec::new());
    for (place, id) in (1..).take(count).enumerate() {
        let member = wanted.and_then(|wanted| wanted.members.get(id));
        let http = wanted.and_then(|wanted| wanted.http_ports.get(place).copied());
        http_ports.push(port(id, "HTTP", http)?);
        let client_port = port(id, "clients", member.map(|member| member.client_port))?;
        let raft_port = port(id, "the other nodes", member.map(|member| member.raft_port))?;
        members.push((id, Member { ip: IpAddr::V4(Ipv4Addr::LOCALHOST), client_port, raft_port }));
    }
    let members = Members::new(members)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "a cluster needs a node"))?;
    Ok(Reserved { members, http_ports, moved, kept })
}

fn bind_until(port: u16, deadline: Instant) -> io::Result<TcpSocket> {
    loop {
        match bind(port) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(POLL_PAUSE),
            result => return result,
        }
    }
}

pub(super) fn bind(port: u16) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    // With `SO_REUSEADDR` on both sockets, a node can listen on a port that is bound here.
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
    Ok(socket)
}
