//! The batch that an application builds. It is checked against the regions only when it is written.

use std::ops::Range;

use hardlog::types::INDEX_MAX;
use protobuf::Message;
use smallvec::SmallVec;

use crate::{Error, MessageExt, ProtobufCodec, Result, ValueCodec, codec::CodecOf};

/// The log's limit for one batch.
pub(crate) const BATCH_LEN_MAX: usize = 512 << 20;
/// An emptied batch keeps at most this much memory for payloads, and for values.
const KEPT_CAPACITY_MAX: usize = 8 << 20;
/// The approximate bytes that the log adds to a batch, an item and an entry.
const BATCH_OVERHEAD: usize = 40;
const ITEM_OVERHEAD: usize = 48;
const ENTRY_OVERHEAD: usize = 8;
/// raft-engine reserves this key, so no application has used it.
pub(crate) const RESERVED_KEY: &[u8] = b"__\x01";

/// An operation on a whole region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Removes the region with its entries and key-values.
    Clean,
    /// Removes the entries before an index.
    Compact {
        /// The first index to keep.
        index: u64,
    },
}

/// Changes to any number of regions, which [`Engine::write`](crate::Engine::write) applies
/// atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogBatch {
    /// This and `ends` need no allocation for a few entries and a put.
    pub(crate) items: SmallVec<Item, 2>,
    /// The encoded entries of all items.
    pub(crate) payloads: Vec<u8>,
    /// The offset in `payloads` at which each entry ends.
    pub(crate) ends: SmallVec<usize, 4>,
    /// Copies of all keys and values. To free the caller's vectors at once is cheaper than to free
    /// them together later, because the allocator then reuses them for the next put.
    pub(crate) values: Vec<u8>,
}

/// One change to a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) region: u64,
    pub(crate) change: Change,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// At least one entry, from the index `first` on. `ends` is a range of `LogBatch::ends`.
    Entries {
        first: u64,
        ends: Range<usize>,
    },
    /// A put or a deletion, with ranges of `LogBatch::values`.
    Key {
        key: Range<usize>,
        value: Option<Range<usize>>,
    },
    Command(Command),
}

impl LogBatch {
    /// Creates an empty batch with room for `cap` changes.
    #[must_use]
    pub fn with_capacity(cap: usize) -> Self {
        Self { items: SmallVec::with_capacity(cap), ..Self::default() }
    }

    /// Appends protobuf entries to a region. They replace its entries from the first one's index
    /// on.
    ///
    /// # Errors
    /// `InvalidArgument` unless the indexes are consecutive; `Full` if the batch would exceed
    /// 512 MiB; those of the codec. The batch is then unchanged.
    pub fn add_entries<M: MessageExt>(
        &mut self,
        region_id: u64,
        entries: &[M::Entry],
    ) -> Result<()> {
        self.add_entries_with::<M, ProtobufCodec>(region_id, entries)
    }

    /// Like [`Self::add_entries`], with the codec `C`.
    ///
    /// # Errors
    /// As [`Self::add_entries`].
    pub fn add_entries_with<M: MessageExt<C>, C>(
        &mut self,
        region_id: u64,
        entries: &[M::Entry],
    ) -> Result<()> {
        let Some(first) = entries.first().map(M::index) else { return Ok(()) };
        let start = self.ends.len();
        let payloads_len = self.payloads.len();
        self.ends.reserve(entries.len());
        let added = entries.iter().zip(0..).try_for_each(|(entry, position)| {
            check_index(region_id, M::index(entry), first.saturating_add(position))?;
            CodecOf::<M, C>::encode_to(entry, &mut self.payloads)?;
            self.ends.push(self.payloads.len());
            if self.payloads.len() > BATCH_LEN_MAX { Err(Error::Full) } else { Ok(()) }
        });
        if added.is_ok() {
            self.push(region_id, Change::Entries { first, ends: start..self.ends.len() });
        } else {
            self.payloads.truncate(payloads_len);
            self.ends.truncate(start);
        }
        added
    }

    /// Appends an entry that is already encoded.
    #[cfg(feature = "convert")]
    pub(crate) fn add_encoded(&mut self, region: u64, index: u64, entry: &[u8]) -> Result<()> {
        check_index(region, index, index)?;
        let start = self.ends.len();
        self.payloads.extend_from_slice(entry);
        self.ends.push(self.payloads.len());
        match self.items.last_mut() {
            Some(Item { region: last, change: Change::Entries { first, ends } })
                if *last == region && *first + ends.len() as u64 == index =>
            {
                ends.end += 1;
            }
            _ => self.push(region, Change::Entries { first: index, ends: start..start + 1 }),
        }
        Ok(())
    }

    /// Adds a command for a region.
    pub fn add_command(&mut self, region_id: u64, cmd: Command) {
        self.push(region_id, Change::Command(cmd));
    }

    /// Sets a key of a region.
    ///
    /// # Errors
    /// `InvalidArgument` for the key `__\x01`, which raft-engine reserves.
    pub fn put(&mut self, region_id: u64, key: Vec<u8>, value: Vec<u8>) -> Result<()> {
        if key == RESERVED_KEY {
            let key = key.escape_ascii();
            return Err(Error::InvalidArgument(format!(
                "cannot put the key \"{key}\" in region {region_id}: it is reserved; use another"
            )));
        }
        self.values.reserve(key.len() + value.len());
        let key = self.copy(&key);
        let value = Some(self.copy(&value));
        self.push(region_id, Change::Key { key, value });
        Ok(())
    }

    /// Sets a key of a region to a protobuf message.
    ///
    /// # Errors
    /// As [`Self::put`]; `Protobuf`.
    pub fn put_message<S: Message>(&mut self, region_id: u64, key: Vec<u8>, s: &S) -> Result<()> {
        self.put_value::<ProtobufCodec, S>(region_id, key, s)
    }

    /// Like [`Self::put_message`], with the codec `C`.
    ///
    /// # Errors
    /// As [`Self::put`]; those of the codec.
    pub fn put_value<C: ValueCodec<S>, S>(
        &mut self,
        region_id: u64,
        key: Vec<u8>,
        v: &S,
    ) -> Result<()> {
        self.put(region_id, key, C::encode_to_vec(v)?)
    }

    /// Removes a key of a region.
    pub fn delete(&mut self, region_id: u64, key: Vec<u8>) {
        let key = self.copy(&key);
        self.push(region_id, Change::Key { key, value: None });
    }

    /// Moves the changes of `rhs` to the end of this batch.
    ///
    /// # Errors
    /// `Full` if the entries would exceed 512 MiB. Both batches are then unchanged.
    pub fn merge(&mut self, rhs: &mut Self) -> Result<()> {
        let offset = self.payloads.len();
        if offset + rhs.payloads.len() > BATCH_LEN_MAX {
            return Err(Error::Full);
        }
        let shift = |range: &mut Range<usize>, by: usize| *range = range.start + by..range.end + by;
        for item in &mut rhs.items {
            match &mut item.change {
                Change::Entries { ends, .. } => shift(ends, self.ends.len()),
                Change::Key { key, value } => {
                    value.iter_mut().chain([key]).for_each(|it| shift(it, self.values.len()));
                }
                Change::Command(_) => {}
            }
        }
        self.items.append(&mut rhs.items);
        self.ends.extend(rhs.ends.iter().map(|end| offset + end));
        self.payloads.extend_from_slice(&rhs.payloads);
        self.values.extend_from_slice(&rhs.values);
        rhs.clear();
        Ok(())
    }

    /// Returns whether the batch has no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Estimates the bytes that the batch takes in the log. It is 0 only for an empty batch.
    #[must_use]
    pub fn approximate_size(&self) -> usize {
        if self.is_empty() {
            return 0;
        }
        let overhead = self.items.len() * ITEM_OVERHEAD + self.ends.len() * ENTRY_OVERHEAD;
        BATCH_OVERHEAD + overhead + self.payloads.len() + self.values.len()
    }

    pub(crate) fn clear(&mut self) {
        self.items.clear();
        self.ends.clear();
        self.payloads.clear();
        self.payloads.shrink_to(KEPT_CAPACITY_MAX);
        self.values.clear();
        self.values.shrink_to(KEPT_CAPACITY_MAX);
    }

    /// Appends a key or a value to `values`, and returns its place there.
    fn copy(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.values.len();
        self.values.extend_from_slice(bytes);
        start..self.values.len()
    }

    #[inline]
    fn push(&mut self, region: u64, change: Change) {
        self.items.push(Item { region, change });
    }
}

pub(crate) fn check_index(region: u64, index: u64, expected: u64) -> Result<()> {
    let why = match index {
        _ if index != expected => format!("the next index is {expected}; add them in order"),
        0..=INDEX_MAX => return Ok(()),
        _ => format!("the largest index is {INDEX_MAX}"),
    };
    Err(Error::InvalidArgument(format!("cannot add entry {index} to region {region}: {why}")))
}
