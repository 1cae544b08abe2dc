//! Runs each fuzz target briefly on its stored corpus and on random mutations of it.
//! `tests/fuzz/run.sh` runs a longer, coverage-guided search.
//!
//! An input that causes a panic is saved in `CARGO_TARGET_TMPDIR`, and its path is printed.

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use hardlog::{fs::sim::Rng, internal::fuzzing};
use hardlog_effort::{budget, files::list};

const SEED: u64 = 0xF022_5EED;
const FUZZ_TIME: Duration = Duration::from_secs(2);
/// The maximum length of an input in bytes.
const LEN_MAX: usize = 64 << 10;

#[test]
fn batches_of_any_bytes() {
    fuzz("batch", fuzzing::batch, 2000);
}

#[test]
fn segments_of_any_bytes() {
    fuzz("segment", fuzzing::segment, 50);
}

#[test]
fn index_files_of_any_bytes() {
    fuzz("index", fuzzing::index, 2000);
}

#[test]
fn snapshot_files_of_any_bytes() {
    fuzz("snapshot", fuzzing::snapshot, 500);
}

#[test]
fn envelopes_of_any_bytes() {
    fuzz("envelope", fuzzing::envelope, 500);
}

#[test]
fn any_packed_payloads_read_back_in_every_way() {
    fuzz("packed", hardlog_tests::round_trip::packed, 30);
}

#[test]
fn directories_with_any_damage() {
    fuzz("directory", fuzzing::directory, 100);
}

#[test]
fn messages_of_any_bytes() {
    fuzz("message", hardlog_raft::transport::fuzz, 2000);
}

fn fuzz(target: &str, entry: fn(&[u8]), runs_min: u64) {
    let corpus = corpus(target);
    for (name, bytes) in &corpus {
        run(target, entry, bytes, &format!("corpus {name}"));
    }
    let mut rng = Rng::new(SEED);
    let (begun, mut runs) = (Instant::now(), 0);
    let time_min = budget(Duration::ZERO, FUZZ_TIME);
    while begun.elapsed() < time_min || runs < budget(runs_min / 10, runs_min) {
        let (_, bytes) = &corpus[rng.below(corpus.len())];
        let (_, other) = &corpus[rng.below(corpus.len())];
        let changed = change(bytes, other, &mut rng);
        run(target, entry, &changed, &format!("run {runs} of seed {SEED:#x}"));
        runs += 1;
    }
    println!("{target}: {runs} runs");
}

fn corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let dir = hardlog_tests::repository().join("tests/fuzz/corpus").join(target);
    let read = |path: &PathBuf| (path.display().to_string(), fs::read(path).unwrap());
    let found: Vec<_> = list(&dir).iter().map(read).collect();
    assert!(!found.is_empty(), "no corpus for {target}");
    found
}

fn run(target: &str, entry: fn(&[u8]), bytes: &[u8], what: &str) {
    if catch_unwind(AssertUnwindSafe(|| entry(bytes))).is_err() {
        let left = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-{target}"));
        fs::write(&left, bytes).unwrap();
        panic!("{target}, {what}: the input is in {}", left.display());
    }
}

/// Applies one to eight mutations. Half of them skip the start of the input, which in a segment
/// holds the two header pages.
fn change(bytes: &[u8], other: &[u8], rng: &mut Rng) -> Vec<u8> {
    const VALUES: [u64; 8] = [0, 1, 8, 0x7FFF_FFFF, 0xFFFF_FFFF, u64::MAX - 1, u64::MAX, 1 << 63];
    let mut out = bytes.to_vec();
    for _ in 0..=rng.below(8) {
        let low = if rng.below(2) == 0 { 8192.min(out.len() / 2) } else { 0 };
        let at = low + rng.below((out.len() - low).max(1));
        match rng.below(6) {
            0 | 1 => {
                if let Some(byte) = out.get_mut(at) {
                    *byte ^= 1 << rng.below(8);
                }
            }
            2 => {
                let value = VALUES[rng.below(VALUES.len())].to_le_bytes();
                let width = [1, 2, 4, 8][rng.below(4)];
                let at = at / width * width;
                if let Some(field) = out.get_mut(at..at + width) {
                    field.copy_from_slice(&value[..width]);
                }
            }
            3 => {
                let from = rng.below(other.len().max(1)) / 8 * 8;
                let len = rng.below(200).min(other.len() - from.min(other.len()));
                let at = at / 8 * 8;
                out.splice(at..at, other[from..from + len].iter().copied());
            }
            4 => {
                let end = (at + rng.below(200)).min(out.len());
                out.drain(at.min(end)..end);
            }
            _ => out.truncate(at),
        }
    }
    out.truncate(LEN_MAX);
    // The last byte tells the target whether to fix the checksums first, which it usually should.
    if rng.below(4) > 0 {
        out.push(1);
    }
    out
}
