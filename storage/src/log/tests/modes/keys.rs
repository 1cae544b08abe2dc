//! The checks of keys and modes at open, and master key rotation.

use std::sync::Mutex;

use super::*;
use crate::{
    envelope::Encoding,
    error::{KeyError, Reason},
    layout::segment_name,
    segment::{file::SegmentFile, header::SegmentHeader},
};

/// Returns the error of an open, after checking that it changed no file except `LOCK`.
pub(super) fn refusal(fs: &Arc<SimFs>, options: Options) -> Error {
    let files = || {
        let dirs = [Dir::Root, Dir::Tmp, Dir::Snapshots, Dir::Quarantine].into_iter();
        let names = dirs.flat_map(|dir| fs.names(dir).into_iter().map(move |name| (dir, name)));
        let names = names.filter(|(_, name)| name != "LOCK");
        names.map(|(dir, name)| (fs.read_file(dir, &name), name)).collect::<Vec<_>>()
    };
    let before = files();
    let e = Log::open_on(fs.clone(), options.create_if_missing(true)).map(drop).unwrap_err();
    assert!(files() == before, "files changed before this error: {e}");
    e
}

fn entries() -> Vec<Entry> {
    (1..=2).map(|index| entry(index, 1, 700)).collect()
}

/// Creates a log with one entry in each of the segments 1 and 2, and a slot.
fn two_segments(options: &Options) -> Arc<SimFs> {
    let (fs, mut log) = create(options);
    log.append(&entries()[..1]).unwrap();
    log.rotate_now().unwrap();
    log.append(&entries()[1..]).unwrap();
    log.save_meta(1, Class::Promise, CANARY.as_bytes()).unwrap();
    log.close().unwrap();
    fs
}

fn set_encoding(fs: &SimFs, segment: u64, encoding: Encoding) {
    let header = SegmentHeader { encoding, ..SegmentFile::open(fs, segment).unwrap().header };
    let (mut bytes, mut copy) =
        (fs.read_file(Dir::Root, &segment_name(segment)).unwrap(), header.encode());
    copy.resize(4096, 0);
    bytes[..8192].copy_from_slice(&copy.repeat(2));
    fs.write_file(Dir::Root, &segment_name(segment), &bytes);
}

#[test]
fn a_wrong_or_missing_key_is_reported_before_any_damage_and_changes_nothing() {
    let damages: [fn(&SimFs); 4] = [
        |_| {},
        |fs| fs.zero(Dir::Root, &segment_name(2), 0..8192),
        |fs| fs.zero(Dir::Root, &segment_name(2), 8192..8400),
        |fs| fs.remove_file(Dir::Root, &segment_name(1)),
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let fs = two_segments(&with_keys(&[1]));
        damage(&fs);
        for keys in [&[][..], &[2], &[2, 3]] {
            let e = refusal(&fs, with_keys(keys));
            let Error::Key { why: KeyError::Missing { needed, .. }, .. } = e else { panic!("{e}") };
            assert_eq!(needed, key(1).id());
        }
        if number > 0 {
            assert!(matches!(refusal(&fs, with_keys(&[1])), Error::Corrupt(_)), "damage {number}");
        }
    }
}

#[test]
fn the_key_block_of_another_directory_does_not_unwrap() {
    let fs = two_segments(&with_keys(&[1]));
    let other = Log::create_on(Arc::new(SimFs::new(2)), with_keys(&[1])).unwrap();
    set_encoding(&fs, 2, other.wal().codec().encoding());
    let e = refusal(&fs, with_keys(&[1]));
    assert!(matches!(e, Error::Key { why: KeyError::Unwrap { .. }, .. }), "{e}");
}

#[test]
fn one_header_copy_with_an_intact_key_block_suffices() {
    let fs = two_segments(&with_keys(&[1]));
    let front = fs.read_file(Dir::Root, &segment_name(2)).unwrap()[..8192].to_vec();
    let header = SegmentHeader::decode(&front).unwrap();
    assert_eq!((front[24], header.len()), (0b1_0110, 220));
    for at in 136..220 {
        let mut front = front.clone();
        front[at] ^= 1;
        assert_eq!(SegmentHeader::valid_copies(&front), [false, true], "byte {at}");
        assert_eq!(SegmentHeader::decode(&front), Ok(header));
    }
    fs.flip_bit(Dir::Root, &segment_name(2), 170, 0);
    assert_entries(&Log::open_on(fs, with_keys(&[1])).unwrap().0, &entries());
}

#[test]
fn options_that_the_mode_cannot_support_are_refused() {
    for created in [plain(), plain().compression(true), super::with_envelopes()] {
        let e = refusal(&two_segments(&created), with_keys(&[1]));
        assert!(matches!(e, Error::Options { .. }), "{e}");
    }
}

#[test]
fn segments_and_sections_of_different_modes_are_corruption() {
    let reason = |fs: &Arc<SimFs>, options| match refusal(fs, options) {
        Error::Corrupt(damage) => damage.reason,
        e => panic!("{e}"),
    };
    for has_groups in [false, true] {
        let fs = two_segments(&with_keys(&[1]));
        if has_groups {
            let (groups, _) = Groups::open_on(fs.clone(), with_keys(&[1])).unwrap();
            groups.add(7).unwrap();
        }
        set_encoding(&fs, 1, Encoding::Plain);
        assert_eq!(reason(&fs, with_keys(&[1])), Reason::MixedModes);
    }
    // A header that understates the mode must not make the log return envelopes as payloads.
    let fs = two_segments(&super::with_envelopes());
    [1, 2].into_iter().for_each(|segment| set_encoding(&fs, segment, Encoding::Plain));
    assert_eq!(reason(&fs, plain()), Reason::Meaning);
}

#[test]
fn one_reopen_rotates_the_master_key() {
    let fs = two_segments(&with_keys(&[1]));
    let (old, new) = (key(1).id(), key(2).id());
    let (log, report) = Log::open_on(fs.clone(), with_keys(&[2, 1])).unwrap();
    assert_eq!((report.key_id, report.rotated_from), (Some(new), Some(old)));
    let line = format!("encrypted with master key {new}, rotated from master key {old}");
    assert!(report.to_string().contains(&line), "{report}");
    drop(log);
    assert!(matches!(refusal(&fs, with_keys(&[1])), Error::Key { .. }));
    let (log, report) = Log::open_on(fs, with_keys(&[2])).unwrap();
    assert_eq!((report.key_id, report.rotated_from), (Some(new), None));
    assert_entries(&log, &entries());
}

#[test]
fn an_open_that_creates_no_segment_does_not_report_a_rotation() {
    let fs = two_segments(&with_keys(&[1]));
    let when = When::Kind(Call::Write, fs.count(Call::Write));
    fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: true });
    let (log, report) = Log::open_on(fs.clone(), with_keys(&[2, 1])).unwrap();
    assert!(report.read_only.is_some(), "{report}");
    assert_eq!((report.key_id, report.rotated_from), (Some(key(1).id()), None));
    assert_entries(&log, &entries());
    drop(log);
    fs.clear_faults();
    assert!(matches!(refusal(&fs, with_keys(&[2])), Error::Key { .. }));
}

#[test]
fn a_rotation_can_be_repeated_after_a_crash_at_any_step() {
    let fs = two_segments(&with_keys(&[1]));
    let images = Arc::new(Mutex::new(Vec::new()));
    let (collected, mut rng) = (Arc::clone(&images), Rng::new(1));
    fs.on_step(move |fs, _| {
        let found = fs.crash_images(Model::Strict, 3, &mut rng);
        collected.lock().unwrap().extend(found.map(|image| image.fs));
    });
    let _open = Log::open_on(fs.clone(), with_keys(&[2, 1])).unwrap();
    fs.clear_hook();
    let mut was_committed = Vec::new();
    for image in images.lock().unwrap().drain(..) {
        let (log, report) = Log::open_on(Arc::new(image), with_keys(&[2, 1])).unwrap();
        assert!(report.is_clean() && report.key_id == Some(key(2).id()), "{report}");
        assert_entries(&log, &entries());
        assert_eq!(log.meta(1).unwrap(), CANARY);
        was_committed.push(report.rotated_from.is_none());
    }
    assert!(was_committed.contains(&true) && was_committed.contains(&false));
    // Once the open has returned, no crash brings back the need for the old key.
    for image in fs.crash_images(Model::Strict, 20, &mut Rng::new(2)) {
        assert_entries(&Log::open_on(Arc::new(image.fs), with_keys(&[2])).unwrap().0, &entries());
    }
}
