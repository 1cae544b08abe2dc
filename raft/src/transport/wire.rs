//! The byte stream of a connection: a plain socket or a TLS session, both used through [`Wire`].
//!
//! The handshake has a single overall deadline. With a timeout per read, a peer could hold a
//! connection open indefinitely by sending one byte at a time.

use std::{
    fmt::Debug,
    io::{self, Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use crate::message::NodeId;

/// A connection between two nodes, with or without encryption.
pub trait Wire: Read + Write + Send {
    /// Returns whether the peer is authenticated as `node` of `cluster`. The acceptor calls this
    /// with the node id that the hello claims, before it reads any message.
    fn is(&self, node: NodeId, cluster: u64) -> bool;

    /// Returns the underlying socket.
    fn socket(&mut self) -> &mut Socket;
}

/// Encrypts and authenticates connections. See [`Settings::security`](super::Settings::security).
///
/// Implemented by `transport::Tls` under feature `tls`.
pub trait Security: Debug + Send + Sync {
    /// Secures a connection that this node has opened to `node` of `cluster`.
    ///
    /// # Errors
    /// Fails if the peer is not that node, or on an I/O error.
    fn connect(&self, socket: Socket, node: NodeId, cluster: u64) -> io::Result<Box<dyn Wire>>;

    /// Secures a connection that a peer has opened.
    ///
    /// # Errors
    /// Fails if the peer is rejected, or on an I/O error.
    fn accept(&self, socket: Socket) -> io::Result<Box<dyn Wire>>;
}

/// A TCP connection with an overall deadline during the handshake, and timeouts afterwards.
#[derive(Debug)]
pub struct Socket {
    stream: TcpStream,
    deadline: Option<Instant>,
}

impl Socket {
    /// Wraps `stream`. Until [`Socket::finish_handshake`], all I/O must complete within `within`.
    pub(super) fn new(stream: TcpStream, within: Duration) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self { stream, deadline: Some(Instant::now() + within) })
    }

    /// Removes the handshake deadline. Reads may then block indefinitely, and each write times out
    /// after `write`.
    pub(super) fn finish_handshake(&mut self, write: Duration) -> io::Result<()> {
        self.deadline = None;
        #[cfg(target_os = "linux")]
        if let Err(error) =
            socket2::SockRef::from(&self.stream).set_tcp_user_timeout(Some(super::probe::TIMEOUT))
        {
            // Some sandboxes lack the option. Probes still detect a dead peer there.
            tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT on a peer connection");
        }
        self.stream.set_read_timeout(None)?;
        self.stream.set_write_timeout(Some(write))
    }

    /// Sets the read timeout, for use when the peer is expected to respond.
    pub(super) fn set_response_timeout(&self, time: Duration) -> io::Result<()> {
        self.stream.set_read_timeout(Some(time))
    }

    /// Returns a second handle to the connection, with which another thread can close it.
    pub(super) fn handle(&self) -> io::Result<TcpStream> {
        self.stream.try_clone()
    }

    /// Returns whether the peer has closed or reset the connection. Unread input hides a close, so
    /// this is reliable only if the peer has nothing more to send.
    pub(super) fn is_closed(&self) -> bool {
        self.has_input().is_err()
    }

    /// Whether a read would return data without blocking. The end of the stream is an error.
    pub(super) fn has_input(&self) -> io::Result<bool> {
        // No other thread uses this side of the connection.
        self.stream.set_nonblocking(true)?;
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false)?;
        match peeked {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the time until the deadline, if there is one. Fails if it has passed.
    fn remaining(&self) -> io::Result<Option<Duration>> {
        let Some(deadline) = self.deadline else { return Ok(None) };
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            let why = "the handshake timed out";
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        Ok(Some(remaining))
    }
}

impl Read for Socket {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if let Some(remaining) = self.remaining()? {
            self.stream.set_read_timeout(Some(remaining))?;
        }
        self.stream.read(buf)
    }
}

impl Write for Socket {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        if let Some(remaining) = self.remaining()? {
            self.stream.set_write_timeout(Some(remaining))?;
        }
        self.stream.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// A plain socket accepts any claimed identity, so it is intended for loopback.
impl Wire for Socket {
    fn is(&self, _node: NodeId, _cluster: u64) -> bool {
        true
    }

    fn socket(&mut self) -> &mut Socket {
        self
    }
}
