//! Detects dead connections.
//!
//! During a partition, writes still succeed while TCP doubles its retransmission interval. After
//! the network heals, the connection can stay silent for about as long as the partition lasted. Two
//! checks detect such a connection, so that it is replaced:
//!
//! - The control channel sends probes along with its traffic, and the peer answers each with one
//!   byte. If an answer is overdue, all channels to that peer reconnect. This works on every
//!   platform and through proxies. The other channels send no probes, because on a slow link a
//!   probe would queue after megabytes of data.
//! - On Linux, `TCP_USER_TIMEOUT` closes any connection whose data stays unacknowledged. This also
//!   covers a single dead channel.

use std::{
    io,
    time::{Duration, Instant},
};

use super::Wire;

/// How long a probe or a TCP segment may stay unanswered.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum time between two probes.
const INTERVAL: Duration = Duration::from_millis(250);

/// The probes of one outbound connection. At most one is outstanding.
#[derive(Default)]
pub(super) struct Prober {
    last_sent: Option<Instant>,
    outstanding: bool,
    /// Whether the peer has answered a probe on this connection.
    supported: bool,
}

impl Prober {
    /// Returns whether the caller must send a probe now.
    pub(super) fn start_probe(&mut self) -> bool {
        let due = !self.outstanding && self.last_sent.is_none_or(|at| at.elapsed() >= INTERVAL);
        if due {
            (self.last_sent, self.outstanding) = (Some(Instant::now()), true);
        }
        due
    }

    /// Reads the answer if it has arrived. Fails with `TimedOut` if it is overdue.
    pub(super) fn check(&mut self, wire: &mut dyn Wire) -> io::Result<()> {
        if !self.outstanding {
            return Ok(());
        }
        if wire.socket().has_input()? {
            // Only part of a TLS record may have arrived.
            wire.socket().set_response_timeout(TIMEOUT)?;
            wire.read_exact(&mut [0])?;
            (self.outstanding, self.supported) = (false, true);
        }
        let overdue = self.last_sent.is_some_and(|at| at.elapsed() > TIMEOUT);
        if self.supported && self.outstanding && overdue {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

/// Answers a probe.
pub(super) fn answer(wire: &mut dyn Wire) {
    // If the peer has closed the connection, the messages that it sent before are still delivered.
    let _closed = wire.write_all(&[0]).and_then(|()| wire.flush());
}
