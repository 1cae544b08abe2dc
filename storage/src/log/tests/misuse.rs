//! Tickets of other logs and extreme options lead to a working log or a clear error.

use std::{
    io::{Read, Write},
    pin::pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use super::*;
use crate::{
    Groups,
    entry::INDEX_MAX,
    options::{SEGMENT_SIZE_MAX, SEGMENT_SIZE_MIN},
};

/// Creates a log with `count` batches, and returns it with the last ticket.
fn written(fs: &SimFs, options: Options, count: usize) -> (Log, Ticket) {
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    let tickets = (0..count).map(|_| log.append_commands(1, ["x"]).unwrap());
    let last = tickets.max().unwrap();
    (log, last)
}

/// Checks that each call which takes a ticket fails, on a log without threads.
fn assert_rejected(log: &Log, ticket: Ticket) {
    let syncer = log.syncer();
    let (sender, notified) = mpsc::channel();
    syncer.notify(ticket, move |result| sender.send(result).unwrap());
    let future = pin!(syncer.wait_async(ticket));
    syncer.sync().unwrap();
    let Poll::Ready(awaited) = future.poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("the future is still pending");
    };
    for result in [notified.try_recv().unwrap(), awaited, syncer.wait(ticket)] {
        let error = result.unwrap_err();
        assert!(error.to_string().contains("did not issue"), "{error}");
    }
}

#[test]
fn a_ticket_of_another_directory_is_an_error_whatever_its_number() {
    let (log, _) = written(&SimFs::new(1), options(), 5);
    for count in [9, 5, 1] {
        assert_rejected(&log, written(&SimFs::new(2), options(), count).1);
    }
}

#[test]
fn a_ticket_of_an_earlier_open_is_an_error_even_if_its_number_is_reused() {
    let fs = SimFs::new(1);
    let (mut log, kept) = written(&fs, options(), 3);
    let copy = fs.kill_image();
    let lost = log.append_commands(1, ["y"]).unwrap();
    let (mut log, _) = Log::open_on(Arc::new(copy), options()).unwrap();
    log.syncer().wait(log.written()).unwrap();
    assert_rejected(&log, lost);
    assert_eq!(log.save_term(2).unwrap().sequence(), lost.sequence());
    assert_rejected(&log, lost);
    assert_rejected(&log, kept);
}

#[test]
fn a_foreign_ticket_does_not_hold_up_other_callbacks() {
    let (_, foreign) = written(&SimFs::new(2), options(), 9);
    let (log, own) = written(&SimFs::new(1), options().background(true), 1);
    let (sender, results) = mpsc::channel();
    for ticket in [foreign, own] {
        let sender = sender.clone();
        log.syncer().notify(ticket, move |result| _ = sender.send((ticket, result.is_ok())));
    }
    let next = || results.recv_timeout(Duration::from_secs(30)).unwrap();
    assert_eq!([next(), next()], [(foreign, false), (own, true)]);
}

/// Each numeric option at zero, one, its limits and the maximum of its type.
fn extreme_options() -> Vec<(&'static str, Options)> {
    let mut all = Vec::new();
    for size in [0, 1, SEGMENT_SIZE_MIN, SEGMENT_SIZE_MAX + 1, u64::MAX] {
        all.push(("segment_size", options().segment_size(size)));
    }
    for value in [0, 1, 4096, u64::MAX - 1, u64::MAX] {
        all.push(("batch_max", options().batch_max(value)));
        all.push(("write_window", options().write_window(value)));
        all.push(("recent_max", options().recent_max(value)));
        all.push(("unsynced_max", options().unsynced_max(value)));
        all.push(("scrub_rate", options().scrub_rate(value)));
        all.push(("first_index", options().first_index(value)));
    }
    for count in [0, 1, 64, usize::MAX] {
        all.push(("snapshots_kept", options().snapshots_kept(count)));
        all.push(("reuse_files", options().reuse_files(count)));
    }
    for size in [0, 1, 4096, 16 << 20, u32::MAX] {
        all.push(("snapshot_chunk", options().snapshot_chunk(size)));
    }
    for time in [Duration::ZERO, Duration::from_nanos(1), Duration::MAX] {
        all.push(("idle_marker", options().idle_marker(time)));
    }
    all
}

/// Writes, rotates, takes a snapshot and trims, as far as the index space allows.
fn use_log(log: &mut Log) -> Entry {
    let first = log.first_log_index();
    let mut last = Entry::default();
    for index in first..=first.saturating_add(2).min(INDEX_MAX) {
        last = Entry::new(index, 1, vec![7; 3000]);
        let ticket = log.append(std::slice::from_ref(&last)).unwrap();
        log.syncer().wait(ticket).unwrap();
    }
    log.rotate_now().unwrap();
    let mut snapshot = log.snapshots().begin(last.id, b"").unwrap();
    snapshot.write_all(&last.payload).unwrap();
    log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
    log.trim_prefix(last.index()).unwrap();
    log.reclaim().unwrap();
    last
}

fn assert_holds(log: &Log, last: &Entry) {
    assert_eq!(log.at(last.index()).unwrap(), *last);
    assert_eq!(read_all(log), std::slice::from_ref(last));
    let mut payload = Vec::new();
    log.snapshots().open(last.id).unwrap().read_to_end(&mut payload).unwrap();
    assert_eq!(payload, last.payload);
}

#[test]
fn each_option_at_its_extremes_works_or_is_named_in_an_error() {
    for (name, options) in extreme_options() {
        println!("{name}: {options:?}");
        let options = options.background(true);
        let fs = Arc::new(SimFs::new(1));
        let groups = match Groups::create_on(fs.clone(), options.clone()) {
            Err(Error::Options { what }) if what.starts_with(name) => continue,
            created => created.unwrap(),
        };
        let own = use_log(&mut groups.default_log().unwrap());
        let added = use_log(&mut groups.add(1).unwrap());
        groups.close().unwrap();
        let (groups, _) = Groups::open_on(fs, options).unwrap();
        assert_holds(&groups.default_log().unwrap(), &own);
        assert_holds(&groups.get(1).unwrap(), &added);
    }
}

/// The background worker sleeps for this time between its rounds.
#[test]
fn the_idle_time_is_never_so_short_that_the_worker_spins() {
    for time in [Duration::ZERO, Duration::from_nanos(1), Duration::from_millis(1)] {
        let (log, _) = written(&SimFs::new(1), options().idle_marker(time), 1);
        assert_eq!(log.wal().options.idle_marker, Duration::from_millis(1));
    }
}

#[test]
fn commands_fill_the_index_space_and_then_fail() {
    let options = options().first_index(INDEX_MAX);
    let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    assert!(matches!(log.append_commands(1, ["x"; 3]), Err(Error::Invalid(_))));
    log.append_commands(1, ["x"]).unwrap();
    assert_eq!(log.last_log_index(), Some(INDEX_MAX));
    assert!(matches!(log.append_commands(1, ["x"]), Err(Error::Invalid(_))));
}

#[test]
fn an_older_snapshot_can_be_marked_only_while_its_file_exists() {
    let fs = SimFs::new(1);
    let options = Options::new().background(false).snapshots_kept(1);
    let (mut log, _) = written(&fs, options.clone(), 3);
    let commit = |index| log.snapshots().begin(EntryId::new(index, 1), b"").unwrap().commit();
    let [older, newer] = [1, 2].map(|index| commit(index).unwrap());
    for mark in [newer, older, newer] {
        log.mark_snapshot(mark).unwrap();
    }
    log.reclaim().unwrap();
    assert!(log.mark_snapshot(older).unwrap_err().is_not_found());
    log.close().unwrap();
    let (log, _) = Log::open_on(Arc::new(fs), options).unwrap();
    assert_eq!(log.snapshot_mark(), Some(newer));
}

#[test]
fn an_entry_whose_id_the_index_cannot_store_is_rejected() {
    let (mut log, _) = written(&SimFs::new(1), Options::new().background(false), 1);
    let id = |tag| EntryId { index: 2, term: u64::MAX, tag };
    let rejected = log.append(&[Entry::with_id(id(u64::MAX), "x")]);
    assert!(matches!(rejected, Err(Error::Invalid(crate::error::InvalidBatch::ReservedId))));
    log.append(&[Entry::with_id(id(7), "x")]).unwrap();
    assert_eq!(log.id_at(2).unwrap(), id(7));
}
