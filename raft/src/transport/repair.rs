//! The connection for repair requests and responses, which are defined in `crate::repair`.
//!
//! ```text
//!   node ── send ────────▶ worker thread ── request ──▶ peer's connection thread ─▶ disk
//!   node ◀─ on_response ── (validates)   ◀─ response ──
//! ```
//! The first request opens the connection, which requires protocol version 4 and is closed when
//! idle. It uses the same frames as messages, and a response has the frame number of its request.
//! At most one request is in flight, which bounds memory to one response per peer. The server reads
//! its disk on the connection's thread. A response that does not match the request closes the
//! connection.

use std::{
    io::{self, Write as _},
    net::{Shutdown, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    Wire,
    dial::{Connection, Dialler},
    frame,
    inbound::Inbound,
};
use crate::{
    message::NodeId,
    repair::{REQUEST_BYTES_MAX, RepairData, RepairRequest, RepairResponse},
};

/// A request fails if the peer sends no data for this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The connection is closed after this long without a request.
const IDLE: Duration = Duration::from_secs(10);

/// The callback that receives repair responses.
pub(crate) type ResponseHandler = Arc<dyn Fn(NodeId, RepairResponse) + Send + Sync>;

/// The callback that serves repair requests. It may block on disk reads.
pub(crate) type RequestHandler = Box<dyn Fn(NodeId, RepairRequest) -> RepairResponse + Send + Sync>;

/// The handle for sending requests to one peer. Dropping it stops the worker.
#[derive(Debug)]
pub(super) struct RequestSender {
    open: SyncSender<RepairRequest>,
    line: Arc<Mutex<Line>>,
}

/// The worker's socket, shared so that another thread can close it.
#[derive(Debug, Default)]
struct Line {
    socket: Option<TcpStream>,
    closed: bool,
}

fn lock(line: &Mutex<Line>) -> MutexGuard<'_, Line> {
    // Poisoning is harmless, because no update can panic halfway.
    line.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RequestSender {
    /// Queues a request without blocking. Drops it if another request is already queued.
    pub(super) fn send(&self, ask: RepairRequest) {
        if self.open.try_send(ask).is_err() {
            tracing::debug!("a question finds another before it");
        }
    }
}

impl Drop for RequestSender {
    fn drop(&mut self) {
        let mut line = lock(&self.line);
        line.closed = true;
        if let Some(socket) = line.socket.take() {
            let _gone = socket.shutdown(Shutdown::Both);
        }
    }
}

/// The thread that sends requests to one peer and reads the responses.
pub(super) struct RequestWorker {
    pub(super) dialler: Dialler,
    pub(super) on_response: ResponseHandler,
    /// The maximum size of a response.
    pub(super) bytes_max: u32,
    /// Used to record the peer's protocol violations.
    pub(super) inbound: Arc<Inbound>,
}

pub(super) fn spawn(asking: RequestWorker) -> io::Result<(RequestSender, JoinHandle<()>)> {
    let (open, questions) = sync_channel(1);
    let line = Arc::<Mutex<Line>>::default();
    let of_thread = Arc::clone(&line);
    let name = format!("heal-{}", asking.dialler.peer);
    let run = move || asking.run(&questions, &of_thread);
    let thread = thread::Builder::new().name(name).spawn(run)?;
    Ok((RequestSender { open, line }, thread))
}

impl RequestWorker {
    fn run(self, questions: &Receiver<RepairRequest>, line: &Mutex<Line>) {
        let (mut open, mut number) = (None, 0);
        loop {
            let ask = match questions.recv_timeout(IDLE) {
                Ok(ask) => ask,
                Err(RecvTimeoutError::Timeout) => {
                    (open, lock(line).socket) = (None, None);
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            };
            number += 1;
            let peer = self.dialler.peer;
            let give = self.exchange(&mut open, line, (number, &ask)).unwrap_or_else(|error| {
                (open, lock(line).socket) = (None, None);
                match error.kind() {
                    io::ErrorKind::InvalidData => self.inbound.refuse(Some(peer), &error),
                    _ => tracing::debug!(peer, %error, "a question has no answer"),
                }
                RepairResponse { commit: 0, given: RepairData::Nothing }
            });
            if lock(line).closed {
                return;
            }
            (self.on_response)(peer, give);
        }
    }

    fn exchange(
        &self,
        open: &mut Option<Connection>,
        line: &Mutex<Line>,
        (number, ask): (u64, &RepairRequest),
    ) -> io::Result<RepairResponse> {
        if !open.as_mut().is_some_and(|open| self.dialler.is_current(open)) {
            *open = Some(self.connect(line)?);
        }
        let Some(Connection { wire, .. }) = open else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        write(wire, number, &ask.encode().ok_or(io::ErrorKind::InvalidInput)?)?;
        let mut body = Vec::new();
        match frame::read(wire, &mut body, self.bytes_max)? {
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
            Some(found) if found != number => {
                return Err(frame::bad("an answer to nothing that was asked".to_owned()));
            }
            Some(_) => {}
        }
        let give = RepairResponse::decode(&body, u64::from(self.bytes_max));
        let give = give.filter(|give| ask.is_answered_by(give));
        give.ok_or_else(|| frame::bad("an answer that does not fit its question".to_owned()))
    }

    fn connect(&self, line: &Mutex<Line>) -> io::Result<Connection> {
        let mut reached = self.dialler.dial()?;
        if !reached.peer.supports_v4 {
            return Err(io::Error::other("the peer is of a version that heals nobody"));
        }
        let socket = reached.wire.socket();
        socket.set_response_timeout(ANSWER_TIMEOUT)?;
        let mut line = lock(line);
        if line.closed {
            return Err(io::ErrorKind::NotConnected.into());
        }
        line.socket = Some(socket.handle()?);
        Ok(reached)
    }
}

fn write(wire: &mut Box<dyn Wire>, number: u64, bytes: &[u8]) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(frame::HEAD_LEN + bytes.len());
    frame::append(&mut buffer, number, |to| {
        to.extend_from_slice(bytes);
        Ok::<_, io::Error>(())
    })?;
    wire.write_all(&buffer)?;
    wire.flush()
}

/// Serves requests until the connection closes or the handler returns `None`.
pub(super) fn serve(
    mut wire: Box<dyn Wire>,
    bytes_max: u32,
    mut answer: impl FnMut(RepairRequest) -> Option<RepairResponse>,
) -> io::Result<()> {
    let mut body = Vec::new();
    while let Some(number) = frame::read(&mut wire, &mut body, REQUEST_BYTES_MAX)? {
        let ask = RepairRequest::decode(&body);
        let ask = ask.ok_or_else(|| frame::bad("a question that nobody asks".to_owned()))?;
        let Some(give) = answer(ask) else { return Ok(()) };
        let nothing = RepairResponse { commit: give.commit, given: RepairData::Nothing };
        let bytes = give.encode(u64::from(bytes_max)).or_else(|| {
            tracing::warn!("an answer is too large for a message");
            nothing.encode(u64::from(bytes_max))
        });
        write(&mut wire, number, &bytes.unwrap_or_default())?;
    }
    Ok(())
}
