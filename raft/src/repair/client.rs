//! Decides which repair requests to send to which peers.
//!
//! - Each peer has at most one outstanding request. If it does not respond within a second, the
//!   request is also sent to the next peer.
//! - A peer that does not have the data is asked again after a second, because it may have been
//!   repaired since.
//! - The chunks of a snapshot come from one peer. A change of peer restarts the download, so it
//!   happens only if that peer fails, or is silent for a minute while another has that snapshot.
//! - The rate is limited, to protect client traffic.
//!
//! The client is deterministic and measures time in ticks. The caller passes the missing data on
//! every call, so data that is no longer needed is never requested again.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::{EntryId, types::FaultyEntry};

use super::{ENTRIES_MAX, RepairData, RepairRequest, RepairResponse};
use crate::message::NodeId;

/// An unanswered request is abandoned after this many seconds, and its peer can then be sent
/// another. Other peers are asked for the same data earlier, after one second.
const TIMEOUT_SECS: u64 = 10;
/// After this many seconds without a chunk, another peer may take over a download.
const TAKEOVER_SECS: u64 = 60;

/// The rate limit for repairs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RepairRate {
    /// The number of ticks in one second.
    pub(crate) ticks_per_second: u64,
    /// The maximum bytes to fetch per second.
    pub(crate) bytes_per_second: u64,
}

/// A request for something other than individual entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RepairGoal {
    pub(crate) request: RepairRequest,
    /// If set, only this peer can answer the request.
    pub(crate) only_peer: Option<NodeId>,
}

#[derive(Debug)]
pub(crate) struct RepairClient {
    rate: RepairRate,
    /// The number of ticks since the client was created.
    now: u64,
    /// The bytes that the rate limit still allows. Each tick adds to it, and each response
    /// subtracts its size, which can make it negative. Requests are sent only while it is positive.
    allowance: i64,
    peers: BTreeMap<NodeId, Peer>,
    /// The peer that received the last request, for round-robin selection.
    last_peer: NodeId,
    /// The first faulty entry that every reachable peer has refused.
    waits_for: Option<EntryId>,
    download: Option<Download>,
}

/// The snapshot that is being fetched.
#[derive(Debug)]
struct Download {
    /// The peer that supplied the last chunk.
    source: NodeId,
    /// The tick from which another peer may take over.
    deadline: u64,
}

#[derive(Debug, Default)]
struct Peer {
    /// The request that this peer has not answered yet, and the tick at which it was sent. For one
    /// second after that tick, no other peer is asked for the same data.
    in_flight: Option<(RepairRequest, u64)>,
    /// The data that this peer could not supply, and the tick at which to ask it again.
    refused: BTreeMap<Subject, u64>,
}

/// What a request asks for, used to track duplicates and refusals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Entry(EntryId),
    /// The entries of a [`RepairRequest::Between`].
    Range,
    Snapshot,
    /// The leader's last index.
    End,
}

impl RepairClient {
    pub(crate) fn new(rate: RepairRate) -> Self {
        let peers = BTreeMap::new();
        Self { rate, now: 0, allowance: 0, peers, last_peer: 0, waits_for: None, download: None }
    }

    pub(crate) fn tick(&mut self) {
        self.now += 1;
        let bytes = i64::try_from(self.rate.bytes_per_second).unwrap_or(i64::MAX / 2);
        let bytes_per_tick = bytes / i64::try_from(self.rate.ticks_per_second).unwrap_or(1).max(1);
        self.allowance = self.allowance.saturating_add(bytes_per_tick.max(1)).min(bytes);
    }

    /// Returns the requests to send now, each with its receiver. `peers` are the reachable peers.
    /// `faulty` are the entries to fetch, and must be sorted by index. `goals` take priority over
    /// `faulty`.
    pub(crate) fn next_requests(
        &mut self,
        peers: &BTreeSet<NodeId>,
        faulty: &[FaultyEntry],
        goals: &[RepairGoal],
    ) -> Vec<(NodeId, RepairRequest)> {
        let now = self.now;
        self.peers.retain(|id, _| peers.contains(id));
        for id in peers {
            let peer = self.peers.entry(*id).or_default();
            peer.refused.retain(|_, until| *until > now);
            peer.in_flight
                .take_if(|(_, since)| now - *since >= self.rate.ticks_per_second * TIMEOUT_SECS);
        }
        let if_recent = |(request, since): &(RepairRequest, u64)| {
            (now - since < self.rate.ticks_per_second).then(|| subjects(request))
        };
        let in_flight = self.peers.values().filter_map(|peer| peer.in_flight.as_ref());
        let mut asked: BTreeSet<Subject> = in_flight.filter_map(if_recent).flatten().collect();
        let continues =
            |goal: &RepairGoal| matches!(goal.request, RepairRequest::Snapshot { id: Some(_), .. });
        self.download.take_if(|open| !peers.contains(&open.source) || !goals.iter().any(continues));
        let is_on_time = |id: &NodeId| {
            let in_flight = self.peers.get(id).and_then(|peer| peer.in_flight.as_ref());
            in_flight.is_none_or(|sent| if_recent(sent).is_some())
        };
        let chunk_source = self.download.as_ref().map(|open| open.source).filter(is_on_time);
        let mut requests = Vec::new();
        let last = self.last_peer;
        let next = peers.range(last.saturating_add(1)..).chain(peers.range(..=last));
        for id in next.copied().collect::<Vec<_>>() {
            let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.in_flight.is_none()) else {
                continue;
            };
            if self.allowance <= 0 {
                break;
            }
            let can_ask =
                |subject: &Subject| !asked.contains(subject) && !peer.refused.contains_key(subject);
            let goal = goals.iter().find(|goal| {
                let only = match goal.request {
                    RepairRequest::Snapshot { id: Some(_), .. } => goal.only_peer.or(chunk_source),
                    _ => goal.only_peer,
                };
                only.is_none_or(|only| only == id) && subjects(&goal.request).iter().all(can_ask)
            });
            let request = match goal {
                Some(goal) => goal.request.clone(),
                None => {
                    let missing = faulty.iter().filter(|fault| can_ask(&Subject::Entry(fault.id)));
                    RepairRequest::Entries(missing.take(ENTRIES_MAX).copied().collect())
                }
            };
            if request == RepairRequest::Entries(Vec::new()) {
                continue;
            }
            asked.extend(subjects(&request));
            peer.in_flight = Some((request.clone(), now));
            self.last_peer = id;
            requests.push((id, request));
        }
        let refused_by_all = |wanted: &&FaultyEntry| {
            let subject = Subject::Entry(wanted.id);
            self.peers.values().all(|peer| peer.refused.contains_key(&subject))
        };
        // Skip the scan of possibly thousands of entries if some peer has refused nothing.
        self.waits_for = if self.peers.values().any(|peer| peer.refused.is_empty()) {
            None
        } else {
            faulty.iter().find(refused_by_all).map(|wanted| wanted.id)
        };
        requests
    }

    /// Records a response and returns it with its request. Returns `None` if the peer has no such
    /// request outstanding, or if the response would disrupt a download from another peer. The
    /// caller must have checked [`RepairRequest::is_answered_by`].
    pub(crate) fn on_response(
        &mut self,
        from: NodeId,
        response: RepairResponse,
    ) -> Option<(RepairRequest, RepairResponse)> {
        let peer = self.peers.get_mut(&from)?;
        // A chunk that took longer than the timeout was requested twice, and so arrives twice.
        let is_chunk = matches!(response.data, RepairData::Snapshot(_));
        let (request, _) = peer
            .in_flight
            .take_if(|(request, _)| !is_chunk || request.is_answered_by(&response))?;
        let response_bytes = i64::try_from(response.weight()).unwrap_or(i64::MAX);
        self.allowance = self.allowance.saturating_sub(response_bytes);
        let refused: Vec<Subject> = match &response.data {
            RepairData::Entries { entries, unavailable }
                if matches!(request, RepairRequest::Entries(_)) =>
            {
                // `unavailable` lists the entries that the peer cannot supply. A response that has
                // neither entries nor such a list counts as a refusal of the whole request.
                let refuses_all = entries.is_empty() && unavailable.is_empty();
                let unavailable: BTreeSet<_> =
                    unavailable.iter().map(|(index, _)| *index).collect();
                let is_refused = |subject: &Subject| match subject {
                    Subject::Entry(id) => refuses_all || unavailable.contains(&id.index),
                    _ => false,
                };
                subjects(&request).into_iter().filter(is_refused).collect()
            }
            RepairData::Entries { entries, .. } if !entries.is_empty() => Vec::new(),
            RepairData::Entries { .. } | RepairData::Nothing => subjects(&request),
            RepairData::Snapshot(_) | RepairData::End { .. } => Vec::new(),
        };
        let until = self.now + self.rate.ticks_per_second;
        peer.refused.extend(refused.into_iter().map(|subject| (subject, until)));
        if matches!(request, RepairRequest::Snapshot { .. }) {
            let takes_over = |open: &Download| is_chunk && self.now >= open.deadline;
            let disrupts = |open: &Download| open.source != from && !takes_over(open);
            if self.download.as_ref().is_some_and(disrupts) {
                peer.refused.insert(Subject::Snapshot, until);
                return None;
            }
            let deadline = self.now + TAKEOVER_SECS * self.rate.ticks_per_second;
            self.download = is_chunk.then_some(Download { source: from, deadline });
        }
        Some((request, response))
    }

    /// The first entry that no reachable peer can supply.
    pub(crate) fn waits_for(&self) -> Option<EntryId> {
        self.waits_for
    }
}

fn subjects(request: &RepairRequest) -> Vec<Subject> {
    match request {
        RepairRequest::Entries(wanted) => {
            wanted.iter().map(|wanted| Subject::Entry(wanted.id)).collect()
        }
        RepairRequest::Between { .. } => vec![Subject::Range],
        RepairRequest::Snapshot { .. } => vec![Subject::Snapshot],
        RepairRequest::End { .. } => vec![Subject::End],
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hardlog::{Entry, Index, snapshot::SnapshotOffer};

    use super::{super::Unavailable, *};
    use crate::message::SnapshotChunk;

    const SECOND: u64 = 10;

    fn client() -> RepairClient {
        let mut client =
            RepairClient::new(RepairRate { ticks_per_second: SECOND, bytes_per_second: 1000 });
        client.tick();
        client
    }

    fn faulty(indexes: impl IntoIterator<Item = Index>) -> Vec<FaultyEntry> {
        let wanted = |index| FaultyEntry::new(EntryId::new(index, 1), None);
        indexes.into_iter().map(wanted).collect()
    }

    fn entries(entries: Vec<Entry>, unavailable: Vec<(Index, Unavailable)>) -> RepairResponse {
        RepairResponse { commit: 0, data: RepairData::Entries { entries, unavailable } }
    }

    fn wait(client: &mut RepairClient, ticks: u64) {
        (0..ticks).for_each(|_| client.tick());
    }

    #[test]
    fn the_next_peer_is_asked_after_a_second_or_a_refusal() {
        let (peers, faulty) = (BTreeSet::from([2, 3]), faulty([5, 7]));
        let all = RepairRequest::Entries(faulty.clone());
        let mut client = client();
        assert_eq!(client.next_requests(&peers, &faulty, &[]), [(2, all.clone())]);
        wait(&mut client, SECOND - 1);
        assert_eq!(client.next_requests(&peers, &faulty, &[]), []);
        wait(&mut client, 1);
        assert_eq!(client.next_requests(&peers, &faulty, &[]), [(3, all.clone())]);
        // Node 3 has only the second entry, and node 2's request is still outstanding.
        let data = entries(vec![Entry::new(7, 1, "b")], vec![(5, Unavailable::Damaged)]);
        assert_eq!(client.on_response(3, data.clone()), Some((all, data.clone())));
        assert_eq!(client.on_response(3, data), None, "no request is outstanding");
        assert_eq!(
            (client.next_requests(&peers, &faulty[..1], &[]), client.waits_for()),
            (vec![], None)
        );
        assert!(client.on_response(2, entries(vec![], vec![(5, Unavailable::Never)])).is_some());
        assert_eq!(client.next_requests(&peers, &faulty[..1], &[]), []);
        assert_eq!(client.waits_for(), Some(EntryId::new(5, 1)), "no peer has the entry");
        wait(&mut client, SECOND);
        assert_eq!(
            client.next_requests(&peers, &faulty[..1], &[]).len(),
            1,
            "a peer may have the entry now"
        );
    }

    #[test]
    fn large_requests_are_split_across_peers_and_time_out() {
        let (peers, faulty) = (BTreeSet::from([2, 3]), faulty(1..=300));
        let mut client = client();
        let half = |range: std::ops::Range<usize>| RepairRequest::Entries(faulty[range].to_vec());
        assert_eq!(
            client.next_requests(&peers, &faulty, &[]),
            [(2, half(0..256)), (3, half(256..300))]
        );
        // Node 2 disconnects and reconnects.
        assert_eq!(client.next_requests(&BTreeSet::from([3]), &faulty, &[]), []);
        assert_eq!(client.next_requests(&peers, &faulty, &[]), [(2, half(0..256))]);
        wait(&mut client, SECOND * TIMEOUT_SECS);
        assert_eq!(client.next_requests(&peers, &faulty, &[]).len(), 2);
    }

    #[test]
    fn requests_respect_the_rate_limit() {
        let (peers, faulty) = (BTreeSet::from([2]), faulty(1..=9));
        let (mut client, mut bytes, ticks) = (client(), 0, 50 * SECOND);
        for _ in 0..ticks {
            if let [(2, RepairRequest::Entries(wanted))] =
                &client.next_requests(&peers, &faulty, &[])[..]
            {
                bytes += 300;
                client.on_response(
                    2,
                    entries(vec![Entry::new(wanted[0].id.index, 1, vec![0; 300])], vec![]),
                );
            }
            client.tick();
        }
        assert!((48_000..=52_000).contains(&bytes), "{bytes} bytes in 50 seconds");
    }

    #[test]
    fn a_snapshot_comes_from_one_peer_until_it_stops_responding() {
        let peers = BTreeSet::from([2, 3]);
        let id = EntryId::new(9, 1);
        let offer = SnapshotOffer { id, meta: Bytes::new(), len: 9, crc: None };
        let chunk_response = |offset| {
            let chunk = SnapshotChunk { offer: offer.clone(), offset, data: vec![0].into() };
            RepairResponse { commit: 9, data: RepairData::Snapshot(chunk) }
        };
        let goal = |id, offset| RepairGoal {
            request: RepairRequest::Snapshot { min_index: 1, id, offset },
            only_peer: None,
        };
        let mut client = client();
        let first = client.next_requests(&peers, &[], &[goal(None, 0)]);
        assert_eq!(first, [(2, goal(None, 0).request)]);
        for offset in 0..5 {
            assert!(client.on_response(2, chunk_response(offset)).is_some());
            let next = goal(Some(id), offset + 1);
            assert_eq!(
                client.next_requests(&peers, &[], std::slice::from_ref(&next)),
                [(2, next.request.clone())]
            );
        }
        wait(&mut client, SECOND);
        let next = goal(Some(id), 5);
        assert_eq!(
            client.next_requests(&peers, &[], std::slice::from_ref(&next)),
            [(3, next.request.clone())]
        );
    }

    #[test]
    fn a_repair_goal_has_priority_and_is_sent_only_to_its_designated_peer() {
        let (peers, faulty) = (BTreeSet::from([2, 3]), faulty([5]));
        let end =
            RepairGoal { request: RepairRequest::End { term: 4, last: 9 }, only_peer: Some(3) };
        let mut client = client();
        let goals = [end.clone()];
        let both = [(2, RepairRequest::Entries(faulty.clone())), (3, end.request)];
        assert_eq!(client.next_requests(&peers, &faulty, &goals), both);
        client.on_response(3, RepairResponse { commit: 0, data: RepairData::Nothing });
        assert_eq!(client.next_requests(&peers, &faulty, &goals), [], "the node is not the leader");
        let range = RepairGoal {
            request: RepairRequest::Between { from: 1, anchor: EntryId::new(9, 1) },
            only_peer: None,
        };
        client.on_response(2, entries(vec![], vec![(5, Unavailable::Never)]));
        assert_eq!(
            client.next_requests(&peers, &[], std::slice::from_ref(&range)),
            [(2, range.request.clone())]
        );
    }

    /// Fetches 20 chunks from two peers that take `delay` ticks for each, and answer in order.
    /// Node 2 has the snapshot of entry 9, and node 3 a different one of entry `other_index`.
    fn download_completes(delay: u64, other_index: Index) -> bool {
        let peers = BTreeSet::from([2, 3]);
        let offer_of = |peer: NodeId| {
            let id = EntryId::new(if peer == 2 { 9 } else { other_index }, 1);
            SnapshotOffer { id, meta: Bytes::new(), len: 20, crc: Some(7) }
        };
        let mut client = client();
        let mut responses: Vec<(u64, NodeId, RepairData)> = Vec::new();
        let mut open: Option<(NodeId, SnapshotOffer)> = None;
        let mut offset = 0;
        for now in 0..100 * delay {
            let id = open.as_ref().map(|(_, offer)| offer.id);
            let request = RepairRequest::Snapshot { min_index: 1, id, offset };
            for (peer, _) in
                client.next_requests(&peers, &[], &[RepairGoal { request, only_peer: None }])
            {
                let queued = responses.iter().filter(|(_, from, _)| *from == peer);
                if queued.clone().count() == 2 {
                    continue; // The transport queues only one request.
                }
                let start = queued.map(|(due, ..)| *due).max().unwrap_or(now);
                let chunk = SnapshotChunk { offer: offer_of(peer), offset, data: vec![0].into() };
                responses.push(match id.is_none_or(|id| id == chunk.offer.id) {
                    true => (start + delay, peer, RepairData::Snapshot(chunk)),
                    false => (start + 1, peer, RepairData::Nothing),
                });
            }
            client.tick();
            for (_, from, data) in responses.extract_if(.., |(due, ..)| *due <= now) {
                let response = client.on_response(from, RepairResponse { commit: 9, data });
                match response.map(|(_, response)| response.data) {
                    Some(RepairData::Snapshot(chunk)) => {
                        if open.replace((from, chunk.offer.clone())) != Some((from, chunk.offer)) {
                            offset = 0;
                        }
                        offset += u64::from(chunk.offset == offset);
                    }
                    Some(_) => (open, offset) = (None, 0),
                    None => {}
                }
            }
            if offset == 20 {
                return true;
            }
        }
        false
    }

    #[test]
    fn a_slow_download_is_not_restarted_by_a_peer_with_another_snapshot() {
        for delay in [SECOND + 3, 4 * SECOND, TIMEOUT_SECS * SECOND + 13] {
            for other_index in [8, 9] {
                assert!(download_completes(delay, other_index), "{delay} ticks, {other_index}");
            }
        }
    }

    #[test]
    fn another_peer_takes_over_a_download_only_from_a_silent_one() {
        let id = EntryId::new(9, 1);
        let mut client = client();
        let steps = [(0, 2, true), (TAKEOVER_SECS - 2, 3, false), (2, 3, true)];
        for (seconds, peer, is_accepted) in steps {
            wait(&mut client, seconds * SECOND);
            let request = RepairRequest::Snapshot { min_index: 1, id: Some(id), offset: 0 };
            let goals = [RepairGoal { request, only_peer: Some(peer) }];
            assert_eq!(client.next_requests(&BTreeSet::from([2, 3]), &[], &goals).len(), 1);
            // A peer that did not send the first chunk omits the CRC.
            let crc = (peer == 2).then_some(7);
            let offer = SnapshotOffer { id, meta: Bytes::new(), len: 20, crc };
            let data = RepairData::Snapshot(SnapshotChunk { offer, offset: 0, data: Bytes::new() });
            let response = RepairResponse { commit: 9, data };
            assert_eq!(client.on_response(peer, response).is_some(), is_accepted, "{seconds}");
        }
    }
}
