//! Unreadable sectors near the end of the newest segment, in layouts that the generated histories
//! lack: large segments, recycled files, and logs that were not closed.

use std::{ops::Range, sync::Arc};

use hardlog::{
    Entry, Error, Log, OnDamage, Options, RecoveryReport, backup,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{self, Outcome, VerifyOptions},
};
use hardlog_tests::{files::find_all, mode::noise};

use super::faults::{FOLIO_LENS, PAGE, Reads, SECTOR};

/// A log whose last writes are a vote and two entries. Everything is synced.
struct Written {
    fs: SimFs,
    options: Options,
    newest: String,
    last: Entry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exit {
    Closed,
    Killed,
}

fn entry(index: u64, term: u64) -> Entry {
    Entry::new(index, term, noise(index, 1500))
}

impl Written {
    /// Writes `count` entries before the vote, and trims all but the newest of them.
    fn new(segment_size: u64, count: u64, exit: Exit) -> Self {
        let fs = SimFs::new(1);
        let options = Options::new().reuse_files(2).segment_size(segment_size).background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        log.save_vote(1, 1).unwrap();
        for index in 1..=count {
            log.append(&[entry(index, 1)]).unwrap();
            if index % 16 == 0 {
                log.trim_prefix(index).unwrap();
                log.reclaim().unwrap();
            }
        }
        // A log of several segments ends near the start of a recycled file.
        if log.incarnation() > 1 {
            log.rotate_now().unwrap();
        }
        log.save_vote(2, 3).unwrap();
        for index in count + 1..=count + 2 {
            log.append(&[entry(index, 2)]).unwrap();
            log.sync().unwrap();
        }
        let killed = fs.kill_image();
        log.close().unwrap();
        let fs = if exit == Exit::Killed { killed } else { fs };
        let newest = fs.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".wal")).unwrap();
        Self { fs, options, newest, last: entry(count + 2, 2) }
    }

    fn last_payload(&self) -> Range<u64> {
        let bytes = self.fs.read_file(Dir::Root, &self.newest).unwrap();
        let start = find_all(&bytes, &self.last.payload).next().unwrap() as u64;
        start..start + self.last.payload.len() as u64
    }

    fn with_bad_sector(&self, offset: u64, folio_len: u64, reads: Reads) -> SimFs {
        let fs = self.fs.kill_image();
        fs.make_unreadable(Dir::Root, &self.newest, offset / SECTOR);
        fs.set_folio_len(folio_len);
        if reads == Reads::OnlyCached {
            fs.disable_cache_bypass();
        }
        fs
    }

    fn open(&self, fs: &SimFs, on_damage: OnDamage) -> hardlog::Result<(Log, RecoveryReport)> {
        Log::open_on(Arc::new(fs.clone()), self.options.clone().on_damage(on_damage))
    }

    fn assert_nothing_dropped(&self, log: &Log) {
        assert_eq!((log.hard_state().term, log.hard_state().vote), (2, Some(3)));
        assert_eq!((log.last_id(), log.data_loss()), (Some(self.last.id), None));
    }
}

fn outcome(fs: &SimFs) -> Outcome {
    inspect::verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap().outcome()
}

/// The folio covers the last vote, its marker and all later proof of durability.
#[test]
fn a_bad_sector_in_the_last_folio_reverts_no_vote() {
    let written = Written::new(4 << 20, 760, Exit::Closed);
    let offset = written.last_payload().start + SECTOR;
    assert!(offset > 1 << 20, "the first folio holds the segment header");
    for folio_len in FOLIO_LENS {
        let fs = written.with_bad_sector(offset, folio_len, Reads::CachedOrDirect);
        let (log, report) = written.open(&fs, OnDamage::Faulty).unwrap();
        written.assert_nothing_dropped(&log);
        assert_eq!(report.faulty, [written.last.id]);
    }
    let fs = written.with_bad_sector(offset, 1 << 20, Reads::OnlyCached);
    let before = fs.digest();
    let error = written.open(&fs, OnDamage::Faulty).unwrap_err();
    assert!(matches!(error, Error::Corrupt(_)), "{error}");
    assert!(error.to_string().contains("offset 0x100000 cannot be read"), "{error}");
    assert_eq!((fs.digest(), outcome(&fs)), (before, Outcome::Damaged));
    // The garbage in a copy would pass for a torn write.
    let error = backup::backup(&fs, &SimFs::new(2), &mut |_| {}).unwrap_err();
    assert!(error.to_string().contains("cannot be read"), "{error}");
}

#[test]
fn a_bad_sector_in_unused_space_costs_nothing() {
    for (count, is_recycled) in [(5, false), (170, true)] {
        let written = Written::new(64 << 10, count, Exit::Killed);
        let offset = (written.last_payload().end + 2 * PAGE).next_multiple_of(4 * PAGE);
        for reads in [Reads::CachedOrDirect, Reads::OnlyCached] {
            let fs = written.with_bad_sector(offset, 4 * PAGE, reads);
            let copy = SimFs::new(2);
            backup::backup(&fs, &copy, &mut |_| {}).unwrap();
            let (mut restored, _) = written.open(&copy, OnDamage::Refuse).unwrap();
            restored.acknowledge_loss().unwrap(); // A backup lacks all later votes.
            written.assert_nothing_dropped(&restored);
            let (log, report) = written.open(&fs, OnDamage::Refuse).unwrap();
            written.assert_nothing_dropped(&log);
            assert_eq!(report.reused_file, is_recycled);
        }
    }
}

/// No marker proves the last batch durable.
#[test]
fn a_bad_sector_in_the_last_batch_of_a_killed_process_is_no_torn_write() {
    let written = Written::new(64 << 10, 5, Exit::Killed);
    let payload = written.last_payload();
    let fs = written.with_bad_sector(payload.start + SECTOR, PAGE, Reads::CachedOrDirect);
    assert!(matches!(written.open(&fs, OnDamage::Refuse), Err(Error::Io { .. })));
    for _ in 0..2 {
        let (log, report) = written.open(&fs, OnDamage::Faulty).unwrap();
        written.assert_nothing_dropped(&log);
        assert_eq!(report.faulty, [written.last.id]);
    }
    let (mut log, _) = written.open(&fs, OnDamage::Faulty).unwrap();
    log.refill(&written.last).unwrap();
    log.close().unwrap();
    let (log, _) = written.open(&fs, OnDamage::Refuse).unwrap();
    assert_eq!(log.at(written.last.id.index).unwrap(), written.last);
}

#[test]
fn no_bad_sector_at_the_end_of_a_log_is_reported_as_a_power_failure() {
    let mut unproven_count = 0;
    let mut tried_count = 0;
    let mut opened_count = 0;
    for (count, exit) in [(5, Exit::Killed), (170, Exit::Killed), (170, Exit::Closed)] {
        let written = Written::new(64 << 10, count, exit);
        let end = written.last_payload().end;
        for offset in (end - 3 * PAGE..end + 2 * PAGE).step_by(usize::try_from(SECTOR).unwrap()) {
            let fs = written.with_bad_sector(offset, 1 << 20, Reads::CachedOrDirect);
            let verified = outcome(&fs);
            let is_refused = written.open(&fs.kill_image(), OnDamage::Refuse).is_err();
            assert_eq!(
                is_refused,
                !matches!(verified, Outcome::Clean | Outcome::Heals),
                "{offset}"
            );
            tried_count += 1;
            let Ok((log, report)) = written.open(&fs, OnDamage::Faulty) else { continue };
            opened_count += 1;
            assert_eq!(log.hard_state().vote, Some(3), "{offset}");
            if log.maybe_lost().is_none() {
                written.assert_nothing_dropped(&log);
            } else {
                unproven_count += 1;
                assert!(report.to_string().contains("cannot be read"), "{report}");
            }
        }
    }
    assert!(2 * opened_count > tried_count, "only {opened_count} of {tried_count} logs opened");
    assert!(unproven_count > 0, "no sector hid the last write");
}

/// The lengths move the last batch across a sector, so that in some cases no other batch is damaged.
#[test]
fn a_good_backup_is_complete_wherever_the_end_of_the_log_has_a_bad_sector() {
    let mut good_count = 0;
    for len in (0..512).step_by(32) {
        let mut written = Written::new(64 << 10, 5, Exit::Closed);
        let (mut log, _) = written.open(&written.fs, OnDamage::Refuse).unwrap();
        written.last = entry(9, 2);
        for entry in [Entry::new(8, 2, noise(8, len)), written.last.clone()] {
            log.append(&[entry]).unwrap();
            log.sync().unwrap();
        }
        written.newest = format!("{:020}.wal", log.incarnation());
        written.fs = written.fs.kill_image();
        let Range { start, end } = written.last_payload();
        for (offset, is_live) in [(start - SECTOR, true), (start, true), (start, false)] {
            good_count += usize::from(has_good_backup(&written, offset, is_live));
        }
        for is_live in [false, true] {
            let unused = end + 3 * PAGE;
            assert!(has_good_backup(&written, unused, is_live), "{len} {is_live}");
        }
    }
    // For half of the lengths, the earlier sector holds only padding. All others hold synced data.
    assert!(good_count >= 8, "only {good_count} backups were good");
}

/// Backs up a log with a bad sector. A good backup must be complete, and a refusal must say why.
fn has_good_backup(written: &Written, offset: u64, is_live: bool) -> bool {
    let fs = written.with_bad_sector(offset, PAGE, Reads::CachedOrDirect);
    let _lock = is_live.then(|| fs.lock().unwrap());
    let copy = SimFs::new(2);
    match backup::backup(&fs, &copy, &mut |_| {}).map(|made| made.report.outcome_as_copy()) {
        Ok(Outcome::Clean | Outcome::Heals) => {
            let (log, _) = written.open(&copy, OnDamage::Refuse).unwrap();
            assert_eq!(log.at(written.last.id.index).unwrap(), written.last, "{offset} {is_live}");
            assert_eq!(log.last_id(), Some(written.last.id), "{offset} {is_live}");
            return true;
        }
        Ok(outcome) => assert_eq!(outcome, Outcome::Damaged, "{offset} {is_live}"),
        Err(error) => assert!(error.to_string().contains("cannot be read"), "{error}"),
    }
    false
}
