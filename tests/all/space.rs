//! The promise of docs/disk-space.md, on the real engine: if the volume has what
//! `Options::space_needed` asks for, appends resume, however often the process restarts.
//!
//! Each scenario fills a volume, and then trims only until the formula is satisfied.

mod admission;
mod clients;
mod scripted;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use hardlog::{
    Class, Entry, Error, GroupBatch, Groups, Options, StoreSize,
    fs::{
        Dir, Fs,
        sim::{Call, Rng, SimFs, Step},
    },
    internal::layout::{index_name, segment_name},
};
use hardlog_effort::{budget, payloads::Payloads, setting};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// The groups that one batch writes to.
const BATCH_GROUPS: usize = 50;
/// The batches that a long life rewrites. A segment of the usual size has more than this.
const LIFE_MAX: usize = 12;

/// Which entries the application drops.
#[derive(Clone, Copy, Debug)]
enum Trim {
    /// The oldest of every group.
    Oldest,
    /// All entries of some groups, so that every segment stays partly live.
    SomeGroups,
    /// The newest of every group, so that the garbage lies behind fully live segments.
    Newest,
}

/// What the payloads have in common. All but the first are written with compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Data {
    Plain,
    /// Any two share some text.
    Text,
    /// All groups get the same incompressible commands.
    Broadcast,
    /// Each group gets each incompressible command three times.
    Repeated,
    /// Every fourth group has incompressible entries, and the others have text.
    Mixed,
    /// Every third group has zeros, and the others get the same incompressible commands.
    BroadcastBesideZeros,
}

/// When the process is killed.
#[derive(Clone, Copy, Debug)]
enum Kill {
    Never,
    /// After this many writes to the active segment.
    AfterWrites(usize),
    /// In every other life, at any call from the start of the open on.
    Anywhere,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    seed: u64,
    group_count: u64,
    segment_size: u64,
    entry_len: u64,
    data: Data,
    slot_len: u64,
    /// The live bytes for which the volume is sized.
    live_bytes: u64,
    trim: Trim,
    kill: Kill,
    /// Another program takes all free space before the trims, and between two lives as much as the
    /// formula leaves.
    has_neighbour: bool,
    /// The number of groups that vote in each life.
    votes: u64,
    /// The length of a slot that each group saves on the full disk, if that is accepted.
    late_slot_len: usize,
}

impl Scenario {
    fn random(seed: u64, group_count: u64, segment_size: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut pick = |choices: &[u64]| choices[rng.below(choices.len())];
        let entry_len = pick(&[16, 300, 4 * KIB, (segment_size / 8).min(100 * KIB)]);
        let live_bytes =
            pick(&[0, segment_size / 4, 3 * segment_size, 3 * segment_size, 8 * segment_size]);
        let writes = 1 + usize::try_from(segment_size / MIB).unwrap();
        let mut scenario = Self {
            seed,
            group_count,
            segment_size,
            entry_len,
            data: Data::Plain,
            slot_len: pick(&[0, 0, 100]),
            live_bytes,
            has_neighbour: pick(&[0, 1]) == 1,
            votes: pick(&[0, 1]),
            late_slot_len: if seed.is_multiple_of(3) { 200 } else { 0 },
            trim: [Trim::Oldest, Trim::SomeGroups, Trim::Newest][rng.below(3)],
            kill: Kill::AfterWrites(writes * (1 + rng.below(LIFE_MAX))),
        };
        scenario.kill = [scenario.kill, scenario.kill, Kill::Anywhere, Kill::Never][rng.below(4)];
        scenario
    }

    fn options(&self) -> Options {
        let options =
            Options::new().reuse_files(2).segment_size(self.segment_size).manual_worker(true);
        options.compression(self.data != Data::Plain)
    }

    fn space_needed(&self, live_bytes: u64) -> u64 {
        let lens = [self.slot_len, self.late_slot_len as u64].into_iter().filter(|len| *len > 0);
        let slot_bytes = lens.map(|len| self.group_count * (len + 32)).sum();
        let size = StoreSize { live_bytes, group_count: self.group_count, slot_bytes };
        self.options().space_needed(size)
    }

    fn entry(&self, key: u64, index: u64) -> Entry {
        let len = usize::try_from(self.entry_len / 16 * 16).unwrap();
        let own = key << 32 | index;
        let payloads = Payloads::new(self.seed);
        let noise = |id, len| payloads.incompressible(id, len);
        let payload = match self.data {
            Data::Plain => payloads.distinct(own, len),
            Data::BroadcastBesideZeros if key.is_multiple_of(3) => vec![0; len],
            Data::Broadcast | Data::BroadcastBesideZeros => noise(index, len),
            Data::Repeated => noise(key << 32 | index.div_ceil(3), len),
            Data::Mixed if key.is_multiple_of(4) => noise(own, len),
            Data::Text | Data::Mixed => [noise(own, len / 4), noise(0, len / 4 * 3)].concat(),
        };
        Entry::new(index, 1, payload)
    }
}

/// A store on a volume, and the entries that it must have.
struct Run {
    scenario: Scenario,
    fs: SimFs,
    capacity: u64,
    /// The first and the next index of each group.
    windows: Vec<(u64, u64)>,
    /// The live bytes with which each entry counts.
    stored_len: u64,
}

impl Run {
    fn create(scenario: Scenario, capacity: u64) -> (Self, Groups) {
        let fs = SimFs::new(scenario.seed);
        fs.set_capacity(Some(capacity));
        let groups = Groups::create_on(Arc::new(fs.clone()), scenario.options()).unwrap();
        groups.add_unsynced(0..scenario.group_count).unwrap();
        let keys: Vec<u64> = (0..scenario.group_count).collect();
        for keys in keys.chunks(BATCH_GROUPS).filter(|_| scenario.slot_len > 0) {
            let mut batch = GroupBatch::new();
            let value = vec![7; usize::try_from(scenario.slot_len).unwrap()];
            for key in keys {
                batch.group(*key).save_meta(1, Class::Ordered, value.clone());
            }
            groups.writer().write(&batch).unwrap();
        }
        let windows = vec![(1, 1); keys.len()];
        (Self { scenario, fs, capacity, windows, stored_len: scenario.entry_len + 16 }, groups)
    }

    fn fill(scenario: Scenario) -> (Self, Groups) {
        let (mut run, groups) = Self::create(scenario, scenario.space_needed(scenario.live_bytes));
        let keys: Vec<u64> = (0..scenario.group_count).collect();
        // A batch takes up to about a sixteenth of a segment.
        let per_batch = (scenario.segment_size / 16).min(100 * KIB) / (scenario.entry_len + 8);
        let width = usize::try_from(per_batch).unwrap().clamp(1, BATCH_GROUPS).min(keys.len());
        let depth = (per_batch / width as u64).clamp(1, 200);
        for keys in keys.chunks(width).cycle() {
            if !run.append(&groups, keys, depth) {
                break;
            }
        }
        groups.writer().syncer().sync().unwrap();
        run.measure_compression(&groups);
        (run, groups)
    }

    /// Fills the volume, trims, and kills the process.
    fn after_trim(scenario: Scenario) -> Self {
        let (mut run, groups) = Self::fill(scenario);
        let needed = scenario.space_needed(0);
        run.let_neighbour_write(needed);
        assert!(run.trim(&groups), "an empty store fits: {scenario:?}");
        for key in (0..scenario.group_count).filter(|_| scenario.late_slot_len > 0) {
            let value = vec![7; scenario.late_slot_len];
            let saved = groups.get(key).unwrap().save_meta(2, Class::Ordered, &value);
            assert!(matches!(saved, Ok(_) | Err(Error::Full { .. })), "{saved:?}");
        }
        run.fs = run.fs.kill_image();
        drop(groups);
        run
    }

    /// Counts the entries with their compressed length, unless the trims drop what they resemble.
    fn measure_compression(&mut self, groups: &Groups) {
        let Scenario { data, trim, group_count, .. } = self.scenario;
        if data == Data::Plain || matches!(trim, Trim::SomeGroups) && group_count > 1 {
            return;
        }
        let live_bytes = |key| groups.writer().reader(key).unwrap().live_bytes();
        let count: u64 = self.windows.iter().map(|(first, next)| next - first).sum();
        self.stored_len = (0..group_count).map(live_bytes).sum::<u64>().div_ceil(count);
    }

    /// Appends `count` entries to each of the groups. Returns false if the disk is full.
    fn append(&mut self, groups: &Groups, keys: &[u64], count: u64) -> bool {
        let mut batch = GroupBatch::new();
        for &key in keys {
            let next = self.window(key).1;
            batch.group(key).append((next..next + count).map(|at| self.scenario.entry(key, at)));
        }
        match groups.writer().write(&batch) {
            Err(Error::Full { .. }) => return false,
            written => drop(written.unwrap()),
        }
        keys.iter().for_each(|key| self.window(*key).1 += count);
        true
    }

    fn window(&mut self, key: u64) -> &mut (u64, u64) {
        &mut self.windows[usize::try_from(key).unwrap()]
    }

    fn space_needed(&self, windows: &[(u64, u64)]) -> u64 {
        let count: u64 = windows.iter().map(|(first, next)| next - first).sum();
        self.scenario.space_needed(count * self.stored_len)
    }

    /// The windows after a trim that keeps about `percent` of the entries.
    fn trimmed(&self, percent: u64) -> Vec<(u64, u64)> {
        let trim = |(key, &(first, next)): (u64, &(u64, u64))| {
            let kept = ((next - first) * percent + key % 100) / 100;
            match self.scenario.trim {
                Trim::SomeGroups if self.windows.len() >= 100 => {
                    (if key * 37 % 100 < percent { first } else { next }, next)
                }
                Trim::Oldest | Trim::SomeGroups => (next - kept, next),
                Trim::Newest => (first, first + kept),
            }
        };
        (0..).zip(&self.windows).map(trim).collect()
    }

    /// Drops as few entries as the formula allows. Returns false if it allows none to remain.
    fn trim(&mut self, groups: &Groups) -> bool {
        let mut all = (0..100).rev().map(|percent| self.trimmed(percent));
        let Some(windows) = all.find(|it| self.space_needed(it) <= self.capacity) else {
            return false;
        };
        let mut batch = GroupBatch::new();
        for (key, (new, old)) in (0..).zip(windows.iter().zip(&self.windows)) {
            if new.0 > old.0 {
                batch.group(key).trim_prefix(new.0);
            } else if new.1 < old.1 {
                batch.group(key).trim_tail(new.1);
            }
        }
        groups.writer().write(&batch).unwrap();
        groups.writer().syncer().sync().unwrap();
        self.windows = windows;
        true
    }

    fn let_neighbour_write(&mut self, least: u64) {
        if self.scenario.has_neighbour {
            self.capacity = self.capacity.min(self.fs.used().max(least));
            self.fs.set_capacity(Some(self.capacity));
        }
    }

    /// Runs one process until it is killed or has nothing left to do. Returns it if it can append.
    fn live(&mut self, number: u64) -> Option<Groups> {
        self.let_neighbour_write(self.space_needed(&self.windows));
        let fs = self.fs.kill_image();
        fs.set_capacity(Some(self.capacity));
        let image = Arc::new(Mutex::new(None));
        let mut is_due = self.kill_rule(number);
        let killed = Arc::clone(&image);
        fs.on_step(move |fs, step| {
            let mut killed = killed.lock().unwrap();
            if killed.is_none() && is_due(step) {
                *killed = Some(fs.kill_image());
                fs.cut_at(0);
            }
        });
        let is_alive = || image.lock().unwrap().is_none();
        let mut options = self.scenario.options();
        if (self.scenario.seed + number).is_multiple_of(2) {
            options = options.compression(false);
        }
        let opened = Groups::open_on(Arc::new(fs.clone()), options);
        if is_alive() {
            let (groups, report) = opened.unwrap();
            assert_eq!(report.read_only, None, "life {number} of {:?}", self.scenario);
            for key in 0..self.scenario.votes {
                let voted = groups.get(key).and_then(|mut log| log.save_vote(number + 2, 1));
                // If all groups vote, only four votes are promised.
                let may_refuse = self.scenario.votes > 1 && number >= 4;
                let is_refused = may_refuse && matches!(voted, Err(Error::Full { .. }));
                assert!(
                    voted.is_ok() || is_refused || !is_alive(),
                    "{voted:?} in {:?}",
                    self.scenario
                );
            }
            let log = groups.default_log().unwrap();
            (0..4).take_while(|_| is_alive()).for_each(|_| log.run_worker(Duration::from_secs(9)));
            drop(log);
            fs.clear_hook();
            if is_alive() {
                self.fs = fs;
                return self.append(&groups, &[0], 1).then_some(groups);
            }
        }
        self.fs = image.lock().unwrap().take().unwrap();
        None
    }

    fn kill_rule(&self, life: u64) -> impl FnMut(&Step) -> bool + use<> {
        let kill = self.scenario.kill;
        let any_call = Rng::new(self.scenario.seed ^ life << 32).below(120) as u64;
        let mut write_count = 0;
        move |step| {
            // Zero-filling writes whole pages.
            let is_batch = step.call == Call::Write && !step.len.is_multiple_of(4 * KIB);
            write_count += usize::from(is_batch && step.dir == Dir::Root);
            match kill {
                Kill::Never => false,
                // The first write of a life may be its vote.
                Kill::AfterWrites(count) => write_count > count,
                Kill::Anywhere if life.is_multiple_of(2) => step.number >= any_call,
                Kill::Anywhere => write_count > LIFE_MAX,
            }
        }
    }

    fn assert_intact(&self, groups: &Groups) {
        for (key, &(first, next)) in (0..).zip(&self.windows) {
            let log = groups.writer().reader(key).unwrap();
            assert_eq!(log.next_log_index(), next);
            for (index, entry) in (first..next).zip(log.entries(first..next, u64::MAX)) {
                assert!(entry.unwrap() == self.scenario.entry(key, index), "{:?}", self.scenario);
            }
        }
    }
}

/// Returns the number of lives after which appends resumed, or else the remaining files.
fn check(scenario: Scenario) -> Result<u64, String> {
    let mut run = Run::after_trim(scenario);
    let names = |fs: &SimFs| fs.list(Dir::Root).unwrap().into_iter().map(|it| it.len).collect();
    let mut before: Vec<u64> = Vec::new();
    let mut idle_count = 0;
    for life in 0..5000 {
        if let Some(groups) = run.live(life) {
            run.assert_intact(&groups);
            assert_rests(&run.fs, &groups, &scenario);
            return Ok(life + 1);
        }
        // The files may keep their lengths while rewrites fill their preallocated space.
        let after = names(&run.fs);
        idle_count = if after == before { idle_count + 1 } else { 0 };
        before = after;
        if idle_count > 150 {
            break;
        }
    }
    let tmp: Vec<u64> = run.fs.list(Dir::Tmp).unwrap().iter().map(|file| file.len).collect();
    Err(format!("{scenario:?} stays full on {} bytes: {before:?}, tmp/ {tmp:?}", run.capacity))
}

/// Checks that the store stops writing once the application has.
fn assert_rests(fs: &SimFs, groups: &Groups, scenario: &Scenario) {
    let log = groups.default_log().unwrap();
    let is_quiet = |_| {
        let count = fs.count(Call::Write);
        (0..5).for_each(|_| log.run_worker(Duration::from_secs(30)));
        fs.count(Call::Write) == count
    };
    assert!((0..200).any(is_quiet), "{scenario:?} keeps writing");
}

fn search(group_count: u64, segment_size: u64, seed_count: u64) {
    let first = setting("HARDLOG_SEED", 1);
    let seeds = first..first + seed_count;
    check_all(seeds.map(|seed| Scenario::random(seed, group_count, segment_size)));
}

fn check_all(scenarios: impl Iterator<Item = Scenario>) {
    let (lives, failures): (Vec<_>, Vec<_>) = scenarios.map(check).partition(Result::is_ok);
    let failures: Vec<_> = failures.into_iter().filter_map(Result::err).collect();
    println!("lives: {:?}", lives.iter().flatten().collect::<Vec<_>>());
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn appends_resume_with_one_group() {
    search(1, 256 * KIB, budget(4, 60));
}

#[test]
fn appends_resume_with_100_groups() {
    search(100, 256 * KIB, budget(2, 60));
}

#[test]
#[ignore = "slow"]
fn appends_resume_with_compression() {
    let first: u64 = setting("HARDLOG_SEED", 1);
    let kinds =
        [Data::Broadcast, Data::Text, Data::Repeated, Data::Mixed, Data::BroadcastBesideZeros];
    check_all((first..first + 40).zip(kinds.into_iter().cycle()).map(|(seed, data)| {
        let group_count = [1, 3, 100, 100][usize::try_from(seed % 4).unwrap()];
        let scenario = Scenario { data, ..Scenario::random(seed, group_count, 256 * KIB) };
        // Each open scans the segments, which takes long with so many tiny entries.
        let kill = if scenario.entry_len < 100 { Kill::AfterWrites(200) } else { scenario.kill };
        Scenario { kill, ..scenario }
    }));
}

/// Rewritten group by group, these entries would take many times their space.
#[test]
#[ignore = "slow"]
fn appends_resume_behind_entries_that_only_resemble_those_of_other_groups() {
    let scenario =
        Scenario { data: Data::Broadcast, entry_len: 1000, ..crash_loop(16, 256 * KIB, 40) };
    check(scenario).unwrap();
    let data = Data::BroadcastBesideZeros;
    check(Scenario { data, group_count: 3, entry_len: 2600, live_bytes: 2 * MIB, ..scenario })
        .unwrap();
}

/// The live segments come first, so that the pool must last for many lives.
fn crash_loop(group_count: u64, segment_size: u64, write_count: usize) -> Scenario {
    Scenario {
        seed: 1,
        group_count,
        segment_size,
        entry_len: (segment_size / 64).min(4 * KIB),
        data: Data::Plain,
        slot_len: 0,
        live_bytes: 3 * segment_size,
        trim: Trim::Newest,
        kill: Kill::AfterWrites(write_count),
        has_neighbour: true,
        votes: 1,
        late_slot_len: 0,
    }
}

#[test]
fn appends_resume_although_each_life_rewrites_only_one_batch() {
    for group_count in [1, 100] {
        let lives = check(crash_loop(group_count, 256 * KIB, 1)).unwrap();
        assert!(lives > 20, "{lives} lives");
    }
}

/// The markers of the votes fill a standby file in each life, which the rewrite pool must replace.
#[test]
fn appends_resume_although_all_groups_vote_in_each_life() {
    check(Scenario { votes: 100, ..crash_loop(100, MIB, 103) }).unwrap();
}

/// The open recycles a long segment as a standby file, while those files wait to grow.
#[test]
#[ignore = "slow"]
fn one_crash_does_not_leave_the_rewrite_pool_in_a_standby_file() {
    let scenario = Scenario { late_slot_len: 1000, votes: 0, ..crash_loop(100, 64 * MIB, 1900) };
    let mut run = Run::after_trim(Scenario { live_bytes: 100 * MIB, ..scenario });
    assert!(run.live(0).is_none());
    run.scenario.kill = Kill::Never;
    assert!(run.live(1).is_some());
}

/// State takes about a ninth of a segment, as it does with 25,000 groups and the default options.
#[test]
#[ignore = "slow"]
fn appends_resume_if_state_lengthens_the_segments() {
    search(1500, 4 * MIB, 4);
    check(crash_loop(1500, 4 * MIB, 20)).unwrap();
}

#[test]
#[ignore = "slow"]
fn appends_resume_with_25_000_groups() {
    let scenario = crash_loop(25_000, 64 * MIB, 1000);
    let lives = check(Scenario { live_bytes: 16 * MIB, trim: Trim::SomeGroups, ..scenario });
    println!("{} lives", lives.unwrap());
}
