//! A write gets room although other groups keep writing.

use super::*;
use crate::{
    core::{Writer, reserve::SpaceRequest},
    group::SpaceClass,
    stream::WriteLen,
    write::admission::lock_for_rewrite,
};

#[test]
fn a_write_larger_than_the_window_does_not_wait_for_other_writers_to_stop() {
    for waits in [true, false] {
        let fs = SimFs::new(1);
        let options = options(1 << 20).write_window(64 << 10);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        let [mut large, mut small] = [1, 2].map(|key| groups.add(key).unwrap());
        small.append_commands(1, ["x"]).unwrap();
        let syncs = fs.count(Call::Sync);
        fs.on_step(move |fs, step| {
            if step.call == Call::Sync && fs.count(Call::Sync) < syncs + 20 {
                let _ = try_append(&mut small, 10);
            }
        });
        if waits {
            large.append_commands(1, [vec![7; 100_000]]).unwrap();
        } else if try_append(&mut large, 100_000).is_err() {
            large.wal().requests.run_segment_steps().unwrap();
            try_append(&mut large, 100_000).unwrap();
        }
        fs.clear_hook();
        assert_eq!(fs.count(Call::Sync), syncs);
        let next = try_append(&mut large, 10);
        assert!(matches!(next, Err(Error::WouldBlock)), "the window is full: {next:?}");
    }
}

#[test]
fn a_write_that_fits_in_no_segment_does_not_need_an_untouched_one() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs), options(1 << 20)).unwrap();
    // The State of these groups takes almost half of each segment.
    let mut logs = groups.add_all(0..1800).unwrap();
    let [large, small, ..] = &mut logs[..] else { unreachable!() };
    for _ in 0..3 {
        small.append_commands(1, [vec![7; 400 << 10]]).unwrap();
    }
    let before = large.incarnation();
    let is_written = (0..4).any(|_| {
        small.append_commands(1, [vec![7; 5000]]).unwrap();
        let result = try_append(large, 510 << 10);
        if result.is_err() {
            large.wal().requests.run_segment_steps().unwrap();
        }
        result.is_ok()
    });
    assert!(is_written && large.incarnation() <= before + 1);
}

#[test]
fn a_waiting_write_gets_room_although_others_use_it_up_after_each_step() {
    let fill_window: fn(&mut Writer) =
        |writer| assert!(writer.write_marker(crate::stream::Occasion::Running).unwrap());
    let end_segment: fn(&mut Writer) =
        |writer| writer.stream.health.mark_unwritable("test".to_owned());
    for interfere in [fill_window, end_segment] {
        let options = options(1 << 20).write_window(0);
        let log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let wal = log.wal();
        let mut attempts = 0;
        let room = lock_for_rewrite(&wal.rotation, |writer| {
            attempts += 1;
            assert!(attempts < 10, "the write makes no progress");
            // Unless the sync lock is held too, the writer was unlocked since the last attempt.
            if !wal.is_sync_locked() {
                interfere(writer);
            }
            let len = WriteLen::new(4096, None);
            Ok(Some(SpaceRequest::new(SpaceClass::Entries, len)))
        });
        let writer = room.unwrap().unwrap();
        assert!(writer.stream.health.halted().is_none() && !writer.stream.offsets().is_dirty());
    }
}

#[test]
fn adding_a_group_without_a_sync_does_not_wait_for_that_of_another_thread() {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options(1 << 20)).unwrap();
    drop(groups.add(1).unwrap());
    let (done, added) = channel();
    std::thread::scope(|scope| {
        let _syncing = groups.engine.wal().sync_lock();
        scope.spawn(|| done.send(groups.add_unsynced([2])));
        added.recv_timeout(Duration::from_secs(300)).unwrap().unwrap();
    });
}

#[test]
fn a_write_gets_its_pass_although_a_shorter_one_has_fitted_meanwhile() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options(256 << 10)).unwrap();
    let [mut large, mut small] = [1, 2].map(|key| groups.add(key).unwrap());
    for _ in 0..12 {
        large.append_commands(1, [vec![7; 100_000]]).unwrap();
    }
    large.trim_prefix(13).unwrap();
    fs.set_capacity(Some(fs.used()));
    let wal = groups.engine.wal();
    std::thread::scope(|scope| {
        // The write stops here once it has asked for a pass.
        let paused = wal.preallocation.pause();
        let write = scope.spawn(|| large.append_commands(1, [vec![7; 100_000]]));
        while !wal.is_full() {
            assert!(!write.is_finished(), "the disk has room");
            std::thread::yield_now();
        }
        std::thread::sleep(Duration::from_millis(50));
        try_append(&mut small, 10).unwrap();
        drop(paused);
        write.join().unwrap().unwrap();
    });
}

#[test]
fn an_overtaken_attempt_makes_its_room_in_the_active_segment() {
    let fs = SimFs::new(1);
    let options = options(256 << 10).batch_max(8 << 20);
    let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    let [mut slow, mut busy] = [1, 2].map(|key| groups.add(key).unwrap());
    let len = 200 << 10;
    let is_written = (0..10).any(|_| {
        // The segment ends without room for the write, whatever was reserved in it.
        busy.rotate_now().unwrap();
        let waiters = std::mem::take(&mut busy.wal().writer().space.waiters);
        busy.append_commands(1, [vec![7; len]]).unwrap();
        busy.wal().writer().space.waiters = waiters;
        let count = segment_count(&fs);
        try_append(&mut slow, len).is_ok() && segment_count(&fs) == count
    });
    assert!(is_written);
    slow.sync().unwrap();
    let (groups, _) = Groups::open_on(Arc::new(fs.kill_image()), options).unwrap();
    assert_eq!(groups.get(1).unwrap().at(1).unwrap().payload.len(), len);
}

#[test]
fn an_abandoned_reservation_lapses() {
    let options = options(256 << 10).batch_max(8 << 20);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let mut log = groups.add(1).unwrap();
    let reserved_len = |log: &Log| {
        let writer = log.wal().writer();
        writer.space.reserved_len(&writer.stream)
    };
    for patience in [10, 160] {
        (0..5).for_each(|_| assert!(try_append(&mut log, 4 << 20).is_err()));
        for _ in 0..patience {
            assert!(reserved_len(&log) > 4 << 20);
            log.wal().writer().space.waiters.age();
        }
        assert_eq!(reserved_len(&log), 0);
    }
}

/// A real file system can grant a probe, and then refuse as many bytes to the segment.
#[test]
fn attempts_end_although_each_step_fails_and_each_pass_finds_room() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options(8 << 20)).unwrap();
    let mut large = groups.add(1).unwrap();
    let is_written = (0..20).any(|_| {
        let result = try_append(&mut large, 3 << 20);
        fs.set_capacity(Some(fs.used()));
        large.wal().requests.run_segment_steps().unwrap();
        fs.set_capacity(None);
        large.run_worker(Duration::ZERO);
        // As after another group's short write, the disk no longer counts as full.
        large.wal().with_space(|space, stream| space.resume_if_room(stream));
        result.is_ok()
    });
    assert!(is_written);
}
