//! The offline tools on the logs of regions, which have neither terms, a commit index nor snapshots.
//!
//! The application keeps its Raft state in a key, and installs a snapshot by cleaning the region.
//! `damage` checks the values after a fault in more detail.

use std::sync::{Arc, mpsc::channel};

use hardlog::{
    Class, EntryId, Groups, Index,
    fs::{
        Dir,
        sim::{Model as Disk, Rng, SimFs},
    },
    repair::{ApplyOptions, RepairOptions, RepairRequest},
};
use hardlog_adapter_core::key_values::OWNER_SLOT;
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_raft_engine::{Engine, Error, Resolution};

use crate::{
    matrix::{self, Client},
    model::{self, Op, append, open_with, put},
    tools::options,
};

const REGION: u64 = 7;
/// Shares the segments, and has values that only a companion can hold.
const OTHER_REGION: u64 = 8;
const LAST_INDEX_KEY: &[u8] = b"last index";

fn open(disk: &SimFs, resolution: &Resolution) -> Result<Engine, Error> {
    open_with(disk, options().create_if_missing(true), resolution)
}

fn write(engine: &Engine, ops: impl IntoIterator<Item = Op>) {
    let ops: Vec<_> = ops.into_iter().map(|op| (REGION, op)).collect();
    model::write(engine, &ops, true).unwrap();
}

fn put_last_index(index: Index) -> Op {
    Op::Put(LAST_INDEX_KEY.into(), index.to_le_bytes().into())
}

fn accepted() -> Resolution {
    Resolution { accepts_loss: true, discard: Vec::new() }
}

impl Client for Engine {
    const GROUP: Option<u64> = Some(REGION);

    fn create(disk: &SimFs) -> Self {
        let mut engine = open(disk, &Resolution::default()).unwrap();
        engine.append(EntryId::new(1, 1), String::new(), 1);
        engine
    }

    fn append(&mut self, id: EntryId, command: String, _commit: Index) {
        let entry = (id.index, format!("term {}: {command}", id.term).into_bytes());
        write(self, [Op::Append(vec![entry]), put_last_index(id.index)]);
        if id.index.is_multiple_of(8) {
            model::write(self, &[(OTHER_REGION, put(&id.index.to_string(), 1, 1500))], true)
                .unwrap();
        }
    }

    fn take_snapshot(&mut self, id: EntryId) {
        write(self, [Op::Compact(id.index)]);
        self.purge_expired_files().unwrap();
    }

    fn install(&mut self, id: EntryId) {
        write(self, [Op::Clean, put_last_index(id.index)]);
    }

    fn trim_applied(&mut self, first: Index) {
        write(self, [Op::Compact(first)]);
    }

    fn close(self) {
        Self::close(self).unwrap();
    }

    fn start(disk: &SimFs) -> Result<(), String> {
        let engine = open(disk, &Resolution::default()).map_err(|e| e.to_string())?;
        let entries = model::entries(&engine, REGION).map_err(|e| e.to_string())?;
        let recorded = engine.get(REGION, LAST_INDEX_KEY);
        match entries.last() {
            Some((last, _)) if recorded.as_deref() != Some(&last.to_le_bytes()) => {
                Err(format!("the entries end with {last}, but the key has {recorded:?}"))
            }
            _ => Ok(()),
        }
    }

    /// An accepted loss may leave the key out of date, so the application corrects it.
    fn accept_loss(disk: &SimFs) {
        let engine = open(disk, &accepted()).unwrap();
        write(&engine, engine.last_index(REGION).map(put_last_index));
        Client::close(engine);
    }
}

#[test]
fn after_any_single_fault_the_advice_keeps_or_names_every_entry() {
    matrix::run::<Engine>();
}

type Writes = Vec<(u64, Op)>;

fn entries(leader: &str, from: Index) -> Vec<model::Entry> {
    (from..=20).map(|index| (index, leader.into())).collect()
}

/// Repairs a region that has lost a batch which replaces its entries. That batch also has `lost`,
/// and each of `later` is a further one. Returns the region as it was before the lost batch.
fn repaired(earlier: Writes, lost: Writes, later: Writes) -> (SimFs, model::Model) {
    repaired_from(10, earlier, lost, later)
}

/// Like [`repaired`], for a lost batch whose entries start at `from`.
fn repaired_from(
    from: Index,
    earlier: Writes,
    lost: Writes,
    later: Writes,
) -> (SimFs, model::Model) {
    let disk = SimFs::new(1);
    // All batches fit in one segment.
    let options = model::options().segment_size(2 << 20).create_if_missing(true);
    let engine = open_with(&disk, options, &Resolution::default()).unwrap();
    write(&engine, [Op::Append(entries("old leader", 1)), put("state", 5, 9)]);
    earlier.into_iter().for_each(|op| _ = model::write(&engine, &[op], true).unwrap());
    let before = model::Model::read(&engine);
    let appended = (from..=from.max(20)).map(|index| (index, "new leader".into()));
    let lost_len = 1500 * lost.len() as u64;
    let replacing = [vec![(REGION, Op::Append(appended.collect()))], lost].concat();
    model::write(&engine, &replacing, true).unwrap();
    write(&engine, [put("state", 20, 9)]);
    later.into_iter().for_each(|op| _ = model::write(&engine, &[op], true).unwrap());
    Client::close(engine);
    // This reaches the sections of the batch, which precede the companion's records.
    zero_and_repair(&disk, b"new leader", 150 + lost_len, 0);
    (disk, before)
}

/// Zeroes the bytes around the start of `stored`, and repairs all groups.
fn zero_and_repair(disk: &SimFs, stored: &[u8], before: u64, after: u64) {
    zero(disk, stored, before, after);
    apply(disk, &RepairOptions::default().for_group(None).cut_groups(|_, _| true));
}

fn zero(disk: &SimFs, stored: &[u8], before: u64, after: u64) {
    let found = disk.names(Dir::Root).into_iter().find_map(|name| {
        let at =
            disk.read_file(Dir::Root, &name)?.windows(stored.len()).position(|it| it == stored);
        Some((name, at? as u64))
    });
    let (name, at) = found.unwrap();
    disk.zero(Dir::Root, &name, at - before..at + after);
}

fn apply(disk: &SimFs, request: &RepairRequest<'_>) {
    let plan = request.plan(disk).unwrap();
    let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(Index::MAX));
    let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
    request.apply(&(Arc::new(disk.clone()) as _), &how).unwrap();
}

/// Accepts the loss, and returns the regions. A power cut at any call must lead to the same ones.
fn accept(disk: &SimFs) -> model::Model {
    let (sender, killed) = channel();
    disk.on_step(move |fs, _| drop(sender.send(fs.kill_image())));
    drop(open(disk, &accepted()).unwrap());
    disk.clear_hook();
    let found = model::Model::read(&open(disk, &Resolution::default()).unwrap());
    let rng = &mut Rng::new(1);
    for image in killed.try_iter().flat_map(|it| it.crash_images(Disk::Strict, budget(1, 4), rng)) {
        assert!(model::Model::read(&open(&image.fs, &accepted()).unwrap()) == found);
    }
    found
}

fn refusal(disk: &SimFs) -> String {
    open(&disk.kill_image(), &Resolution::default()).unwrap_err().to_string()
}

fn long(key: &str, version: u8) -> (u64, Op) {
    (REGION, put(key, version, 1500))
}

#[test]
fn a_region_returns_to_its_entries_and_keys_before_a_lost_batch() {
    let some = || vec![long("a", 1), long("b", 1)];
    let overwrites = || (3..7).map(|version| long("a", version)).collect::<Writes>();
    // All such records have the same CRC.
    let sealed = |id| (REGION, Op::Put("a".into(), Payloads::colliding(1).distinct(id, 1500)));
    for (earlier, lost, later) in [
        (some(), vec![], vec![]),
        (some(), vec![], vec![long("b", 2), long("c", 2)]),
        (some(), vec![long("b", 2)], vec![long("c", 2)]),
        (vec![], vec![], some()),
        (vec![], some(), vec![]),
        (some(), vec![], overwrites()),
        (vec![long("a", 1)], vec![long("a", 2)], overwrites()),
        (vec![long("a", 1)], vec![], vec![(REGION, Op::Delete("a".into())), long("b", 2)]),
        (vec![long("b", 1), sealed(1)], vec![], vec![sealed(6)]),
    ] {
        let what = format!("{} {} {}", earlier.len(), lost.len(), later.len());
        let has_companion = !earlier.is_empty();
        // A deletion is short, so it stays in the head.
        let later_count = later.iter().filter(|(_, op)| matches!(op, Op::Put(..))).count();
        let (disk, before) = repaired(earlier, lost, later);
        let (error, mut found) = (refusal(&disk), accept(&disk));
        assert!(error.contains("it has lost synced writes,"), "{what}");
        let stated = format!("{later_count} intact changes of its keys");
        assert_eq!(error.contains(&stated), later_count > 0, "{what}: {error}");
        if !has_companion && later_count > 0 {
            let (id, apart) = found.0.pop_last().unwrap();
            assert!(error.contains(&format!("new region {id};")) && apart.values.len() == 2);
        }
        assert!(found == before, "{what}");
    }
}

/// One of the later values could commit the replacements.
#[test]
fn a_region_whose_values_cannot_return_keeps_its_entries_unless_they_were_replaced() {
    // These have the same CRC, and make enough garbage for a trim.
    let value = |id| Payloads::colliding(1).distinct(id, 100_000);
    let sealed = |id| (REGION, Op::Put("a".into(), value(id)));
    for (from, why, kept) in
        [(10, "may have replaced its entries from 1 on", 0), (21, "not those of one moment", 20)]
    {
        let (disk, _) = repaired_from(
            from,
            vec![long("b", 1), sealed(1)],
            vec![],
            (2..7).map(sealed).collect(),
        );
        assert!(refusal(&disk).contains(why), "{}", refusal(&disk));
        let region = accept(&disk).0.remove(&REGION).unwrap();
        assert!(region.entries == entries("old leader", 1)[..kept]);
        assert!(region.values[&b"a"[..]] == value(6) && region.values[&b"b"[..]] == [1; 1500]);
    }
}

#[test]
fn a_repair_keeps_the_values_after_a_lost_batch_of_a_region_without_entries() {
    let (disk, engine) = model::create(1);
    let mut expected = model::Model::default();
    expected.write(&engine, &[long("a", 1), long("b", 1)]);
    write(&engine, [put("a", 201, 1500)]);
    expected.write(&engine, &[long("b", 2), long("c", 2)]);
    Client::close(engine);
    zero_and_repair(&disk, &[201; 1500], 40, 0);
    assert!(refusal(&disk).contains("cannot be read in 1 of its records"));
    assert!(accept(&disk) == expected);
}

#[test]
fn a_region_whose_entries_were_not_replaced_keeps_its_later_values() {
    let later = vec![long("b", 2), long("state", 2), (REGION, put("c", 2, 300))];
    let (disk, before) = repaired_from(21, vec![long("a", 1), long("b", 1)], vec![], later.clone());
    let mut expected = before;
    expected.apply(&later);
    assert!(refusal(&disk).contains("older or newer values"));
    assert!(accept(&disk) == expected);
}

#[test]
fn values_that_have_lost_every_trace_of_their_region_become_a_new_one() {
    let (disk, engine) = model::create(1);
    write(&engine, [put("a", 201, 400)]);
    let first = model::companions(&disk)[0].0;
    Client::close(engine);
    // Release 0.2.0 names the owner only in the first batch.
    let (groups, _) = Groups::open_on(Arc::new(disk.clone()), model::options()).unwrap();
    let key = first.wrapping_add(100);
    let mut log = groups.add(key).unwrap();
    log.save_meta(OWNER_SLOT, Class::Ordered, &[202; 8]).unwrap();
    log.append_commands(0, [&b"\x01k\x02v"[..]]).unwrap();
    drop(log);
    groups.close().unwrap();
    zero_and_repair(&disk, &[202; 8], 0, 8);
    let id = key.wrapping_add(1);
    assert!(refusal(&disk).contains(&format!("region {id} is damaged: it is new")));
    let found = accept(&disk);
    assert!(found.0[&id].values[&b"k"[..]] == b"v" && found.0[&REGION].values.len() == 1);
}

#[test]
fn a_backup_that_ends_before_the_damage_costs_no_later_value() {
    let (disk, engine) = model::create(1);
    let mut expected = model::Model::default();
    expected.write(&engine, &[long("a", 1)]);
    let backup = disk.kill_image();
    write(&engine, [put("a", 201, 1500)]);
    expected.write(&engine, &[long("b", 2)]);
    Client::close(engine);
    let key = model::companions(&disk)[0].0;
    zero(&disk, &[201; 1500], 0, 40);
    let options = RepairOptions { replica: Some(&backup), ..RepairOptions::default() };
    apply(&disk, &options.for_group(Some(key)));
    assert!(accept(&disk) == expected);
}

#[test]
fn a_region_whose_companion_is_gone_is_kept() {
    let later = vec![(REGION, Op::Delete("a".into())), (REGION, put("b", 2, 200))];
    let other = (OTHER_REGION, put("a", 9, 1500));
    let earlier = vec![(REGION, put("a", 1, 300_000))];
    let (disk, _) = repaired(earlier, vec![], [later, vec![other]].concat());
    assert!(refusal(&disk).contains("--accept-loss`"));
    let found = accept(&disk);
    assert_eq!(found.0[&OTHER_REGION].values[&b"a"[..]][0], 9);
    assert!(found.0[&REGION].values.get(&b"a"[..]).is_none_or(|value| value[0] == 1));
}

#[test]
fn a_region_is_kept_if_its_companion_has_lost_the_name_of_its_owner() {
    let (disk, engine) = model::create(1);
    write(&engine, [Op::Append(entries("leader", 1))]);
    (201..204).for_each(|version| write(&engine, [put(&version.to_string(), version, 400)]));
    Client::close(engine);
    zero_and_repair(&disk, &[201; 400], 20, 100);
    assert_eq!(accept(&disk).0[&REGION].entries, entries("leader", 1));
}

#[test]
fn a_region_that_has_lost_its_first_write_keeps_its_later_entries() {
    let (disk, engine) = model::create(1);
    write(&engine, [Op::Append(entries("first leader", 20))]);
    write(&engine, [append(21..23, 10), Op::Compact(21)]);
    let expected = model::Model::read(&engine);
    Client::close(engine);
    zero_and_repair(&disk, b"first leader", 60, 0);
    assert!(refusal(&disk).contains("region 7 is damaged: it has lost synced writes,"));
    assert!(accept(&disk) == expected);
}

#[test]
fn a_lost_batch_does_not_join_the_parts_of_different_heads() {
    let (disk, engine) = model::create(1);
    write(&engine, [put("a", 1, 8)]);
    // Only on a full disk does a long value stay in the head.
    disk.set_capacity(Some(disk.used() + (600 << 10)));
    let fill =
        |index| model::write(&engine, &[(OTHER_REGION, append(index..index + 1, 500))], true);
    let _ = (1..).find(|index| fill(*index).is_err());
    disk.set_capacity(Some(disk.used()));
    for op in [put("z", 200, 3900), put("z", 201, 4120), put("z", 202, 4120), put("a", 2, 8)] {
        write(&engine, [op]);
    }
    Client::close(engine);
    disk.set_capacity(None);
    assert!(model::companions(&disk).is_empty());
    zero_and_repair(&disk, &[202; 100], 40, 0);
    drop(open(&disk, &accepted()).unwrap());
    let value = model::open(&disk).unwrap().get(REGION, b"z").unwrap();
    assert!(value == [201; 4120] || value == [202; 4120]);
}
