use std::sync::mpsc;

mod misuse;
#[cfg(feature = "encryption")]
mod modes;
mod shutdown;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod threads;

use super::*;
use crate::{
    Batch, Class, Entry, EntryId, HardState,
    error::InvalidBatch,
    fs::sim::{Call, SimFs},
    options::ReadMode,
    segment::verdict::Verdict,
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    range.map(|i| Entry::new(i, term, format!("payload {i} of term {term}"))).collect()
}

fn read_all(log: &Log) -> Vec<Entry> {
    let (first, next) = (log.first_log_index(), log.next_log_index());
    log.entries(first..next, u64::MAX).map(|entry| entry.unwrap()).collect()
}

fn reopen(fs: &SimFs, log: Log) -> (Log, RecoveryReport) {
    drop(log);
    Log::open_on(Arc::new(fs.clone()), options()).unwrap()
}

impl Log {
    /// Writes the slots that identify the log of a `hardlog-raft` node.
    pub(crate) fn save_as_raft_node(&mut self, members: &[u8]) {
        use crate::hard_state::slots::{FIRST_MEMBERS_SLOT, NODE_SLOT};
        let mark = crate::clients::Client::Node.mark(false);
        self.save_meta(crate::clients::Client::SLOT, Class::Ordered, &mark).unwrap();
        self.save_meta(NODE_SLOT, Class::Ordered, &[1; 17]).unwrap();
        self.save_meta(FIRST_MEMBERS_SLOT, Class::Ordered, members).unwrap();
    }
}

#[test]
fn appended_entries_are_readable_before_and_after_a_reopen() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    assert_eq!((log.first_log_index(), log.last_log_index()), (1, None));
    for at in (1..2000).step_by(7) {
        log.append(&entries(at..at + 7, 1 + at / 500)).unwrap();
    }
    log.sync().unwrap();
    let before = read_all(&log);
    assert_eq!(before.len(), 2002);
    for at in [0, 6, 7, 498, 999, 2001] {
        assert_eq!(log.at(at as u64 + 1).unwrap(), before[at]);
    }
    assert!(matches!(log.at(0), Err(Error::Trimmed { first: 1, .. })));
    assert!(matches!(log.at(2003), Err(Error::BeyondEnd { next: 2003, .. })));

    let (log, report) = reopen(&fs, log);
    assert_eq!(report.verdict, Some(Verdict::CleanEnd), "{report}");
    assert_eq!(read_all(&log), before);
    log.close().unwrap();
}

#[test]
fn truncation_across_segments_and_new_terms_survive() {
    let fs = SimFs::new(2);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&entries(1..3000, 1)).unwrap();
    log.trim_tail(700).unwrap();
    log.append(&entries(700..800, 2)).unwrap();
    log.trim_prefix(300).unwrap();
    log.sync().unwrap();
    let mut wanted = entries(300..700, 1);
    wanted.extend(entries(700..800, 2));
    assert_eq!(read_all(&log), wanted);
    let (log, _) = reopen(&fs, log);
    assert_eq!(read_all(&log), wanted);
    assert_eq!(log.term_at(299).expect("the previous id is known"), 1);
    assert_eq!(log.term_at(700).unwrap(), 2);
    let (log, _) = reopen(&fs, log);
    assert_eq!(read_all(&log), wanted);
}

#[test]
fn segments_are_deleted_once_a_trim_is_provably_durable() {
    let fs = SimFs::new(3);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&entries(1..5000, 1)).unwrap();
    let segments = |fs: &SimFs| fs.list(crate::fs::Dir::Root).unwrap().len();
    let before = segments(&fs);
    log.trim_prefix(4900).unwrap();
    log.sync().unwrap();
    assert_eq!(segments(&fs), before, "no marker proves the trim yet");
    log.reclaim().unwrap();
    assert!(segments(&fs) < before);
    let (log, report) = reopen(&fs, log);
    assert_eq!(log.first_log_index(), 4900, "{report}");
    assert_eq!(read_all(&log), entries(4900..5000, 1));
}

#[test]
fn hard_state_and_slots_survive_and_follow_the_rules_of_raft() {
    let fs = SimFs::new(4);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&entries(1..4, 1)).unwrap();
    let hs = HardState { term: 3, vote: Some(0), commit: 2 };
    log.save_hard_state(hs).unwrap();
    log.save_meta(7, Class::Promise, b"vote").unwrap();
    log.save_meta(8, Class::Ordered, b"committed").unwrap();
    log.sync().unwrap();
    let other = HardState { vote: Some(1), ..hs };
    assert!(matches!(log.save_hard_state(other), Err(Error::HardState(_))));
    assert!(matches!(log.trim_tail(2), Err(Error::Invalid(InvalidBatch::Committed { .. }))));
    assert!(matches!(log.save_meta(7, Class::Ordered, b""), Err(Error::Invalid(_))));
    let (log, _) = reopen(&fs, log);
    assert_eq!(log.hard_state(), hs);
    assert_eq!(log.meta(7).unwrap(), "vote");
    assert_eq!(log.meta(8).unwrap(), "committed");
    let slot = |key, class, value: &'static str| (key, class, value.into());
    let all = [slot(7, Class::Promise, "vote"), slot(8, Class::Ordered, "committed")];
    assert_eq!(log.metas(), all);
}

#[test]
fn an_empty_log_may_start_at_any_index_and_a_trim_past_the_end_empties_it() {
    for first in [0, 1, 77, u64::MAX - 1] {
        let fs = SimFs::new(5);
        let options = options().first_index(first);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        log.append(&[Entry::new(first, 1, "")]).expect("appends an empty payload");
        assert_eq!(log.last_log_index(), Some(first));
        let next = Entry::new(first.wrapping_add(1), 1, "");
        if first == u64::MAX - 1 {
            assert!(log.append(&[next]).is_err(), "u64::MAX is no index");
        } else {
            log.append(&[next]).unwrap();
        }
        let (log, _) = reopen(&fs, log);
        assert_eq!(log.at(first).unwrap().payload, "");
    }
    let fs = SimFs::new(6);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&entries(1..4, 1)).unwrap();
    log.trim_prefix(50).unwrap();
    assert_eq!((log.first_log_index(), log.last_log_index()), (50, None));
    assert!(log.append(&entries(4..5, 1)).is_err());
    log.append(&entries(50..60, 1)).unwrap();
    let (mut log, _) = reopen(&fs, log);
    assert_eq!(read_all(&log), entries(50..60, 1));
    log.reset(20, Some(EntryId::new(19, 1))).unwrap();
    log.append(&entries(20..22, 2)).unwrap();
    let (log, _) = reopen(&fs, log);
    assert_eq!(read_all(&log), entries(20..22, 2));
    assert_eq!(log.prev_id(), Some(EntryId::new(19, 1)));
}

#[test]
fn trimming_through_an_id_keeps_it_as_the_previous_id() {
    let fs = SimFs::new(61);
    let through = |id| {
        let mut batch = Batch::new();
        batch.trim_through(id);
        batch
    };
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&entries(1..10, 1)).unwrap();
    let mismatch = log.write(&through(EntryId::new(4, 2)));
    assert!(matches!(mismatch, Err(Error::Invalid(InvalidBatch::BadPrevious))), "{mismatch:?}");
    let nowhere = log.write(&through(EntryId::new(u64::MAX, 2)));
    assert!(matches!(nowhere, Err(Error::Invalid(InvalidBatch::BadPrevious))), "{nowhere:?}");
    log.write(&through(EntryId::new(4, 1))).expect("trims within the log");
    let (mut log, _) = reopen(&fs, log);
    assert_eq!((log.prev_id(), read_all(&log)), (Some(EntryId::new(4, 1)), entries(5..10, 1)));

    // After a trim past the end, the log knows the id of an entry that it never held.
    let id = EntryId { index: 20, term: 3, tag: 9 };
    log.write(&through(id)).expect("trims past the end");
    let (mut log, _) = reopen(&fs, log);
    assert_eq!((log.prev_id(), log.last_id(), log.next_log_index()), (Some(id), Some(id), 21));
    let older = log.append(&entries(21..22, 2));
    assert!(matches!(older, Err(Error::Invalid(InvalidBatch::TermWentBack { .. }))), "{older:?}");

    // The same holds for a log whose first entry has no predecessor.
    log.reset(30, None).unwrap();
    log.append(&entries(30..33, 4)).unwrap();
    log.write(&through(EntryId::new(29, 3))).expect("sets the previous id");
    let (log, _) = reopen(&fs, log);
    assert_eq!((log.prev_id(), read_all(&log)), (Some(EntryId::new(29, 3)), entries(30..33, 4)));
}

#[test]
fn a_batch_is_all_or_nothing() {
    let fs = SimFs::new(7);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&entries(1..10, 1)).unwrap();
    let mut batch = Batch::new();
    batch.trim_tail(5).append(entries(5..8, 2)).append(entries(9..10, 2));
    assert!(matches!(log.write(&batch), Err(Error::Invalid(InvalidBatch::Gap { .. }))));
    assert_eq!(read_all(&log), entries(1..10, 1));
    let too_large = Entry::new(10, 1, vec![0; 40 << 10]);
    assert!(matches!(log.append(&[too_large]), Err(Error::TooLarge { .. })));
    let mut batch = Batch::new();
    batch.append(entries(10..12, 1)).trim_tail(8).append(entries(8..9, 2));
    log.write(&batch).unwrap();
    let mut wanted = entries(1..8, 1);
    wanted.extend(entries(8..9, 2));
    assert_eq!(read_all(&log), wanted);
    log.append(&entries(9..12, 2)).unwrap();
    wanted.extend(entries(9..12, 2));
    let (log, _) = reopen(&fs, log);
    assert_eq!(read_all(&log), wanted);
}

#[test]
fn an_iterator_reads_one_version_to_its_end() {
    let fs = SimFs::new(8);
    let mut log = Log::create_on(Arc::new(fs), options()).unwrap();
    log.append(&entries(1..500, 1)).unwrap();
    let mut old = log.entries(1..500, u64::MAX);
    assert_eq!(old.next().unwrap().unwrap().term(), 1);
    log.trim_tail(2).unwrap();
    log.append(&entries(2..2000, 2)).unwrap();
    assert!(old.all(|entry| entry.unwrap().term() == 1));
    let limited: Vec<_> = log.entries(1..2000, 1).collect();
    assert_eq!(limited.len(), 1, "at least one entry, whatever the limit");
    assert!(matches!(log.entries(0..5, 1).next(), Some(Err(Error::Trimmed { .. }))));
}

#[test]
fn callbacks_run_in_order_once_and_after_durability() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::create(dir.path().join("log"), Options::new()).unwrap();
    let syncer = log.syncer();
    let (tx, rx) = mpsc::channel();
    for i in 1..100 {
        let ticket = log.append(&entries(i..i + 1, 1)).unwrap();
        let (tx, observer) = (tx.clone(), log.syncer());
        syncer.notify(ticket, move |result| {
            result.unwrap();
            assert!(observer.durable() >= ticket);
            tx.send(ticket).unwrap();
        });
    }
    drop(tx);
    let order: Vec<Ticket> = rx.iter().collect();
    assert_eq!(order.len(), 99);
    assert!(order.is_sorted());
    log.close().unwrap();
}

#[test]
fn many_threads_wait_for_one_sync() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::create(dir.path().join("log"), Options::new().segment_size(1 << 20));
    let log = std::sync::Mutex::new(log.unwrap());
    let syncer = log.lock().unwrap().syncer();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..200 {
                    let ticket = {
                        let mut log = log.lock().unwrap();
                        let next = log.next_log_index();
                        log.append(&[Entry::new(next, 1, vec![7; 300])]).unwrap()
                    };
                    syncer.wait(ticket).unwrap();
                    assert!(syncer.durable() >= ticket);
                }
            });
        }
    });
    let log = log.into_inner().unwrap();
    assert_eq!(log.last_log_index(), Some(1600));
    log.close().unwrap();
    let (log, report) = Log::open(dir.path().join("log"), Options::new()).unwrap();
    assert_eq!(log.last_log_index(), Some(1600), "{report}");
}

#[test]
fn a_second_handle_is_refused_and_nothing_is_created_by_open() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    assert!(matches!(Log::open(&path, Options::new()), Err(Error::NotALog { .. })));
    assert!(!path.exists());
    let log = Log::create(&path, Options::new()).unwrap();
    assert!(matches!(Log::open(&path, Options::new()), Err(Error::Locked { .. })));
    assert!(matches!(Log::create(&path, Options::new()), Err(Error::Locked { .. })));
    drop(log);
    assert!(matches!(Log::create(&path, Options::new()), Err(Error::Exists { .. })));
    Log::open(&path, Options::new()).unwrap();
}

#[test]
fn a_rotation_stalls_for_at_most_three_syncs() {
    let fs = SimFs::new(9);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    let syncs = |fs: &SimFs| fs.count(Call::Sync) + fs.count(Call::SyncDir);
    let incarnation = log.incarnation();
    let mut most = 0;
    for index in 1..2000 {
        let before = syncs(&fs);
        log.append(&entries(index..index + 1, 1)).unwrap();
        most = most.max(syncs(&fs) - before);
    }
    assert!(log.incarnation() > incarnation, "it rotated");
    assert!(most <= 4, "{most} syncs: the old file, the new file, its name, and its index");
}

/// Regression test: old versions kept a trimmed segment open, so a trim freed no
/// space on a full disk.
#[cfg(target_os = "linux")]
#[test]
fn files_that_a_trim_removed_are_closed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let mut log = Log::create(&path, options()).unwrap();
    for at in (1..3000).step_by(10) {
        log.append(&entries(at..at + 10, 1)).unwrap();
    }
    log.sync().unwrap();
    log.trim_prefix(2900).unwrap();
    log.reclaim().unwrap();
    let open_and_removed = || {
        let handles = std::fs::read_dir("/proc/self/fd").unwrap();
        let targets = handles.flatten().filter_map(|fd| std::fs::read_link(fd.path()).ok());
        let in_log_dir = targets.filter(|target| target.starts_with(&path));
        in_log_dir.filter(|target| target.to_string_lossy().ends_with("(deleted)")).count()
    };
    assert_eq!(open_and_removed(), 0);
    assert_eq!(read_all(&log), entries(2900..3001, 1));
    let reader = log.entries(2900..3001, u64::MAX);
    log.append(&entries(3001..3002, 1)).unwrap();
    assert_eq!(reader.count(), 101);
    drop(log);
    let (log, _) = Log::open(&path, options()).unwrap();
    assert_eq!(
        read_all(&log),
        entries(2900..3001, 1).into_iter().chain(entries(3001..3002, 1)).collect::<Vec<_>>()
    );
}

/// Regression test: an iterator returned a newer entry with the same index if its own batch had
/// been evicted from the cache and both batches shared an index row.
#[test]
fn a_pinned_iterator_never_returns_a_later_entry_of_the_same_index() {
    let fs = SimFs::new(11);
    let mut log = Log::create_on(Arc::new(fs), options().recent_max(0)).unwrap();
    let sized = |index, term| Entry::new(index, term, vec![u8::try_from(term).unwrap(); 900]);
    for index in 1..20 {
        log.append(&[sized(index, 1)]).unwrap();
    }
    log.sync().unwrap();
    let old = log.entries(1..20, u64::MAX);
    log.trim_tail(5).unwrap();
    for index in 5..20 {
        log.append(&[sized(index, 2)]).unwrap();
    }
    for (entry, index) in old.zip(1..) {
        assert_eq!(entry.unwrap().id, sized(index, 1).id);
    }
}

/// This process's file descriptors for segments in `dir`.
#[cfg(target_os = "linux")]
fn open_segments(dir: &std::path::Path) -> usize {
    let links = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let to = |link: std::fs::DirEntry| std::fs::read_link(link.path()).ok();
    let is_segment = |to: &std::path::PathBuf| to.to_string_lossy().contains(".wal");
    links.filter_map(to).filter(|to| to.starts_with(dir) && is_segment(to)).count()
}

/// A log can have more segments than the usual limit of 1024 open files. The tests that run beside
/// this one share 256 under `.ci/laptop`, so it uses less than half of that.
#[cfg(target_os = "linux")]
#[test]
fn descriptors_do_not_grow_with_the_log_and_trimmed_segments_stay_readable() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().segment_size(32 << 10).recent_max(0).background(false);
    let mut log = Log::create(dir.path(), options.clone()).unwrap();
    let payload = |index: u64| vec![u8::try_from(index % 251).unwrap(); 12_000];
    for index in 1..=56 {
        log.append(&[Entry::new(index, 1, payload(index))]).unwrap();
    }
    assert!(log.incarnation() > 50 && open_segments(dir.path()) <= 34);
    log.close().unwrap();
    let (mut log, _) = Log::open(dir.path(), options).unwrap();
    assert!(open_segments(dir.path()) <= 34, "{}", open_segments(dir.path()));
    let mut old = log.entries(1..u64::MAX, u64::MAX);
    assert_eq!(old.next().unwrap().unwrap().payload, payload(1));
    log.trim_prefix(55).unwrap();
    log.sync().unwrap();
    log.reclaim().unwrap();
    assert!(open_segments(dir.path()) <= 2 * 56, "{}", open_segments(dir.path()));
    for index in 2..=56 {
        assert_eq!(old.next().unwrap().unwrap().payload, payload(index));
    }
    drop(old);
    assert!(open_segments(dir.path()) <= 4, "{}", open_segments(dir.path()));
}

/// Mapping is opt-in, because an unreadable mapped page raises SIGBUS. 32-bit systems never map,
/// because a log can exceed the address space.
#[test]
fn segments_are_mapped_only_in_mapped_read_mode() {
    let wide = usize::BITS == 64;
    for (options, mapped) in [(options(), false), (options().read_mode(ReadMode::Mapped), wide)] {
        let fs = SimFs::new(5);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        log.append(&entries(1..3000, 1)).unwrap();
        let sealed = log.wal().sealed_segments();
        assert!(!sealed.is_empty());
        for segment in sealed {
            let maps = fs.count(Call::Map);
            log.wal().scrub(&segment, u64::MAX).unwrap();
            assert_eq!(fs.count(Call::Map), maps, "only a read maps a segment");
            assert_eq!(segment.mapped().is_some(), mapped);
        }
        assert_eq!(fs.count(Call::Map) > 0, mapped);
    }
}
