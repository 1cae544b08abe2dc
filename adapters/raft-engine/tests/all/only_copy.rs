//! Without a replica, the advice keeps at least what the application could read before the first
//! damaged batch, and the engine then opens.
//!
//! Each seed writes a random history, and each fault damages it once. A key or an entry may be worse
//! off only if the damage has hit its current copy, or if its older one was trimmed to free space.
//! Every later value that is intact stays too, unless it is in a head that returns with its entries,
//! or follows their replacement. The open must state each loss first.
//!
//! `HARDLOG_SEED` sets the first seed, and `HARDLOG_ROUNDS` their number.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use hardlog::{
    Groups, Index, Options,
    fs::{
        Dir,
        sim::{Rng, SimFs},
    },
    inspect::{Condition, GroupSummary},
    internal::OnlyCopyStep,
    repair::{ApplyOptions, RepairOptions},
};
use hardlog_adapter_core::key_values::OWNER_SLOT;
use hardlog_effort::{budget, payloads::Payloads, setting};
use hardlog_raft_engine::{Engine, Error, Resolution};
use hardlog_tests::evidence;

use crate::{
    faults::{Fault, Kind, PAGE},
    model::{self, Model, Op, Raw, Region},
    tools::verify,
};

const REGIONS: Range<u64> = 0..3;
/// Every batch stores its number in this region, so that it can be found in the files.
const WITNESS: u64 = 9;
const HEADER_LEN: u64 = 40;

struct History {
    disk: SimFs,
    /// The regions after each number of batches.
    states: Vec<Model>,
    /// The first index of each companion at the same times.
    firsts: Vec<BTreeMap<u64, Index>>,
    /// The file and the offset of each batch that is still stored.
    places: BTreeMap<usize, (String, u64)>,
}

#[derive(Clone, Copy)]
enum Then {
    Reopen,
    Purge,
}

fn stamp(number: usize) -> Vec<u8> {
    format!("<batch {number:04}>").into()
}

/// Region 0 has only keys, and region 1 saves its state with each append.
fn random_batch(
    model: &Model,
    payloads: &Payloads,
    len_max: usize,
    rng: &mut Rng,
) -> Vec<(u64, Op)> {
    let mut after = model.clone();
    let mut ops = Vec::new();
    for _ in 0..=rng.below(3) {
        let id = rng.below(3) as u64;
        let entries = after.0.get(&id).map_or(&[][..], |region| &region.entries);
        let next = entries.last().map_or(1 + rng.below(3) as u64, |last| last.0 + 1);
        let any = entries.get(rng.below(entries.len() + 1)).map_or(next, |entry| entry.0);
        let key = format!("<key {id}/{}>", rng.below(6)).into_bytes();
        let len = [20, 20, 90, 400, len_max][rng.below(5)];
        let value = payloads.incompressible(rng.next_u64(), len);
        let start = ops.len();
        match rng.below(60) {
            0 => ops.push((id, Op::Clean)),
            1..4 => ops.push((id, Op::Compact(any))),
            kind @ 4..28 if id > 0 => {
                let first = if kind < 7 { any } else { next };
                let entry = |index| (index, payloads.incompressible(rng.next_u64(), 200));
                ops.push((id, Op::Append((first..first + 2).map(entry).collect())));
                let state = payloads.incompressible(rng.next_u64(), 24);
                ops.extend((id == 1).then(|| (id, Op::Put("<state>".into(), state))));
            }
            28..35 => ops.push((id, Op::Delete(key))),
            _ => ops.push((id, Op::Put(key, value))),
        }
        after.apply(&ops[start..]);
    }
    ops
}

fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|it| it == part)
}

/// The segments and their whole batches. A sealed one can end within a batch that its successor has.
fn segments(disk: &SimFs) -> Vec<evidence::Segment> {
    let mut all = evidence::segments(disk);
    for segment in &mut all {
        let len = disk.read_file(Dir::Root, &segment.name).unwrap().len();
        segment.headers.retain(|batch| batch.end <= len);
    }
    all
}

/// The first index of each region's companion.
fn firsts(disk: &SimFs) -> BTreeMap<u64, Index> {
    let (groups, _) = Groups::open_on(Arc::new(disk.kill_image()), model::options()).unwrap();
    let first = |key| {
        let log = groups.get(key).unwrap();
        let owner = log.meta(OWNER_SLOT)?[..].try_into().ok()?;
        Some((u64::from_le_bytes(owner), log.first_log_index()))
    };
    groups.list().iter().filter_map(|group| first(group.key)).collect()
}

impl History {
    fn random(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let payloads = Payloads::colliding(seed);
        // The longest values make enough garbage for a trim.
        let len_max = [700, 3000, 24_000][(seed % 3) as usize];
        Self::new(seed, model::options(), 40 + rng.below(110), |_, model| {
            let ops = random_batch(model, &payloads, len_max, &mut rng);
            (ops, [Then::Reopen, Then::Purge, Then::Purge, Then::Purge].get(rng.below(50)).copied())
        })
    }

    /// Each region gets many keys, and then stays quiet. Region 1 has an entry from the start, and
    /// region 2 has one from the middle. With `moves`, the log then rewrites them all.
    fn quiet(moves: bool) -> Self {
        let payloads = Payloads::colliding(1);
        // Only in the newest segment does no State repeat what a lost batch has saved.
        let options =
            if moves { model::options() } else { model::options().segment_size(256 << 10) };
        Self::new(1, options, if moves { 100 } else { 60 }, |number, _| {
            let (number, id) = (number as u64, number as u64 % 3);
            let value = |len| payloads.incompressible(number, len);
            if number > 60 {
                let entry = Op::Append(vec![(number, value(20_000))]);
                return (vec![(WITNESS, entry), (WITNESS, Op::Compact(number))], Some(Then::Purge));
            }
            let op = match number {
                1 | 32 => Op::Append(vec![(1, value(200))]),
                // The first key of a region stays in its head.
                2..5 => Op::Put(format!("<key {id}/{number}>").into(), value(200)),
                _ => Op::Put(format!("<key {id}/{number}>").into(), value(300)),
            };
            (vec![(id, op)], None)
        })
    }

    /// Writes `count` batches, which `next` returns for their number and the regions before them.
    fn new(
        seed: u64,
        options: Options,
        count: usize,
        mut next: impl FnMut(usize, &Model) -> (Vec<(u64, Op)>, Option<Then>),
    ) -> Self {
        let disk = SimFs::new(seed);
        let created = options.create_if_missing(true);
        let mut engine = model::open_with(&disk, created, &Resolution::default()).unwrap();
        let mut history = Self {
            disk,
            states: vec![Model::default()],
            firsts: vec![[].into()],
            places: [].into(),
        };
        for number in 1..=count {
            let mut model = history.states[number - 1].clone();
            let (mut ops, then) = next(number, &model);
            ops.push((WITNESS, Op::Put("number".into(), stamp(number))));
            model.write(&engine, &ops);
            match then {
                Some(Then::Reopen) => {
                    engine.close().unwrap();
                    engine = model::open(&history.disk).unwrap();
                }
                Some(Then::Purge) => drop(engine.purge_expired_files().unwrap()),
                None => {}
            }
            history.states.push(model);
            history.firsts.push(firsts(&history.disk));
        }
        engine.close().unwrap();
        history.disk.settle();
        for segment in segments(&history.disk) {
            let bytes = history.disk.read_file(Dir::Root, &segment.name).unwrap();
            for batch in segment.headers.iter().filter(|it| !it.state) {
                let batch_bytes = &bytes[batch.at..batch.end];
                let Some(at) = find(batch_bytes, b"<batch ") else { continue };
                let number = str::from_utf8(&batch_bytes[at + 7..][..4]).unwrap().parse().unwrap();
                // A new segment starts with copies of the last batches, which replace the originals.
                history.places.insert(number, (segment.name.clone(), batch.at as u64));
            }
        }
        history
    }

    /// Returns the number of batches before the damage to these bytes of a segment, and the bytes of
    /// the damaged batches.
    fn locate(&self, name: &str, damage: Range<u64>) -> (usize, Vec<u8>) {
        let segment = segments(&self.disk).into_iter().find(|it| it.name == name);
        let batches = segment.unwrap().headers.into_iter();
        let hit = batches.filter(|it| damage.start < it.end as u64 && (it.at as u64) < damage.end);
        let hit: Vec<_> = hit.map(|it| it.at..it.end).collect();
        let start = hit.first().map_or(damage.start, |batch| batch.start as u64);
        let earlier = self.places.iter().rfind(|(_, (file, at))| (&file[..], *at) < (name, start));
        let oldest = self.places.keys().next().map_or(0, |number| number - 1);
        let bytes = self.disk.read_file(Dir::Root, name).unwrap();
        let hit = hit.into_iter().flat_map(|batch| bytes[batch].to_vec());
        (earlier.map_or(oldest, |(number, _)| *number), hit.collect())
    }
}

fn is_open_companion(group: &GroupSummary) -> bool {
    group.condition != Condition::Corrupt
        && group.log.slot(OWNER_SLOT).is_some_and(|owner| !owner.is_empty())
}

/// Does what `wal-tool verify` advises for an only copy, until the engine opens. Returns that, and
/// the error with which it has asked for consent.
fn follow_advice(disk: &SimFs) -> Result<(Engine, String), String> {
    let mut warning = String::new();
    for _ in 0..8 {
        let error = match model::open(disk) {
            Ok(engine) => return Ok((engine, warning)),
            Err(error) => error.to_string(),
        };
        let report = verify(disk);
        let damaged = report.added().filter(|it| it.condition != Condition::Whole);
        let (companions, others): (Vec<_>, Vec<_>) = damaged.partition(|it| is_open_companion(it));
        let opens = others.iter().all(|group| group.condition == Condition::Lacking);
        let key = match (report.only_copy_step(), &others[..]) {
            (Some(OnlyCopyStep::Repair(None)), _) => None,
            (Some(OnlyCopyStep::Repair(_)), [only]) if !opens && companions.is_empty() => only.key,
            (Some(OnlyCopyStep::Repair(_)), _) if !opens => None,
            _ => {
                let accepted = Resolution { accepts_loss: true, discard: Vec::new() };
                model::open_with(disk, model::options(), &accepted).map_err(|e| e.to_string())?;
                warning += &error;
                continue;
            }
        };
        let request = RepairOptions::default().for_group(key);
        let request =
            request.cut_groups(|group, drops| !drops || group.condition == Condition::Corrupt);
        let plan = request.plan(disk).unwrap();
        let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(Index::MAX));
        let how = ApplyOptions { accept, options: model::options(), ..ApplyOptions::default() };
        request.apply(&(Arc::new(disk.clone()) as _), &how).map_err(|e| e.to_string())?;
    }
    Err(format!("the advice does not end: {}", verify(disk)))
}

/// Reads a region without the entries whose reads fail.
fn read(engine: &Engine, id: u64) -> Region {
    let mut region = Region { entries: Vec::new(), values: model::values(engine, id) };
    for index in engine.first_index(id).unwrap_or(1)..=engine.last_index(id).unwrap_or(0) {
        match engine.get_entry_with::<Raw, Raw>(id, index) {
            Err(Error::Corruption(_)) => {}
            entry => region.entries.push(entry.unwrap().unwrap()),
        }
    }
    region
}

fn entry(region: &Region, index: Index) -> Option<&Vec<u8>> {
    region.entries.iter().find(|entry| entry.0 == index).map(|entry| &entry.1)
}

/// What one fault has done to one region.
struct Case<'a> {
    /// The region before the first damaged batch, and after each later one.
    states: Vec<Region>,
    /// Its earlier states.
    past: Vec<Region>,
    found: Region,
    /// The bytes of the damaged batches.
    hit: &'a [u8],
    /// The part of the open's error message that describes it.
    warning: &'a str,
    /// The values of the regions that the open has announced as new ones.
    apart: &'a [Vec<u8>],
    /// Whether its companion was trimmed after the first damaged batch.
    is_trimmed: bool,
}

impl Case<'_> {
    fn check_keys(&self) -> Result<(), String> {
        for key in self.states[0].values.keys().chain(self.found.values.keys()) {
            let value = self.found.values.get(key);
            let has_it = |state: &Region| state.values.get(key) == value;
            let is_excused = self.warning.contains("keys may be missing")
                && (self.is_trimmed || find(self.hit, key).is_some())
                && (value.is_none() || self.past.iter().any(has_it));
            if !self.states.iter().any(has_it) && !is_excused {
                return Err(format!("{} is older or missing", key.escape_ascii()));
            }
        }
        Ok(())
    }

    /// The last value of a key stays if it is intact, and the open names every other outcome.
    fn check_intact_keys(&self) -> Result<(), String> {
        let last = &self.states[self.states.len() - 1].values;
        let may_return = !self.states[0].entries.is_empty();
        let mut dropped_count = 0;
        for (key, value) in last.iter().filter(|it| self.found.values.get(it.0) != Some(it.1)) {
            let is_in_head = value.len() < 256 && may_return;
            if find(self.hit, value).is_none() && !is_in_head && !self.apart.contains(value) {
                dropped_count += 1;
                if dropped_count > number_after(self.warning, "cannot keep the last ").unwrap_or(0)
                {
                    return Err(format!("the intact value of {} is gone", key.escape_ascii()));
                }
            }
        }
        let is_stated = *last == self.found.values || self.warning.contains(" keys");
        is_stated.then_some(()).ok_or("its keys have changed without a warning".to_owned())
    }

    fn check_entries(&self) -> Result<(), String> {
        let before = &self.states[0];
        // The log may have moved an entry to the damaged batch. A repair then drops all later ones.
        let hit = before.entries.iter().find(|entry| find(self.hit, &entry.1).is_some());
        let may_be_replaced = self.is_trimmed && self.warning.contains("may have replaced");
        for (index, _) in before.entries.iter().chain(&self.found.entries) {
            let payload = entry(&self.found, *index);
            let is_excused = may_be_replaced || hit.is_some_and(|hit| hit.0 <= *index);
            let mut later = self.states.iter().map(|state| entry(state, *index));
            let is_right = match payload {
                Some(_) => later.any(|it| it == payload),
                // A repair does not undo the application's own compactions and truncations.
                None => is_excused || later.any(|it| it != entry(before, *index)),
            };
            if !is_right {
                let indexes = |it: &Region| it.entries.iter().map(|it| it.0).collect::<Vec<_>>();
                let [had, has] = [before, &self.found].map(indexes);
                return Err(format!(
                    "entry {index} is older or missing: it had {had:?}, and has {has:?}"
                ));
            }
        }
        Ok(())
    }

    /// A value that was written after an entry's replacement could commit the replaced entry.
    fn check_replacements(&self) -> Result<(), String> {
        for (index, payload) in &self.found.entries {
            let last = self.states.iter().rposition(|it| entry(it, *index) == Some(payload));
            let later = last.map_or(0, |last| last + 1)..self.states.len();
            let Some(replaced) =
                later.into_iter().find(|&at| entry(&self.states[at], *index).is_some())
            else {
                continue;
            };
            let earlier = || self.past.iter().chain(&self.states[..replaced]);
            for (key, value) in &self.found.values {
                if !earlier().any(|state| state.values.get(key) == Some(value)) {
                    return Err(format!("{} follows entry {index}", key.escape_ascii()));
                }
            }
        }
        Ok(())
    }

    /// A region returns to one moment if a batch of the newest segment is lost, unless it has since
    /// dropped the entries or the values of that time, or the open says that it keeps later values.
    fn check_return(&self) -> Result<(), String> {
        let before = &self.states[0].entries;
        let keeps = |entry| self.states.iter().all(|state| state.entries.contains(entry));
        let is_moved = before.iter().any(|it| find(self.hit, &it.1).is_some());
        let is_same = |state: &Region| {
            state.values == self.found.values
                && self.found.entries.iter().all(|it| state.entries.contains(it))
        };
        let is_mixed = self.warning.contains("not those of one moment");
        if self.is_trimmed || is_moved || is_mixed || !before.iter().any(keeps) {
            return Ok(());
        }
        self.states.iter().any(is_same).then_some(()).ok_or("it is of no moment".to_owned())
    }
}

fn number_after(text: &str, words: &str) -> Option<u64> {
    text.split_once(words)?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn check(history: &History, disk: &SimFs, name: &str, damage: Range<u64>) -> Result<(), String> {
    let is_newest = segments(&history.disk).pop().unwrap().name == name;
    let is_one_header = damage.end - damage.start == HEADER_LEN;
    let (before, hit) = history.locate(name, damage);
    let (engine, warning) = follow_advice(disk)?;
    let mut apart = Vec::new();
    for id in engine.raft_groups().into_iter().filter(|id| *id > WITNESS) {
        let phrases = [format!("the new region {id}"), format!("{id} is damaged: it is new")];
        if !phrases.iter().any(|phrase| warning.contains(phrase)) {
            return Err(format!("region {id} was never written"));
        }
        apart.extend(model::values(&engine, id).into_values());
    }
    for id in REGIONS {
        let region = |state: &Model| state.0.get(&id).cloned().unwrap_or_default();
        let mut past: Vec<_> = history.states.iter().map(region).collect();
        let states = past.split_off(before);
        let found = read(&engine, id);
        let prefix = format!("region {id} is damaged: ");
        let own = warning.split_once(&prefix).and_then(|(_, rest)| rest.split(';').next());
        // The cleaning that follows a batch counts as part of that.
        let firsts = history.firsts[before.saturating_sub(1)..].iter().map(|it| it.get(&id));
        let firsts: Vec<_> = firsts.skip_while(Option::is_none).collect();
        let is_trimmed = firsts.windows(2).any(|pair| pair[0] != pair[1]);
        // Beyond the first regions, the error only lists those that have merely lost writes.
        let mut listed = warning.split("--discard ").skip(1).flat_map(|it| it.split([',', '`']));
        let is_listed = listed.any(|it| it == id.to_string());
        let warning =
            own.or(is_listed.then_some("it may lack changes of keys")).unwrap_or_default();
        let case = Case { states, past, found, hit: &hit, warning, apart: &apart, is_trimmed };
        let returned = if is_newest && is_one_header { case.check_return() } else { Ok(()) };
        let checked = case.check_keys().and(case.check_entries()).and(case.check_replacements());
        let checked = checked.and(case.check_intact_keys());
        checked.and(returned).map_err(|why| format!("region {id}: {why}, after \"{warning}\""))?;
    }
    Ok(())
}

#[test]
fn the_advice_keeps_what_preceded_the_damage_in_random_histories() {
    let first = setting("HARDLOG_SEED", 0);
    let mut failures = Vec::new();
    let mut count = 0;
    for seed in first..first + setting("HARDLOG_ROUNDS", budget(3, 24)) {
        let history = History::random(seed);
        let mut rng = Rng::new(seed);
        let segments = segments(&history.disk);
        for round in 0..budget(12, 24) {
            // The newest segment has no index file, which would describe its lost batches.
            let at = if round % 2 == 0 { segments.len() - 1 } else { rng.below(segments.len()) };
            let evidence::Segment { name, headers, .. } = &segments[at];
            let batch = &headers[rng.below(headers.len())];
            let offset = (batch.at + rng.below(batch.end - batch.at)) as u64;
            let page = offset / PAGE * PAGE;
            let fault =
                |kind| Fault { dir: Dir::Root, name: name.clone(), kind }.apply(&history.disk);
            let (disk, damage) = match rng.below(8) {
                0 if at + 1 < segments.len() => (fault(Kind::Deleted), 0..u64::MAX),
                0..2 => (fault(Kind::FlippedBit(offset)), offset..offset + 1),
                2..4 => (fault(Kind::ZeroedPage(page)), page..page + PAGE),
                4 => (fault(Kind::GarbledPage(page)), page..page + PAGE),
                _ => {
                    let disk = history.disk.kill_image();
                    let header = batch.at as u64..batch.at as u64 + HEADER_LEN;
                    disk.zero(Dir::Root, name, header.clone());
                    (disk, header)
                }
            };
            count += 1;
            if let Err(why) = check(&history, &disk, name, damage.clone()) {
                let place = format!("{name} ({} of {})", at + 1, segments.len());
                failures.push(format!("seed {seed}, {place}, {damage:?}: {why}"));
            }
        }
    }
    assert!(failures.is_empty(), "{} of {count}:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn quiet_regions_keep_their_intact_keys_after_the_loss_of_any_sector_or_segment() {
    let mut failures = Vec::new();
    for moves in [false, true] {
        let history = History::quiet(moves);
        let segments = segments(&history.disk);
        for (at, evidence::Segment { name, headers, .. }) in segments.iter().enumerate() {
            let bytes = history.disk.read_file(Dir::Root, name).unwrap();
            let batches =
                headers.iter().filter(|it| find(&bytes[it.at..it.end], b"<key").is_some());
            let sectors = batches.filter(|it| !it.state).map(|it| it.at as u64 / 512 * 512);
            let mut damages: Vec<_> = sectors.map(|start| start..start + 512).collect();
            damages.dedup();
            damages.extend((at + 1 < segments.len()).then_some(0..u64::MAX));
            for damage in damages {
                let mut disk = history.disk.kill_image();
                if damage.end == u64::MAX {
                    disk = Fault { dir: Dir::Root, name: name.clone(), kind: Kind::Deleted }
                        .apply(&disk);
                } else {
                    disk.zero(Dir::Root, name, damage.start..damage.end.min(bytes.len() as u64));
                }
                let checked = check(&history, &disk, name, damage.clone());
                failures.extend(checked.err().map(|why| format!("{name}, {damage:?}: {why}")));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
