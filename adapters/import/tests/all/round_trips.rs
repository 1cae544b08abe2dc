//! Takes random directories from raft-engine to hardlog and back, with writes on both sides, changed
//! settings, kills and interruptions. As root on Linux, the disk also fills up in every phase.
//!
//! `HARDLOG_SECONDS` sets the duration, and `HARDLOG_SEED` the first seed. The model starts each
//! trip with what raft-engine itself recovers, which after a purge need not be what it was given.

use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use hardlog::fs::sim::Rng;
use hardlog_effort::setting;
use hardlog_import::{ImportOptions, revert, revert_stepwise};
use hardlog_raft_engine::{Config, Error, convert};
use serde_json::{Value, json};

use crate::{
    differential::kill,
    fixtures::random_entry,
    space::needed_len,
    subject::{Contents, Op, Region, copy_tree, ours, temp_dir, theirs},
    volume::Volume,
};

const TRIPS_PER_SEED: usize = 3;

struct Node<'a> {
    rng: Rng,
    dir: &'a Path,
    spill: Option<&'a Path>,
    volume: Option<&'a Volume>,
    settings: Value,
    model: Contents,
    counts: &'a mut BTreeMap<&'static str, u64>,
}

impl Node<'_> {
    fn count(&mut self, event: &'static str, has_happened: bool) {
        *self.counts.entry(event).or_default() += u64::from(has_happened);
    }

    fn change_settings(&mut self) {
        let rng = &mut self.rng;
        let file_len = 8192 << rng.below(4);
        let recycles = rng.below(5) > 0;
        self.settings = json!({
            "dir": self.dir,
            "spill-dir": self.spill,
            "format-version": if recycles { 2 } else { 1 + rng.below(2) },
            "enable-log-recycle": recycles,
            "prefill-for-recycle": recycles && rng.below(4) == 0,
            "batch-compression-threshold": 1024 * rng.below(3),
            "recovery-threads": 1,
            "target-file-size": file_len,
            "purge-threshold": file_len << (1 + rng.below(3)),
        });
    }

    /// Sometimes leaves less than `free_max` bytes on the volume.
    fn fill_disk(&mut self, free_max: usize) {
        let free_len = self.rng.below(free_max) >> self.rng.below(4);
        if self.rng.below(3) == 0 {
            self.volume.inspect(|volume| volume.leave(free_len as u64));
        }
    }

    fn free_disk(&self) {
        self.volume.inspect(|volume| volume.restore());
    }

    /// A valid change. The last regions are written rarely, so that their data gets old.
    fn next_op(&mut self, len_max: usize) -> (u64, Op) {
        let rng = &mut self.rng;
        let limit = 1 << rng.below(5);
        let id = rng.below(limit) as u64;
        let entries = self.model.get(&id).map_or(&[][..], |region| &region.entries);
        let end = entries.last().map_or(1, |last| last.index + 1);
        let inside = end - rng.below(entries.len().min(4) + 1) as u64;
        let key = vec![b'k'; rng.below(5)];
        let len = rng.below(len_max) >> rng.below(4);
        let op = match rng.below(40) {
            0 => Op::Clean,
            1..=6 => Op::Compact(inside),
            7..=9 => Op::Delete(key),
            10..=17 => Op::Put(key, random_entry(rng, 1, len / 8, false).data.to_vec()),
            choice => {
                let first = if choice == 18 { inside } else { end };
                let entry = |index| random_entry(rng, index, len, choice % 8 == 0);
                Op::Append((first..first + 2).map(entry).collect())
            }
        };
        (id, op)
    }

    fn apply(&mut self, (id, op): (u64, Op)) {
        let Region { entries, values } = self.model.entry(id).or_default();
        match op {
            Op::Append(new) => {
                entries.retain(|entry| entry.index < new[0].index);
                entries.extend(new);
            }
            Op::Put(key, value) => _ = values.insert(key, value),
            Op::Delete(key) => _ = values.remove(&key),
            Op::Compact(index) => entries.retain(|entry| entry.index >= index),
            Op::Clean => _ = self.model.remove(&id),
            Op::PutMessage(..) => unreachable!("it is not generated"),
        }
    }

    /// Copies the directories, and returns the settings for the copy.
    fn copy_to(&self, home: &Path) -> Value {
        let mut settings = self.settings.clone();
        for (field, dir) in ["dir", "spill-dir"].iter().zip([self.dir].iter().chain(&self.spill)) {
            copy_tree(dir, &home.join(field));
            settings[field] = json!(home.join(field));
        }
        settings
    }

    /// Returns `None` if raft-engine fails on its own files.
    fn run_raft_engine(&mut self) -> Option<()> {
        self.change_settings();
        let engine = open_raft_engine(&self.settings)?;
        self.model = engine.contents();
        self.fill_disk(600_000);
        let mut has_refused = false;
        for _ in 0..self.rng.below(250) {
            let op = self.next_op(8000);
            match engine.try_write(std::slice::from_ref(&op), 0, false) {
                Ok(()) => self.apply(op),
                Err(_) => has_refused = true,
            }
            if self.rng.below(60) == 0 {
                has_refused |= engine.0.purge_expired_files().is_err();
            }
        }
        self.count("runs of raft-engine on a full disk", has_refused);
        self.free_disk();
        if self.rng.below(2) == 0 {
            let image = temp_dir();
            self.copy_to(image.path());
            drop(engine);
            for (name, dir) in ["dir", "spill-dir"].iter().zip([self.dir].iter().chain(&self.spill))
            {
                fs::remove_dir_all(dir).unwrap();
                copy_tree(&image.path().join(name), dir);
            }
        }
        Some(())
    }

    fn convert(&mut self) -> ours::Subject {
        self.fill_disk(16 << 20);
        let config: Config = serde_json::from_value(self.settings.clone()).unwrap();
        let forecast = convert::check(&config, &config.to_options()).unwrap().unwrap();
        self.count("conversions with a gap", forecast.gap.is_some());
        let opened = ours::Subject::open(&self.settings);
        self.free_disk();
        self.count("conversions that lacked space", opened.is_err());
        let engine = opened.unwrap_or_else(|error| {
            assert!(error.to_string().contains("--revert"), "{error}");
            assert!(forecast.free_len < Some(forecast.needed_len), "{forecast:?}");
            crate::subject::check_way_back(&self.copy_to(temp_dir().path()), &self.model);
            ours::Subject::open(&self.settings).unwrap()
        });
        // Like a purge, the deletion of dead files on a full disk can drop empty regions.
        let found = engine.contents();
        let was_short = forecast.free_len < Some(16 << 20);
        self.model
            .retain(|id, it| !was_short || found.contains_key(id) || *it != Region::default());
        assert!(found == self.model, "after the conversion");
        engine
    }

    fn run_hardlog(&mut self, engine: ours::Subject) {
        self.fill_disk(200_000);
        let len_max = [8000, 8000, 150_000][self.rng.below(3)];
        // Without a write, the revert puts the originals back.
        let write_count = self.rng.below(180).saturating_sub(30);
        self.count("runs of hardlog without a write", write_count == 0);
        for _ in 0..write_count {
            let op = self.next_op(len_max);
            match engine.try_write(std::slice::from_ref(&op), 0, false) {
                Ok(()) => self.apply(op),
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::StorageFull => {
                    assert!(!self.dir.join("raft-engine-original/verified").exists());
                    self.count("writes that hardlog refused", true);
                }
                Err(error) => panic!("{error}"),
            }
        }
        self.free_disk();
        if self.rng.below(2) == 0 {
            kill(engine, self.dir);
        }
    }

    fn revert(&mut self) {
        let mut options = ImportOptions::new(None);
        options.spill_dir = self.spill.map(Path::to_owned);
        options.target_file_size = Some(8192 << self.rng.below(12));
        self.fill_disk(2 << 20);
        let mut steps = 0..self.rng.below(120);
        let mut step = || steps.next().map(drop).ok_or(io::Error::other("interrupted"));
        if let Err(error) = revert_stepwise(self.dir, &options, &mut step) {
            let is_interrupted = error.to_string().contains("interrupted");
            assert!(is_interrupted || needed_len(&error.to_string()) > 0);
            self.count("interrupted reverts", is_interrupted);
        }
        let reverted = revert(self.dir, &options);
        self.free_disk();
        self.count("reverts that lacked space", reverted.is_err());
        if let Err(error) = reverted {
            self.volume.unwrap().leave(needed_len(&error.to_string()));
            revert(self.dir, &options).unwrap();
            self.free_disk();
        }
        assert!(theirs::Subject::read_directory(&self.settings) == self.model, "after the revert");
    }

    fn round_trip(&mut self) -> Option<()> {
        for _ in 0..=self.rng.below(3) {
            on_new_thread(|| self.run_raft_engine())?;
        }
        self.change_settings();
        let copy = temp_dir();
        let settings = self.copy_to(copy.path());
        self.model = on_new_thread(|| Some(open_raft_engine(&settings)?.contents()))?;
        let engine = self.convert();
        self.run_hardlog(engine);
        self.revert();
        self.count("round trips", true);
        Some(())
    }
}

fn open_raft_engine(settings: &Value) -> Option<theirs::Subject> {
    theirs::Subject::open(settings).inspect_err(|error| eprintln!("raft-engine: {error}")).ok()
}

/// raft-engine caches a block per thread, and panics on some of its own directories.
fn on_new_thread<T: Send>(work: impl FnOnce() -> Option<T> + Send) -> Option<T> {
    thread::scope(|scope| scope.spawn(work).join().ok()?)
}

#[test]
fn every_directory_that_raft_engine_reopens_converts_and_reverts() {
    let deadline = Instant::now() + Duration::from_secs(setting("HARDLOG_SECONDS", 0));
    let first = setting("HARDLOG_SEED", 0);
    let mut counts = BTreeMap::new();
    for seed in (first..).take_while(|seed| *seed < first + 3 || Instant::now() < deadline) {
        println!("seed {seed}");
        let home = temp_dir();
        let volume = Volume::mount(256 << 20);
        let spill = home.path().join("spill");
        let mut node = Node {
            rng: Rng::new(seed),
            dir: &volume.as_ref().map_or(home.path(), Volume::path).join("raft"),
            spill: (seed % 3 == 0).then_some(&spill),
            volume: volume.as_ref(),
            settings: Value::Null,
            model: Contents::new(),
            counts: &mut counts,
        };
        let is_complete = (0..TRIPS_PER_SEED).all(|_| node.round_trip().is_some());
        node.count("seeds in which raft-engine failed by itself", !is_complete);
    }
    println!("{counts:#?}");
    assert!(counts["round trips"] > counts["seeds in which raft-engine failed by itself"]);
}
