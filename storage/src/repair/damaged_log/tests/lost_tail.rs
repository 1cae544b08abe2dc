//! Damage to a log that has already lost committed entries.

use super::*;
use crate::repair::plan;

/// Truncates after `last` as earlier releases did, which kept every sealed segment.
fn truncate_keeping_segments(fs: &SimFs, last: Index) {
    let request = RepairOptions { keep_to: Some(last), ..RepairOptions::default() };
    let mut planned = plan(fs, &request).unwrap();
    planned.steps.clear();
    let work = planned.work.as_mut().unwrap();
    let mut newest_first = work.local.segments.iter().rev();
    let (sealed, end) = newest_first.find_map(|it| it.sealed().zip(it.last)).unwrap();
    let write = work.write.as_mut().unwrap();
    write.header.predecessor = Some(sealed);
    write.logs[0].state.next = end.index + 1;
    write.logs[0].state.last = Some(end);
    write.logs[0].skip_to(last + 1);
    let dir: Arc<dyn Fs> = Arc::new(fs.clone());
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    execute(&dir, &request, &planned, &how).unwrap();
}

#[test]
fn a_log_that_ends_before_an_earlier_commit_index_has_lost_its_tail() {
    // The caller's own record of the first loss may be destroyed by the second, so the commit
    // indexes in the older segments must be enough to report it.
    const KEPT: Index = COUNT - 5;
    let fs = healthy(1);
    truncate_keeping_segments(&fs, KEPT);
    open(&fs).close().unwrap();
    corrupt_header(&fs, 14);

    let peer = open(&healthy(7));
    let damaged_log = heal(&fs, &SimFs::new(2), &peer.reader(), false);
    assert!(damaged_log.lost_end());
    let (log, _) = damaged_log.repair(&[]).unwrap();
    assert_eq!(log.last_id(), Some(entry(KEPT).id));
}
