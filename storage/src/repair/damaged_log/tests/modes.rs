//! Repair from peers of compressed and encrypted logs.

use std::ops::ControlFlow;

use super::*;
use crate::{
    MasterKey, Mode,
    internal::{DumpOptions, DumpRow, dump},
    layout::segment_name,
    repair::apply,
};

fn encrypted(keys: &[u8]) -> Options {
    options().keys(keys.iter().map(|byte| MasterKey::new([*byte; 32])))
}

/// A log like [`healthy`], with a slot. Its entries are too varied to be compressed much.
fn written(options: &Options) -> SimFs {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    log.save_as_raft_node(b"canary members");
    log.save_vote(1, 1).unwrap();
    for index in 1..=COUNT {
        log.append(&[varied(index)]).unwrap();
        log.sync().unwrap();
        log.save_commit(index).unwrap();
    }
    log.close().unwrap();
    fs
}

fn varied(index: Index) -> Entry {
    let words = (0..150).map(|i| format!("canary {:x}", (index + i).wrapping_mul(0x9E37_79B9)));
    Entry::new(index, 1, words.collect::<String>())
}

/// Flips a bit at `distance` from the start of the batch that holds the entry, and deletes the
/// segment's index file.
fn flip(fs: &SimFs, index: Index, distance: u64) {
    let (indexes, mut found) = (Some(index..=index), None);
    dump(fs, &DumpOptions { indexes, stored: true, ..DumpOptions::default() }, &mut |row| {
        if let DumpRow::Entry(entry) = row {
            found = Some((segment_name(entry.segment), entry.offset));
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    let (name, offset) = found.unwrap();
    fs.flip_bit(Dir::Root, &name, offset + distance, 0);
    if fs.names(Dir::Root).contains(&name.replace(".wal", ".idx")) {
        fs.remove_file(Dir::Root, &name.replace(".wal", ".idx"));
    }
}

fn has_plaintext(fs: &SimFs) -> bool {
    let files = |dir| fs.names(dir).into_iter().filter_map(move |name| fs.read_file(dir, &name));
    Dir::ALL.into_iter().flat_map(files).any(|bytes| bytes.windows(6).any(|it| it == b"canary"))
}

fn examine_with(fs: &SimFs, staging: &SimFs, options: &Options) -> Result<Box<DamagedLog>> {
    match Log::examine_on(Arc::new(fs.clone()), Arc::new(staging.clone()), options.clone())? {
        Examined::Patient(damaged_log) => Ok(damaged_log),
        Examined::Open(_, report) => panic!("it opens: {report}"),
    }
}

#[test]
fn a_damaged_log_keeps_its_mode_and_checks_plaintext_from_peers() {
    let cases = [
        (options().compression(true), options(), Mode::Compressed),
        // The second case also rotates the master key.
        (encrypted(&[1]), encrypted(&[2, 1]), Mode::Encrypted),
    ];
    for (created, reopened, mode) in cases {
        let (fs, staging) = (written(&created), SimFs::new(2));
        flip(&fs, 30, 500);
        flip(&fs, 20, 20);
        let mut damaged_log = examine_with(&fs, &staging, &reopened).unwrap();
        assert_eq!(damaged_log.meta(5).unwrap(), "canary members");
        assert_eq!(damaged_log.reader().unwrap().at(25).unwrap(), varied(25));
        damaged_log.stage(&[varied(20)]).unwrap();
        drop(damaged_log);
        let mut damaged_log = examine_with(&fs, &staging, &reopened).unwrap();
        let checksum = Some(crc32fast::hash(&varied(30).payload));
        assert_eq!(
            damaged_log.missing(),
            Some(MissingData::Entry(crate::entry::FaultyEntry::new(varied(30).id, checksum)))
        );
        assert!(damaged_log.stage(&[Entry::new(30, 1, varied(31).payload)]).is_err());
        damaged_log.stage(&[varied(30)]).unwrap();
        assert_eq!(damaged_log.staged.as_ref().unwrap().mode(), mode);
        assert_eq!(has_plaintext(&staging), mode != Mode::Encrypted);
        let (log, report) = damaged_log.repair(&[(8, Bytes::from("canary promise"))]).unwrap();
        let key_id = reopened.master_keys().first().map(MasterKey::id);
        assert_eq!((report.mode, report.key_id), (mode, key_id));
        assert!((1..=COUNT).all(|index| log.at(index).unwrap() == varied(index)));
        assert_eq!(log.meta(8).unwrap(), "canary promise");
        assert_eq!(has_plaintext(&fs), mode != Mode::Encrypted);
    }
}

#[test]
fn a_snapshot_from_a_peer_is_encrypted_in_both_directories() {
    let (options, staging) = (encrypted(&[1]), SimFs::new(2));
    let fs = written(&options);
    flip(&fs, 20, 20);
    let mut damaged_log = examine_with(&fs, &staging, &options).unwrap();
    let (id, meta) = (EntryId::new(25, 1), Bytes::from("canary metadata"));
    let mut receiver = damaged_log.receive(SnapshotOffer { id, meta, len: 6, crc: None }).unwrap();
    receiver.write_chunk(0, b"canary").unwrap();
    damaged_log.install(receiver).unwrap();
    assert!(!has_plaintext(&staging));
    let (log, _) = damaged_log.repair(&[]).unwrap();
    let mut payload = String::new();
    log.snapshots().open(id).unwrap().read_to_string(&mut payload).unwrap();
    assert_eq!((&*payload, has_plaintext(&fs)), ("canary", false));
}

#[test]
fn a_wrong_key_starts_no_repair_and_keeps_the_staged_entries() {
    let (fs, staging) = (written(&encrypted(&[1])), SimFs::new(2));
    flip(&fs, 20, 20);
    examine_with(&fs, &staging, &encrypted(&[1])).unwrap().stage(&[varied(20)]).unwrap();
    for keys in [&[][..], &[2]] {
        assert!(matches!(examine_with(&fs, &staging, &encrypted(keys)), Err(Error::Key { .. })));
    }
    assert_eq!(examine_with(&fs, &staging, &encrypted(&[2, 1])).unwrap().missing(), None);
    // The staging log has rotated to key 2, but the damaged log has not. Without that key, the
    // repair starts over.
    assert!(examine_with(&fs, &staging, &encrypted(&[1])).unwrap().missing().is_some());
}

#[test]
fn a_plan_that_records_a_lost_vote_in_an_encrypted_log_has_a_stable_digest() {
    let options = encrypted(&[1]);
    let disk = written(&options);
    let newest = segments(&disk).pop().unwrap();
    disk.zero(Dir::Root, &newest, 0..8192);
    let request = RepairOptions::default().for_group(None).with_keys(options.master_keys());
    let plan = request.plan(&disk).unwrap();
    assert!(plan.vows_doubtful);
    let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(Index::MAX));
    let (digest, fs) = (Some(&*plan.digest), Arc::new(disk) as Arc<dyn Fs>);
    let how = ApplyOptions { digest, accept, options: options.clone(), ..ApplyOptions::default() };
    apply(&fs, &RepairOptions::default(), &how).unwrap();
    assert_eq!(Log::open_on(fs, options).unwrap().0.data_loss(), Some(crate::DataLoss::Vote));
}
