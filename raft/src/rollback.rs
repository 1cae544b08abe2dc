//! The numbers by which peers notice that a disk was put back to an older copy.
//!
//! Such a disk has forgotten promises, and only others can know. So a node keeps two numbers for
//! each peer: its own for that peer, and the highest that the peer has told. When a connection
//! begins, the peer names the highest number that it has heard from this node. If the own one is
//! lower, this disk was put back.
//!
//! - After a promise the numbers of all connected peers are raised, and a peer hears its new one once
//!   that is durable. So nobody ever knows a higher number than a healthy disk holds.
//! - A peer that is away keeps its number. So a copy catches up with nobody whom it did not ask,
//!   however often it starts.
//! - The steps are random. Of two copies that both run, one soon has the lower number.
//!
//! Above: the driver, which raises and saves them (see `driver::renewal`), and the transport, which
//! compares them. Below: a slot of the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use hardlog::{Log, hard_state::slots};

use crate::{core::Rng, error::Error, membership::Membership, message::NodeId};

/// The slot of the log's metadata that holds them.
pub(crate) const SLOT: u64 = slots::NUMBERS_SLOT;

/// Peers that fit.
const PEERS_MAX: usize = 120;
/// Bytes of one peer: id, own number, the highest one heard.
const ROW_LEN: usize = 24;
/// The largest step.
const STEP_MAX: u32 = 1 << 16;

/// What two nodes tell each other of their numbers when a connection begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CounterExchange {
    /// The highest number that the sender has heard from the receiver.
    pub(crate) heard: u64,
    /// The sender's own number for the receiver.
    pub(crate) own: u64,
}

/// How numbers are raised.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CounterConfig {
    /// Ticks between two raises.
    pub(crate) ticks: u32,
    /// Seed of the steps.
    pub(crate) seed: u64,
    /// A planted bug: a number is told before it is durable.
    pub(crate) sends_before_durable: bool,
    /// A planted bug: the numbers of peers that are away are raised too.
    pub(crate) raises_all: bool,
}

/// The numbers of a node. Its own thread changes them, its connections compare them.
#[derive(Debug)]
pub(crate) struct RollbackCounters {
    pub(crate) config: CounterConfig,
    /// Whether the node may promise anything.
    promises: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    rows: BTreeMap<NodeId, Row>,
    /// The own number for everybody without a row.
    floor: u64,
    /// Own numbers that are not known to be durable. One raise at a time.
    raised: BTreeMap<NodeId, u64>,
    /// What the log was opened with is not known to be durable: nobody is told any of it.
    in_doubt: bool,
    /// Counts changes; up to which of them the log was offered and holds them.
    changes: u64,
    offered: u64,
    saved: u64,
    /// Connections on which a peer can be told a number.
    connected: BTreeMap<NodeId, u32>,
    /// Peers that know, or are about to know, a number that is newer than the last promise.
    current: BTreeSet<NodeId>,
    /// Peers that have said since the start what they heard.
    answered: BTreeSet<NodeId>,
    steps: Rng,
}

#[derive(Clone, Copy, Debug, Default)]
struct Row {
    own: u64,
    heard: u64,
}

impl Default for RollbackCounters {
    fn default() -> Self {
        Self::new(CounterConfig::default(), BTreeMap::new(), 0, false)
    }
}

impl RollbackCounters {
    /// Those that the log holds.
    pub(crate) fn of(log: &Log, pace: CounterConfig) -> Result<Self, Error> {
        Self::from_slot(&log.meta(SLOT).unwrap_or_default(), pace, log.durable() < log.written())
    }

    /// Those of the slot's value. `in_doubt`: it is not known to be durable.
    pub(crate) fn from_slot(
        bytes: &[u8],
        pace: CounterConfig,
        in_doubt: bool,
    ) -> Result<Self, Error> {
        let (floor, rows) = decode(bytes).ok_or(Error::Configuration)?;
        Ok(Self::new(pace, rows, floor, in_doubt))
    }

    /// Those of a node that promises nothing any more: it need not know how old its disk is.
    pub(crate) fn without_rollback_check(self) -> Self {
        Self { promises: false, ..self }
    }

    fn new(pace: CounterConfig, rows: BTreeMap<NodeId, Row>, floor: u64, in_doubt: bool) -> Self {
        let state = State {
            rows,
            floor,
            raised: BTreeMap::new(),
            in_doubt,
            changes: 0,
            offered: 0,
            saved: 0,
            connected: BTreeMap::new(),
            current: BTreeSet::new(),
            answered: BTreeSet::new(),
            steps: Rng::new(pace.seed),
        };
        Self { config: pace, promises: true, state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing that runs under this lock can panic half-way through a change.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // ---- connections

    /// Whether the peer ever spoke of numbers.
    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        self.lock().rows.contains_key(&peer)
    }

    /// What a peer is told when a connection begins.
    pub(crate) fn exchange_for(&self, peer: NodeId) -> CounterExchange {
        let state = self.lock();
        // The floor may have risen a moment ago, and need not be durable.
        let sure = !state.in_doubt && state.own(peer) > state.floor;
        let own = if sure { state.own(peer) } else { 0 };
        CounterExchange { heard: state.rows.get(&peer).map_or(0, |row| row.heard), own }
    }

    /// What the peer said of its own. False if it has heard a higher number than this node knows:
    /// the disk of this node was put back to an older copy.
    pub(crate) fn compare(&self, peer: NodeId, said: CounterExchange) -> bool {
        let state = self.lock();
        // A copy may hold, and tell, what this disk is still writing.
        let newest = state.raised.get(&peer).copied().unwrap_or_else(|| state.own(peer));
        drop(state);
        if said.heard > newest && self.promises {
            return false;
        }
        self.on_peer_counter(peer, said.own);
        self.mark_answered(peer);
        true
    }

    /// The peer told a number.
    pub(crate) fn on_peer_counter(&self, peer: NodeId, number: u64) {
        let mut state = self.lock();
        let known = state.rows.contains_key(&peer);
        let own = state.floor;
        let row = state.rows.entry(peer).or_insert(Row { own, heard: 0 });
        if number > row.heard || !known {
            row.heard = number;
            state.changes += 1;
        }
    }

    /// The peer has had its say since this node started.
    pub(crate) fn mark_answered(&self, peer: NodeId) {
        self.lock().answered.insert(peer);
    }

    /// The peer can be told numbers while the result lives.
    pub(crate) fn connected(self: &Arc<Self>, peer: NodeId) -> Connected {
        *self.lock().connected.entry(peer).or_default() += 1;
        Connected { numbers: Arc::clone(self), peer }
    }

    /// Peers that are connected and speak version 4.
    pub(crate) fn connected_peers(&self) -> BTreeSet<NodeId> {
        self.lock().connected.keys().copied().collect()
    }

    // ---- the node's thread

    /// Whether all of them have had their say.
    pub(crate) fn have_answered(&self, mut peers: impl Iterator<Item = NodeId>) -> bool {
        let state = self.lock();
        peers.all(|peer| state.answered.contains(&peer))
    }

    /// The log is about to hold something that others may rest on: everybody is due a higher number.
    pub(crate) fn mark_raise_due(&self) {
        self.lock().current.clear();
    }

    /// Raises the numbers of all connected peers that are due one. False if nobody is.
    pub(crate) fn raise(&self) -> bool {
        let mut state = self.lock();
        if !state.raised.is_empty() || state.in_doubt {
            return false;
        }
        let due = |id: &&NodeId| !state.current.contains(id);
        let mut peers: Vec<_> = state.connected.keys().filter(due).copied().collect();
        if peers.is_empty() {
            return false;
        }
        if self.config.raises_all {
            peers = state.rows.keys().copied().collect();
        }
        for peer in peers {
            let step = u64::from(state.steps.between(1, STEP_MAX));
            let number = state.own(peer).saturating_add(step);
            state.raised.insert(peer, number);
            state.current.insert(peer);
        }
        state.changes += 1;
        true
    }

    /// The slot's new value, if the log does not hold it yet. Where there are too many peers, those
    /// that are no members go first.
    pub(crate) fn unsaved(&self, membership: &Membership) -> Option<Bytes> {
        let mut state = self.lock();
        if state.changes == state.saved {
            return None;
        }
        state.offered = state.changes;
        state.make_room(membership);
        Some(state.encode())
    }

    /// The log took what it was offered last.
    pub(crate) fn saved(&self) {
        let mut state = self.lock();
        state.saved = state.offered;
    }

    /// What the log took is durable: the new numbers count, and these peers are to be told.
    pub(crate) fn durable(&self) -> Vec<(NodeId, u64)> {
        let mut state = self.lock();
        let mut news = std::mem::take(&mut state.raised);
        for (peer, number) in &news {
            let heard = state.rows.get(peer).map_or(0, |row| row.heard);
            state.rows.insert(*peer, Row { own: *number, heard });
        }
        if std::mem::take(&mut state.in_doubt) {
            let all = state.connected.keys().map(|peer| (*peer, state.own(*peer)));
            news.extend(all);
        }
        news.into_iter().collect()
    }
}

impl State {
    fn own(&self, peer: NodeId) -> u64 {
        self.rows.get(&peer).map_or(self.floor, |row| row.own)
    }

    fn make_room(&mut self, membership: &Membership) {
        if self.rows.len() <= PEERS_MAX {
            return;
        }
        let (members, others): (Vec<NodeId>, Vec<NodeId>) =
            self.rows.keys().partition(|id| membership.contains(**id));
        for peer in members.into_iter().chain(others).skip(PEERS_MAX) {
            // A number that is not durable yet was told to nobody.
            self.raised.remove(&peer);
            let own = self.rows.remove(&peer).map_or(0, |row| row.own);
            self.floor = self.floor.max(own);
        }
    }

    fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(8 + self.rows.len() * ROW_LEN);
        bytes.extend(self.floor.to_le_bytes());
        for (peer, row) in &self.rows {
            let own = self.raised.get(peer).copied().unwrap_or(row.own);
            [*peer, own, row.heard].iter().for_each(|number| bytes.extend(number.to_le_bytes()));
        }
        Bytes::from(bytes)
    }
}

fn decode(bytes: &[u8]) -> Option<(u64, BTreeMap<NodeId, Row>)> {
    if bytes.is_empty() {
        return Some((0, BTreeMap::new()));
    }
    let (numbers, rest) = bytes.as_chunks::<8>();
    let (floor, rows) = numbers.split_first()?;
    let number = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes);
    let (rows, left) = rows.as_chunks::<3>();
    let whole = rest.is_empty() && left.is_empty() && rows.len() <= PEERS_MAX;
    let row = |[peer, own, heard]: &[[u8; 8]; 3]| {
        (number(peer), Row { own: number(own), heard: number(heard) })
    };
    whole.then(|| (number(floor), rows.iter().map(row).collect()))
}

/// While it lives the peer can be told numbers.
#[derive(Debug)]
pub(crate) struct Connected {
    numbers: Arc<RollbackCounters>,
    peer: NodeId,
}

impl Drop for Connected {
    fn drop(&mut self) {
        let mut state = self.numbers.lock();
        let left = state.connected.get_mut(&self.peer).map_or(0, |count| {
            *count -= 1;
            *count
        });
        if left == 0 {
            state.connected.remove(&self.peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As after a start with what the log holds.
    fn restarted(value: &Bytes) -> Arc<RollbackCounters> {
        let (floor, rows) = decode(value).unwrap();
        Arc::new(RollbackCounters::new(CounterConfig::default(), rows, floor, false))
    }

    fn save(numbers: &RollbackCounters) -> Bytes {
        let value = numbers.unsaved(&Membership::default()).expect("something new");
        numbers.saved();
        assert_eq!(numbers.unsaved(&Membership::default()), None);
        value
    }

    #[test]
    fn a_number_counts_once_it_is_durable_and_only_for_peers_that_are_there() {
        let numbers = Arc::new(RollbackCounters::default());
        assert!(!numbers.raise(), "nobody is there");
        for peer in [2, 3] {
            assert!(numbers.compare(peer, CounterExchange::default()));
        }
        let old = save(&numbers);
        let second = numbers.connected(2);
        assert!(numbers.raise());
        let new = save(&numbers);
        assert_eq!(numbers.exchange_for(2).own, 0, "it is not durable");
        assert!(!numbers.raise(), "one at a time");
        let told = numbers.durable();
        let [(2, number)] = told[..] else { panic!("{told:?}") };
        assert_eq!(numbers.exchange_for(2).own, number);
        assert!(!numbers.raise(), "nothing was promised since");
        numbers.mark_raise_due();
        drop(second);
        assert!(!numbers.raise(), "nobody is there any more");
        let (before, after) = (restarted(&old), restarted(&new));
        let heard = |heard| CounterExchange { heard, own: 0 };
        assert!(after.compare(2, heard(number)) && !after.compare(2, heard(number + 1)));
        assert!(!before.compare(2, heard(number)), "this disk was put back");
        assert!(before.compare(3, heard(0)), "who knows nothing newer accuses nobody");
    }

    #[test]
    fn peers_that_do_not_fit_are_known_by_the_highest_number_of_them_all() {
        let numbers = Arc::new(RollbackCounters::default());
        let all: Vec<_> = (1..=300).collect();
        let connected: Vec<_> = all
            .iter()
            .map(|peer| {
                numbers.on_peer_counter(*peer, 7);
                numbers.connected(*peer)
            })
            .collect();
        assert!(numbers.raise());
        // Durable before there is any reason to drop somebody.
        let told = numbers.durable();
        let value = save(&numbers);
        assert!(value.len() <= 4096, "{} bytes", value.len());
        let restarted = restarted(&value);
        for (peer, heard) in told {
            assert!(restarted.compare(peer, CounterExchange { heard, own: 0 }), "node {peer}");
        }
        drop(connected);
    }
}
