//! Notices: hints between nodes that are no messages of Raft. Nothing depends on them, and lost
//! ones are sent again.
//!
//! Above: the node. Below: frames of the control lane, under a number that no message has. Only a
//! peer that speaks version 4 is told any, and it passes over those of a kind that it does not know:
//! so a newer node may say more.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{
    codec::{decode_small, encode_small},
    core::PeerState,
    member::Member,
    message::NodeId,
};

/// The number of frames that hold a notice.
pub(super) const NUMBER: u64 = u64::MAX;
/// Bytes of a notice at most.
const BYTES_MAX: u64 = 4096;

/// Something that is worth knowing. Of each kind only the last one counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Notice {
    /// Where the sender is to be reached, as it was told at its start.
    Place(Member),
    /// Where the sender reaches the receiver.
    Reached(SocketAddr),
    /// The members that the sender, which leads, does not hear.
    Silent(Vec<NodeId>),
    /// The sender's new number for the receiver: see `rollback`. A lost one is made up for by the
    /// greeting of the next connection.
    Number(u64),
    /// The sender's log position and election state: see `core::peer_state`.
    State(PeerState),
    /// Asks for one byte in reply on the same connection: see `probe`.
    Probe,
}

impl Notice {
    /// Tells the kinds apart.
    pub(crate) fn kind(&self) -> u8 {
        match self {
            Self::Place(_) => 0,
            Self::Reached(_) => 1,
            Self::Silent(_) => 2,
            Self::Number(_) => 3,
            Self::State(_) => 4,
            Self::Probe => 5,
        }
    }

    /// Its bytes, if they are within the limit.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        encode_small(self, BYTES_MAX)
    }

    /// None for a kind that this version does not know.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        decode_small(bytes, BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notice_comes_back_and_an_unknown_kind_is_passed_over() {
        let address = "[::1]:7".parse().unwrap();
        let notices = [
            Notice::Place(Member::at(address)),
            Notice::Reached(address),
            Notice::Silent(vec![3]),
            Notice::Number(9),
            Notice::State(PeerState::default()),
            Notice::Probe,
        ];
        for (kind, notice) in (0..).zip(notices) {
            let mut bytes = notice.encode().unwrap();
            assert_eq!((bytes[0], notice.kind()), (kind, kind), "the kinds keep their numbers");
            assert_eq!(Notice::decode(&bytes), Some(notice));
            bytes[0] = 9;
            assert_eq!(Notice::decode(&bytes), None);
        }
    }
}
