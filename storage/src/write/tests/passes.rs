//! A write that waits for a pass, while another thread closes the log or reads it.

use super::*;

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
