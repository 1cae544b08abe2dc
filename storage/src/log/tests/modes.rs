//! Compressed and encrypted directories behave like plain ones on every write and read path.

mod damage;
mod debug;
mod keys;
mod packed;

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    Batch, Class, Entry, Error, Groups, Log, MasterKey, Mode, OnDamage, Options,
    error::InvalidBatch,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, Image, Model, Rng, SimFs, When},
    },
    options::ReadMode,
};

const CANARY: &str = "a secret that must not reach the disk";

fn key(byte: u8) -> MasterKey {
    MasterKey::new([byte; 32])
}

fn plain() -> Options {
    Options::new().segment_size(64 << 10).background(false).on_damage(OnDamage::Faulty)
}

fn with_keys(keys: &[u8]) -> Options {
    plain().keys(keys.iter().map(|&byte| key(byte)))
}

/// Options for a compressed directory as releases before 0.1.5 created it.
fn with_envelopes() -> Options {
    let mut options = plain().compression(true);
    options.envelope.creates_envelopes = true;
    options
}

/// Options for a compressed directory with envelopes, and for an encrypted one without and with compression.
fn envelope_modes() -> [Options; 3] {
    [with_envelopes(), with_keys(&[1]), with_keys(&[1]).compression(true)]
}

fn create(options: &Options) -> (Arc<SimFs>, Log) {
    let fs = Arc::new(SimFs::new(1));
    let log = Log::create_on(fs.clone(), options.clone()).unwrap();
    (fs, log)
}

/// Returns an entry with a compressible payload that differs for each index.
fn entry(index: u64, term: u64, len: usize) -> Entry {
    let payload: Vec<u8> = format!("{CANARY} {index} ").bytes().cycle().take(len).collect();
    Entry::new(index, term, payload)
}

fn assert_entries(log: &Log, expected: &[Entry]) {
    let all = log.entries(log.first_log_index()..u64::MAX, u64::MAX);
    assert!(all.collect::<Result<Vec<_>, _>>().unwrap() == expected, "range read");
    for entry in expected {
        assert!(log.at(entry.index()).unwrap() == *entry, "point read of {}", entry.index());
    }
}

fn contains_canary(fs: &SimFs) -> bool {
    let files = [Dir::Root, Dir::Tmp]
        .into_iter()
        .flat_map(|dir| fs.names(dir).into_iter().filter_map(move |name| fs.read_file(dir, &name)));
    files.into_iter().any(|bytes| String::from_utf8_lossy(&bytes).contains(CANARY))
}

#[test]
fn every_write_path_is_read_back_from_the_cache_the_file_and_a_mapping() {
    for options in envelope_modes() {
        let options = options.read_mode(ReadMode::Mapped);
        let (fs, mut log) = create(&options);
        let lens = [0, 1, 100, 511, 512, 4000, 20_000, 100, 100, 3000, 3000];
        let entries: Vec<_> = (1..).zip(lens).map(|(i, len)| entry(i, 1 + i / 4, len)).collect();
        log.append(&entries[..7]).unwrap();
        log.write(Batch::new().append([entries[7].clone()]).save_meta(1, Class::Ordered, CANARY))
            .unwrap();
        log.try_write(Batch::new().append([entries[8].clone()])).unwrap();
        log.save_meta(2, Class::Promise, CANARY.as_bytes()).unwrap();
        for entry in &entries[9..] {
            assert_eq!(log.appender().commit(entry.payload.clone()).unwrap(), entry.id);
        }
        log.write(Batch::new().refill(entries[5].clone())).unwrap();
        let check = |log: &Log| {
            assert_eq!(log.mode(), options.mode());
            assert_entries(log, &entries);
            let slots = [(1, Class::Ordered, CANARY.into()), (2, Class::Promise, CANARY.into())];
            assert_eq!((log.metas(), log.meta(2)), (slots.to_vec(), Some(CANARY.into())));
        };
        check(&log);
        log.rotate_now().unwrap();
        log.close().unwrap();
        let (log, report) = Log::open_on(fs.clone(), options.clone()).unwrap();
        assert!(report.is_clean() && report.mode == options.mode(), "{report}");
        check(&log);
        for segment in log.wal().sealed_segments() {
            log.wal().scrub(&segment, u64::MAX).unwrap();
        }
        check(&log);
        assert_eq!(contains_canary(&fs), options.mode() != Mode::Encrypted);
    }
}

#[test]
fn size_limits_are_those_of_a_plain_log() {
    let outcomes = |options: Options| {
        let (fs, mut log) = create(&options);
        let max = usize::try_from(log.batch_max()).unwrap();
        let mut results = Vec::new();
        let mut record = |result: Result<_, Error>| results.push(result.map_err(|e| e.to_string()));
        for len in [max - 104, max - 103, max - 96, max - 95] {
            let next = |log: &Log| entry(log.next_log_index(), 1, len);
            record(log.append(&[next(&log)]).map(drop));
            record(log.write(Batch::new().append([next(&log)])).map(drop));
            record(log.appender().commit(next(&log).payload).map(drop));
        }
        // With envelopes, this batch is several times as long as a segment.
        for count in [(max - 88) / 8, (max - 80) / 8] {
            let empty = (log.next_log_index()..).take(count).map(|index| entry(index, 1, 0));
            record(log.write(Batch::new().append(empty)).map(drop));
        }
        record(log.save_meta(1, Class::Promise, &[7; 4096]).map(drop));
        let too_long = log.save_meta(1, Class::Promise, &[7; 4097]);
        assert!(matches!(too_long, Err(Error::Invalid(InvalidBatch::Slots))), "{too_long:?}");
        log.close().unwrap();
        let (log, report) = Log::open_on(fs, options).unwrap();
        assert!(report.is_clean(), "{report}");
        let all = log.entries(1..u64::MAX, u64::MAX).map(Result::unwrap);
        (results, all.collect::<Vec<_>>(), log.meta(1))
    };
    let expected = outcomes(plain());
    assert_eq!(expected.0.iter().filter(|result| result.is_ok()).count(), 7, "{:?}", expected.0);
    for options in envelope_modes() {
        let found = outcomes(options);
        assert_eq!(found.0, expected.0);
        assert!(found == expected, "the entries or the slot differ");
    }
}

#[test]
fn a_range_read_counts_plaintext_and_live_bytes_omits_envelopes() {
    let entries: Vec<_> = (1..=6).map(|index| entry(index, 1, 2000)).collect();
    let live_bytes = |options: Options| {
        let (_, mut log) = create(&options);
        log.append(&entries).unwrap();
        let count = |max_bytes| log.entries(1..7, max_bytes).count();
        assert_eq!([count(0), count(5999), count(6000)], [1, 2, 3]);
        let whole = log.live_bytes();
        log.trim_prefix(3).unwrap();
        (whole, log.live_bytes())
    };
    let [compressed, encrypted, both] = envelope_modes().map(live_bytes);
    assert_eq!((encrypted, both), (live_bytes(plain()), compressed));
    assert!(compressed.0 < encrypted.0 / 4, "{compressed:?}");
}

#[test]
fn compression_can_be_switched_at_any_open() {
    for options in [plain(), with_envelopes(), with_keys(&[1])] {
        let (fs, log) = create(&options);
        log.close().unwrap();
        let entries: Vec<_> = (1..=4).map(|index| entry(index, 1, 4000)).collect();
        for (count, is_on) in (1..).zip([true, false, true, false]) {
            let (mut log, _) =
                Log::open_on(fs.clone(), options.clone().compression(is_on)).unwrap();
            let before = log.live_bytes();
            log.append(&entries[count - 1..count]).unwrap();
            assert_eq!(log.live_bytes() - before < 1000, is_on);
            assert_entries(&log, &entries[..count]);
            log.close().unwrap();
        }
    }
}

#[test]
fn groups_write_atomically_and_a_rewrite_keeps_the_size_of_their_entries() {
    for options in envelope_modes() {
        let fs = Arc::new(SimFs::new(1));
        let groups = Groups::create_on(fs.clone(), options.clone().compression(true)).unwrap();
        let mut logs = groups.add_all([1, 2]).unwrap();
        let entries: Vec<_> = (1..=9).map(|index| entry(index, 1 + index / 5, 900)).collect();
        let mut batch = Batch::new();
        batch.append(entries.clone()).save_meta(3, Class::Promise, CANARY);
        groups.write(logs.iter_mut().map(|log| (log, &batch))).unwrap();
        logs[1].write(Batch::new().refill(entries[2].clone())).unwrap();
        logs[0].rotate_now().unwrap();
        let live_bytes = logs[0].live_bytes();
        drop(logs);
        groups.close().unwrap();
        // Encoding the entries again without compression would make them longer.
        let options = options.compression(false);
        let (groups, _) = Groups::open_on(fs.clone(), options.clone()).unwrap();
        groups.carry_now().unwrap();
        assert!(groups.list().iter().all(|group| group.oldest.is_none()), "all were rewritten");
        groups.default_log().unwrap().rotate_now().unwrap();
        groups.close().unwrap();
        let (groups, report) = Groups::open_on(fs.clone(), options).unwrap();
        assert!(report.is_clean(), "{report}");
        for log in [1, 2].map(|key| groups.get(key).unwrap()) {
            assert_entries(&log, &entries);
            assert_eq!((log.live_bytes(), log.meta(3)), (live_bytes, Some(CANARY.into())));
        }
        assert_eq!(contains_canary(&fs), groups.mode() != Mode::Encrypted);
    }
}

#[test]
fn appenders_that_race_for_indexes_encrypt_for_the_index_they_get() {
    let (_, log) = create(&with_keys(&[1]).compression(true).background(true));
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let (appender, reader) = (log.appender(), log.reader());
            scope.spawn(move || {
                for n in 0..25 {
                    let payload = entry(100 * thread + n, 0, 600).payload;
                    let id = appender.commit(payload.clone()).unwrap();
                    assert_eq!(reader.at(id.index).unwrap().payload, payload);
                }
            });
        }
    });
    assert_eq!(log.last_log_index(), Some(100));
}

#[test]
fn recycled_and_standby_files_get_the_key_block() {
    let (fs, mut log) = create(&with_keys(&[1]));
    let append = |log: &mut Log| log.append(&[entry(log.next_log_index(), 1, 4000)]);
    while !log.wal().writer().stream.active().header.recycled {
        assert!(log.incarnation() < 20, "no file was recycled");
        append(&mut log).unwrap();
        log.trim_prefix(log.next_log_index() - 1).unwrap();
        log.reclaim().unwrap();
    }
    fs.set_capacity(Some(fs.used()));
    let full = std::iter::repeat_with(|| append(&mut log)).find_map(Result::err);
    assert!(matches!(full, Some(Error::Full { .. })), "{full:?}");
    let last = entry(log.last_log_index().unwrap(), 1, 4000);
    log.close().unwrap();
    for new in 2..6 {
        let (mut log, report) = Log::open_on(fs.clone(), with_keys(&[new, new - 1])).unwrap();
        assert!(report.is_clean() && report.key_id == Some(key(new).id()), "{report}");
        log.save_meta(1, Class::Promise, &[new]).unwrap();
        log.close().unwrap();
    }
    let (log, _) = Log::open_on(fs.clone(), with_keys(&[5])).unwrap();
    assert_eq!((log.at(last.index()).unwrap(), log.meta(1)), (last, Some(vec![5].into())));
    assert!(!contains_canary(&fs));
}

/// Returns a log whose segments are 32 KiB, and a batch for it that is stored in about 110 KiB.
fn log_and_oversized_batch() -> (Arc<SimFs>, Log, Options, Batch) {
    let options = with_keys(&[1]).segment_size(32 << 10);
    let (fs, mut log) = create(&options);
    log.append(&[entry(1, 1, 100)]).unwrap();
    log.sync().unwrap();
    let mut batch = Batch::new();
    batch.append((2..1700).map(|index| entry(index, 1, 1)));
    (fs, log, options, batch)
}

#[test]
fn a_batch_longer_than_a_segment_is_atomic_in_a_power_cut() {
    let (fs, mut log, options, batch) = log_and_oversized_batch();
    let mut rng = Rng::new(1);
    let mut next_indexes = || {
        let reopen = |image: Image| {
            let (log, report) = Log::open_on(Arc::new(image.fs), options.clone()).unwrap();
            assert!(!report.vote_maybe_lost() && report.faulty.is_empty(), "{report}");
            log.next_log_index()
        };
        fs.crash_images(Model::Strict, 12, &mut rng).map(reopen).collect::<BTreeSet<_>>()
    };
    log.write(&batch).unwrap();
    assert_eq!(next_indexes(), [2, 1700].into());
    log.sync().unwrap();
    log.save_vote(2, 1).unwrap();
    assert_eq!(next_indexes(), [1700].into());
}

#[test]
fn envelopes_are_copied_to_a_new_segment_after_a_failed_sync() {
    let (fs, mut log, options, mut batch) = log_and_oversized_batch();
    log.write(batch.save_meta(1, Class::Promise, CANARY)).unwrap();
    let (failed, when) = (log.incarnation(), When::Kind(Call::Sync, fs.count(Call::Sync)));
    fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
    log.sync().unwrap();
    assert!(log.incarnation() > failed);
    let (log, report) = Log::open_on(Arc::new(fs.kill_image()), options).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_eq!(log.entries(1..u64::MAX, u64::MAX).map(Result::unwrap).count(), 1699);
    assert_eq!(log.meta(1).unwrap(), CANARY);
}
