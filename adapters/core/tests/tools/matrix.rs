//! The single-fault matrix over the logs of a real client.
//!
//! Each seed lets the client write a member's log and a replica's. After each fault, the test
//! follows the advice of a verification, with and without the replica, and starts the client again.
//! Every entry must survive, or be named in the plan. The replica must prevent any loss. Without one,
//! the entries before the first damaged batch must survive. All checks of a directory must agree,
//! before and after each repair.
//!
//! Without terms or snapshots, a peer can neither confirm the last entry nor make up for those that
//! it has trimmed. Such a client is therefore also repaired from a backup, which must lose nothing.
//!
//! `HARDLOG_SEED` sets the first seed, and `HARDLOG_MATRIX_SECONDS` how long further ones are tried.

use std::{
    ops::ControlFlow,
    sync::Arc,
    time::{Duration, Instant},
};

use hardlog::{
    DataLoss, Entry, EntryId, Groups, Index, Log,
    backup::{backup, restore},
    fs::{
        Dir, Fs,
        sim::{Rng, SimFs},
    },
    inspect::{self, Advice, LiveEntries, LiveItem, Outcome, VerifyOptions, VerifyReport},
    internal::{self, OnlyCopyStep, layout::segment_name},
    repair::{ApplyOptions, Plan, RepairOptions},
};
use hardlog_effort::{budget, setting};

use super::tools::{assert_sound, options, verify};

const LAST: Index = 40;
/// Every member has committed and applied this entry.
pub(crate) const COMMITTED: Index = 25;
const PAGE: u64 = 4096;

/// A follower that stores its log through the client.
pub(crate) trait Client: Sized {
    /// The key of the group that holds the log, unless that is a single log.
    const GROUP: Option<u64> = None;

    /// Creates a log that ends with entry 1 of term 1.
    fn create(disk: &SimFs) -> Self;
    /// Appends a command, votes if its term is new, and commits and applies up to `commit`.
    fn append(&mut self, id: EntryId, command: String, commit: Index);
    /// Takes a snapshot of the last committed entry `id`, and trims as the client usually does.
    fn take_snapshot(&mut self, id: EntryId);
    /// Installs the leader's snapshot of a later entry than the last.
    fn install(&mut self, id: EntryId);
    /// Trims the entries before `first` without a snapshot, if the client supports that.
    fn trim_applied(&mut self, _first: Index) {}
    fn close(self);
    /// Starts on an existing log and reads its snapshot, as the application would.
    fn start(disk: &SimFs) -> Result<(), String>;
    /// Follows the advice for an only copy that has lost synced data.
    fn accept_loss(disk: &SimFs) {
        internal::acknowledge_losses(Arc::new(disk.clone()), &options(), &[Self::GROUP]).unwrap();
    }
    /// Starts on a damaged log, fetches the damaged data from `peer`, and stops.
    fn start_and_fetch(_disk: &SimFs, _peer: &SimFs) -> Result<(), String> {
        Err("the client cannot fetch data".to_owned())
    }
}

/// Returns the id that every member has at `index`, which must be above 1.
pub(crate) fn id(index: Index) -> EntryId {
    EntryId::new(index, 2 + index / 15)
}

fn below(rng: &mut Rng, end: u64) -> u64 {
    rng.next_u64() % end
}

/// Writes the entries up to [`LAST`]. With `is_durable`, the state machine needs no snapshot.
fn write<C: Client>(rng: &mut Rng, is_durable: bool) -> SimFs {
    let disk = SimFs::new(rng.next_u64());
    let mut client = C::create(&disk);
    let mut index = 2;
    let mut commit = 1;
    let mut marked = 1;
    // The commit index may stop early, so that the later entries are only acknowledged.
    let commit_max = LAST - below(rng, LAST - COMMITTED);
    while index <= LAST {
        match below(rng, 16) {
            0 if index + 4 < commit_max => {
                marked = index + 4;
                commit = marked;
                index = marked + 1;
                client.install(id(marked));
            }
            1 | 2 if commit > marked => {
                marked = commit;
                client.take_snapshot(id(marked));
            }
            3..6 if is_durable && commit > marked => client.trim_applied(commit),
            _ => {
                commit = commit.max(index.saturating_sub(below(rng, 4))).min(commit_max);
                client.append(id(index), format!("command {index:02};").repeat(90), commit);
                index += 1;
            }
        }
    }
    client.close();
    disk.settle();
    disk
}

#[derive(Clone, Debug)]
enum Fault {
    Deleted,
    /// The length is odd, because a segment of whole pages can pass for an earlier state.
    Truncated(u64),
    ZeroedPage(u64),
    FlippedBit(u64),
    /// A snapshot has the contents of this other one.
    Overwritten(String),
}

fn faults(disk: &SimFs, rng: &mut Rng) -> Vec<(Dir, String, Fault)> {
    let mut all = Vec::new();
    for dir in [Dir::Root, Dir::Snapshots] {
        for name in disk.names(dir).into_iter().filter(|name| name != "LOCK") {
            let bytes = disk.read_file(dir, &name).unwrap();
            let used: Vec<u64> = (0..).zip(bytes).filter(|it| it.1 != 0).map(|it| it.0).collect();
            let mut offset = || used[rng.below(used.len())];
            let mut faults = vec![Fault::Deleted, Fault::Truncated((offset() | 1).max(3) - 2)];
            let mut pages: Vec<_> = used.iter().map(|at| at / PAGE * PAGE).collect();
            pages.dedup();
            for page in pages {
                faults.extend([Fault::ZeroedPage(page), Fault::FlippedBit(offset())]);
            }
            let others = disk.names(Dir::Snapshots).into_iter().filter(|other| *other != name);
            faults.extend(others.filter(|_| dir == Dir::Snapshots).map(Fault::Overwritten));
            all.extend(faults.into_iter().map(|fault| (dir, name.clone(), fault)));
        }
    }
    all
}

fn damaged(intact: &SimFs, (dir, name, fault): &(Dir, String, Fault)) -> SimFs {
    let disk = intact.kill_image();
    let len = disk.read_file(*dir, name).unwrap().len() as u64;
    match fault {
        Fault::Deleted => disk.remove_file(*dir, name),
        Fault::Truncated(len) => disk.truncate_file(*dir, name, *len),
        Fault::ZeroedPage(at) => disk.zero(*dir, name, *at..len.min(at + PAGE)),
        Fault::FlippedBit(at) => disk.flip_bit(*dir, name, *at, 0),
        Fault::Overwritten(other) => {
            disk.write_file(*dir, name, &disk.read_file(*dir, other).unwrap());
        }
    }
    disk
}

/// Opens the client's log in a copy of `disk`.
fn open<C: Client>(disk: &SimFs) -> hardlog::Result<Log> {
    let fs = Arc::new(disk.kill_image());
    match C::GROUP {
        None => Ok(Log::open_on(fs, options())?.0),
        Some(key) => Groups::open_on(fs, options())?.0.get(key),
    }
}

/// Repairs the directory if it is damaged, and then each group that needs its own repair. Returns
/// the plan that selected the client's log, if there was one.
fn repair<C: Client>(disk: &SimFs, replica: Option<&SimFs>) -> Result<Option<Plan>, String> {
    let mut report = inspect_or_refuse(disk)?;
    let mut next =
        (report.outcome() == Outcome::Damaged || report.vote_maybe_lost()).then_some(None);
    let mut plans: Vec<Plan> = Vec::new();
    while let Some(group) = next {
        assert!(plans.iter().all(|plan| plan.group != group), "{report} after {plans:?}");
        let replica = replica.map(|disk| disk as &dyn Fs);
        let request = RepairOptions { replica, ..RepairOptions::default() }.for_group(group);
        let plan = request.plan(disk).unwrap();
        assert_eq!((plan.outcome, verdict(&plan.report)), (report.outcome(), verdict(&report)));
        assert_checks_agree(disk, &report, C::GROUP);
        if let Some(why) = plan.hopeless {
            return Err(why);
        }
        let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
        let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
        report = request.apply(&(Arc::new(disk.clone()) as _), &how).unwrap().report;
        assert_eq!(verdict(&report), verdict(&verify(disk)), "{report} after {plan:?}");
        plans.push(plan);
        next = match report.only_copy_step() {
            Some(OnlyCopyStep::Repair(group)) if C::GROUP.is_some() => Some(group),
            _ => None,
        };
    }
    assert_ne!(report.outcome(), Outcome::Damaged, "{report} after {plans:?}");
    assert_checks_agree(disk, &report, C::GROUP);
    Ok(plans.into_iter().find(|plan| plan.group == C::GROUP))
}

/// Returns the exit code of a directory's backup, and its advice.
fn verdict(report: &VerifyReport) -> (u8, Advice) {
    (report.outcome_as_copy().code(), report.advice())
}

/// Asserts that a quick check, a backup, its restore and an export of the log `key` say the same of
/// `disk` as the `full` verification, except that the quick one may miss damage.
fn assert_checks_agree(disk: &SimFs, full: &VerifyReport, key: Option<u64>) {
    let quick = inspect::verify(disk, VerifyOptions::new().quick(true), &mut |_| {}).unwrap();
    let is_damaged = |report: &VerifyReport| report.outcome_as_copy() == Outcome::Damaged;
    if full.outcome() != Outcome::Damaged || is_damaged(&quick) {
        assert_eq!(is_damaged(&quick), is_damaged(full), "{quick}, but in full {full}");
    }
    if full.outcome() != Outcome::Damaged {
        assert_eq!(quick.advice(), full.advice(), "{quick}, but in full {full}");
    }
    let saved = SimFs::new(0);
    let copy = backup(disk, &saved, &mut |_| {}).unwrap().report;
    let restored = restore(&saved, &SimFs::new(0), &mut |_| {}).unwrap().report;
    for other in [copy, restored] {
        assert_eq!(is_damaged(&other), is_damaged(full), "a copy is {other}, but the log {full}");
    }
    let is_incomplete = !is_export_complete(disk, key);
    assert!(is_damaged(full) || !is_incomplete, "the export is incomplete, but the log {full}");
    assert!(
        is_incomplete || !full.has_lost_data(key),
        "the export is complete, but the log {full}"
    );
}

/// Reads the entries of the log `key` as an export does.
fn is_export_complete(disk: &SimFs, key: Option<u64>) -> bool {
    let Ok(view) = LiveEntries::of_group(disk, key) else { return false };
    let mut is_complete = !view.report().has_lost_data(key);
    let read = view.entries(disk, 0..=Index::MAX, &mut |item| {
        is_complete &= matches!(item, LiveItem::Entry(entry) if entry.sound);
        ControlFlow::Continue(())
    });
    is_complete && read.is_ok()
}

/// Returns the last entry that must survive `fault` without a replica: one whose batch precedes the
/// damage.
fn last_before<C: Client>(intact: &SimFs, (dir, name, fault): &(Dir, String, Fault)) -> Index {
    let at = match *fault {
        Fault::Truncated(at) | Fault::ZeroedPage(at) | Fault::FlippedBit(at) => at,
        Fault::Deleted | Fault::Overwritten(_) => 0,
    };
    let mut last = 0;
    let view = LiveEntries::of_group(intact, C::GROUP).unwrap();
    let (first, _) = view.span().unwrap_or_default();
    let each = &mut |item: LiveItem<'_>| match item {
        LiveItem::Entry(it) if (&segment_name(it.segment), it.offset) <= (name, at) => {
            // This batch may be the damaged one.
            last = it.id.index.saturating_sub(1);
            ControlFlow::Continue(())
        }
        _ => ControlFlow::Break(()),
    };
    view.entries(intact, 0..=LAST, each).unwrap();
    if *dir == Dir::Root && last >= first { last } else { 0 }
}

fn inspect_or_refuse(disk: &SimFs) -> Result<VerifyReport, String> {
    let has_segment = disk.names(Dir::Root).iter().any(|name| name.ends_with(".wal"));
    has_segment.then(|| verify(disk)).ok_or_else(|| "no segment is left".to_owned())
}

/// Asserts that each of `entries` is in `log`, or that the operator has been told of its loss.
fn assert_kept_or_named(entries: &[Entry], log: &Log, plan: Option<&Plan>) {
    let loss = plan.and_then(|plan| plan.loss).map(|loss| loss.first);
    let lost_from = loss.into_iter().chain(log.maybe_lost()).min().unwrap_or(Index::MAX);
    let covered = log.snapshot_mark().map_or(0, |mark| mark.id.index);
    let trimmed = plan.and_then(|plan| plan.trimmed?.last).unwrap_or(0);
    for entry in entries {
        match log.at(entry.index()) {
            Ok(found) => assert_eq!(found, *entry),
            Err(_) if !(covered.max(trimmed) + 1..lost_from).contains(&entry.index()) => {}
            Err(error) => panic!("entry {} is lost silently: {error}, {plan:?}", entry.index()),
        }
    }
    assert!(loss.is_none() || log.data_loss() >= Some(DataLoss::SyncedData), "{plan:?}");
}

fn entries_of(log: &Log) -> Vec<Entry> {
    log.entries(log.first_log_index()..LAST + 1, u64::MAX).map(Result::unwrap).collect()
}

/// Follows the advice to start a node that repairs itself, if the verification gives it.
fn check_fetch<C: Client>(intact: &SimFs, fault: &(Dir, String, Fault), peer: &SimFs) {
    let disk = damaged(intact, fault);
    if !inspect_or_refuse(&disk).is_ok_and(|report| report.advice() == Advice::StartAndFetch) {
        return;
    }
    C::start_and_fetch(&disk, &peer.kill_image()).unwrap();
    let report = verify(&disk);
    assert!(matches!(report.advice(), Advice::Start | Advice::StartWithoutVoting), "{report}");
    assert_kept_or_named(
        &entries_of(&open::<C>(intact).unwrap()),
        &open::<C>(&disk).unwrap(),
        None,
    );
}

/// The copy that a repair may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replica {
    None,
    Peer,
    Backup,
}

fn check<C: Client>(intact: &SimFs, fault: &(Dir, String, Fault), peer: &SimFs, kind: Replica) {
    let original = open::<C>(intact).unwrap();
    let entries = entries_of(&original);
    let marked = original.snapshot_mark().map(|mark| mark.id.index);
    let needs_snapshot = marked.is_some_and(|index| index + 1 >= original.first_log_index());
    let replica = match kind {
        Replica::None => None,
        Replica::Peer => Some(peer),
        Replica::Backup => Some(intact),
    };
    let disk = damaged(intact, fault);
    let plan = match repair::<C>(&disk, replica) {
        Ok(plan) => plan,
        // Only a replica can make up for a snapshot, and nothing for the only header.
        Err(why) if why.starts_with("no segment") => return,
        Err(why) => {
            let is_excused = needs_snapshot || fault.0 != Dir::Snapshots;
            return assert!(is_excused && replica.is_none() && why.contains("snapshot"), "{why}");
        }
    };
    let log = open::<C>(&disk).unwrap();
    assert_kept_or_named(&entries, &log, plan.as_ref());
    if let (Replica::None, kept @ 1..) = (kind, last_before::<C>(intact, fault)) {
        // A lost trim may have released the first entries. The plan must then offer to repeat it.
        let offered = plan.as_ref().and_then(|plan| plan.usable_from);
        let repeats_trim = offered.is_some_and(|first| first <= original.first_log_index() + 1);
        assert!(
            log.next_log_index() > kept || repeats_trim,
            "entry {kept} precedes the damage: {plan:?}"
        );
    }
    let loss = log.data_loss();
    let has_all = kind == Replica::Backup || kind == Replica::Peer && C::GROUP.is_none();
    if has_all && loss != Some(DataLoss::Vote) {
        assert_eq!(plan.as_ref().and_then(|plan| plan.loss), None, "{plan:?}");
    }
    if fault.0 == Dir::Snapshots {
        assert_eq!((log.next_log_index(), loss), (LAST + 1, None), "{plan:?}");
    }
    // The plan reports that the state machine cannot be rebuilt.
    let is_start_lost = plan.as_ref().is_some_and(|plan| plan.trimmed.is_some())
        && loss > Some(DataLoss::UnprovenTail)
        && log.snapshot_mark().is_none_or(|mark| mark.id.index + 1 < log.first_log_index());
    if verify(&disk).logs_with_loss().next().is_some() {
        C::accept_loss(&disk);
        let report = verify(&disk);
        assert!(report.outcome_as_copy().code() <= 1, "{report} after its loss was accepted");
    }
    // A group has no snapshot from which its state machine could be rebuilt anyway.
    if !is_start_lost || C::GROUP.is_some() {
        C::start(&disk).unwrap_or_else(|why| panic!("no start: {why}, after {plan:?}"));
    }
}

pub(crate) fn run<C: Client>() {
    let first = setting("HARDLOG_SEED", 0);
    let deadline = Instant::now() + Duration::from_secs(setting("HARDLOG_MATRIX_SECONDS", 0));
    // Groups have longer logs and a further kind of replica.
    let count = if C::GROUP.is_some() { budget(1, 4) } else { budget(2, 6) };
    let seeds = (first..).take_while(|it| *it < first + count || Instant::now() < deadline);
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let intact = write::<C>(&mut rng, seed % 2 == 1);
        let replica = write::<C>(&mut rng, false);
        eprintln!("seed {seed}");
        assert_sound([&intact, &replica]);
        C::start(&intact.kill_image()).unwrap();
        let can_fetch = verify(&intact).is_raft_node();
        for fault in faults(&intact, &mut rng) {
            let kinds = [Replica::None, Replica::Peer].into_iter();
            for kind in kinds.chain(C::GROUP.map(|_| Replica::Backup)) {
                eprintln!("seed {seed}: {fault:?}, replica: {kind:?}");
                check::<C>(&intact, &fault, &replica, kind);
            }
            if can_fetch {
                eprintln!("seed {seed}: {fault:?}, repair from peers");
                check_fetch::<C>(&intact, &fault, &replica);
            }
        }
    }
}
