//! Unsynced creations share their markers.

use super::*;
use crate::batch::PAGE;

const COUNT: u64 = 150;

fn options() -> Options {
    super::options().segment_size(2 << 20)
}

/// Creates each group in a batch of its own, and gives it an entry. Returns their segment's name.
fn create_one_by_one() -> (SimFs, Groups, String) {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    for key in 0..COUNT {
        groups.add_unmarked([key]).unwrap();
        groups.get(key).unwrap().append_commands(1, [key.to_string()]).unwrap();
    }
    let name = segment_name(groups.default_log().unwrap().incarnation());
    (fs, groups, name)
}

fn end(groups: &Groups) -> u64 {
    groups.engine.wal().writer().stream.offsets().end()
}

#[test]
fn a_creation_takes_far_less_than_a_page_and_a_sync_marks_it() {
    let (fs, groups, _) = create_one_by_one();
    assert!(end(&groups) < COUNT * PAGE / 8, "{}", end(&groups));
    groups.add_unmarked([COUNT]).unwrap();
    groups.engine.wal().sync().unwrap();
    let (groups, report) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_eq!(groups.list().len() as u64, COUNT + 1);
}

#[test]
fn no_damaged_sector_or_page_makes_a_group_vanish_or_look_empty() {
    for is_sealed in [false, true] {
        let (intact, groups, name) = create_one_by_one();
        let end = end(&groups);
        if is_sealed {
            groups.default_log().unwrap().rotate_now().unwrap();
        }
        groups.close().unwrap();
        let mut affected_count = 0;
        let pages = (1..=end / PAGE).map(|page| page * PAGE);
        for range in pages.flat_map(|at| [at..at + PAGE, at + 3072..at + 3584]) {
            let fs = intact.kill_image();
            fs.zero(Dir::Root, &name, range.clone());
            let opened = Groups::open_on(Arc::new(fs), options());
            let (groups, _) = opened.unwrap_or_else(|error| panic!("{range:?}: {error}"));
            for key in 0..COUNT {
                match groups.get(key).and_then(|log| log.at(1)) {
                    Ok(entry) => assert_eq!(entry.payload, key.to_string()),
                    Err(Error::Corrupt(_) | Error::Faulty { .. }) => affected_count += 1,
                    Err(error) => panic!("{range:?}, group {key}: {error}"),
                }
            }
        }
        assert!((COUNT..2 * COUNT).contains(&affected_count), "{affected_count}");
    }
}
