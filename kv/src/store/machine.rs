//! The state machine that a node runs: the [`Store`] behind hardlog-raft's session layer.
//!
//! It adds two things that are local to the node. Neither affects the replicated state.
//!
//! - It remembers the serials that sessions have used, so that a full store can let a retry through
//!   to its stored reply.
//! - It bounds the replies of one batch. A small command can return a large value, so the size of
//!   the batch does not bound them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use hardlog_raft::{
    Command, FrozenSnapshot, StateMachine,
    sessions::{Limits, Request, Sessions},
};

use super::{Store, apply_entry, lock};
use crate::{limits::SMALL_REPLY_MAX, outcome::Outcome};

/// A placeholder for a large reply that was dropped. It is not a valid [`Outcome`].
///
/// INVARIANT: like the reply that it replaces, it is too long for a session to store. The session
/// table is therefore the same on nodes that drop different replies.
pub(crate) static DROPPED_REPLY: [u8; SMALL_REPLY_MAX + 1] = [0; SMALL_REPLY_MAX + 1];

/// A [`Store`] with sessions.
#[derive(Debug)]
pub struct Machine {
    sessions: Sessions<BoundedStore>,
    serials: Arc<Mutex<Serials>>,
}

impl Machine {
    /// Wraps `store`. Large replies beyond a total of `reply_bytes_max` in one batch are dropped.
    #[must_use]
    pub fn new(store: Store, reply_bytes_max: usize) -> Self {
        let limits = Limits::default();
        debug_assert!(limits.reply_bytes_max <= SMALL_REPLY_MAX);
        let serials = Arc::clone(&store.serials);
        Self { sessions: Sessions::new(BoundedStore { store, reply_bytes_max }, limits), serials }
    }
}

impl StateMachine for Machine {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        // The serials come first, so that they are known once a write has filled the store.
        let mut serials = lock(&self.serials);
        commands.iter().for_each(|command| serials.record(command));
        drop(serials);
        self.sessions.apply(commands)
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        self.sessions.snapshot()
    }

    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        self.sessions.restore(from)
    }
}

/// A store that limits the total size of the large replies to one batch.
#[derive(Debug)]
struct BoundedStore {
    store: Store,
    reply_bytes_max: usize,
}

impl StateMachine for BoundedStore {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let mut remaining = self.reply_bytes_max;
        let mut keep = |outcome: Outcome| {
            let len = outcome.encoded_len();
            if len > SMALL_REPLY_MAX {
                remaining = remaining.checked_sub(len)?;
            }
            Some(outcome)
        };
        // An outcome is dropped before the next command, which could have to copy a value that the
        // outcome shares.
        let outcomes: Vec<_> = self.store.update(|keyspace| {
            commands.iter().map(|command| keep(apply_entry(keyspace, &command.data))).collect()
        });
        let encode = |outcome: Option<Outcome>| match outcome {
            Some(outcome) => outcome.encode(),
            None => Bytes::from_static(&DROPPED_REPLY),
        };
        outcomes.into_iter().map(encode).collect()
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(self.store.freeze())
    }

    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        self.store.install(from)
    }
}

/// The serials in the entries that this process has applied, within the session table's [`Limits`].
/// It lacks those that the node has received only as part of a snapshot.
#[derive(Debug, Default)]
pub(super) struct Serials {
    sessions: BTreeMap<u64, SessionSerials>,
}

#[derive(Debug, Default)]
struct SessionSerials {
    last_index: u64,
    serials: BTreeSet<u64>,
}

impl Serials {
    pub(super) fn contains(&self, client: u64, serial: u64) -> bool {
        self.sessions.get(&client).is_some_and(|session| session.serials.contains(&serial))
    }

    fn record(&mut self, command: &Command) {
        match Request::decode(&command.data) {
            Ok(Request::Command { client, serial, .. }) => {
                self.insert(client, serial, command.index)
            }
            Ok(Request::Close { client }) => drop(self.sessions.remove(&client)),
            _ => {}
        }
    }

    fn insert(&mut self, client: u64, serial: u64, index: u64) {
        let limits = Limits::default();
        let session = self.sessions.entry(client).or_default();
        session.last_index = index;
        session.serials.insert(serial);
        if session.serials.len() > limits.replies_max {
            session.serials.pop_first();
        }
        if self.sessions.len() > limits.sessions_max
            && let Some((&oldest, _)) =
                self.sessions.iter().min_by_key(|(_, session)| session.last_index)
        {
            self.sessions.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use hardlog_raft::sessions::SessionReply;

    use super::*;
    use crate::op::{Answer, Op, When};

    #[test]
    fn the_replies_of_a_batch_are_bounded_and_the_state_does_not_depend_on_that() {
        let set = Op::Set { key: "k".into(), value: vec![b'v'; 1 << 20].into() };
        let get = Op::SetIf {
            key: "k".into(),
            value: "".into(),
            when: When::Missing,
            answer: Answer::Old,
        };
        let ops = [set].into_iter().chain(vec![get; 10]).chain([Op::Incr { key: "n".into() }]);
        let writes = ops.zip(1..).map(|(op, serial)| Request::Command {
            client: 1,
            serial,
            answered_below: 0,
            data: op.encode(),
        });
        let requests = [Request::Open].into_iter().chain(writes).zip(1..);
        let commands: Vec<_> = requests
            .map(|(request, index)| Command { index, term: 1, data: request.encode() })
            .collect();
        let run = |reply_bytes_max| {
            let mut machine = Machine::new(Store::new(), reply_bytes_max);
            let replies = machine.apply(&commands);
            let mut snapshot = Vec::new();
            machine.snapshot().write_to(&mut snapshot).unwrap();
            (replies, snapshot)
        };
        let (replies, snapshot) = run(4 << 20);
        let dropped = SessionReply::Reply(Bytes::from_static(&DROPPED_REPLY)).encode();
        assert_eq!(replies.iter().filter(|reply| **reply == dropped).count(), 7);
        assert_eq!(replies[12], SessionReply::Reply(Outcome::Count(1).encode()).encode());
        assert!(snapshot == run(usize::MAX).1);
    }

    #[test]
    fn only_the_latest_sessions_and_their_highest_serials_are_remembered() {
        let mut serials = Serials::default();
        (1..=4096).for_each(|client| serials.insert(client, 1, client));
        (2..=65).for_each(|serial| serials.insert(1, serial, 5000 + serial));
        serials.insert(6000, 1, 6001);
        assert!(serials.contains(1, 2) && !serials.contains(1, 1));
        assert!(serials.contains(3, 1) && !serials.contains(2, 1));
    }
}
