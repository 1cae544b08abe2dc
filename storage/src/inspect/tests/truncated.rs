//! A truncated newest segment is distinguished from one left by a crash or a backup.

use std::sync::Arc;

use hardlog_effort::budget;

use crate::{
    Class, Groups, Log, Options,
    clients::losses::RECOVERY_SLOT,
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
    inspect::{Code, VerifyOptions, verify},
    layout::segment_name,
};

fn options() -> Options {
    Options::new().segment_size(256 << 10).background(false)
}

/// Votes in 31 terms, with a synced entry in each.
fn elections(fs: &SimFs, many: bool, payload_len: usize) -> crate::Result<Log> {
    let groups = Groups::create_on(Arc::new(fs.clone()), options())?;
    let mut log = if many { groups.add(7)? } else { groups.default_log()? };
    for term in 1..=31 {
        log.save_vote(term, 1)?;
        log.append_commands(term, [vec![1; payload_len]])?;
        log.sync()?;
    }
    Ok(log)
}

/// Returns whether a vote is reported as possibly lost. Open and verify must agree.
fn warns(fs: SimFs) -> bool {
    let verified = verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    let (_, report) = Groups::open_on(Arc::new(fs), options()).unwrap();
    let warns = report.vote_maybe_lost();
    assert_eq!(verified.findings.iter().any(|finding| finding.code == Code::W107), warns);
    assert!(!warns || !report.is_clean() && report.to_string().contains("vote may be lost"));
    warns
}

#[test]
fn a_segment_cut_in_the_middle_opens_and_reports_that_a_vote_may_be_lost() {
    for many in [false, true] {
        let fs = SimFs::new(1);
        let _log = elections(&fs, many, 100).unwrap();
        for len in (65_536..80_000).step_by(budget(11 * 128, 128)) {
            let cut = fs.kill_image();
            cut.truncate_file(Dir::Root, &segment_name(1 + u64::from(many)), len);
            assert!(warns(cut), "cut at {len}");
        }
    }
}

/// A directory that is cut in the middle of its newest segment, right after the log `key` has set
/// `RECOVERY_SLOT` to `value`. With `is_in_state`, it did so in the previous segment instead.
fn cut_after_recovery_slot(key: Option<u64>, value: &'static [u8], is_in_state: bool) -> SimFs {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    if is_in_state {
        log.save_meta(RECOVERY_SLOT, Class::Ordered, value).unwrap();
        log.rotate_now().unwrap();
    }
    for term in 1..=20 {
        log.save_vote(term, 1).unwrap();
    }
    if !is_in_state {
        log.save_meta(RECOVERY_SLOT, Class::Ordered, value).unwrap();
    }
    log.append_commands(20, ["last"]).unwrap();
    log.sync().unwrap();
    let segment = log.wal().writer().stream.active().id();
    let end = log.wal().writer().stream.offsets().end();
    log.save_vote(21, 1).unwrap();
    let cut = fs.kill_image();
    cut.truncate_file(Dir::Root, &segment_name(segment), end + 9);
    cut
}

#[test]
fn every_open_after_a_truncation_reports_the_lost_vote_and_changes_no_slot() {
    for value in [&[][..], &[1], b"another application's"] {
        for (key, is_in_state) in [(None, false), (None, true), (Some(7), false), (Some(7), true)] {
            let fs = cut_after_recovery_slot(key, value, is_in_state);
            for is_first in [true, false, false] {
                let (groups, report) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
                assert_eq!(report.vote_maybe_lost(), is_first);
                let log = key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap();
                assert_eq!(log.meta(RECOVERY_SLOT).unwrap(), value, "{key:?} {is_in_state}");
                assert_eq!(log.data_loss(), Some(crate::DataLoss::Vote));
                assert_eq!(log.at(1).unwrap().payload, "last");
            }
        }
    }
}

#[test]
fn power_cuts_raise_no_alarm() {
    // The larger entries cross the initial length of the file in a single write.
    for payload_len in [9000, 120_000] {
        for call in (25..70).step_by(budget(7, 1)) {
            let fs = SimFs::new(1);
            fs.cut_at(call);
            assert!(elections(&fs, false, payload_len).is_err());
            for image in fs.crash_images(Model::Strict, 8, &mut Rng::new(call)) {
                assert!(!warns(image.fs), "power cut at call {call}");
            }
        }
    }
}

#[test]
fn online_backups_and_segments_filled_by_votes_raise_no_alarm() {
    let fs = SimFs::new(1);
    let mut log = elections(&fs, false, 100).unwrap();
    for term in 32..budget(42, 70) {
        let copy = SimFs::new(2);
        crate::backup::backup(&fs, &copy, &mut |_| {}).unwrap();
        crate::internal::unmark_copy(&copy).unwrap();
        assert!(!warns(copy) && !warns(fs.kill_image()), "term {term}");
        log.save_vote(term, 1).unwrap();
    }
}
