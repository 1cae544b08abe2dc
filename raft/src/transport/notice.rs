//! Notices: hints between nodes that are not Raft messages. Losing one does not affect safety, and
//! their information is sent again later.
//!
//! A notice is a frame on the control channel with a reserved frame number. Nodes ignore unknown
//! kinds, so later releases can add more.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{
    codec::{decode_small, encode_small},
    core::PeerState,
    member::Member,
    message::{HandoverNotice, NodeId},
    safeguards::Safeguards,
};

/// The frame number that is reserved for notices.
pub(super) const NUMBER: u64 = u64::MAX;
/// The maximum size of an encoded notice.
const BYTES_MAX: u64 = 4096;

/// A hint for a peer. A newer notice supersedes an older one of the same kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Notice {
    /// The sender's addresses, as configured at its startup or announced since.
    Place(Member),
    /// The address at which the sender reached the receiver.
    Reached(SocketAddr),
    /// Sent by the leader: the members that are not responding to it.
    Silent(Vec<NodeId>),
    /// The sender's new rollback counter for the receiver (see `rollback`). If it is lost, the next
    /// connection's counter exchange carries the value.
    Number(u64),
    /// The sender's log position and election state: see `core::peer_state`.
    State(PeerState),
    /// Asks for one byte in reply on the same connection: see `probe`.
    Probe,
    /// The sender's address in its membership, for a receiver that missed that configuration. Unlike
    /// `Place`, it is only dialled and never recorded.
    StoredAddress(SocketAddr),
    /// The size of the largest command that the sender's log can store, in bytes.
    Capacity(u64),
    /// Sent to the leader: its data reaches the sender, which cannot store it yet. See `core::stall`.
    Backpressure,
    /// A message from the receiver is arriving, but takes long. See `arrival`.
    Arriving,
    /// The sender sends `Arriving`, so its silence means that nothing arrives.
    ReportsArrivals,
    /// An offer of leadership, or the reply to one.
    Handover(HandoverNotice),
    /// Never sent. Release 0.1.7 uses this number to ask for free space, and needs no reply.
    Retired,
    /// How the sender protects its data.
    Safeguards(Safeguards),
    /// Sent by the leader: it has added the receiver by force, which therefore may lack safeguards.
    AddedByForce,
}

impl Notice {
    /// Returns the variant's discriminant.
    pub(crate) fn kind(&self) -> u8 {
        match self {
            Self::Place(_) => 0,
            Self::Reached(_) => 1,
            Self::Silent(_) => 2,
            Self::Number(_) => 3,
            Self::State(_) => 4,
            Self::Probe => 5,
            Self::StoredAddress(_) => 6,
            Self::Capacity(_) => 7,
            Self::Backpressure => 8,
            Self::Arriving => 9,
            Self::ReportsArrivals => 10,
            Self::Handover(_) => 11,
            Self::Retired => 12,
            Self::Safeguards(_) => 13,
            Self::AddedByForce => 14,
        }
    }

    /// Encodes the notice. Returns `None` if it exceeds the size limit.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        encode_small(self, BYTES_MAX)
    }

    /// Returns `None` if the notice is malformed or of an unknown kind.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        decode_small(bytes, BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_round_trip_and_unknown_kinds_are_ignored() {
        let address = "[::1]:7".parse().unwrap();
        let notices = [
            Notice::Place(Member::at(address)),
            Notice::Reached(address),
            Notice::Silent(vec![3]),
            Notice::Number(9),
            Notice::State(PeerState::default()),
            Notice::Probe,
            Notice::StoredAddress(address),
            Notice::Capacity(9),
            Notice::Backpressure,
            Notice::Arriving,
            Notice::ReportsArrivals,
            Notice::Handover(HandoverNotice::Rate(9)),
            Notice::Retired,
            Notice::Safeguards(Safeguards { encryption: true, application: 5 }),
            Notice::AddedByForce,
        ];
        for (kind, notice) in (0..).zip(notices) {
            let mut bytes = notice.encode().unwrap();
            assert_eq!((bytes[0], notice.kind()), (kind, kind), "the kinds keep their numbers");
            assert_eq!(Notice::decode(&bytes), Some(notice));
            bytes[0] = 15;
            assert_eq!(Notice::decode(&bytes), None);
        }
        let request_for_free_space = [12, 0, 9, 1, 4];
        assert!(matches!(Notice::decode(&request_for_free_space), None | Some(Notice::Retired)));
    }
}
