//! Verification and open must agree about the same files.

use super::*;
use crate::{
    Error, RecoveryReport,
    fs::sim::{Model, Rng},
    segment::verdict::Verdict,
};

fn open(fs: &SimFs) -> crate::Result<RecoveryReport> {
    Log::open_on(Arc::new(fs.clone()), options()).map(|(_, report)| report)
}

/// Asserts that verification and open agree. Returns the outcome and whether the log opens.
fn compare(fs: &SimFs, what: &str) -> (Outcome, bool) {
    let report = verify_fully(fs);
    let quick = verify(fs, VerifyOptions::new().quick(true), &mut |_| {}).expect("verify the log");
    let outcome = report.outcome();
    let opened = open(&fs.kill_image());
    let details = || format!("{what}: {report}\n{:#?}\n{opened:?}", report.findings);
    match &opened {
        Ok(opened) => {
            // A quick verification reads what an open reads: only the newest segment's payloads.
            let found = quick.findings.iter().filter(|f| f.severity == Severity::Error);
            let strict: Vec<_> =
                found.filter(|f| !matches!(f.code, Code::W403 | Code::W404 | Code::W504)).collect();
            assert!(strict.is_empty(), "open succeeds despite errors: {strict:?} {}", details());
            assert_eq!(report.summary.window, Some(opened.window), "{}", details());
            assert_eq!(report.summary.maybe_lost, opened.maybe_lost, "{}", details());
            assert_eq!(report.summary.log_id, Some(opened.log_id), "{}", details());
            let torn = report.findings.iter().any(|f| f.code == Code::W101);
            assert_eq!(torn, opened.verdict == Some(Verdict::Unproven), "{}", details());
            // Both must report the same missing markers with the same evidence.
            let missing = quick.findings.iter().filter(|f| f.code == Code::W102);
            let mut from_verify: Vec<_> =
                missing.map(|f| (f.file.clone(), f.offset, f.len, f.evidence)).collect();
            let from_open = opened.missing_markers.iter();
            let mut from_open: Vec<_> = from_open
                .map(|m| (m.file.clone(), m.from, m.to - m.from, Some(m.evidence)))
                .collect();
            from_verify.sort_by_key(|m| (m.0.clone(), m.1));
            from_open.sort_by_key(|m| (m.0.clone(), m.1));
            assert_eq!(from_open, from_verify, "{}", details());
        }
        Err(Error::Corrupt(_)) => {
            assert_eq!(outcome, Outcome::Damaged, "an open refuses: {}", details());
        }
        Err(Error::NewerFormat { .. }) => {
            assert_eq!(outcome, Outcome::NewerFormat, "{}", details())
        }
        Err(e) => panic!("{e}: {}", details()),
    }
    (outcome, opened.is_ok())
}

/// Runs a short workload of appends, votes, a truncation and a trim, without closing the log.
fn history(fs: &SimFs) -> crate::Result<()> {
    let mut log = Log::create_on(Arc::new(fs.clone()), options().segment_size(32 << 10))?;
    log.save_hard_state(HardState { term: 1, vote: Some(2), commit: 0 })?;
    for at in (1..101).step_by(4) {
        log.append(&entries(at..at + 4, 1))?;
        if at % 3 == 0 {
            log.sync()?;
        }
    }
    log.save_hard_state(HardState { term: 2, vote: None, commit: 80 })?;
    log.trim_tail(95)?;
    log.append(&entries(95..99, 2))?;
    log.trim_prefix(20)?;
    log.reclaim()?;
    log.append(&entries(99..104, 2)).map(drop)
}

#[test]
fn after_a_power_cut_verify_finds_no_damage_and_agrees_with_open() {
    let mut count = 0;
    let mut torn = 0;
    for (seed, model) in [(40, Model::Journal), (41, Model::Strict)] {
        let whole = SimFs::new(seed);
        history(&whole).expect("has power");
        let ops = whole.ops();
        for cut in (ops / 3..ops).step_by(budget(17, 3)) {
            let fs = SimFs::new(seed);
            fs.cut_at(cut);
            assert!(history(&fs).is_err(), "the power was cut");
            let mut rng = Rng::new(cut);
            for image in fs.crash_images(model, 6, &mut rng) {
                if image.harmed.is_some() || list_files(&image.fs).is_err() {
                    continue;
                }
                let (outcome, opens) = compare(&image.fs, &format!("seed {seed}, cut at {cut}"));
                assert!(opens && outcome.code() <= 1, "seed {seed}, cut at {cut}: {outcome:?}");
                torn += u32::from(outcome == Outcome::Heals);
                count += 1;
            }
        }
    }
    let is_enough = count > budget(25, 150) && torn > budget(1, 10);
    assert!(is_enough, "only {count} states, {torn} of them torn");
}

#[test]
fn verify_and_open_agree_under_random_corruption() {
    let undamaged = healthy(42);
    let names = undamaged.names(Dir::Root);
    let mut damaged = 0;
    for round in 0..budget(40, 400_u64) {
        let fs = undamaged.kill_image();
        let name = &names[usize::try_from(round).expect("the value fits in usize") % names.len()];
        let Some(bytes) = fs.read_file(Dir::Root, name) else { continue };
        if bytes.is_empty() {
            continue;
        }
        let len = bytes.len() as u64;
        let mut rng = Rng::new(round);
        let at = rng.below(bytes.len()) as u64;
        match round % 5 {
            0 | 1 => fs.flip_bit(Dir::Root, name, at, 5),
            2 => fs.zero(Dir::Root, name, at / 512 * 512..(at / 512 * 512 + 512).min(len)),
            3 => fs.garble(Dir::Root, name, at..(at + 700).min(len), round),
            _ => fs.truncate_file(Dir::Root, name, at),
        }
        let (outcome, _) = compare(&fs, &format!("round {round}: {name} at {at}"));
        damaged += u32::from(outcome == Outcome::Damaged);
    }
    assert!(damaged > budget(3, 40), "only {damaged} rounds did any damage");
}

/// Zeroes markers one at a time, in the newest and in sealed segments. Open and verification must
/// report the same location and evidence.
#[test]
fn verify_and_open_report_the_same_missing_markers() {
    let undamaged = SimFs::new(44);
    let mut log = Log::create_on(Arc::new(undamaged.clone()), options()).expect("create the log");
    for term in 1..200 {
        if term == 190 {
            log.rotate_now().expect("rotate the segment");
        }
        log.save_hard_state(HardState { term, vote: Some(1), commit: 0 })
            .expect("save the hard state");
        let next = log.next_log_index();
        log.append(&entries(next..next + 3, term)).expect("append the entries");
        log.sync().expect("sync the log");
    }
    log.close().expect("close cleanly");
    for name in undamaged.names(Dir::Root).into_iter().filter(|name| name.ends_with(".idx")) {
        undamaged.remove_file(Dir::Root, &name);
    }
    let mut markers = Vec::new();
    dump(&undamaged, &DumpOptions::default(), &mut |row| {
        if let DumpRow::Batch(batch) = row
            && batch.kind == BatchKind::Marker
        {
            markers.push((batch.segment, batch.offset, batch.len));
        }
        std::ops::ControlFlow::Continue(())
    })
    .expect("dump the log");
    let newest = markers.last().expect("the list is not empty").0;
    let mut missing_counts = [0; 2];
    let step = budget(29, 3);
    let newest_step = budget(2, 1);
    let chosen = |(at, marker): &(usize, (u64, u64, u64))| {
        at % if marker.0 == newest { newest_step } else { step } == 0
    };
    for (_, (segment, offset, len)) in markers.into_iter().enumerate().filter(chosen) {
        let fs = undamaged.kill_image();
        fs.zero(Dir::Root, &segment_name(segment), offset..offset + len);
        let what = format!("marker at {offset} of {segment}");
        compare(&fs, &what);
        let report = open(&fs.kill_image());
        let missing = report.map(|report| report.missing_markers).unwrap_or_default();
        assert!(missing.iter().all(|m| m.file.ends_with(segment_name(segment))), "{what}");
        missing_counts[usize::from(segment == newest)] += missing.len();
    }
    assert!(missing_counts.iter().all(|count| *count > budget(1, 3)), "{missing_counts:?}");
}
