//! Encodes the examples in `docs/format.md` and compares them with the hex dumps on that page.
//!
//! Each dump is between `<!-- example: name -->` and `<!-- end -->`. If the format changes, the
//! test fails and prints the expected dump.

use bytes::Bytes;

use crate::{
    batch::{
        Format, HeaderParams, Op, PAGE, complete_header, digest, encode, encode_marker,
        end_mark::EndMark, marker_offset, state::LogState,
    },
    entry::{Entry, LogId},
    envelope::Encoding,
    group::index::{
        IndexRow, SegmentIndex, TermRun,
        file::{SegmentIdentity, encode as encode_index},
    },
    hard_state::HardState,
    segment::header::{BATCHES_OFFSET, Predecessor, SegmentHeader},
};

const LOG_ID: LogId = LogId(*b"0123456789abcdef");
const SALT: u64 = 0x1122_3344_5566_7788;
const PREDECESSOR_SALT: u64 = 0x99aa_bbcc_ddee_ff00;

fn check(name: &str, bytes: &[u8]) {
    let rows = bytes.chunks(16).enumerate().map(|(i, row)| {
        let hex: Vec<String> = row.iter().map(|b| format!("{b:02x}")).collect();
        format!("{:04x}  {}\n", i * 16, hex.join(" "))
    });
    let expected = format!("```\n{}```", rows.collect::<String>());
    // Read at run time, so that an edit of the page does not recompile the tests.
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/format.md");
    let document = std::fs::read_to_string(path).unwrap_or_else(|e| panic!("read {path}: {e}"));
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
