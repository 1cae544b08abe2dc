//! A repair lasts: after its refills, a log opens and can be backed up, and no tool calls it
//! damaged or proposes to discard its data.

use std::{ops::ControlFlow, time::Duration};

use hardlog::{
    Batch,
    backup::backup,
    fs::{
        Fs,
        sim::{EIO, Model, Rng},
    },
    inspect::{LiveEntries, LiveItem},
    internal::acknowledge_losses,
    repair::{ApplyOptions, GroupOutcome, RepairOptions, apply, plan, retry_reads},
};

use super::*;

/// An open directory whose log has the entries 1 to 9 in its active segment, one per batch.
struct Node {
    fs: SimFs,
    groups: Groups,
    log: Log,
    segment: u64,
}

fn log_of(groups: &Groups, key: Option<u64>) -> Log {
    key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap()
}

impl Node {
    /// Creates the group `key`, or a single log for `None`.
    fn new(key: Option<u64>, options: Options) -> Self {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        (1..=9).for_each(|index| _ = log.append(&[entry(index)]).unwrap());
        // The padding moves the entries out of the last block, and so out of memory.
        log.save_vote(2, 1).unwrap();
        log.sync().unwrap();
        let segment = log.incarnation();
        Self { fs, groups, log, segment }
    }

    /// Reads all entries, and returns the faulty ones.
    fn find_faulty(&self) -> Vec<u64> {
        (1..=9).for_each(|index| _ = self.log.at(index));
        let faulty = faulty_indexes(&self.log);
        assert!(!faulty.is_empty());
        faulty
    }

    fn refill_all(&mut self) {
        self.find_faulty()
            .into_iter()
            .for_each(|index| _ = self.log.refill(&entry(index)).unwrap());
    }

    fn close(self) -> SimFs {
        drop(self.log);
        self.groups.close().unwrap();
        self.fs
    }
}

/// Opens the directory, and returns the faulty entries after checking all others.
fn reopen(fs: &SimFs, key: Option<u64>) -> Vec<u64> {
    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
    let log = log_of(&groups, key);
    let faulty = faulty_indexes(&log);
    for index in (1..=9).filter(|index| !faulty.contains(index)) {
        assert_eq!(log.at(index).unwrap(), entry(index));
    }
    assert_eq!((log.next_log_index(), log.maybe_lost()), (10, None));
    drop(log);
    groups.close().unwrap();
    faulty
}

fn assert_repaired(fs: &SimFs, key: Option<u64>) {
    (0..2).for_each(|_| assert_eq!(reopen(fs, key), [0; 0], "group {key:?}"));
}

fn with_worker() -> Options {
    options().background(true).manual_worker(true)
}

#[test]
fn a_log_opens_after_any_power_cut_that_follows_a_refill_in_the_damaged_segment() {
    for (key, options) in [(None, options()), (Some(1), with_worker())] {
        let mut node = Node::new(key, options);
        Damage::Header.apply(&node.fs, node.segment, 3);
        node.refill_all();
        for image in node.fs.crash_images(Model::Strict, 4, &mut Rng::new(1)) {
            let (groups, _) = Groups::open_on(Arc::new(image.fs), super::options()).unwrap();
            assert_eq!(log_of(&groups, key).next_log_index(), 10);
        }
        node.log.syncer().wait(node.log.written()).unwrap();
        assert_repaired(&node.fs.kill_image(), key);
        assert_repaired(&node.close(), key);
    }
}

#[test]
fn a_damaged_header_in_the_active_segment_is_remembered_without_a_refill() {
    for key in [None, Some(1)] {
        let node = Node::new(key, with_worker());
        Damage::Header.apply(&node.fs, node.segment, 3);
        let faulty = node.find_faulty();
        let closed_early = Node::new(key, with_worker());
        Damage::Header.apply(&closed_early.fs, closed_early.segment, 3);
        closed_early.find_faulty();
        node.log.run_worker(Duration::ZERO);
        for fs in [node.fs.kill_image(), closed_early.close()] {
            (0..2).for_each(|_| assert_eq!(reopen(&fs, key), faulty));
        }
    }
}

#[test]
fn a_refill_fails_until_the_damage_is_recorded() {
    for (key, is_full) in [(None, true), (Some(1), true), (Some(1), false)] {
        let mut node = Node::new(key, with_worker());
        node.log.run_worker(Duration::ZERO);
        Damage::Header.apply(&node.fs, node.segment, 3);
        node.find_faulty();
        if is_full {
            node.fs.set_capacity(Some(node.fs.used()));
        } else {
            // The index file cannot be written.
            node.log.rotate_now().unwrap();
            let when = When::Kind(Call::Write, node.fs.count(Call::Write));
            node.fs.inject(Fault::once(when, Effect::Fail(EIO)));
        }
        let error = node.log.refill(&entry(3)).expect_err(&format!("{key:?}, full: {is_full}"));
        assert_eq!(matches!(error, Error::Full { .. }), is_full, "{error}");
        node.fs.set_capacity(None);
        node.refill_all();
        assert_repaired(&node.close(), key);
    }
}

#[test]
fn try_write_leaves_the_damaged_segment_to_the_worker_and_reports_its_failure() {
    let mut node = Node::new(Some(1), with_worker());
    Damage::Header.apply(&node.fs, node.segment, 3);
    let mut batch = Batch::new();
    node.find_faulty().into_iter().for_each(|index| _ = batch.refill(entry(index)));
    assert!(matches!(node.log.try_write(&batch), Err(Error::WouldBlock)));
    node.fs.set_capacity(Some(node.fs.used()));
    node.log.run_worker(Duration::ZERO);
    assert!(matches!(node.log.try_write(&batch), Err(Error::Full { .. })));
    node.fs.set_capacity(None);
    // The error stays until another attempt succeeds.
    assert!(matches!(node.log.try_write(&batch), Err(Error::Full { .. })));
    node.log.run_worker(Duration::from_secs(1));
    node.log.try_write(&batch).unwrap();
    assert_repaired(&node.close(), Some(1));
}

/// Checks everything that the tools say about a repaired log, and then repairs it offline.
fn assert_tools_agree(fs: &SimFs, key: Option<u64>, what: &str) {
    let copy = SimFs::new(2);
    let report = backup(fs, &copy, &mut |_| {}).unwrap().report;
    assert_eq!(report.outcome(), Outcome::Heals, "{what}: {:?}", report.findings);
    let mut entries = Vec::new();
    let mut collect = |live: LiveItem<'_>| {
        if let LiveItem::Entry(live) = live {
            entries.push(Entry::with_id(live.id, live.payload.to_vec()));
        }
        ControlFlow::Continue(())
    };
    LiveEntries::of_group(&copy, key).unwrap().entries(&copy, 1..=9, &mut collect).unwrap();
    assert!(entries.into_iter().eq((1..=9).map(entry)), "{what}");
    acknowledge_losses(Arc::new(copy.clone()), &options(), &[key]).unwrap();
    assert_repaired(&copy, key);

    let report = verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_ne!(report.outcome(), Outcome::Damaged, "{what}: {:?}", report.findings);
    let disk: Arc<dyn Fs> = retry_reads(Arc::new(fs.clone()));
    for selected in [None, key] {
        let plan = RepairOptions::default().for_group(selected).plan(&*disk).unwrap();
        assert_eq!((plan.next_steps(), plan.maybe_lost), (Vec::new(), None), "{what}");
        assert!(plan.groups.iter().all(|group| group.fate == GroupOutcome::Kept), "{what}");
    }
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    apply(&disk, &RepairOptions::default(), &how).unwrap();
    assert_eq!(reopen(fs, key), [0; 0], "{what}");
}

#[test]
fn no_tool_discards_a_log_whose_damaged_batches_were_refilled() {
    for key in [None, Some(1)] {
        for index in [3, 9] {
            let mut node = Node::new(key, options());
            node.log.rotate_now().unwrap();
            Damage::Header.apply(&node.fs, node.segment, index);
            node.refill_all();
            assert_tools_agree(&node.close(), key, &format!("group {key:?}, entry {index}"));
        }
    }
}

#[test]
fn a_log_is_backed_up_although_a_sector_with_refilled_entries_is_unreadable() {
    for key in [None, Some(1)] {
        let mut node = Node::new(key, options());
        node.log.rotate_now().unwrap();
        let at = offset_of(&node.fs, node.segment, &entry(5).payload);
        let name = segment_name(node.segment);
        // Zeros make the entries faulty at once, whereas read errors have to be retried.
        let start = at / SECTOR * SECTOR;
        node.fs.zero(Dir::Root, &name, start - SECTOR..start + SECTOR);
        node.refill_all();
        let fs = node.close();
        fs.make_unreadable(Dir::Root, &name, at / SECTOR);
        assert_tools_agree(&fs, key, &format!("group {key:?}"));
    }
}

#[test]
fn the_tools_report_a_lost_entry_that_was_not_refilled() {
    for key in [None, Some(1)] {
        let mut node = Node::new(key, options());
        node.log.rotate_now().unwrap();
        Damage::Header.apply(&node.fs, node.segment, 3);
        Damage::Header.apply(&node.fs, node.segment, 9);
        let faulty = node.find_faulty();
        for &index in faulty.iter().filter(|&&index| index != 9) {
            node.log.refill(&entry(index)).unwrap();
        }
        let fs = node.close();
        let report = verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
        assert_eq!(report.outcome(), Outcome::Damaged);
        let loss = RepairOptions::default().for_group(key).plan(&fs).unwrap().loss;
        assert_eq!(loss.map(|loss| loss.range()).as_deref(), Some("9..9"));
    }
}

/// Only the index file shows that the lost batch replaced entries.
#[test]
fn a_repair_does_not_revive_the_entries_that_a_lost_batch_truncated() {
    let mut node = Node::new(None, options());
    let replacement = |index| Entry::new(index, 2, format!("<replacement {index}>"));
    node.log.write(&node.log.reconcile([replacement(8)])).unwrap();
    node.log.append(&[replacement(9)]).unwrap();
    node.log.save_vote(3, 1).unwrap();
    node.log.rotate_now().unwrap();
    let at = offset_of(&node.fs, node.segment, &replacement(8).payload);
    node.fs.flip_bit(Dir::Root, &segment_name(node.segment), at - 1, 0);
    assert!(node.find_faulty().contains(&8));
    let loss = plan(&node.close(), &RepairOptions::default()).unwrap().loss;
    assert_eq!(loss.map(|loss| loss.first), Some(8));
}

#[test]
fn a_lost_batch_without_live_entries_is_harmless_once_the_scrubber_has_found_it() {
    for key in [None, Some(1)] {
        let mut node = Node::new(key, options());
        node.log.append(&[Entry::new(10, 2, "truncated")]).unwrap();
        node.log.write(Batch::new().trim_tail(10)).unwrap();
        node.log.rotate_now().unwrap();
        let at = offset_of(&node.fs, node.segment, b"truncated");
        node.fs.flip_bit(Dir::Root, &segment_name(node.segment), at - 1, 0);
        node.log.scrub_now();
        assert_tools_agree(&node.close(), key, &format!("group {key:?}"));
    }
}
