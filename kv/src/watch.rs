//! WATCH: aborts a transaction if an entry between the WATCH and the transaction writes a watched key.
//!
//! The leader decides this before it proposes the transaction, so the entry needs no condition and
//! every release applies it alike. Each entry in between is one of these:
//!
//! | Entry | How it is noticed |
//! |---|---|
//! | Applied on this node | The store counts the writes to watched keys |
//! | Proposed by this node, and not applied yet | [`Proposer`] has it, and predicts its writes |
//! | Appended by another leader | The term has changed since the WATCH |
//!
//! The read check of the WATCH ensures that the entries of earlier terms are applied.
//!
//! A cluster client repeats a refused request by itself, but not the WATCH before it. So while keys
//! are watched, [`Watched::screen`] and [`screen_exec`] replace each refusal after which a
//! transaction could run without them:
//!
//! | Refusal | What the client would do | Reply to EXEC | Reply to another command |
//! |---|---|---|---|
//! | `MOVED`, `CLUSTERDOWN` | Continue on another node | nil | `ERR`, once |
//! | `TRYAGAIN` | Repeat the request here | `EXECABORT` | Unchanged: the keys stay watched |
//!
//! A client may have sent its transaction before it reads that the WATCH was refused. So EXEC does
//! nothing while the key of a refused WATCH is not watched.
//!
//! INVARIANT: every write of a client is proposed through [`Proposer`], and reaches the log in the
//! order of its number, or not at all.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
// No update under these locks can panic halfway.
use hardlog::internal::lock_unpoisoned as lock;
use hardlog_raft::sessions::Request;

use crate::{
    op::{Op, When},
    replica::{Proposal, Refusal, Replica},
    resp::Reply,
    store::{KeyWatch, Keyspace, View},
};

/// The memory per watched key besides its bytes, in the connection and in the store.
const KEY_OVERHEAD: usize = 256;
/// How many keys of refused WATCH commands a connection remembers, and how long they may be.
const REFUSED_KEYS_MAX: usize = 16;
const REFUSED_KEY_LEN_MAX: usize = 1024;

/// The keys that a connection watches.
#[derive(Debug, Default)]
pub(crate) struct Watched {
    keys: BTreeMap<Bytes, KeyWatch>,
    /// The node's term before the read check of the first WATCH.
    term: u64,
    bytes: usize,
    /// The client was told that the transaction cannot succeed on this node.
    is_lost: bool,
    /// The keys whose WATCH was refused, and has not succeeded since.
    refused: BTreeSet<Bytes>,
    /// A refused key was not remembered, so no WATCH makes up for it.
    has_more_refused: bool,
}

impl Watched {
    /// Watches a key, unless it is watched already.
    pub(crate) fn add(&mut self, key: &[u8], term: u64, keyspace: &Keyspace) {
        if self.keys.is_empty() {
            self.term = term;
        }
        self.is_lost = false;
        self.refused.remove(key);
        if !self.keys.contains_key(key) {
            // A slice would keep the receive buffer alive.
            let key = Bytes::copy_from_slice(key);
            self.bytes += KEY_OVERHEAD + key.len();
            self.keys.insert(key.clone(), keyspace.watch(key));
        }
    }

    /// Returns one of the keys, if there are any.
    pub(crate) fn first(&self) -> Option<&Bytes> {
        self.keys.keys().next()
    }

    /// Returns the reply to a refused command other than EXEC.
    pub(crate) fn screen(&mut self, refusal: Reply) -> Reply {
        // A client that has had the error must still find the leader, even if it sends no UNWATCH.
        if self.keys.is_empty() || self.is_lost || Retry::after(&refusal) != Retry::Elsewhere {
            return refusal;
        }
        self.is_lost = true;
        Reply::error(
            "ERR leadership has ended since WATCH, and this attempt was not applied; repeat the \
             transaction from its WATCH",
        )
    }

    /// Notes the `keys` of a refused WATCH. Forgets the earlier ones if it is the repetition that
    /// [`Self::screen`] has asked for.
    pub(crate) fn on_refused_watch(&mut self, keys: &[Bytes]) {
        if self.is_lost {
            *self = Self::default();
        }
        for key in keys {
            if self.keys.contains_key(key) || self.refused.contains(key) {
                continue;
            }
            if self.refused.len() < REFUSED_KEYS_MAX && key.len() <= REFUSED_KEY_LEN_MAX {
                self.refused.insert(Bytes::copy_from_slice(key));
            } else {
                self.has_more_refused = true;
            }
        }
    }

    /// Returns whether the client has asked for a key that is not watched.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.has_more_refused || !self.refused.is_empty()
    }

    /// Returns the approximate bytes of memory in use.
    pub(crate) fn held(&self) -> usize {
        self.bytes
    }

    /// Returns whether a key was written, or may be written by the entries `in_flight`.
    ///
    /// Each entry is judged by the present values. That is enough, because a watched key keeps its
    /// value until the first entry that writes it.
    fn is_written(&self, keyspace: &Keyspace, in_flight: &[Bytes]) -> bool {
        let is_watched = |key: &Bytes| self.keys.contains_key(key);
        let mut ops = in_flight.iter().filter_map(op_of);
        self.keys.values().any(|watch| keyspace.was_written(watch))
            || ops.any(|op| keyspace.may_write(&op, &is_watched))
    }
}

/// Returns the reply to the refused EXEC of a transaction that had watched keys.
pub(crate) fn screen_exec(refusal: Reply) -> Reply {
    match (Retry::after(&refusal), refusal) {
        (Retry::Elsewhere, _) => Reply::Null,
        // Unlike nil, this names the cause, and no client answers it with a loop of retries.
        (Retry::Here, Reply::Error(text)) => {
            let text = String::from_utf8_lossy(&text);
            let cause = text.split_once(' ').unwrap_or_default().1;
            Reply::error(format!("EXECABORT repeat the transaction from its WATCH: {cause}"))
        }
        (_, refusal) => refusal,
    }
}

/// Where a cluster client repeats a request by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    Nowhere,
    Here,
    Elsewhere,
}

impl Retry {
    fn after(reply: &Reply) -> Self {
        let Reply::Error(text) = reply else { return Self::Nowhere };
        match text.split(|byte| *byte == b' ').next() {
            Some(b"MOVED" | b"CLUSTERDOWN") => Self::Elsewhere,
            Some(b"TRYAGAIN") => Self::Here,
            _ => Self::Nowhere,
        }
    }
}

/// Passes the writes of all connections to the replica, and keeps those that may still be applied.
#[derive(Debug, Default)]
pub(crate) struct Proposer {
    /// The number of the next write. Its lock is held until the replica has the write. Callbacks
    /// never take it, because the replica may call them at once.
    next_number: Mutex<u64>,
    in_flight: Arc<Mutex<BTreeMap<u64, Bytes>>>,
}

impl Proposer {
    /// Proposes writes in order.
    pub(crate) fn propose(&self, replica: &dyn Replica, proposals: Vec<Proposal>) {
        let mut next_number = lock(&self.next_number);
        let track = |proposal| self.track(&mut next_number, proposal);
        replica.propose(proposals.into_iter().map(track).collect());
    }

    /// Proposes a transaction or, if a watched key is written before it, an entry without effect
    /// whose outcome is null. The client thus learns of the abort only once it can read that write.
    pub(crate) fn propose_watched(
        &self,
        replica: &dyn Replica,
        view: &View,
        watched: &Watched,
        transaction: Proposal,
    ) {
        let mut next_number = lock(&self.next_number);
        // Copy these first: the store has counted an entry by the time that it leaves the list.
        let in_flight: Vec<_> = lock(&self.in_flight).values().cloned().collect();
        let is_written = watched.is_written(&view.read(), &in_flight);
        if is_written || watched.is_incomplete() || replica.status().term != watched.term {
            let aborted = Proposal { entry: aborted_entry(), ..transaction };
            replica.propose(vec![self.track(&mut next_number, aborted)]);
        } else {
            replica.propose_in_term(watched.term, self.track(&mut next_number, transaction));
        }
    }

    /// Keeps the entry until it is applied, or known to have no effect.
    fn track(&self, next_number: &mut u64, Proposal { entry, done }: Proposal) -> Proposal {
        let number = *next_number;
        *next_number += 1;
        lock(&self.in_flight).insert(number, entry.clone());
        let in_flight = Arc::clone(&self.in_flight);
        let done = move |result: Result<Bytes, Refusal>| {
            let mut entries = lock(&in_flight);
            match result {
                // Every earlier write has been applied or lost, even if its outcome was unknown.
                Ok(_) => {
                    while let Some(first) = entries.first_entry().filter(|it| *it.key() <= number) {
                        first.remove();
                    }
                }
                Err(Refusal::Unknown) => {}
                Err(_) => drop(entries.remove(&number)),
            }
            drop(entries);
            done(result);
        };
        Proposal { entry, done: Box::new(done) }
    }
}

fn op_of(entry: &Bytes) -> Option<Op> {
    match Request::decode(entry).ok()? {
        Request::Plain(data) | Request::Command { data, .. } => Op::decode(data).ok(),
        Request::Open | Request::Close { .. } => None,
    }
}

/// Returns an empty transaction whose conditions contradict each other.
fn aborted_entry() -> Bytes {
    let conditions = vec![(Bytes::new(), When::Missing), (Bytes::new(), When::Present)];
    Request::Plain(Op::ExecIf { conditions, steps: Vec::new() }.encode()).encode()
}
