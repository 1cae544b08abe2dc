//! What the engine knows about the slots of hardlog-raft and of the adapters.
//!
//! Other modules treat slots as opaque, and ask this one. `hard_state::slots` has hardlog-raft's keys.

pub(crate) mod losses;
pub(crate) mod openraft;

use crate::{
    batch::Class,
    hard_state::{
        HardState,
        slots::{FIRST_MEMBERS_SLOT, NODE_SLOT, REPAIRED_SLOT},
    },
};

/// The `Ordered` slot in which the raft-rs adapter stores the membership.
const CONF_STATE_SLOT: u64 = 1;
/// The slot in which a group of key-values of hardlog-raft-engine names its region.
pub(crate) const COMPANION_OWNER_SLOT: u64 = u64::from_le_bytes(*b"\0regions") - 1;

/// Whether a group holds key-values of hardlog-raft-engine. `slot` returns the plaintext of a slot.
///
/// A released companion keeps an empty slot, and its key may become that of a region.
pub fn is_companion<V: AsRef<[u8]>>(slot: impl Fn(u64) -> Option<V>) -> bool {
    slot(COMPANION_OWNER_SLOT).is_some_and(|owner| !owner.as_ref().is_empty())
}

/// Whether a log is that of a node of hardlog-raft. `ordered` returns the plaintext of the slot with
/// a key, if it has that class.
pub(crate) fn is_raft_node<V: AsRef<[u8]>>(ordered: impl Fn(u64) -> Option<V>) -> bool {
    let is_identity =
        |value: V| matches!(value.as_ref(), [1, ids @ ..] if ids.len() == 2 * size_of::<u64>());
    ordered(NODE_SLOT).is_some_and(is_identity) && ordered(FIRST_MEMBERS_SLOT).is_some()
}

/// Whether a log is that of the raft-rs adapter. `class_of` returns the class of a slot.
pub(crate) fn is_raft_rs(hard_state: HardState, class_of: impl Fn(u64) -> Option<Class>) -> bool {
    let mut keys = [CONF_STATE_SLOT, losses::RECOVERY_SLOT].into_iter();
    hard_state.term > 0 && keys.all(|key| class_of(key) == Some(Class::Ordered))
}

/// Whether a caller that sets the slot `key` in a repair thereby records that its other slots may be
/// stale.
pub(crate) const fn records_stale_slots(key: u64) -> bool {
    key == REPAIRED_SLOT
}
