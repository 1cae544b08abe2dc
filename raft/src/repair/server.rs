//! Answers repair requests from a node's log and snapshots, in any role or recovery state.

use std::collections::BTreeMap;

use hardlog::{
    Entry, EntryId, Error as LogError, Index, LogReader, SnapshotReader, SnapshotStore,
    types::FaultyEntry,
};

use super::{RepairData, RepairRequest, RepairResponse, Unavailable, message::rules_out};
use crate::{log_view::SizeLimit, message::SnapshotChunk, outgoing_snapshots};

/// Reads the data that peers request. Use it only on a thread that may block on disk I/O.
#[derive(Debug)]
pub(crate) struct RepairServer {
    log: LogReader,
    snapshots: SnapshotStore,
    /// The maximum bytes of entries in one response, unless a single entry is larger.
    entries_bytes: u64,
    /// The maximum length of a snapshot chunk.
    chunk_bytes: u64,
    /// The most recently requested snapshot, kept open for its next chunk.
    cached_snapshot: Option<SnapshotReader>,
    /// The offset at which a read of each snapshot last failed.
    failed_reads: BTreeMap<EntryId, u64>,
}

impl RepairServer {
    pub(crate) fn new(
        log: LogReader,
        snapshots: SnapshotStore,
        entries_bytes: u64,
        chunk_bytes: u64,
    ) -> Self {
        Self {
            log,
            snapshots,
            entries_bytes,
            chunk_bytes,
            cached_snapshot: None,
            failed_reads: BTreeMap::new(),
        }
    }

    /// Closes the snapshot of an abandoned download, whose file may have been deleted since.
    pub(crate) fn close_snapshot(&mut self) {
        self.cached_snapshot = None;
    }

    /// Answers a request. A request for the leader's last index ([`RepairRequest::End`]) gets
    /// [`RepairData::Nothing`], because only a leader's driver can answer it.
    /// `applied` is the node's applied index. The stored commit index lags behind it while the
    /// cluster is idle.
    pub(crate) fn answer(&mut self, request: &RepairRequest, applied: Index) -> RepairResponse {
        // Read the commit index before the entries. Committed entries never change, so any entry up
        // to that index that is read afterwards is the committed one.
        let commit = self.log.hard_state().commit.max(applied);
        let data = match request {
            RepairRequest::Entries(wanted) => self.entries(wanted, commit),
            RepairRequest::Between { from, anchor } => self.between(*from, *anchor, commit),
            RepairRequest::Snapshot { min_index, id, offset } => self
                .snapshot(*min_index, *id)
                .and_then(|found| found.map_or(Ok(None), |open| self.read_chunk(open, *offset)))
                .inspect_err(|error| tracing::warn!(%error, "cannot read a snapshot for a peer"))
                .ok()
                .flatten()
                .map_or(RepairData::Nothing, RepairData::Snapshot),
            RepairRequest::End { .. } => RepairData::Nothing,
        };
        RepairResponse { commit, data }
    }

    fn entries(&self, wanted: &[FaultyEntry], commit: Index) -> RepairData {
        let mut entries = Vec::new();
        let mut unavailable = Vec::new();
        let mut limit = SizeLimit::new(self.entries_bytes);
        for wanted in wanted {
            match self.entry(wanted) {
                Ok(entry) if limit.admits(&entry) => entries.push(entry),
                Ok(_) => break,
                Err(why) => {
                    unavailable.push((wanted.id.index, self.explain(why, wanted.id, commit)))
                }
            }
        }
        RepairData::Entries { entries, unavailable }
    }

    fn between(&self, from: Index, anchor: EntryId, commit: Index) -> RepairData {
        let (mut entries, mut unavailable) = (Vec::new(), Vec::new());
        // Check the anchor and read the entries in the same version of the log, because a
        // concurrent truncation could replace them.
        let log = self.log.entries(from..anchor.index, self.entries_bytes);
        match log.id_at(anchor.index).map_err(|error| self.unavailable_reason(&error)) {
            Ok(id) if id == anchor => {
                let mut limit = SizeLimit::new(self.entries_bytes);
                for entry in log {
                    match entry {
                        Ok(entry) if limit.admits(&entry) => entries.push(entry),
                        Ok(_) => break,
                        Err(error) => {
                            unavailable.push((
                                from + entries.len() as u64,
                                self.unavailable_reason(&error),
                            ));
                        }
                    }
                }
            }
            Ok(other) => unavailable.push((anchor.index, Unavailable::Other(other))),
            Err(why) => unavailable.push((anchor.index, self.explain(why, anchor, commit))),
        }
        RepairData::Entries { entries, unavailable }
    }

    /// If the log ends before `wanted`, names the committed entry that rules it out, if any. An idle
    /// cluster would never reach its index.
    fn explain(&self, why: Unavailable, wanted: EntryId, commit: Index) -> Unavailable {
        match (why, self.log.id_at(commit)) {
            (Unavailable::Never, Ok(id)) if rules_out(id, wanted) => Unavailable::Other(id),
            _ => why,
        }
    }

    fn entry(&self, wanted: &FaultyEntry) -> Result<Entry, Unavailable> {
        let id = self.id_at(wanted.id.index)?;
        if id != wanted.id {
            return Err(Unavailable::Other(id));
        }
        let entry = self.log.at(id.index).map_err(|error| self.unavailable_reason(&error))?;
        // A mismatch means that the log has just changed, or that two nodes hold different payloads
        // for one id.
        if wanted.matches(&entry) { Ok(entry) } else { Err(Unavailable::Damaged) }
    }

    fn id_at(&self, index: Index) -> Result<EntryId, Unavailable> {
        self.log.id_at(index).map_err(|error| self.unavailable_reason(&error))
    }

    /// Converts an error from reading the local log into the reason that is sent to the peer.
    fn unavailable_reason(&self, error: &LogError) -> Unavailable {
        match error {
            LogError::BeyondEnd { .. } => Unavailable::Never,
            LogError::Trimmed { index, .. } => {
                let mark = self.log.snapshot_mark().filter(|mark| mark.id.index >= *index);
                Unavailable::Trimmed(mark.map(|mark| mark.id))
            }
            _ => Unavailable::Damaged,
        }
    }

    fn read_chunk(
        &mut self,
        mut snapshot: SnapshotReader,
        offset: u64,
    ) -> Result<Option<SnapshotChunk>, LogError> {
        let Some(left) = snapshot.len().checked_sub(offset) else { return Ok(None) };
        let chunk = outgoing_snapshots::read_chunk(&mut snapshot, offset, self.chunk_bytes)
            .inspect_err(|_| {
                self.failed_reads.insert(snapshot.id(), offset);
            })?;
        if (chunk.data.len() as u64) < left {
            self.cached_snapshot = Some(snapshot);
        }
        Ok(Some(chunk))
    }

    /// Opens snapshot `id` or, without one, the latest that is not known to be corrupt. Returns
    /// `None` if there is no snapshot, or if its last index is lower than `min_index`.
    fn snapshot(
        &mut self,
        min_index: Index,
        id: Option<EntryId>,
    ) -> Result<Option<SnapshotReader>, LogError> {
        if let Some(open) = self.cached_snapshot.take_if(|open| id == Some(open.id())) {
            return Ok(Some(open));
        }
        if let Some(id) = id {
            return (id.index >= min_index).then(|| self.snapshots.open(id)).transpose();
        }
        // The log must continue from an older snapshot.
        let min_index = min_index.max(self.log.first_log_index().saturating_sub(1));
        let marked = self.log.snapshot_mark().map(|mark| mark.id);
        let Some(marked) = marked.filter(|id| id.index >= min_index) else { return Ok(None) };
        let error = match self.open_to_offer(marked) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(error) => error,
        };
        let stored: Vec<_> = self.snapshots.list()?.iter().map(|info| info.id).collect();
        self.failed_reads.retain(|id, _| stored.contains(id));
        let older = stored.into_iter().filter(|id| (min_index..marked.index).contains(&id.index));
        older.rev().find_map(|id| self.open_to_offer(id).ok()).map(Some).ok_or(error)
    }

    /// Opens a snapshot, unless a read that failed before fails again. Its file may have been
    /// replaced since.
    ///
    /// Verifying the whole file could take longer than the peer waits for a response. Each chunk is
    /// verified when it is read.
    fn open_to_offer(&mut self, id: EntryId) -> Result<SnapshotReader, LogError> {
        let mut snapshot = self.snapshots.open(id)?;
        if let Some(offset) = self.failed_reads.get(&id) {
            snapshot.read_at(&mut [0], *offset)?;
            self.failed_reads.remove(&id);
        }
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use hardlog::{Log, Options, SnapshotMark};
    use hardlog_effort::files::{edit, newest};

    use super::*;

    fn log(dir: &tempfile::TempDir) -> Log {
        let mut log = Log::create(dir.path().join("log"), Options::new()).unwrap();
        let entries: Vec<_> = (1..=9).map(|i| Entry::new(i, 1, format!("entry {i}"))).collect();
        log.append(&entries).unwrap();
        log
    }

    /// A server whose responses hold two entries.
    fn server(log: &Log) -> RepairServer {
        RepairServer::new(log.reader(), log.snapshots(), 150, 4)
    }

    fn snapshot(log: &mut Log, index: Index) -> SnapshotMark {
        let mut writer = log.snapshots().begin(EntryId::new(index, 1), b"meta").unwrap();
        writer.write_all(b"0123456789").unwrap();
        let mark = writer.commit().unwrap();
        log.mark_snapshot(mark).unwrap();
        log.trim_prefix(index + 1).unwrap();
        mark
    }

    fn indexes(response: &RepairResponse) -> (Vec<Index>, Vec<(Index, Unavailable)>) {
        let RepairData::Entries { entries, unavailable } = &response.data else {
            panic!("{response:?}")
        };
        (entries.iter().map(|entry| entry.id.index).collect(), unavailable.clone())
    }

    #[test]
    fn entries_are_served_by_id_and_checksum_or_refused_with_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = log(&dir);
        let mark = snapshot(&mut log, 2);
        let wanted = |index, term, checksum| FaultyEntry::new(EntryId::new(index, term), checksum);
        let request = RepairRequest::Entries(vec![
            wanted(1, 1, None),
            wanted(3, 1, Some(crc32fast::hash(b"entry 3"))),
            wanted(4, 1, Some(7)),
            wanted(5, 2, None),
            wanted(6, 1, None),
            wanted(7, 1, None),
            wanted(12, 1, None),
        ]);
        let response = server(&log).answer(&request, 0);
        assert!(request.is_answered_by(&response));
        let unavailable = [
            (1, Unavailable::Trimmed(Some(mark.id))),
            (4, Unavailable::Damaged),
            (5, Unavailable::Other(EntryId::new(5, 1))),
        ];
        // Entries 7 and 12 are omitted, because 7 did not fit in the response.
        assert_eq!(indexes(&response), (vec![3, 6], unavailable.to_vec()));
        let rest = RepairRequest::Entries(vec![wanted(7, 1, None), wanted(12, 1, None)]);
        assert_eq!(
            indexes(&server(&log).answer(&rest, 0)),
            (vec![7], vec![(12, Unavailable::Never)])
        );
    }

    #[test]
    fn only_a_peer_with_the_anchor_serves_the_entries_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let log = log(&dir);
        let between = |from, anchor| {
            let request = RepairRequest::Between { from, anchor };
            let response = server(&log).answer(&request, 0);
            assert!(request.is_answered_by(&response), "{response:?}");
            indexes(&response)
        };
        assert_eq!(between(6, EntryId::new(9, 1)), (vec![6, 7], vec![]), "the rest does not fit");
        assert_eq!(between(8, EntryId::new(9, 1)), (vec![8], vec![]));
        let other = Unavailable::Other(EntryId::new(9, 1));
        assert_eq!(between(8, EntryId::new(9, 2)), (vec![], vec![(9, other)]));
        assert_eq!(between(8, EntryId::new(10, 1)), (vec![], vec![(10, Unavailable::Never)]));
    }

    #[test]
    fn a_snapshot_is_served_in_chunks_if_it_covers_the_requested_index() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = log(&dir);
        let mark = snapshot(&mut log, 5);
        let mut server = server(&log);
        let (mut id, mut bytes) = (None, Vec::new());
        while bytes.len() < 10 {
            let request = RepairRequest::Snapshot { min_index: 4, id, offset: bytes.len() as u64 };
            let response = server.answer(&request, 0);
            assert!(request.is_answered_by(&response), "{response:?}");
            let RepairData::Snapshot(chunk) = response.data else { panic!("{response:?}") };
            assert_eq!(chunk.offer.id, mark.id);
            assert!((1..=4).contains(&chunk.data.len()));
            id = Some(mark.id);
            bytes.extend(chunk.data);
        }
        assert_eq!(bytes, b"0123456789");
        for request in [
            RepairRequest::Snapshot { min_index: 6, id: None, offset: 0 },
            RepairRequest::Snapshot { min_index: 4, id, offset: 11 },
            RepairRequest::Snapshot { min_index: 4, id: Some(EntryId::new(4, 1)), offset: 0 },
        ] {
            assert_eq!(server.answer(&request, 0).data, RepairData::Nothing, "{request:?}");
        }
    }

    #[test]
    fn a_snapshot_is_offered_unread_and_withdrawn_while_a_chunk_is_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = Log::create(&path, Options::new().snapshot_chunk(4096)).unwrap();
        log.append(&[Entry::new(1, 1, "a"), Entry::new(2, 1, "b")]).unwrap();
        let write = |log: &Log, index| {
            let mut writer = log.snapshots().begin(EntryId::new(index, 1), b"meta").unwrap();
            writer.write_all(&[7; 3 * 4096]).unwrap();
            writer.commit().unwrap()
        };
        let older = write(&log, 1);
        let marked = write(&log, 2);
        log.mark_snapshot(marked).unwrap();
        edit(&newest(&path.join("snapshots"), "snap"), |bytes| bytes[bytes.len() / 2] ^= 1);

        let mut server = RepairServer::new(log.reader(), log.snapshots(), 150, 4096);
        let mut served = |min_index, id, offset| match server
            .answer(&RepairRequest::Snapshot { min_index, id, offset }, 0)
            .data
        {
            RepairData::Snapshot(chunk) => Some(chunk.offer.id),
            _ => None,
        };
        assert_eq!(served(1, None, 0), Some(marked.id), "only the first chunk is read");
        assert_eq!(served(1, Some(marked.id), 4096), None);
        assert_eq!(served(2, None, 0), None);
        assert_eq!(served(1, None, 0), Some(older.id));
        write(&log, 2);
        assert_eq!(served(1, None, 0), Some(marked.id), "the file was replaced");
        assert_eq!(served(1, Some(marked.id), 2 * 4096), Some(marked.id));
        assert!(server.cached_snapshot.is_none(), "the last chunk closes the file");
    }
}
