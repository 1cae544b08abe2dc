//! Describes a log's term, vote and commit index.
//!
//! The openraft adapter leaves the engine's hard state empty. It stores the vote in a metadata
//! slot, encoded with the application's codec and node id type, and the committed id in another
//! slot.

use hardlog::{HardState, Index, inspect::Summary, internal::OpenraftSlots};
use serde_json::{Value, json};

const VOTE_SLOT: u64 = OpenraftSlots::VOTE;

/// Returns `None` unless the log has the openraft adapter's layout.
fn openraft(log: &Summary) -> Option<OpenraftSlots> {
    OpenraftSlots::detect(log.hard_state, |wanted| {
        let (_, class, value) = log.meta.iter().find(|(key, ..)| *key == wanted)?;
        Some((*class, value.clone()))
    })
}

/// Returns phrases such as `term 7`, `vote n1` and `commit 190`.
pub(crate) fn phrases(log: &Summary) -> Vec<String> {
    if let Some(OpenraftSlots { committed }) = openraft(log) {
        let commit = committed.map(|id| id.index);
        return vec![
            format!("term and vote stored by the openraft adapter (slot {VOTE_SLOT})"),
            format!("commit {}", commit.map_or("not saved".to_owned(), |it| it.to_string())),
        ];
    }
    let HardState { term, vote, commit } = log.hard_state;
    vec![
        format!("term {}", term),
        format!("vote {}", vote.map_or("none".to_owned(), |vote| format!("n{vote}"))),
        format!("commit {}", commit),
    ]
}

/// The commit index, wherever it is stored.
pub(crate) fn commit(log: &Summary) -> Index {
    openraft(log).and_then(|slots| slots.committed).map_or(log.hard_state.commit, |id| id.index)
}

/// Whether a log of openraft has committed entries, but has lost all that name its members.
pub(crate) fn has_lost_members(log: &Summary) -> bool {
    let is_empty = log.window.is_some_and(|(first, next)| first == next);
    let has_committed = openraft(log).is_some_and(|slots| slots.committed.is_some());
    has_committed && is_empty && log.mark.is_none() && log.prev.is_none()
}

/// The `adapter` field of `status --json`.
pub(crate) fn adapter_json(log: &Summary) -> Value {
    openraft(log).map_or(Value::Null, |_| json!({ "name": "openraft", "vote_slot": VOTE_SLOT }))
}
