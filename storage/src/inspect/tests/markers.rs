//! A corrupt marker loses nothing, wherever it is. Open, verify, backup and repair agree on that.

use std::{ops::ControlFlow, sync::Arc};

use hardlog_effort::budget;

use crate::{
    Class, Groups, Options,
    backup::backup,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{Code, Outcome, VerifyOptions, list_files, verify},
    layout::{index_name, segment_name},
    repair::{ApplyOptions, RepairOptions, apply},
    segment::{
        file::SegmentFile,
        walk::{WalkChecks, WalkEvent},
    },
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

/// Markers after State, between batches, after each other and at the end of a sealed segment. The
/// newest segment holds only State and its marker.
fn store(many: bool) -> SimFs {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = if many { groups.add(7) } else { groups.default_log() }.unwrap();
    log.save_meta(3, Class::Promise, b"8 bytes!").unwrap();
    for term in 1..=2 {
        log.append_commands(term, ["entry"]).unwrap();
        log.save_vote(term, 1).unwrap();
        log.sync().unwrap();
        log.marker_now().unwrap();
        log.rotate_now().unwrap();
    }
    fs.kill_image()
}

/// Offsets in the header, the sections and the slot value of each marker of a segment.
fn marker_offsets(fs: &SimFs, id: u64) -> Vec<u64> {
    let mut offsets = Vec::new();
    let walked = SegmentFile::open(fs, id).unwrap().walk(None, WalkChecks::Basic, |item| {
        if let WalkEvent::Batch(at, ..) = item
            && at.header.is_marker()
        {
            offsets.extend([at.offset, at.offset + 20, at.offset + 60, at.end() - 1]);
        }
        ControlFlow::Continue(())
    });
    walked.unwrap();
    offsets
}

fn assert_survives(fs: &SimFs, many: bool) {
    let report = verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_eq!(report.outcome(), Outcome::Heals, "{report}");
    assert!(report.findings.iter().any(|f| matches!(f.code, Code::W102 | Code::W105)), "{report}");
    let (copy, repaired) = (SimFs::new(2), fs.kill_image());
    backup(fs, &copy, &mut |_| {}).unwrap();
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    apply(&(Arc::new(repaired.clone()) as Arc<dyn Fs>), &RepairOptions::default(), &how).unwrap();
    for fs in [fs, fs, &copy, &repaired] {
        let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
        let log = if many { groups.get(7) } else { groups.default_log() }.unwrap();
        assert_eq!((log.hard_state().term, log.hard_state().vote), (2, Some(1)));
        assert_eq!(log.meta(3).unwrap(), "8 bytes!");
        assert_eq!(log.entries(1..3, u64::MAX).flatten().count(), 2);
    }
}

#[test]
fn every_corrupt_marker_is_reported_and_survived() {
    for many in [false, true] {
        let intact = store(many);
        for id in list_files(&intact).unwrap().segments.into_keys() {
            for offset in marker_offsets(&intact, id).into_iter().step_by(budget(5, 1)) {
                let fs = intact.kill_image();
                fs.flip_bit(Dir::Root, &segment_name(id), offset, 0);
                assert_survives(&fs.kill_image(), many);
                if fs.unlink(Dir::Root, &index_name(id)).is_ok() {
                    assert_survives(&fs, many);
                }
            }
        }
    }
}
