//! Damage to a log that has already lost committed entries.

use super::*;
use crate::repair::{ApplyOptions, RepairOptions, apply};

#[test]
fn a_log_that_ends_before_an_earlier_commit_index_has_lost_its_tail() {
    // The caller's own record of the first loss may be destroyed by the second, so the commit
    // indexes in the older segments must be enough to report it.
    const KEPT: Index = COUNT - 5;
    let fs = healthy(1);
    let dir: Arc<dyn Fs> = Arc::new(fs.clone());
    let repair_options = RepairOptions { keep_to: Some(KEPT), ..RepairOptions::default() };
    let how = ApplyOptions {
        accept: Some(KEPT + 1..=COUNT),
        options: options(),
        ..ApplyOptions::default()
    };
    apply(&dir, &repair_options, &how).unwrap();
    open(&fs).close().unwrap();
    corrupt_header(&fs, 14);

    let peer = open(&healthy(7));
    let damaged_log = heal(&fs, &SimFs::new(2), &peer.reader(), false);
    assert!(damaged_log.lost_end());
    let (log, _) = damaged_log.repair(&[]).unwrap();
    assert_eq!(log.last_id(), Some(entry(KEPT).id));
}
