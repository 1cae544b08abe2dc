//! The Raft roles, as reported by the core and in a node's status.

/// A node's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Follows a leader or waits for one.
    Follower,
    /// Is running a pre-vote.
    PreCandidate,
    /// Is requesting votes.
    Candidate,
    /// Leads its term.
    Leader,
}
