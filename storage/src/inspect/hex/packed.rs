//! Annotates the content of a Packed section, and the blocks that it describes.

use super::{Field, FieldCollector};
use crate::batch::{
    compact::CompactSection,
    packed::{BLOCK_ROW_LEN, Blocks},
};

/// Annotates the block table and the compact sections. Their integers have a variable length, so
/// each section is one field.
pub(super) fn contents(at: &mut FieldCollector<'_>, kind_name: fn(u16) -> &'static str) {
    at.number(4, "slot values, bytes");
    let count = at.number(4, "blocks");
    for block in 0..count {
        if at.bytes.len() < BLOCK_ROW_LEN {
            return;
        }
        at.number(4, &format!("block {block}: plain end"));
        at.number(4, &format!("block {block}: stored end"));
        at.declared_crc(&format!("block {block}: CRC"));
    }
    let mut owner = None;
    while let Some(section) = CompactSection::split(at.bytes, owner) {
        owner = Some(section.owner);
        let says = format!("group {}, link {}", section.owner.number, section.owner.link);
        let name = format!("compact section: {}", kind_name(section.kind));
        at.push(at.bytes.len() - section.rest.len(), &name, &says, None);
    }
}

/// Annotates the `len` bytes of bodies of the packed batch that starts `batch`.
pub(super) fn bodies(at: &mut FieldCollector<'_>, batch: &[u8], len: usize) {
    let blocks = Blocks::of(batch);
    if blocks.is_empty() {
        return at.raw(len, "slot values and payloads");
    }
    let values_len = len.saturating_sub(blocks.iter().map(|block| block.stored.len()).sum());
    if values_len > 0 {
        at.raw(values_len, "slot values");
    }
    for (number, block) in blocks.iter().enumerate() {
        if at.bytes.is_empty() {
            let says = "cut off".to_owned();
            return at.out.push(Field { says, ..Field::title(at.offset, "further blocks") });
        }
        let name = format!("block {number}, {} bytes of payloads", block.plain.len());
        at.body(block.stored.len(), &name, block.crc.into());
    }
}
