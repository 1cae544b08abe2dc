//! Backups of an encrypted log, which need no key.

use std::io::Read;

use super::*;
use crate::MasterKey;

fn keyed(keys: &[u8]) -> Options {
    options().compression(true).keys(keys.iter().map(|&byte| MasterKey::new([byte; 32])))
}

#[test]
fn an_open_log_is_backed_up_and_restored_without_its_key_after_a_rotation() {
    let (from, kept, to) = (SimFs::new(1), SimFs::new(2), SimFs::new(3));
    let payload = |index: u64| format!("canary {index}").repeat(if index < 100 { 40 } else { 400 });
    let mut log = Log::create_on(Arc::new(from.clone()), keyed(&[1])).unwrap();
    for index in 1..200 {
        log.append(&[Entry::new(index, 1, payload(index))]).unwrap();
    }
    let id = EntryId::new(20, 1);
    let mut snapshot = log.snapshots().begin(id, b"canary").unwrap();
    snapshot.write_all(payload(500).as_bytes()).unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.close().unwrap();
    let (_open, _) = Log::open_on(Arc::new(from.clone()), keyed(&[2, 1])).unwrap();

    let copied = backup(&from, &kept, &mut |_| {}).unwrap();
    assert_eq!(copied.report.outcome(), Outcome::Clean);
    for file in &copied.files {
        let bytes = kept.read_file(file.dir, &file.name).unwrap();
        assert!(!bytes.windows(6).any(|part| part == b"canary"), "{}", file.name);
    }
    assert_eq!(restore(&kept, &to, &mut |_| {}).unwrap().report.outcome(), Outcome::Clean);

    let retired = Log::open_on(Arc::new(to.clone()), keyed(&[1]));
    assert!(matches!(retired, Err(Error::Key { .. })));
    let (log, _) = Log::open_on(Arc::new(to), keyed(&[2])).unwrap();
    (1..200).for_each(|index| assert_eq!(log.at(index).unwrap().payload, payload(index)));
    let mut state = String::new();
    log.snapshots().open(id).unwrap().read_to_string(&mut state).unwrap();
    assert_eq!(state, payload(500));
}
