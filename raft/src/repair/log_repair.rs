//! Fetches the missing data of a log that cannot be opened, one request at a time.
//!
//! [`DamagedLog`] lists what is missing and stores the responses. Recovery mode and the simulator
//! supply the network. An *anchor* is the first intact entry after a gap: a peer that holds it has
//! the same entries before it.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::{
    EntryId, Error as LogError, Index, Log,
    repair::{DamagedLog, MissingData},
};

use super::{RepairData, RepairRequest, RepairResponse, Unavailable, message::rules_out};
use crate::{error::Error, incoming_snapshot::IncomingSnapshot, message::NodeId};

/// The progress of one repair.
#[derive(Debug, Default)]
pub(crate) struct LogRepair {
    /// The number of entries fetched. `sources` holds the peers that supplied data.
    pub(crate) entries: u64,
    pub(crate) sources: BTreeSet<NodeId>,
    /// The fetched entries, as runs within one term: the first id and the last index.
    runs: Vec<(EntryId, Index)>,
    /// Set if a peer has trimmed the missing entries: the first missing index, and the index that a
    /// snapshot must cover instead.
    trimmed: Option<(Index, Index)>,
    /// Set if an offered snapshot ends inside a gap: the snapshot's last index, and the gap's
    /// anchor. Before the snapshot is stored, a peer must confirm that the snapshot and the anchor
    /// belong to the same log (see `follows_snapshot`).
    unconfirmed: Option<(Index, EntryId)>,
    /// For each anchor, the highest commit index of a peer that holds it. The anchor is consistent
    /// with any snapshot that ends at or before that index.
    anchor_commits: BTreeMap<EntryId, Index>,
    /// The snapshot that is being downloaded.
    snapshot: IncomingSnapshot,
}

impl LogRepair {
    /// Returns the next request for `want`.
    pub(crate) fn next_request(&self, want: &MissingData) -> Result<RepairRequest, Error> {
        if let Some((from, anchor)) = self.unconfirmed {
            return Ok(RepairRequest::Between { from, anchor });
        }
        let next_chunk_request = |min_index| RepairRequest::Snapshot {
            min_index,
            id: self.snapshot.id(),
            offset: self.snapshot.offset(),
        };
        let snapshot_needed_for =
            |index| self.trimmed.filter(|(from, _)| *from == index).map(|(_, to)| to);
        Ok(match *want {
            MissingData::Between { from, anchor } => match snapshot_needed_for(from) {
                Some(min_index) => next_chunk_request(min_index),
                None => RepairRequest::Between { from, anchor },
            },
            MissingData::Entry(fault) if snapshot_needed_for(fault.id.index).is_some() => {
                next_chunk_request(fault.id.index)
            }
            MissingData::Entry(fault) => RepairRequest::Entries(vec![fault]),
            MissingData::Snapshot { reaches: min_index } => next_chunk_request(min_index),
            // The message omits the step, which may hold the checksum of encrypted data.
            _ => return Err(Error::NotMended("unsupported repair step".to_owned())),
        })
    }

    /// Handles the response to a request.
    pub(crate) fn on_response(
        &mut self,
        damaged: &mut DamagedLog,
        from: NodeId,
        request: &RepairRequest,
        response: RepairResponse,
    ) -> hardlog::Result<()> {
        self.record_anchor_commit(request, &response);
        // Ignore a response to an outdated request. Another peer was faster, and the request's
        // anchor may have been replaced since.
        let is_outdated = |want| self.next_request(&want).ok().as_ref() != Some(request);
        if damaged.missing().is_none_or(is_outdated) {
            return Ok(());
        }
        let unconfirmed = self.unconfirmed.take();
        match response.data {
            RepairData::Entries { unavailable, .. } if unconfirmed.is_some() => {
                let anchor_follows_snapshot =
                    unconfirmed.is_some_and(|(end, anchor)| self.follows_snapshot(end, anchor));
                if !anchor_follows_snapshot {
                    self.trimmed = None; // Another peer may still have the entries.
                    self.on_unavailable(damaged, request, &unavailable, response.commit)?;
                }
            }
            RepairData::Entries { entries, .. } if !entries.is_empty() => {
                match damaged.stage(&entries) {
                    Ok(()) => {
                        self.entries += entries.len() as u64;
                        entries.iter().for_each(|entry| self.record_fetched(entry.id));
                        self.sources.insert(from);
                    }
                    // Another peer may supply valid entries.
                    Err(error @ LogError::Invalid(_)) => {
                        tracing::warn!(from, %error, "rejected invalid repair entries from a peer");
                    }
                    Err(error) => return Err(error),
                }
            }
            RepairData::Entries { unavailable, .. } => {
                self.on_unavailable(damaged, request, &unavailable, response.commit)?
            }
            RepairData::Snapshot(chunk) => {
                let end = chunk.offer.id.index;
                let resumes = self.snapshot.is_continued_by(from, &chunk);
                // The anchor was confirmed before the download began.
                let anchor = if resumes { None } else { damaged.entry_after_gap(end) };
                self.unconfirmed = anchor
                    .map(|id| (end, id))
                    .filter(|(end, id)| !self.follows_snapshot(*end, *id));
                if self.unconfirmed.is_some() {
                    return Ok(());
                }
                let begin = |offer| damaged.receive(offer);
                if let Some(complete) = self.snapshot.store(from, &chunk, begin)? {
                    damaged.install(complete)?;
                    self.trimmed = None;
                    self.sources.insert(from);
                }
            }
            // Start over: peers may have a newer snapshot by now, or have the entries after all.
            RepairData::Nothing | RepairData::End { .. } => {
                self.snapshot.abandon();
                self.trimmed = None;
            }
        }
        Ok(())
    }

    /// Whether the repaired log holds the fetched entries. If not, it holds older entries at those
    /// indexes, which the cluster has since overwritten.
    pub(crate) fn is_applied_to(&self, log: &Log) -> bool {
        let first = log.first_log_index();
        let holds = |(id, last): &(EntryId, Index)| {
            (id.index.max(first)..=*last)
                .all(|at| log.term_at(at).is_ok_and(|term| term == id.term))
        };
        self.runs.iter().all(holds)
    }

    fn record_fetched(&mut self, id: EntryId) {
        match self.runs.last_mut() {
            Some((first, last)) if first.term == id.term && *last + 1 == id.index => *last += 1,
            _ => self.runs.push((id, id.index)),
        }
    }

    /// Records that the peer holds the anchor, which it shows by returning entries before the
    /// anchor or a reason why one of those is unavailable.
    fn record_anchor_commit(&mut self, request: &RepairRequest, response: &RepairResponse) {
        let (RepairRequest::Between { anchor, .. }, RepairData::Entries { entries, unavailable }) =
            (request, &response.data)
        else {
            return;
        };
        if !entries.is_empty() || unavailable.iter().any(|(index, _)| *index < anchor.index) {
            let commit = self.anchor_commits.entry(*anchor).or_default();
            *commit = response.commit.max(*commit);
        }
    }

    /// Whether `anchor` is known to follow a snapshot that ends at `end`. That holds if a peer with
    /// the anchor has committed `end`, because its log and the snapshot then share that prefix.
    fn follows_snapshot(&self, end: Index, anchor: EntryId) -> bool {
        self.anchor_commits.get(&anchor).is_some_and(|commit| end <= *commit)
    }

    /// Acts on a peer's reasons for not supplying entries.
    fn on_unavailable(
        &mut self,
        damaged: &mut DamagedLog,
        request: &RepairRequest,
        unavailable: &[(Index, Unavailable)],
        commit: Index,
    ) -> hardlog::Result<()> {
        let (from, known) = match request {
            RepairRequest::Between { from, anchor } => (*from, *anchor),
            RepairRequest::Entries(wanted) if wanted.len() == 1 => {
                (wanted[0].id.index, wanted[0].id)
            }
            _ => return Ok(()),
        };
        for (index, why) in unavailable {
            match *why {
                // Only a committed entry proves that the local one was overwritten.
                Unavailable::Other(id)
                    if *index == known.index && rules_out(id, known) && commit >= id.index =>
                {
                    damaged.replace(id)?;
                    self.runs.clear();
                    self.snapshot.abandon();
                    self.trimmed = None;
                }
                Unavailable::Trimmed(Some(_)) => self.trimmed = Some((from, *index)),
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use bytes::Bytes;
    use hardlog::{
        Entry, HardState, Options,
        fs::DiskFs,
        internal::{self, DumpOptions, DumpRow as Row},
        repair::Examined,
        snapshot::SnapshotOffer,
    };
    use hardlog_effort::files::flip;

    use super::*;
    use crate::message::SnapshotChunk;

    const COMMIT: Index = 20;

    /// A log of 12 entries in which the batch headers of 4, 5, 9 and 10 are corrupt.
    fn damaged(dir: &tempfile::TempDir) -> DamagedLog {
        let path = dir.path().join("log");
        let options = Options::new().segment_size(256 << 10);
        let mut log = Log::create(&path, options.clone()).unwrap();
        for index in 1..=12 {
            log.append(&[Entry::new(index, 1, vec![7; 5000])]).unwrap();
            log.save_hard_state(HardState { term: 1, vote: None, commit: 1 }).unwrap();
            log.sync().unwrap();
        }
        log.close().unwrap();
        let mut headers = Vec::new();
        internal::dump(&DiskFs::new(&path), &DumpOptions::default(), &mut |row| {
            if let Row::Entry(entry) = row {
                headers.extend([4, 5, 9, 10].contains(&entry.id.index).then_some(entry.offset));
            }
            ControlFlow::Continue(())
        })
        .unwrap();
        let file = path.join("00000000000000000001.wal");
        headers.iter().for_each(|header| flip(&file, header + 17));
        match Log::examine(&path, options).unwrap() {
            Examined::Patient(damaged) => *damaged,
            opened => panic!("{opened:?}"),
        }
    }

    fn between(from: Index, anchor: Index) -> RepairRequest {
        RepairRequest::Between { from, anchor: EntryId::new(anchor, 1) }
    }

    fn unavailable(index: Index, why: Unavailable) -> RepairData {
        RepairData::Entries { entries: Vec::new(), unavailable: vec![(index, why)] }
    }

    fn chunk_of(index: Index) -> RepairData {
        let (id, data) = (EntryId::new(index, 2), Bytes::from_static(b"half"));
        let offer = SnapshotOffer { id, meta: Bytes::new(), len: 8, crc: None };
        RepairData::Snapshot(SnapshotChunk { offer, offset: 0, data })
    }

    struct Fixture {
        damaged: DamagedLog,
        repair: LogRepair,
    }

    impl Fixture {
        /// The peers have trimmed the first gap's entries, and offer a snapshot that ends at
        /// `index`.
        fn offered(dir: &tempfile::TempDir, index: Index) -> Self {
            let mut fixture = Self { damaged: damaged(dir), repair: LogRepair::default() };
            let trimmed = Unavailable::Trimmed(Some(EntryId::new(index, 2)));
            assert_eq!(fixture.answer(4, unavailable(4, trimmed)), between(4, 6));
            let request = fixture.answer(COMMIT, chunk_of(index));
            assert_eq!(request, RepairRequest::Snapshot { min_index: 4, id: None, offset: 0 });
            fixture
        }

        fn request(&self) -> RepairRequest {
            self.repair.next_request(&self.damaged.missing().unwrap()).unwrap()
        }

        /// Answers the current request and returns that request.
        fn answer(&mut self, commit: Index, data: RepairData) -> RepairRequest {
            let request = self.request();
            self.late(&request, commit, data);
            request
        }

        fn late(&mut self, request: &RepairRequest, commit: Index, data: RepairData) {
            self.repair
                .on_response(&mut self.damaged, 2, request, RepairResponse { commit, data })
                .unwrap();
        }
    }

    #[test]
    fn a_snapshot_that_ends_in_a_later_gap_needs_its_anchor_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Fixture::offered(&dir, 9);
        assert_eq!(fixture.request(), between(9, 11), "does 11 follow the snapshot?");
        // A member that holds 11, and knows that 9 is committed.
        fixture.answer(9, unavailable(9, Unavailable::Trimmed(Some(EntryId::new(9, 2)))));
        assert_eq!(
            fixture.answer(COMMIT, chunk_of(9)),
            RepairRequest::Snapshot { min_index: 4, id: None, offset: 0 }
        );
        let id = Some(EntryId::new(9, 2));
        assert_eq!(fixture.request(), RepairRequest::Snapshot { min_index: 4, id, offset: 4 });
    }

    #[test]
    fn an_anchor_after_a_snapshot_is_replaced_only_by_a_committed_entry() {
        let dir = tempfile::tempdir().unwrap();
        let other = EntryId::new(11, 2);
        let mut fixture = Fixture::offered(&dir, 9);
        fixture.answer(10, unavailable(11, Unavailable::Other(other)));
        assert_eq!(
            fixture.request(),
            between(4, 6),
            "the request starts at the beginning of the gap"
        );
        let mut fixture = Fixture::offered(&tempfile::tempdir().unwrap(), 10);
        assert_eq!(fixture.answer(11, unavailable(11, Unavailable::Other(other))), between(10, 11));
        assert_eq!(fixture.request(), RepairRequest::Between { from: 2, anchor: other });
    }

    #[test]
    fn a_snapshot_that_ends_in_the_gap_is_accepted_once_a_peer_confirms_the_anchor() {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Fixture::offered(&dir, 5);
        assert_eq!(fixture.request(), between(5, 6), "the peer had committed only 4");
        fixture.answer(5, unavailable(5, Unavailable::Trimmed(None)));
        fixture.answer(COMMIT, chunk_of(5));
        assert!(matches!(fixture.request(), RepairRequest::Snapshot { offset: 4, .. }));
    }

    #[test]
    fn a_late_response_confirms_only_its_own_anchor() {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Fixture { damaged: damaged(&dir), repair: LogRepair::default() };
        let entries = [4, 5].map(|index| Entry::new(index, 1, vec![7; 5000])).to_vec();
        let data = RepairData::Entries { entries, unavailable: Vec::new() };
        let first = fixture.answer(COMMIT, data.clone());
        assert_eq!((first, fixture.request()), (between(4, 6), between(9, 11)));
        fixture.late(&between(4, 6), COMMIT, data);
        fixture.late(
            &between(4, 6),
            COMMIT,
            unavailable(4, Unavailable::Trimmed(Some(EntryId::new(9, 2)))),
        );
        assert_eq!((fixture.repair.entries, fixture.request()), (2, between(9, 11)));
        assert!(!fixture.repair.follows_snapshot(9, EntryId::new(11, 1)));
    }

    #[test]
    fn the_snapshots_of_two_peers_are_not_spliced_although_their_offers_are_equal() {
        let dir = tempfile::tempdir().unwrap();
        let Fixture { mut damaged, mut repair } = Fixture::offered(&dir, 12);
        let request = repair.next_request(&damaged.missing().unwrap()).unwrap();
        assert!(matches!(request, RepairRequest::Snapshot { offset: 4, .. }), "{request:?}");
        let RepairData::Snapshot(first) = chunk_of(12) else { unreachable!() };
        let data = RepairData::Snapshot(SnapshotChunk { offset: 4, ..first });
        let response = RepairResponse { commit: COMMIT, data };
        repair.on_response(&mut damaged, 9, &request, response).unwrap();
        let request = damaged.missing().map(|want| repair.next_request(&want).unwrap());
        assert!(matches!(request, Some(RepairRequest::Snapshot { offset: 0, .. })), "{request:?}");
    }
}
