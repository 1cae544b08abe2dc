//! A blocking client that finds the leader automatically.
//!
//! The `client` command, the demo and the tests use it. It follows `-MOVED` redirects. After
//! `-CLUSTERDOWN`, `-TRYAGAIN` or a failed connection attempt, it retries until its *patience* (the
//! retry timeout) expires.
//!
//! INVARIANT: a write outside a session is resent only after a reply that guarantees that it was
//! not applied. If the connection breaks after the write was sent, or the server reports an unknown
//! outcome, the caller is told. Otherwise an INCR could silently be applied twice.

mod stream;

use std::{
    io::{self, BufReader},
    net::{SocketAddr, TcpStream},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes, BytesMut};

use self::stream::Stream;
use crate::{
    access::{Password, throttle},
    command::{Command, Session},
    resp::Reply,
    slot,
    tls::ClientTls,
};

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
    has_deadline: bool,
    connector: Connector,
}

/// The TLS configuration and the credentials for new connections. The default has neither.
#[derive(Clone, Debug, Default)]
pub struct Connector {
    tls: Option<Arc<AssertUnwindSafe<ClientTls>>>,
    login: Option<(String, Password)>,
}

impl Connector {
    /// Connects with TLS.
    #[must_use]
    pub fn with_tls(self, tls: ClientTls) -> Self {
        Self { tls: Some(Arc::new(AssertUnwindSafe(tls))), ..self }
    }

    /// Authenticates each connection as `user`. If a node has no passwords, the client uses it
    /// without authenticating, so that the client keeps working while a rolling restart introduces
    /// passwords.
    #[must_use]
    pub fn with_login(self, user: &str, password: Password) -> Self {
        Self { login: Some((user.to_owned(), password)), ..self }
    }

    /// Connects to one node and authenticates.
    ///
    /// # Errors
    /// Fails if the connection or its handshake fails, or if the node rejects the credentials.
    pub fn open(&self, address: SocketAddr) -> io::Result<Connection> {
        self.open_within(address, CONNECT_TIMEOUT, CONNECT_TIMEOUT)
    }

    /// Allows `auth_timeout` for the reply to AUTH, and `timeout` for each other step.
    fn open_within(
        &self,
        address: SocketAddr,
        timeout: Duration,
        auth_timeout: Duration,
    ) -> io::Result<Connection> {
        let socket = TcpStream::connect_timeout(&address, timeout)?;
        socket.set_nodelay(true)?;
        set_timeouts(&socket, timeout)?;
        let stream = match &self.tls {
            Some(tls) => Stream::Tls(AssertUnwindSafe(tls.connect(address.ip(), socket)?.into())),
            None => Stream::Plain(socket),
        };
        let mut connection = Connection { address, socket: BufReader::new(stream) };
        if let Some((user, password)) = &self.login {
            let request = encode(&["AUTH", user, password.expose()]);
            // These errors mean that the node needs no password: it has none configured, or runs a
            // release that does not know AUTH.
            let no_password_errors = [&b"ERR AUTH"[..], b"ERR unknown command"];
            if let Reply::Error(text) = connection.exchange_within(&request, auth_timeout)?
                && !no_password_errors.iter().any(|start| text.starts_with(start))
            {
                return Err(io::Error::other(Refused(text)));
            }
        }
        set_timeouts(connection.socket.get_ref().socket(), REPLY_TIMEOUT)?;
        Ok(connection)
    }
}

/// A node's error reply while a connection was being set up.
#[derive(Debug, thiserror::Error)]
#[error("{}", String::from_utf8_lossy(.0))]
struct Refused(Bytes);

/// A connection to one node, without redirects or retries.
#[derive(Debug)]
pub struct Connection {
    address: SocketAddr,
    socket: BufReader<Stream>,
}

impl Connection {
    /// Connects to a node.
    ///
    /// # Errors
    /// Fails if the connection is refused or not established within two seconds.
    pub fn open(address: SocketAddr) -> io::Result<Self> {
        Connector::default().open(address)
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
        self.socket.get_ref().socket().set_read_timeout(Some(timeout))
    }

    fn exchange_within(&mut self, request: &[u8], timeout: Duration) -> io::Result<Reply> {
        set_timeouts(self.socket.get_ref().socket(), timeout)?;
        self.exchange(request).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                io::Error::new(error.kind(), format!("no reply within {timeout:.1?}"))
            }
            _ => error,
        })
    }

    fn exchange(&mut self, request: &[u8]) -> io::Result<Reply> {
        self.socket.get_mut().send(request)?;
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
    /// The request may have taken effect, but is safe to retry after a pause.
    Unknown(String),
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
            has_deadline: false,
            connector: Connector::default(),
        }
    }

    /// Uses TLS or a password for every connection, including those that follow a redirect. If a
    /// node rejects the credentials, [`Client::call`] returns its error reply without retrying.
    #[must_use]
    pub fn with_connector(self, connector: Connector) -> Self {
        Self { connector, connected: None, ..self }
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
        Self { has_deadline: !self.patience.is_zero(), ..self }
    }

    /// Sends a command to the leader and returns its reply, which may be an error reply.
    ///
    /// # Errors
    /// Returns [`ClientError::Unavailable`] if no node accepted the command in time, and
    /// [`ClientError::Lost`] if a write was sent but its outcome is unknown.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply, ClientError> {
        let request = encode(words);
        let command = parse(words);
        let repeatable = !matches!(command, Some(Command::Write { .. } | Command::Order(_)));
        let is_session_write = matches!(command, Some(Command::Session(Session::Write { .. })));
        // Added to a failure, which describes only the last attempt.
        let mut caveat = "";
        let deadline = Instant::now() + self.patience;
        loop {
            let last = match self.attempt(&request, repeatable, deadline)? {
                Attempt::Answered(Reply::Error(text)) if is_refusal(&text) => {
                    return Ok(Reply::Error([&text, caveat.as_bytes()].concat().into()));
                }
                Attempt::Answered(reply) => return Ok(reply),
                Attempt::Redirect(address) => {
                    match self.connect(address, deadline) {
                        // Retry immediately. The deadline ends a redirect loop between two nodes.
                        Ok(()) if Instant::now() < deadline => continue,
                        Ok(()) => "the nodes keep redirecting to each other".to_owned(),
                        Err(error) => match denial(&error) {
                            Some(reply) => return Ok(reply),
                            None => format!("{address}: {error}"),
                        },
                    }
                }
                Attempt::Unknown(last) if is_session_write => {
                    caveat = "; an earlier attempt may have been applied";
                    last
                }
                Attempt::Retry(last) | Attempt::Unknown(last) => last,
            };
            if Instant::now() >= deadline {
                let last = last + caveat;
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

    /// Returns the timeout for one operation on one node. With a deadline, a request that is safe
    /// to resend (`repeatable`) gets an equal share of the patience per node, so that there is time
    /// to try them all.
    fn timeout(&self, repeatable: bool, deadline: Instant) -> Duration {
        if !self.has_deadline {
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
                let retry = || Attempt::Retry(format!("{address}: {error}"));
                return Ok(denial(&error).map_or_else(retry, Attempt::Answered));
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
                Ok(Attempt::Unknown(format!("{address}: {}", String::from_utf8_lossy(&text))))
            }
            Ok(reply) => {
                self.connected = Some(connected);
                Ok(Attempt::Answered(reply))
            }
            Err(error) if repeatable => Ok(Attempt::Unknown(format!("{address}: {error}"))),
            Err(source) => Err(ClientError::Lost { address, source }),
        }
    }

    /// Connects and checks with PING that the other side is responsive. Another program may have
    /// taken over the port, and a write sent to it would have an unknown outcome.
    fn connect(&mut self, address: SocketAddr, deadline: Instant) -> io::Result<()> {
        let timeout = CONNECT_TIMEOUT.min(self.timeout(true, deadline));
        // A node that throttles this address also delays its reply to a correct password.
        let mut auth_timeout = timeout + throttle::DELAY;
        if self.has_deadline {
            auth_timeout = auth_timeout.min(self.timeout(false, deadline));
        }
        let mut connected = self.connector.open_within(address, timeout, auth_timeout)?;
        match connected.exchange_within(&encode(&["PING"]), timeout)? {
            Reply::Simple(_) => {}
            Reply::Error(text) => return Err(io::Error::other(Refused(text))),
            _ => return Err(io::Error::other("unexpected reply to PING: not a hardlog-kv node")),
        }
        self.connected = Some(connected);
        Ok(())
    }
}

/// Returns the node's reply if a connection failed for missing or wrong credentials. A retry would
/// fail too, and would make the node throttle this address.
fn denial(error: &io::Error) -> Option<Reply> {
    let Refused(text) = error.get_ref()?.downcast_ref()?;
    let denied = text.starts_with(b"NOAUTH") || text.starts_with(b"WRONGPASS");
    denied.then(|| Reply::Error(text.clone()))
}

fn set_timeouts(socket: &TcpStream, timeout: Duration) -> io::Result<()> {
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))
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

fn parse(words: &[impl AsRef<[u8]>]) -> Option<Command> {
    Command::parse(words.iter().map(|word| Bytes::copy_from_slice(word.as_ref())).collect()).ok()
}

/// Returns whether an error reply rejects one attempt of a write, as opposed to being its result.
fn is_refusal(text: &[u8]) -> bool {
    [&b"OOM"[..], b"NOSESSION", b"STALE"].iter().any(|start| text.starts_with(start))
}

#[cfg(test)]
mod tests;
