//! The requests and responses of the repair protocol.

use hardlog::{Entry, EntryId, Index, Term, types::FaultyEntry};
use serde::{Deserialize, Serialize};

use crate::{
    codec::{decode_small, encode_small},
    core::TERM_MAX,
    message::SnapshotChunk,
};

/// The maximum number of entries in one request.
pub(crate) const ENTRIES_MAX: usize = 256;
/// The maximum size of an encoded request.
pub(crate) const REQUEST_BYTES_MAX: u32 = 16 << 10;

/// A request from a node that is repairing its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RepairRequest {
    /// Specific entries, at most [`ENTRIES_MAX`], sorted by index.
    Entries(Vec<FaultyEntry>),
    /// The entries from `from` up to but excluding `anchor`, which is the requester's first trusted
    /// entry after the missing ones. Only a peer that holds the anchor may supply them, because
    /// logs that share an entry are identical before it.
    Between { from: Index, anchor: EntryId },
    /// The chunk at byte `offset` of a snapshot whose last index is at least `min_index`. In the
    /// first request `id` is `None`, and the peer chooses the snapshot. Later requests name that
    /// snapshot in `id`.
    Snapshot { min_index: Index, id: Option<EntryId>, offset: u64 },
    /// Asks the leader of `term` where its log ends. A node that may have lost entries sends this,
    /// and has recovered once its log matches the leader's up to the index in the response.
    ///
    /// `last` is the highest index up to which the requester trusts its own log. Later entries may
    /// differ from those that it acknowledged, so the leader must disregard those acknowledgements.
    End { term: Term, last: Index },
}

/// The response to a [`RepairRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RepairResponse {
    /// The responder's commit index.
    pub(crate) commit: Index,
    /// The data that the responder supplies, or its reasons for supplying none.
    pub(crate) data: RepairData,
}

/// The content of a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RepairData {
    /// `entries` are the supplied entries, sorted by index. `unavailable` lists the indexes that
    /// the responder cannot supply, each with the reason. A requested entry that is in neither list
    /// did not fit in the response, and must be requested again.
    Entries { entries: Vec<Entry>, unavailable: Vec<(Index, Unavailable)> },
    /// A snapshot chunk.
    Snapshot(SnapshotChunk),
    /// The response to [`RepairRequest::End`]: the log of the leader of `term` ends at `last`.
    End { term: Term, last: Index },
    /// The responder cannot supply the data at present.
    Nothing,
}

/// Why a peer cannot supply an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Unavailable {
    /// The peer has a different entry at that index, or one of a later term before it. Earlier
    /// releases ignore the latter, because the peer's commit index is below the requested one.
    Other(EntryId),
    /// The peer's log ends before that index. Despite the name this is not permanent: the peer may
    /// receive the entry later, so it is asked again.
    Never,
    /// The peer's copy is corrupt too.
    Damaged,
    /// The peer has trimmed the entry. The id is that of the snapshot that covers it, if any.
    Trimmed(Option<EntryId>),
}

/// Whether no log can hold both `entry` and `wanted`, which is not before it.
pub(super) fn rules_out(entry: EntryId, wanted: EntryId) -> bool {
    entry.index == wanted.index && entry != wanted
        || entry.index < wanted.index && entry.term > wanted.term
}

impl RepairRequest {
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        encode_small(self, REQUEST_BYTES_MAX.into())
    }

    /// Returns `None` if the bytes are malformed, or encode a request that no correct node sends.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        decode_small(bytes, REQUEST_BYTES_MAX.into()).filter(Self::is_valid)
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Entries(wanted) => {
                let is_ascending = wanted.is_sorted_by(|a, b| a.id.index < b.id.index);
                is_ascending && wanted.len() <= ENTRIES_MAX && wanted.iter().all(|w| is_valid(w.id))
            }
            Self::Between { from, anchor } => *from < anchor.index && is_valid(*anchor),
            Self::Snapshot { min_index, id, offset: _ } => {
                *min_index <= TERM_MAX && id.is_none_or(is_valid)
            }
            Self::End { term, last } => (*term).max(*last) <= TERM_MAX,
        }
    }

    /// Whether this is a valid response to the request. A correct peer sends no others.
    pub(crate) fn is_answered_by(&self, response: &RepairResponse) -> bool {
        let answers = match (self, &response.data) {
            (Self::Entries(wanted), RepairData::Entries { entries, unavailable }) => {
                let mut unmatched = wanted.iter();
                let all_requested =
                    entries.iter().all(|entry| unmatched.any(|wanted| wanted.matches(entry)));
                let asked = |index: Index| wanted.binary_search_by_key(&index, |w| w.id.index);
                all_requested
                    && is_valid_unavailable_list(unavailable, |index| asked(index).is_ok())
            }
            (Self::Between { from, anchor }, RepairData::Entries { entries, unavailable }) => {
                let is_contiguous =
                    (*from..anchor.index).zip(entries).all(|(at, e)| e.id.index == at);
                let terms = entries.iter().map(|entry| entry.id.term);
                is_contiguous
                    && entries.len() as u64 <= anchor.index - from
                    && terms.chain([anchor.term]).is_sorted()
                    && is_valid_unavailable_list(unavailable, |index| {
                        (*from..=anchor.index).contains(&index)
                    })
            }
            (Self::Snapshot { min_index, id, offset }, RepairData::Snapshot(chunk)) => {
                let offer = &chunk.offer;
                let end = chunk.offset.checked_add(chunk.data.len() as u64);
                is_valid(offer.id)
                    && id.map_or(offer.id.index >= *min_index, |id| id == offer.id)
                    && chunk.offset == *offset
                    && end.is_some_and(|end| end <= offer.len)
            }
            (Self::End { term, .. }, RepairData::End { term: leader_term, last }) => {
                term == leader_term && *last <= TERM_MAX
            }
            (_, RepairData::Nothing) => true,
            _ => false,
        };
        answers && response.commit <= TERM_MAX
    }
}

impl RepairResponse {
    /// Encodes the response, or returns `None` if it exceeds `bytes_max`.
    pub(crate) fn encode(&self, bytes_max: u64) -> Option<Vec<u8>> {
        encode_small(self, bytes_max)
    }

    pub(crate) fn decode(bytes: &[u8], bytes_max: u64) -> Option<Self> {
        decode_small(bytes, bytes_max)
    }

    /// The size of the payloads or the snapshot chunk, in bytes. It counts toward the rate limit.
    pub(crate) fn weight(&self) -> u64 {
        match &self.data {
            RepairData::Entries { entries, .. } => {
                entries.iter().map(|e| e.payload.len() as u64).sum()
            }
            RepairData::Snapshot(chunk) => chunk.data.len() as u64,
            RepairData::End { .. } | RepairData::Nothing => 0,
        }
    }
}

/// Whether `unavailable` is a valid list of unavailable entries: the indexes strictly increase,
/// `asked` is true for each of them, and every entry id in a reason is valid.
fn is_valid_unavailable_list(
    unavailable: &[(Index, Unavailable)],
    asked: impl Fn(Index) -> bool,
) -> bool {
    let ids = unavailable.iter().filter_map(|(_, why)| match why {
        Unavailable::Other(id) | Unavailable::Trimmed(Some(id)) => Some(*id),
        Unavailable::Never | Unavailable::Damaged | Unavailable::Trimmed(None) => None,
    });
    let is_ascending = unavailable.is_sorted_by(|a, b| a.0 < b.0);
    is_ascending
        && unavailable.iter().all(|(index, _)| asked(*index))
        && ids.into_iter().all(is_valid)
}

/// Whether the index and term are at most `TERM_MAX`. Correct nodes stay far below this bound,
/// which keeps arithmetic from overflowing.
fn is_valid(id: EntryId) -> bool {
    id.index.max(id.term) <= TERM_MAX
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hardlog::snapshot::SnapshotOffer;

    use super::*;

    fn wanted(index: Index, payload: &str) -> FaultyEntry {
        let checksum = Some(crc32fast::hash(payload.as_bytes()));
        FaultyEntry::new(EntryId::new(index, 2), checksum)
    }

    fn response(entries: Vec<Entry>, unavailable: Vec<(Index, Unavailable)>) -> RepairResponse {
        RepairResponse { commit: 9, data: RepairData::Entries { entries, unavailable } }
    }

    #[test]
    fn requests_and_responses_round_trip_with_stable_tags() {
        let id = EntryId::new(7, 2);
        let requests = [
            RepairRequest::Entries(vec![wanted(5, "a"), FaultyEntry::new(id, None)]),
            RepairRequest::Between { from: 3, anchor: id },
            RepairRequest::Snapshot { min_index: 4, id: Some(id), offset: 5 },
            RepairRequest::End { term: 3, last: 9 },
        ];
        for (kind, request) in (0..).zip(requests) {
            let bytes = request.encode().unwrap();
            assert_eq!(
                (bytes[0], RepairRequest::decode(&bytes)),
                (kind, Some(request)),
                "the tag of each kind must not change"
            );
        }
        let offer = SnapshotOffer { id, meta: Bytes::new(), len: 9, crc: Some(4) };
        let chunk = SnapshotChunk { offer, offset: 4, data: Bytes::from_static(b"bytes") };
        let reasons = [
            Unavailable::Other(id),
            Unavailable::Never,
            Unavailable::Damaged,
            Unavailable::Trimmed(Some(id)),
        ];
        let responses = [
            response(vec![Entry::new(5, 2, "a")], (6..).zip(reasons).collect()).data,
            RepairData::Snapshot(chunk),
            RepairData::End { term: 3, last: 9 },
            RepairData::Nothing,
        ];
        for (kind, data) in (0..).zip(responses) {
            let response = RepairResponse { commit: 9, data };
            let bytes = response.encode(1 << 10).unwrap();
            assert_eq!(
                (bytes[8], RepairResponse::decode(&bytes, 1 << 10)),
                (kind, Some(response.clone()))
            );
            assert_eq!(response.encode(bytes.len() as u64 - 1), None, "beyond the limit");
            assert_eq!(
                RepairResponse::decode(&bytes, bytes.len() as u64 - 1),
                None,
                "beyond the limit"
            );
        }
    }

    #[test]
    fn the_encoding_of_an_entry_request_is_stable() {
        let request =
            RepairRequest::Entries(vec![FaultyEntry::new(EntryId::new(7, 2), Some(0x0403_0201))]);
        let kind = [0; 4];
        let numbers = [1, 7, 2, 0].map(u64::to_le_bytes); // Count, index, term and tag.
        let bytes = [&kind, numbers.as_flattened(), &[1, 1, 2, 3, 4]].concat();
        assert_eq!(request.encode().unwrap(), bytes);
    }

    #[test]
    fn invalid_requests_are_rejected() {
        let many = (1..=257).map(|index| FaultyEntry::new(EntryId::new(index, 1), None));
        let far = EntryId::new(u64::MAX, 1);
        for request in [
            RepairRequest::Entries(many.collect()),
            RepairRequest::Entries(vec![wanted(5, "a"), wanted(5, "a")]),
            RepairRequest::Entries(vec![FaultyEntry::new(far, None)]),
            RepairRequest::Between { from: 7, anchor: EntryId::new(7, 1) },
            RepairRequest::Between { from: 7, anchor: far },
            RepairRequest::Snapshot { min_index: u64::MAX, id: None, offset: 0 },
            RepairRequest::End { term: u64::MAX, last: 0 },
        ] {
            assert_eq!(
                request.encode().and_then(|bytes| RepairRequest::decode(&bytes)),
                None,
                "{request:?}"
            );
        }
    }

    #[test]
    fn a_response_must_match_its_request() {
        let entry = |index, term, payload: &str| Entry::new(index, term, payload.to_owned());
        let request = RepairRequest::Entries(vec![wanted(5, "a"), wanted(7, "b")]);
        for (answers, entries, unavailable) in [
            (true, vec![], vec![]),
            (true, vec![entry(5, 2, "a"), entry(7, 2, "b")], vec![]),
            (true, vec![entry(7, 2, "b")], vec![(5, Unavailable::Damaged)]),
            (false, vec![entry(5, 2, "x")], vec![]),
            (false, vec![entry(5, 3, "a")], vec![]),
            (false, vec![entry(6, 2, "a")], vec![]),
            (false, vec![entry(7, 2, "b"), entry(5, 2, "a")], vec![]),
            (false, vec![entry(5, 2, "a"), entry(5, 2, "a")], vec![]),
            (false, vec![], vec![(6, Unavailable::Never)]),
            (false, vec![], vec![(7, Unavailable::Never), (5, Unavailable::Never)]),
        ] {
            let response = response(entries, unavailable);
            assert_eq!(request.is_answered_by(&response), answers, "{response:?}");
        }
        let request = RepairRequest::Between { from: 5, anchor: EntryId::new(7, 2) };
        for (answers, entries, unavailable) in [
            (true, vec![entry(5, 1, ""), entry(6, 2, "")], vec![]),
            (true, vec![entry(5, 1, "")], vec![(6, Unavailable::Damaged)]),
            (true, vec![], vec![(7, Unavailable::Other(EntryId::new(7, 1)))]),
            (false, vec![entry(6, 2, "")], vec![]),
            (false, vec![entry(5, 2, ""), entry(6, 1, "")], vec![]),
            (false, vec![entry(5, 3, "")], vec![]),
            (false, vec![entry(5, 1, ""), entry(6, 1, ""), entry(7, 2, "")], vec![]),
            (false, vec![], vec![(8, Unavailable::Never)]),
        ] {
            let response = response(entries, unavailable);
            assert_eq!(request.is_answered_by(&response), answers, "{response:?}");
        }
        assert!(!RepairRequest::End { term: 1, last: 1 }.is_answered_by(&response(vec![], vec![])));
    }
}
