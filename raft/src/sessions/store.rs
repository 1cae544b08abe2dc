//! The session table and its encoding in a snapshot.
//!
//! INVARIANT: the table depends only on the sequence of requests in the log.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
};

use bytes::Bytes;
use hardlog::Index;

use super::{Limits, SessionReply};

const MAGIC: &[u8; 8] = b"hlsess\x01\0";

/// All sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    sessions: BTreeMap<u64, Session>,
    /// Session ids by the index of their latest request, for eviction.
    by_age: BTreeMap<Index, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Session {
    last: Index,
    /// Replies to serials below this have been evicted.
    low: u64,
    /// Replies by serial. `None` if the reply was too large or has not been produced yet.
    replies: BTreeMap<u64, Option<Bytes>>,
}

/// The session fields of a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommandHeader {
    /// The id of the session.
    pub(super) client: u64,
    /// The number of the command within its session.
    pub(super) serial: u64,
    /// The client no longer needs the replies to serials below this.
    pub(super) answered_below: u64,
}

/// Whether a command must be applied, or its answer is already known.
pub(super) enum Begin {
    Fresh,
    Known(SessionReply),
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Opens a session with id `index`, evicting the least recently used if the table is full.
    pub(super) fn open(&mut self, index: Index, sessions_max: usize) {
        while self.sessions.len() >= sessions_max {
            let Some((_, oldest)) = self.by_age.pop_first() else { break };
            self.sessions.remove(&oldest);
        }
        self.by_age.insert(index, index);
        self.sessions.insert(index, Session { last: index, ..Session::default() });
    }

    pub(super) fn close(&mut self, client: u64) {
        if let Some(session) = self.sessions.remove(&client) {
            self.by_age.remove(&session.last);
        }
    }

    /// Registers the command in entry `index`. Its session keeps at most `replies_max` replies.
    pub(super) fn begin(
        &mut self,
        header: CommandHeader,
        index: Index,
        replies_max: usize,
    ) -> Begin {
        let CommandHeader { client, serial, answered_below } = header;
        let Some(session) = self.sessions.get_mut(&client) else {
            return Begin::Known(SessionReply::NoSession);
        };
        self.by_age.remove(&session.last);
        self.by_age.insert(index, client);
        session.last = index;
        session.forget_below(answered_below);
        if let Some(reply) = session.replies.get(&serial) {
            let kept = reply.clone().map(SessionReply::Reply);
            return Begin::Known(kept.unwrap_or(SessionReply::NotKept));
        }
        if serial < session.low {
            return Begin::Known(SessionReply::Stale);
        }
        session.replies.insert(serial, None);
        while session.replies.len() > replies_max {
            let Some((oldest, _)) = session.replies.pop_first() else { break };
            session.low = session.low.max(oldest.saturating_add(1));
        }
        Begin::Fresh
    }

    /// Stores the state machine's reply, unless the session or serial has since been evicted.
    pub(super) fn finish(&mut self, client: u64, serial: u64, reply: &Bytes, bytes_max: usize) {
        let session = self.sessions.get_mut(&client);
        let kept = session.and_then(|session| session.replies.get_mut(&serial));
        if let Some(kept) = kept
            && reply.len() <= bytes_max
        {
            // Copy the reply, because it may be a slice of a much larger buffer.
            *kept = Some(Bytes::copy_from_slice(reply));
        }
    }

    // ---- snapshots

    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(MAGIC)?;
        put(to, self.sessions.len() as u64)?;
        for (client, session) in &self.sessions {
            for number in [*client, session.last, session.low, session.replies.len() as u64] {
                put(to, number)?;
            }
            for (serial, reply) in &session.replies {
                put(to, *serial)?;
                // 0 for no reply, otherwise its length plus one.
                put(to, reply.as_ref().map_or(0, |reply| reply.len() as u64 + 1))?;
                to.write_all(reply.as_deref().unwrap_or_default())?;
            }
        }
        Ok(())
    }

    pub(super) fn read(from: &mut dyn Read, limits: Limits) -> io::Result<Self> {
        let mut magic = [0; 8];
        from.read_exact(&mut magic)?;
        if magic != *MAGIC {
            return Err(bad("the snapshot does not start with a session table"));
        }
        let mut table = Self::default();
        for _ in 0..bounded(from, limits.sessions_max)? {
            let (client, last, low) = (get(from)?, get(from)?, get(from)?);
            let mut session = Session { last, low, ..Session::default() };
            for _ in 0..bounded(from, limits.replies_max)? {
                let serial = get(from)?;
                let reply = match bounded(from, limits.reply_bytes_max.saturating_add(1))? {
                    0 => None,
                    len => {
                        let mut reply = vec![0; len - 1];
                        from.read_exact(&mut reply)?;
                        Some(Bytes::from(reply))
                    }
                };
                session.replies.insert(serial, reply);
            }
            let twice = table.by_age.insert(last, client).is_some();
            if table.sessions.insert(client, session).is_some() || twice {
                return Err(bad("the snapshot holds a duplicate session"));
            }
        }
        Ok(table)
    }
}

impl Session {
    fn forget_below(&mut self, serial: u64) {
        self.low = self.low.max(serial);
        self.replies = self.replies.split_off(&self.low);
    }
}

fn put(to: &mut dyn Write, number: u64) -> io::Result<()> {
    to.write_all(&number.to_le_bytes())
}

fn get(from: &mut dyn Read) -> io::Result<u64> {
    let mut number = [0; 8];
    from.read_exact(&mut number)?;
    Ok(u64::from_le_bytes(number))
}

/// Reads a count of at most `max`. The node that wrote the snapshot had the same limits.
fn bounded(from: &mut dyn Read, max: usize) -> io::Result<usize> {
    let number = usize::try_from(get(from)?).ok().filter(|number| *number <= max);
    number.ok_or_else(|| bad("the snapshot's session table exceeds the configured limits"))
}

fn bad(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
