//! Truncations that a power cut interrupts.

use super::*;
use crate::fs::sim::{Model, Rng};

fn snapshot_indexes(log: &Log) -> Vec<Index> {
    let mut indexes: Vec<_> =
        log.snapshots().list().unwrap().iter().map(|it| it.id.index).collect();
    indexes.sort_unstable();
    indexes
}

#[test]
fn no_snapshot_of_truncated_entries_survives_the_next_open() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_term(1).unwrap();
    log.append_commands(1, ["old"; 10]).unwrap();
    for index in [3, 8] {
        let mark = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap().commit().unwrap();
        log.mark_snapshot(mark).unwrap();
    }
    log.close().unwrap();
    let truncate = |fs: &SimFs| {
        let request = RepairOptions { keep_to: Some(5), ..RepairOptions::default() };
        let how = ApplyOptions { accept: Some(6..=10), options: options(), ..Default::default() };
        apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &request, &how).map(drop)
    };
    let whole = fs.kill_image();
    truncate(&whole).unwrap();
    let mut leftovers = 0;
    for call in 0..whole.ops() {
        let cut = fs.kill_image();
        cut.cut_at(call);
        let _ = truncate(&cut);
        for image in cut.crash_images(Model::Journal, 3, &mut Rng::new(call)) {
            let found = image.fs.names(Dir::Snapshots).len();
            let (log, _) = Log::open_on(Arc::new(image.fs.clone()), options()).unwrap();
            if log.last_log_index() == Some(5) {
                leftovers += found - 1;
                assert_eq!(snapshot_indexes(&log), [3], "cut at call {call}");
            } else {
                assert_eq!(snapshot_indexes(&log), [3, 8], "cut at call {call}");
            }
        }
    }
    assert!(leftovers > 0, "no cut fell between the rename and the removal");
}
