//! An incremental decoder for requests.
//!
//! Each connection has a [`Decoder`], which remembers how much of the receive buffer it has parsed.
//! A 16 MiB request that arrives in a thousand pieces is therefore scanned once. A complete request
//! is split off the buffer, and its arguments are slices of it.
//!
//! INVARIANT: `position` never exceeds the buffer's length, and every recorded argument ends before
//! `position`. Between calls, the caller may only append to the buffer.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::{ProtocolError, inline, integer};
use crate::limits::{ELEMENTS_MAX, REQUEST_MAX, UNAUTHENTICATED_MAX, VALUE_MAX};

/// The parsing state of one connection.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The number of bytes of the buffer that have been parsed.
    position: usize,
    /// The arguments parsed so far, as ranges of the buffer.
    arguments: Vec<Range<usize>>,
    /// The number of arguments remaining, or `None` between requests.
    arguments_left: Option<usize>,
    /// The length of the argument whose header is parsed but whose data is incomplete.
    bulk_len: Option<usize>,
}

impl Decoder {
    /// Creates a decoder for a new connection.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes the next complete request from `buffer`, or returns `None` if more input is needed.
    /// Requests are never empty: as in Redis, blank lines and empty arrays are skipped.
    ///
    /// # Errors
    /// Fails if the input is malformed or exceeds a limit. The decoder cannot recover, so the
    /// connection must be closed.
    pub fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        // An empty vector means that parsing advanced without completing a request.
        loop {
            let request = match (self.arguments_left, buffer.first()) {
                (None, None) => return Ok(None),
                (None, Some(b'*')) => self.array_header(buffer)?.then(Vec::new),
                (None, Some(_)) => inline::take(buffer)?,
                (Some(0), _) => Some(self.finish(buffer)),
                (Some(_), _) => self.argument(buffer)?.then(Vec::new),
            };
            match request {
                None => return Ok(None),
                Some(request) if request.is_empty() => {}
                Some(request) => return Ok(Some(request)),
            }
        }
    }

    /// Like [`Decoder::decode`], but fails as soon as a request is known to be longer than
    /// [`UNAUTHENTICATED_MAX`].
    pub(crate) fn decode_unauthenticated(
        &mut self,
        buffer: &mut BytesMut,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        const ARGUMENT_MIN: usize = "$0\r\n\r\n".len();
        let buffered = buffer.len();
        let request = self.decode(buffer)?;
        let len = if request.is_some() {
            buffered - buffer.len()
        } else {
            let later_arguments_min =
                self.arguments_left.unwrap_or(0).saturating_sub(1) * ARGUMENT_MIN;
            buffer.len().max(self.position + self.bulk_len.unwrap_or(0) + later_arguments_min)
        };
        if len > UNAUTHENTICATED_MAX {
            return Err(ProtocolError::UNAUTHENTICATED_TOO_LONG);
        }
        Ok(request)
    }

    /// Returns how many additional bytes to reserve in the buffer. The hint is capped at 1 MiB, so
    /// that a claimed length alone cannot cause a large allocation.
    #[must_use]
    pub fn wanted(&self, buffered: usize) -> usize {
        let whole = self.position + self.bulk_len.map_or(0, |len| len + 2);
        whole.saturating_sub(buffered).clamp(16 << 10, 1 << 20)
    }

    /// Returns the bytes that the decoder uses in addition to the buffer.
    #[must_use]
    pub fn held(&self) -> usize {
        self.arguments.len() * size_of::<Range<usize>>()
    }

    fn array_header(&mut self, buffer: &BytesMut) -> Result<bool, ProtocolError> {
        let Some(line) = self.line(buffer, "too big mbulk count string")? else {
            return Ok(false);
        };
        let count = buffer.get(line).and_then(|line| integer(line.get(1..)?));
        match count.map(usize::try_from) {
            Some(Ok(count)) if count <= ELEMENTS_MAX => self.arguments_left = Some(count),
            // Redis treats a negative count as an empty request.
            Some(Err(_)) if count.is_some_and(|count| count < 0) => self.arguments_left = Some(0),
            _ => return Err(ProtocolError("invalid multibulk length")),
        }
        Ok(true)
    }

    /// Parses one argument's header or data. Returns whether it made progress.
    fn argument(&mut self, buffer: &BytesMut) -> Result<bool, ProtocolError> {
        let Some(len) = self.bulk_len else {
            let Some(line) = self.line(buffer, "too big bulk count string")? else {
                return Ok(false);
            };
            let line = buffer.get(line).unwrap_or_default();
            let Some((b'$', digits)) = line.split_first() else {
                return Err(ProtocolError("expected '$'"));
            };
            let len = integer(digits).and_then(|len| usize::try_from(len).ok());
            let len = len.ok_or(ProtocolError("invalid bulk length"))?;
            if len > VALUE_MAX {
                return Err(ProtocolError::VALUE_TOO_LONG);
            }
            if self.position + len + 2 > REQUEST_MAX {
                return Err(ProtocolError::REQUEST_TOO_LONG);
            }
            self.bulk_len = Some(len);
            return Ok(true);
        };
        let end = self.position + len;
        match buffer.get(end..end + 2) {
            None => return Ok(false),
            Some(b"\r\n") => {}
            Some(_) => return Err(ProtocolError("bulk string does not match its length")),
        }
        self.arguments.push(self.position..end);
        self.position = end + 2;
        self.bulk_len = None;
        self.arguments_left = self.arguments_left.map(|left| left.saturating_sub(1));
        Ok(true)
    }

    /// Consumes a line and returns its range without the CR LF, or `None` if it is incomplete.
    fn line(
        &mut self,
        buffer: &BytesMut,
        too_long: &'static str,
    ) -> Result<Option<Range<usize>>, ProtocolError> {
        // No valid header is longer than this.
        const HEADER_MAX: usize = 32;
        let rest = buffer.get(self.position..).unwrap_or_default();
        let Some(len) = rest.iter().take(HEADER_MAX).position(|byte| *byte == b'\n') else {
            return if rest.len() >= HEADER_MAX { Err(ProtocolError(too_long)) } else { Ok(None) };
        };
        if len == 0 || rest.get(len - 1) != Some(&b'\r') {
            return Err(ProtocolError("line does not end in CR LF"));
        }
        let line = self.position..self.position + len - 1;
        self.position += len + 1;
        if self.position > REQUEST_MAX {
            return Err(ProtocolError::REQUEST_TOO_LONG);
        }
        Ok(Some(line))
    }

    fn finish(&mut self, buffer: &mut BytesMut) -> Vec<Bytes> {
        let whole = buffer.split_to(self.position).freeze();
        self.position = 0;
        self.arguments_left = None;
        std::mem::take(&mut self.arguments).into_iter().map(|at| whole.slice(at)).collect()
    }
}
