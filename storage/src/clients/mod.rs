//! What the engine knows about the slots of hardlog-raft and of the adapters.
//!
//! Other modules treat slots as opaque, and ask this one. `hard_state::slots` is the released path of
//! hardlog-raft's keys.

pub(crate) mod losses;
pub(crate) mod openraft;

use crate::hard_state::slots::{FIRST_MEMBERS_SLOT, NODE_SLOT, REPAIRED_SLOT};

/// Whether a log is that of a node of hardlog-raft. `ordered` returns the plaintext of the slot with
/// a key, if it has that class.
pub(crate) fn is_raft_node<V: AsRef<[u8]>>(ordered: impl Fn(u64) -> Option<V>) -> bool {
    ordered(NODE_SLOT).is_some_and(|value| is_identity(value.as_ref()))
        && ordered(FIRST_MEMBERS_SLOT).is_some()
}

/// Whether a caller that sets the slot `key` in a repair thereby records that its other slots may be
/// stale.
pub(crate) const fn records_stale_slots(key: u64) -> bool {
    key == REPAIRED_SLOT
}

/// Whether `value` has the form of the identity in [`NODE_SLOT`].
fn is_identity(value: &[u8]) -> bool {
    matches!(value, [1, ids @ ..] if ids.len() == 2 * size_of::<u64>())
}
