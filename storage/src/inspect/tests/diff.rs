//! Comparison of replicas: harmless differences and violations of Raft's safety properties.

use std::io::Write;

use hardlog_effort::payloads::Payloads;

use super::*;
use crate::{
    Batch, Class, EntryId,
    internal::{Client, Doubt},
};

/// Returns a log with entries of the given terms, starting at index 1, and this commit index.
fn replica(seed: u64, terms: &[u64], commit: u64) -> SimFs {
    written(seed, terms, commit, |index, term| format!("{index} of term {term}"))
}

fn written<B: Into<bytes::Bytes>>(
    seed: u64,
    terms: &[u64],
    commit: u64,
    bytes: impl Fn(u64, u64) -> B,
) -> SimFs {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).expect("create the log");
    for (at, &term) in (1..).zip(terms) {
        log.append(&[Entry::new(at, term, bytes(at, term))]).expect("append the entries");
    }
    let term = terms.last().copied().unwrap_or(1);
    log.save_hard_state(HardState { term, vote: None, commit }).expect("save the hard state");
    log.close().expect("close cleanly");
    fs
}

fn compare(all: &[&SimFs]) -> DiffReport {
    let all: Vec<&dyn Fs> = all.iter().map(|fs| *fs as &dyn Fs).collect();
    diff(&all, None, &[]).expect("compare the logs")
}

#[test]
fn lagging_replicas_and_divergent_uncommitted_tails_are_consistent() {
    let a = replica(1, &[1, 1, 1, 2, 2, 3, 3, 3], 6);
    let b = replica(2, &[1, 1, 1, 2, 2, 3], 6);
    let c = replica(3, &[1, 1, 1, 2, 2, 2, 2], 5);
    let report = compare(&[&a, &b, &c]);
    assert!(report.is_consistent() && report.outcome() == Outcome::Clean, "{report:#?}");
    assert_eq!(report.common, Some((1, 5)));
    assert_eq!(report.compared, 7);
    let pairs: Vec<_> = report.differences.iter().map(|d| (d.replicas, d.index, d.last)).collect();
    assert_eq!(pairs, [((0, 2), 6, 7), ((1, 2), 6, 6)]);
    assert!(report.findings.iter().all(|f| (f.code, f.severity) == (Code::W602, Severity::Note)));
}

#[test]
fn a_forged_payload_breaks_log_matching() {
    let terms = [1, 1, 2, 2, 2];
    let a = replica(4, &terms, 5);
    let b = written(5, &terms, 5, |index, term| {
        if index == 3 { "forged".to_owned() } else { format!("{index} of term {term}") }
    });
    let report = compare(&[&a, &b]);
    assert_eq!(report.outcome(), Outcome::Damaged);
    let difference = &report.differences[0];
    assert_eq!((difference.index, difference.breaks), (3, Some(Conflict::Bytes(3))));
    assert_eq!((report.findings[0].code, report.common), (Code::W601, Some((1, 2))));
}

#[test]
fn a_forged_term_is_detected_by_a_later_matching_entry() {
    // Nothing is committed, so only Log Matching reveals the violation.
    let a = replica(6, &[1, 2, 2, 4, 4], 0);
    let b = replica(7, &[1, 2, 3, 4, 4], 0);
    let report = compare(&[&a, &b]);
    assert_eq!(report.differences[0].breaks, Some(Conflict::Behind(4)), "{report:#?}");
    assert_eq!(
        (report.findings[0].code, report.findings[0].severity),
        (Code::W602, Severity::Error)
    );
    assert_eq!(report.outcome(), Outcome::Damaged);
    let detail = &report.findings[0].detail;
    assert!(detail.contains("term 2 in") && detail.contains("term 3 in"), "{detail}");
}

#[test]
fn different_committed_entries_break_state_machine_safety() {
    let a = replica(8, &[1, 1, 2, 2], 4);
    let b = replica(9, &[1, 1, 2, 3], 4);
    let report = compare(&[&a, &b]);
    assert_eq!(report.differences[0].breaks, Some(Conflict::Committed(4)));
    assert_eq!((report.findings[0].code, report.common), (Code::W601, Some((1, 3))));
}

#[test]
fn a_trimmed_log_is_compared_by_the_id_before_its_first_entry() {
    let a = replica(10, &[1, 1, 2, 2, 2], 5);
    let fresh = |prev_term| {
        let fs = SimFs::new(11);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).expect("create the log");
        log.reset(4, Some(EntryId::new(3, prev_term))).expect("reset the log");
        for at in 4..6 {
            log.append(&[Entry::new(at, 2, format!("{at} of term 2"))])
                .expect("append the entries");
        }
        log.save_hard_state(HardState { term: 2, vote: None, commit: 5 })
            .expect("save the hard state");
        log.close().expect("close cleanly");
        fs
    };
    assert!(compare(&[&a, &fresh(2)]).is_consistent());
    let report = compare(&[&a, &fresh(1)]);
    assert_eq!(report.differences[0].index, 3, "{report:#?}");
    assert!(!report.is_consistent());
}

#[test]
fn damaged_entries_are_skipped_and_counted_as_missing() {
    let (a, b) = (healthy(12), healthy(12));
    fs_garble(&b);
    let report = compare(&[&a, &b]);
    assert!(report.is_consistent(), "{report:#?}");
    assert!(report.replicas[1].missing > 0 && report.replicas[0].missing == 0);
    assert!(report.common.is_none_or(|(_, last)| last < 400), "{:?}", report.common);
    assert_eq!(report.outcome(), Outcome::Damaged);
    assert!(diff(&[&a as &dyn Fs], None, &[]).is_err());
}

#[test]
fn payloads_with_the_same_crc_are_compared_by_their_bytes() {
    for seed in 0..8 {
        let payloads = Payloads::colliding(seed);
        let terms = [seed % 2; 5];
        let a = written(1, &terms, 5, |index, _| payloads.distinct(index, 80));
        let b = written(2, &terms, 5, |index, _| payloads.distinct(index.min(4), 80));
        let report = compare(&[&a, &b]);
        assert_eq!(report.common, Some((1, 4)), "{payloads:?}");
        assert_eq!(report.differences[0].breaks, Some(Conflict::Bytes(5)));
    }
}

#[test]
fn a_damaged_payload_is_identical_to_no_other() {
    let intact = healthy(13);
    let damaged = intact.kill_image();
    // A quick verification does not read this segment.
    let file = segment_name(1);
    let bytes = damaged.read_file(Dir::Root, &file).expect("read the segment");
    let payload = &entries(7..8, 1)[0].payload;
    let at = bytes.windows(payload.len()).position(|it| it == payload).expect("find the entry");
    damaged.flip_bit(Dir::Root, &file, at as u64, 1);
    for other in [&intact, &damaged] {
        let report = compare(&[other, &damaged]);
        assert_eq!((report.common, report.replicas[1].missing), (Some((1, 6)), 1));
        assert!(report.is_consistent() && report.outcome() == Outcome::Damaged, "{report:#?}");
    }
}

fn edited(fs: SimFs, edit: impl FnOnce(&mut Log)) -> SimFs {
    let (mut log, _) = Log::open_on(Arc::new(fs.clone()), options()).expect("open the log");
    edit(&mut log);
    log.close().expect("close cleanly");
    fs
}

/// Returns a log that has nothing but a snapshot of entry 9.
fn installed(seed: u64, term: u64, state: &[u8]) -> SimFs {
    edited(replica(seed, &[], 0), |log| {
        let id = EntryId::new(9, term);
        let mut file = log.snapshots().begin(id, &seed.to_le_bytes()).expect("begin");
        file.write_all(state).expect("write the snapshot");
        let mark = file.commit().expect("commit the snapshot");
        log.write(Batch::new().mark_snapshot(mark).reset(10, Some(id))).expect("install it");
    })
}

#[test]
fn entries_that_a_replica_lacks_are_not_identical() {
    for term in [0, 1] {
        let [a, b] = [1, 2].map(|seed| replica(seed, &[term; 9], 9));
        let trimmed = edited(replica(3, &[term; 9], 9), |log| drop(log.trim_prefix(5)));
        assert_eq!(compare(&[&a, &b, &trimmed]).common, Some((5, 9)));
        let report = compare(&[&a, &b, &replica(4, &[], 0)]);
        assert_eq!((report.common, report.outcome()), (None, Outcome::Clean));

        // Only a term relates the snapshot to the others' entries.
        let report = compare(&[&a, &b, &installed(5, term, b"state")]);
        assert_eq!(report.common, None);
        assert_eq!(report.doubts, Vec::from_iter((term == 0).then_some(Doubt::Unrelated(0, 2))));
        assert_eq!(report.snapshots[0].equal, [[2]]);
    }
    let report = compare(&[&replica(1, &[1; 5], 5), &installed(2, 1, b"state")]);
    assert_eq!((report.compared, report.outcome()), (0, Outcome::Heals));
}

#[test]
fn snapshots_of_one_entry_are_compared_by_their_payloads() {
    let state = |number| Payloads::colliding(0).distinct(number, 100_000);
    for term in [0, 1] {
        let [a, b, c] =
            [(1, 1), (2, 2), (3, 1)].map(|(seed, it)| installed(seed, term, &state(it)));
        let report = compare(&[&a, &c]);
        assert_eq!(report.snapshots[0].equal, [[0, 1]]);
        assert_eq!(report.outcome(), Outcome::Clean);

        let report = compare(&[&a, &b, &c]);
        assert_eq!(report.snapshots[0].equal, [vec![0, 2], vec![1]]);
        assert_eq!(report.doubts, [Doubt::Snapshots(9)]);
        assert_eq!(report.outcome(), Outcome::Heals);

        let name = &report.replicas[2].report.snapshots[0].name;
        c.flip_bit(Dir::Snapshots, name, 50_000, 1);
        let report = compare(&[&a, &c]);
        assert_eq!((&report.snapshots[0].corrupt, report.outcome()), (&vec![1], Outcome::Damaged));
    }
}

#[test]
fn without_terms_the_commit_indexes_decide_what_a_difference_means() {
    // The commit indexes, the entries that differ, and the result.
    let cases = [
        ([3, 3], 4..=6, Outcome::Clean),
        ([6, 3], 4..=6, Outcome::Clean),
        ([3, 3], 4..=4, Outcome::Clean),
        ([4, 4], 4..=6, Outcome::Damaged),
        ([0, 0], 4..=6, Outcome::Heals),
        ([0, 0], 4..=5, Outcome::Damaged),
    ];
    for (commits, differing, outcome) in cases {
        let [a, b] = [0, 1].map(|at| {
            let owner = |index| if differing.contains(&index) { at } else { 0 };
            written(1, &[0; 6], commits[at], |index, _| format!("{index} of {}", owner(index)))
        });
        let report = compare(&[&a, &b]);
        assert_eq!((report.outcome(), report.common), (outcome, Some((1, 3))), "{report:#?}");
    }
}

#[test]
fn only_the_mark_of_openraft_excuses_different_payloads_or_moves_the_commit_index() {
    let log = |seed, terms: &[u64], client: Option<Client>| {
        let fs = SimFs::new(seed);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).expect("create the log");
        let committed = [3, terms[2], 0].map(u64::to_le_bytes).concat();
        let mut batch = Batch::new();
        batch.append((1..).zip(terms).map(|(at, term)| Entry::new(at, *term, seed.to_string())));
        batch.save_meta(1, Class::Promise, "vote").save_meta(2, Class::Ordered, committed);
        let mark = client.map(|it| it.mark(false)).unwrap_or_default();
        log.write(batch.save_meta(Client::SLOT, Class::Ordered, mark)).expect("write");
        log.close().expect("close cleanly");
        fs
    };
    let openraft = Some(Client::Openraft);
    let marked = log(1, &[1, 1, 1], openraft);
    for client in [None, Some(Client::RaftRs), openraft] {
        for other in [&marked, &log(1, &[1, 1, 1], client)] {
            let report = compare(&[other, &log(2, &[1, 1, 1], client)]);
            assert_eq!((report.is_consistent(), report.common), (client == openraft, None));
            assert_eq!(report.encoded_differently, if client == openraft { 3 } else { 0 });
            assert_eq!(report.doubts.contains(&Doubt::Encodings), client == openraft);
        }
    }
    let report = compare(&[&marked, &log(1, &[1, 1, 2], openraft)]);
    assert_eq!(report.differences[0].breaks, Some(Conflict::Committed(3)));
}

fn fs_garble(fs: &SimFs) {
    fs.garble(Dir::Root, &segment_name(2), 20_000..21_000, 3);
}
