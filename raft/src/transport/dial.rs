//! Opens connections to one peer, trying each of its endpoints until the expected node responds.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    HELLO_TIMEOUT, Purpose, Security, Socket, WRITE_TIMEOUT, Wire,
    decision::Access,
    endpoint::Endpoint,
    handshake::{Handshaker, PeerInfo},
    route::Route,
};
use crate::message::NodeId;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a connection to a retired node is used before the other endpoints are tried again.
const FALLBACK_LIFETIME: Duration = Duration::from_secs(1);

/// Opens connections of one purpose to one peer.
#[derive(Clone)]
pub(super) struct Dialler {
    pub(super) handshaker: Arc<Handshaker>,
    pub(super) peer: NodeId,
    pub(super) route: Arc<Route>,
    pub(super) purpose: Purpose,
    pub(super) security: Option<Arc<dyn Security>>,
    /// Whether non-loopback addresses are allowed.
    pub(super) allow_remote: bool,
}

/// A connection to the peer.
pub(super) struct Connection {
    pub(super) wire: Box<dyn Wire>,
    pub(super) address: SocketAddr,
    pub(super) peer: PeerInfo,
    endpoint: Endpoint,
    /// The route's generation before the connection was opened.
    generation: u64,
    /// Set if the peer only serves repairs.
    expires: Option<Instant>,
}

impl Dialler {
    /// Tries each endpoint in turn and returns the first connection whose handshake succeeds.
    /// A node that only serves repairs is the last resort, because it may be a copy of the member.
    pub(super) fn dial(&self) -> io::Result<Connection> {
        let mut failures: Vec<(String, io::Error)> = Vec::new();
        let mut fallback = None;
        for endpoint in self.route.endpoints() {
            let addresses = endpoint.addresses();
            if addresses.is_empty() {
                failures
                    .push((endpoint.to_string(), io::Error::other("cannot resolve the host name")));
            }
            for address in addresses {
                // A handshake may act on an admission that changes before it returns.
                let generation = self.route.generation();
                match self.connect(address) {
                    Ok((wire, peer)) => {
                        let connection = Connection {
                            wire,
                            address,
                            peer,
                            endpoint: endpoint.clone(),
                            generation,
                            expires: None,
                        };
                        if peer.access == Access::Full {
                            self.route.record_success(endpoint, address);
                            return Ok(connection);
                        }
                        fallback.get_or_insert(connection);
                    }
                    Err(error) => failures.push((address.to_string(), error)),
                }
            }
        }
        if let Some(connection) = fallback {
            return Ok(Connection {
                expires: Some(Instant::now() + FALLBACK_LIFETIME),
                ..connection
            });
        }
        Err(match failures.len() {
            0 => io::Error::other("no address is configured for the peer"),
            1 => failures.remove(0).1,
            _ => {
                let reasons: Vec<_> =
                    failures.iter().map(|(at, why)| format!("{at}: {why}")).collect();
                io::Error::other(reasons.join("; "))
            }
        })
    }

    /// Returns whether the connection is still usable: the peer has not restarted, moved or closed
    /// it, and no probe has timed out since it was opened.
    pub(super) fn is_current(&self, open: &mut Connection) -> bool {
        // After a power cut, the peer never closes this connection. We detect the restart from the
        // incarnation in the hello of a newer connection.
        let is_same_process =
            || self.handshaker.is_same_incarnation(self.peer, open.peer.incarnation);
        open.expires.map_or_else(is_same_process, |expires| Instant::now() < expires)
            && self.route.has(&open.endpoint)
            && self.route.generation() == open.generation
            && !open.wire.socket().is_closed()
    }

    fn connect(&self, address: SocketAddr) -> io::Result<(Box<dyn Wire>, PeerInfo)> {
        if !self.allow_remote && !address.ip().is_loopback() {
            return Err(io::Error::other("a non-loopback address requires TLS or `insecure`"));
        }
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        let socket = Socket::new(stream, HELLO_TIMEOUT)?;
        let mut wire: Box<dyn Wire> = match &self.security {
            Some(security) => security.connect(socket, self.peer, self.handshaker.cluster)?,
            None => Box::new(socket),
        };
        let peer_info = self.handshaker.initiate(&mut wire, self.peer, self.purpose, address)?;
        wire.socket().finish_handshake(WRITE_TIMEOUT)?;
        Ok((wire, peer_info))
    }
}
