//! Opens connections to one peer, trying each of its endpoints until the expected node responds.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use super::{
    HELLO_TIMEOUT, Purpose, Security, Socket, WRITE_TIMEOUT, Wire,
    endpoint::Endpoint,
    handshake::{Handshaker, PeerInfo},
    route::Route,
};
use crate::message::NodeId;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// The route's generation when the connection was opened.
    generation: u64,
}

impl Dialler {
    /// Tries each endpoint in turn and returns the first connection whose handshake succeeds.
    pub(super) fn dial(&self) -> io::Result<Connection> {
        let mut failures: Vec<(String, io::Error)> = Vec::new();
        for endpoint in self.route.endpoints() {
            let addresses = endpoint.addresses();
            if addresses.is_empty() {
                failures
                    .push((endpoint.to_string(), io::Error::other("cannot resolve the host name")));
            }
            for address in addresses {
                match self.connect(address) {
                    Ok((wire, peer)) => {
                        self.route.record_success(endpoint.clone(), address);
                        let generation = self.route.generation();
                        return Ok(Connection { wire, address, peer, endpoint, generation });
                    }
                    Err(error) => failures.push((address.to_string(), error)),
                }
            }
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
        self.handshaker.is_same_incarnation(self.peer, open.peer.incarnation)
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
        let peer_info = self.handshaker.initiate(&mut wire, self.peer, self.purpose)?;
        wire.socket().finish_handshake(WRITE_TIMEOUT)?;
        Ok((wire, peer_info))
    }
}
