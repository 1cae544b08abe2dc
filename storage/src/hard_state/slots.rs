//! The metadata slots that `hardlog-raft` uses.
//!
//! They are defined here because earlier releases recorded losses in them. Other applications are
//! free to use the same keys: a log counts as a node's only if it has the mark of `hardlog-raft`,
//! which takes the last of the 16 slots.

/// The node's identity: the byte 1, then the node id and the cluster id, each a little-endian
/// `u64`. This slot and slots 2 to 5 have the class `Ordered`.
pub const NODE_SLOT: u64 = 1;
/// The newest committed configuration and those after it, oldest first.
pub const CONFIGURATION_SLOTS: [u64; 3] = [2, 3, 4];
/// The node's initial membership. Every log of `hardlog-raft` has this slot.
pub const FIRST_MEMBERS_SLOT: u64 = 5;
/// What peers have reported about their own disks. Slots from here on have the class `Promise`.
pub const SEEN_SLOT: u64 = 6;
/// The peer that detected that this directory was replaced or rolled back. If the id is followed
/// by the byte 1, the peer belongs to a cluster that was founded with other members.
pub const DISOWNED_SLOT: u64 = 7;
/// Why the node abstains from elections. Empty or missing if it does not.
///
/// | value | meaning |
/// |---|---|
/// | 1 | it does not vote until it has caught up |
/// | 1 and a term | its log lost its tail in that term |
/// | [`VOTE_IN_DOUBT`] | it never votes again |
pub const ABSTAIN_SLOT: u64 = 8;
/// The counters with which peers detect a disk that was rolled back.
pub const NUMBERS_SLOT: u64 = 9;
/// Not empty while the configuration slots may be stale because the log was repaired from peers.
pub const REPAIRED_SLOT: u64 = 10;
/// A copy of `maybe_lost` (a little-endian `u64`) that a trim does not clear. Empty or missing once
/// the node has caught up with a leader.
pub const MAYBE_LOST_SLOT: u64 = 11;
/// Not empty while the node must not dial the addresses in its log, because it may be a copy.
pub const RELOCATED_SLOT: u64 = 12;
/// The ids of the members of earlier committed configurations, each a little-endian `u64`. This
/// slot has the class `Ordered`.
pub const PAST_MEMBERS_SLOT: u64 = 13;
/// A little-endian `u32` that tells clusters with the same id apart. If it is missing, it follows
/// from the initial membership. A term and the cluster's random identity may follow, each as a
/// little-endian `u64`.
pub const ORIGIN_SLOT: u64 = 14;
/// The application's safeguards with which the node last ran, as the bits of a little-endian `u32`.
pub const SAFEGUARDS_SLOT: u64 = 15;

/// The value of [`ABSTAIN_SLOT`] if corruption may have destroyed a newer vote.
pub const VOTE_IN_DOUBT: &[u8] = &[2];
