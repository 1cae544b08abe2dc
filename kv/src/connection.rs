//! Moves bytes between one client's socket and its [`Exchange`].
//!
//! A single task multiplexes reading, writing and waiting for the replica. A client can therefore
//! send a long pipeline before reading any reply without a deadlock, up to the exchange's limits.
//!
//! The task reads all available input before it proposes anything, so that a pipeline becomes one
//! log batch and one sync. It disconnects a client that makes no progress while it has unread
//! replies or an incomplete large request.

use std::{
    io::{self, ErrorKind},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::mpsc::unbounded_channel,
    time::{Instant, sleep, timeout},
};

use crate::{
    exchange::Exchange,
    shared::{Phase, Shared},
};

/// A read of at least this many bytes suggests that more of the pipeline is about to arrive.
const BURST: usize = 8 << 10;
/// How many times to yield while waiting for the rest of a pipeline.
const YIELDS_MAX: usize = 4;
/// How long a client may continue to send an oversized request.
const LINGER: Duration = Duration::from_secs(5);

/// Serves a client until it disconnects, violates the protocol, sends QUIT or stalls.
pub(crate) async fn serve(shared: Arc<Shared>, id: i64, mut socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (mut from, mut to) = socket.split();
    // The exchange bounds this channel: there is at most one event per request in flight.
    let (sender, mut events) = unbounded_channel();
    let mut phases = shared.watch_phase();
    let stall_check_interval = shared.stall_max / 2;
    let mut watch = pin!(sleep(stall_check_interval));
    let mut exchange = Exchange::new(shared, id, sender);
    exchange.peer = from.peer_addr().ok();
    let mut batch = Vec::new();
    // The bytes transferred so far, and their count when the client was last seen stalled.
    let (mut moved, mut stuck_at) = (0, None);
    let mut burst = 0;
    loop {
        let phase = *phases.borrow_and_update();
        if phase == Phase::Stopping {
            exchange.stop();
        }
        let may_begin = phase != Phase::HandingOver;
        if may_begin {
            exchange.begin_all();
            if std::mem::take(&mut burst) >= BURST {
                moved += read_available(&mut from, &mut exchange).await?;
            }
        }
        exchange.submit();
        if exchange.is_finished() {
            return close(from, to, exchange).await;
        }
        let reading = may_begin && exchange.wants_input();
        if reading {
            exchange.reserve_input();
        }
        tokio::select! {
            // This cannot fail, because `Shared` owns the sender.
            _ = phases.changed(), if !exchange.is_stopping() => {}
            _ = events.recv_many(&mut batch, 1024), if exchange.awaits_event() => {
                batch.drain(..).for_each(|event| exchange.take(event));
            }
            permit = exchange.permit(), if exchange.awaits_permit() => {
                exchange.take_permit(permit);
            }
            read = from.read_buf(&mut exchange.input), if reading => {
                burst = read?;
                moved += burst as u64;
                exchange.ended = burst == 0;
            }
            written = to.write_buf(&mut exchange.output), if !exchange.output.is_empty() => {
                let written = written?;
                if written == 0 {
                    return Err(ErrorKind::WriteZero.into());
                }
                moved += written as u64;
            }
            () = &mut watch => {
                let stuck = exchange.is_stuck().then_some(moved);
                if stuck.is_some() && stuck == stuck_at {
                    return Err(ErrorKind::TimedOut.into());
                }
                stuck_at = stuck;
                watch.as_mut().reset(Instant::now() + stall_check_interval);
            }
        }
    }
}

/// Closes the connection. Closing with unread input resets it, so the rest of an oversized request
/// is discarded first; otherwise the client would never see the error reply.
async fn close(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    exchange: Exchange,
) -> io::Result<()> {
    let oversized = exchange.oversized;
    drop(exchange);
    to.shutdown().await?;
    if oversized {
        timeout(LINGER, tokio::io::copy(&mut from, &mut tokio::io::sink())).await??;
    }
    Ok(())
}

/// Reads and starts the requests that have arrived, yielding a few times to let more arrive, within
/// the exchange's limits. Returns the number of bytes read.
async fn read_available(from: &mut ReadHalf<'_>, exchange: &mut Exchange) -> io::Result<u64> {
    let (mut taken, mut yields) = (0, 0);
    while exchange.wants_input() && yields < YIELDS_MAX {
        exchange.reserve_input();
        match from.try_read_buf(&mut exchange.input) {
            Ok(0) => {
                exchange.ended = true;
                break;
            }
            Ok(read) => {
                taken += read as u64;
                exchange.begin_all();
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                yields += 1;
                tokio::task::yield_now().await;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(taken)
}
