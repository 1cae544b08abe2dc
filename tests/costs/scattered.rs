//! Replays slow groups beside a busy one, whose garbage has caused many rounds of rewrites.

use hardlog::{Groups, Log, Options, options::ReadMode};

use crate::meter::measure;

const GROUP_COUNT: u64 = 20;
const ENTRY_COUNT: usize = 3000;

/// A replay may make two passes, and read the rest by index.
pub(crate) fn check_replay() {
    let home = tempfile::tempdir().unwrap();
    let options = Options::new().segment_size(256 << 10).background(false);
    let options = options.read_mode(ReadMode::Positioned);
    let dir = home.path().join("log");
    let groups = Groups::create(&dir, options.clone()).unwrap();
    let mut slow = groups.add_all(0..GROUP_COUNT).unwrap();
    let mut busy = groups.default_log().unwrap();
    for at in (0..slow.len()).cycle().take(ENTRY_COUNT) {
        slow[at].append_commands(1, [vec![7; 100]]).unwrap();
        busy.append_commands(1, [vec![7; 16 << 10]]).unwrap();
        if at == 0 {
            busy.trim_prefix(busy.next_log_index()).unwrap();
            busy.reclaim().unwrap();
        }
    }
    drop((slow, busy));
    groups.close().unwrap();
    let groups = Groups::open(dir, options).unwrap().0;
    let starts = (0..GROUP_COUNT).map(|key| (key, None));
    let (count, replay) = measure(|| groups.replay(starts).filter(|it| it.1.is_ok()).count());
    assert_eq!(count, ENTRY_COUNT);
    let read = |log: Log| log.entries(1..log.next_log_index(), u64::MAX).count();
    let slow = (0..GROUP_COUNT).map(|key| groups.get(key).unwrap());
    let (_, by_index) = measure(|| slow.map(read).sum::<usize>());
    let limit = 2 * groups.disk_usage().unwrap() + by_index.read_bytes;
    assert!(replay.read_bytes <= limit, "{replay:?} exceeds {limit} bytes; by index: {by_index:?}");
}
