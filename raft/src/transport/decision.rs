//! Decides how a handshake ends, as a pure function of what both sides know.
//!
//! Refusing a connection is harmless, because the peer dials again. Ending this node is not, so a
//! claim against it counts only as far as the peer can know:
//!
//! - A peer without committed entries proves nothing.
//! - A rollback counter comes from a peer that has accepted this very log before. A sole voter
//!   believes even a peer that it does not know, because nothing else would stop it from leading.
//! - Any cluster with the same ids has recorded another log for this node's id. That claim retires
//!   a node with committed entries only if two members of its own cluster make it.
//! - A wiped founder commits alone, so its former peers look like another cluster. It stops if a
//!   mistake in one peer's settings cannot explain their claim, and the stop is not recorded.
//!
//! Recording a peer is permanent too, because its id is then refused with any other log. See
//! [`may_record`].

/// How the peer's cluster relates to this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cluster {
    /// The identities are equal, or one side has recorded the other's log.
    Same,
    /// One side has no identity yet.
    Unproven,
    OtherIdentity,
    OtherFounders,
}

/// What the peer holds against this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    None,
    /// This node is not admitted to the peer's cluster.
    Stranger,
    /// The peer has recorded another log for this node's id.
    Wiped,
    /// The peer has seen a later state of this log.
    RolledBack,
}

/// The inputs of [`decide`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) cluster: Cluster,
    pub(super) claim: Claim,
    /// This node has opened the connection.
    pub(super) has_dialled: bool,
    pub(super) has_commit: bool,
    /// This node is its only member, and nothing shows that the peer has other founders.
    pub(super) is_alone: bool,
    /// As `is_alone`, but the node may have learners.
    pub(super) is_sole_voter: bool,
    /// The peer is a member or a configured peer.
    pub(super) peer_is_known: bool,
    pub(super) peer_has_commit: bool,
    /// The peer has retired, or is about to learn that it must.
    pub(super) peer_is_retired: bool,
    /// The peer has dialled the address that its log holds for this node.
    pub(super) is_at_stored_address: bool,
    /// Another peer has also claimed that this node was wiped.
    pub(super) has_second_witness: bool,
    /// Only one side has a commit, or only one has an identity and they are not both members.
    pub(super) histories_differ: bool,
}

/// What an accepted peer may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    Full,
    /// The peer exchanges repair data. Another process may be the member with its id.
    RepairsOnly,
}

/// How a handshake ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Accept(Access),
    Refuse,
    /// Refuse, and never found a cluster with this peer.
    RefuseFounder,
    /// Leave Raft until the next start.
    Stop,
    /// Leave Raft permanently.
    Retire,
}

/// Decides on a peer whose hello names the right cluster and nodes, and the log that this node has
/// recorded for it, if any. The first row that matches applies.
pub(super) fn decide(facts: Facts) -> Decision {
    use Cluster::{OtherFounders, OtherIdentity, Same, Unproven};

    let has_asked = facts.has_dialled && facts.peer_is_known;
    let is_confirmed = facts.peer_is_known && facts.has_second_witness;
    let is_meant = has_asked || facts.is_at_stored_address || facts.has_second_witness;
    let leads_alone = facts.is_alone || facts.is_sole_voter;
    let is_believed = facts.peer_has_commit && (facts.peer_is_known || leads_alone);
    match (facts.cluster, facts.claim) {
        (OtherIdentity, Claim::None | Claim::Stranger | Claim::RolledBack) => Decision::Refuse,
        (OtherFounders, Claim::None | Claim::Stranger | Claim::RolledBack)
        | (Unproven, Claim::Stranger) => match facts.peer_has_commit {
            true => Decision::RefuseFounder,
            false => Decision::Refuse,
        },

        (Same | Unproven, Claim::None) if facts.peer_is_retired => {
            Decision::Accept(Access::RepairsOnly)
        }
        (Same | Unproven, Claim::None) => Decision::Accept(Access::Full),

        (Same, Claim::Stranger) => Decision::Refuse,

        (Same | Unproven, Claim::RolledBack) if is_believed => Decision::Retire,
        (Same | Unproven, Claim::RolledBack) => Decision::Refuse,

        (_, Claim::Wiped) if !facts.peer_has_commit => Decision::Refuse,
        (_, Claim::Wiped) if !facts.has_commit && has_asked => Decision::Retire,
        (Same, Claim::Wiped) if is_confirmed => Decision::Retire,
        (_, Claim::Wiped) if facts.is_alone && is_meant => Decision::Stop,
        (_, Claim::Wiped) => Decision::Refuse,
    }
}

/// Whether to record the peer's log, and to adopt what it knows about the cluster.
///
/// While the histories differ, the peer may be of another cluster, or an empty directory in the
/// place of a member. The side that catches up connects again.
pub(super) fn may_record(facts: Facts) -> bool {
    decide(facts) == Decision::Accept(Access::Full)
        && (facts.cluster == Cluster::Same || !facts.histories_differ)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_facts() -> Vec<Facts> {
        let mut all = Vec::new();
        for cluster in
            [Cluster::Same, Cluster::Unproven, Cluster::OtherIdentity, Cluster::OtherFounders]
        {
            for claim in [Claim::None, Claim::Stranger, Claim::Wiped, Claim::RolledBack] {
                all.extend((0..1024).map(|bits| Facts {
                    cluster,
                    claim,
                    has_dialled: bits & 1 != 0,
                    has_commit: bits & 2 != 0,
                    is_alone: bits & 4 != 0,
                    peer_is_known: bits & 8 != 0,
                    peer_has_commit: bits & 16 != 0,
                    peer_is_retired: bits & 32 != 0,
                    is_at_stored_address: bits & 64 != 0,
                    has_second_witness: bits & 128 != 0,
                    histories_differ: bits & 256 != 0,
                    is_sole_voter: bits & 512 != 0,
                }));
            }
        }
        all
    }

    #[test]
    fn every_combination_of_facts_has_a_decision_that_its_evidence_supports() {
        for facts in all_facts() {
            let is_foreign =
                matches!(facts.cluster, Cluster::OtherIdentity | Cluster::OtherFounders);
            let is_welcome = !is_foreign && facts.claim == Claim::None;
            let is_proven = facts.claim == Claim::RolledBack || facts.has_second_witness;
            let decision = decide(facts);
            assert_eq!(matches!(decision, Decision::Accept(_)), is_welcome, "{facts:?}");
            let is_supported = match decision {
                Decision::Accept(access) => {
                    (access == Access::RepairsOnly) == facts.peer_is_retired
                }
                Decision::Refuse => {
                    let must_listen = facts.peer_is_known || facts.is_sole_voter;
                    let is_witness = !is_foreign && must_listen && facts.peer_has_commit;
                    !is_witness || facts.claim != Claim::RolledBack
                }
                Decision::RefuseFounder => facts.peer_has_commit && facts.cluster != Cluster::Same,
                Decision::Stop => facts.peer_has_commit && facts.is_alone,
                Decision::Retire => {
                    facts.peer_has_commit && (!facts.has_commit || !is_foreign && is_proven)
                }
            };
            assert!(is_supported, "{decision:?} for {facts:?}");
        }
    }
}
