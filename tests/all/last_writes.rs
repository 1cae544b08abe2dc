//! Damage to the last writes, which no later header proves durable, is told from a torn write.

use std::sync::Arc;

use hardlog::{
    Batch, Class, DataLoss, Entry, Error, Groups, Log, Options,
    error::Evidence,
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
    inspect::{self, Advice, Code, Finding, Outcome, VerifyOptions},
    repair::{ApplyOptions, RepairOptions, Step},
};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_tests::{
    evidence::{self, BatchHeader},
    mode::{Mode, ModeOptions},
};

const PAGE: usize = 4096;

/// The default log, or the group `key`, of a directory.
struct Subject {
    fs: SimFs,
    options: Options,
    key: Option<u64>,
    groups: Groups,
    log: Log,
}

impl Subject {
    fn new(options: Options, key: Option<u64>) -> Self {
        let fs = SimFs::new(1);
        let options = options.background(false);
        let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        log.save_vote(1, 1).unwrap();
        log.sync().unwrap();
        Self { fs, options, key, groups, log }
    }

    fn append(&mut self, payload: Vec<u8>) {
        self.log.append_commands(self.log.hard_state().term, [payload]).unwrap();
        self.log.sync().unwrap();
    }

    /// Writes a marker that no batch accompanies, as a quiet log does.
    fn mark(self) -> Self {
        self.log.close().unwrap();
        let log = self.key.map_or_else(|| self.groups.default_log(), |key| self.groups.get(key));
        Self { log: log.unwrap(), ..self }
    }

    /// Trims everything until the active segment is in a recycled file.
    fn recycle(&mut self) {
        for round in 0.. {
            let newest = self.fs.read_file(Dir::Root, &self.newest()).unwrap();
            if evidence::is_recycled(&newest) {
                return;
            }
            assert!(round < 100, "no file is recycled");
            self.append(Payloads::new(1).incompressible(round, 20_000));
            self.log.trim_prefix(self.log.next_log_index()).unwrap();
            self.log.sync().unwrap();
            self.log.reclaim().unwrap();
        }
    }

    fn newest(&self) -> String {
        self.fs.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".wal")).unwrap()
    }

    fn headers(&self) -> Vec<BatchHeader> {
        evidence::segments(&self.fs).pop().unwrap().headers
    }

    /// Kills the process, damages the newest segment and opens the log.
    fn after(&self, damage: impl FnOnce(&SimFs, &str)) -> (SimFs, hardlog::Result<Log>) {
        let fs = self.fs.kill_image();
        damage(&fs, &self.newest());
        (fs.kill_image(), self.open(fs))
    }

    fn open(&self, fs: SimFs) -> hardlog::Result<Log> {
        let (groups, _) = Groups::open_on(Arc::new(fs), self.options.clone())?;
        self.key.map_or_else(|| groups.default_log(), |key| groups.get(key))
    }
}

fn small() -> Options {
    Options::new().segment_size(128 << 10)
}

/// Any kind of write can be the last one before a cut: entries, a trim, a vote or a marker.
#[test]
fn a_cut_at_any_page_boundary_before_the_last_vote_records_a_lost_vote() {
    for (len, key) in [(200, None), (3000, Some(7)), (PAGE - 96, None), (300_000, None)] {
        let mut subject = Subject::new(Options::new(), key);
        for round in 0..if len < PAGE { 12 } else { 3 } {
            subject.append(vec![b'x'; len]);
            match round % 4 {
                0 => {}
                1 => drop(subject.log.save_vote(round + 1, 1).unwrap()),
                2 => drop(subject.log.trim_prefix(round).unwrap()),
                _ => continue,
            }
            subject = subject.mark();
        }
        subject.log.save_vote(99, 2).unwrap();
        subject.log.sync().unwrap();
        let start = evidence::segments(&subject.fs).pop().unwrap().initial_synced_len;
        let cuts = start.next_multiple_of(PAGE as u64)..evidence::end_of_log(&subject.fs) as u64;
        let step = if len < PAGE { 1 } else { budget(13, 1) };
        for cut in cuts.step_by(PAGE * step) {
            let (_, log) = subject.after(|fs, name| fs.truncate_file(Dir::Root, name, cut));
            let loss = match log {
                // The cut has undone the group's addition.
                Err(Error::Group { .. }) => continue,
                log => log.unwrap().data_loss(),
            };
            assert_eq!(loss, Some(DataLoss::Vote), "entries of {len} bytes, cut at {cut}");
        }
    }
}

/// Unsynced and long writes outrun the syncs that make the length of a growing file durable.
#[test]
fn no_power_cut_looks_like_a_truncation_while_a_file_grows_and_fills() {
    for (segment_size, len) in [(64 << 20, 700_000), (128 << 10, 9000)] {
        let mut subject = Subject::new(Options::new().segment_size(segment_size), None);
        for round in 0..if len > 9000 { 5 } else { 40 } {
            match round {
                ..12 => drop(subject.log.append_commands(1, [vec![7; len]]).unwrap()),
                _ => drop(subject.log.save_vote(round, 1).unwrap()),
            }
            for image in subject.fs.crash_images(Model::Strict, budget(3, 30), &mut Rng::new(round))
            {
                let loss = subject.open(image.fs).unwrap().data_loss();
                assert!(loss <= Some(DataLoss::UnprovenTail), "write {round} of {len} bytes");
            }
        }
    }
}

/// Writes entries and a slot in one batch, and returns its header.
fn write_last_batch(subject: &mut Subject) -> BatchHeader {
    let next = subject.log.next_log_index();
    let entries = [(0, 700), (1, 3)].map(|(n, len)| Entry::new(next + n, 1, "pay ".repeat(len)));
    subject.log.write(Batch::new().append(entries).save_meta(3, Class::Ordered, "slot!")).unwrap();
    subject.log.sync().unwrap();
    subject.headers().pop().unwrap()
}

#[test]
fn no_flipped_bit_of_the_last_batch_is_taken_for_a_torn_write() {
    let variants = [(None, false), (Some(7), false), (None, true)];
    for (mode, (key, is_recycled)) in Mode::ALL.into_iter().flat_map(|m| variants.map(|v| (m, v))) {
        let mut subject = Subject::new(ModeOptions::new(mode, 1).apply(small()), key);
        if is_recycled {
            subject.recycle();
        }
        let last = write_last_batch(&mut subject);
        let bytes = subject.fs.read_file(Dir::Root, &subject.newest()).unwrap();
        let (front, back) = (8 * last.at + 8 * 160, 8 * last.end - 8 * 24);
        let middle = (front..back).step_by(budget(1999, 97));
        let ends = (8 * last.at..front.min(back)).chain(back..8 * last.end).step_by(budget(41, 1));
        for bit in ends.chain(middle) {
            let at = bit / 8;
            let sector = &bytes[last.at.max(at / 512 * 512)..at / 512 * 512 + 512];
            if sector.iter().map(|byte| byte.count_ones()).sum::<u32>() == 1 {
                continue; // Clearing that bit can give what a torn write leaves.
            }
            let flip = |fs: &SimFs, name: &str| {
                fs.flip_bit(Dir::Root, name, at as u64, u32::try_from(bit % 8).unwrap());
            };
            let (fs, opened) = subject.after(flip);
            let what = format!("{mode}, {key:?}, recycled {is_recycled}, byte {}", at - last.at);
            let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
            let (offset, bit) = (at as u64, u8::try_from(bit % 8).unwrap());
            let sections_len = u32::from_le_bytes(bytes[last.at + 8..][..4].try_into().unwrap());
            let is_corrected = is_recycled || at < last.at + 40 + sections_len as usize;
            let is_found = |it: &Finding| match is_corrected {
                true => (it.code, it.offset) == (Code::W105, offset),
                false => it.evidence == Some(Evidence::FlippedBit { offset, bit }),
            };
            assert!(report.findings.iter().any(is_found), "{what}: {report}");
            assert!(!report.vote_maybe_lost(), "{what}: {report}");
            match opened {
                log if is_corrected => {
                    assert_eq!(report.outcome(), Outcome::Heals, "{what}: {report}");
                    assert_eq!(report.advice(), Advice::Start, "{what}: {report}");
                    let (log, next) = (log.unwrap(), subject.log.next_log_index());
                    assert_eq!(log.at(next - 2).unwrap(), subject.log.at(next - 2).unwrap());
                    assert_eq!((log.next_log_index(), log.data_loss()), (next, None), "{what}");
                }
                Err(Error::Corrupt(_)) => assert_eq!(report.outcome(), Outcome::Damaged, "{what}"),
                log => assert_eq!(log.unwrap().next_log_index(), subject.log.next_log_index()),
            }
        }
    }
}

/// Returns logs in a recycled file, each with the image of a kill in which one bit of the last batch
/// is flipped: in its header or in a payload, which may be longer than what an open copies.
fn recycled_with_flipped_bit() -> impl Iterator<Item = (Subject, SimFs)> {
    let shapes = [(700, true), (700, false), (90_000, false)];
    let cases = [None, Some(7)].into_iter().flat_map(move |key| shapes.map(|it| (key, it)));
    cases.map(|(key, (len, is_in_header))| {
        let mut subject = Subject::new(Options::new().segment_size(256 << 10), key);
        subject.recycle();
        subject.append(b"trimmed".to_vec());
        subject.append(b"first".to_vec());
        subject.append(Payloads::new(2).incompressible(0, len));
        let last = subject.headers().pop().unwrap();
        let at = if is_in_header { last.at + 20 } else { last.end - 100 };
        let fs = subject.fs.kill_image();
        fs.settle();
        fs.flip_bit(Dir::Root, &subject.newest(), at as u64, 3);
        let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
        assert!(report.findings.iter().any(|it| it.offset == at as u64), "{report}");
        (subject, fs)
    })
}

/// Checks that `fs` is undamaged, and opens with the last entry of `subject`.
fn check_last_entry(subject: &Subject, fs: SimFs) {
    let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_eq!(report.advice(), Advice::Start, "{report}");
    let (log, next) = (subject.open(fs).unwrap(), subject.log.next_log_index());
    assert_eq!((log.next_log_index(), log.data_loss()), (next, None));
    assert_eq!(log.at(next - 1).unwrap(), subject.log.at(next - 1).unwrap());
}

#[test]
fn no_repair_drops_an_entry_whose_bit_an_open_corrects() {
    for (subject, flipped) in recycled_with_flipped_bit() {
        let trim = RepairOptions {
            keep_from: Some(subject.log.next_log_index() - 2),
            ..RepairOptions::default()
        };
        // A trim writes the newest segment again, from the uncorrected file.
        let plain = RepairOptions::default();
        for request in [plain.for_group(None), trim.for_group(subject.key)] {
            let fs = flipped.kill_image();
            let plan = request.plan(&fs).unwrap();
            assert_eq!(plan.loss, None);
            let accept = plan.trimmed.map(|it| it.first..=it.last.unwrap());
            let how = ApplyOptions {
                accept,
                options: subject.options.clone(),
                ..ApplyOptions::default()
            };
            let applied = request.apply(&(Arc::new(fs.clone()) as _), &how).unwrap();
            assert_eq!(applied.report.outcome(), Outcome::Clean, "{}", applied.report);
            check_last_entry(&subject, fs);
        }
        let copy = SimFs::new(2);
        let to = Arc::new(copy.clone()) as _;
        plain.for_group(subject.key).recover(&flipped, &to, &subject.options).unwrap();
        hardlog::internal::unmark_copy(&copy).unwrap();
        check_last_entry(&Subject { key: None, ..subject }, copy);
    }
}

#[test]
fn the_repair_of_another_group_copies_the_corrected_batch() {
    for (subject, fs) in recycled_with_flipped_bit().filter(|(it, _)| it.key.is_some()) {
        let edit = RepairOptions { keep_to: Some(0), ..RepairOptions::default() };
        let how = ApplyOptions { options: subject.options.clone(), ..ApplyOptions::default() };
        let applied = edit.for_group(None).apply(&(Arc::new(fs.clone()) as _), &how).unwrap();
        assert!(applied.plan.steps.iter().any(|it| matches!(it, Step::WriteGroups(..))));
        check_last_entry(&subject, fs);
    }
}

/// The correction has no sync of its own.
#[test]
fn a_corrected_bit_survives_a_power_cut_during_or_after_the_open() {
    for ((subject, flipped), is_full) in
        [false, true].into_iter().flat_map(|it| recycled_with_flipped_bit().zip([it; 6]))
    {
        for cut in 0.. {
            let fs = flipped.kill_image();
            fs.set_capacity(is_full.then(|| fs.used()));
            fs.cut_at(fs.ops() + cut);
            let opened = subject.open(fs.clone());
            for image in fs.crash_images(Model::Strict, budget(2, 20), &mut Rng::new(cut)) {
                image.fs.set_capacity(None);
                check_last_entry(&subject, image.fs);
            }
            if opened.is_ok() {
                break;
            }
            assert!(cut < 200, "full {is_full}: {:?}", opened.err());
        }
    }
}

#[test]
fn a_flipped_bit_in_the_marker_before_the_last_batch_loses_nothing() {
    for key in [None, Some(7)] {
        let mut subject = Subject::new(small(), key);
        subject.append(b"first".to_vec());
        subject = subject.mark();
        subject.append(b"last".to_vec());
        let [.., first, marker, _] = &subject.headers()[..] else { panic!("too few batches") };
        assert!(marker.marker);
        for at in (first.end..first.end + 40).chain(marker.at..marker.end).step_by(budget(7, 1)) {
            let (_, log) = subject.after(|fs, name| fs.flip_bit(Dir::Root, name, at as u64, 2));
            assert_eq!(log.unwrap().at(2).unwrap().payload, "last", "{key:?} at {at}");
        }
    }
}

#[test]
fn a_flipped_bit_in_the_last_marker_is_not_taken_for_a_truncation() {
    for (key, options) in [(None, small()), (Some(7), small()), (None, Options::new())] {
        let mut subject = Subject::new(options, key);
        subject.append(b"last".to_vec());
        subject = subject.mark();
        let marker = subject.headers().pop().unwrap();
        assert!(marker.marker);
        // The lengths of its sections and bodies.
        for (at, bit) in (marker.at + 8..marker.at + 16).flat_map(|at| (0..8).map(move |n| (at, n)))
        {
            let (_, log) = subject.after(|fs, name| fs.flip_bit(Dir::Root, name, at as u64, bit));
            let log = log.unwrap();
            assert!(log.data_loss() <= Some(DataLoss::UnprovenTail), "{key:?}: {at}, bit {bit}");
            assert_eq!(log.at(1).unwrap().payload, "last");
        }
    }
}

#[test]
fn a_flipped_bit_does_not_hide_a_cut_in_or_after_a_long_marker() {
    let mut subject = Subject::new(small(), None);
    for key in 1..7 {
        subject.log.save_meta(key, Class::Promise, &[7; 900]).unwrap();
    }
    subject.append(b"first".to_vec());
    subject = subject.mark();
    let [.., last, marker] = &subject.headers()[..] else { panic!("too few batches") };
    assert!(marker.marker && marker.end - marker.at > PAGE);
    subject.append(vec![1; 2 * PAGE]);
    subject.log.save_vote(99, 2).unwrap();
    subject.log.sync().unwrap();
    let zero_header = (marker.at + PAGE, last.end + 5);
    let in_marker = (marker.at..marker.at + 64).chain([marker.end - 9]);
    let after_marker = in_marker.map(|at| (marker.end.next_multiple_of(PAGE), at));
    for (cut, at) in after_marker.chain([zero_header]) {
        let (_, log) = subject.after(|fs, name| {
            fs.truncate_file(Dir::Root, name, cut as u64);
            fs.flip_bit(Dir::Root, name, at as u64, 0);
        });
        assert_eq!(log.unwrap().data_loss(), Some(DataLoss::Vote), "cut at {cut}, bit at {at}");
    }
}

/// The unwritten sector differs from the written one in one bit.
#[test]
fn a_torn_write_whose_lost_sector_had_a_single_bit_set_is_not_corruption() {
    for set_at in [1000, 1999] {
        let mut subject = Subject::new(small(), None);
        let mut payload = vec![0; 2000];
        payload[set_at] = 4;
        subject.append(payload);
        let at = (subject.headers().pop().unwrap().end - 2000 + set_at) as u64;
        let sector = at - at % 512;
        let (_, log) = subject.after(|fs, name| fs.zero(Dir::Root, name, sector..sector + 512));
        assert_eq!(log.unwrap().data_loss(), Some(DataLoss::UnprovenTail));
    }
}

#[test]
fn the_loss_of_the_page_that_follows_a_quiet_period_is_noticed() {
    for (key, is_recycled) in [(None, false), (Some(7), false), (None, true)] {
        let mut subject = Subject::new(small(), key);
        if is_recycled {
            subject.recycle();
        }
        for round in 0..4 {
            subject.append(vec![1; 100 + 1000 * round]);
            subject = subject.mark();
            subject.append(b"synced".to_vec());
            subject.append(b"synced too".to_vec());
            let page = (evidence::end_of_log(&subject.fs) / PAGE * PAGE) as u64;
            let lose = |fs: &SimFs, name: &str| fs.zero(Dir::Root, name, page..page + PAGE as u64);
            let log = subject.after(lose).1.unwrap();
            assert_eq!(log.next_log_index(), subject.log.next_log_index() - 2);
            assert_eq!(log.data_loss(), Some(DataLoss::UnprovenTail), "{key:?} {is_recycled}");
            let (fs, log) = subject.after(|_, _| {});
            assert_eq!(log.unwrap().data_loss(), None);
            let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
            assert_eq!(report.outcome(), Outcome::Clean, "{report}");
        }
    }
}

#[test]
fn the_loss_of_the_page_that_follows_a_periodic_marker_is_noticed() {
    let mut subject = Subject::new(Options::new().segment_size(8 << 20), Some(7));
    let marker_count = |it: &Subject| it.headers().iter().filter(|header| header.marker).count();
    let before = marker_count(&subject);
    for len in [1_100_000, 100].into_iter().cycle().take(6) {
        if marker_count(&subject) == before {
            subject.append(vec![1; len]);
        }
    }
    assert_eq!(marker_count(&subject), before + 1);
    subject.append(b"synced".to_vec());
    let page = (evidence::end_of_log(&subject.fs) / PAGE * PAGE) as u64;
    let (_, log) = subject.after(|fs, name| fs.zero(Dir::Root, name, page..page + PAGE as u64));
    assert_eq!(log.unwrap().data_loss(), Some(DataLoss::UnprovenTail));
}
