//! Runs the same random calls on raft-engine and on hardlog-raft-engine, and compares all results.
//!
//! `HARDLOG_SECONDS` sets the duration, and `HARDLOG_SEED` the first seed. The calls avoid what
//! makes raft-engine panic. The other differences that the adapter's README lists show only in
//! sizes and in the result of a purge, which are not compared, and where
//! raft-engine changes its own contents in [`Pair::purge`] or [`Pair::reopen`].

#[cfg(target_os = "linux")]
mod volumes;

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use hardlog::fs::sim::Rng;
use hardlog_effort::{payloads::Payloads, setting};
use hardlog_raft_rs::raft::eraftpb::Entry;
use serde_json::{Value, json};

use crate::{
    fixtures::{entry, hard_state},
    subject::{Contents, Op, Query, check_way_back, copy_tree, ours, temp_dir, theirs},
};

const REGIONS: [u64; 6] = [0, 1, 2, 3, 1 << 40, u64::MAX];
const STEPS: usize = 1500;

#[derive(Debug, Default)]
struct Counts {
    batches: u64,
    queries: u64,
    purges: u64,
    /// The cleaned regions that a purge of raft-engine has brought back.
    revived_regions: u64,
    reopens: u64,
    conversions: u64,
    reverts: u64,
    /// The conversions that found entries or keys in raft-engine's rewrite queue.
    rewritten_conversions: u64,
    /// The conversions of files with a gap in their numbers.
    gap_conversions: u64,
    /// The reopens without a drop.
    kills: u64,
    /// The reopens after which raft-engine differed from itself.
    unstable_reopens: u64,
}

struct Pair<'a> {
    rng: Rng,
    payloads: Payloads,
    home: &'a Path,
    settings: Value,
    /// The purges per 300 steps. Rare ones delete files, and so leave gaps.
    purge_rate: usize,
    theirs: theirs::Subject,
    ours: ours::Subject,
    counts: &'a mut Counts,
}

fn config(settings: &Value, dir: &Path) -> Value {
    let mut config = settings.clone();
    config["dir"] = json!(dir);
    config
}

impl<'a> Pair<'a> {
    fn new(seed: u64, home: &'a Path, counts: &'a mut Counts) -> Self {
        let mut rng = Rng::new(seed);
        let payloads = Payloads::colliding(seed);
        let version = 1 + seed % 2;
        let purge_rate = if seed % 4 < 2 { 2 } else { 10 };
        let threshold = ["0KB", "1KB", "8KB"][rng.below(3)];
        let settings = json!({
            "format-version": version,
            "enable-log-recycle": version == 2 && seed % 8 != 7,
            "batch-compression-threshold": threshold,
            // With more, raft-engine can panic at a reopen; see the tests of the conversion.
            "recovery-threads": 1,
            "target-file-size": "64KB",
            "purge-threshold": "256KB",
        });
        let theirs = theirs::Subject::open(&config(&settings, &home.join("theirs"))).unwrap();
        let ours = ours::Subject::open(&config(&settings, &home.join("ours"))).unwrap();
        Self { rng, payloads, home, settings, purge_rate, theirs, ours, counts }
    }

    fn step(mut self) -> Self {
        match self.rng.below(300) {
            0 => return self.reopen(true),
            1..=2 => return self.reopen(false),
            // A revert would keep the queues with rare purges from growing long.
            299 if self.purge_rate > 2 => return self.revert(),
            draw if draw < 3 + self.purge_rate => self.purge(),
            _ => self.write(),
        }
        assert_eq!(self.theirs.regions(), self.ours.regions());
        for _ in 0..4 {
            let id = REGIONS[self.rng.below(REGIONS.len())];
            let query = self.query(id);
            assert!(self.theirs.ask(id, &query) == self.ours.ask(id, &query), "{id}: {query:?}");
            self.counts.queries += 1;
        }
        self
    }

    fn indexes(&self, id: u64) -> Range<u64> {
        let engine = &self.theirs.0;
        engine.first_index(id).unwrap_or(0)..engine.last_index(id).map_or(0, |last| last + 1)
    }

    /// An index in the range, or just outside it.
    fn near(&mut self, range: &Range<u64>) -> u64 {
        (range.start + self.rng.next_u64() % (range.end - range.start + 5)).saturating_sub(2)
    }

    /// Region 0 has many keys, and the others few.
    fn key(&mut self, id: u64) -> Vec<u8> {
        let len = self.rng.below(if id == 0 { 6 } else { 3 });
        (0..len).map(|_| [0, b'a', 0xff][self.rng.below(3)]).collect()
    }

    fn len(&mut self) -> usize {
        let max =
            if self.rng.below(150) == 0 { 100_000 } else { [1, 30, 300, 3000][self.rng.below(4)] };
        self.rng.below(max)
    }

    fn payload(&mut self) -> Vec<u8> {
        let len = self.len();
        let id = self.rng.next_u64();
        match self.rng.below(4) {
            0 => self.payloads.up_to(id, len),
            1 => self.payloads.incompressible(id, len),
            _ => self.payloads.of_len(id, len),
        }
    }

    /// No value starts a group, whose nesting could overflow protobuf's stack.
    fn value(&mut self) -> Vec<u8> {
        const INVALID_TAG: u8 = 7;
        let mut value = self.payload();
        if !value.is_empty() {
            value.insert(0, INVALID_TAG);
        }
        value
    }

    fn write(&mut self) {
        let mut ranges: BTreeMap<_, _> = REGIONS.iter().map(|&id| (id, self.indexes(id))).collect();
        let mut ops = Vec::new();
        for _ in 0..self.rng.below(7) {
            // The last regions are written rarely, so that their data gets old.
            let count = 1 + self.rng.below(REGIONS.len());
            let id = REGIONS[self.rng.below(count)];
            ops.push((id, self.op(id, ranges.get_mut(&id).unwrap())));
        }
        let split = self.rng.below(ops.len() + 1);
        let sync = self.rng.below(4) == 0;
        self.theirs.write(&ops, split, sync);
        self.ours.write(&ops, split, sync);
        self.counts.batches += 1;
    }

    /// Returns a valid operation, and applies it to the `range` of the region's indexes.
    fn op(&mut self, id: u64, range: &mut Range<u64>) -> Op {
        match self.rng.below(200) {
            0..=1 => {
                *range = 0..0;
                Op::Clean
            }
            2..=11 => {
                let index = self.near(range);
                range.start = index.clamp(range.start, range.end);
                Op::Compact(index)
            }
            12..=89 => {
                let first = match self.rng.below(12) {
                    choice if range.is_empty() => [0, 1, 77, range.end, 1 << 50][choice % 5],
                    0 => self.near(range).clamp(range.start, range.end),
                    _ => range.end,
                };
                let end = first + self.rng.below(5) as u64;
                if end > first {
                    *range = if range.is_empty() { first } else { range.start }..end;
                }
                let entry = |index| Entry { data: self.payload().into(), ..entry(index, 1, 0) };
                Op::Append((first..end).map(entry).collect())
            }
            90..=119 => Op::Delete(self.key(id)),
            120..=159 => {
                Op::PutMessage(self.key(id), hard_state(self.rng.next_u64(), 1, range.end))
            }
            _ => Op::Put(self.key(id), self.value()),
        }
    }

    fn query(&mut self, id: u64) -> Query {
        let range = self.indexes(id);
        match self.rng.below(200) {
            0 => Query::CompactTo(self.near(&range)),
            1..=49 => Query::Entry(self.near(&range)),
            50..=99 => {
                let begin = self.near(&range);
                let max_size = (self.rng.below(2) == 0).then(|| self.len());
                Query::Fetch { begin, end: begin + self.rng.below(12) as u64, max_size }
            }
            100..=149 => Query::Get(self.key(id)),
            _ => {
                let mut keys = [self.key(id), self.key(id)];
                keys.sort();
                let [start, end] = keys.map(|key| (self.rng.below(3) > 0).then_some(key));
                Query::Scan {
                    start,
                    end,
                    reverse: self.rng.below(2) == 0,
                    limit: self.rng.below(30),
                }
            }
        }
    }

    /// Purges both, and compacts in both what either of them names.
    fn purge(&mut self) {
        let named = [
            self.theirs.0.purge_expired_files().unwrap(),
            self.ours.0.purge_expired_files().unwrap(),
        ];
        for id in named.concat() {
            assert!(REGIONS.contains(&id));
            let query = Query::CompactTo(self.near(&self.indexes(id)));
            assert_eq!(self.theirs.ask(id, &query), self.ours.ask(id, &query));
        }
        // raft-engine's purge brings back cleaned regions, which must then be empty.
        let known = self.ours.regions();
        for id in self.theirs.regions().into_iter().filter(|id| !known.contains(id)) {
            self.ours.write(&[(id, Op::Compact(0))], 0, false);
            assert!(self.theirs.read(id) == self.ours.read(id), "region {id} after the purge");
            self.counts.revived_regions += 1;
        }
        self.counts.purges += 1;
    }

    /// raft-engine continues on a reverted copy of our files.
    fn revert(mut self) -> Self {
        let [their_dir, our_dir] = ["theirs", "ours"].map(|name| self.home.join(name));
        let before = self.theirs.contents();
        drop((self.theirs, self.ours));
        fs::remove_dir_all(&their_dir).unwrap();
        copy_tree(&our_dir, &their_dir);
        hardlog_import::revert(&their_dir, &hardlog_import::ImportOptions::new(None)).unwrap();
        self.theirs = theirs::Subject::open(&config(&self.settings, &their_dir)).unwrap();
        self.ours = ours::Subject::open(&config(&self.settings, &our_dir)).unwrap();
        assert!(self.theirs.contents() == before, "after the revert");
        self.counts.reverts += 1;
        self
    }

    /// Reopens both. If `converts`, ours then continues on a copy of raft-engine's files.
    ///
    /// After a purge, raft-engine may reopen with other contents than it had. Ours must not, and is
    /// then converted too, so that the comparison can continue.
    fn reopen(self, converts: bool) -> Self {
        let Self { mut rng, payloads, home, settings, purge_rate, theirs, ours, counts } = self;
        let [their_dir, our_dir] = ["theirs", "ours"].map(|name| home.join(name));
        let before = theirs.contents();
        assert!(ours.contents() == before, "before the reopen");
        if rng.below(2) == 0 {
            kill(theirs, &their_dir);
            kill(ours, &our_dir);
            counts.kills += 1;
        } else {
            drop((theirs, ours));
        }
        // raft-engine's open would cut the tails of the files, and delete the spare ones.
        let stopped = home.join("stopped");
        copy_tree(&their_dir, &stopped);
        let theirs = theirs::Subject::open(&config(&settings, &their_dir)).unwrap();
        let mut ours = ours::Subject::open(&config(&settings, &our_dir)).unwrap();
        assert!(ours.contents() == before, "after the reopen");
        counts.reopens += 1;
        let after = theirs.contents();
        counts.unstable_reopens += u64::from(after != before);
        check_only_revived(&before, &after);
        if converts || after != before {
            drop(ours);
            fs::remove_dir_all(&our_dir).unwrap();
            copy_tree(&stopped, &our_dir);
            counts.rewritten_conversions += u64::from(has_rewritten_data(&our_dir));
            counts.gap_conversions += u64::from(has_gap(&our_dir));
            ours = ours::Subject::open(&config(&settings, &our_dir)).unwrap();
            check_way_back(&config(&settings, &our_dir.join("raft-engine-original")), &after);
            assert!(ours.contents() == after, "after the conversion");
            counts.conversions += 1;
        }
        fs::remove_dir_all(stopped).unwrap();
        Self { rng, payloads, home, settings, purge_rate, theirs, ours, counts }
    }
}

/// Leaves the files in `dir` as an exit without a drop of the engine would.
pub(crate) fn kill<T>(engine: T, dir: &Path) {
    let read = || -> std::io::Result<BTreeMap<_, _>> {
        let paths = fs::read_dir(dir)?.map(|entry| entry.unwrap().path());
        paths
            .filter(|path| !path.is_dir())
            .map(|path| Ok((path.clone(), fs::read(path)?)))
            .collect()
    };
    // A background thread may be changing the files.
    let image = loop {
        if let (Ok(first), Ok(second)) = (read(), read())
            && first == second
        {
            break first;
        }
    };
    drop(engine);
    read().unwrap().keys().for_each(|path| fs::remove_file(path).unwrap());
    image.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
}

fn has_gap(dir: &Path) -> bool {
    let names = crate::conversion::files(dir).into_keys();
    let numbers = names.filter_map(|name| name.strip_suffix(".raftlog")?.parse::<u64>().ok());
    !numbers.is_sorted_by(|a, b| a + 1 == *b)
}

/// Checks that raft-engine has kept every entry and value, even if it has brought back others.
fn check_only_revived(before: &Contents, after: &Contents) {
    for (id, old) in before {
        let new = after.get(id).cloned().unwrap_or_default();
        let has_values = old.values.iter().all(|(key, value)| new.values.get(key) == Some(value));
        assert!(has_values && new.entries.ends_with(&old.entries), "raft-engine lost data of {id}");
    }
}

fn has_rewritten_data(dir: &Path) -> bool {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut queue = paths.filter(|path| path.extension().is_some_and(|it| it == "rewrite"));
    queue.any(|path| fs::read(path).unwrap().iter().skip(100).any(|byte| *byte != 0))
}

#[test]
fn random_calls_have_the_same_results() {
    let deadline = Instant::now() + Duration::from_secs(setting("HARDLOG_SECONDS", 0));
    let first = setting("HARDLOG_SEED", 0);
    let mut counts = Counts::default();
    // Even and odd seeds use different file formats.
    for seed in (first..).take_while(|seed| *seed < first + 4 || Instant::now() < deadline) {
        println!("seed {seed}");
        let home = temp_dir();
        let run = || {
            let pair = Pair::new(seed, home.path(), &mut counts);
            drop((0..STEPS).fold(pair, |pair, _| pair.step()).reopen(true));
        };
        // raft-engine's cache of a block is per thread, and would outlive the directory.
        thread::scope(|scope| scope.spawn(run).join().unwrap());
    }
    println!("{counts:?}");
    // Gaps depend on the timing of purges, so a short run may have none. `purged` scripts them.
    assert!(counts.reverts > 0);
    assert!(counts.kills > 0 && (counts.gap_conversions > 0 || counts.conversions < 250));
    assert!(counts.rewritten_conversions > 0 && counts.unstable_reopens < counts.reopens);
}

#[test]
fn configurations_have_the_same_meaning() {
    let sizes = [
        "0", "7", "1.5K", " 3 MiB ", "1e3KB", "2PB", "1024TiB", "-1", "", "B", "1kb", "1EB", "1Ki",
    ];
    let sizes =
        sizes.map(|size| json!(size)).into_iter().chain([json!(4097), json!(-1), json!(1.5)]);
    let mut all: Vec<Value> = sizes.map(|size| json!({ "memory-limit": size })).collect();
    let modes =
        ["absolute-consistency", "tolerate-tail-corruption", "tolerate-corrupted-tail-records"];
    let modes = modes.into_iter().chain(["tolerate-any-corruption", "other"]);
    all.extend(modes.map(|mode| json!({ "recovery-mode": mode })));
    for bits in 0..64 {
        let bit = |number: u32| bits >> number & 1 == 1;
        all.push(json!({
            "format-version": 1 + u8::from(bit(0)),
            "enable-log-recycle": bit(1),
            "prefill-for-recycle": bit(2),
            "prefill-limit": bit(3).then_some("1GB"),
            "purge-threshold": if bit(4) { "1MB" } else { "1GB" },
            "recovery-threads": u8::from(bit(5)),
            "recovery-read-block-size": 100,
            "unknown": 1,
        }));
    }
    for config in all.into_iter().chain([json!({}), json!({ "format-version": 3 })]) {
        assert_eq!(ours::normalize(&config), theirs::normalize(&config), "{config}");
    }
}
