//! A loopback proxy that injects network faults between the nodes of a local cluster. It can close
//! connections, hold or delay data, and truncate frames.
//!
//! ```text
//!   node 1 ── to node 2's front ──▶ proxy ──▶ node 2's own port
//! ```
//! The proxy identifies the sender from the hello message that starts each connection. It therefore
//! does not work with TLS. A rule applies to one direction between two nodes; data flowing back on
//! the same connection follows the rule for the opposite direction. Dropping the [`Proxy`] closes
//! all connections.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use hardlog_raft::internal::PassingHello;

/// The maximum bytes forwarded at a time.
const CHUNK_MAX: usize = 64 << 10;
/// The interval at which waiting threads check for rule changes and shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A fault that is applied to one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Holds data until the rule is lifted, and then delivers it.
    Hold,
    /// Closes existing and new connections.
    Cut,
    /// Delays each chunk by this duration.
    Slow(Duration),
    /// Occasionally delivers only part of a chunk and closes the connection in mid-frame.
    Tear,
}

/// One direction of the traffic between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    /// The id of the sending node.
    from: u64,
    /// The id of the receiving node.
    to: u64,
}

#[derive(Debug, Default)]
struct Shared {
    /// The rule for each link that has one.
    rules: Mutex<BTreeMap<Link, Rule>>,
    ended: AtomicBool,
    /// Counts the chunks handled under [`Rule::Tear`], to vary where they are truncated.
    torn: AtomicU64,
}

impl Shared {
    fn rules(&self) -> MutexGuard<'_, BTreeMap<Link, Rule>> {
        // Every update is a single map operation, so a poisoned lock still holds a valid map.
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rule(&self, link: Link) -> Option<Rule> {
        self.rules().get(&link).copied()
    }

    fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }
}

/// A proxy with one listening port, called a *front*, for each node.
#[derive(Debug, Default)]
pub struct Proxy {
    shared: Arc<Shared>,
    fronts: BTreeMap<u64, u16>,
    acceptors: Vec<JoinHandle<()>>,
}

impl Proxy {
    /// Puts the proxy in front of node `node`: listens on the loopback port `at`, and forwards each
    /// connection to the loopback port `port`, on which the node itself listens. If `at` is 0, the
    /// OS chooses a port. Returns the port on which the proxy listens, which is the node's *front*.
    /// Rules affect only peers that connect to the front.
    ///
    /// # Errors
    /// Fails if the port cannot be bound or the thread cannot be started.
    pub fn add_front(&mut self, node: u64, port: u16, at: u16) -> io::Result<u16> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, at))?;
        listener.set_nonblocking(true)?;
        let front = listener.local_addr()?.port();
        let shared = Arc::clone(&self.shared);
        let name = format!("front-{node}");
        let acceptor = thread::Builder::new().name(name);
        let acceptor = acceptor.spawn(move || accept(&shared, &listener, node, port))?;
        self.acceptors.push(acceptor);
        self.fronts.insert(node, front);
        Ok(front)
    }

    /// Returns the proxy's port for each node.
    #[must_use]
    pub fn fronts(&self) -> BTreeMap<u64, u16> {
        self.fronts.clone()
    }

    /// Applies `rule` to the data that `from` sends to `to`.
    pub fn set(&self, from: u64, to: u64, rule: Rule) {
        self.shared.rules().insert(Link { from, to }, rule);
    }

    /// Removes the rule for the data that `from` sends to `to`.
    pub fn lift(&self, from: u64, to: u64) {
        self.shared.rules().remove(&Link { from, to });
    }

    /// Applies `rule` between `node` and all others: to the data it sends, receives, or both.
    pub fn set_around(&self, node: u64, sent: bool, received: bool, rule: Rule) {
        for other in self.fronts.keys().filter(|other| **other != node) {
            if sent {
                self.set(node, *other, rule);
            }
            if received {
                self.set(*other, node, rule);
            }
        }
    }

    /// Removes all rules.
    pub fn heal(&self) {
        self.shared.rules().clear();
    }

    /// Returns the number of chunks handled under [`Rule::Tear`]. Every fourth one was truncated.
    #[must_use]
    pub fn torn(&self) -> u64 {
        self.shared.torn.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Relaxed);
        for acceptor in self.acceptors.drain(..) {
            // The panic hook has already printed any panic.
            let _ = acceptor.join();
        }
    }
}

/// Accepts connections on the front of node `to`, and forwards each to `port`, until the proxy is
/// dropped.
fn accept(shared: &Arc<Shared>, listener: &TcpListener, to: u64, port: u16) {
    while !shared.has_ended() {
        match listener.accept() {
            Ok((socket, _)) => {
                let shared = Arc::clone(shared);
                // An error just closes the connection, and the nodes reconnect.
                thread::spawn(move || drop(forward(&shared, socket, to, port)));
            }
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Forwards one connection in both directions until it closes.
fn forward(shared: &Arc<Shared>, mut sender: TcpStream, to: u64, port: u16) -> io::Result<()> {
    sender.set_nonblocking(false)?;
    sender.set_read_timeout(Some(Duration::from_secs(2)))?;
    let PassingHello { bytes: hello, from, .. } = PassingHello::read(&mut sender)?;
    let mut receiver = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    for socket in [&sender, &receiver] {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
    }
    let (back_from, back_to) = (receiver.try_clone()?, sender.try_clone()?);
    let shared_for_replies = Arc::clone(shared);
    let (link, reverse) = (Link { from, to }, Link { from: to, to: from });
    thread::spawn(move || copy_until_closed(&shared_for_replies, back_from, back_to, reverse));
    if forward_chunk(shared, &hello, &mut receiver, link) {
        copy_until_closed(shared, sender, receiver, link);
    } else {
        sender.shutdown(Shutdown::Both)?;
        receiver.shutdown(Shutdown::Both)?;
    }
    Ok(())
}

/// Copies one direction of a connection, and then closes both sockets.
fn copy_until_closed(shared: &Shared, mut from: TcpStream, mut to: TcpStream, link: Link) {
    let mut chunk = vec![0; CHUNK_MAX];
    loop {
        if shared.has_ended() || shared.rule(link) == Some(Rule::Cut) {
            break;
        }
        match from.read(&mut chunk) {
            Ok(0) => break,
            Ok(len)
                if forward_chunk(shared, chunk.get(..len).unwrap_or_default(), &mut to, link) => {}
            Ok(_) => break,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => break,
        }
    }
    for socket in [from, to] {
        // The socket may be closed already.
        let _ = socket.shutdown(Shutdown::Both);
    }
}

/// Forwards a chunk according to the link's rule. Returns false if the connection must close.
fn forward_chunk(shared: &Shared, chunk: &[u8], to: &mut TcpStream, link: Link) -> bool {
    while shared.rule(link) == Some(Rule::Hold) {
        if shared.has_ended() {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    match shared.rule(link) {
        Some(Rule::Cut) => return false,
        Some(Rule::Slow(pause)) => thread::sleep(pause),
        Some(Rule::Tear) => {
            let torn = shared.torn.fetch_add(1, Ordering::Relaxed);
            // Truncate every fourth chunk, to a fraction that varies from 0/97 to 96/97.
            if torn % 4 == 3 {
                let part = chunk.len() * usize::try_from(torn % 97).unwrap_or(0) / 97;
                // Ignore errors, because the connection is about to close.
                let _ = to.write_all(chunk.get(..part).unwrap_or_default());
                return false;
            }
        }
        Some(Rule::Hold) | None => {}
    }
    to.write_all(chunk).is_ok()
}
