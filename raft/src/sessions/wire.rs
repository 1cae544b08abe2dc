//! The encoding of session requests and answers.
//!
//! Each is a kind byte, then little-endian integers, then any data.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A command for a state machine that is wrapped in [`Sessions`](super::Sessions).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A command outside any session, which is applied every time it is proposed.
    Plain(Bytes),
    /// Opens a session. A retry opens another one.
    Open,
    /// Closes a session.
    Close {
        /// The session id.
        client: u64,
    },
    /// A command that is applied at most once.
    Command {
        /// The session id, from [`SessionReply::Opened`].
        client: u64,
        /// The command's serial number, which the client must not reuse for another command.
        serial: u64,
        /// The client has received all replies below this serial, so they may be evicted.
        answered_below: u64,
        /// The command for the inner state machine.
        data: Bytes,
    },
}

/// The result of a [`Request`]: an envelope that holds either the state machine's reply or a status
/// from the session layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionReply {
    /// The state machine's reply, from this attempt or the first one.
    Reply(Bytes),
    /// The session was opened.
    Opened {
        /// The session id, which is never reused.
        client: u64,
    },
    /// The session was closed.
    Closed,
    /// The session was closed, evicted or never opened. This attempt was not applied.
    NoSession,
    /// The serial is older than the stored replies. This attempt was not applied.
    Stale,
    /// An earlier attempt was applied, but its reply was too large to store or was lost in a
    /// restart of a state machine on disk.
    NotKept,
    /// The command is not an encoded [`Request`].
    Malformed,
}

/// The bytes are not a valid request or answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed session request or answer")]
pub struct WireError;

impl Request {
    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        match self {
            Self::Plain(data) => {
                bytes.put_u8(0);
                bytes.extend_from_slice(data);
            }
            Self::Open => bytes.put_u8(1),
            Self::Close { client } => {
                bytes.put_u8(2);
                bytes.put_u64_le(*client);
            }
            Self::Command { client, serial, answered_below, data } => {
                bytes.put_u8(3);
                bytes.put_u64_le(*client);
                bytes.put_u64_le(*serial);
                bytes.put_u64_le(*answered_below);
                bytes.extend_from_slice(data);
            }
        }
        bytes.freeze()
    }

    /// Decodes a request. Its data shares the buffer of `bytes`.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let (kind, mut rest) = split(bytes)?;
        let request = match kind {
            0 => return Ok(Self::Plain(rest)),
            1 => Self::Open,
            2 => Self::Close { client: number(&mut rest)? },
            3 => {
                let client = number(&mut rest)?;
                let (serial, answered_below) = (number(&mut rest)?, number(&mut rest)?);
                return Ok(Self::Command { client, serial, answered_below, data: rest });
            }
            _ => return Err(WireError),
        };
        if rest.is_empty() { Ok(request) } else { Err(WireError) }
    }
}

impl SessionReply {
    /// Encodes the answer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        match self {
            Self::Reply(reply) => {
                bytes.put_u8(0);
                bytes.extend_from_slice(reply);
            }
            Self::Opened { client } => {
                bytes.put_u8(1);
                bytes.put_u64_le(*client);
            }
            Self::Closed => bytes.put_u8(2),
            Self::NoSession => bytes.put_u8(3),
            Self::Stale => bytes.put_u8(4),
            Self::NotKept => bytes.put_u8(5),
            Self::Malformed => bytes.put_u8(6),
        }
        bytes.freeze()
    }

    /// Decodes an answer. Its reply shares the buffer of `bytes`.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let (kind, mut rest) = split(bytes)?;
        let answer = match kind {
            0 => return Ok(Self::Reply(rest)),
            1 => Self::Opened { client: number(&mut rest)? },
            2 => Self::Closed,
            3 => Self::NoSession,
            4 => Self::Stale,
            5 => Self::NotKept,
            6 => Self::Malformed,
            _ => return Err(WireError),
        };
        if rest.is_empty() { Ok(answer) } else { Err(WireError) }
    }
}

fn split(bytes: &Bytes) -> Result<(u8, Bytes), WireError> {
    let kind = bytes.first().copied().ok_or(WireError)?;
    Ok((kind, bytes.slice(1..)))
}

fn number(bytes: &mut Bytes) -> Result<u64, WireError> {
    bytes.try_get_u64_le().map_err(|_| WireError)
}
