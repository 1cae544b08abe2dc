//! A node that takes no part yet: it fetches what it cannot start without, and gives what it has.
//!
//! Above: `start`, which has it run on the node's own thread. Below: a transport that drops every
//! message, and the [`Asker`]. To the others such a node is silent, as if it were down. Its clients
//! are told that nobody is known to lead.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use hardlog::{
    Batch, EntryId, Error as LogError, HardState, Index, Log, SnapshotMark, SnapshotReceiver,
};

use super::{Desk, Handle};
use crate::{
    boot::{self, configuration_of},
    error::Error,
    heal::{Ask, Asker, Errand, Give, Given, said, store},
    identity,
    inbox::Input,
    membership::Configuration,
    message::NodeId,
    metrics,
    numbers::Numbers,
    transport::Transport,
    work::Report,
};

/// If nobody has given anything for so long, only nodes that are down can have it.
const IN_VAIN: Duration = Duration::from_secs(5);

/// The part of such a node that others see.
pub(super) struct Ward {
    pub(super) handle: Handle,
    pub(super) transport: Transport,
    pub(super) numbers: Arc<Numbers>,
    pub(super) desk: Arc<Desk>,
    pub(super) asker: Asker,
    pub(super) tick: Duration,
    pub(super) begun: Instant,
    /// It never takes part again, whatever peers say of it.
    pub(super) retired: bool,
    /// The first entry that is wanted now.
    pub(super) first: Index,
    /// When somebody last gave something.
    pub(super) given: Instant,
}

impl Ward {
    pub(super) fn id(&self) -> NodeId {
        self.handle.status().id
    }

    /// Those who can be asked.
    pub(super) fn others(&self) -> BTreeSet<NodeId> {
        self.numbers.speakers()
    }

    /// Shows how much is lacking, and from where on.
    pub(super) fn lacks(&mut self, count: u64, first: Index) {
        self.first = first;
        self.handle.board.update(|status| status.lacks = count);
    }

    fn came_round(&self) {
        let board = &self.handle.board;
        board.came_round(false);
        let waits = if self.retired { Duration::ZERO } else { self.begun.elapsed() };
        metrics::lacks(board.read().lacks, waits);
        let in_vain = self.first > 0 && self.given.elapsed() > IN_VAIN;
        board.update(|status| status.waits_for = in_vain.then_some(self.first));
    }

    /// Gives what the node has, until it is to end.
    pub(super) fn serve(&mut self) {
        while self.serve_for(Duration::MAX) {}
    }

    /// The same for some time. False if the node is to end.
    pub(super) fn serve_for(&mut self, time: Duration) -> bool {
        let begun = Instant::now();
        loop {
            if begun.elapsed() >= time {
                return true;
            }
            let input = self.handle.inbox.take(Instant::now() + self.tick, false);
            if input.closed {
                return false;
            }
            self.came_round();
            // Whatever the others think of this disk, what it gives is checked.
            let _refused = self.hear(input);
        }
    }

    /// Fetches a snapshot that the log can go on from, and has the log know it. False if the node is
    /// to end before.
    pub(super) fn fetch_snapshot(&mut self, log: &mut Log) -> Result<bool, Error> {
        let (id, begun) = (self.id(), Instant::now());
        let reaches = log.first_log_index().saturating_sub(1);
        tracing::info!("{}", said::lacks_snapshot(id));
        self.lacks(0, reaches.max(1));
        let mut open: Option<SnapshotReceiver> = None;
        loop {
            let (known, offset) =
                open.as_ref().map(|open| (open.offer().id, open.accepted())).unzip();
            let ask = Ask::Snapshot { reaches, id: known, offset: offset.unwrap_or(0) };
            let answer = self.ask(ask).inspect_err(|error| {
                if let Error::Disowned { by } = error {
                    identity::disown(log, *by);
                }
            });
            let Some((from, _, give)) = answer? else { return Ok(false) };
            let Given::Snapshot(chunk) = give.given else {
                open = None; // The others may have a newer one by now.
                continue;
            };
            // Before a byte is stored: without it the snapshot is of no use.
            let configuration = configuration_of(&chunk.offer.meta, chunk.offer.id.index)?;
            let begin = |offer| log.snapshots().receive(offer);
            let whole = store(&mut open, &chunk, begin).map_err(Error::Log)?;
            let Some(whole) = whole else { continue };
            // DURABILITY: the file is synced and has its name before the log marks it.
            let mark = whole.commit().map_err(Error::Log)?;
            adopt(log, mark, configuration).map_err(Error::Log)?;
            let givers = BTreeSet::from([from]);
            tracing::info!("{}", said::whole(id, begun.elapsed(), 0, &givers));
            return Ok(true);
        }
    }

    /// Asks one member after the other until one answers this question or an earlier one; none if the node
    /// is to end before.
    pub(super) fn ask(&mut self, ask: Ask) -> Result<Option<(NodeId, Ask, Give)>, Error> {
        let errands = [Errand { ask, only: None }];
        let mut next_tick = Instant::now() + self.tick;
        loop {
            for (peer, ask) in self.asker.ask(&self.numbers.speakers(), &[], &errands) {
                self.transport.ask(peer, ask).map_err(Error::Thread)?;
            }
            let input = self.handle.inbox.take(next_tick, false);
            if input.closed {
                return Ok(None);
            }
            while Instant::now() >= next_tick {
                next_tick += self.tick;
                self.asker.tick();
                self.came_round();
            }
            if let Some((from, ask, give)) = self.hear(input)? {
                let is_empty = match &give.given {
                    Given::Entries { entries, .. } => entries.is_empty(),
                    given => *given == Given::Nothing,
                };
                if !is_empty {
                    self.given = Instant::now();
                }
                return Ok(Some((from, ask, give)));
            }
        }
    }

    fn hear(&mut self, mut input: Input) -> Result<Option<(NodeId, Ask, Give)>, Error> {
        input.redirect(None);
        self.handle.inbox.take_requests().redirect(None);
        let mut answer = None;
        for report in input.reports {
            match report {
                Report::Given { from, give } => {
                    let found = self.asker.answered(from, give);
                    answer = found.map(|(ask, give)| (from, ask, give)).or(answer);
                }
                Report::Asked { from, .. } => {
                    self.desk.settle(from, Give { commit: 0, given: Given::Nothing });
                }
                Report::Disowned { by } if !self.retired => return Err(Error::Disowned { by }),
                Report::Failed(error) => return Err(error),
                _ => {}
            }
        }
        Ok(answer)
    }
}

/// Has the log go on from a snapshot of another member. It holds nothing but what is committed, so
/// entries that it contradicts, or that it reaches beyond, may go.
fn adopt(log: &mut Log, mark: SnapshotMark, configuration: Configuration) -> Result<(), LogError> {
    let id: EntryId = mark.id;
    if log.snapshot_mark().is_some_and(|marked| marked.id.index >= id.index) {
        return Ok(()); // It serves in place of the marked one as it is.
    }
    let mut batch = Batch::new();
    if log.id_at(id.index).ok() != Some(id) {
        batch.reset(id.index + 1, Some(id));
        boot::put_configurations(&mut batch, &[configuration]);
    }
    let hard_state = log.hard_state();
    let commit = hard_state.commit.max(id.index);
    batch.hard_state(HardState { commit, ..hard_state }).snapshot_mark(mark);
    log.write(&batch)?;
    // DURABILITY: before the machine holds more than a restart would find.
    log.sync()
}
