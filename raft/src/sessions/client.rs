//! The client side of sessions: numbers and encodes commands, and decodes their results.
//!
//! A *reply* is the bytes that the application's state machine returns for a command. An
//! [`SessionReply`] is the envelope that the session layer returns for every request. It holds a
//! reply, confirms an open or a close, or gives the reason why the command was not applied.

use bytes::Bytes;

use super::{Request, SessionReply};
use crate::{Handle, ProposeError};

/// A client's session with a state machine that is wrapped in [`Sessions`](super::Sessions).
///
/// The session is replicated, so it works through the handle of whichever node leads.
#[derive(Debug)]
pub struct Session {
    id: u64,
    next_serial: u64,
}

/// The reason why a session request failed or did not return the state machine's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The node did not complete the proposal. A command of a session is safe to propose again.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The session was closed or evicted. An earlier attempt may have been applied.
    #[error("command not applied: its session was closed or evicted; open a new session")]
    Expired,
    /// The command is older than the replies that the session keeps. An earlier attempt may have
    /// been applied.
    #[error("command not applied: it is too old to deduplicate; keep fewer commands in flight")]
    Stale,
    /// An earlier attempt was applied, but its reply was too large to keep, or a state machine on
    /// disk has restarted since.
    #[error(
        "command already applied, but its reply exceeded Limits::reply_bytes_max or was lost in \
         a restart"
    )]
    ReplyNotKept,
    /// The proposed bytes were not an encoded [`Request`]. Nothing was applied.
    #[error("command not applied: it is not a session request; build it with Session::command")]
    Malformed,
    /// The result is not an encoded [`SessionReply`], or is the wrong variant for this kind of
    /// request.
    #[error("unexpected answer to a session request; is the state machine wrapped in Sessions?")]
    UnexpectedAnswer,
}

impl Session {
    /// Opens a session through the leader. A retry is safe, because unused sessions are evicted.
    ///
    /// # Errors
    /// [`SessionError::Propose`], for example if the node is not the leader.
    pub async fn open(handle: &Handle) -> Result<Self, SessionError> {
        match SessionReply::decode(&handle.propose_async(Request::Open.encode()).await?) {
            Ok(SessionReply::Opened { client }) => Ok(Self::resume(client, 1)),
            _ => Err(SessionError::UnexpectedAnswer),
        }
    }

    /// Continues session `id`, for example for a remote client that numbers its own commands. The
    /// next command gets `next_serial`; if that was used before, the command counts as a retry.
    #[must_use]
    pub fn resume(id: u64, next_serial: u64) -> Self {
        Self { id, next_serial }
    }

    /// The session's id, unique in its cluster.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Gives a command the next serial number. However often the result is
    /// [proposed](Request::propose), it is applied at most once.
    #[must_use]
    pub fn command(&mut self, data: impl Into<Bytes>) -> Request {
        let serial = self.next_serial;
        self.next_serial = serial.wrapping_add(1);
        Request::Command { client: self.id, serial, answered_below: 0, data: data.into() }
    }

    /// Closes the session and frees its stored replies. A retry is safe.
    ///
    /// # Errors
    /// As [`Session::open`].
    pub async fn close(&self, handle: &Handle) -> Result<(), SessionError> {
        let request = Request::Close { client: self.id };
        match SessionReply::decode(&handle.propose_async(request.encode()).await?) {
            Ok(SessionReply::Closed) => Ok(()),
            _ => Err(SessionError::UnexpectedAnswer),
        }
    }
}

impl Request {
    /// Proposes a [`Request::Command`] or [`Request::Plain`] and returns the state machine's reply.
    ///
    /// # Errors
    /// See [`SessionError`].
    pub async fn propose(&self, handle: &Handle) -> Result<Bytes, SessionError> {
        SessionReply::decode_reply(&handle.propose_async(self.encode()).await?)
    }
}

impl SessionReply {
    /// Extracts the state machine's reply from the raw result of [`Handle::propose`].
    ///
    /// # Errors
    /// Returns a [`SessionError`] unless `bytes` encodes a [`SessionReply::Reply`].
    pub fn decode_reply(bytes: &Bytes) -> Result<Bytes, SessionError> {
        match Self::decode(bytes) {
            Ok(Self::Reply(reply)) => Ok(reply),
            Ok(Self::NoSession) => Err(SessionError::Expired),
            Ok(Self::Stale) => Err(SessionError::Stale),
            Ok(Self::NotKept) => Err(SessionError::ReplyNotKept),
            Ok(Self::Malformed) => Err(SessionError::Malformed),
            Ok(Self::Opened { .. } | Self::Closed) | Err(_) => Err(SessionError::UnexpectedAnswer),
        }
    }
}
