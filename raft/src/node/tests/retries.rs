//! Requests that wait for their effect, because a busy machine can depose a leader at any time.

use std::{
    collections::BTreeMap,
    io::Read,
    sync::{Arc, Mutex, mpsc::channel},
};

use bytes::Bytes;
use hardlog::{EntryId, Index};

use super::{
    cluster::{Cluster, Journal, WAIT, read, until},
    membership::change,
};
use crate::{AdminError, Command, FrozenSnapshot, ProposeError, StateMachine, membership::Change};

/// The reply to each command that a node of the cluster has applied.
#[derive(Clone, Default)]
pub(super) struct Replies(Arc<Mutex<BTreeMap<Index, Bytes>>>);

impl Replies {
    /// Returns a state machine that adds the replies of `journal`.
    pub(super) fn record(&self, journal: Journal) -> impl StateMachine + use<> {
        Recorder { journal, replies: self.clone() }
    }
}

struct Recorder {
    journal: Journal,
    replies: Replies,
}

impl StateMachine for Recorder {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let replies = self.journal.apply(commands);
        let indexes = commands.iter().map(|command| command.index);
        self.replies.0.lock().unwrap().extend(indexes.zip(replies.clone()));
        replies
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        self.journal.snapshot()
    }

    fn restore(&mut self, from: &mut dyn Read) -> std::io::Result<()> {
        self.journal.restore(from)
    }
}

impl Cluster {
    /// Commits a command exactly once, and returns its reply.
    pub(super) fn write(&self, command: &str) -> String {
        let mut reply = None;
        until(&format!("{command:.40} is committed"), || {
            reply = self.try_write(command);
            reply.is_some()
        });
        String::from_utf8(reply.unwrap().to_vec()).unwrap()
    }

    /// Returns `None` only if this attempt will never be applied.
    fn try_write(&self, command: &str) -> Option<Bytes> {
        let (appended, id) = channel();
        let (done, result) = channel();
        self.handle(self.leader()).submit(
            command.to_owned().into(),
            move |id| _ = appended.send(id),
            move |result| _ = done.send(result),
        );
        match result.recv_timeout(WAIT).expect("every call is answered") {
            Ok(reply) => Some(reply),
            Err(ProposeError::NotLeader { .. } | ProposeError::Busy) => None,
            Err(ProposeError::Unknown) => {
                let reply = self.await_outcome(id.recv_timeout(WAIT).ok()?);
                reply.filter(|reply| reply.ends_with(format!(" {command}").as_bytes()))
            }
            Err(error) => panic!("{command}: {error}"),
        }
    }

    /// Waits until the entry `id` is applied or can no longer commit. Returns the reply at its index.
    fn await_outcome(&self, id: EntryId) -> Option<Bytes> {
        until("the outcome of the command is known", || {
            let leader = self.handle(self.leader());
            let status = leader.status();
            // A later leader serves a read only after it has applied an entry of its own term.
            (status.term > id.term || status.commit >= id.index) && read(&leader).is_ok()
        });
        self.replies.0.lock().unwrap().get(&id.index).cloned()
    }

    /// Commits a change of the membership.
    pub(super) fn change(&self, wanted: &Change) {
        let mut may_be_done = false;
        until("the membership changes", || {
            let leader = self.handle(self.leader());
            match change(&leader, wanted.clone()) {
                Ok(_) => return true,
                Err(AdminError::Refused(_)) => {}
                Err(_) => may_be_done = true,
            }
            let membership = leader.cluster().membership;
            let is_in_log = !membership.is_joint() && membership.after(wanted).is_err();
            let status = leader.status();
            may_be_done && is_in_log && status.commit == status.last
        });
    }
}
