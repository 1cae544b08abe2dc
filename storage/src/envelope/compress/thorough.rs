//! Encodes an LZ4 block with a search at every position, for a copy of a partly live block.
//!
//! The usual encoder skips positions after a run without matches, so it can store a part of a block
//! in a tenth more bytes than the whole. Over many segments, such copies would use up the rewrite
//! pool of a full disk. lz4_flex has no setting for a longer search.

use super::LONG_BLOCK_LEN_MAX;

const DISTANCE_MAX: usize = u16::MAX as usize;
const MATCH_LEN_MIN: usize = 4;
/// By the LZ4 format, no match starts in the last 12 bytes, or covers any of the last five.
const LAST_MATCH_DISTANCE: usize = 12;
const LAST_LITERALS_LEN: usize = 5;
/// A length from this value on continues after the token.
const TOKEN_LEN_MAX: usize = 15;
/// The earlier positions with the same hash that a search compares.
const CANDIDATES_MAX: usize = 16;
/// A second search hashes this many bytes. With few distinct words, the first reaches no earlier payload.
const LONG_KEY_LEN: usize = 32;
const NO_POSITION: u32 = u32::MAX;

/// Returns the LZ4 block for `input`.
pub(super) fn encode(input: &[u8]) -> Vec<u8> {
    assert!(input.len() <= LONG_BLOCK_LEN_MAX, "a block of {} bytes is too long", input.len());
    let short = link_positions::<MATCH_LEN_MIN>(input);
    let long = link_positions::<LONG_KEY_LEN>(input);
    let mut out = Vec::with_capacity(input.len());
    let mut literals_from = 0;
    let mut at = 0;
    while at < short.len() {
        let best = longest_match(input, &long, at, (0, 0));
        let (from, len) = longest_match(input, &short, at, best);
        if len < MATCH_LEN_MIN {
            at += 1;
            continue;
        }
        push_literals(&mut out, &input[literals_from..at], len - MATCH_LEN_MIN);
        out.extend_from_slice(&(at - from).to_le_bytes()[..2]);
        push_rest_of_len(&mut out, len - MATCH_LEN_MIN);
        at += len;
        literals_from = at;
    }
    push_literals(&mut out, &input[literals_from..], 0);
    out
}

/// For each position at which a match may start, returns the previous one whose first `KEY_LEN` bytes
/// have the same hash.
fn link_positions<const KEY_LEN: usize>(input: &[u8]) -> Vec<u32> {
    /// 2³² divided by the golden ratio.
    const MULTIPLIER: u32 = 0x9e37_79b1;
    let count = input.len().saturating_sub(LAST_MATCH_DISTANCE);
    let bits = count.clamp(1, DISTANCE_MAX).ilog2() + 1;
    let mut newest = vec![NO_POSITION; 1 << bits];
    let mix = |hash: u32, word: &[u8; 4]| {
        (hash.rotate_left(15) ^ u32::from_le_bytes(*word)).wrapping_mul(MULTIPLIER)
    };
    let link = |(key, at): (&[u8], u32)| {
        let hash = key.as_chunks().0.iter().fold(0, mix) >> (u32::BITS - bits);
        std::mem::replace(&mut newest[hash as usize], at)
    };
    input.windows(KEY_LEN).zip(0..).take(count).map(link).collect()
}

/// Returns the start and the length of the longest earlier copy of the bytes from `at` on, or `best`.
fn longest_match(
    input: &[u8],
    earlier: &[u32],
    at: usize,
    mut best: (usize, usize),
) -> (usize, usize) {
    let rest = &input[at..input.len() - LAST_LITERALS_LEN];
    let mut from = at;
    for _ in 0..CANDIDATES_MAX {
        from = earlier.get(from).map_or(NO_POSITION, |it| *it) as usize;
        if from >= at || at - from > DISTANCE_MAX || best.1 == rest.len() {
            break;
        }
        // Only a candidate that agrees here can be longer.
        if input[from + best.1] == rest[best.1] {
            let len = rest.iter().zip(&input[from..]).take_while(|(a, b)| a == b).count();
            best = if len > best.1 { (from, len) } else { best };
        }
    }
    best
}

/// Appends a token and its literals. `match_len` is that of the next match, without its minimum.
fn push_literals(out: &mut Vec<u8>, literals: &[u8], match_len: usize) {
    let token = literals.len().min(TOKEN_LEN_MAX) << 4 | match_len.min(TOKEN_LEN_MAX);
    out.push(token.to_le_bytes()[0]);
    push_rest_of_len(out, literals.len());
    out.extend_from_slice(literals);
}

fn push_rest_of_len(out: &mut Vec<u8>, len: usize) {
    let step = usize::from(u8::MAX);
    if let Some(rest) = len.checked_sub(TOKEN_LEN_MAX) {
        out.resize(out.len() + rest / step, u8::MAX);
        out.push((rest % step).to_le_bytes()[0]);
    }
}

#[cfg(all(test, feature = "compression"))]
mod tests {
    use crate::{
        envelope::{compress_block, compress_part, decompress_block},
        fs::sim::Rng,
    };

    fn noise(rng: &mut Rng, len: usize, mask: u8) -> Vec<u8> {
        (0..len).map(|_| rng.next_u64().to_le_bytes()[0] & mask).collect()
    }

    #[test]
    fn blocks_of_any_length_decode_to_their_input() {
        let rng = &mut Rng::new(1);
        for len in (1..300).chain([100_000]) {
            for mask in [0, 1, 7, 255] {
                let input = noise(rng, len, mask);
                let mut decoded = vec![0; len];
                decompress_block(&super::encode(&input), len, &mut decoded).unwrap();
                assert_eq!(decoded, input);
            }
        }
    }

    #[test]
    fn no_match_is_farther_away_than_the_format_allows() {
        let rng = &mut Rng::new(1);
        for (period, shrinks) in [(super::DISTANCE_MAX, true), (super::DISTANCE_MAX + 1, false)] {
            let input = noise(rng, period, 255).repeat(3);
            let block = super::encode(&input);
            let mut decoded = vec![0; input.len()];
            decompress_block(&block, input.len(), &mut decoded).unwrap();
            assert!(decoded == input);
            assert_eq!(block.len() < 2 * period, shrinks);
        }
    }

    #[test]
    fn a_row_with_few_distinct_words_is_stored_once() {
        let row = noise(&mut Rng::new(1), 24_000, 3);
        let once = super::encode(&row).len();
        let repeated = super::encode(&row.repeat(8)).len();
        assert!(repeated < once + 1000, "{repeated} bytes instead of {once}");
    }

    #[test]
    fn a_copy_without_a_payload_that_the_others_repeat_is_no_longer_than_its_block() {
        for seed in 0..100 {
            let rng = &mut Rng::new(seed);
            let dead = noise(rng, 500, 255);
            let mut block = dead.clone();
            for _ in 0..3 + seed % 5 {
                let len = 600 + rng.below(1000);
                block.extend(noise(rng, len, 255));
                block.extend(&dead);
            }
            block.extend([0; 2000]);
            let (mut whole, mut copy) = (Vec::new(), Vec::new());
            compress_block(&block, &mut whole);
            compress_part(&block[dead.len()..], whole.len(), &mut copy);
            assert!((1..=whole.len()).contains(&copy.len()), "seed {seed}");
        }
    }
}
