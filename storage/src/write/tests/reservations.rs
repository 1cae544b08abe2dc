//! Allocating the space for a batch before it is written.

use super::*;

const MIB: u64 = 1 << 20;

/// Repeats the call as a Raft thread does, with a short write after each attempt.
fn reserve(log: &mut Log, len: u64) -> crate::Result<()> {
    for _ in 0..40 {
        match log.try_reserve(len) {
            Err(Error::WouldBlock) => log.run_worker(ROUND),
            result => return result,
        }
        assert!(matches!(try_append(log, 10), Ok(()) | Err(Error::WouldBlock)));
    }
    panic!("the reservation of {len} bytes gets no answer");
}

#[test]
fn another_program_cannot_take_reserved_space() {
    for (has_groups, earlier_count, len) in
        [(false, 0, 3), (false, 6, 3), (true, 6, 3), (true, 0, 2)]
    {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options(8 * MIB)).unwrap();
        let mut log = if has_groups { groups.add(1) } else { groups.default_log() }.unwrap();
        (0..earlier_count).for_each(|_| _ = log.append_commands(1, [vec![7; 1 << 20]]).unwrap());
        reserve(&mut log, len << 20).unwrap();
        let used = fs.used();
        fs.set_capacity(Some(used));
        (0..8).for_each(|_| log.try_reserve(len << 20).unwrap());
        assert_eq!(fs.used(), used);
        try_append(&mut log, usize::try_from(len << 20).unwrap()).unwrap();
    }
}

#[test]
fn a_reservation_is_refused_although_short_writes_continue() {
    for has_groups in [false, true] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options(8 * MIB)).unwrap();
        let mut log = if has_groups { groups.add(1) } else { groups.default_log() }.unwrap();
        fs.set_capacity(Some(fs.used() + 2 * MIB));
        assert!(matches!(reserve(&mut log, 3 * MIB), Err(Error::Full { .. })));
        log.append_commands(1, ["short"]).unwrap();
        fs.set_capacity(None);
        reserve(&mut log, 3 * MIB).unwrap();
    }
}

#[test]
fn an_abandoned_reservation_is_forgotten() {
    let log = Log::create_on(Arc::new(SimFs::new(1)), options(8 * MIB)).unwrap();
    assert!(matches!(log.try_reserve(3 * MIB), Err(Error::WouldBlock)));
    (0..12).for_each(|_| log.run_worker(Duration::from_secs(1)));
    assert!(log.wal().writer().space.waiters.is_empty());
}
