//! The connection for repair requests and responses, which are defined in `crate::repair`.
//!
//! ```text
//!   node ── send ────────▶ worker thread ── request ──▶ peer's connection thread ─▶ disk
//!   node ◀─ on_response ── (validates)   ◀─ response ──
//! ```
//! The first request opens the connection, which is closed when idle. It uses the same frames as
//! messages, and a response has the frame number of its request.
//! At most one request is in flight, which bounds memory to one response per peer. The server reads
//! its disk on the connection's thread. A response that does not match the request closes the
//! connection.
//!
//! The connection is separate because a request may wait for a disk and a response may be large,
//! and neither may delay a heartbeat.

use std::{
    io,
    net::{Shutdown, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    dial::{Connection, Dialler},
    frame,
    inbound::Inbound,
    repair_server::{ResponseHandler, write},
};
use crate::repair::{RepairData, RepairRequest, RepairResponse};

/// A request fails if the peer sends no data for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The connection is closed after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The handle for sending requests to one peer. Dropping it stops the worker.
#[derive(Debug)]
pub(super) struct RequestSender {
    requests: SyncSender<RepairRequest>,
    shared: Arc<Mutex<SharedSocket>>,
}

/// The worker's socket, shared so that another thread can close it.
#[derive(Debug, Default)]
struct SharedSocket {
    socket: Option<TcpStream>,
    closed: bool,
}

fn lock(shared: &Mutex<SharedSocket>) -> MutexGuard<'_, SharedSocket> {
    // Poisoning is harmless, because no update can panic halfway.
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RequestSender {
    /// Queues a request without blocking. Drops it if another request is already queued.
    pub(super) fn send(&self, request: RepairRequest) {
        if self.requests.try_send(request).is_err() {
            tracing::debug!("dropped a repair request because another is already queued");
        }
    }
}

impl Drop for RequestSender {
    fn drop(&mut self) {
        let mut shared = lock(&self.shared);
        shared.closed = true;
        if let Some(socket) = shared.socket.take() {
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

pub(super) fn spawn(worker: RequestWorker) -> io::Result<(RequestSender, JoinHandle<()>)> {
    let (sender, requests) = sync_channel(1);
    let shared = Arc::<Mutex<SharedSocket>>::default();
    let worker_shared = Arc::clone(&shared);
    let name = format!("heal-{}", worker.dialler.peer);
    let run = move || worker.run(&requests, &worker_shared);
    let thread = thread::Builder::new().name(name).spawn(run)?;
    Ok((RequestSender { requests: sender, shared }, thread))
}

impl RequestWorker {
    fn run(self, requests: &Receiver<RepairRequest>, shared: &Mutex<SharedSocket>) {
        let (mut current, mut number) = (None, 0);
        loop {
            let request = match requests.recv_timeout(IDLE_TIMEOUT) {
                Ok(request) => request,
                Err(RecvTimeoutError::Timeout) => {
                    (current, lock(shared).socket) = (None, None);
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            };
            number += 1;
            let peer = self.dialler.peer;
            let response =
                self.exchange(&mut current, shared, number, &request).unwrap_or_else(|error| {
                    (current, lock(shared).socket) = (None, None);
                    match error.kind() {
                        io::ErrorKind::InvalidData => self.inbound.refuse(Some(peer), &error),
                        _ => tracing::debug!(peer, %error, "repair request failed"),
                    }
                    RepairResponse { commit: 0, data: RepairData::Nothing }
                });
            if lock(shared).closed {
                return;
            }
            (self.on_response)(peer, response);
        }
    }

    fn exchange(
        &self,
        current: &mut Option<Connection>,
        shared: &Mutex<SharedSocket>,
        number: u64,
        request: &RepairRequest,
    ) -> io::Result<RepairResponse> {
        if !current.as_mut().is_some_and(|open| self.dialler.is_current(open)) {
            *current = Some(self.connect(shared)?);
        }
        let Some(Connection { wire, .. }) = current else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        write(wire, number, &request.encode().ok_or(io::ErrorKind::InvalidInput)?)?;
        let mut body = Vec::new();
        match frame::read(wire, &mut body, self.bytes_max)? {
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
            Some(found) if found != number => {
                return Err(frame::invalid_data(
                    "repair response has an unexpected number".to_owned(),
                ));
            }
            Some(_) => {}
        }
        let response = RepairResponse::decode(&body, u64::from(self.bytes_max));
        let response = response.filter(|response| request.is_answered_by(response));
        response.ok_or_else(|| {
            frame::invalid_data("repair response does not match the request".to_owned())
        })
    }

    fn connect(&self, shared: &Mutex<SharedSocket>) -> io::Result<Connection> {
        let mut connection = self.dialler.dial()?;
        let socket = connection.wire.socket();
        socket.set_response_timeout(RESPONSE_TIMEOUT)?;
        let mut shared = lock(shared);
        if shared.closed {
            return Err(io::ErrorKind::NotConnected.into());
        }
        shared.socket = Some(socket.handle()?);
        Ok(connection)
    }
}
