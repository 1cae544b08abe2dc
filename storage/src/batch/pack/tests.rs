use super::*;
use crate::{
    Class, Entry, EntryId, HardState, Mode, SnapshotMark,
    batch::{
        BatchHeader, DecodeError, Format, GroupSections, Op, Payloads, Section,
        change::{AppendedRun, Change, changes_of_ops},
        filter::filter_sections,
        groups::{
            NewGroup,
            write::{GroupOps, encode_groups, relink},
        },
        packed::Blocks,
        slot_patch::SlotPatch,
        slot_value::SlotValue,
    },
    envelope::Settings,
    fs::sim::Rng,
};

fn text(index: u64, len: usize) -> Vec<u8> {
    format!(r#"{{"key":{index},"state":"open"}}"#).bytes().cycle().take(len).collect()
}

fn noise(rng: &mut Rng, len: usize) -> Vec<u8> {
    (0..len).map(|_| rng.next_u64().to_le_bytes()[0]).collect()
}

/// Returns an operation of any kind, with integers of any width.
fn random_op(rng: &mut Rng, lens: &[usize]) -> Op<'static> {
    let mut word = || rng.next_u64() >> 1 >> rng.below(64);
    let id = EntryId { index: word(), term: word(), tag: word() };
    let entry = |rng: &mut Rng, n: u64| {
        let len = lens[rng.below(lens.len())];
        let payload = if rng.below(4) == 0 { noise(rng, len) } else { text(n, len) };
        Entry::with_id(EntryId { index: id.index + n, ..id }, payload)
    };
    match rng.below(16) {
        0 => Op::HardState(HardState { term: id.term, vote: Some(u64::MAX), commit: id.index }),
        1 => {
            let value = SlotValue::copy_of(&text(id.index, rng.below(100)));
            Op::Meta { key: u64::MAX - id.tag, class: Class::Promise, value }
        }
        2 => Op::TruncateFrom(id.index),
        3 => Op::TrimBefore { first: id.index + 1, prev: Some(id) },
        4 => Op::Reset { first: id.index, prev: None },
        5 => Op::SnapshotMark(SnapshotMark { id, size: id.tag, crc: u32::MAX }),
        6 => Op::Refill(entry(rng, 0)),
        8..12 => {
            let value =
                [text(1, rng.below(3) * 20), noise(rng, (id.index % 30) as usize), text(2, 9)];
            let class = if rng.below(8) == 0 { Class::Promise } else { Class::Ordered };
            Op::Meta { key: id.term % 8 / 7, class, value: SlotValue::copy_of(&value.concat()) }
        }
        7 => Op::AcknowledgeLoss,
        _ => {
            let count = 1 + rng.below(5) as u64;
            Op::Entries((0..count).map(|n| entry(rng, n)).collect::<Vec<_>>().into())
        }
    }
}

const fn has_long_blocks(seed: u64) -> bool {
    seed >= 400
}

/// Encodes the same random operations as an ordinary batch, and with a compressor.
fn random_batches(seed: u64, lens: &[usize]) -> [Vec<u8>; 2] {
    let rng = &mut Rng::new(seed);
    let ops: Vec<Vec<_>> = (0..=rng.below(6))
        .map(|_| (0..=rng.below(4)).map(|_| random_op(rng, lens)).collect())
        .collect();
    let parts = (1..).zip(&ops).map(|(n, ops): (u32, _)| GroupOps {
        number: n << (5 * (n - 1)),
        created: (n == 2).then_some(NewGroup { key: u64::MAX, first: 1 }),
        ops,
        is_destroyed: n == 3,
    });
    let parts: Vec<_> = parts.collect();
    let settings = Settings { has_long_blocks: has_long_blocks(seed), ..Settings::default() };
    [None, Some(&BlockCompressor::new(&settings))].map(|compressor| {
        let mut batch = encode_groups(&parts, u64::MAX, compressor).unwrap();
        batch.places.link(&mut batch.copied, |at| !parts[at].number);
        let mut located = Vec::new();
        let mut locate = batch.places.run_locator(&batch.copied);
        for part in &parts {
            for change in changes_of_ops(part.ops).iter_mut() {
                let Change::Entries(run) = change else { continue };
                locate(part.number, run);
                located.push(*run);
            }
        }
        drop(locate);
        let bytes = batch.into_vec();
        assert_parser_agrees(&bytes, &located);
        bytes
    })
}

/// Checks what the writer takes from the encoder's notes: the links, and the `located` runs.
fn assert_parser_agrees(bytes: &[u8], located: &[AppendedRun]) {
    let mut relinked = bytes.to_vec();
    relink(&mut relinked, |number| !number);
    assert!(relinked == bytes, "the links differ");
    let sections = GroupSections::of(&header(bytes), bytes);
    let blocks = sections.blocks();
    let parsed = sections.map(Result::unwrap).filter_map(|section| match section.body {
        Section::Entries(run) => Some(run.indexed(&header(bytes), blocks, section.number)),
        _ => None,
    });
    assert_eq!(parsed.collect::<Vec<_>>(), located);
}

fn header(bytes: &[u8]) -> BatchHeader {
    BatchHeader::peek_any(bytes).unwrap()
}

fn verify(bytes: &[u8]) -> Result<(), DecodeError> {
    Format::Groups.verify_bodies(Mode::Plain, &header(bytes), bytes).map(drop)
}

/// Returns the plain range and the CRC of each payload.
fn payloads(bytes: &[u8]) -> Vec<(Range<usize>, u32)> {
    let sections = GroupSections::of(&header(bytes), bytes).map_while(Result::ok);
    let of_section = |section| match section {
        Section::Entries(run) => (0..run.count).map(|i| run.payload(i)).collect(),
        Section::Refill { body, crc, .. } => vec![(body, crc)],
        _ => Vec::new(),
    };
    sections.flat_map(|section| of_section(section.body)).collect()
}

#[test]
fn a_packed_batch_is_shorter_and_expands_to_the_ordinary_one() {
    let (mut compact_only, mut with_blocks) = (0, 0);
    for seed in 0..600 {
        let lens: &[usize] = if seed % 3 == 0 { &[0, 9] } else { &[0, 300, 3000, 8192, 40_000] };
        let [ordinary, packed] = random_batches(seed, lens);
        assert_eq!(verify(&packed), Ok(()), "seed {seed}");
        assert!(packed.len() <= ordinary.len(), "seed {seed}");
        assert_eq!(Format::Groups.unpacked_len(&header(&packed), &packed), ordinary.len());
        let copy = |compressor| filter_sections(&packed, compressor, |_, _| true).unwrap().0;
        assert!(copy(None) == ordinary, "seed {seed}");
        let repacked = copy(Some(&BlockCompressor::default()));
        assert!(repacked.len() <= packed.len(), "seed {seed}");
        assert!(
            filter_sections(&repacked, None, |_, _| true).unwrap().0 == ordinary,
            "seed {seed}"
        );
        let compressor = BlockCompressor::default();
        let part = filter_sections(&packed, Some(&compressor), |number, _| number != 1);
        assert!(part.is_none_or(|(part, _)| part.len() <= packed.len()), "seed {seed}");
        let blocks = Blocks::of(&packed);
        for (payload, _) in payloads(&packed).into_iter().filter(|_| !blocks.is_empty()) {
            let block = blocks.iter().find(|block| block.plain.contains(&payload.start));
            let Some(block) = block.filter(|_| !payload.is_empty()) else { continue };
            assert!(payload.end <= block.plain.end, "seed {seed}: a payload spans two blocks");
            let len_max = if has_long_blocks(seed) { LONG_BLOCK_LEN_MAX } else { BLOCK_LEN };
            assert!(block.plain.len() <= len_max.max(payload.len()), "seed {seed}");
        }
        with_blocks += u32::from(!blocks.is_empty());
        compact_only += u32::from(blocks.is_empty() && packed != ordinary);
    }
    assert!(compact_only > 50 && with_blocks > 150, "{compact_only}, {with_blocks}");
}

#[test]
fn a_damaged_byte_costs_the_entries_of_its_compressed_block_and_nothing_else() {
    let mut checked = 0;
    for seed in (0..12).chain(400..403) {
        let [_, packed] = random_batches(seed, &[0, 300, 3000]);
        let all = payloads(&packed);
        for block in Blocks::of(&packed).iter() {
            let is_compressed = block.stored.len() < block.plain.len();
            for at in block.stored.clone().step_by(37) {
                let mut damaged = packed.clone();
                damaged[at] ^= 4;
                let hit = block.plain.start + (at - block.stored.start);
                let is_lost = |range: &Range<usize>| match is_compressed {
                    true => !range.is_empty() && block.plain.contains(&range.start),
                    false => range.contains(&hit),
                };
                let lost = all.iter().filter(|(range, _)| is_lost(range)).map(|(_, crc)| *crc);
                let lost: Vec<u32> = lost.collect();
                // A repair packs the batch again, and the same entries stay faulty.
                let compressor = BlockCompressor::default();
                let copy = filter_sections(&damaged, Some(&compressor), |_, _| true).unwrap().0;
                assert!(copy.len() <= damaged.len() + 40 * lost.len() + 2 * BLOCK_ROW_LEN);
                for bytes in [&damaged, &copy] {
                    let bad =
                        Format::Groups.bad_bodies(Mode::Plain, &header(bytes), bytes).unwrap();
                    let found: Vec<u32> = bad.payloads.iter().map(|bad| bad.stored).collect();
                    assert_eq!(
                        (found, bad.slots),
                        (lost.clone(), vec![]),
                        "seed {seed}, byte {at}"
                    );
                    assert_eq!(verify(bytes), Err(DecodeError::BodyChecksum));
                }
                checked += 1;
            }
        }
    }
    assert!(checked > 500, "{checked}");
}

#[test]
fn every_short_value_is_restored_from_its_patch_of_every_other() {
    let of_len = |len| (0..1_u8 << len).map(move |bits: u8| (0..len).map(move |at| bits >> at & 1));
    for width in [1, 3, 4] {
        let widen = |byte| [byte].repeat(width);
        let all: Vec<Vec<u8>> =
            (0..=6_u8).flat_map(of_len).map(|it| it.flat_map(widen).collect()).collect();
        for (base, value) in all.iter().flat_map(|base| all.iter().map(move |it| (base, it))) {
            let patch = SlotPatch::between(base, value).unwrap();
            assert_eq!(*patch.apply(base), **value);
            assert!(patch.new.is_empty() || !base.starts_with(value) && !base.ends_with(value));
        }
    }
}

#[test]
fn a_damaged_slot_value_costs_its_patches_and_no_promise_also_in_a_copy() {
    // The group of each slot, and its value if that is intact.
    let slots = |bytes: &[u8]| -> Vec<_> {
        let sections = GroupSections::of(&header(bytes), bytes).map(Result::unwrap);
        let slots = sections.filter_map(|section| match section.body {
            Section::Meta(slot) => {
                let value = slot.is_valid(bytes).then(|| slot.value(bytes).unwrap());
                Some((section.number, value, slot.body))
            }
            _ => None,
        });
        slots.collect()
    };
    let mut shared_count = 0;
    for seed in 0..600 {
        let [_, packed] = random_batches(seed, &[0, 300]);
        let all = slots(&packed);
        for (owner, hit, base) in all.iter().filter(|(.., body)| !body.is_empty()) {
            let mut damaged = packed.clone();
            damaged[base.start] ^= 1;
            let lost: Vec<_> = all.iter().filter(|it| it.2 == *base).map(|it| it.0).collect();
            let bad = Format::Groups.bad_bodies(Mode::Plain, &header(&damaged), &damaged).unwrap();
            let groups: Vec<_> = bad.slots.iter().map(|(number, _)| *number).collect();
            assert_eq!(groups, lost, "seed {seed}");
            assert!(lost.len() == 1 || hit.as_ref().unwrap().class == Class::Ordered);
            shared_count += usize::from(lost.len() > 1);
            for (compressor, omitted) in [(None, 0), (Some(&BlockCompressor::default()), *owner)] {
                let copy = filter_sections(&damaged, compressor, |number, _| number != omitted);
                let found = copy.iter().flat_map(|(copy, _)| slots(copy)).map(|it| it.1);
                let kept = all.iter().filter(|it| it.0 != omitted);
                assert!(
                    found.eq(kept.map(|it| it.1.clone().filter(|_| it.2 != *base))),
                    "seed {seed}"
                );
            }
        }
    }
    assert!(shared_count > 50, "{shared_count}");
}

#[test]
fn forged_metadata_is_rejected_or_yields_no_wrong_payload() {
    let mut rejected = 0;
    for seed in 0..6 {
        let [_, packed] = random_batches(seed, &[0, 300, 3000]);
        let mut original = Payloads::of(&packed);
        let known = payloads(&packed).into_iter().map(|(at, _)| original.get(at).unwrap().to_vec());
        let known: Vec<_> = known.collect();
        for bit in 8 * BATCH_HEADER_LEN..8 * header(&packed).metadata_len() {
            let mut forged = packed.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            if verify(&forged) == Err(DecodeError::Malformed) {
                rejected += 1;
                continue;
            }
            assert!(filter_sections(&forged, None, |_, _| true).is_some(), "bit {bit}");
            let mut found = Payloads::of(&forged);
            for (range, stored) in payloads(&forged) {
                let payload =
                    found.get(range).filter(|it| !it.is_empty() && crc::hash(it) == stored);
                assert!(
                    payload.is_none_or(|it| known.iter().any(|known| known == it)),
                    "bit {bit}"
                );
            }
        }
    }
    assert!(rejected > 1000, "{rejected}");
}

#[test]
fn a_directory_with_envelopes_has_no_packed_batches() {
    let hard_state = [Op::HardState(HardState::default())];
    let part = |number| GroupOps { number, created: None, ops: &hard_state, is_destroyed: false };
    let parts: Vec<_> = (0..20).map(part).collect();
    let packed = encode_groups(&parts, u64::MAX, Some(&BlockCompressor::default()));
    let packed = packed.unwrap().into_vec();
    let verify = |mode| Format::Groups.verify_bodies(mode, &header(&packed), &packed);
    assert_eq!(verify(Mode::Plain), Ok(None));
    assert_eq!(verify(Mode::Encrypted), Err(DecodeError::Malformed));
}

/// Returns the length of a batch with one entry for each of `payloads`.
fn packed_len(compressor: &BlockCompressor, payloads: Vec<Vec<u8>>) -> usize {
    let entries = (1..).zip(payloads).map(|(index, payload)| Entry::new(index, 1, payload));
    let ops = [Op::Entries(entries.collect::<Vec<_>>().into())];
    let part = GroupOps { number: 1, created: None, ops: &ops, is_destroyed: false };
    encode_groups(&[part], u64::MAX, Some(compressor)).unwrap().len()
}

#[test]
fn incompressible_blocks_do_not_keep_later_ones_from_shrinking() {
    let rng = &mut Rng::new(1);
    let compressor = BlockCompressor::default();
    // The second payload repeats itself only over a distance that a sample would miss.
    for payload in [text(1, 250_000), noise(rng, 10_007).repeat(25)] {
        for count in 0..40 {
            for _ in 0..count {
                packed_len(&compressor, vec![noise(rng, 700)]);
            }
            let len = packed_len(&compressor, vec![payload.clone()]);
            assert!(len < 15_000, "{len} bytes after {count} incompressible blocks");
        }
    }
}

#[test]
fn a_long_block_stores_once_what_wide_rows_share() {
    let rng = &mut Rng::new(1);
    let compressor = BlockCompressor { has_long_blocks: true };
    for (count, shared_len) in [(64, 2000), (16, 20_000), (16, 60_000)] {
        let shared = noise(rng, shared_len);
        let rows = (0..count).map(|_| [&shared[..], &noise(rng, 100)].concat()).collect();
        let len = packed_len(&compressor, rows);
        assert!(len < 2 * shared_len + count * 200, "{count} rows of {shared_len} take {len}");
    }
}

#[test]
fn every_selection_from_a_block_is_one_block_again() {
    let rng = &mut Rng::new(1);
    let choices = [0, 100, 900, 9000, 300_000].map(|len| Bytes::from(vec![0; len]));
    for _ in 0..2000 {
        let mut payloads: Vec<_> = (0..20).map(|_| &choices[rng.below(5)]).collect();
        payloads.truncate(first_block(&payloads, rng.below(2) == 0).0);
        payloads.retain(|_| rng.below(4) > 0);
        assert_eq!(first_block(&payloads, true).0, payloads.len());
    }
}
