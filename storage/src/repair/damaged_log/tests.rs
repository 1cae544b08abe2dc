//! Repair of each kind of damage with data from a healthy peer.

mod cleanup;
mod histories;
mod lost_mark;
mod lost_tail;
#[cfg(feature = "encryption")]
mod modes;
mod sectors;

use std::io::{Read, Write};

use super::*;
use crate::{
    Class,
    fs::Dir,
    fs::sim::{EIO, Effect, Fault, Model, Rng, SimFs, When},
    read::LogReader,
};

/// The number of entries in a test log. Each segment holds about ten.
const COUNT: u64 = 60;

fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false).snapshot_chunk(4096)
}

fn entry(index: Index) -> Entry {
    Entry::new(index, 1 + index / 25, vec![u8::try_from(index).unwrap(); 2000])
}

/// A healthy log. All but the last three entries are committed.
fn healthy(seed: u64) -> SimFs {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    for index in 1..=COUNT {
        if log.hard_state().term < entry(index).id.term {
            log.save_vote(entry(index).id.term, 1).unwrap();
        }
        log.append(&[entry(index)]).unwrap();
        log.sync().unwrap();
        log.save_commit(index.saturating_sub(3)).unwrap();
    }
    log.close().unwrap();
    fs
}

fn open(fs: &SimFs) -> Log {
    Log::open_on(Arc::new(fs.clone()), options()).unwrap().0
}

fn examine(fs: &SimFs, staging: &SimFs) -> Examined {
    Log::examine_on(Arc::new(fs.clone()), Arc::new(staging.clone()), options()).unwrap()
}

fn damaged_log(fs: &SimFs, staging: &SimFs) -> Box<DamagedLog> {
    match examine(fs, staging) {
        Examined::Patient(damaged_log) => damaged_log,
        Examined::Open(_, report) => panic!("it opens: {report}"),
    }
}

/// Returns a peer's reply to `want`, limited to `most` entries.
fn fetch(peer: &LogReader, want: MissingData, most: u64) -> Vec<Entry> {
    match want {
        MissingData::Between { from, anchor } => {
            if !peer.id_at(anchor.index).is_ok_and(|id| id == anchor) {
                return Vec::new();
            }
            let to = anchor.index.min(from + most);
            peer.entries(from..to, u64::MAX).collect::<Result<_>>().unwrap()
        }
        MissingData::Entry(faulty) => {
            peer.at(faulty.id.index).into_iter().filter(|e| faulty.matches(e)).collect()
        }
        MissingData::Snapshot { .. } => Vec::new(),
    }
}

/// Fetches from `peer` until nothing more is needed, optionally restarting after each reply.
fn heal(fs: &SimFs, staging: &SimFs, peer: &LogReader, restarts: bool) -> Box<DamagedLog> {
    let mut damaged_log = damaged_log(fs, staging);
    while let Some(want) = damaged_log.missing() {
        let fetched = fetch(peer, want, 4);
        assert!(!fetched.is_empty(), "{want:?}");
        damaged_log.stage(&fetched).unwrap();
        if restarts {
            drop(damaged_log);
            damaged_log = self::damaged_log(fs, staging);
        }
    }
    damaged_log
}

fn segments(fs: &SimFs) -> Vec<String> {
    let names = fs.names(Dir::Root).into_iter();
    names.filter(|name| name.ends_with(".wal")).collect()
}

/// Returns the file name and offset of the payload of `index`.
fn place(fs: &SimFs, index: Index) -> (String, u64) {
    let payload = entry(index).payload;
    let found = segments(fs).into_iter().rev().find_map(|name| {
        let bytes = fs.read_file(Dir::Root, &name).unwrap();
        let at = bytes.windows(payload.len()).position(|window| window == payload)?;
        Some((name, at as u64))
    });
    found.unwrap()
}

/// Corrupts the header of the batch that holds the entry, and deletes the segment's index file.
fn corrupt_header(fs: &SimFs, index: Index) {
    let (name, at) = place(fs, index);
    fs.flip_bit(Dir::Root, &name, at - 1, 0);
    let _ = fs.names(Dir::Root).contains(&name.replace(".wal", ".idx")) && {
        fs.remove_file(Dir::Root, &name.replace(".wal", ".idx"));
        true
    };
}

type DamageFn = fn(&SimFs);

/// Returns kinds of damage that each destroy the ids of some entries.
fn damage_cases() -> Vec<(&'static str, DamageFn)> {
    vec![
        ("a batch header in a sealed segment", |fs| corrupt_header(fs, 14)),
        ("batch headers in two segments", |fs| {
            [8, 31].into_iter().for_each(|index| corrupt_header(fs, index))
        }),
        ("a sealed segment is missing", |fs| fs.remove_file(Dir::Root, &segments(fs)[1])),
        ("both header copies of a segment", |fs| {
            let name = &segments(fs)[2];
            fs.zero(Dir::Root, name, 0..8192);
        }),
        ("a batch header, and payloads around it", |fs| {
            corrupt_header(fs, 20);
            for index in [18, 22, 45] {
                let (name, at) = place(fs, index);
                fs.flip_bit(Dir::Root, &name, at + 9, 3);
            }
        }),
    ]
}

fn check(log: &Log, what: &str) {
    let entries: Vec<Entry> = log.entries(1..u64::MAX, u64::MAX).collect::<Result<_>>().unwrap();
    assert!(entries == (1..=COUNT).map(entry).collect::<Vec<_>>(), "{what}");
    assert_eq!((log.faulty_entries(), log.maybe_lost()), (vec![], None), "{what}");
    assert_eq!(log.hard_state().vote, Some(1), "{what}");
}

#[test]
fn repair_from_a_peer_restores_the_entries_lost_in_a_gap() {
    let peer = open(&healthy(7));
    for (what, damage) in damage_cases() {
        for restarts in [false, true] {
            let (fs, staging) = (healthy(1), SimFs::new(2));
            damage(&fs);
            let before = fs.digest();
            let damaged_log = heal(&fs, &staging, &peer.reader(), restarts);
            assert!(!damaged_log.lost_end() && !damaged_log.vote_maybe_lost(), "{what}");
            assert_eq!(fs.digest(), before, "{what}: modified before the repair");
            let (log, _) = damaged_log.repair(&[(8, Bytes::from_static(b"x"))]).unwrap();
            check(&log, what);
            assert_eq!(log.meta(8).as_deref(), Some(&b"x"[..]), "{what}");
            assert!(staging.names(Dir::Root).iter().all(|name| name == "LOCK"), "{what}");
            log.close().unwrap();
            assert!(
                matches!(examine(&fs, &staging), Examined::Open(log, _) if log.faulty_entries().is_empty())
            );
        }
    }
}

#[test]
fn a_repair_interrupted_by_a_power_cut_is_redone_with_the_same_result() {
    let peer = open(&healthy(7));
    let (fs, staging) = (healthy(1), SimFs::new(2));
    corrupt_header(&fs, 14);
    drop(heal(&fs, &staging, &peer.reader(), false));
    let (damaged, staged) = (fs.kill_image(), staging.kill_image());
    let start = fs.ops();
    drop(damaged_log(&fs, &staging).repair(&[]).unwrap());
    let end = fs.ops();
    let mut rng = Rng::new(1);
    for cut in (start..end).step_by(hardlog_effort::budget(5, 1)) {
        let (fs, staging) = (damaged.kill_image(), staged.kill_image());
        let damaged_log = damaged_log(&fs, &staging);
        fs.cut_at(fs.ops() + cut - start);
        let _ = damaged_log.repair(&[]);
        for image in fs.crash_images(Model::Strict, hardlog_effort::budget(3, 12), &mut rng) {
            let staging = staging.kill_image();
            let log = match examine(&image.fs, &staging) {
                Examined::Open(log, _) => log,
                Examined::Patient(damaged_log) => {
                    assert_eq!(damaged_log.missing(), None, "it has everything");
                    damaged_log.repair(&[]).unwrap().0
                }
            };
            check(&log, &format!("call {}", cut - start));
        }
    }
}

#[test]
fn a_damaged_log_serves_only_intact_entries() {
    let fs = healthy(1);
    fs.remove_file(Dir::Root, &segments(&fs)[1]);
    let damaged_log = damaged_log(&fs, &SimFs::new(2));
    let Some(MissingData::Between { from, anchor }) = damaged_log.missing() else {
        panic!("a gap")
    };
    let reader = damaged_log.reader().unwrap();
    for index in 1..=COUNT {
        let known = reader.id_at(index).ok();
        if (from..anchor.index).contains(&index) {
            assert!(known.is_none() && reader.at(index).is_err(), "{index}");
        } else {
            assert_eq!((known, reader.at(index).unwrap()), (Some(entry(index).id), entry(index)));
        }
    }
    assert_eq!(reader.hard_state().commit, damaged_log.hard_state().commit);
    assert!(reader.hard_state().commit < from, "a later commit index may cover replaced entries");
}

#[test]
fn a_lost_tail_is_dropped_and_recorded_as_maybe_lost() {
    let fs = healthy(1);
    let (name, at) = place(&fs, COUNT);
    fs.flip_bit(Dir::Root, &name, at - 1, 0);
    let damaged_log = damaged_log(&fs, &SimFs::new(2));
    assert_eq!(
        (damaged_log.missing(), damaged_log.lost_end(), damaged_log.vote_maybe_lost()),
        (None, true, false)
    );
    assert_eq!((damaged_log.hard_state().term, damaged_log.hard_state().vote), (3, Some(1)));
    let (log, _) = damaged_log.repair(&[(8, Bytes::from_static(&[1, 3]))]).unwrap();
    assert_eq!((log.last_log_index(), log.maybe_lost()), (Some(COUNT - 1), Some(COUNT)));
    assert_eq!(log.meta(8).as_deref(), Some(&[1, 3][..]));
}

#[test]
fn committed_entries_replace_the_entries_after_a_gap() {
    let mut log = open(&healthy(7));
    // The peers diverged after entry 57, the last committed one.
    log.trim_tail(58).unwrap();
    let others: Vec<Entry> = (58..=63).map(|index| Entry::new(index, 5, "other")).collect();
    log.append(&others).unwrap();
    log.save_commit(63).unwrap();
    // The replacement must also survive a restart after each reply.
    for restarts in [false, true] {
        let (fs, staging) = (healthy(1), SimFs::new(2));
        corrupt_header(&fs, 59);
        let mut damaged_log = damaged_log(&fs, &staging);
        let Some(want @ MissingData::Between { from: 59, anchor }) = damaged_log.missing() else {
            panic!("{:?}", damaged_log.missing())
        };
        assert_eq!((anchor.index, fetch(&log.reader(), want, 9)), (60, vec![]));
        damaged_log.replace(log.id_at(60).unwrap()).unwrap();
        while let Some(want) = damaged_log.missing() {
            damaged_log.stage(&fetch(&log.reader(), want, 1)).unwrap();
            if restarts {
                drop(damaged_log);
                damaged_log = self::damaged_log(&fs, &staging);
            }
        }
        let (repaired, _) = damaged_log.repair(&[]).unwrap();
        assert_eq!((repaired.last_log_index(), repaired.maybe_lost()), (Some(60), None));
        assert_eq!(repaired.at(57).unwrap(), entry(57));
        assert_eq!(repaired.at(60).unwrap(), others[2]);
    }
}

/// Returns a log of three segments. The second starts by replacing the last entries of the first.
fn with_replaced(seed: u64) -> SimFs {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    let entries = |term, range: std::ops::RangeInclusive<Index>| -> Vec<Entry> {
        range.map(|index| Entry::new(index, term, format!("entry {index} of {term}"))).collect()
    };
    log.save_vote(1, 1).unwrap();
    log.append(&entries(1, 1..=20)).unwrap();
    log.save_commit(17).unwrap();
    log.rotate_now().unwrap();
    log.save_vote(2, 1).unwrap();
    log.trim_tail(18).unwrap();
    log.append(&entries(2, 18..=30)).unwrap();
    log.save_commit(30).unwrap();
    log.rotate_now().unwrap();
    log.append(&entries(2, 31..=40)).unwrap();
    log.save_commit(40).unwrap();
    log.close().unwrap();
    fs
}

#[test]
fn entries_replaced_in_a_missing_segment_stay_replaced_after_an_earlier_bad_payload() {
    let (peer, fs) = (open(&with_replaced(7)), with_replaced(1));
    let bytes = fs.read_file(Dir::Root, &segments(&fs)[0]).unwrap();
    let payload_offset = bytes.windows(12).position(|window| window == b"entry 3 of 1").unwrap();
    fs.flip_bit(Dir::Root, &segments(&fs)[0], payload_offset as u64, 1);
    fs.remove_file(Dir::Root, &segments(&fs)[1]);
    let (repaired, _) = heal(&fs, &SimFs::new(2), &peer.reader(), false).repair(&[]).unwrap();
    let all = |log: &Log| -> Vec<Entry> {
        log.entries(1..u64::MAX, u64::MAX).collect::<Result<_>>().unwrap()
    };
    assert_eq!(all(&repaired), all(&peer));
}

/// Returns a log that was trimmed up to a snapshot at `index`.
fn trimmed(seed: u64, index: Index) -> SimFs {
    let fs = healthy(seed);
    let mut log = open(&fs);
    let mut writer = log.snapshots().begin(entry(index).id, b"meta").unwrap();
    writer.write_all(&[7; 9000]).unwrap();
    let mark = writer.commit().unwrap();
    log.write(Batch::new().mark_snapshot(mark).trim_prefix(index + 1)).unwrap();
    log.reclaim().unwrap();
    log.close().unwrap();
    fs
}

fn transfer_snapshot(damaged_log: &mut DamagedLog, peer: &Log) {
    let mark = peer.snapshot_mark().unwrap();
    let mut snapshot = peer.snapshots().open(mark.id).unwrap();
    let mut bytes = Vec::new();
    snapshot.read_to_end(&mut bytes).unwrap();
    let mut receiver = damaged_log.receive(snapshot.offer()).unwrap();
    receiver.write_chunk(0, &bytes).unwrap();
    damaged_log.install(receiver).unwrap();
}

#[test]
fn a_snapshot_is_used_if_peers_have_trimmed_the_entries() {
    // The snapshot ends inside the gap, after the gap, and at the end of the log.
    for last in [16, 40, COUNT] {
        let peer = open(&trimmed(7, last));
        let (fs, staging) = (healthy(1), SimFs::new(2));
        fs.remove_file(Dir::Root, &segments(&fs)[1]);
        let mut damaged_log = damaged_log(&fs, &staging);
        transfer_snapshot(&mut damaged_log, &peer);
        while let Some(want) = damaged_log.missing() {
            damaged_log.stage(&fetch(&peer.reader(), want, 9)).unwrap();
        }
        let (log, _) = damaged_log.repair(&[]).unwrap();
        assert_eq!((log.first_log_index(), log.next_log_index()), (last + 1, COUNT + 1), "{last}");
        assert_eq!(log.prev_id(), Some(entry(last).id));
        let id = log.snapshot_mark().unwrap().id;
        assert_eq!((id, log.snapshots().verify(id).unwrap().id), (entry(last).id, id));
        for index in last + 1..=COUNT {
            assert_eq!(log.at(index).unwrap(), entry(index));
        }
    }
}

#[test]
fn a_log_opens_without_its_snapshot_and_reports_it() {
    let fs = trimmed(1, 40);
    let name = fs.names(Dir::Snapshots).pop().unwrap();
    fs.remove_file(Dir::Snapshots, &name);
    assert!(matches!(Log::open_on(Arc::new(fs.clone()), options()), Err(Error::Corrupt(_))));
    let Examined::Open(log, report) = examine(&fs, &SimFs::new(2)) else {
        panic!("the segments are intact")
    };
    assert_eq!(report.lost_snapshot, Some(entry(40).id));
    assert_eq!(log.at(41).unwrap(), entry(41));
}

#[test]
fn a_repair_can_be_retried_after_any_failed_call() {
    let peer = open(&healthy(7));
    let (fs, staging) = (healthy(1), SimFs::new(2));
    corrupt_header(&fs, 14);
    drop(heal(&fs, &staging, &peer.reader(), false));
    let (damaged, staged) = (fs.kill_image(), staging.kill_image());
    let healed = damaged_log(&fs, &staging);
    let start = fs.calls();
    drop(healed.repair(&[]).unwrap());
    for call in (0..fs.calls() - start).step_by(hardlog_effort::budget(29, 1)) {
        let (fs, staging) = (damaged.kill_image(), staged.kill_image());
        let damaged_log = damaged_log(&fs, &staging);
        fs.inject(Fault::once(When::Any(fs.calls() + call), Effect::Fail(EIO)));
        drop(damaged_log.repair(&[]));
        fs.clear_faults();
        let log = match examine(&fs, &staging) {
            Examined::Open(log, _) => log,
            Examined::Patient(damaged_log) => damaged_log.repair(&[]).unwrap().0,
        };
        check(&log, &format!("call {call}"));
    }
}

#[test]
fn repair_on_a_real_directory_leaves_no_staging_files() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("n1");
    let mut log = Log::create(&dir, options()).unwrap();
    for index in 1..=COUNT {
        log.append(&[entry(index)]).unwrap();
    }
    log.close().unwrap();
    std::fs::remove_file(dir.join("00000000000000000002.wal")).unwrap();
    let peer = open(&healthy(7));
    let examine = || match Log::examine(&dir, options()).unwrap() {
        Examined::Patient(damaged_log) => damaged_log,
        Examined::Open(..) => panic!("a segment is missing"),
    };
    let mut damaged_log = examine();
    while let Some(want) = damaged_log.missing() {
        damaged_log.stage(&fetch(&peer.reader(), want, 4)).unwrap();
        drop(damaged_log);
        damaged_log = examine();
    }
    let (log, report) = damaged_log.repair(&[]).unwrap();
    assert_eq!((report.foreign, log.faulty_entries()), (Vec::<String>::new(), vec![]));
    assert!((1..=COUNT).all(|index| log.at(index).unwrap() == entry(index)));
    assert_eq!(
        std::fs::read_dir(dir.join(PEER_REPAIR_DIR))
            .unwrap()
            .filter(|e| { e.as_ref().unwrap().path().is_file() })
            .count(),
        0
    );
}

#[test]
fn an_empty_log_whose_state_is_damaged_opens_again() {
    /// The offset of the only slot's value in the State batch.
    const VALUE: u64 = 8192 + 40 + 16 + 168 + 24;
    // Corrupt either the slot value, which leaves the rest of State readable, or the batch header.
    for (slot, at, lost_end) in [(true, VALUE + 2, false), (false, 8192 + 20, true)] {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
        log.save_vote(3, 2).unwrap();
        if slot {
            log.save_meta(5, Class::Ordered, b"members").unwrap();
            log.rotate_now().unwrap();
        }
        log.close().unwrap();
        fs.flip_bit(Dir::Root, &segments(&fs).pop().unwrap(), at, 1);
        let damaged_log = damaged_log(&fs, &SimFs::new(2));
        assert_eq!((damaged_log.missing(), damaged_log.lost_end()), (None, lost_end), "{at}");
        let (log, _) = damaged_log.repair(&[]).unwrap();
        assert_eq!((log.first_log_index(), log.next_log_index()), (1, 1), "{at}");
        assert_eq!((log.hard_state().term, log.hard_state().vote), (3, Some(2)), "{at}");
        assert_eq!(log.meta(5).is_some(), slot, "as the segment before has it");
    }
}

#[test]
fn a_missing_first_segment_is_fetched_even_if_later_entries_were_replaced() {
    let logs = [(7, 2), (1, 1)].map(|(seed, term)| {
        let fs = SimFs::new(seed);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
        log.append(&(1..=5).map(entry).collect::<Vec<_>>()).unwrap();
        log.save_commit(5).unwrap();
        log.rotate_now().unwrap();
        log.append(&[Entry::new(6, term, "one"), Entry::new(7, term, "two")]).unwrap();
        log.close().unwrap();
        fs
    });
    let (peer, fs) = (open(&logs[0]), &logs[1]);
    fs.remove_file(Dir::Root, &segments(fs)[0]);
    let mut damaged_log = damaged_log(fs, &SimFs::new(2));
    let anchor = EntryId::new(6, 1);
    assert_eq!(damaged_log.missing(), Some(MissingData::Between { from: 1, anchor }));
    damaged_log.replace(EntryId::new(6, 2)).unwrap();
    while let Some(want) = damaged_log.missing() {
        damaged_log.stage(&fetch(&peer.reader(), want, 9)).unwrap();
    }
    let (repaired, _) = damaged_log.repair(&[]).unwrap();
    assert_eq!(repaired.last_log_index(), Some(6));
    for index in 1..=6 {
        assert_eq!(repaired.at(index).unwrap(), peer.at(index).unwrap());
    }
}

#[test]
fn a_multi_group_directory_is_refused_with_the_command_that_repairs_it() {
    let fs = SimFs::new(1);
    let groups = crate::Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    groups.add(7).unwrap();
    groups.default_log().unwrap().append(&[entry(1)]).unwrap();
    groups.close().unwrap();
    corrupt_header(&fs, 1);
    let error = Log::examine_on(Arc::new(fs), Arc::new(SimFs::new(2)), options()).unwrap_err();
    assert!(matches!(error, Error::Corrupt(_)), "{error}");
    assert!(error.to_string().ends_with("--from-replica OTHER"), "{error}");
}

#[test]
fn a_partial_snapshot_does_not_count_as_progress() {
    let peer = open(&trimmed(7, 40));
    let fs = healthy(1);
    fs.remove_file(Dir::Root, &segments(&fs)[1]);
    let mut damaged_log = damaged_log(&fs, &SimFs::new(2));
    let want = damaged_log.missing();
    let snapshot = peer.snapshots().open(peer.snapshot_mark().unwrap().id).unwrap();
    let mut receiver = damaged_log.receive(snapshot.offer()).unwrap();
    receiver.write_chunk(0, &[7; 100]).unwrap();
    assert!(want.is_some());
    assert_eq!(damaged_log.missing(), want);
}

#[test]
fn a_missing_segment_needs_repair_even_if_its_entries_were_refilled() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    for index in 1..=2 {
        log.append(&[entry(index)]).unwrap();
        log.save_commit(index).unwrap();
        log.rotate_now().unwrap();
    }
    log.close().unwrap();
    let (name, at) = place(&fs, 1);
    fs.flip_bit(Dir::Root, &name, at + 9, 3);
    let Examined::Open(mut log, _) = examine(&fs, &SimFs::new(2)) else { panic!("it opens") };
    assert!(log.at(1).is_err());
    log.refill(&entry(1)).unwrap();
    log.rotate_now().unwrap();
    log.append(&[entry(3)]).unwrap();
    log.close().unwrap();
    let cases: [fn(&SimFs, &str); 2] =
        [|fs, name| fs.remove_file(Dir::Root, name), |fs, name| fs.zero(Dir::Root, name, 0..8192)];
    for damage in cases {
        let fs = fs.kill_image();
        damage(&fs, &name);
        let damaged_log = damaged_log(&fs, &SimFs::new(2));
        assert_eq!((damaged_log.missing(), damaged_log.lost_end()), (None, false));
        let (repaired, _) = damaged_log.repair(&[]).unwrap();
        (1..=3).for_each(|index| assert_eq!(repaired.at(index).unwrap(), entry(index)));
    }
}

#[test]
fn a_gap_with_an_unproven_tail_counts_as_a_lost_tail() {
    let fs = healthy(1);
    let mut log = open(&fs);
    log.append(&[entry(COUNT + 1)]).unwrap();
    log.sync().unwrap();
    let fs = fs.kill_image();
    drop(log);
    let (name, at) = place(&fs, COUNT + 1);
    fs.zero(Dir::Root, &name, at - 8..at + 8);
    assert!(matches!(examine(&fs.kill_image(), &SimFs::new(2)), Examined::Open(..)));
    corrupt_header(&fs, 14);
    let peer = open(&healthy(7));
    assert!(heal(&fs, &SimFs::new(2), &peer.reader(), false).lost_end());
}

#[test]
fn the_snapshot_is_found_if_the_state_that_named_it_is_lost() {
    let fs = trimmed(1, COUNT);
    let mut log = open(&fs);
    log.rotate_now().unwrap();
    log.append(&[entry(COUNT + 1)]).unwrap();
    log.close().unwrap();
    // The first entry is in the newest segment, so the others may be deleted at any time.
    let newest = segments(&fs).pop().unwrap();
    let others = fs.names(Dir::Root).into_iter().filter(|name| *name != newest && name != "LOCK");
    others.for_each(|name| fs.remove_file(Dir::Root, &name));
    fs.flip_bit(Dir::Root, &newest, 8192 + 20, 1);
    let damaged_log = damaged_log(&fs, &SimFs::new(2));
    assert_eq!(damaged_log.missing(), None);
    let (log, _) = damaged_log.repair(&[]).unwrap();
    assert_eq!((log.first_log_index(), log.prev_id()), (COUNT + 1, Some(entry(COUNT).id)));
    assert_eq!(log.snapshot_mark().map(|mark| mark.id), Some(entry(COUNT).id));
    assert_eq!(log.at(COUNT + 1).unwrap(), entry(COUNT + 1));
}

#[test]
fn a_log_whose_state_is_lost_starts_after_a_known_entry() {
    let fs = trimmed(1, COUNT);
    let mut log = open(&fs);
    log.rotate_now().unwrap();
    for index in COUNT + 1..COUNT + 4 {
        log.append(&[entry(index)]).unwrap();
    }
    let mut snapshot = log.snapshots().begin(entry(COUNT + 2).id, b"").unwrap();
    snapshot.write_all(b"state").unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.close().unwrap();
    let newest = segments(&fs).pop().unwrap();
    let others = fs.names(Dir::Root).into_iter().filter(|name| *name != newest && name != "LOCK");
    others.for_each(|name| fs.remove_file(Dir::Root, &name));
    fs.flip_bit(Dir::Root, &newest, 8192 + 20, 1);
    let (log, _) = damaged_log(&fs, &SimFs::new(2)).repair(&[]).unwrap();
    assert_eq!((log.first_log_index(), log.prev_id()), (COUNT + 2, Some(entry(COUNT + 1).id)));
    assert_eq!(log.at(COUNT + 3).unwrap(), entry(COUNT + 3));
}
