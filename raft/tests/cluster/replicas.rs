//! Runs `hardlog::internal::diff` on the directories of simulated clusters, captured when fault
//! injection ended. It must report no violation of Raft's guarantees. If one entry is forged, it
//! must report the index, the terms and the violated property.

use std::{ops::ControlFlow, sync::Arc};

use hardlog::{
    Entry, HardState, Log, Options,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{Code, LiveEntries, LiveItem, Outcome},
    internal::{Conflict, DiffReport, diff},
};
use hardlog_effort::{budget, is_full};
use hardlog_raft::internal::sim::play::{RunOptions, run};

/// Runs `seed` and returns each node's file system.
fn disks(seed: u64) -> Vec<SimFs> {
    let outcome = run(seed, &RunOptions { disks: true, ..RunOptions::default() });
    assert_eq!(outcome.breach, None, "seed {seed}");
    let lay = |(id, files): (u64, Vec<(String, Vec<u8>)>)| {
        let fs = SimFs::new(id);
        fs.make_dirs().expect("the directories should be created");
        let is_of_log = |path: &str| path != "LOCK" && !path.starts_with("healing/");
        for (path, bytes) in files.into_iter().filter(|(path, _)| is_of_log(path)) {
            let (dir, name) = path.split_once('/').unwrap_or(("", &path));
            let dir = Dir::ALL
                .into_iter()
                .find(|known| known.name() == dir)
                .expect("the directory name should be known");
            fs.write_file(dir, name, &bytes);
        }
        fs
    };
    outcome.disks.into_iter().map(lay).collect()
}

fn compare(all: &[SimFs]) -> DiffReport {
    let all: Vec<&dyn Fs> = all.iter().map(|fs| fs as &dyn Fs).collect();
    diff(&all, None, &[]).expect("the logs should be comparable")
}

/// Returns whether `fs` holds a log. A node may have crashed before it created one.
fn is_log(fs: &SimFs) -> bool {
    LiveEntries::new(fs).is_ok_and(|window| window.report().summary.window.is_some())
}

/// Returns whether all entries are intact. A faulty entry would differ from its copy in `forged`.
fn is_intact(fs: &SimFs) -> bool {
    let Ok(window) = LiveEntries::new(fs) else { return false };
    let mut sound = window.report().outcome().code() <= Outcome::Heals.code();
    let read = window.entries(fs, 0..=u64::MAX, &mut |row| {
        sound &= matches!(row, LiveItem::Entry(entry) if entry.sound);
        ControlFlow::Continue(())
    });
    sound && read.is_ok()
}

#[test]
fn the_directories_of_clusters_under_faults_are_consistent() {
    let (mut compared, mut trailing, mut differing, mut damaged) = (0, 0, 0, 0);
    for seed in 0..budget(2, 150) {
        let all: Vec<SimFs> = disks(seed).into_iter().filter(is_log).collect();
        if all.len() < 2 {
            continue;
        }
        let report = compare(&all);
        assert!(report.is_consistent(), "seed {seed}: {:#?}", report.findings);
        let ends: Vec<_> = report.replicas.iter().map(|replica| replica.span).collect();
        compared += report.compared;
        trailing += u32::from(ends.windows(2).any(|pair| pair[0] != pair[1]));
        differing += report.differences.len();
        damaged += usize::from(report.outcome().code() > Outcome::Heals.code());
    }
    println!(
        "{compared} indexes; {trailing} clusters trail, {differing} pairs differ, {damaged} damaged"
    );
    assert!(compared > 0, "no cluster had two logs to compare");
    let is_varied = compared > 1000 && trailing > 20 && differing > 3;
    assert!(is_varied || !is_full(), "{compared} {trailing} {differing}");
}

/// Returns a copy of the log in which `change` was applied to the entry at `index`.
fn forged(fs: &SimFs, index: u64, change: impl Fn(&mut Entry)) -> SimFs {
    let window = LiveEntries::new(fs).expect("the log should open");
    let summary = &window.report().summary;
    let (first, _) = summary.window.expect("the index range should be known");
    let forged = SimFs::new(99);
    let options = Options::new().background(false);
    let mut log =
        Log::create_on(Arc::new(forged.clone()), options).expect("the log should be created");
    log.reset(first, summary.prev).expect("the reset should succeed");
    // `reset` marks the entries before `first` as committed, so keep its commit index for now.
    let commit = log.hard_state().commit;
    log.save_hard_state(HardState { commit, ..summary.hard_state })
        .expect("the hard state should be saved");
    window
        .entries(fs, 0..=u64::MAX, &mut |row| {
            let LiveItem::Entry(found) = row else { panic!("{row:?}") };
            let mut entry = Entry { id: found.id, payload: found.payload.to_vec().into() };
            if entry.id.index == index {
                change(&mut entry);
            }
            log.append(&[entry]).expect("the append should succeed");
            ControlFlow::Continue(())
        })
        .expect("the entries should be readable");
    log.save_hard_state(summary.hard_state).expect("the commit index should be saved");
    log.close().expect("the log should close");
    forged
}

/// Returns `(index, term, next term)` for the last entry of each term, within the committed range
/// that all logs hold.
fn ends_of_terms(all: &[SimFs]) -> Vec<(u64, u64, u64)> {
    let mut ends = Vec::new();
    let windows: Vec<LiveEntries> =
        all.iter().map(|fs| LiveEntries::new(fs).expect("the log should open")).collect();
    let both = |pick: fn(&LiveEntries) -> u64| windows.iter().map(pick).collect::<Vec<u64>>();
    let low = both(|window| window.span().map_or(u64::MAX, |span| span.0)).into_iter().max();
    let high = both(|window| {
        let commit = window.report().summary.hard_state.commit;
        window.span().map_or(0, |span| span.1.min(commit))
    });
    let Some((low, high)) = low.zip(high.into_iter().min()) else { return ends };
    let mut before: Option<(u64, u64)> = None;
    let _ = windows[0].entries(&all[0], low..=high, &mut |row| {
        if let LiveItem::Entry(entry) = row {
            if let Some((index, term)) = before.filter(|(_, term)| *term < entry.id.term) {
                ends.push((index, term, entry.id.term));
            }
            before = Some((entry.id.index, entry.id.term));
        }
        ControlFlow::Continue(())
    });
    ends
}

#[test]
fn diff_reports_a_forged_entry_with_its_terms_and_the_violated_property() {
    let mut forgeries = 0;
    for seed in 0..150 {
        let mut all: Vec<SimFs> =
            disks(seed).into_iter().filter(is_log).filter(is_intact).collect();
        all.truncate(2);
        let ends = if all.len() < 2 { Vec::new() } else { ends_of_terms(&all) };
        let Some(&(index, term, next)) = ends.first() else { continue };
        // Skip logs whose tails already differ, because the forgery must be the only difference.
        if !compare(&all).differences.is_empty() {
            continue;
        }
        forgeries += 1;

        let bytes = forged(&all[1], index, |entry| entry.payload = "forged".into());
        let report = compare(&[all[0].clone(), bytes]);
        let difference = &report.differences[0];
        assert_eq!((difference.index, difference.last), (index, index), "seed {seed}");
        assert_eq!(difference.breaks, Some(Conflict::Bytes(index)), "seed {seed}");
        assert_eq!((report.findings[0].code, report.outcome()), (Code::W601, Outcome::Damaged));
        let detail = &report.findings[0].detail;
        assert!(detail.contains(&format!("entry {index} has the same term")), "{detail}");
        assert!(detail.contains(&format!("term {term} in")), "{detail}");

        let other = forged(&all[1], index, |entry| entry.id.term = next);
        let report = compare(&[all[0].clone(), other]);
        let difference = &report.differences[0];
        assert_eq!(difference.index, index, "seed {seed}");
        assert_eq!(difference.breaks, Some(Conflict::Committed(index)), "seed {seed}");
        let detail = &report.findings[0].detail;
        assert!(
            detail.contains(&format!("both logs record entry {index} as committed")),
            "{detail}"
        );
        assert!(detail.contains(&format!("term {term} in")), "{detail}");
        assert!(detail.contains(&format!("term {next} in")), "{detail}");
        if !is_full() {
            return;
        }
    }
    assert!(forgeries > 10, "{forgeries} clusters had an entry to forge");
}
