//! Describes a log's term, vote and commit index.
//!
//! The openraft adapter leaves the engine's hard state empty. It stores the vote in a metadata
//! slot, encoded with the application's codec and node id type, and the committed id in another
//! slot.

use hardlog::{Class, HardState, Index, inspect::Summary};
use serde_json::{Value, json};

use crate::number;

const VOTE_SLOT: u64 = 1;
/// Empty, or index, term and tag as little-endian `u64`.
const COMMITTED_SLOT: u64 = 2;

/// The part of the openraft adapter's hard state that can be read without the application's types.
struct Openraft {
    commit: Option<Index>,
}

impl Openraft {
    /// Returns `None` unless the log has the adapter's layout.
    fn detect(log: &Summary) -> Option<Self> {
        let slot = |wanted| log.meta.iter().find(|(key, ..)| *key == wanted);
        let HardState { term: 0, vote: None, .. } = log.hard_state else { return None };
        let (_, Class::Promise, _) = slot(VOTE_SLOT)? else { return None };
        match slot(COMMITTED_SLOT) {
            None => Some(Self { commit: None }),
            Some((_, Class::Ordered, id)) if matches!(id.len(), 0 | 24) => {
                Some(Self { commit: id.first_chunk().copied().map(u64::from_le_bytes) })
            }
            Some(_) => None,
        }
    }
}

/// Returns phrases such as `term 7`, `vote n1` and `commit 190`.
pub(crate) fn phrases(log: &Summary) -> Vec<String> {
    if let Some(Openraft { commit }) = Openraft::detect(log) {
        return vec![
            format!("term and vote stored by the openraft adapter (slot {VOTE_SLOT})"),
            format!("commit {}", commit.map_or("not saved".to_owned(), number::grouped)),
        ];
    }
    let HardState { term, vote, commit } = log.hard_state;
    vec![
        format!("term {}", number::grouped(term)),
        format!("vote {}", vote.map_or("none".to_owned(), |vote| format!("n{vote}"))),
        format!("commit {}", number::grouped(commit)),
    ]
}

/// The commit index, wherever it is stored.
pub(crate) fn commit(log: &Summary) -> Index {
    Openraft::detect(log).and_then(|adapter| adapter.commit).unwrap_or(log.hard_state.commit)
}

/// The `adapter` field of `status --json`.
pub(crate) fn adapter_json(log: &Summary) -> Value {
    Openraft::detect(log)
        .map_or(Value::Null, |_| json!({ "name": "openraft", "vote_slot": VOTE_SLOT }))
}
