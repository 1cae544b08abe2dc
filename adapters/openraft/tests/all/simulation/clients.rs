//! The replicated state, the clients' requests, and the history against which both are checked.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    sync::{Arc, Mutex, MutexGuard},
};

use hardlog_effort::payloads::Payloads;
use hardlog_openraft::App;

use super::{
    BasicNode, Counts, Entry, EntryPayload, REMOVED_LEADER_PANICS, Server, ensure_linearizable,
    storage::SEGMENT_LEN,
};
use crate::app::to_ascii;

/// Long enough to span several sectors, so that a power cut can tear it.
pub(super) const COMMAND_LEN: usize = 1100;

/// Fits a batch. A few such commands fill a segment, and make the state larger than one.
pub(super) const LARGE_COMMAND_LEN: usize = SEGMENT_LEN / 4;

/// Replaces the number of a write whose body has changed, so that the history's checks fail.
const WRONG_BODY: u64 = u64::MAX;

/// The part of a command after its number. A body beyond the size of a segment repeats itself,
/// which is faster.
fn body(number: u64, len: usize) -> String {
    let start = to_ascii(Payloads::new(number).of_len(number, len.min(SEGMENT_LEN)));
    let mut body = start.repeat(len.div_ceil(SEGMENT_LEN));
    body.truncate(len);
    body
}

/// The replicated state. The response to a write is the number of writes so far.
#[derive(Clone, Default)]
pub(crate) struct Writes {
    pub(super) numbers: Vec<u64>,
    /// The total length of the large commands, which a snapshot contains as padding.
    padding_len: usize,
    /// The entries that were applied since the state was restored.
    pub(super) recent: Vec<Entry>,
}

impl App<Entry, usize> for Writes {
    fn apply(&mut self, entry: &Entry) -> usize {
        if let EntryPayload::Normal(command) = &entry.payload {
            let (number, found) = command.split_once(' ').unwrap();
            let number = number.parse().unwrap();
            let is_intact = found == body(number, found.len());
            self.numbers.push(if is_intact { number } else { WRONG_BODY });
            if (LARGE_COMMAND_LEN..SEGMENT_LEN).contains(&command.len()) {
                self.padding_len += command.len();
            }
        }
        self.recent.push(entry.clone());
        self.numbers.len()
    }

    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        write!(out, "{}\n{}", serde_json::to_string(&self.numbers)?, "x".repeat(self.padding_len))
    }

    fn read_from(input: &mut dyn Read) -> io::Result<Self> {
        let text = io::read_to_string(input)?;
        let (numbers, padding) = text.split_once('\n').unwrap();
        let numbers = serde_json::from_str(numbers)?;
        Ok(Self { numbers, padding_len: padding.len(), recent: Vec::new() })
    }
}

#[derive(Default)]
pub(super) struct History {
    /// The longest state that any node has had. Every other state must be a prefix of it.
    longest: Vec<u64>,
    /// The length of the state after the latest acknowledged write.
    pub(super) acknowledged_len: usize,
    started_count: u64,
    /// The first violation. A panic in a client's task would not fail the test.
    pub(super) violation: Option<String>,
    pub(super) counts: Counts,
}

impl History {
    pub(super) fn observe(&mut self, server: &Server) {
        let state = &server.writes.read().unwrap().numbers;
        let common_len = state.len().min(self.longest.len());
        if state[..common_len] == self.longest[..common_len] {
            self.longest.extend(&state[common_len..]);
        } else {
            self.fail(format!("node {} applied {state:?}, not {:?}", server.id, self.longest));
        }
    }

    fn fail(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }
}

/// A client of one node. Any request may fail or never finish.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) server: Arc<Server>,
    pub(super) history: Arc<Mutex<History>>,
}

impl Client {
    pub(super) async fn write(self) {
        self.write_with_len(COMMAND_LEN).await;
    }

    pub(super) async fn write_with_len(self, command_len: usize) {
        let earlier_len = self.history().acknowledged_len;
        self.history().started_count += 1;
        let number = self.history().started_count;
        let command = format!("{number} {}", body(number, command_len));
        let Ok(response) = self.server.raft.client_write(command).await else { return };
        let len = response.data;
        let mut history = self.history();
        history.observe(&self.server);
        if len <= earlier_len || history.longest.get(len - 1) != Some(&number) {
            history.fail(format!("write {number} got position {len}, after {earlier_len} writes"));
        }
        history.acknowledged_len = history.acknowledged_len.max(len);
        history.counts.writes += 1;
        history.counts.large_writes += u64::from(command_len == LARGE_COMMAND_LEN);
    }

    pub(super) async fn read(self) {
        let needed = self.history().acknowledged_len;
        if !ensure_linearizable(&self.server.raft).await {
            return;
        }
        let len = self.server.applied_len();
        let mut history = self.history();
        if len < needed {
            let id = self.server.id;
            history.fail(format!("a read on node {id} saw {len} of {needed} acknowledged writes"));
        }
        history.counts.reads += 1;
    }

    /// Adds the voters as learners and then promotes them, through a joint configuration. With
    /// `retain`, the former voters become learners.
    pub(super) async fn change_membership(self, voters: BTreeSet<u64>, retain: bool) {
        let raft = &self.server.raft;
        for id in &voters {
            let node = BasicNode::default();
            if !self.is_member().await || raft.add_learner(*id, node, false).await.is_err() {
                return;
            }
        }
        // From an unfinished joint configuration, the first of the two steps can already remove the
        // leader, which is then asked for the second.
        let is_joint = self.server.members().await.is_ok_and(|members| members.is_joint);
        let retain = retain || (is_joint && REMOVED_LEADER_PANICS);
        if self.is_member().await && raft.change_membership(voters, retain).await.is_ok() {
            self.history().counts.membership_changes += 1;
        }
    }

    /// openraft 0.9 fails a debug assertion if a removed leader is asked for a membership change
    /// before it has stepped down.
    async fn is_member(&self) -> bool {
        self.server.members().await.is_ok_and(|members| members.ids.contains(&self.server.id))
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }
}
