//! Compares `docs/format.md` with the code: its examples, and the constants in its text.
//!
//! Each hex dump is between `<!-- example: name -->` and `<!-- end -->`. If the format changes, the
//! test fails and prints the expected dump or phrase.

use bytes::Bytes;

use crate::{
    batch::{
        self, BATCH_HEADER_LEN, Class, Format, HeaderParams, META_LEN_MAX, META_SLOTS_MAX, Op,
        PAGE, SECTION_HEADER_LEN, Slot, complete_header, digest, encode, encode_marker,
        end_mark::{END_MARK_LEN, EndMark},
        header_field, kind, marker_offset, section_field,
        state::LogState,
    },
    clients::losses::RECOVERY_SLOT,
    entry::{Entry, INDEX_MAX, LogId},
    envelope::{self, Codec, Encoding},
    group::index::{
        IndexRow, SegmentIndex, TermRun,
        file::{SegmentIdentity, encode as encode_index},
    },
    hard_state::{HardState, slots},
    segment::header::{self, BATCHES_OFFSET, Predecessor, SegmentHeader},
    snapshot::format as snapshot,
};

const LOG_ID: LogId = LogId(*b"0123456789abcdef");
const SALT: u64 = 0x1122_3344_5566_7788;
const PREDECESSOR_SALT: u64 = 0x99aa_bbcc_ddee_ff00;

/// Reads the page at run time, so that an edit of it does not recompile the tests.
fn page() -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/format.md");
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("read {path}: {e}"))
}

fn check(name: &str, bytes: &[u8]) {
    let rows = bytes.chunks(16).enumerate().map(|(i, row)| {
        let hex: Vec<String> = row.iter().map(|b| format!("{b:02x}")).collect();
        format!("{:04x}  {}\n", i * 16, hex.join(" "))
    });
    let expected = format!("```\n{}```", rows.collect::<String>());
    let document = page();
    let (_, rest) = document
        .split_once(&format!("<!-- example: {name} -->\n"))
        .unwrap_or_else(|| panic!("docs/format.md has no example {name}"));
    let (found, _) = rest.split_once("<!-- end -->").expect("each example has an end comment");
    assert!(found.trim() == expected, "docs/format.md must show for {name}:\n{expected}\n");
}

/// Completes the header of the first batch after the example marker.
fn complete_batch(bytes: &mut [u8]) {
    let digest = digest::of(SALT, &[bytes]);
    let offset = 12_376;
    let params = HeaderParams { salt: SALT, offset, seq: 8, durable: 7, marker: false, digest };
    complete_header(bytes, params);
}

#[test]
fn the_header_is_as_documented() {
    let header = SegmentHeader {
        log_id: LOG_ID,
        id: 2,
        salt: SALT,
        created: 1_700_000_000_000_000_000,
        batch_max: 131_072,
        predecessor: Some(Predecessor {
            id: 1,
            salt: PREDECESSOR_SALT,
            sealed_len: 12_288,
            last_seq: 7,
        }),
        initial_synced_len: 12_376,
        recycled: false,
        has_sound_rows: false,
        guards_end: false,
        has_digests: true,
        format: Format::SingleLog,
        encoding: Encoding::Plain,
    };
    check("header", &header.encode());
}

#[test]
fn a_batch_of_entries_is_as_documented() {
    let entries = [Entry::new(5, 3, "set x 1"), Entry::new(6, 3, Bytes::new())];
    let mut bytes = encode(&[Op::Entries(entries.as_slice().into())], 1 << 20)
        .expect("the batch is below the limit");
    complete_batch(&mut bytes);
    check("batch", &bytes);
}

#[test]
#[cfg(feature = "compression")]
fn a_packed_batch_is_as_documented() {
    use crate::batch::groups::write::{GroupOps, encode_groups, relink};

    let entries = [Entry::new(5, 3, "set x 1;".repeat(64))];
    let hard_state = HardState { term: 3, vote: Some(1), commit: 4 };
    let ops = [Op::Entries(entries.as_slice().into()), Op::HardState(hard_state)];
    let part = GroupOps { number: 300, created: None, ops: &ops, is_destroyed: false };
    let compressor = crate::envelope::BlockCompressor::default();
    let batch = encode_groups(&[part], 1 << 20, Some(&compressor));
    let mut bytes = batch.expect("the batch is below the limit").into_vec();
    relink(&mut bytes, |_| 2);
    complete_batch(&mut bytes);
    check("packed batch", &bytes);
}

#[test]
#[cfg(feature = "compression")]
fn a_batch_with_envelopes_is_as_documented() {
    let mut options = crate::Options::new().compression(true);
    options.envelope.creates_envelopes = true;
    let codec = crate::envelope::Codec::create(&options.envelope, LOG_ID).expect("needs no key");
    let entries = [Entry::new(5, 3, "set x 1"), Entry::new(6, 3, Bytes::new())];
    let op = Op::Entries(entries.as_slice().into());
    let mut stored = Vec::new();
    op.push_stored(&codec, LOG_ID, &mut stored).expect("needs no random bytes");
    let mut bytes = encode(&stored, 1 << 20).expect("the batch is below the limit");
    complete_batch(&mut bytes);
    check("compressed batch", &bytes);
}

#[test]
fn a_marker_is_as_documented() {
    let hard_state = HardState { term: 3, vote: Some(1), commit: 4 };
    let state = LogState { hard_state, ..LogState::new(5) };
    let mut bytes = encode_marker(&state);
    let offset = marker_offset(BATCHES_OFFSET + 224);
    assert_eq!(offset, 3 * PAGE);
    let digest = digest::of(SALT, &[&bytes]);
    complete_header(
        &mut bytes,
        HeaderParams { salt: SALT, offset, seq: 7, durable: 7, marker: true, digest },
    );
    // `docs/format.md` uses the end of this marker as the initial synced length and the next batch
    // offset.
    assert_eq!(offset + bytes.len() as u64, 12_376);
    check("marker", &bytes);
}

#[test]
fn an_end_mark_is_as_documented() {
    // The mark follows the 112-byte batch at offset 12376 and the 40-byte zero header.
    check("end mark", &EndMark { seq: 8 }.encode(SALT, 12_376 + 112 + 40));
}

#[test]
fn an_index_file_is_as_documented() {
    let identity =
        SegmentIdentity { log_id: LOG_ID, id: 1, salt: PREDECESSOR_SALT, end: 12_288, last_seq: 7 };
    let index = SegmentIndex {
        rows: vec![IndexRow { first: 1, offset: 8448, bytes: 300, lone: None }],
        runs: vec![TermRun { first: 1, term: 2, tag: 0 }],
        next: 5,
        lowest_truncation: None,
        refills: Vec::new(),
        rewritten: Vec::new(),
    };
    check("index", &encode_index(&identity, &index));
}

/// Panics unless the page has each of `phrases`.
fn check_phrases(phrases: &[String]) {
    let page = page();
    let missing: Vec<_> = phrases.iter().filter(|phrase| !page.contains(*phrase)).collect();
    assert!(missing.is_empty(), "docs/format.md must say: {missing:#?}");
}

/// Writes a number that is close to 2⁶⁴ as the page does.
fn near_max(number: u64) -> String {
    format!("2⁶⁴ − {}", u64::MAX - number + 1)
}

#[test]
fn the_section_kinds_are_as_documented() {
    let kinds = [
        (kind::ENTRIES, "Entries"),
        (kind::HARD_STATE, "HardState"),
        (kind::META, "Meta"),
        (kind::TRUNCATE_FROM, "TruncateFrom"),
        (kind::TRIM_BEFORE, "TrimBefore"),
        (kind::RESET, "Reset"),
        (kind::SNAPSHOT_MARK, "SnapshotMark"),
        (kind::REFILL, "Refill"),
        (kind::STATE, "State"),
        (kind::ACKNOWLEDGE_LOSS, "AcknowledgeLoss"),
        (kind::CREATE, "Create"),
        (kind::DESTROY, "Destroy"),
        (kind::REWRITE, "Rewrite"),
        (kind::REWRITE_LOST, "RewriteLost"),
        (kind::SUMMARY, "Summary"),
        (kind::PACKED, "Packed"),
        (kind::SLOT_PATCH, "SlotPatch"),
    ];
    check_phrases(&kinds.map(|(number, name)| format!("**{number} {name}**")));
    check_phrases(&[
        format!("**{:#x} Filler**", kind::FILLER),
        format!("A kind with bit {} set has no body", kind::SKIPPABLE.ilog2()),
    ]);
}

#[test]
fn the_feature_bits_are_as_documented() {
    let envelopes = envelope::ENVELOPES.ilog2();
    let encrypted = envelope::ENCRYPTED.ilog2();
    check_phrases(&[
        format!("Bit {} is set if the directory [has groups]", header::GROUPS.ilog2()),
        format!("bits {envelopes} and {encrypted} give its [mode]"),
        format!("| LZ4-envelope | {envelopes} | An unencrypted"),
        format!("| Encrypted | {envelopes} and {encrypted} |"),
        format!("Bit {encrypted} is set if the file is [encrypted]"),
        format!("bit {} allows [packed batches]", envelope::PACKED.ilog2()),
        format!("bit {} is set if the batches have [digests]", header::DIGESTS.ilog2()),
        format!("Bit {} is set in a marker", batch::MARKER.ilog2()),
    ]);
}

#[test]
fn the_offsets_in_a_batch_are_as_documented() {
    let fields = [
        (header_field::MAGIC, "Magic"),
        (header_field::CRC, "Header CRC"),
        (header_field::SECTIONS_LEN, "S:"),
        (header_field::BODY_LEN, "B:"),
        (header_field::SEQ, "[Sequence number]"),
        (header_field::DURABLE, "`durable`"),
        (section_field::KIND, "Kind"),
        (section_field::FLAGS, "Flags"),
        (section_field::LEN, "L:"),
        (section_field::GROUP, "Group"),
        (section_field::LINK, "**Link**"),
    ];
    check_phrases(&fields.map(|(at, name)| format!("| {} | u{} | {name}", at.start, 8 * at.len())));
    let digest = header_field::DIGEST;
    check_phrases(&[
        format!("| {} | u8 | Flags", header_field::FLAGS),
        format!("| {} | {} bytes | The [digest]", digest.start, digest.len()),
        format!("`{:#X} XOR high32", batch::MAGIC),
    ]);
}

#[test]
fn the_lengths_and_limits_are_as_documented() {
    let mib = |bytes: u64| bytes >> 20;
    check_phrases(&[
        format!("A *page* is {PAGE} bytes"),
        format!("Major version: {}", header::FORMAT_MAJOR),
        format!("The {}-byte header is stored at offset 0", header::HEADER_LEN),
        format!("followed by batches from offset {BATCHES_OFFSET}"),
        format!(" header ({BATCH_HEADER_LEN}) · sections"),
        format!("Each section starts with a {SECTION_HEADER_LEN}-byte header"),
        format!("a {END_MARK_LEN}-byte end mark"),
        format!("at most {} KiB together, in a block", batch::BLOCK_LEN >> 10),
        format!("in a block of at most {} MiB", crate::envelope::LONG_BLOCK_LEN_MAX >> 20),
        format!("the preceding {},000 batches", batch::groups::IDLE_SEQS / 1000),
        format!(" header ({}) · metadata", snapshot::HEADER_LEN),
        format!("The **trailer** is the last {} bytes", snapshot::TRAILER_LEN),
        format!("| Index | {} |", near_max(INDEX_MAX)),
        format!("at most {} GiB. Copied", crate::options::SEGMENT_SIZE_MAX >> 30),
        format!("A writer uses at most {} MiB", mib(header::BATCH_LEN_MAX)),
        format!("| Slots | {META_SLOTS_MAX} per group, of {META_LEN_MAX} bytes"),
        format!("with the first marker | {} MiB", mib(Format::Groups.state_len_max())),
        format!("| Snapshot chunk | {} MiB", mib(snapshot::CHUNK_MAX.into())),
        format!("| Snapshot metadata | {} KiB", snapshot::SNAPSHOT_META_MAX >> 10),
    ]);
}

#[test]
fn the_numbers_of_the_slot_classes_are_as_documented() {
    /// The class follows the key in a Meta section.
    const CLASS_OFFSET: usize = BATCH_HEADER_LEN + SECTION_HEADER_LEN + 8;
    let [ordered, promise] = [Class::Ordered, Class::Promise].map(|class| {
        let value = slot(7, class, &[]).value;
        encode(&[Op::Meta { key: 7, class, value }], 1 << 20).expect("it is short")[CLASS_OFFSET]
    });
    check_phrases(&[
        format!("*ordered slot* (class {ordered})"),
        format!("*promise slot* (class {promise})"),
        format!("{ordered} for ordered or {promise} for promise"),
    ]);
}

#[test]
fn the_slots_that_record_a_lost_vote_are_as_documented() {
    check_phrases(&[
        format!("the byte `{:02x}` in one of these slots", slots::VOTE_IN_DOUBT[0]),
        format!("| {}, a promise slot |", slots::ABSTAIN_SLOT),
        format!("| {}, an ordered slot |", near_max(RECOVERY_SLOT)),
        format!("Slots {} and {} are ordered", slots::NODE_SLOT, slots::FIRST_MEMBERS_SLOT),
        format!("promise slot {} takes its place", slots::REPAIRED_SLOT),
    ]);
}

fn slot(key: u64, class: Class, value: &'static [u8]) -> Slot {
    Slot::encode(&Codec::default(), LOG_ID, key, class, &value.into()).expect("it is plain")
}
