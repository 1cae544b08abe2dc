//! Applications log handles with `{:?}`, so the output must contain no data and no key.

use std::{
    fmt::Debug,
    io::{Read, Write},
};

use super::*;

const KEY_BYTE: u8 = 0xA7;

/// Checks for the canary and the key, as text and as lists of numbers.
#[track_caller]
fn assert_discreet(handle: &impl Debug) {
    let text = format!("{handle:?}");
    let numbers = |bytes: &[u8]| format!("{bytes:?}").trim_matches(['[', ']']).to_owned();
    let crc = crc32fast::hash(CANARY.as_bytes()).to_string();
    let key = [KEY_BYTE; 4];
    for secret in
        [CANARY, &numbers(CANARY.as_bytes()), &crc, &numbers(&key), "a7a7a7a7", r"\xa7\xa7\xa7"]
    {
        assert!(!text.contains(secret), "found {secret:?} in {text:.300}");
    }
}

fn all_modes() -> [Options; 2] {
    [with_keys(&[KEY_BYTE]), plain()]
}

#[test]
fn snapshot_handles_show_neither_payload_nor_metadata() {
    for options in all_modes() {
        let (_, log) = create(&options);
        let store = log.snapshots();
        let id = crate::EntryId::new(1, 1);
        let mut writer = store.begin(id, CANARY.as_bytes()).unwrap();
        writer.write_all(CANARY.as_bytes()).unwrap();
        assert_discreet(&writer);
        writer.commit().unwrap();

        let mut reader = store.open(id).unwrap();
        reader.read_exact(&mut [0]).unwrap();
        assert_discreet(&reader);

        let mut receiver = store.receive(reader.offer()).unwrap();
        receiver.write_chunk(0, CANARY.as_bytes()).unwrap();
        assert_discreet(&receiver);
        assert_discreet(&store);
    }
}

#[test]
fn log_handles_show_neither_entries_nor_slots() {
    for options in all_modes() {
        assert_discreet(&options);
        let options = options.gather_always(true);
        let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let mut log = groups.add(1).unwrap();
        log.save_meta(1, Class::Ordered, CANARY.as_bytes()).unwrap();
        let ticket = log.append_commands(1, [CANARY; 2]).unwrap();
        let mut entries = log.entries(1..3, u64::MAX);
        entries.next().unwrap().unwrap();
        assert_discreet(&entries);
        assert_discreet(&log);
        assert_discreet(&log.reader());
        assert_discreet(&log.syncer());
        assert_discreet(&log.syncer().wait_async(ticket));
        assert_discreet(&log.appender());
        assert_discreet(&groups);
    }
}

#[cfg(feature = "tools")]
#[test]
fn reports_and_repairs_show_no_slots() {
    use crate::{
        inspect::LiveEntries,
        layout::segment_name,
        repair::{Examined, RepairOptions},
    };

    for options in all_modes() {
        let (fs, mut log) = create(&options);
        log.save_meta(1, Class::Ordered, CANARY.as_bytes()).unwrap();
        log.append_commands(1, [CANARY]).unwrap();
        log.rotate_now().unwrap();
        log.close().unwrap();
        let keys = [key(KEY_BYTE)];
        assert_discreet(&LiveEntries::with_keys(&*fs, None, &keys).unwrap());

        fs.remove_file(Dir::Root, &segment_name(1));
        assert_discreet(
            &RepairOptions::default().for_group(None).with_keys(&keys).plan(&*fs).unwrap(),
        );
        let examined = Log::examine_on(fs, Arc::new(SimFs::new(2)), options).unwrap();
        assert!(matches!(examined, Examined::Patient(_)));
        assert_discreet(&examined);
    }
}
