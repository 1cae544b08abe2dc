//! Verification and open agree about segments that are missing, foreign, truncated or obsolete.

use std::collections::BTreeMap;

use super::{
    groups::{history, opened},
    *,
};
use crate::{
    Error, Groups,
    error::Reason,
    segment::header::{HEADER_LEN, Predecessor, SegmentHeader},
};

fn corrupt_groups(report: &VerifyReport) -> BTreeMap<Option<u64>, bool> {
    report.groups.iter().map(|group| (group.key, group.condition == Condition::Corrupt)).collect()
}

fn sealed_segments(fs: &SimFs) -> Vec<SegmentReport> {
    verify_fully(fs).segments.into_iter().filter(|segment| segment.role == Role::Sealed).collect()
}

fn edit_header(fs: &SimFs, id: u64, edit: impl FnOnce(&mut SegmentHeader)) {
    let mut bytes = fs.read_file(Dir::Root, &segment_name(id)).expect("the file exists");
    let mut header = SegmentHeader::decode(&bytes).expect("decode the segment header");
    edit(&mut header);
    for at in [0, 4096] {
        bytes[at..at + HEADER_LEN].copy_from_slice(&header.encode());
    }
    fs.write_file(Dir::Root, &segment_name(id), &bytes);
}

/// Returns a store in which the group with key `k` wrote only to segment `k + 1`, for keys 1 to 4.
/// The default log wrote to all of these segments.
fn one_group_per_segment() -> SimFs {
    let fs = SimFs::new(6);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).expect("create the store");
    let mut logs = groups.add_all(1..=4).expect("add the groups");
    let mut default_log = groups.default_log().expect("exists");
    for (log, next) in logs.iter_mut().zip((1..).step_by(3)) {
        log.append(&entries(1..4, 1)).expect("append the entries");
        default_log.append(&entries(next..next + 3, 1)).expect("append the entries");
        log.rotate_now().expect("rotate the segment");
    }
    drop((logs, default_log));
    groups.close().expect("close cleanly");
    fs
}

#[test]
fn a_lost_segment_stops_the_same_groups_in_verify_and_open() {
    const DAMAGE: [fn(&SimFs, &SegmentReport); 5] = [
        |fs, segment| fs.remove_file(Dir::Root, &segment_name(segment.id)),
        |fs, segment| fs.zero(Dir::Root, &segment_name(segment.id), 0..8192),
        |fs, segment| edit_header(fs, segment.id, |header| header.salt ^= 1),
        |fs, segment| fs.truncate_file(Dir::Root, &segment_name(segment.id), 8192),
        |fs, segment| {
            // The walk then cannot resume at the segment before the missing one.
            fs.remove_file(Dir::Root, &segment_name(segment.id));
            let older = index_name(segment.id - 1);
            if fs.names(Dir::Root).contains(&older) {
                fs.remove_file(Dir::Root, &older);
            }
        },
    ];
    let mut partly_stopped = 0;
    for (store, undamaged) in [one_group_per_segment(), history(1).0].into_iter().enumerate() {
        for segment in sealed_segments(&undamaged) {
            for (kind, damage) in DAMAGE.iter().enumerate() {
                let fs = undamaged.kill_image();
                damage(&fs, &segment);
                let what = format!("store {store}, damage {kind} to segment {}", segment.id);
                let (report, stopped) = (verify_fully(&fs), opened(&fs).expect("opens"));
                assert_eq!(corrupt_groups(&report), stopped, "{what}: {:#?}", report.findings);
                let count = stopped.values().filter(|is_stopped| **is_stopped).count();
                partly_stopped += usize::from((1..stopped.len()).contains(&count));

                // The open records the corruption, and must not spread it to other groups.
                let (groups, _) =
                    Groups::open_on(Arc::new(fs.clone()), options()).expect("open the store");
                groups.close().expect("close cleanly");
                let (report, stopped) = (verify_fully(&fs), opened(&fs).expect("opens"));
                let findings = &report.findings;
                assert_eq!(corrupt_groups(&report), stopped, "{what}, reopened: {findings:#?}");
            }
        }
    }
    assert!(partly_stopped > 15, "{partly_stopped}");
}

/// A repair keeps the older segments, so the chain still names the lost one.
#[cfg(feature = "tools")]
#[test]
fn a_lost_segment_is_harmless_once_no_usable_group_needs_it() {
    use crate::repair::{ApplyOptions, RepairOptions, apply};
    let (fs, peer) = (one_group_per_segment(), one_group_per_segment());
    fs.remove_file(Dir::Root, &segment_name(3));
    assert_eq!(verify_fully(&fs).groups[0].condition, Condition::Corrupt);
    let repair_options = RepairOptions { replica: Some(&peer), ..RepairOptions::default() };
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &repair_options, &how).expect("apply the repair");

    let report = verify_fully(&fs);
    assert_eq!(report.count(Severity::Error), 0, "{:#?}", report.findings);
    assert_eq!(report.groups[0].condition, Condition::Whole);
    assert_eq!(report.summary.window, Some((1, 13)));
    assert_eq!(Some(corrupt_groups(&report)), opened(&fs));
}

/// Verification used to call such a file obsolete, although an open refuses to delete it.
#[test]
fn a_foreign_segment_outside_the_chain_is_an_error() {
    let fs = healthy(7);
    let (mut log, _) = Log::open_on(Arc::new(fs.clone()), options()).expect("open the log");
    log.trim_prefix(380).expect("trim the log");
    log.reclaim().expect("reclaim space");
    log.rotate_now().expect("rotate the segment");
    log.close().expect("close cleanly");
    assert!(!fs.names(Dir::Root).contains(&segment_name(1)));
    let foreign = healthy(8).read_file(Dir::Root, &segment_name(1)).expect("the file exists");
    fs.write_file(Dir::Root, &segment_name(1), &foreign);

    let report = verify_fully(&fs);
    assert_eq!(codes(&report), [(Code::W303, Severity::Error)]);
    match Log::open_on(Arc::new(fs), options()) {
        Err(Error::Corrupt(damage)) => {
            assert_eq!(damage.reason, Reason::ForeignLog);
            assert_eq!(damage.file, report.findings[0].file);
        }
        other => panic!("{:?}", other.map(|(_, report)| report)),
    }
}

/// An open used to follow such a header forever, allocating memory at each step.
#[test]
fn a_segment_that_names_itself_as_its_predecessor_ends_the_walk() {
    let fs = healthy(9);
    let segment = &sealed_segments(&fs)[1];
    let (sealed_len, last_seq) = (segment.end, segment.last_seq.expect("sealed"));
    edit_header(&fs, segment.id, |header| {
        let (id, salt) = (header.id, header.salt);
        header.predecessor = Some(Predecessor { id, salt, sealed_len, last_seq });
    });
    assert!(codes(&verify_fully(&fs)).contains(&(Code::W302, Severity::Error)));
    let opened = Log::open_on(Arc::new(fs), options()).map(|(_, report)| report);
    assert!(matches!(opened, Err(Error::Corrupt(_))), "{opened:?}");
}

/// The walk resumed at the segment that the index file named, which was the lost one again.
#[test]
fn the_walk_ends_if_an_older_index_file_names_the_lost_segment() {
    use crate::group::index::{
        SegmentIndex,
        file::{IndexContents, IndexFile, SegmentIdentity},
    };

    const LOST: u64 = 4;
    let fs = one_group_per_segment();
    let older = fs.read_file(Dir::Root, &segment_name(LOST - 1)).expect("the file exists");
    let header = SegmentHeader::decode(&older).expect("decode the segment header");
    let identity = IndexFile::read(&fs, LOST - 1).unwrap().expect("an index file").identity;
    let identity = SegmentIdentity { id: LOST, ..identity };
    let forged =
        IndexContents::of(header.format, vec![(0, SegmentIndex::default())]).encode(&identity);
    fs.write_file(Dir::Root, &index_name(LOST - 1), &forged);
    fs.remove_file(Dir::Root, &segment_name(LOST));
    let (groups, _) = Groups::open_on(Arc::new(fs), options()).expect("open the store");
    assert!(groups.get(LOST - 1).is_err(), "the group that wrote to the lost segment");
    assert!(groups.get(LOST).is_ok(), "a group that wrote after it");
}
