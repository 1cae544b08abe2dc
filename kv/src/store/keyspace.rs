//! A sharded copy-on-write map, which makes snapshots cheap.
//!
//! Each of the 1,024 shards is a `BTreeMap` in an `Arc`. A snapshot clones the `Arc`s, and the next
//! write to a shard copies only that shard. The cost of a snapshot is therefore spread over the
//! following writes. A persistent tree would do the same, but would add a dependency with a
//! different license.
//!
//! INVARIANT: a key's CRC determines its shard, `len` counts the keys of all shards, and `bytes`
//! sums the lengths of all keys and values.

use std::{collections::BTreeMap, sync::Arc};

use bytes::{Bytes, BytesMut};

use super::watches::{KeyWatch, Watches};

const SHARD_BITS: u32 = 10;
const SHARD_COUNT: usize = 1 << SHARD_BITS;

/// Memory per key besides its bytes: two handles in a partly filled B-tree node, and the headers
/// and padding of two allocations. Measured on 64-bit Linux with glibc.
const KEY_OVERHEAD: u64 = 180;

type Shard = BTreeMap<Bytes, Bytes>;

/// A map of byte strings. Clones share their shards until either side writes.
#[derive(Clone, Debug)]
pub struct Keyspace {
    shards: Vec<Arc<Shard>>,
    len: usize,
    bytes: u64,
    /// Whether this is the placeholder for a snapshot that is being loaded.
    loading: bool,
    watches: Watches,
}

impl Default for Keyspace {
    fn default() -> Self {
        let shards = vec![Arc::default(); SHARD_COUNT];
        Self { shards, len: 0, bytes: 0, loading: false, watches: Watches::default() }
    }
}

impl Keyspace {
    pub(super) fn loading() -> Self {
        Self { loading: true, ..Self::default() }
    }

    /// Whether a snapshot is being installed. The map is empty meanwhile and must not serve reads.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.loading
    }

    /// An estimate of the memory that the map uses, in bytes, including the overhead per key.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.bytes + self.len as u64 * KEY_OVERHEAD
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the total size of all keys and values in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the value of a key without copying it.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.shards.get(shard_of(key))?.get(key).cloned()
    }

    /// Returns whether a key exists.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.shards.get(shard_of(key)).is_some_and(|shard| shard.contains_key(key))
    }

    /// Starts to watch a key for writes.
    pub(crate) fn watch(&self, key: Bytes) -> KeyWatch {
        self.watches.watch(key)
    }

    /// Returns whether the key was set or removed since the watch began.
    pub(crate) fn was_written(&self, watch: &KeyWatch) -> bool {
        self.watches.was_written(watch)
    }

    /// Sets a key. The key and value are copied, because they are slices of a log entry and would
    /// otherwise keep its entire batch in memory.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) {
        self.insert_own(key, Bytes::copy_from_slice(value));
    }

    /// Sets a key to a value that has its own allocation, without copying the value.
    pub(super) fn insert_own(&mut self, key: &[u8], value: Bytes) {
        let Some(shard) = self.shards.get_mut(shard_of(key)) else { return };
        let shard = Arc::make_mut(shard);
        self.watches.count_write(key);
        self.bytes += value.len() as u64;
        if let Some(old) = shard.get_mut(key) {
            self.bytes -= old.len() as u64;
            *old = value;
        } else {
            self.bytes += key.len() as u64;
            self.len += 1;
            shard.insert(Bytes::copy_from_slice(key), value);
        }
    }

    /// Appends to a key's value, or sets a missing key. The value grows in place, unless a snapshot
    /// or a reader shares it.
    pub(super) fn append(&mut self, key: &[u8], suffix: &[u8]) {
        let shard = self.shards.get_mut(shard_of(key)).map(Arc::make_mut);
        let Some(value) = shard.and_then(|shard| shard.get_mut(key)) else {
            return self.insert(key, suffix);
        };
        let len = value.len() + suffix.len();
        let mut buffer = match std::mem::take(value).try_into_mut() {
            Ok(buffer) if buffer.capacity() >= len => buffer,
            Ok(too_small) => with_spare_capacity(&too_small, len),
            Err(shared) => with_spare_capacity(&shared, len),
        };
        buffer.extend_from_slice(suffix);
        *value = buffer.freeze();
        self.bytes += suffix.len() as u64;
        self.watches.count_write(key);
    }

    /// Removes a key and returns whether it existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        // Check first, so that removing a missing key does not copy a shared shard.
        if !self.contains(key) {
            return false;
        }
        let Some(shard) = self.shards.get_mut(shard_of(key)) else { return false };
        let Some(value) = Arc::make_mut(shard).remove(key) else { return false };
        self.watches.count_write(key);
        self.len -= 1;
        self.bytes -= (key.len() + value.len()) as u64;
        true
    }

    /// Returns the next cursor and a page of keys. Cursor 0 starts a scan, and a returned 0 ends
    /// it.
    ///
    /// Keys are ordered by their CRC, rotated so that each shard is contiguous. A cursor is a
    /// position in that order, so it stays valid across nodes, restarts and snapshots. A key that
    /// exists throughout the scan is returned exactly once. A page has `count` keys, or fewer if
    /// their size reaches `bytes_max`, or more if several keys share a CRC. Each call sorts the
    /// shards that it visits.
    #[must_use]
    pub fn scan(&self, cursor: u64, count: usize, bytes_max: usize) -> (u64, Vec<Bytes>) {
        let Ok(from) = u32::try_from(cursor) else { return (0, Vec::new()) };
        let first_shard = usize::try_from(from >> (u32::BITS - SHARD_BITS)).unwrap_or(0);
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for shard in self.shards.iter().skip(first_shard) {
            let mut ordered: Vec<_> = shard.keys().map(|key| (position_of(key), key)).collect();
            ordered.retain(|(position, _)| *position >= from);
            ordered.sort_unstable();
            let mut last = None;
            for (position, key) in ordered {
                if (keys.len() >= count.max(1) || bytes >= bytes_max) && last != Some(position) {
                    return (u64::from(position), keys);
                }
                bytes += key.len();
                keys.push(key.clone());
                last = Some(position);
            }
        }
        (0, keys)
    }

    /// Iterates over all keys and values in an order that depends only on the contents.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.shards.iter().flat_map(|shard| shard.iter())
    }
}

/// Copies `value` to a buffer for `len` bytes and an eighth more. That makes the amortized cost of
/// an append independent of the value's size, and wastes less memory than doubling.
fn with_spare_capacity(value: &[u8], len: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(len + len / 8);
    buffer.extend_from_slice(value);
    buffer
}

fn shard_of(key: &[u8]) -> usize {
    crc32fast::hash(key) as usize % SHARD_COUNT
}

/// Returns a key's position in the order of [`Keyspace::scan`], with its shard in the high bits.
fn position_of(key: &[u8]) -> u32 {
    crc32fast::hash(key).rotate_right(SHARD_BITS)
}
