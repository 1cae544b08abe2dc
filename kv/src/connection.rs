//! Moves bytes between one client's socket and its [`Exchange`].
//!
//! A single task multiplexes reading, writing and waiting for the replica. A client can therefore
//! send a long pipeline before reading any reply without a deadlock, up to the exchange's limits.
//!
//! The task reads all available input before it proposes anything, so that a pipeline becomes one
//! log batch and one sync. It disconnects a client that makes no progress while it has unread
//! replies or an incomplete large request, and one that does not authenticate in time. TCP
//! keepalive ends the connection of a client that has vanished without closing it.
//!
//! The end of a client's input does not show whether it has left or still reads replies. Its
//! requests are therefore answered, unless the next reply is to a write and the node reports that
//! writes cannot complete.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::BytesMut;
use hardlog_raft::status::WriteBlock;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc::{UnboundedReceiver, unbounded_channel},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_rustls::server::TlsStream;

use crate::{
    access::pending::Slot,
    exchange::{Event, Exchange},
    shared::{Phase, Shared},
    tls::ServerTls,
};

/// A read of at least this many bytes suggests that more of the pipeline is about to arrive.
const LARGE_READ_BYTES: usize = 8 << 10;
/// How many times to yield while waiting for the rest of a pipeline.
const YIELDS_MAX: usize = 4;
/// How long a client may continue to send input after its last reply was written.
const LINGER: Duration = Duration::from_secs(5);
/// How often to check whether the requests of a client whose input has ended can still complete.
const ABANDON_INTERVAL: Duration = Duration::from_millis(100);
/// The first byte of every TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;
/// The number of unanswered keepalive probes that end a connection.
const KEEPALIVE_PROBES: u32 = 3;
/// The longest interval between keepalive probes, in seconds. Systems reject very long ones.
const KEEPALIVE_SECONDS_MAX: u64 = 3600;

/// Serves a client until it disconnects, violates the protocol, sends QUIT or stalls.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    id: i64,
    mut socket: TcpStream,
    slot: Slot,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    enable_keepalive(&socket, shared.stall_max)?;
    // The exchange bounds this channel: there is at most one event per request in flight.
    let (sender, events) = unbounded_channel();
    let mut exchange = Exchange::new(Arc::clone(&shared), id, sender);
    (exchange.session.peer, exchange.session.slot) = (socket.peer_addr().ok(), Some(slot));
    let Some(tls) = &shared.access.tls else {
        let (from, to) = socket.split();
        return run(&shared, from, Writer::plain(to), exchange, events).await;
    };
    // Boxed, so that connections without TLS do not carry its state.
    Box::pin(async {
        let deadline = Instant::now() + shared.access.timeout;
        let (from, to) = tokio::io::split(timeout_at(deadline, handshake(tls, socket)).await??);
        run(&shared, from, Writer::buffering(to), exchange, events).await
    })
    .await
}

/// Makes the system end the connection once the client's machine has not responded for about
/// `timeout`. Nothing is written to an idle client, so it would otherwise keep its place forever.
fn enable_keepalive(socket: &TcpStream, timeout: Duration) -> io::Result<()> {
    // The connection is idle for one interval before the first probe.
    let intervals = KEEPALIVE_PROBES + 1;
    let seconds = (timeout / intervals).as_secs().clamp(1, KEEPALIVE_SECONDS_MAX);
    let interval = Duration::from_secs(seconds);
    let keepalive = TcpKeepalive::new().with_time(interval);
    #[cfg(any(target_os = "linux", target_os = "macos", target_os = "freebsd", windows))]
    let keepalive = keepalive.with_interval(interval).with_retries(KEEPALIVE_PROBES);
    let socket = SockRef::from(socket);
    // No probes are sent while a reply is unacknowledged.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(interval * intervals))?;
    socket.set_tcp_keepalive(&keepalive)
}

/// Performs the TLS handshake. A client that does not use TLS gets an error reply that it can read.
async fn handshake(tls: &ServerTls, mut socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 || first != [TLS_HANDSHAKE] {
        socket.write_all(b"-ERR this port accepts only TLS connections\r\n").await?;
        socket.shutdown().await?;
        discard_input(socket).await?;
        return Err(ErrorKind::InvalidData.into());
    }
    let address = socket.peer_addr()?.ip();
    match tls.acceptor().accept(socket).into_fallible().await {
        Ok(stream) => Ok(stream),
        Err((error, mut socket)) => {
            if error.kind() == ErrorKind::InvalidData {
                tracing::warn!("the TLS handshake with a client at {address} failed: {error}");
            }
            // Let the client read the alert, which tells it the reason.
            socket.shutdown().await?;
            discard_input(socket).await?;
            Err(error)
        }
    }
}

/// Exchanges requests and replies until the connection ends.
async fn run(
    shared: &Shared,
    mut from: impl AsyncRead + Unpin,
    mut to: Writer<impl AsyncWrite + Unpin>,
    mut exchange: Exchange,
    mut events: UnboundedReceiver<Event>,
) -> io::Result<()> {
    exchange.admit();
    let mut phases = shared.watch_phase();
    let stall_check_interval = shared.stall_max / 2;
    let mut stall_timer = pin!(sleep(stall_check_interval));
    let mut batch = Vec::new();
    // The bytes read and written, and that count at the previous stall check if the client was
    // stalled then. Two consecutive stalls at the same count end the connection.
    let (mut transferred, mut previous_stall) = (0, None);
    let mut last_read_len = 0;
    loop {
        let phase = *phases.borrow_and_update();
        if phase == Phase::Stopping {
            exchange.stop();
        }
        let may_begin = phase != Phase::HandingOver;
        if may_begin {
            exchange.begin_all();
            if std::mem::take(&mut last_read_len) >= LARGE_READ_BYTES {
                transferred += read_available(&mut from, &mut exchange).await?;
            }
        }
        exchange.submit();
        // The reply to a throttled AUTH is in the output, and no later request has started.
        let throttled = exchange.session.delay.take();
        if let Some(delay) = throttled {
            sleep(delay).await;
        }
        if exchange.is_finished() && !to.unflushed {
            return close(from, to, exchange, phase).await;
        }
        let reading = may_begin && throttled.is_none() && exchange.wants_input();
        if reading {
            exchange.reserve_input();
        }
        let deadline = exchange.session.deadline;
        let may_have_left = exchange.only_awaits_write() && !to.unflushed;
        tokio::select! {
            // This cannot fail, because `Shared` owns the sender.
            _ = phases.changed(), if !exchange.is_stopping() => {}
            _ = events.recv_many(&mut batch, 1024), if exchange.awaits_event() => {
                batch.drain(..).for_each(|event| exchange.take(event));
            }
            permit = exchange.permit(), if exchange.awaits_permit() => {
                exchange.take_permit(permit);
            }
            read = read(&mut from, &mut exchange.input), if reading => {
                last_read_len = read?;
                transferred += last_read_len as u64;
                exchange.ended = last_read_len == 0;
            }
            written = to.write(&mut exchange.output),
                if to.unflushed || !exchange.output.is_empty() => transferred += written? as u64,
            () = expiry(deadline), if deadline.is_some() => return Err(ErrorKind::TimedOut.into()),
            () = writes_blocked(shared), if may_have_left => return Ok(()),
            () = &mut stall_timer => {
                let stuck = (to.unflushed || exchange.is_stuck()).then_some(transferred);
                if stuck.is_some() && stuck == previous_stall {
                    return Err(ErrorKind::TimedOut.into());
                }
                previous_stall = stuck;
                stall_timer.as_mut().reset(Instant::now() + stall_check_interval);
            }
        }
    }
}

/// The sending half of a connection.
struct Writer<W> {
    half: W,
    /// Whether `half` may keep written bytes until it is flushed, as TLS does.
    buffers: bool,
    /// Whether `half` may hold bytes that have not reached the socket yet.
    unflushed: bool,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    fn plain(half: W) -> Self {
        Self { half, buffers: false, unflushed: false }
    }

    fn buffering(half: W) -> Self {
        Self { half, buffers: true, unflushed: false }
    }

    /// Writes part of `output` and returns its length, or flushes if `output` is empty. Cancelling
    /// the future loses no data.
    async fn write(&mut self, output: &mut BytesMut) -> io::Result<usize> {
        if output.is_empty() {
            self.half.flush().await?;
            self.unflushed = false;
            return Ok(0);
        }
        let written = self.half.write_buf(output).await?;
        self.unflushed = self.buffers;
        if written == 0 { Err(ErrorKind::WriteZero.into()) } else { Ok(written) }
    }
}

/// Reads into `input`, and returns 0 at the end of the stream. A TLS stream that ends without a
/// `close_notify` alert counts as a normal end. That is safe, because a truncated request is never
/// executed.
async fn read(from: &mut (impl AsyncRead + Unpin), input: &mut BytesMut) -> io::Result<usize> {
    match from.read_buf(input).await {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(0),
        result => result,
    }
}

/// Waits for the deadline, if there is one. The timer is created only when this is polled.
async fn expiry(deadline: Option<std::time::Instant>) {
    if let Some(deadline) = deadline {
        sleep_until(deadline.into()).await;
    }
}

/// Waits until the node reports that it cannot complete writes.
async fn writes_blocked(shared: &Shared) {
    loop {
        sleep(ABANDON_INTERVAL).await;
        // The writes that a busy node has accepted will be answered.
        let block = shared.replica.progress().write_block;
        if block
            .is_some_and(|block| !matches!(block, WriteBlock::ApplyBacklog | WriteBlock::Overload))
        {
            return;
        }
    }
}

/// Closes the connection. It counts against its connection limit until this function returns.
async fn close(
    from: impl AsyncRead + Unpin,
    mut to: Writer<impl AsyncWrite + Unpin>,
    mut exchange: Exchange,
    phase: Phase,
) -> io::Result<()> {
    // A TLS client sends an alert when it closes its side, also after QUIT. A node that is stopping
    // does not wait for it, because idle clients would delay the shutdown.
    let lingers = exchange.lingers || (to.buffers && phase != Phase::Stopping);
    let _slot = exchange.session.slot.take();
    drop(exchange);
    timeout(LINGER, to.half.shutdown()).await??;
    if lingers { discard_input(from).await } else { Ok(()) }
}

/// Discards input until the client closes the connection. Closing with unread input resets the
/// connection, and the client might then never see the last replies.
async fn discard_input(mut from: impl AsyncRead + Unpin) -> io::Result<()> {
    timeout(LINGER, tokio::io::copy(&mut from, &mut tokio::io::sink())).await?.map(drop)
}

/// Reads and starts the requests that have arrived, yielding a few times to let more arrive, within
/// the exchange's limits. Returns the number of bytes read.
async fn read_available(
    from: &mut (impl AsyncRead + Unpin),
    exchange: &mut Exchange,
) -> io::Result<u64> {
    let (mut bytes_read, mut yields) = (0, 0);
    while exchange.wants_input() && !exchange.is_anonymous() && yields < YIELDS_MAX {
        exchange.reserve_input();
        let attempt = poll_fn(|cx| Poll::Ready(pin!(read(from, &mut exchange.input)).poll(cx)));
        match attempt.await? {
            Poll::Ready(0) => {
                exchange.ended = true;
                break;
            }
            Poll::Ready(read) => {
                bytes_read += read as u64;
                exchange.begin_all();
            }
            Poll::Pending => {
                yields += 1;
                tokio::task::yield_now().await;
            }
        }
    }
    Ok(bytes_read)
}
