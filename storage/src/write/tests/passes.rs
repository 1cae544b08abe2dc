//! A write that waits for a pass, while another thread closes the log, reads or writes.

use std::cell::{Cell, RefCell};

use super::*;
use crate::{
    core::{
        Wait, Writer,
        reserve::{SpaceRequest, SpaceReserve},
    },
    group::SpaceClass,
    stream::WriteLen,
    write::admission::{Step as AdmissionStep, lock_when_admitted},
};

const LEN: usize = 100_000;

/// Returns a group whose entries fill the disk.
fn filled() -> (SimFs, Groups, Log) {
    let fs = SimFs::new(1);
    let options = options(256 << 10).reuse_files(0).manual_worker(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut log = groups.add(1).unwrap();
    fs.set_capacity(Some(fs.used() + (4 << 20)));
    let refusal = (0..).find_map(|_| log.append_commands(1, [vec![7; LEN]]).err());
    assert!(matches!(refusal, Some(Error::Full { .. })), "{refusal:?}");
    (fs, groups, log)
}

#[test]
fn a_pass_that_a_close_interrupts_does_not_report_a_full_disk() {
    let (_fs, groups, mut log) = filled();
    // This is the first step of a close.
    groups.engine.wal().worker_wake.stop();
    log.trim_prefix(log.next_log_index()).unwrap();
    let error = (0..).find_map(|_| log.append_commands(1, [vec![7; LEN]]).err());
    assert!(matches!(error, Some(Error::Poisoned { .. })), "{error:?}");
}

#[test]
fn a_pass_waits_for_a_reader_to_close_the_deleted_segments() {
    let (fs, _groups, mut log) = filled();
    let entries = log.entries(1..log.next_log_index(), u64::MAX);
    let (deleted, first_deletion) = channel();
    fs.on_step(move |_, step| {
        if step.call == Call::Unlink && step.dir == Dir::Root {
            let _ = deleted.send(());
        }
    });
    log.trim_prefix(log.next_log_index()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            first_deletion.recv_timeout(Duration::from_secs(300)).unwrap();
            std::thread::sleep(Duration::from_millis(50));
            drop(entries);
        });
        for _ in 0..10 {
            log.append_commands(1, [vec![7; LEN]]).unwrap();
        }
    });
}

/// Appends until an allocation fails, without running a pass.
fn append_until_full(log: &mut Log) {
    while !log.wal().is_full() {
        if try_append(log, LEN).is_err() {
            let _ = log.wal().requests.run_segment_steps();
        }
    }
}

/// The first pass deletes no segment, because it finds enough free space. The writer then loses the
/// processor for long enough that another group fills the disk.
#[test]
fn other_writes_leave_the_room_that_a_pass_has_found_for_a_write() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options(256 << 10)).unwrap();
    let mut other = groups.add(1).unwrap();
    let capacity = fs.used() + (2 << 20);
    fs.set_capacity(Some(capacity));
    append_until_full(&mut other);
    let wal = groups.engine.wal();
    let other = RefCell::new(other);
    let pass_count = Cell::new(0);
    let request = |_: &mut Writer| {
        let len = WriteLen::new(LEN, None);
        Ok(Some(SpaceRequest::new(SpaceClass::Entries, len)))
    };
    let admitted = lock_when_admitted(&wal.rotation, Wait::Yes, request, |writer, step, _| {
        let step = match step {
            AdmissionStep::Segment(step) => {
                drop(writer);
                return step.run(&wal.rotation);
            }
            AdmissionStep::Reclaim(step) => step,
        };
        drop(writer);
        fs.set_capacity(Some(capacity + (2 << 20)));
        wal.reclamation.run_step(step)?;
        if pass_count.replace(pass_count.get() + 1) == 0 {
            let mut other = other.borrow_mut();
            wal.with_space(SpaceReserve::resume_if_room);
            append_until_full(&mut other);
            let next = other.next_log_index();
            other.trim_prefix(next)?;
        }
        Ok(())
    });
    assert_eq!(admitted.map(drop).map_err(|e| e.to_string()), Ok(()));
    assert_eq!(pass_count.get(), 1);
}
