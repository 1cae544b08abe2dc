//! Counts the writes to the keys that this node's clients are watching.
//!
//! The counts are local to the node. They are in no snapshot, and never affect how an entry is
//! applied.
//!
//! INVARIANT: a key has an element exactly while a [`KeyWatch`] of it exists.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use bytes::Bytes;

use super::lock;

/// The watched keys of one keyspace. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Watches(Arc<Mutex<HashMap<Bytes, Counts>>>);

#[derive(Debug, Default)]
struct Counts {
    watch_count: usize,
    write_count: u64,
}

/// One client's watch of a key, which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct KeyWatch {
    watches: Watches,
    key: Bytes,
    /// The key's count when the watch began.
    write_count: u64,
}

impl Watches {
    pub(super) fn watch(&self, key: Bytes) -> KeyWatch {
        let mut keys = lock(&self.0);
        let counts = keys.entry(key.clone()).or_default();
        counts.watch_count += 1;
        KeyWatch { watches: self.clone(), key, write_count: counts.write_count }
    }

    pub(super) fn count_write(&self, key: &[u8]) {
        if let Some(counts) = lock(&self.0).get_mut(key) {
            counts.write_count += 1;
        }
    }

    /// A watch of another keyspace counts as written, because a snapshot has replaced that one.
    pub(super) fn was_written(&self, watch: &KeyWatch) -> bool {
        let write_count = lock(&self.0).get(&watch.key).map(|counts| counts.write_count);
        !Arc::ptr_eq(&self.0, &watch.watches.0) || write_count != Some(watch.write_count)
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        let mut keys = lock(&self.watches.0);
        let Some(counts) = keys.get_mut(&self.key) else { return };
        counts.watch_count -= 1;
        if counts.watch_count == 0 {
            keys.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_forgotten_with_its_last_watch() {
        let watches = Watches::default();
        let [first, second] = ["k", "k"].map(|key| watches.watch(key.into()));
        watches.count_write(b"other");
        drop(first);
        assert!(!watches.was_written(&second));
        drop(second);
        assert!(lock(&watches.0).is_empty());
    }
}
