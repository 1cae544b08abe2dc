//! The variant that checks when a write waits or fails, on a volume of exactly `space_needed`.
//!
//! One group writes votes, slots, new groups, and batches from 100 bytes to half of the volume.
//! Consecutive seeds give the same history to each write API. A second writer takes a turn before
//! each attempt, and the test itself runs the background worker.
//!
//! A write that the formula covers must succeed. A longer one may get `Full`, but only if it does
//! not fit after `Log::reclaim` either. `try_write` must have its answer within `ATTEMPTS_MAX`.
//!
//! In most histories, the volume also has room for two snapshots, which the log is free to use first.
//! Writing or receiving one must always succeed, while the second writer continues.

use std::{collections::VecDeque, io::Write as _, sync::Arc, time::Duration};

use hardlog::{
    Batch, Class, Entry, Error, GroupBatch, Groups, HardState, Log, Options, SnapshotMark,
    StoreSize,
    fs::{Fs, sim::SimFs},
    snapshot::SnapshotOffer,
};

use super::{Check, Coverage, config::Random};
use crate::mode::{Mode, ModeOptions};

const ATTEMPTS_MAX: u32 = 20;
const STEPS: u32 = 60;
/// The longest payload that the formula covers.
const COVERED_LEN_MAX: u64 = 120 << 10;
/// What an entry and its batch take beside the payload, at most.
const OVERHEAD_MAX: u64 = 256;
/// What a snapshot's file takes beside the payload, at most.
const SNAPSHOT_OVERHEAD_MAX: u64 = 16 << 10;
const SLOT_LEN: u64 = 4000;
/// The groups that write. One that stops after its first entries makes the log rewrite them.
const MAIN: u64 = 0;
const NEIGHBOR: u64 = 1;
const LAGGING: u64 = 2;
const WRITER_COUNT: u64 = 3;

/// An empty directory on a volume whose free space can be chosen.
pub trait SizedVolume {
    /// Leaves `len` bytes free, and returns a backend for the directory.
    ///
    /// # Errors
    /// A failure of the volume.
    fn with_free_space(&mut self, len: u64) -> Check<Arc<dyn Fs>>;
}

impl SizedVolume for SimFs {
    fn with_free_space(&mut self, len: u64) -> Check<Arc<dyn Fs>> {
        self.set_capacity(Some(len));
        Ok(Arc::new(self.clone()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Api {
    TryWrite,
    Write,
    GroupWriter,
    Appender,
}

/// What the second writer does in one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    Nothing,
    ShortAppend,
    /// Replaces its entries several times.
    LongAppends,
    Votes,
    Slots,
}

/// Runs one seed on `volume`.
///
/// # Errors
/// The first violated guarantee.
pub fn run(seed: u64, volume: &mut dyn SizedVolume) -> Check<Coverage> {
    let apis = [Api::TryWrite, Api::Write, Api::GroupWriter, Api::Appender];
    let (history, api) = (seed / 4, apis[(seed % 4) as usize]);
    let mut random = Random::new(history);
    let options = ModeOptions::new(Mode::of_seed(history), 0)
        .apply(Options::new().manual_worker(true).batch_max(32 << 20).snapshots_kept(1))
        .segment_size(random.pick(&[256 << 10, 1 << 20, 4 << 20, 64 << 20]))
        .write_window(random.pick(&[64 << 10, 16 << 20]));
    let size = StoreSize {
        live_bytes: random.pick(&[768 << 10, 3 << 20]),
        group_count: random.pick(&[WRITER_COUNT, 400]),
        slot_bytes: 2 * (SLOT_LEN + 2 * OVERHEAD_MAX),
    };
    let snapshot_len = [0, 300 << 10, 3 << 20, 0, 12 << 20, 1 << 20, 0][index_of(history % 7)];
    let for_snapshots =
        if snapshot_len > 0 { 2 * (snapshot_len + SNAPSHOT_OVERHEAD_MAX) } else { 0 };
    let capacity = options.space_needed(size) + for_snapshots;
    let created = Groups::create_on(volume.with_free_space(capacity)?, options);
    let groups = created.map_err(|e| format!("cannot create the store: {e}"))?;
    groups.add_all(0..WRITER_COUNT).map_err(|e| format!("cannot add groups: {e}"))?;
    let mut test = Test {
        groups,
        api,
        size,
        capacity,
        snapshot_len,
        group_count: WRITER_COUNT,
        lens: Default::default(),
        turn: Turn::Nothing,
        neighbor_random: random.fork(),
        random,
        coverage: Coverage::new(),
    };
    for step in 0..STEPS {
        test.step().map_err(|why| format!("{api:?}, step {step}, {:?}: {why}", test.turn))?;
    }
    Ok(test.coverage)
}

struct Test {
    groups: Groups,
    api: Api,
    size: StoreSize,
    capacity: u64,
    snapshot_len: u64,
    group_count: u64,
    /// The lengths of each writer's live entries.
    lens: [VecDeque<u64>; 3],
    turn: Turn,
    /// The number of turns depends on the API, and must not change the main group's history.
    neighbor_random: Random,
    random: Random,
    coverage: Coverage,
}

impl Test {
    fn step(&mut self) -> Check {
        use Turn::{LongAppends, Nothing, ShortAppend, Slots, Votes};
        self.turn = self.random.pick(&[Nothing, ShortAppend, LongAppends, Votes, Slots]);
        self.take_turn()?;
        match self.random.below(10) {
            0 => self.write(&self.vote(MAIN)?)?.map_err(|e| format!("a vote failed: {e}")),
            1 => self.write(&slot(&self.random))?.map_err(|e| format!("a slot failed: {e}")),
            2 => self.add_groups(),
            3 if self.lens[index_of(LAGGING)].len() < 3 => self.append_covered(LAGGING, 60_000),
            4 | 5 => {
                let len = self.capacity >> (1 + self.random.below(5));
                let len = len - self.random.below(len / 2);
                self.append_long(len)
            }
            6 if self.snapshot_len > 0 => self.replace_snapshot(),
            _ => {
                let len = (COVERED_LEN_MAX >> self.random.below(11)).max(100);
                self.append_covered(MAIN, len)
            }
        }
    }

    fn log(&self, key: u64) -> Check<Log> {
        self.groups.get(key).map_err(|e| e.to_string())
    }

    fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    fn add_groups(&mut self) -> Check {
        let end = self.size.group_count.min(self.group_count + self.random.below(200));
        let added = self.groups.add_all(self.group_count..end);
        self.group_count = end;
        added.map(drop).map_err(|e| format!("cannot add groups: {e}"))
    }

    fn replace_snapshot(&mut self) -> Check {
        self.append_covered(MAIN, 100)?;
        let mark = self.write_snapshot().map_err(|e| format!("a snapshot failed: {e}"))?;
        self.log(MAIN)?.mark_snapshot(mark).map(drop).map_err(|e| format!("a mark failed: {e}"))
    }

    fn write_snapshot(&mut self) -> Result<SnapshotMark, Box<dyn std::error::Error>> {
        let log = self.log(MAIN)?;
        let (id, store, len) =
            (log.last_id().ok_or("no entry")?, log.snapshots(), self.snapshot_len);
        drop(log);
        let payload = self.random.payloads.incompressible(id.index, index_of(len));
        let pieces = payload.chunks(payload.len() / 4);
        if self.random.one_in(2) {
            let mut writer = store.begin(id, b"")?;
            for piece in pieces {
                writer.write_all(piece)?;
                self.take_turn()?;
            }
            self.count("snapshots written");
            return Ok(writer.commit()?);
        }
        let mut receiver = store.receive(SnapshotOffer { id, meta: "".into(), len, crc: None })?;
        for (piece, offset) in pieces.zip((0..).step_by(payload.len() / 4)) {
            receiver.write_chunk(offset, piece)?;
            self.take_turn()?;
        }
        self.count("snapshots received");
        Ok(receiver.commit()?)
    }

    fn vote(&self, key: u64) -> Check<Write> {
        let mut batch = Batch::new();
        let before = self.log(key)?.hard_state();
        batch.save_hard_state(HardState { term: before.term + 1, vote: Some(1), ..before });
        Ok(Write::Metadata(batch))
    }

    /// Trims a group until its share of the live data has room for `len` more bytes.
    fn trim_for(&mut self, key: u64, len: u64) -> Check {
        let mut log = self.log(key)?;
        let lens = &mut self.lens[index_of(key)];
        let share = self.size.live_bytes / WRITER_COUNT;
        let before = lens.len();
        while !lens.is_empty() && lens.iter().sum::<u64>() + len + OVERHEAD_MAX > share {
            lens.pop_front();
        }
        if lens.len() < before {
            let first = log.next_log_index() - lens.len() as u64;
            log.trim_prefix(first).map_err(|e| format!("a trim failed: {e}"))?;
        }
        Ok(())
    }

    fn append_covered(&mut self, key: u64, len: u64) -> Check {
        self.trim_for(key, len)?;
        let write = self.entry(key, len)?;
        let result =
            if key == MAIN { self.write(&write)? } else { self.write_blocking(key, &write)? };
        self.lens[index_of(key)].push_back(len + OVERHEAD_MAX);
        result.map_err(|e| format!("{len} bytes of group {key} failed: {e}"))
    }

    fn append_long(&mut self, len: u64) -> Check {
        self.trim_for(MAIN, len)?;
        match self.write(&self.entry(MAIN, len)?)? {
            Ok(()) => {
                self.count("long batches written");
                self.lens[index_of(MAIN)].push_back(len + OVERHEAD_MAX);
                return self.trim_for(MAIN, 0);
            }
            Err(Error::Full { .. }) => self.count("long batches refused"),
            Err(e) => return Err(format!("{len} bytes failed: {e}")),
        }
        self.log(MAIN)?.reclaim().map_err(|e| format!("reclaim failed: {e}"))?;
        let again = self.write_blocking(MAIN, &self.entry(MAIN, len)?)?;
        ensure!(again.is_err(), "{len} bytes got `Full`, but fit after a reclamation");
        Ok(())
    }

    fn entry(&self, key: u64, len: u64) -> Check<Write> {
        let log = self.log(key)?;
        let index = log.next_log_index();
        let len = usize::try_from(len).map_err(|e| e.to_string())?;
        let payload = self.random.payloads.incompressible(index, len);
        Ok(Write::Entry(Entry::new(index, log.hard_state().term, payload)))
    }

    fn write_blocking(&self, key: u64, write: &Write) -> Check<Result<(), Error>> {
        Ok(self.log(key)?.write(&write.batch()).map(drop))
    }

    /// Writes to the main group through the API under test.
    fn write(&mut self, write: &Write) -> Check<Result<(), Error>> {
        match (self.api, write) {
            (Api::TryWrite, _) => self.try_until_answered(&write.batch()),
            (Api::GroupWriter, _) => {
                let mut batch = GroupBatch::new();
                *batch.group(MAIN) = write.batch();
                Ok(self.groups.writer().write(&batch).map(drop))
            }
            (Api::Appender, Write::Entry(entry)) => {
                let log = self.log(MAIN)?;
                Ok(log.appender().commit(entry.payload.clone()).map(drop))
            }
            (Api::Write | Api::Appender, _) => self.write_blocking(MAIN, write),
        }
    }

    fn try_until_answered(&mut self, batch: &Batch) -> Check<Result<(), Error>> {
        for _ in 0..ATTEMPTS_MAX {
            match self.log(MAIN)?.try_write(batch) {
                Err(Error::WouldBlock) => self.count("attempts that would block"),
                result => return Ok(result.map(drop)),
            }
            self.run_worker()?;
            self.take_turn()?;
        }
        Err(format!("no answer after {ATTEMPTS_MAX} attempts"))
    }

    fn run_worker(&mut self) -> Check {
        let elapsed = Duration::from_millis(self.neighbor_random.pick(&[0, 100, 3000]));
        self.log(MAIN)?.run_worker(elapsed);
        Ok(())
    }

    fn take_turn(&mut self) -> Check {
        let count = 1 + self.neighbor_random.below(16);
        match self.turn {
            Turn::Nothing => {}
            Turn::ShortAppend => self.append_covered(NEIGHBOR, 100)?,
            Turn::LongAppends => {
                (0..count).try_for_each(|_| self.append_covered(NEIGHBOR, COVERED_LEN_MAX))?;
            }
            Turn::Votes | Turn::Slots => {
                for _ in 0..8 * count {
                    let is_vote = self.turn == Turn::Votes;
                    let write = if is_vote { self.vote(NEIGHBOR)? } else { slot(&self.random) };
                    let result = self.write_blocking(NEIGHBOR, &write)?;
                    result.map_err(|e| format!("the second writer failed: {e}"))?;
                }
            }
        }
        if self.neighbor_random.one_in(2) { self.run_worker() } else { Ok(()) }
    }
}

enum Write {
    Entry(Entry),
    Metadata(Batch),
}

impl Write {
    fn batch(&self) -> Batch {
        match self {
            Self::Entry(entry) => Batch::new().append([entry.clone()]).clone(),
            Self::Metadata(batch) => batch.clone(),
        }
    }
}

fn slot(random: &Random) -> Write {
    let mut batch = Batch::new();
    batch.save_meta(1, Class::Ordered, random.payloads.incompressible(0, index_of(SLOT_LEN)));
    Write::Metadata(batch)
}

fn index_of(number: u64) -> usize {
    usize::try_from(number).expect("a small number")
}
