//! The metadata slots of a log that `hardlog-raft` writes.
//!
//! A repair has to know them too: where a vote may be lost, it says so to the node. In the logs of other
//! programs these slots mean whatever the program likes.

/// Node and cluster. Of class ordered, like the next two.
pub const NODE_SLOT: u64 = 1;
/// The newest committed configuration and those after it, oldest first.
pub const CONFIGURATION_SLOTS: [u64; 3] = [2, 3, 4];
/// The members with which the node began: each log has this slot.
pub const FIRST_MEMBERS_SLOT: u64 = 5;
/// What peers showed of themselves. A promise, like all that follow.
pub const SEEN_SLOT: u64 = 6;
/// The peer that found out that this directory is not what the node had.
pub const DISOWNED_SLOT: u64 = 7;
/// What the node may have forgotten. Empty or missing if nothing.
///
/// | value | meaning |
/// |---|---|
/// | 1 | it has no vote until it has caught up |
/// | 1 and a term | its log lost its end in that term |
/// | [`VOTE_IN_DOUBT`] | it has no vote, and never will have |
pub const ABSTAIN_SLOT: u64 = 8;
/// The numbers by which peers notice a disk that was put back.
pub const NUMBERS_SLOT: u64 = 9;
/// Not empty while the slots for configurations may be out of date: the log was mended.
pub const MENDED_SLOT: u64 = 10;
/// A copy of `maybe_lost` (a little-endian `u64`) that a trim does not clear. Empty or missing once
/// the node has caught up with a leader.
pub const MAYBE_LOST_SLOT: u64 = 11;
/// Not empty while the node must not dial the addresses in its log, because it may be a copy.
pub const RELOCATED_SLOT: u64 = 12;

/// The value of [`ABSTAIN_SLOT`] where damage may have hidden a newer vote.
pub const VOTE_IN_DOUBT: &[u8] = &[2];
