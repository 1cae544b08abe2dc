//! The sending thread of one channel to one peer. It connects, performs the handshake and writes
//! frames. After a failure it retries with exponential backoff, or at once if the peer connects to
//! us or its endpoints change.
//!
//! The first write to a connection that the peer has closed succeeds, but its data is lost. The
//! thread therefore checks the connection before each write and reconnects if necessary, so that
//! the first message to a restarted peer, such as a vote, arrives.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    Channel,
    decision::Access,
    dial::{Connection, Dialler},
    frame,
    notice::{self, Notice},
    outbox::{Numbered, Outbox, SendBatch},
    probe::Prober,
};
use crate::{
    codec::{Bincode, Codec},
    rollback::Connected,
};

const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Frames are buffered up to this size before they are written to the socket.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Clone)]
pub(super) struct Link {
    pub(super) dialler: Dialler,
    pub(super) channel: Channel,
    pub(super) outbox: Arc<Outbox>,
    pub(super) codec: Bincode,
    pub(super) announcements: Announcements,
}

/// The notices that start every control connection, by kind.
pub(super) type Announcements = Arc<Mutex<BTreeMap<u8, Notice>>>;

pub(super) fn spawn(link: Link) -> io::Result<JoinHandle<()>> {
    let name = format!("to-{}-{:?}", link.dialler.peer, link.channel).to_lowercase();
    let sender = Sender { link, open: None, expired: None, buffer: Vec::new() };
    thread::Builder::new().name(name).spawn(move || run(sender))
}

fn run(mut sender: Sender) {
    let (mut retry, mut logged) = (RETRY_MIN, false);
    // The control channel connects even if there is nothing to send. Every node thus learns every
    // other's log id, and can reject a node that returns with a wiped disk.
    let stays_connected = sender.link.channel == Channel::Control;
    if stays_connected {
        sender.link.outbox.wake();
    }
    while let Some(batch) = sender.link.outbox.take() {
        let (count, numbers) = (batch.messages.len(), sender.link.outbox.numbers(&batch.messages));
        let Err(error) = sender.send_batch(batch) else {
            (retry, logged) = (RETRY_MIN, false);
            continue;
        };
        let link = &sender.link;
        link.outbox.lost(count, &numbers);
        // Log once per outage, and only at maximum backoff, so that a quick restart is not logged.
        if !logged && retry == RETRY_MAX {
            let peer = link.dialler.peer;
            tracing::info!(peer, lane = ?link.channel, %error, "cannot reach peer; retrying");
            logged = true;
        }
        if !link.outbox.pause(retry) {
            return;
        }
        retry = (retry * 2).min(RETRY_MAX);
        if stays_connected {
            link.outbox.wake();
        }
    }
}

/// A link and its current connection, if any.
struct Sender {
    link: Link,
    open: Option<OpenConnection>,
    /// Keeps a retired peer available for repairs while its connection is renewed.
    expired: Option<OpenConnection>,
    /// Complete frames that have not been written yet.
    buffer: Vec<u8>,
}

struct OpenConnection {
    to: Connection,
    prober: Prober,
    /// While this guard exists, the peer counts as able to receive rollback counters.
    _connected: Option<Connected>,
}

impl Sender {
    fn send_batch(&mut self, batch: SendBatch) -> io::Result<()> {
        self.buffer.clear();
        let SendBatch { messages, notices } = batch;
        if !self.is_connected() && (self.link.channel == Channel::Control || !messages.is_empty()) {
            self.connect()?;
        }
        let is_control = self.link.channel == Channel::Control;
        if is_control && self.open.as_mut().is_some_and(|open| open.prober.start_probe()) {
            // Write the probe by itself, so that it is never retried on a new connection, whose
            // prober would not expect an answer.
            self.append_notice(&Notice::Probe);
            let written = self.write_buffer();
            self.buffer.clear();
            written.or_else(|_| self.connect())?;
        }
        for notice in notices {
            self.append_notice(&notice);
        }
        for Numbered { number, message } in messages {
            let codec = self.link.codec;
            if let Err(error) =
                frame::append(&mut self.buffer, number, |to| codec.encode(&message, to))
            {
                let peer = self.link.dialler.peer;
                tracing::error!(peer, %error, "cannot encode message; dropping it");
            }
            if self.buffer.len() >= BUFFER_BYTES {
                self.write()?;
            }
        }
        self.write()
    }

    /// Returns whether there is a usable connection, and drops an unusable one.
    fn is_connected(&mut self) -> bool {
        let dialler = &self.link.dialler;
        let Some(open) = &mut self.open else { return false };
        let probed = open.prober.check(open.to.wire.as_mut());
        if probed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            tracing::info!(peer = dialler.peer, "peer connection timed out; reconnecting");
            dialler.route.invalidate_connections();
        }
        let is_connected = probed.is_ok() && dialler.is_current(&mut open.to);
        if !is_connected {
            self.expired =
                self.open.take().filter(|open| open.to.peer.access == Access::RepairsOnly);
        }
        is_connected
    }

    fn connect(&mut self) -> io::Result<()> {
        let dialler = &self.link.dialler;
        let _expired = self.expired.take();
        let to = dialler.dial()?;
        let sends_counters = self.link.channel == Channel::Control;
        let _connected =
            sends_counters.then(|| dialler.handshaker.counters.connected(dialler.peer));
        let address = to.address;
        self.open = Some(OpenConnection { to, prober: Prober::default(), _connected });
        self.send_announcements(address)
    }

    /// Starts a control connection by sending the address at which we reached the peer, and our
    /// announcements.
    fn send_announcements(&mut self, address: SocketAddr) -> io::Result<()> {
        if self.link.channel != Channel::Control {
            return Ok(());
        }
        let before = std::mem::take(&mut self.buffer);
        self.append_notice(&Notice::Reached(address));
        let own = self.link.announcements.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for notice in own.values() {
            self.append_notice(notice);
        }
        let written = self.write_buffer();
        self.buffer = before;
        written
    }

    fn append_notice(&mut self, notice: &Notice) {
        if self.open.is_none() {
            return;
        }
        let Some(bytes) = notice.encode() else { return };
        let fill = |to: &mut Vec<u8>| -> Result<(), ()> {
            to.extend(bytes);
            Ok(())
        };
        // `fill` cannot fail.
        let _appended = frame::append(&mut self.buffer, notice::NUMBER, fill);
    }

    /// Writes the buffered frames, and retries once on a new connection if that fails. The peer may
    /// then receive duplicates, which Raft tolerates.
    fn write(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        if !self.is_connected() || self.write_buffer().is_err() {
            self.connect()?;
            self.write_buffer()?;
        }
        self.link.outbox.sent(self.buffer.len());
        self.buffer.clear();
        self.buffer.shrink_to(4 * BUFFER_BYTES);
        Ok(())
    }

    fn write_buffer(&mut self) -> io::Result<()> {
        let Some(open) = &mut self.open else { return Err(io::ErrorKind::NotConnected.into()) };
        let written = open.to.wire.write_all(&self.buffer).and_then(|()| open.to.wire.flush());
        if written.is_err() {
            self.open = None;
        }
        written
    }
}
