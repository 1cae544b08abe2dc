//! A group's possibly lost vote is remembered even if the State row that recorded it is lost.

use super::*;
use crate::{DataLoss, Groups};

fn open(fs: &SimFs) -> Groups {
    Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0
}

fn newest(fs: &SimFs) -> String {
    fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal")).max().unwrap()
}

/// Returns a store whose group 7 has voted in term 1, and has an entry in a sealed segment.
fn store(seed: u64) -> (SimFs, Groups) {
    let fs = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = groups.add(7).unwrap();
    log.save_vote(1, 1).unwrap();
    log.append_commands(1, ["x"]).unwrap();
    log.save_commit(1).unwrap();
    log.rotate_now().unwrap();
    (fs, groups)
}

/// Repairs the store from a healthy replica. Returns why group 7 stays damaged, if it does.
fn repair(fs: &SimFs) -> Option<Obstacle> {
    let (replica, groups) = store(2);
    groups.close().unwrap();
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let planned = plan(fs, &request).unwrap();
    let accept = planned.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
    apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &request, &how).unwrap();
    planned.groups[0].obstacle
}

/// Destroys the newest State, and lets an open record that if `is_opened`.
fn lose_state(fs: &SimFs, is_opened: bool) {
    fs.flip_bit(Dir::Root, &newest(fs), BATCHES_OFFSET + 20, 3);
    if is_opened {
        open(fs).close().unwrap();
    }
}

#[test]
fn a_second_fault_does_not_erase_the_doubt_about_a_vote() {
    for is_opened in [false, true] {
        let (fs, groups) = store(1);
        groups.get(7).unwrap().save_vote(5, 2).unwrap();
        groups.close().unwrap();
        fs.zero(Dir::Root, &newest(&fs), 0..BATCHES_OFFSET);
        assert_eq!(repair(&fs), Some(Obstacle::VoteMayBeLost));
        lose_state(&fs, is_opened);
        // Each repair replaces the segment, and must pass the doubt on.
        for _ in 0..2 {
            assert_eq!(repair(&fs), Some(Obstacle::VoteMayBeLost), "{is_opened}");
        }
    }
}

#[test]
fn a_group_that_is_known_to_have_been_healthy_is_restored_without_its_row() {
    for (is_opened, is_reopened) in [(false, false), (true, false), (false, true), (true, true)] {
        let (fs, groups) = store(1);
        groups.close().unwrap();
        if is_reopened {
            // The open skips a segment id, so only a later write shows that the group was healthy.
            let replaced = newest(&fs);
            let groups = open(&fs);
            assert!(!fs.names(Dir::Root).contains(&replaced));
            groups.get(7).unwrap().save_vote(5, 2).unwrap();
            groups.close().unwrap();
        }
        lose_state(&fs, is_opened);
        assert_eq!(repair(&fs), None, "{is_opened} {is_reopened}");
    }
}

/// The group's first segment is gone because it was rewritten. Only the replica has trimmed.
#[test]
fn a_lost_rewrite_is_not_taken_for_a_lost_trim() {
    let (replica, groups) = store(2);
    groups.get(7).unwrap().trim_prefix(2).unwrap();
    groups.close().unwrap();
    let (fs, groups) = store(1);
    let mut log = groups.get(7).unwrap();
    let (file, start) = losses::position(&log);
    log.save_meta(1, crate::Class::Ordered, b"lost with the rewrite").unwrap();
    groups.carry_now().unwrap();
    log.sync().unwrap();
    let end = losses::position(&log).1;
    log.rotate_now().unwrap();
    log.reclaim().unwrap();
    drop(log);
    groups.close().unwrap();
    fs.zero(Dir::Root, &file, start..end);
    open(&fs).close().unwrap();
    fs.names(Dir::Quarantine).iter().for_each(|name| fs.remove_file(Dir::Quarantine, name));
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    assert_eq!(plan(&fs, &request).unwrap().groups[0].obstacle, Some(Obstacle::EntriesLost(1)));
}

#[test]
fn a_store_with_a_corrupt_group_is_not_clean() {
    let (fs, groups) = store(1);
    groups.close().unwrap();
    fs.zero(Dir::Root, &newest(&fs), 0..BATCHES_OFFSET);
    assert_eq!(repair(&fs), Some(Obstacle::VoteMayBeLost));
    assert_eq!(plan(&fs, &RepairOptions::default()).unwrap().outcome, Outcome::Heals);
}

/// The preserved files end with that batch, so its damage looks like a torn write in them.
#[test]
fn later_damage_to_the_last_preserved_batch_is_lost_synced_data() {
    for (is_later, loss) in [(true, DataLoss::SyncedData), (false, DataLoss::UnprovenTail)] {
        let fs = SimFs::new(1);
        let (_groups, mut log) = losses::create(&fs, Some(7));
        let (sealed, header, _) = losses::append_ten(&mut log);
        log.rotate_now().unwrap();
        losses::append_ten(&mut log);
        let replica = fs.kill_image();
        let (newest, _, payload) = losses::append_ten(&mut log);
        let fs = fs.kill_image();
        fs.flip_bit(Dir::Root, &sealed, header + 20, 3);
        fs.remove_file(Dir::Root, &sealed.replace(".wal", ".idx"));
        if !is_later {
            fs.zero(Dir::Root, &newest, payload..payload + 4);
        }
        open(&fs).close().unwrap();
        if is_later {
            let mut preserved = fs.names(Dir::Quarantine).into_iter();
            let name = preserved.find(|name| name.starts_with(&format!("{newest}.at-"))).unwrap();
            fs.zero(Dir::Quarantine, &name, payload..payload + 4);
        }
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        losses::repair(&fs, request.for_group(None));
        let log = losses::open(&fs, Some(7));
        assert_eq!((log.next_log_index(), log.data_loss()), (21, Some(loss)));
    }
}
