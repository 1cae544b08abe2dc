//! One test per kind of damage. Each checks the code, the verdict, and that the rest is still read.

use super::*;
use crate::segment::{header::BATCHES_OFFSET, verdict::Verdict};

fn segments(fs: &SimFs) -> Vec<u64> {
    list_files(fs).expect("list the log's files").segments.into_keys().collect()
}

/// Returns the offset of the first occurrence of `needle` in a segment, at or after `from`.
fn find(fs: &SimFs, id: u64, needle: &[u8], from: usize) -> u64 {
    let bytes = fs.read_file(Dir::Root, &segment_name(id)).expect("the file exists");
    let at = bytes[from..].windows(needle.len()).position(|window| window == needle);
    (from + at.expect("found")) as u64
}

fn flip(fs: &SimFs, id: u64, offset: u64) {
    fs.flip_bit(Dir::Root, &segment_name(id), offset, 3);
}

fn opens(fs: &SimFs) -> Result<(), String> {
    let opened = Log::open_on(Arc::new(fs.clone()), options());
    opened.map(drop).map_err(|e| e.to_string())
}

#[test]
fn a_corrupt_payload_names_its_entry_and_the_scan_continues() {
    let fs = healthy(10);
    let sealed = segments(&fs)[1];
    let report = verify_fully(&fs);
    let (first, _) = report.segments[1].contents.expect("read").indexes.expect("entries");
    let index = first + 2;
    let at = find(&fs, sealed, format!("{index:0>300}").as_bytes(), 8192);
    flip(&fs, sealed, at + 7);

    let report = verify_fully(&fs);
    assert_eq!(report.outcome(), Outcome::Damaged, "{report}");
    assert_eq!(codes(&report), [(Code::W202, Severity::Error)]);
    let finding = &report.findings[0];
    assert_eq!(finding.indexes, Some((index, index)));
    assert_eq!(finding.verdict, Some(Verdict::Corrupt));
    assert!(finding.detail.starts_with("stored "), "{}", finding.detail);
    assert_eq!(report.acknowledged().count(), 1);
    let entries: u64 = report.segments.iter().map(|s| s.contents.expect("read").entries).sum();
    assert_eq!(entries, 400, "the scan continued after the damage");
    assert_eq!(report.summary.window, Some((1, 401)));
}

#[test]
fn a_corrupt_batch_header_names_the_lost_entries() {
    let fs = healthy(11);
    let sealed = segments(&fs)[1];
    let report = verify_fully(&fs);
    let (first, _) = report.segments[1].contents.expect("read").indexes.expect("entries");
    // The second batch of the segment, which holds five entries.
    let body = find(&fs, sealed, format!("{:0>300}", first + 5).as_bytes(), 8192);
    let head = body - (40 + 16 + 32 + 5 * 8);
    flip(&fs, sealed, head + 17);

    let report = verify_fully(&fs);
    assert_eq!(codes(&report), [(Code::W201, Severity::Error)], "{:?}", report.findings);
    let finding = &report.findings[0];
    assert_eq!(finding.offset, head);
    assert_eq!(finding.indexes, Some((first + 5, first + 9)));
    assert_eq!(report.outcome().code(), 3);
    let entries: u64 = report.segments.iter().map(|s| s.contents.expect("read").entries).sum();
    assert_eq!(entries, 395);
}

#[test]
fn a_torn_last_batch_is_no_damage_and_the_open_agrees() {
    let fs = SimFs::new(12);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).expect("create the log");
    log.append(&entries(1..6, 1)).expect("append the entries");
    log.sync().expect("sync the log");
    log.append(&entries(6..11, 1)).expect("append the entries");
    drop(log);
    let id = *segments(&fs).last().expect("the list is not empty");
    let at = find(&fs, id, format!("{:0>300}", 8).as_bytes(), 8192);
    fs.zero(Dir::Root, &segment_name(id), at..at + 512);

    let report = verify_fully(&fs);
    assert_eq!(codes(&report), [(Code::W101, Severity::Warning)], "{:?}", report.findings);
    assert_eq!(report.outcome(), Outcome::Heals);
    assert_eq!(report.summary.window, Some((1, 6)));
    let (_, opened) = Log::open_on(Arc::new(fs), options()).expect("open the log");
    assert_eq!(opened.verdict, report.findings[0].verdict);
    assert_eq!(opened.maybe_lost, report.summary.maybe_lost);
    assert_eq!(opened.window, report.summary.window.expect("the index range is known"));
}

#[test]
fn a_missing_segment_is_reported_and_older_segments_are_still_read() {
    let fs = healthy(13);
    let all = segments(&fs);
    fs.remove_file(Dir::Root, &segment_name(all[1]));
    let report = verify_fully(&fs);
    assert!(codes(&report).contains(&(Code::W301, Severity::Error)), "{:?}", report.findings);
    let missing = report.findings.iter().find(|f| f.code == Code::W301).expect("found");
    assert_eq!(missing.file_name(), segment_name(all[1]));
    let oldest = report.segments[0].contents.expect("the oldest was read");
    assert_eq!(oldest.indexes.expect("entries").0, 1);
    assert!(opens(&fs).is_err());
}

#[test]
fn a_missing_newest_segment_is_detected_by_its_predecessors_index_file() {
    let fs = healthy(14);
    let all = segments(&fs);
    fs.remove_file(Dir::Root, &segment_name(*all.last().expect("the list is not empty")));
    let report = verify_fully(&fs);
    assert!(codes(&report).contains(&(Code::W301, Severity::Error)), "{:?}", report.findings);
    assert!(opens(&fs).is_err());
}

#[test]
fn a_bad_or_missing_index_file_heals() {
    let fs = healthy(15);
    let all = segments(&fs);
    fs.flip_bit(Dir::Root, &index_name(all[0]), 40, 1);
    fs.remove_file(Dir::Root, &index_name(all[1]));
    let report = verify_fully(&fs);
    let expected = [(Code::W104, Severity::Warning), (Code::W104, Severity::Warning)];
    assert_eq!(codes(&report), expected, "{:?}", report.findings);
    assert_eq!(report.outcome(), Outcome::Heals);
    opens(&fs).expect("heals");
}

#[test]
fn foreign_files_are_listed_and_temporary_files_are_deleted_on_open() {
    let fs = healthy(16);
    fs.write_file(Dir::Root, "notes.txt", b"remember the milk");
    fs.write_file(Dir::Tmp, "00000000000000000099.wal", b"half");
    let report = verify_fully(&fs);
    assert_eq!(report.foreign, ["notes.txt"]);
    assert_eq!(codes(&report), [(Code::W103, Severity::Warning)]);
    assert_eq!(report.outcome(), Outcome::Heals);
    opens(&fs).expect("opens");
    assert_eq!(verify_fully(&fs).count(Severity::Warning), 0);
}

#[test]
fn a_newer_format_is_named_and_not_called_damage() {
    let fs = healthy(17);
    let last = segment_name(*segments(&fs).last().expect("the list is not empty"));
    let mut bytes = fs.read_file(Dir::Root, &last).expect("the file exists");
    for at in [0, 4096] {
        bytes[at + 8] = 2;
        let crc = crc32fast::hash(&bytes[at..at + 128]);
        bytes[at + 128..at + 132].copy_from_slice(&crc.to_le_bytes());
    }
    fs.write_file(Dir::Root, &last, &bytes);
    let report = verify_fully(&fs);
    assert_eq!(report.outcome(), Outcome::NewerFormat, "{report}");
    assert_eq!(report.outcome().code(), 7);
}

#[test]
fn one_bad_copy_of_a_header_is_a_warning_and_two_are_damage() {
    let fs = healthy(18);
    let id = *segments(&fs).last().expect("the list is not empty");
    flip(&fs, id, 60);
    assert_eq!(codes(&verify_fully(&fs)), [(Code::W304, Severity::Warning)]);
    opens(&fs.kill_image()).expect("the other copy is used");
    flip(&fs, id, 4096 + 60);
    let report = verify_fully(&fs);
    assert!(codes(&report).contains(&(Code::W304, Severity::Error)), "{:?}", report.findings);
    assert!(report.segments[0].contents.is_some(), "older segments are still read");
    assert!(opens(&fs).is_err());
}

#[test]
fn a_corrupt_state_batch_is_an_error_and_later_batches_are_still_read() {
    let fs = healthy(19);
    let id = *segments(&fs).last().expect("the list is not empty");
    flip(&fs, id, BATCHES_OFFSET + 20);
    let report = verify_fully(&fs);
    assert_eq!(report.outcome(), Outcome::Damaged, "{report}");
    assert_eq!(report.summary.window, None);
    assert!(
        report.segments.last().expect("the list is not empty").contents.expect("read").markers > 0
    );
    assert!(opens(&fs).is_err());
}

#[test]
fn an_unreadable_sector_is_reported_as_damage() {
    let fs = healthy(20);
    let name = segment_name(segments(&fs)[0]);
    fs.make_unreadable(Dir::Root, &name, 20_000 / 512);
    let report = verify_fully(&fs);
    assert_eq!(report.outcome(), Outcome::Damaged, "{:?}", report.findings);
    assert_eq!((report.unreadable_bytes, report.advice()), (512, crate::inspect::Advice::Repair));
    let note = "the disk cannot read 512 bytes at offset 0x4e00";
    assert!(report.findings.iter().any(|finding| finding.detail.contains(note)), "{report}");
    let file = fs.open(Dir::Root, &name, crate::fs::Access::Read).expect("opens");
    assert!(file.read_at(&mut [0; 512], 20_000 / 512 * 512).is_err(), "the sector is bad");
}

/// The padding before a marker and after each copy of the segment header is always zero.
#[test]
fn non_zero_padding_is_a_warning() {
    let fs = healthy(23);
    let top = *segments(&fs).last().expect("the list is not empty");
    let bytes = fs.read_file(Dir::Root, &segment_name(top)).expect("the file exists");
    // State ends before offset 12,288, where its marker starts.
    let after_state = 12_288 - 100;
    for offset in [2000, 6000, after_state] {
        let zeros =
            bytes.iter().skip(usize::try_from(offset).expect("the value fits in usize")).take(100);
        assert!(zeros.copied().all(|byte| byte == 0), "{offset}");
        flip(&fs, top, offset);
        let report = verify_fully(&fs);
        assert_eq!(codes(&report), [(Code::W105, Severity::Warning)], "{offset}");
        assert_eq!((report.findings[0].offset, report.findings[0].len), (offset, 1));
        assert_eq!(report.outcome(), Outcome::Heals);
        flip(&fs, top, offset);
    }
    assert_eq!(verify_fully(&fs).outcome(), Outcome::Clean);
    flip(&fs, top, after_state);
    opens(&fs).expect("open ignores padding");
}

#[test]
fn an_inconsistent_state_is_reported_although_the_writer_rotates_between_passes() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_as_raft_node(b"members");
    log.append(&entries(1..10, 1)).unwrap();
    let mark = log.snapshots().begin(log.id_at(3).unwrap(), b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    log.trim_prefix(7).unwrap();
    log.sync().unwrap();
    let report = verify(&fs, VerifyOptions::new(), &mut |_| log.rotate_now().unwrap()).unwrap();
    assert!(codes(&report).contains(&(Code::W504, Severity::Error)), "{report}");
}

#[test]
fn damage_beneath_a_cached_page_is_found_and_the_page_stays_cached() {
    let undamaged = healthy(24);
    let all = segments(&undamaged);
    for id in [all[0], all[all.len() - 1]] {
        let fs = undamaged.kill_image();
        let cached = fs.read_file(Dir::Root, &segment_name(id));
        fs.corrupt_below_cache(Dir::Root, &segment_name(id), find(&fs, id, &[b'0'; 200], 8192));
        let report = verify_fully(&fs);
        assert_eq!(codes(&report), [(Code::W202, Severity::Error)], "segment {id}");
        assert!(!report.cached);
        assert!(fs.read_file(Dir::Root, &segment_name(id)) == cached);
    }
}

#[test]
fn damage_beneath_the_cached_pages_of_a_snapshot_is_found() {
    let fs = SimFs::new(25);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&entries(1..3, 1)).unwrap();
    let mut snapshot = log.snapshots().begin(log.id_at(2).unwrap(), b"").unwrap();
    std::io::Write::write_all(&mut snapshot, &[7; 9000]).unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.close().unwrap();
    fs.corrupt_below_cache(Dir::Snapshots, &fs.names(Dir::Snapshots)[0], 5000);
    for options in [VerifyOptions::new(), VerifyOptions::new().quick(true).whole_snapshots(true)] {
        let report = verify(&fs, options, &mut |_| {}).unwrap();
        assert_eq!(codes(&report), [(Code::W501, Severity::Error)], "{options:?}");
    }
}

#[cfg(feature = "tools")]
#[test]
fn damage_beneath_a_cached_page_is_repaired_from_a_replica() {
    use crate::repair::{ApplyOptions, RepairOptions, apply, retry_reads};

    let replica = healthy(26);
    let fs = replica.kill_image();
    fs.corrupt_below_cache(Dir::Root, &segment_name(1), find(&fs, 1, &[b'0'; 200], 8192));
    let disk = retry_reads(Arc::new(fs.clone()));
    let repair_options = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    apply(&disk, &repair_options, &ApplyOptions { options: options(), ..ApplyOptions::default() })
        .unwrap();
    fs.evict_clean();
    let report = verify_fully(&fs);
    assert_eq!((report.outcome(), report.summary.window), (Outcome::Clean, Some((1, 401))));
}

#[cfg(feature = "tools")]
#[test]
fn a_repair_refuses_to_drop_entries_for_damage_beneath_a_cached_page() {
    use crate::repair::{ApplyOptions, Refusal, RepairError, RepairOptions, apply};

    let fs = healthy(27);
    fs.corrupt_below_cache(Dir::Root, &segment_name(1), find(&fs, 1, &[b'0'; 200], 8192));
    let disk: Arc<dyn Fs> = Arc::new(fs.clone());
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    let before = fs.digest();
    let error = apply(&disk, &RepairOptions::default(), &how).unwrap_err();
    assert!(matches!(error, RepairError::Refused(Refusal::LossNotAccepted(_))), "{error}");
    assert_eq!(fs.digest(), before, "the refused repair modified the files");
}
