//! The shared writer, and the calls of `Groups` that its users need.

use std::{sync::mpsc::channel, thread};

use super::*;
use crate::{
    EntryId, GroupBatch, GroupWriter,
    batch::Class,
    fs::sim::{Call, EIO, Effect, Fault, When},
};

fn with_groups(count: u64) -> (Arc<SimFs>, Groups, GroupWriter) {
    let (fs, groups) = create();
    groups.add_all(0..count).unwrap();
    let writer = groups.writer();
    (fs, groups, writer)
}

fn entries(indexes: std::ops::Range<Index>, term: u64) -> impl Iterator<Item = Entry> {
    indexes.map(move |index| Entry::new(index, term, "payload"))
}

/// A batch that gives each group its first entry.
fn first_entries(keys: &[u64]) -> GroupBatch {
    let mut batch = GroupBatch::new();
    for &key in keys {
        batch.replace_tail(key, entries(1..2, 1));
    }
    batch
}

fn terms(writer: &GroupWriter, key: u64) -> Vec<u64> {
    let reader = writer.reader(key).unwrap();
    let all = reader.entries(reader.first_log_index()..reader.next_log_index(), u64::MAX);
    all.map(|entry| entry.unwrap().id.term).collect()
}

#[test]
fn a_batch_keeps_each_groups_changes_together_in_any_order_of_keys() {
    for sequence in 0..4_u64.pow(6) {
        let mut batch = GroupBatch::new();
        let mut expected = std::collections::BTreeMap::<u64, Batch>::new();
        for step in 0..6 {
            let key = sequence >> (2 * step) & 3;
            batch.group(key).trim_prefix(step);
            expected.entry(key).or_default().trim_prefix(step);
        }
        let mut merged = GroupBatch::new();
        merged.merge(batch.clone());
        for batch in [batch, merged] {
            assert!(batch.parts().eq(expected.iter().map(|(key, ops)| (*key, ops))), "{sequence}");
        }
    }
}

#[test]
fn a_write_during_a_sync_survives_a_kill_only_with_write_through() {
    for write_through in [true, false] {
        let fs = SimFs::new(1);
        let options = Options::new().background(false).write_through(write_through);
        let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        groups.add_all(0..2).unwrap();
        let writer = groups.writer();
        let ticket = writer.write(&first_entries(&[0])).unwrap();
        let (killed, images) = channel();
        fs.on_step(move |fs, step| {
            if step.call == Call::Sync {
                writer.write(&first_entries(&[1])).unwrap();
                killed.send(fs.kill_image()).unwrap();
            }
        });
        groups.writer().syncer().wait(ticket).unwrap();
        fs.clear_hook();
        let (reopened, _) = Groups::open_on(Arc::new(images.recv().unwrap()), options).unwrap();
        assert_eq!(terms(&reopened.writer(), 1).len(), usize::from(write_through));
    }
}

/// Writes a batch, and returns the bytes that it takes in the segment.
fn written_len(groups: &Groups, batch: &GroupBatch) -> u64 {
    let end = || groups.engine.wal().writer().stream.offsets().end();
    let before = end();
    groups.writer().write(batch).unwrap();
    end() - before
}

#[test]
fn a_batch_for_several_groups_is_one_write_and_survives_a_restart() {
    let (fs, groups, writer) = with_groups(3);
    let writes = fs.count(Call::Write);
    let ticket = writer.write(&first_entries(&[2, 0])).unwrap();
    assert_eq!(fs.count(Call::Write), writes + 1);
    writer.syncer().wait(ticket).unwrap();
    drop(groups);
    let (groups, _) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    assert_eq!([0, 1, 2].map(|key| terms(&groups.writer(), key).len()), [1, 0, 1]);
}

#[test]
fn an_unknown_key_a_held_log_and_an_invalid_change_each_fail_the_whole_batch() {
    let (fs, groups, writer) = with_groups(3);
    let held = groups.get(2).unwrap();
    let calls = fs.calls();
    let error = writer.write(&first_entries(&[0, 9])).unwrap_err();
    assert!(matches!(error, Error::Group { key: 9, why: GroupError::Unknown }), "{error}");
    let error = writer.write(&first_entries(&[0, 2])).unwrap_err();
    assert!(matches!(error, Error::Group { key: 2, why: GroupError::InUse }), "{error}");
    let error = writer.write(first_entries(&[0]).replace_tail(1, entries(2..3, 1))).unwrap_err();
    assert!(matches!(error, Error::Invalid(_)), "{error}");
    assert_eq!(fs.calls(), calls);
    assert_eq!(group_error(writer.reader(9)), GroupError::Unknown);
    assert!(terms(&writer, 0).is_empty() && terms(&writer, 2).is_empty());
    drop(held);
    writer.write(&first_entries(&[0, 1, 2])).unwrap();
}

#[test]
fn a_batch_without_an_effect_writes_nothing() {
    let (fs, _groups, writer) = with_groups(1);
    let ticket = writer.write(&first_entries(&[0])).unwrap();
    let calls = fs.calls();
    let mut batch = GroupBatch::new();
    batch.replace_tail(0, []).group(9);
    assert!(batch.is_empty() && batch.size() == 0);
    assert_eq!(writer.write(&batch).unwrap(), ticket);
    batch.group(0).trim_tail(2);
    assert_eq!(writer.write(&batch).unwrap(), ticket);
    assert_eq!(fs.calls(), calls);
}

#[test]
fn a_group_passes_between_the_writer_and_a_log() {
    let (_, groups, writer) = with_groups(1);
    writer.write(&first_entries(&[0])).unwrap();
    let mut log = groups.get(0).unwrap();
    log.append_commands(2, ["x"]).unwrap();
    let appender = log.appender();
    drop(log);
    writer.write(GroupBatch::new().replace_tail(0, entries(3..4, 2))).unwrap();
    assert!(appender.commit("late").is_err(), "the writer's handle is not the appender's");
    assert_eq!(terms(&writer, 0), [1, 2, 2]);
}

#[test]
fn a_replaced_tail_ends_with_the_new_entries_unless_that_drops_a_committed_one() {
    let (_, _groups, writer) = with_groups(1);
    let replace =
        |indexes, term| writer.write(GroupBatch::new().replace_tail(0, entries(indexes, term)));
    replace(1..6, 1).unwrap();
    replace(3..5, 2).unwrap();
    assert_eq!(terms(&writer, 0), [1, 1, 2, 2]);
    replace(3..4, 2).unwrap();
    assert_eq!(terms(&writer, 0), [1, 1, 2]);
    let mut commit = GroupBatch::new();
    commit.group(0).save_hard_state(HardState { term: 2, vote: None, commit: 2 });
    writer.write(&commit).unwrap();
    assert!(matches!(replace(2..4, 3), Err(Error::Invalid(InvalidBatch::Committed { .. }))));
    assert!(matches!(replace(5..6, 3), Err(Error::Invalid(InvalidBatch::OutsideWindow { .. }))));
    assert_eq!(terms(&writer, 0), [1, 1, 2]);
}

#[test]
fn replacing_an_empty_tail_takes_no_more_space_than_an_append() {
    let (_, groups, _) = with_groups(2);
    let mut appends = GroupBatch::new();
    appends.group(0).append(entries(1..3, 1)).append(entries(3..4, 1));
    appends.group(0).trim_prefix(9).append(entries(9..10, 1));
    appends.group(0).reset(5, Some(EntryId::new(4, 1))).append(entries(5..6, 1));
    let mut replacements = GroupBatch::new();
    replacements.replace_tail(1, entries(1..3, 1)).replace_tail(1, entries(3..4, 1));
    replacements.group(1).trim_prefix(9);
    replacements.replace_tail(1, entries(9..10, 1));
    replacements.group(1).reset(5, Some(EntryId::new(4, 1)));
    replacements.replace_tail(1, entries(5..6, 1));
    assert_eq!(written_len(&groups, &replacements), written_len(&groups, &appends));
}

#[test]
fn a_merged_batch_applies_the_changes_of_both_in_order() {
    let (_, _groups, writer) = with_groups(3);
    let mut batch = first_entries(&[0, 1]);
    batch.replace_tail(0, entries(2..5, 1));
    // This replaces entries that exist only in the first batch.
    let mut later = first_entries(&[2]);
    later.replace_tail(0, entries(3..4, 2)).replace_tail(1, entries(1..2, 2));
    let sum = batch.size() + later.size();
    assert!(batch.merge(later).size() <= sum);
    writer.write(&batch).unwrap();
    assert_eq!([0, 1, 2].map(|key| terms(&writer, key)), [vec![1, 1, 2], vec![2], vec![1]]);
}

#[test]
fn the_size_of_a_batch_is_what_the_limit_applies_to() {
    let (_, groups, writer) = with_groups(2);
    let batch_of = |len: u64| {
        let mut batch = GroupBatch::new();
        batch.group(0).save_meta(1, Class::Ordered, "12345678");
        batch.group(1).append([Entry::new(1, 1, vec![7; usize::try_from(len).unwrap()])]);
        batch
    };
    let room = writer.batch_max() - batch_of(0).size();
    let large = batch_of(room + 1);
    assert!(
        matches!(writer.write(&large), Err(Error::TooLarge { len, .. }) if len == large.size())
    );
    assert_eq!(written_len(&groups, &batch_of(room)), writer.batch_max());
}

#[test]
fn many_groups_are_removed_with_one_sync_or_not_at_all() {
    let (fs, groups, writer) = with_groups(40);
    writer.write(&first_entries(&[0, 1, 39])).unwrap();
    let held = groups.get(39).unwrap();
    assert_eq!(group_error(groups.remove_all(0..40)), GroupError::InUse);
    assert_eq!(group_error(groups.remove_all([0, 40])), GroupError::Unknown);
    assert_eq!(groups.list().len(), 40);
    drop(held);
    let syncs = fs.count(Call::Sync);
    groups.remove_all([]).unwrap();
    groups.remove_all((1..40).rev().chain([1])).unwrap();
    assert_eq!(fs.count(Call::Sync), syncs + 1);
    assert_eq!(group_error(writer.write(&first_entries(&[1]))), GroupError::Unknown);
    let (reopened, _) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    assert_eq!(reopened.list().iter().map(|info| info.key).collect::<Vec<_>>(), [0]);
}

#[test]
fn a_key_that_is_added_again_names_the_new_group() {
    let (_, groups, writer) = with_groups(1);
    writer.write(GroupBatch::new().replace_tail(0, entries(1..4, 5))).unwrap();
    let old = writer.reader(0).unwrap();
    // A write that has looked the group up before its removal.
    let looked_up = groups.table.find(0).unwrap();
    groups.remove(0).unwrap();
    groups.add(0).unwrap();
    assert_eq!(group_error(looked_up.lock_owner()), GroupError::Unknown);
    writer.write(&first_entries(&[0])).unwrap();
    assert_eq!(terms(&writer, 0), [1]);
    assert!(matches!(old.at(1), Err(Error::Trimmed { .. })));
}

#[test]
fn the_writer_agrees_with_the_list_after_a_failed_addition_or_removal() {
    for call in 0..8 {
        let (fs, groups, writer) = with_groups(2);
        let when = When::Any(fs.calls() + call);
        fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: true });
        let results = [groups.remove_all([0, 1]), groups.add_all([2, 3]).map(drop)];
        assert!(call > 0 || results.iter().all(Result::is_err));
        let listed: Vec<u64> = groups.list().iter().map(|info| info.key).collect();
        let known: Vec<u64> = (0..4).filter(|key| writer.reader(*key).is_ok()).collect();
        assert_eq!(known, listed, "call {call}");
    }
}

#[test]
fn a_reader_is_available_while_a_write_to_its_group_waits_for_the_disk() {
    let (fs, _groups, writer) = with_groups(1);
    let (found, results) = channel();
    let other = writer.clone();
    fs.on_step(move |_, _| {
        let next = || other.reader(0).unwrap().next_log_index();
        found.send(thread::scope(|scope| scope.spawn(next).join().unwrap())).unwrap();
    });
    writer.write(&first_entries(&[0])).unwrap();
    fs.clear_hook();
    assert_eq!(results.try_iter().collect::<Vec<_>>(), [1]);
}

#[test]
fn a_writer_only_reads_after_the_close_and_holds_the_lock_until_it_is_dropped() {
    let (fs, groups, writer) = with_groups(2);
    writer.write(&first_entries(&[0])).unwrap();
    groups.close().unwrap();
    assert!(matches!(writer.write(&first_entries(&[1])), Err(Error::Poisoned { .. })));
    assert_eq!(terms(&writer, 0), [1]);
    let open = || Groups::open_on(Arc::clone(&fs) as Arc<dyn Fs>, options());
    assert!(matches!(open(), Err(Error::Locked { .. })));
    drop(writer);
    open().unwrap();
}

#[test]
fn a_corrupt_group_can_be_neither_written_nor_read_but_can_be_removed() {
    let (fs, groups, _) = with_groups(2);
    let mut log = groups.get(1).unwrap();
    let mark = log.snapshots().begin(EntryId::new(5, 1), b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    drop(log);
    groups.close().unwrap();
    fs.unlink(Dir::Snapshots, &fs.names(Dir::Snapshots)[0]).unwrap();
    let (groups, _) = Groups::open_on(fs, options()).unwrap();
    let writer = groups.writer();
    assert!(matches!(writer.write(&first_entries(&[0, 1])), Err(Error::Corrupt(_))));
    assert!(matches!(writer.reader(1), Err(Error::Corrupt(_))));
    assert!(terms(&writer, 0).is_empty());
    groups.remove_all([0, 1]).unwrap();
}

#[test]
fn the_disk_usage_includes_the_ballast_and_the_snapshots() {
    let (fs, groups, _) = with_groups(1);
    let before = groups.disk_usage().unwrap();
    let log = groups.get(0).unwrap();
    let mut snapshot = log.snapshots().begin(EntryId::new(5, 1), b"").unwrap();
    std::io::Write::write_all(&mut snapshot, &vec![7; 100_000]).unwrap();
    let size = snapshot.commit().unwrap().size;
    assert_eq!(groups.disk_usage().unwrap(), before + size);
    // The disk also counts the rest of each file's last block.
    let file_count = Dir::ALL.map(|dir| fs.names(dir).len() as u64).iter().sum::<u64>();
    assert!(fs.used() - groups.disk_usage().unwrap() < file_count * fs.block());
}

#[test]
fn a_failed_removal_does_not_make_a_group_seem_in_use() {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(fs, options().segment_size(1 << 20).batch_max(4096)).unwrap();
    for first in (0..300).step_by(50) {
        groups.add_all(first..first + 50).unwrap();
    }
    let writer = groups.writer();
    let mut batch = GroupBatch::new();
    batch.group(0).trim_tail(1);
    thread::scope(|scope| {
        let removals = scope.spawn(|| {
            for _ in 0..1000 {
                assert!(matches!(groups.remove_all(0..300), Err(Error::TooLarge { .. })));
            }
        });
        while !removals.is_finished() {
            writer.write(&batch).unwrap();
        }
    });
}
