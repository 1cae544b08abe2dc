use std::sync::Arc;

use super::*;
use crate::{
    Entry, EntryId, Log, OnDamage, Options,
    error::InvalidBatch,
    failures::test_events::EventCounter,
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
};

/// Number of entries in the sealed segment.
const COUNT: u64 = 40;
const SEALED: &str = "00000000000000000001.wal";

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).on_damage(OnDamage::Faulty)
}

fn open(fs: &SimFs) -> (Log, Vec<EntryId>) {
    let (log, report) = Log::open_on(Arc::new(fs.clone()), options()).unwrap();
    (log, report.faulty)
}

fn entry(index: Index) -> Entry {
    Entry::new(index, 1, index.to_le_bytes().repeat(100))
}

fn faulty_entry(index: Index) -> FaultyEntry {
    FaultyEntry::new(EntryId::new(index, 1), Some(crc32fast::hash(&entry(index).payload)))
}

/// Creates a closed log with one sealed segment and its index file.
fn sealed_log() -> SimFs {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    for index in 1..=COUNT {
        log.append(&[entry(index)]).unwrap();
    }
    log.rotate_now().unwrap();
    log.append(&[entry(COUNT + 1)]).unwrap();
    log.close().unwrap();
    fs.settle();
    assert!(fs.names(Dir::Root).iter().any(|name| name.ends_with("1.idx")));
    fs
}

/// Returns the file offset of the payload of `index`.
fn payload_offset(fs: &SimFs, index: Index) -> u64 {
    let (bytes, payload) = (fs.read_file(Dir::Root, SEALED).unwrap(), entry(index).payload);
    bytes.windows(payload.len()).position(|window| window == payload).unwrap() as u64
}

fn corrupt(fs: &SimFs, index: Index) {
    fs.flip_bit(Dir::Root, SEALED, payload_offset(fs, index) + 3, 5);
}

#[test]
fn a_faulty_entry_is_found_by_a_read_and_by_every_open_until_it_is_refilled() {
    let fs = sealed_log();
    corrupt(&fs, 7);
    let (log, faulty) = open(&fs);
    assert_eq!((faulty, log.faulty_entries()), (vec![], vec![]), "recovery trusts the index file");
    assert!(matches!(log.at(7), Err(Error::Faulty { id }) if id == faulty_entry(7).id));
    assert_eq!(log.faulty_entries(), [faulty_entry(7)]);
    log.sync().unwrap();
    for _ in 0..2 {
        let (log, faulty) = open(&fs.kill_image());
        assert_eq!(
            (faulty, log.faulty_entries()),
            (vec![faulty_entry(7).id], vec![faulty_entry(7)])
        );
    }
    drop(log);
    let (mut log, _) = open(&fs);
    let refused = |result| match result {
        Err(Error::Invalid(invalid)) => invalid,
        other => panic!("{other:?}"),
    };
    let other = Entry { payload: entry(8).payload, ..entry(7) };
    assert_eq!(refused(log.refill(&other)), InvalidBatch::OtherBytes(7));
    let other = Entry::new(7, 2, entry(7).payload);
    assert_eq!(refused(log.refill(&other)), InvalidBatch::NotFaulty(7));
    assert_eq!(refused(log.refill(&entry(8))), InvalidBatch::NotFaulty(8), "entry 8 is intact");
    log.refill(&entry(7)).unwrap();
    assert_eq!((log.at(7).unwrap(), log.faulty_entries()), (entry(7), vec![]));
    log.close().unwrap();
    let (log, faulty) = open(&fs);
    assert_eq!((faulty, log.faulty_entries(), log.at(7).unwrap()), (vec![], vec![], entry(7)));
}

#[test]
fn an_entry_stays_faulty_until_its_refill_is_durable() {
    let fs = sealed_log();
    corrupt(&fs, 7);
    let (log, _) = open(&fs);
    log.at(7).unwrap_err();
    log.close().unwrap();
    fs.settle();
    let (mut log, _) = open(&fs);
    let mut rng = Rng::new(3);
    let observed = Arc::new(Mutex::new((0_u32, 0_u32)));
    let count = Arc::clone(&observed);
    fs.on_step(move |fs, step| {
        for image in fs.crash_images(Model::Strict, 40, &mut rng) {
            let (log, faulty) = open(&image.fs);
            let mut observed = count.lock().unwrap();
            match log.at(7) {
                Ok(found) => {
                    assert_eq!((found, log.faulty_entries()), (entry(7), vec![]), "{step}");
                    observed.0 += 1;
                }
                Err(_) => {
                    assert_eq!(
                        (faulty, log.faulty_entries()),
                        (vec![faulty_entry(7).id], vec![faulty_entry(7)]),
                        "{step}"
                    );
                    observed.1 += 1;
                }
            }
        }
    });
    log.refill(&entry(7)).unwrap();
    log.rotate_now().unwrap();
    log.sync().unwrap();
    let durable = *observed.lock().unwrap();
    log.append(&[entry(COUNT + 2)]).unwrap();
    log.close().unwrap();
    fs.clear_hook();
    let (intact, missing) = *observed.lock().unwrap();
    assert!(durable.0 > 0 && durable.1 > 0 && intact > durable.0, "{durable:?}, {intact}");
    assert_eq!(missing, durable.1, "once the refill was durable");
}

#[test]
fn truncating_or_trimming_a_faulty_entry_clears_it() {
    let fs = sealed_log();
    [20, 30, 35].iter().for_each(|&index| corrupt(&fs, index));
    let (mut log, _) = open(&fs);
    assert!([20, 30, 35].iter().all(|&index| log.at(index).is_err()));
    assert_eq!(log.faulty_entries(), [20, 30, 35].map(faulty_entry));
    log.trim_tail(30).unwrap();
    assert_eq!(log.faulty_entries(), [faulty_entry(20)]);
    // Append the same entries again, as a leader would.
    log.append(&(30..=36).map(entry).collect::<Vec<_>>()).unwrap();
    assert_eq!((log.faulty_entries(), log.at(30).unwrap()), (vec![faulty_entry(20)], entry(30)));
    log.trim_prefix(21).unwrap();
    assert_eq!(log.faulty_entries(), []);
}

#[test]
fn an_unreadable_sector_is_faulty_at_the_third_failure_and_its_neighbors_are_read() {
    let fs = sealed_log();
    let (log, _) = open(&fs);
    let sector = payload_offset(&fs, 7) / 512 + 1;
    fs.make_unreadable(Dir::Root, SEALED, sector);
    let neighbors: Vec<Entry> = log.entries(1..7, u64::MAX).map(Result::unwrap).collect();
    assert_eq!(neighbors, (1..7).map(entry).collect::<Vec<_>>());
    for _ in 0..2 {
        assert!(matches!(log.at(7), Err(Error::Io { .. })));
        assert_eq!(log.faulty_entries(), []);
        std::thread::sleep(RETRY_INTERVAL);
    }
    log.reader().published.retry_failed_reads(Instant::now());
    assert!(matches!(log.at(7), Err(Error::Faulty { .. })));
    assert_eq!(log.faulty_entries(), [faulty_entry(7)], "its checksum is in another sector");
    assert_eq!(log.at(8).unwrap(), entry(8));
}

#[test]
fn read_failures_count_per_entry_and_once_per_retry_interval() {
    let faulty = FaultyEntries::default();
    let start = Instant::now();
    assert!(
        !faulty.record_failure(7, start)
            && !faulty.record_failure(7, start)
            && !faulty.record_failure(7, start + RETRY_INTERVAL / 2)
    );
    assert!(!faulty.record_failure(7, start + RETRY_INTERVAL));
    assert_eq!(
        (
            faulty.due_for_retry(start + RETRY_INTERVAL),
            faulty.due_for_retry(start + 2 * RETRY_INTERVAL)
        ),
        (vec![], vec![7])
    );
    assert!(!faulty.record_failure(8, start + 2 * RETRY_INTERVAL), "counted per entry");
    assert!(faulty.record_failure(7, start + 2 * RETRY_INTERVAL));
}

#[test]
fn the_scrubber_finds_corrupt_payloads_corrupt_headers_and_unreadable_sectors() {
    for (bad_header, bad_sector) in [(false, false), (true, false), (false, true), (true, true)] {
        let fs = sealed_log();
        let (log, _) = open(&fs);
        [3, 4, 38].iter().for_each(|&index| corrupt(&fs, index));
        if bad_header {
            // The last byte of the entry table, which precedes the payload.
            fs.flip_bit(Dir::Root, SEALED, payload_offset(&fs, 12) - 1, 0);
        }
        if bad_sector {
            fs.make_unreadable(Dir::Root, SEALED, payload_offset(&fs, 25) / 512 + 1);
        }
        for _ in 0..3 {
            let segment = Arc::clone(&log.wal().sealed_segments()[0]);
            log.wal().scrub(&segment, u64::MAX).unwrap_err();
            std::thread::sleep(RETRY_INTERVAL);
        }
        let found = log.faulty_entries();
        let wanted: Vec<Index> = (1..=COUNT).filter(|&index| log.at(index).is_err()).collect();
        assert_eq!(
            found.iter().map(|faulty_entry| faulty_entry.id.index).collect::<Vec<_>>(),
            wanted
        );
        assert!([3, 4, 38].iter().all(|&index| found.contains(&faulty_entry(index))));
        assert_eq!(found.contains(&FaultyEntry::new(EntryId::new(12, 1), None)), bad_header);
        assert_eq!(found.contains(&faulty_entry(25)), bad_sector);
    }
}

#[test]
fn recovery_finds_every_faulty_entry_after_the_commit_index() {
    let fs = sealed_log();
    let (mut log, _) = open(&fs);
    log.save_commit(30).unwrap();
    log.close().unwrap();
    [7, 31, 35, 36].iter().for_each(|&index| corrupt(&fs, index));
    let (log, faulty) = open(&fs);
    assert_eq!(
        (faulty, log.faulty_entries()),
        (
            [31, 35, 36].map(|i| faulty_entry(i).id).to_vec(),
            [31, 35, 36].map(faulty_entry).to_vec()
        )
    );
}

#[test]
fn a_refill_can_share_a_batch_but_must_match_the_checksum() {
    let fs = sealed_log();
    corrupt(&fs, 7);
    let (mut log, _) = open(&fs);
    for index in [7, 8] {
        let mut batch = crate::Batch::new();
        batch.refill(Entry { payload: entry(9).payload, ..entry(index) });
        let refused = log.write(&batch);
        assert!(
            matches!(refused, Err(Error::Invalid(InvalidBatch::OtherBytes(found))) if found == index),
            "{refused:?}"
        );
    }
    let mut batch = crate::Batch::new();
    batch.append([entry(COUNT + 2)]).refill(entry(7));
    log.write(&batch).unwrap();
    assert_eq!((log.faulty_entries(), log.at(7).unwrap()), (vec![], entry(7)));
    // Without index files, the refill's segment is scanned without knowledge of older entries.
    log.rotate_now().unwrap();
    log.close().unwrap();
    let indexes = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".idx"));
    indexes.for_each(|name| fs.remove_file(Dir::Root, &name));
    assert_eq!(open(&fs).0.at(7).unwrap(), entry(7));
}

/// Regression test: the corrupt payload marked the segment for a scan on open, and that scan then
/// failed at the corrupt header.
#[test]
fn a_segment_with_a_corrupt_payload_and_a_corrupt_header_still_opens() {
    for reads in [[7, 12], [12, 7]] {
        let fs = sealed_log();
        let (mut log, _) = open(&fs);
        corrupt(&fs, 7);
        fs.flip_bit(Dir::Root, SEALED, payload_offset(&fs, 12) - 1, 0);
        for index in reads {
            assert!(log.at(index).is_err());
            log.sync().unwrap();
        }
        let missing: Vec<Index> = (1..=COUNT).filter(|&index| log.at(index).is_err()).collect();
        for index in missing {
            log.refill(&entry(index)).unwrap();
        }
        log.close().unwrap();
        let (log, _) = open(&fs);
        assert!((1..=COUNT).all(|index| log.at(index).unwrap() == entry(index)), "{reads:?}");
    }
}

#[test]
fn a_corrupt_header_whose_entries_were_refilled_needs_no_manual_repair() {
    use crate::inspect::{Outcome, VerifyOptions, verify};

    let fs = sealed_log();
    let (mut log, _) = open(&fs);
    fs.flip_bit(Dir::Root, SEALED, payload_offset(&fs, 12) - 1, 0);
    let outcome = || verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap().outcome();
    for index in 1..=COUNT {
        assert_eq!(outcome(), Outcome::Damaged);
        if log.at(index).is_err() {
            log.refill(&entry(index)).unwrap();
            if log.faulty_entries().is_empty() && (1..=COUNT).all(|index| log.at(index).is_ok()) {
                break;
            }
        }
    }
    log.close().unwrap();
    assert_eq!(outcome(), Outcome::Heals);
    let (log, _) = open(&fs);
    assert!((1..=COUNT).all(|index| log.at(index).unwrap() == entry(index)));
}

#[test]
fn many_faulty_entries_are_logged_in_one_message() {
    let errors = EventCounter::new(tracing::Level::ERROR);
    errors.observe(|| {
        let fs = sealed_log();
        let (log, _) = open(&fs);
        (1..=COUNT).for_each(|index| corrupt(&fs, index));
        (1..=COUNT).for_each(|index| assert!(log.at(index).is_err()));
        assert_eq!(
            (errors.take(), log.faulty_entries().len() as u64),
            (1, COUNT),
            "the findings of reads"
        );
        log.reader().published.faulty.warn_pending();
        assert_eq!(errors.take(), 1, "the deferred findings");
        log.close().unwrap();
        let (_, faulty) = open(&fs);
        assert_eq!((errors.take(), faulty.len() as u64), (1, COUNT), "the findings of an open");
    });
}

#[test]
fn a_fault_is_new_only_once_for_each_copy_of_the_entry() {
    let (log, _) = open(&sealed_log());
    let is_new = |offset| {
        log.reader().published.faulty.record(FaultRecord {
            entry: faulty_entry(7),
            checksum: None,
            source: Some(PayloadSource { segment: 1, offset, refill: false }),
            cause: FaultCause::Checksum,
        })
    };
    assert_eq!([100, 100, 200, 200].map(is_new), [true, false, true, false]);
}

#[test]
fn a_refill_is_readable_before_it_reaches_the_file() {
    let fs = sealed_log();
    corrupt(&fs, 7);
    let (mut log, _) = Log::open_on(Arc::new(fs), options().gather_always(true)).unwrap();
    log.at(7).unwrap_err();
    log.refill(&entry(7)).unwrap();
    assert_eq!(log.at(7).unwrap(), entry(7));
}

#[test]
fn an_open_refuses_a_corrupt_payload_only_if_its_entry_is_live() {
    let options = options().on_damage(OnDamage::Refuse);
    for first in [2, 3] {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        log.append(&[1, 2, 3].map(entry)).unwrap();
        log.sync().unwrap();
        log.trim_prefix(first).unwrap();
        log.close().unwrap();
        corrupt(&fs, 2);
        let opened = Log::open_on(Arc::new(fs), options.clone());
        if first == 2 {
            assert!(matches!(opened, Err(Error::Corrupt(_))));
        } else {
            let (log, report) = opened.unwrap();
            assert_eq!(report.harmless_damage, 1, "{report}");
            assert_eq!(log.at(3).unwrap(), entry(3));
        }
    }
}
