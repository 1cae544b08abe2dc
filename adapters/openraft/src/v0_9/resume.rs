//! Decides whether a restarted leader may resume its term, which openraft 0.9 does if its vote is
//! committed.
//!
//! The committed id is normally not synced. A leader that resumed with an outdated one would serve
//! reads that miss acknowledged writes, so it stands for election instead. A leader that is giving up
//! its vote cannot do that, and its longer log can block every other candidate.
//!
//! INVARIANT: while a membership entry is uncommitted, `save_committed` syncs. A log with such an
//! entry therefore has its latest committed id, and a retiring leader can resume.

use hardlog::Index;
use openraft09::{RaftLogId, Vote, entry::RaftPayload};

use super::{Codecs, Config, LogStore, log::decode};
use crate::backend::READ_MAX;

impl<C: Config, K: Codecs<C>> LogStore<C, K> {
    /// Whether the leader of the committed `vote` may resume its term on this log.
    pub(super) async fn can_resume_term(&self, vote: &Vote<C::NodeId>) -> bool {
        let committed = self.backend.committed().ok().flatten();
        let (_, last) = self.backend.ids();
        if last.is_some_and(|id| id.term > vote.leader_id.term) {
            // A repair has copied the entries of a later leader, and cannot change the vote.
            return false;
        }
        // A leader without an entry of its own commits one before it serves a read.
        let is_current = committed == last || last.is_some_and(|id| id.term < vote.leader_id.term);
        // If a repair has dropped the tail, the leader would reuse the log ids of those entries.
        let is_complete = !self.backend.needs_recovery();
        let first_uncommitted = committed.map_or(0, |id| id.index.saturating_add(1));
        (is_current && is_complete) || self.is_retiring(vote, first_uncommitted).await
    }

    /// Whether the last membership from index `next` on lacks the leader of `vote` as a voter.
    async fn is_retiring(&self, vote: &Vote<C::NodeId>, mut next: Index) -> bool {
        let leader = vote.leader_id.voted_for();
        let mut is_retiring = false;
        // openraft reads the same entries at its start, and reports any error.
        let reader = self.backend.reader();
        while let Ok(entries) = reader.read(next..Index::MAX, READ_MAX, decode::<C, K>).await {
            let Some(last) = entries.last() else { return is_retiring };
            next = last.get_log_id().index.saturating_add(1);
            if let Some(members) = entries.iter().rev().find_map(RaftPayload::get_membership) {
                is_retiring = members.voter_ids().all(|id| Some(id) != leader);
            }
        }
        false
    }
}
