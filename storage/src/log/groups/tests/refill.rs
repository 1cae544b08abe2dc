//! Recovery accepts a refill whatever the IDs of the rewritten entries around it.

use std::{sync::Arc, time::Duration};

use crate::{
    Entry, Groups, Options,
    fs::{Dir, sim::SimFs},
    inspect::{self, Outcome, VerifyOptions},
    layout::{index_name, segment_name},
};

const LAGGING: u64 = 1;
const BUSY: u64 = 2;

fn options() -> Options {
    Options::new().segment_size(128 << 10).recent_max(0).manual_worker(true)
}

/// Returns a closed directory in which one segment holds a rewrite of entry 1 and then a refill of
/// `second`, and has no index file.
fn refilled_after_a_rewrite(second: &Entry) -> SimFs {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut lagging = groups.add(LAGGING).unwrap();
    let mut busy = groups.add(BUSY).unwrap();
    lagging.append(&[Entry::new(1, 1, "first"), second.clone()]).unwrap();
    busy.append_commands(1, [vec![7; 9000]]).unwrap();
    busy.sync().unwrap();
    let name = segment_name(lagging.incarnation());
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = bytes.windows(second.payload.len()).position(|it| it == second.payload).unwrap();
    fs.flip_bit(Dir::Root, &name, at as u64, 0);
    while lagging.faulty_entries().is_empty() {
        busy.append_commands(1, [vec![7; 20_000]]).unwrap();
        busy.trim_prefix(busy.next_log_index()).unwrap();
        busy.sync().unwrap();
        busy.run_worker(Duration::from_secs(1));
    }
    lagging.refill(second).unwrap();
    let segment = lagging.incarnation();
    lagging.rotate_now().unwrap();
    drop((lagging, busy));
    groups.close().unwrap();
    assert_eq!(fs.read_file(Dir::Root, &index_name(segment)), None);
    fs
}

#[test]
fn a_scan_accepts_a_refill_after_a_rewritten_entry_with_another_term_or_tag() {
    let in_next_term = Entry::new(2, 2, "the second entry");
    let mut with_tag = Entry::new(2, 1, "the second entry");
    with_tag.id.tag = 9;
    for second in [in_next_term, with_tag] {
        let fs = refilled_after_a_rewrite(&second);
        let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
        assert_ne!(report.outcome(), Outcome::Damaged, "{report}");
        for _ in 0..2 {
            let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
            assert_eq!(groups.get(LAGGING).unwrap().at(2).unwrap(), second);
            groups.close().unwrap();
        }
    }
}
