//! Counters with which peers detect that a node's directory was rolled back to an older copy.
//!
//! A rolled-back node has lost votes and acknowledgements, and only its peers can tell. Each node
//! therefore stores two counters per peer: its own counter for that peer, and the highest counter
//! that it has received from the peer. On connecting, the peer reports the highest counter that it
//! has received from this node. If this node's own is lower, it was rolled back.
//!
//! - After a vote or acknowledgement, the counters for all connected peers are raised. A peer
//!   receives its new value only once that is durable, so it never knows a higher value than a
//!   healthy disk holds.
//! - The counter for a disconnected peer is not raised. A stale copy thus cannot catch up with a
//!   peer that it has not contacted, however often it restarts.
//! - The increments are random. If two copies both run, one soon has the lower counter.
//!
//! The driver raises the counters and saves them in a metadata slot (see `driver::rollback_guard`),
//! and the transport compares them.
//!
//! Counting restarts would not be enough. A copy that restarts often would catch up, and one that
//! runs elsewhere would overtake the original.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use hardlog::internal::{Rng, slots};

use crate::{error::Error, membership::Membership, message::NodeId};

/// The metadata slot that holds the counters.
pub(crate) const SLOT: u64 = slots::NUMBERS_SLOT;

/// The maximum number of peers in the slot.
const PEERS_MAX: usize = 120;
/// The size of one row: peer id, own counter and highest received counter.
const ROW_LEN: usize = 24;
/// The largest increment.
const STEP_MAX: u32 = 1 << 16;

/// The counters that a node sends when a connection is established.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CounterExchange {
    /// The highest counter that the sender has received from the recipient.
    pub(crate) heard: u64,
    /// The sender's own counter for the recipient.
    pub(crate) own: u64,
}

/// The settings for raising the counters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CounterConfig {
    /// Ticks between two raises.
    pub(crate) ticks: u32,
    /// The seed for the random increments.
    pub(crate) seed: u64,
    /// An injected bug for the simulator: send a counter before it is durable.
    pub(crate) sends_before_durable: bool,
    /// An injected bug for the simulator: also raise the counters for disconnected peers.
    pub(crate) raises_all: bool,
}

/// A node's counters. The Raft thread raises them, and the connection threads compare them.
#[derive(Debug)]
pub(crate) struct RollbackCounters {
    pub(crate) config: CounterConfig,
    /// Whether the node may still vote or acknowledge entries, so that a rollback matters.
    checks_rollback: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The two counters for each peer. Each pair is one row of the metadata slot.
    rows: BTreeMap<NodeId, PeerCounters>,
    /// This node's own counter for every peer without a row. It is the highest own counter of any
    /// evicted row, so that eviction never lowers a counter and looks like a rollback.
    floor: u64,
    /// Raised counters that are not yet durable. Only one raise is in flight at a time.
    raised: BTreeMap<NodeId, u64>,
    /// The counters that were read at startup are not known to be durable, so this node must not
    /// send its own counters yet.
    in_doubt: bool,
    /// The number of changes so far. `offered` and `saved` are its values when the slot was last
    /// encoded and last written.
    changes: u64,
    offered: u64,
    saved: u64,
    /// The number of open connections on which each peer can receive a counter.
    connected: BTreeMap<NodeId, u32>,
    /// Peers whose counter has been raised since the last vote or acknowledgement.
    current: BTreeSet<NodeId>,
    /// Peers that have completed the exchange since this node started.
    answered: BTreeSet<NodeId>,
    /// The source of the random increments.
    steps: Rng,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeerCounters {
    /// This node's own counter for the peer.
    own: u64,
    /// The highest counter that this node has received from the peer.
    heard: u64,
}

impl Default for RollbackCounters {
    fn default() -> Self {
        Self::new(CounterConfig::default(), BTreeMap::new(), 0, false)
    }
}

impl RollbackCounters {
    /// Loads the counters from the log.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn of(log: &hardlog::Log, config: CounterConfig) -> Result<Self, Error> {
        Self::from_slot(&log.meta(SLOT).unwrap_or_default(), config, log.durable() < log.written())
    }

    /// Decodes the slot's value. `in_doubt` means that the value is not known to be durable.
    pub(crate) fn from_slot(
        bytes: &[u8],
        config: CounterConfig,
        in_doubt: bool,
    ) -> Result<Self, Error> {
        let (floor, rows) = decode(bytes).ok_or(Error::Configuration)?;
        Ok(Self::new(config, rows, floor, in_doubt))
    }

    /// Disables the check for a node that will never participate again, and only serves repairs.
    pub(crate) fn without_rollback_check(self) -> Self {
        Self { checks_rollback: false, ..self }
    }

    fn new(
        config: CounterConfig,
        rows: BTreeMap<NodeId, PeerCounters>,
        floor: u64,
        in_doubt: bool,
    ) -> Self {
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
            steps: Rng::new(config.seed),
        };
        Self { config, checks_rollback: true, state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing that runs under this lock can panic half-way through a change.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // ---- connections

    /// Whether counters have ever been exchanged with the peer.
    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        self.lock().rows.contains_key(&peer)
    }

    /// The counters to send to `peer` on a new connection.
    pub(crate) fn exchange_for(&self, peer: NodeId) -> CounterExchange {
        let state = self.lock();
        // Never send the floor, which may have just been raised and not yet be durable.
        let is_certain = !state.in_doubt && state.own(peer) > state.floor;
        let own = if is_certain { state.own(peer) } else { 0 };
        CounterExchange { heard: state.rows.get(&peer).map_or(0, |row| row.heard), own }
    }

    /// Whether the peer has received a higher counter than this node holds.
    pub(crate) fn is_rolled_back(&self, peer: NodeId, received: CounterExchange) -> bool {
        let state = self.lock();
        // A copy of this directory may already hold, and have sent, a value that is still in flight
        // here.
        let newest = state.raised.get(&peer).copied().unwrap_or_else(|| state.own(peer));
        received.heard > newest && self.checks_rollback
    }

    /// Records a counter received from the peer.
    pub(crate) fn on_peer_counter(&self, peer: NodeId, number: u64) {
        let mut state = self.lock();
        let known = state.rows.contains_key(&peer);
        let own = state.floor;
        let row = state.rows.entry(peer).or_insert(PeerCounters { own, heard: 0 });
        if number > row.heard || !known {
            row.heard = number;
            state.changes += 1;
        }
    }

    /// Records that the peer has had the chance to reject this node since it started.
    pub(crate) fn mark_answered(&self, peer: NodeId) {
        self.lock().answered.insert(peer);
    }

    /// Counts the peer as connected until the returned guard is dropped.
    pub(crate) fn connected(self: &Arc<Self>, peer: NodeId) -> Connected {
        *self.lock().connected.entry(peer).or_default() += 1;
        Connected { counters: Arc::clone(self), peer }
    }

    /// The connected peers that support protocol version 4.
    pub(crate) fn connected_peers(&self) -> BTreeSet<NodeId> {
        self.lock().connected.keys().copied().collect()
    }

    // ---- the Raft thread

    /// Whether all of `peers` have had the chance to reject this node.
    pub(crate) fn have_answered(&self, mut peers: impl Iterator<Item = NodeId>) -> bool {
        let state = self.lock();
        peers.all(|peer| state.answered.contains(&peer))
    }

    /// Makes every counter due for a raise, because the log is about to store state that peers may
    /// rely on.
    pub(crate) fn mark_raise_due(&self) {
        self.lock().current.clear();
    }

    /// Raises the counter for each connected peer that has had no raise since the last vote or
    /// acknowledgement. Returns false if it raised none.
    pub(crate) fn raise(&self) -> bool {
        let mut state = self.lock();
        if !state.raised.is_empty() || state.in_doubt {
            return false;
        }
        // The slot holds only the peers that have a row. An unknown peer has none, so its counter
        // would be sent without ever becoming durable.
        let due = |id: &&NodeId| state.rows.contains_key(id) && !state.current.contains(id);
        let mut peers: Vec<_> = state.connected.keys().filter(due).copied().collect();
        if peers.is_empty() {
            return false;
        }
        if self.config.raises_all {
            peers = state.rows.keys().copied().collect();
        }
        for peer in peers {
            let step = 1 + state.steps.next_u64() % u64::from(STEP_MAX);
            let number = state.own(peer).saturating_add(step);
            state.raised.insert(peer, number);
            state.current.insert(peer);
        }
        state.changes += 1;
        true
    }

    /// The slot's new value, if it has changed since the last write. If there are too many peers,
    /// non-members are evicted first.
    pub(crate) fn unsaved(&self, membership: &Membership) -> Option<Bytes> {
        let mut state = self.lock();
        if state.changes == state.saved {
            return None;
        }
        state.offered = state.changes;
        state.evict_excess(membership);
        Some(state.encode())
    }

    /// Records that the last value from [`Self::unsaved`] was written.
    pub(crate) fn saved(&self) {
        let mut state = self.lock();
        state.saved = state.offered;
    }

    /// Records that the written value is durable. Returns the counters to send to peers.
    pub(crate) fn durable(&self) -> Vec<(NodeId, u64)> {
        let mut state = self.lock();
        let mut updates = std::mem::take(&mut state.raised);
        for (peer, number) in &updates {
            let heard = state.rows.get(peer).map_or(0, |row| row.heard);
            state.rows.insert(*peer, PeerCounters { own: *number, heard });
        }
        if std::mem::take(&mut state.in_doubt) {
            let all = state.connected.keys().map(|peer| (*peer, state.own(*peer)));
            updates.extend(all);
        }
        updates.into_iter().collect()
    }
}

impl State {
    fn own(&self, peer: NodeId) -> u64 {
        self.rows.get(&peer).map_or(self.floor, |row| row.own)
    }

    fn evict_excess(&mut self, membership: &Membership) {
        if self.rows.len() <= PEERS_MAX {
            return;
        }
        let (members, others): (Vec<NodeId>, Vec<NodeId>) =
            self.rows.keys().partition(|id| membership.contains(**id));
        for peer in members.into_iter().chain(others).skip(PEERS_MAX) {
            // A counter that is not yet durable has not been sent, so it can be discarded.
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

fn decode(bytes: &[u8]) -> Option<(u64, BTreeMap<NodeId, PeerCounters>)> {
    if bytes.is_empty() {
        return Some((0, BTreeMap::new()));
    }
    let (counters, rest) = bytes.as_chunks::<8>();
    let (floor, rows) = counters.split_first()?;
    let number = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes);
    let (rows, left) = rows.as_chunks::<3>();
    let valid = rest.is_empty() && left.is_empty() && rows.len() <= PEERS_MAX;
    let row = |[peer, own, heard]: &[[u8; 8]; 3]| {
        (number(peer), PeerCounters { own: number(own), heard: number(heard) })
    };
    valid.then(|| (number(floor), rows.iter().map(row).collect()))
}

/// Marks a peer as connected until it is dropped.
#[derive(Debug)]
pub(crate) struct Connected {
    counters: Arc<RollbackCounters>,
    peer: NodeId,
}

impl Drop for Connected {
    fn drop(&mut self) {
        let mut state = self.counters.lock();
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

    /// The counters after a restart with this slot value.
    fn restarted(value: &Bytes) -> Arc<RollbackCounters> {
        let (floor, rows) = decode(value).unwrap();
        Arc::new(RollbackCounters::new(CounterConfig::default(), rows, floor, false))
    }

    fn save(counters: &RollbackCounters) -> Bytes {
        let value =
            counters.unsaved(&Membership::default()).expect("there should be unsaved counters");
        counters.saved();
        assert_eq!(counters.unsaved(&Membership::default()), None);
        value
    }

    #[test]
    fn counters_are_raised_only_for_connected_peers_and_sent_once_durable() {
        let counters = Arc::new(RollbackCounters::default());
        assert!(!counters.raise(), "no peer is connected");
        for peer in [2, 3] {
            counters.on_peer_counter(peer, 0);
        }
        let old = save(&counters);
        let second = counters.connected(2);
        assert!(counters.raise());
        let new = save(&counters);
        assert_eq!(counters.exchange_for(2).own, 0, "the counter is not durable");
        assert!(!counters.raise(), "only one increment is pending at a time");
        let sent = counters.durable();
        let [(2, number)] = sent[..] else { panic!("{sent:?}") };
        assert_eq!(counters.exchange_for(2).own, number);
        assert!(!counters.raise(), "no raise is due");
        counters.mark_raise_due();
        drop(second);
        assert!(!counters.raise(), "the peer has disconnected");
        let (before, after) = (restarted(&old), restarted(&new));
        let heard = |heard| CounterExchange { heard, own: 0 };
        assert!(
            !after.is_rolled_back(2, heard(number)) && after.is_rolled_back(2, heard(number + 1))
        );
        assert!(before.is_rolled_back(2, heard(number)), "this disk was rolled back");
        assert!(!before.is_rolled_back(3, heard(0)), "this peer has seen no newer counter");
    }

    #[test]
    fn no_counter_is_sent_that_a_restart_would_forget() {
        const UNKNOWN: NodeId = 3;
        let counters = Arc::new(RollbackCounters::default());
        counters.on_peer_counter(2, 0);
        let _connections = [counters.connected(2), counters.connected(UNKNOWN)];
        assert!(counters.raise());
        let restarted = restarted(&save(&counters));
        for (peer, heard) in counters.durable() {
            let received = CounterExchange { heard, own: 0 };
            assert!(!restarted.is_rolled_back(peer, received), "node {peer}");
        }
    }

    #[test]
    fn evicted_peers_share_the_highest_evicted_counter() {
        let counters = Arc::new(RollbackCounters::default());
        let all: Vec<_> = (1..=300).collect();
        let connected: Vec<_> = all
            .iter()
            .map(|peer| {
                counters.on_peer_counter(*peer, 7);
                counters.connected(*peer)
            })
            .collect();
        assert!(counters.raise());
        // Make the raise durable before the save evicts any peer.
        let sent = counters.durable();
        let value = save(&counters);
        assert!(value.len() <= 4096, "{} bytes", value.len());
        let restarted = restarted(&value);
        for (peer, heard) in sent {
            assert!(
                !restarted.is_rolled_back(peer, CounterExchange { heard, own: 0 }),
                "node {peer}"
            );
        }
        drop(connected);
    }
}
