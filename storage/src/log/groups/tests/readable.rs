//! Everything that the writer produces can be read again.

use std::sync::Arc;

use crate::{
    Batch, EntryId, Error, Groups, HardState, Options, SnapshotMark,
    fs::{Dir, sim::SimFs},
    layout::segment_name,
    segment::header::{HEADER_LEN, SegmentHeader},
};

fn options() -> Options {
    Options::new().segment_size(1 << 20).background(false).create_if_missing(true)
}

fn open(fs: &SimFs, options: Options) -> Groups {
    Groups::open_on(Arc::new(fs.clone()), options).unwrap().0
}

#[test]
fn an_entry_larger_than_the_current_batch_limit_survives_a_rewrite() {
    let (fs, large) = (SimFs::new(1), vec![7; 5 << 20]);
    let groups = open(&fs, options().segment_size(16 << 20));
    groups.add(1).unwrap().append_commands(1, [large.clone()]).unwrap();
    groups.close().unwrap();
    let groups = open(&fs, options());
    let source = segment_name(groups.list()[0].oldest.unwrap());
    groups.carry_now().unwrap();
    groups.default_log().unwrap().reclaim().unwrap();
    let destination = segment_name(groups.list()[0].oldest.unwrap());
    groups.close().unwrap();
    assert!(!fs.names(Dir::Root).contains(&source));
    let mut bytes = fs.read_file(Dir::Root, &destination).unwrap();
    let header = SegmentHeader::decode(&bytes).unwrap();
    assert!(header.batch_max > large.len() as u64, "earlier releases must be able to read it");

    // Earlier releases left the limit in the header unchanged.
    let header = SegmentHeader { batch_max: 4 << 20, ..header }.encode();
    for offset in [0, 4096] {
        bytes[offset..][..HEADER_LEN].copy_from_slice(&header);
    }
    fs.write_file(Dir::Root, &destination, &bytes);
    for _with_and_without_index in 0..2 {
        assert!(open(&fs, options()).get(1).unwrap().at(1).unwrap().payload == large);
        fs.remove_file(Dir::Root, &destination.replace("wal", "idx"));
    }
}

#[test]
fn a_store_opens_repeatedly_after_losing_the_state_of_fully_trimmed_groups() {
    let fs = SimFs::new(1);
    let groups = open(&fs, options());
    let mut logs = groups.add_all(0..100).unwrap();
    logs.iter_mut().for_each(|log| assert!(log.append_commands(1, ["x"]).is_ok()));
    logs[0].rotate_now().unwrap();
    logs.iter_mut().skip(1).for_each(|log| assert!(log.trim_prefix(2).is_ok()));
    logs[0].rotate_now().unwrap();
    let newest = segment_name(logs[0].incarnation());
    drop((logs, groups));
    fs.flip_bit(Dir::Root, &newest, 4 * 4096 + 1000, 0);
    for _ in 0..3 {
        let groups = open(&fs, options());
        assert_eq!(groups.list().iter().filter(|group| group.damage.is_some()).count(), 23);
        let wal = groups.engine.wal();
        let states: Vec<_> = wal.writer().groups.logs().iter().map(|log| log.version()).collect();
        assert!(states.iter().all(|log| log.state.is_empty() == log.state.last.is_none()));
        assert_eq!(groups.get(0).unwrap().at(1).unwrap().payload, "x");
    }
}

#[test]
fn an_index_that_the_reader_rejects_is_not_written() {
    for key in [None, Some(1)] {
        let fs = SimFs::new(1);
        let groups = open(&fs, options());
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        let mark = SnapshotMark { id: EntryId::new(u64::MAX, 1), size: 0, crc: 0 };
        assert!(matches!(log.mark_snapshot(mark), Err(Error::Invalid(_))));
        log.trim_prefix(u64::MAX).unwrap();
        assert!(matches!(log.trim_tail(u64::MAX), Err(Error::Invalid(_))));
        drop((log, groups));
        assert!(Groups::open_on(Arc::new(fs), options()).unwrap().1.is_clean());
    }
}

#[test]
fn a_multi_group_write_can_vote_before_any_group_is_added() {
    let fs = SimFs::new(1);
    let groups = open(&fs, options());
    let vote = HardState { term: 1, vote: Some(1), commit: 0 };
    groups
        .write([(&mut groups.default_log().unwrap(), &*Batch::new().save_hard_state(vote))])
        .unwrap();
    groups.close().unwrap();
    assert_eq!(open(&fs, options()).default_log().unwrap().hard_state(), vote);
}
