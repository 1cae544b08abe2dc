//! Damage to live data versus obsolete data (dropped or refilled entries, unmarked snapshots,
//! obsolete segments), and the selection of rows by `dump` and `LiveEntries`.

use std::{io::Write, ops::ControlFlow};

use super::*;
use crate::{EntryId, OnDamage, layout::snapshot_name};

/// Returns a closed log that `script` has written.
fn written(script: impl FnOnce(&mut Log)) -> SimFs {
    let fs = SimFs::new(61);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).expect("create the log");
    script(&mut log);
    log.close().expect("close cleanly");
    fs
}

fn append(log: &mut Log, range: std::ops::Range<u64>, term: u64) {
    for index in range {
        log.append(&entries(index..index + 1, term)).expect("append the entries");
    }
    log.sync().expect("sync the log");
}

/// Flips a bit in the first copy of the payload of `index` in segment 1.
fn corrupt_payload(fs: &SimFs, index: u64) {
    let name = segment_name(1);
    let bytes = fs.read_file(Dir::Root, &name).expect("the file exists");
    let needle = format!("{index:0>300}");
    let at = bytes.windows(300).position(|window| window == needle.as_bytes());
    fs.flip_bit(Dir::Root, &name, at.expect("found") as u64 + 9, 2);
}

/// Corrupts entry `index` in a copy of the log and returns the resulting code and severity.
fn finding_for(fs: &SimFs, index: u64) -> (Code, Severity) {
    let fs = fs.kill_image();
    corrupt_payload(&fs, index);
    let report = verify_fully(&fs);
    let about = |finding: &&Finding| finding.indexes == Some((index, index));
    let found: Vec<&Finding> = report.findings.iter().filter(about).collect();
    assert_eq!(found.len(), 1, "{:?}", report.findings);
    (found[0].code, found[0].severity)
}

const LIVE: (Code, Severity) = (Code::W202, Severity::Error);
const DROPPED: (Code, Severity) = (Code::W105, Severity::Warning);

#[test]
fn a_corrupt_payload_is_an_error_only_if_the_entry_is_live() {
    let truncated_in_same_segment = written(|log| {
        append(log, 1..21, 1);
        log.trim_tail(15).expect("truncates");
        append(log, 15..18, 2);
    });
    assert_eq!(finding_for(&truncated_in_same_segment, 14), LIVE);
    assert_eq!(finding_for(&truncated_in_same_segment, 15), DROPPED);
    assert_eq!(finding_for(&truncated_in_same_segment, 20), DROPPED);

    let truncated_by_a_newer_segment = written(|log| {
        append(log, 1..21, 1);
        log.rotate_now().expect("rotate the segment");
        log.trim_tail(15).expect("truncates");
        append(log, 15..31, 2);
    });
    assert_eq!(finding_for(&truncated_by_a_newer_segment, 14), LIVE);
    assert_eq!(finding_for(&truncated_by_a_newer_segment, 15), DROPPED);

    let trimmed_by_a_newer_segment = written(|log| {
        append(log, 1..21, 1);
        log.rotate_now().expect("rotate the segment");
        log.trim_prefix(10).expect("trim the log");
        append(log, 21..23, 1);
    });
    assert_eq!(finding_for(&trimmed_by_a_newer_segment, 10), LIVE);
    assert_eq!(finding_for(&trimmed_by_a_newer_segment, 9), DROPPED);
}

#[test]
fn a_corrupt_payload_is_only_a_warning_after_a_refill() {
    let fs = written(|log| append(log, 1..21, 1));
    corrupt_payload(&fs, 7);
    assert_eq!(codes(&verify_fully(&fs)), [LIVE]);
    let faulty = options().on_damage(OnDamage::Faulty);
    let (mut log, _) = Log::open_on(Arc::new(fs.clone()), faulty).expect("open the log");
    log.refill(&entries(7..8, 1)[0]).expect("refill the entry");
    log.close().expect("close cleanly");
    let report = verify_fully(&fs);
    assert_eq!(report.outcome(), Outcome::Heals, "{:?}", report.findings);
    assert!(codes(&report).contains(&DROPPED), "{:?}", report.findings);
}

#[test]
fn the_entry_at_the_commit_index_was_acknowledged_and_the_next_one_was_not() {
    let fs = written(|log| {
        append(log, 1..21, 1);
        let committed = HardState { term: 1, vote: None, commit: 12 };
        log.save_hard_state(committed).expect("save the hard state");
    });
    for (index, acknowledged) in [(11, 1), (12, 1), (13, 0)] {
        let fs = fs.kill_image();
        corrupt_payload(&fs, index);
        assert_eq!(verify_fully(&fs).acknowledged().count(), acknowledged, "{index}");
    }
}

#[test]
fn a_corrupt_snapshot_is_an_error_if_marked_and_a_warning_otherwise() {
    let fs = written(|log| {
        append(log, 1..21, 1);
        let snapshot = |index| {
            let mut writer =
                log.snapshots().begin(EntryId::new(index, 1), b"").expect("begin the snapshot");
            writer.write_all(&[9; 3000]).expect("write the bytes");
            writer.commit().expect("commit the snapshot")
        };
        let (older, _newer) = (snapshot(10), snapshot(15));
        log.mark_snapshot(older).expect("mark the snapshot");
    });
    for (index, severity, outcome) in
        [(10, Severity::Error, Outcome::Damaged), (15, Severity::Warning, Outcome::Heals)]
    {
        let fs = fs.kill_image();
        // The damage is in the payload, so only a full verification finds it.
        fs.flip_bit(Dir::Snapshots, &snapshot_name(index, 1), 1500, 0);
        let report = verify_fully(&fs);
        let bad: Vec<Severity> = report
            .findings
            .iter()
            .filter(|finding| finding.code == Code::W501)
            .map(|finding| finding.severity)
            .collect();
        assert_eq!((bad, report.outcome()), (vec![severity], outcome), "{:?}", report.findings);
        let quick =
            verify(&fs, VerifyOptions::new().quick(true), &mut |_| {}).expect("verify the log");
        assert_eq!(quick.outcome(), Outcome::Clean, "{:?}", quick.findings);
    }
    let fs = fs.kill_image();
    fs.remove_file(Dir::Snapshots, &snapshot_name(10, 1));
    assert!(codes(&verify_fully(&fs)).contains(&(Code::W502, Severity::Error)));
}

#[test]
fn files_outside_the_chain_are_reported_as_obsolete() {
    let fs = written(|log| {
        append(log, 1..21, 1);
        log.rotate_now().expect("rotate the segment");
        log.reset(50, Some(EntryId::new(49, 2))).expect("reset the log");
        append(log, 50..60, 2);
    });
    let old = SimFs::new(61);
    let mut log = Log::create_on(Arc::new(old.clone()), options()).expect("create the log");
    append(&mut log, 1..3, 1);
    log.close().expect("close cleanly");
    let bytes = old.read_file(Dir::Root, &segment_name(1)).expect("the file exists");
    fs.write_file(Dir::Root, &segment_name(1), &bytes);
    fs.write_file(Dir::Root, &index_name(77), b"of nothing");
    let report = verify_fully(&fs);
    let left = |name: String| {
        report.findings.iter().any(|finding| {
            finding.code == Code::W103
                && finding.severity == Severity::Warning
                && finding.file_name() == name
        })
    };
    assert!(left(segment_name(1)) && left(index_name(77)), "{:?}", report.findings);
    assert_eq!(report.outcome(), Outcome::Heals, "{:?}", report.findings);
    // A dump shows an obsolete segment only if that segment is selected.
    assert_eq!(dumped_indexes(&fs, &DumpOptions::default()), (50..60).collect::<Vec<u64>>());
    let one = DumpOptions { segment: Some(1), ..DumpOptions::default() };
    assert_eq!(dumped_indexes(&fs, &one), [1, 2]);
}

/// Returns the indexes of the entries in a dump.
fn dumped_indexes(fs: &SimFs, options: &DumpOptions) -> Vec<u64> {
    let mut indexes = Vec::new();
    dump(fs, options, &mut |row| {
        if let DumpRow::Entry(entry) = row {
            indexes.push(entry.id.index);
        }
        ControlFlow::Continue(())
    })
    .expect("dump the log");
    indexes
}

#[test]
fn a_dump_applies_its_filters_and_reports_the_damage_it_finds() {
    let fs = healthy(62);
    let dump_with = |change: &dyn Fn(&mut DumpOptions)| {
        let mut options = DumpOptions::default();
        change(&mut options);
        dumped_indexes(&fs, &options)
    };
    let all = dump_with(&|_| {});
    assert_eq!(all, (1..=400).collect::<Vec<u64>>());
    assert_eq!(dump_with(&|options| options.tail = Some(7)), (394..=400).collect::<Vec<u64>>());
    assert_eq!(
        dump_with(&|options| options.indexes = Some(38..=51)),
        (38..=51).collect::<Vec<u64>>()
    );
    let later = dump_with(&|options| options.term = Some(2));
    assert_eq!((later.first(), later.last()), (Some(&201), Some(&400)));
    let one = dump_with(&|options| options.segment = Some(2));
    assert!(!one.is_empty() && one.len() < 200 && one[0] > 1, "{one:?}");

    corrupt_payload(&fs, 5);
    let (mut bad, mut rows) = (Vec::new(), 0);
    let report = dump(&fs, &DumpOptions::default(), &mut |row| {
        match row {
            DumpRow::Entry(entry) if !entry.sound => bad.push(entry.id.index),
            DumpRow::Damage(_) => rows += 1,
            _ => {}
        }
        ControlFlow::Continue(())
    })
    .expect("dump the log");
    assert_eq!((bad, rows, report.outcome()), (vec![5], 1, Outcome::Damaged));
}

#[test]
fn a_window_reports_missing_entries_in_the_middle_and_at_the_end() {
    let fs = healthy(63);
    let ids: Vec<u64> =
        list_files(&fs).expect("list the log's files").segments.into_keys().collect();
    let window = LiveEntries::new(&fs).expect("read the live entries");
    for deleted in [ids[1], ids[ids.len() - 1]] {
        let fs = fs.kill_image();
        fs.truncate_file(Dir::Root, &segment_name(deleted), 8192);
        let (mut next, mut missing) = (1, 0);
        window
            .entries(&fs, 0..=u64::MAX, &mut |row| {
                let (first, last) = match row {
                    LiveItem::Entry(entry) => (entry.id.index, entry.id.index),
                    LiveItem::Missing(span, _) => {
                        missing += span.1 - span.0 + 1;
                        span
                    }
                };
                assert_eq!(first, next);
                next = last + 1;
                ControlFlow::Continue(())
            })
            .expect("read the entries");
        assert_eq!(next, 401, "segment {deleted}");
        assert!((1..200).contains(&missing), "{missing} entries of segment {deleted}");
        fs.remove_file(Dir::Root, &segment_name(deleted));
        let read = window.entries(&fs, 0..=u64::MAX, &mut |_| ControlFlow::Continue(()));
        assert!(read.expect_err("a file is gone").to_string().contains("the log changed"));
    }
}
