//! A blocking client that finds the leader automatically.
//!
//! The `client` command, the demo and the tests use it. It follows `-MOVED` redirects. After
//! `-CLUSTERDOWN`, `-TRYAGAIN` or a failed connection attempt, it retries until its *patience* (the
//! retry timeout) expires.
//!
//! INVARIANT: a write outside a session is resent only after a reply that guarantees that it was
//! not applied. If the connection breaks after the write was sent, or the server reports an unknown
//! outcome, the caller is told. Otherwise an INCR could silently be applied twice.

use std::{
    io::{self, BufReader, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes, BytesMut};

use crate::{command::Command, resp::Reply, slot};

/// The default timeout for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum timeout for one network operation, even just before the deadline.
const STEP_MIN: Duration = Duration::from_millis(200);
/// The pause between retries.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The reason why a call returned no reply.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No node accepted the request in time. A write in a session may have been applied; any other
    /// write was not.
    #[error("no node accepted the request within {} s: {last}", patience.as_secs_f32())]
    Unavailable {
        /// The retry timeout.
        patience: Duration,
        /// The error of the last attempt.
        last: String,
    },
    /// The request was sent and the connection broke before its reply.
    #[error(
        "the connection to {address} broke or timed out before the reply: the outcome of the \
         write is unknown"
    )]
    Lost {
        /// The node's address.
        address: SocketAddr,
        /// The I/O error.
        source: io::Error,
    },
}

/// A connection to a cluster.
#[derive(Debug)]
pub struct Client {
    /// The seed nodes, tried round-robin.
    nodes: Vec<SocketAddr>,
    /// The position in `nodes` of the next node to try.
    next: usize,
    connected: Option<Connection>,
    patience: Duration,
    reply_timeout: Duration,
    /// Whether `patience` also limits the wait for a reply.
    bounded: bool,
}

/// A connection to one node, without redirects or retries.
#[derive(Debug)]
pub struct Connection {
    address: SocketAddr,
    socket: BufReader<TcpStream>,
}

impl Connection {
    /// Connects to a node.
    ///
    /// # Errors
    /// Fails if the connection is refused or not established within two seconds.
    pub fn open(address: SocketAddr) -> io::Result<Self> {
        Self::open_within(address, CONNECT_TIMEOUT)
    }

    fn open_within(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let socket = TcpStream::connect_timeout(&address, timeout)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { address, socket: BufReader::new(socket) })
    }

    /// Sends a command and returns its reply.
    ///
    /// # Errors
    /// Fails if the connection breaks, times out or delivers a malformed reply. The command's
    /// outcome is then unknown, and the connection must be discarded.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<Reply> {
        self.exchange(&encode(words))
    }

    /// Sets the reply timeout. The default is 30 seconds.
    ///
    /// # Errors
    /// Fails if `timeout` is zero or the socket option cannot be set.
    pub fn set_reply_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.socket.get_ref().set_read_timeout(Some(timeout))
    }

    fn exchange_within(&mut self, request: &[u8], timeout: Duration) -> io::Result<Reply> {
        self.set_reply_timeout(timeout)?;
        self.socket.get_ref().set_write_timeout(Some(timeout))?;
        self.exchange(request).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                io::Error::new(error.kind(), format!("no reply within {timeout:.1?}"))
            }
            _ => error,
        })
    }

    fn exchange(&mut self, request: &[u8]) -> io::Result<Reply> {
        self.socket.get_mut().write_all(request)?;
        Reply::read(&mut self.socket)
    }
}

/// The result of one attempt.
enum Attempt {
    Answered(Reply),
    /// The request was redirected to this node.
    Redirect(SocketAddr),
    /// The request is safe to retry after a pause.
    Retry(String),
}

impl Client {
    /// Creates a client that retries each call for up to `patience`. It connects on first use.
    ///
    /// # Panics
    /// Panics if `nodes` is empty.
    #[must_use]
    pub fn new(nodes: Vec<SocketAddr>, patience: Duration) -> Self {
        assert!(!nodes.is_empty(), "a client needs at least one node address");
        Self {
            nodes,
            next: 0,
            connected: None,
            patience,
            reply_timeout: REPLY_TIMEOUT,
            bounded: false,
        }
    }

    /// Sets the reply timeout, for example to detect stalled nodes sooner. The default is 30
    /// seconds.
    #[must_use]
    pub fn with_reply_timeout(self, reply_timeout: Duration) -> Self {
        Self { reply_timeout, ..self }
    }

    /// Makes the patience a deadline for each call, including the wait for its reply. A node that
    /// does not respond gets only its share of that time, so that the others are tried too. A write
    /// that has been sent is never repeated, and gets all the time that is left.
    ///
    /// Has no effect if the patience is zero.
    #[must_use]
    pub fn with_deadline(self) -> Self {
        Self { bounded: !self.patience.is_zero(), ..self }
    }

    /// Sends a command to the leader and returns its reply, which may be an error reply.
    ///
    /// # Errors
    /// Returns [`ClientError::Unavailable`] if no node accepted the command in time, and
    /// [`ClientError::Lost`] if a write was sent but its outcome is unknown.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply, ClientError> {
        let request = encode(words);
        let repeatable = is_repeatable(words);
        let deadline = Instant::now() + self.patience;
        loop {
            let last = match self.attempt(&request, repeatable, deadline)? {
                Attempt::Answered(reply) => return Ok(reply),
                Attempt::Redirect(address) => {
                    match self.connect(address, deadline) {
                        // Retry immediately. The deadline ends a redirect loop between two nodes.
                        Ok(()) if Instant::now() < deadline => continue,
                        Ok(()) => "the nodes keep redirecting to each other".to_owned(),
                        Err(error) => format!("{address}: {error}"),
                    }
                }
                Attempt::Retry(last) => last,
            };
            if Instant::now() >= deadline {
                return Err(ClientError::Unavailable { patience: self.patience, last });
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Returns the address of the node that the client is connected to.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.connected.as_ref().map(|connected| connected.address)
    }

    /// Returns the timeout for one operation on one node.
    fn timeout(&self, repeatable: bool, deadline: Instant) -> Duration {
        if !self.bounded {
            return self.reply_timeout;
        }
        let shares = if repeatable { self.nodes.len() } else { 1 };
        let share = self.patience / u32::try_from(shares).unwrap_or(u32::MAX);
        share.min(deadline.saturating_duration_since(Instant::now())).max(STEP_MIN)
    }

    fn attempt(
        &mut self,
        request: &[u8],
        repeatable: bool,
        deadline: Instant,
    ) -> Result<Attempt, ClientError> {
        if self.connected.is_none() {
            let address = self.nodes[self.next % self.nodes.len()];
            self.next += 1;
            if let Err(error) = self.connect(address, deadline) {
                return Ok(Attempt::Retry(format!("{address}: {error}")));
            }
        }
        let Some(mut connected) = self.connected.take() else {
            return Ok(Attempt::Retry("not connected".to_owned()));
        };
        let address = connected.address;
        match connected.exchange_within(request, self.timeout(repeatable, deadline)) {
            Ok(Reply::Error(text)) if text.starts_with(b"MOVED ") => match slot::moved_to(&text) {
                Some(leader) => Ok(Attempt::Redirect(leader)),
                None => Ok(Attempt::Answered(Reply::Error(text))),
            },
            Ok(Reply::Error(text))
                if text.starts_with(b"CLUSTERDOWN") || text.starts_with(b"TRYAGAIN") =>
            {
                // Drop the connection and try another node, which may know the leader.
                Ok(Attempt::Retry(format!("{address}: {}", String::from_utf8_lossy(&text))))
            }
            // Session writes are deduplicated, so they are safe to resend.
            Ok(Reply::Error(text)) if repeatable && text.starts_with(b"UNKNOWN") => {
                Ok(Attempt::Retry(format!("{address}: {}", String::from_utf8_lossy(&text))))
            }
            Ok(reply) => {
                self.connected = Some(connected);
                Ok(Attempt::Answered(reply))
            }
            Err(error) if repeatable => Ok(Attempt::Retry(format!("{address}: {error}"))),
            Err(source) => Err(ClientError::Lost { address, source }),
        }
    }

    /// Connects and checks with PING that the other side is responsive. Another program may have
    /// taken over the port, and a write sent to it would have an unknown outcome.
    fn connect(&mut self, address: SocketAddr, deadline: Instant) -> io::Result<()> {
        let timeout = CONNECT_TIMEOUT.min(self.timeout(true, deadline));
        let mut connected = Connection::open_within(address, timeout)?;
        match connected.exchange_within(&encode(&["PING"]), timeout)? {
            Reply::Simple(_) => {}
            Reply::Error(text) => {
                return Err(io::Error::other(String::from_utf8_lossy(&text).into_owned()));
            }
            _ => return Err(io::Error::other("unexpected reply to PING: not a hardlog-kv node")),
        }
        self.connected = Some(connected);
        Ok(())
    }
}

/// Encodes a request in RESP.
fn encode(words: &[impl AsRef<[u8]>]) -> BytesMut {
    let mut out = BytesMut::new();
    out.put_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        let word = word.as_ref();
        out.put_slice(format!("${}\r\n", word.len()).as_bytes());
        out.put_slice(word);
        out.put_slice(b"\r\n");
    }
    out
}

/// Returns whether a command is safe to resend.
fn is_repeatable(words: &[impl AsRef<[u8]>]) -> bool {
    let words = words.iter().map(|word| Bytes::copy_from_slice(word.as_ref())).collect();
    !matches!(Command::parse(words), Ok(Command::Write { .. } | Command::Order(_)))
}

#[cfg(test)]
mod tests;
