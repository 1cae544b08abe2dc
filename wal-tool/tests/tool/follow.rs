//! `dump --follow` reports what `dump` reports, also if it happens while the command lags.

use std::{fs, ops::ControlFlow, path::Path};

use hardlog::{
    Log,
    fs::DiskFs,
    inspect::VerifyReport,
    internal::{self, DumpOptions, DumpRow, layout::segment_name},
};

use crate::{code, directories as logs, drills, tool};

/// Describes the rows that are entries or damage.
fn describe(row: &DumpRow<'_>) -> Option<String> {
    match row {
        DumpRow::Entry(entry) => Some(format!("entry {} {}", entry.id.index, entry.sound)),
        DumpRow::Damage(finding) => Some(format!("{} at {}", finding.code, finding.offset)),
        _ => None,
    }
}

/// Follows a log of ten entries. During the first wait, the log grows to `last` and `then` runs.
fn follow(dir: &Path, last: u64, then: impl Fn(&mut Log)) -> (Vec<String>, VerifyReport) {
    let mut log = Log::create(dir, logs::options()).expect("create the log");
    let append = |log: &mut Log, first: u64| {
        log.append(&logs::entries(first..first + 10, 1)).expect("append the entries");
        log.sync().expect("sync the log");
    };
    append(&mut log, 1);
    let mut rows = Vec::new();
    let each = &mut |row: DumpRow<'_>| {
        rows.extend(describe(&row));
        ControlFlow::Continue(())
    };
    let mut wait_count = 0;
    let wait = &mut |_: &[_]| {
        wait_count += 1;
        if wait_count == 1 {
            (11..last).step_by(10).for_each(|first| append(&mut log, first));
            then(&mut log);
        }
        if wait_count < 70 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let report = internal::follow(&DiskFs::new(dir), &DumpOptions::default(), each, wait);
    (rows, report.expect("follow the log"))
}

/// Changes the first segment. `change` gets its bytes from the batch of entry 25 on.
fn damage(dir: &Path, change: fn(&mut [u8])) {
    let mut offset = 0;
    let each = &mut |row: DumpRow<'_>| match row {
        DumpRow::Entry(entry) if entry.id.index == 25 => {
            offset = usize::try_from(entry.offset).expect("the segment is small");
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    };
    internal::dump(&DiskFs::new(dir), &DumpOptions::default(), each).expect("dump the log");
    let path = dir.join(segment_name(1));
    let mut bytes = fs::read(&path).expect("read the segment");
    change(&mut bytes[offset..]);
    fs::write(path, bytes).expect("write the segment");
}

#[test]
fn new_damage_in_a_sealed_or_the_active_segment_is_shown_as_by_a_dump() {
    let changes: [fn(&mut [u8]); 3] =
        [|batch| batch[2000] ^= 1, |batch| batch[17] ^= 1, |batch| batch[..512].fill(0)];
    for last in [60, 400] {
        for change in changes {
            let home = tempfile::tempdir().expect("create a temporary directory");
            let dir = &home.path().join("n1");
            let (followed, report) = follow(dir, last, |_| damage(dir, change));
            let mut dumped = Vec::new();
            let each = &mut |row: DumpRow<'_>| {
                dumped.extend(describe(&row));
                ControlFlow::Continue(())
            };
            internal::dump(&DiskFs::new(dir), &DumpOptions::default(), each).expect("dump the log");
            assert_eq!(followed, dumped);
            assert_eq!(followed.last(), Some(&format!("entry {last} true")));
            assert_eq!(report.outcome().code(), 3);
        }
    }
}

#[test]
fn segments_that_are_trimmed_before_they_are_read_are_reported() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = &home.path().join("n1");
    let (rows, report) = follow(dir, 600, |log| {
        log.trim_prefix(590).expect("trim the log");
        log.sync().expect("sync the log");
        // The log may not have deleted the file yet.
        drop(fs::remove_file(dir.join(segment_name(1))));
    });
    assert_eq!(rows.last().map(String::as_str), Some("entry 600 true"));
    let troubles = format!("{:?}", report.troubles);
    assert!(troubles.contains("deleted before it could be read"), "{troubles}");
}

#[test]
fn following_ends_with_the_summary_and_the_exit_code_of_a_dump() {
    let home = drills::set_up(&[("n1", logs::bad_payload())]);
    let dump = tool(home.path(), "dump n1 199..205 --limit 3 --format ndjson");
    let followed = tool(home.path(), "dump n1 199..205 --limit 3 --format ndjson --follow");
    assert_eq!((code(&followed), followed.stdout), (3, dump.stdout));
}
