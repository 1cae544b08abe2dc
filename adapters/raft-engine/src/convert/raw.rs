//! Entries of an unknown type, as their encoded bytes.
//!
//! raft-engine returns entries only as protobuf messages, and panics unless their index is the
//! requested one. [`RawEntry`] therefore poses as a message, and is told its index in advance.

use std::{any::Any, cell::Cell, sync::LazyLock};

use protobuf::{
    Clear, CodedInputStream, CodedOutputStream, Message, ProtobufResult, UnknownFields,
    reflect::MessageDescriptor, well_known_types::Empty,
};

thread_local! {
    /// The index of the next entry that this thread decodes.
    static NEXT_INDEX: Cell<u64> = const { Cell::new(0) };
}

/// Announces that this thread decodes consecutive entries from `index` on.
pub(super) fn start_at(index: u64) {
    NEXT_INDEX.set(index);
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct RawEntry {
    pub(super) index: u64,
    pub(super) bytes: Vec<u8>,
    /// Supplies the parts of a message that are never used.
    empty: Empty,
}

impl raft_engine::MessageExt for RawEntry {
    type Entry = Self;

    fn index(entry: &Self) -> u64 {
        entry.index
    }
}

impl crate::MessageExt for RawEntry {
    type Entry = Self;

    fn index(entry: &Self) -> u64 {
        entry.index
    }
}

impl Clear for RawEntry {
    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Message for RawEntry {
    fn merge_from_bytes(&mut self, bytes: &[u8]) -> ProtobufResult<()> {
        self.index = NEXT_INDEX.replace(NEXT_INDEX.get().wrapping_add(1));
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn merge_from(&mut self, input: &mut CodedInputStream<'_>) -> ProtobufResult<()> {
        let mut bytes = Vec::new();
        while !input.eof()? {
            bytes.push(input.read_raw_byte()?);
        }
        self.merge_from_bytes(&bytes)
    }

    fn write_to_with_cached_sizes(&self, output: &mut CodedOutputStream<'_>) -> ProtobufResult<()> {
        output.write_raw_bytes(&self.bytes)
    }

    fn compute_size(&self) -> u32 {
        u32::try_from(self.bytes.len()).unwrap_or(u32::MAX)
    }

    fn get_cached_size(&self) -> u32 {
        self.compute_size()
    }

    fn is_initialized(&self) -> bool {
        true
    }

    fn descriptor(&self) -> &'static MessageDescriptor {
        self.empty.descriptor()
    }

    fn get_unknown_fields(&self) -> &UnknownFields {
        self.empty.get_unknown_fields()
    }

    fn mut_unknown_fields(&mut self) -> &mut UnknownFields {
        self.empty.mut_unknown_fields()
    }

    fn as_any(&self) -> &dyn Any {
        self
    }

    fn new() -> Self {
        Self::default()
    }

    fn default_instance() -> &'static Self {
        static DEFAULT: LazyLock<RawEntry> = LazyLock::new(RawEntry::default);
        &DEFAULT
    }
}
