//! Annotates the fields of a batch: header, sections, bodies and padding. Lengths read from the
//! file are untrusted and are applied only within the bytes that were read.

use std::io;

use super::{DeclaredBody, Field, FieldCollector, packed};
use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, SECTION_HEADER_LEN, header_field, is_zero, kind, magic_at,
        pad8,
    },
    entry::Index,
    envelope::Mode,
    fs::File,
    segment::{read_up_to, scan::ReadContext},
};

/// The maximum number of bytes read for one batch. Fields beyond it are shown as cut off.
const READ_MAX: usize = 1 << 20;
/// The maximum number of entries shown per section.
const ENTRIES_MAX: u64 = 1000;

/// Interprets the bytes at `offset` as a batch.
pub(super) fn fields(
    file: &dyn File,
    context: Option<ReadContext>,
    offset: u64,
) -> io::Result<Vec<Field>> {
    let available = usize::try_from(file.len()?.saturating_sub(offset)).unwrap_or(usize::MAX);
    let bytes = read_up_to(file, offset, available.min(READ_MAX))?;
    let salt = context.map(|context| context.salt);
    let has_links = context.is_some_and(|context| context.format.records_writers());
    let link_name = if has_links { "link" } else { "reserved" };
    let header = BatchHeader::peek_any(&bytes);
    let mut at = FieldCollector { bytes: &bytes, offset, ..FieldCollector::default() };
    at.out.push(Field::title(offset, "batch"));
    if is_zero(bytes.get(..BATCH_HEADER_LEN).unwrap_or_default()) {
        at.push(BATCH_HEADER_LEN, "zero head", "nothing was written here", None);
        return Ok(at.out);
    }
    let has_magic = salt.map(|salt| at.peek(0, 4) == u64::from(magic_at(salt, offset)));
    let says = match has_magic {
        Some(true) => "valid for this offset",
        Some(false) => "invalid for a batch at this offset",
        None => "cannot be checked without a header",
    };
    at.push(4, "magic", says, has_magic);
    let sums = header.zip(salt).and_then(|(header, salt)| header.checksums(&bytes, salt, offset));
    at.crc("head CRC", sums.map(|(_, computed)| computed));
    let sections_len = at.number(4, "sections, bytes");
    let bodies_len = at.number(4, "bodies, bytes");
    at.numbers(8, &["sequence", "durable"]);
    flags_and_digest(&mut at, context, &bytes);
    let limit = context.map_or(u64::MAX, |context| context.len_max(at.bytes));
    let total = pad8(BATCH_HEADER_LEN) as u64 + sections_len + bodies_len;
    if total > limit {
        let says = format!("{total} bytes, above this segment's limit of {limit}");
        at.out.push(Field { says, good: Some(false), ..Field::title(offset, "length") });
        return Ok(at.out);
    }
    let mut left = sections_len;
    let is_packed = at.peek(0, 2) == u64::from(kind::PACKED);
    while left >= SECTION_HEADER_LEN as u64 && at.bytes.len() >= SECTION_HEADER_LEN {
        left = left.saturating_sub(section(&mut at, left, link_name));
    }
    if left > 0 {
        at.push(usize::try_from(left).unwrap_or(usize::MAX), "no section", "", Some(false));
    }
    for DeclaredBody { name, len, crc } in std::mem::take(&mut at.bodies) {
        at.body(usize::try_from(len).unwrap_or(usize::MAX), &name, crc);
    }
    if is_packed {
        packed::bodies(&mut at, &bytes, usize::try_from(bodies_len).unwrap_or(usize::MAX));
    }
    let end = offset + total;
    if let Some(padding) = usize::try_from(end.next_multiple_of(8) - end).ok().filter(|n| *n > 0) {
        at.push(padding, "padding", "zeros to a multiple of 8", Some(at.peek(0, padding) == 0));
    }
    Ok(at.out)
}

/// Annotates the last word of the header. `batch` starts with that header, and may be cut off.
fn flags_and_digest(at: &mut FieldCollector<'_>, context: Option<ReadContext>, batch: &[u8]) {
    let digest_len = header_field::DIGEST.len();
    // Without a segment header, only the field itself shows whether there is a digest.
    let has_digest = context.map_or(at.peek(1, digest_len) != 0, |context| context.has_digests);
    let len = if has_digest { 1 } else { 1 + digest_len };
    match at.peek(0, len) {
        0 => at.push(len, "flags", "0", Some(true)),
        1 => at.push(len, "flags", "1: a marker", Some(true)),
        other => at.push(len, "flags", &format!("{other:#x}: unknown flags"), Some(false)),
    }
    if !has_digest {
        return;
    }
    let matches = context.zip(BatchHeader::peek_any(batch)).and_then(|(context, header)| {
        Some(context.matches_digest(&header, batch.get(..header.len())?))
    });
    let says = match matches {
        Some(true) => "matches the batch",
        Some(false) => "does not match the batch",
        None => "not checked",
    };
    at.push(digest_len, "digest", says, matches);
}

/// Annotates one section of at most `left` bytes. Returns the number of bytes consumed.
/// `link_name` labels the last field of its header, which only the multi-group format uses.
fn section(at: &mut FieldCollector<'_>, left: u64, link_name: &str) -> u64 {
    let begins = at.offset;
    let kind = u16::try_from(at.peek(0, 2)).unwrap_or(u16::MAX);
    let len = at.peek(4, 4);
    at.out.push(Field::title(begins, format!("section: {}", kind_name(kind))));
    let is_unknown = kind_name(kind) == "unknown" && kind & kind::SKIPPABLE == 0;
    at.push(2, "kind", &kind.to_string(), is_unknown.then_some(false));
    at.number(2, "flags");
    at.numbers(4, &["length", "group"]);
    at.number(4, link_name);
    let len = usize::try_from(len.min(left - SECTION_HEADER_LEN as u64)).unwrap_or(usize::MAX);
    let (content, after) = at.bytes.split_at(len.min(at.bytes.len()));
    at.bytes = content;
    contents(at, kind);
    at.rest("more");
    at.bytes = after;
    at.offset - begins
}

fn kind_name(kind: u16) -> &'static str {
    match kind {
        kind::ENTRIES => "entries",
        kind::HARD_STATE => "hard state",
        kind::META => "meta",
        kind::TRUNCATE_FROM => "truncate from",
        kind::TRIM_BEFORE => "trim before",
        kind::RESET => "reset",
        kind::SNAPSHOT_MARK => "snapshot mark",
        kind::REFILL => "refill",
        kind::STATE => "state",
        kind::ACKNOWLEDGE_LOSS => "acknowledge loss",
        kind::CREATE => "create",
        kind::DESTROY => "destroy",
        kind::REWRITE => "carry",
        kind::REWRITE_LOST => "carry lost",
        kind::SUMMARY => "summary",
        kind::PACKED => "packed",
        kind::SLOT_PATCH => "slot patch",
        _ => "unknown",
    }
}

/// Only a compressed or encrypted log ends a section with a plaintext checksum.
fn contents(at: &mut FieldCollector<'_>, kind: u16) {
    match kind {
        kind::ENTRIES | kind::REWRITE => entries(at),
        kind::CREATE => at.numbers(8, &["key", "first index"]),
        kind::REWRITE_LOST => {
            id(at);
            at.numbers(4, &["CRC", "is the CRC known"]);
            at.rest("plaintext checksum");
        }
        kind::SUMMARY => summary(at),
        kind::PACKED => packed::contents(at, kind_name),
        kind::HARD_STATE => at.numbers(8, &["term", "vote", "commit", "has a vote"]),
        kind::META => slot(at),
        kind::TRUNCATE_FROM => at.numbers(8, &["first index dropped"]),
        kind::TRIM_BEFORE | kind::RESET => {
            at.numbers(8, &["new first index", "id before it is known", "its term", "its tag"])
        }
        kind::SNAPSHOT_MARK => mark(at),
        kind::REFILL => {
            let index = id(at);
            let crc = at.number(4, "CRC");
            let len = at.number(4, "length");
            at.rest("plaintext checksum");
            at.bodies.push(DeclaredBody { name: format!("entry {index}, its bytes"), len, crc });
        }
        kind::STATE => state(at),
        _ => {}
    }
}

fn summary(at: &mut FieldCollector<'_>) {
    at.numbers(8, &["sequence of the marker before", "oldest segment that counts"]);
    at.numbers(4, &["number of the next group", "speaks of all groups"]);
    for _ in 0..ENTRIES_MAX.min(at.bytes.len() as u64 / 8) {
        at.numbers(4, &["group that wrote", "so many sequences ago"]);
    }
}

fn id(at: &mut FieldCollector<'_>) -> Index {
    let index = at.number(8, "index");
    at.numbers(8, &["term", "tag"]);
    index
}

fn mark(at: &mut FieldCollector<'_>) {
    id(at);
    at.number(8, "snapshot file, bytes");
    at.declared_crc("snapshot file, CRC");
    at.number(4, "reserved");
}

fn slot(at: &mut FieldCollector<'_>) {
    let key = at.number(8, "key");
    at.number(4, "class (1 is a promise)");
    let crc = at.number(4, "CRC");
    let len = at.number(4, "length");
    at.number(4, "reserved");
    at.bodies.push(DeclaredBody { name: format!("slot {key}, its value"), len, crc });
}

fn entries(at: &mut FieldCollector<'_>) {
    let first = id(at);
    let count = at.number(4, "count");
    let checksum_len = match at.number(4, "codec") {
        1 => Mode::Compressed.checksum_len(),
        2 => Mode::Encrypted.checksum_len(),
        _ => 0,
    };
    let mut begins = 0;
    for i in 0..count.min(ENTRIES_MAX) {
        if at.bytes.is_empty() {
            break;
        }
        let name = format!("entry {}", first.saturating_add(i));
        let end = at.number(4, &format!("{name}: end"));
        let crc = at.declared_crc(&format!("{name}: CRC"));
        let len = end.saturating_sub(begins);
        at.bodies.push(DeclaredBody { name: format!("{name}, its bytes"), len, crc });
        begins = end;
    }
    // The plaintext checksums follow the whole table, which may not have been shown in full.
    for i in (0..count).take_while(|_| checksum_len > 0 && count <= ENTRIES_MAX) {
        let name = format!("entry {}: plain sum", first.saturating_add(i));
        at.raw(checksum_len, &name);
    }
}

fn state(at: &mut FieldCollector<'_>) {
    at.numbers(8, &["present, bits", "first index", "next index"]);
    at.numbers(8, &["term before the window", "tag before the window"]);
    at.numbers(8, &["term of the last entry", "tag of the last entry"]);
    at.numbers(8, &["term", "vote", "commit"]);
    mark(at);
    at.number(8, "maybe lost from");
    at.raw(32, "reserved");
    let slots = at.number(4, "metadata slots");
    at.number(4, "reserved");
    for _ in 0..slots.min(crate::batch::META_SLOTS_MAX as u64) {
        slot(at);
    }
}
