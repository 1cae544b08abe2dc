//! Checks the bytes after the last readable batch of a queue.
//!
//! raft-engine discards them. That is harmless for a torn write and for the old contents of a
//! recycled file, but corruption loses synced batches.

use super::{
    error::{Result, SourceError},
    file::{CHECKSUM_LEN, Header, Reader, decode_footer},
};

/// Fails if the data from `offset` on may include a synced batch.
///
/// # Errors
/// `Corrupt`, `LastBatchDamaged`; `Io`.
pub(super) fn check(reader: &mut Reader, offset: u64) -> Result<()> {
    let tail = reader.read(offset, u64::MAX)?;
    let file = reader.path.clone();
    let own = reader.signature;
    // Preallocated zeros may follow the data.
    let data_len = tail.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let is_intact = |bytes: &[u8]| {
        let header = Header::decode(bytes).filter(|header| header.is_valid(bytes.len() as u64));
        header.is_some_and(|header| signature(bytes, header.footer_offset, header.len) == Some(own))
    };
    if (1..data_len).any(|start| is_intact(&tail[start..])) {
        return Err(SourceError::Corrupt { file, offset });
    }
    let Some(Header { len, footer_offset, .. }) = Header::decode(&tail) else { return Ok(()) };
    let is_whole = match signature(&tail, footer_offset, len) {
        Some(found) if found == own => true,
        // The new batches of a recycled file end where an old one starts.
        Some(found) if (1..own).contains(&found) => false,
        // A write that was cut short ends earlier than either field of its header says, and the old
        // contents of a recycled file end later. The checksum may end in zeros.
        _ => (data_len..data_len + CHECKSUM_LEN)
            .filter(|end| data_len > 0 && *end <= tail.len())
            .map(|end| end as u64)
            .any(|end| end == len || signature(&tail, footer_offset, end) == Some(own)),
    };
    if is_whole { Err(SourceError::LastBatchDamaged { file, offset }) } else { Ok(()) }
}

/// The signature of the footer from `start` to `end`, if there is one.
fn signature(batch: &[u8], start: u64, end: u64) -> Option<u64> {
    let footer = batch.get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)?;
    decode_footer(footer).map(|(_, signature)| signature)
}
