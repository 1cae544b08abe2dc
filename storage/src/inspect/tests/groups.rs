//! Inspection of multi-group stores, including the attribution of damage to groups.

use std::{collections::BTreeMap, ops::ControlFlow};

use super::*;
use crate::{Groups, fs::sim::Rng};

/// The expected contents of each group by key: its first index, and each entry's term and payload.
pub(super) type ExpectedGroups = BTreeMap<u64, (u64, Vec<(u64, String)>)>;

fn payload(key: u64, index: u64, term: u64) -> String {
    format!(
        "{key} {index} {term} {}",
        "x".repeat(usize::try_from(index * 7 % 300).expect("the value fits in usize"))
    )
}

/// Returns a closed store after a random workload that includes rewrites, with its expected state.
pub(super) fn history(seed: u64) -> (SimFs, ExpectedGroups) {
    let fs = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).expect("create the store");
    let (mut rng, mut model) = (Rng::new(seed), ExpectedGroups::new());
    let mut logs = BTreeMap::new();
    for key in [7, 0, 900, 8] {
        logs.insert(key, groups.add(key).expect("add the group"));
        model.insert(key, (1, Vec::new()));
    }
    for round in 1..500_u64 {
        // Group 8 writes only at the start, so its entries pin old segments.
        let key = [7, 0, 900, if round < 40 { 8 } else { 7 }][rng.below(4)];
        let (log, (first, stored)) =
            (logs.get_mut(&key).expect("the group exists"), model.get_mut(&key).expect("too"));
        let next = *first + stored.len() as u64;
        match rng.below(24) {
            0 => {
                let from = next - (stored.len() as u64).min(3);
                log.trim_tail(from).expect("truncate the log");
                stored.truncate(usize::try_from(from - *first).expect("the value fits in usize"));
            }
            1 if key != 8 => {
                let to = next - (stored.len() as u64).min(5);
                log.trim_prefix(to).expect("trim the log");
                stored.drain(..usize::try_from(to - *first).expect("the value fits in usize"));
                *first = to;
            }
            2 => {
                let voted = HardState { term: round, vote: Some(key), commit: 0 };
                log.save_hard_state(voted).expect("save the hard state");
            }
            3 if round % 5 == 0 => groups.carry_now().expect("rewrite the live entries"),
            _ => {
                let term = 1 + round / 100;
                let text = payload(key, next, term);
                log.append(&[Entry::new(next, term, text.clone())]).expect("append the entries");
                stored.push((term, text));
            }
        }
        if round % 9 == 0 {
            log.sync().expect("sync the log");
        }
    }
    drop(logs);
    groups.close().expect("close cleanly");
    (fs, model)
}

fn window(fs: &SimFs, key: u64) -> (u64, Vec<(u64, String)>) {
    let window = LiveEntries::of_group(fs, Some(key)).expect("read the live entries");
    let (first, _) = window.report().summary.window.expect("the index range is known");
    let mut stored = Vec::new();
    window
        .entries(fs, 0..=u64::MAX, &mut |row| {
            let LiveItem::Entry(entry) = row else { panic!("group {key}: {row:?}") };
            assert!(
                entry.sound && entry.id.index == first + stored.len() as u64,
                "group {key}: {entry:?}"
            );
            stored.push((entry.id.term, String::from_utf8_lossy(entry.payload).into_owned()));
            ControlFlow::Continue(())
        })
        .expect("read the entries");
    (first, stored)
}

#[test]
fn every_group_is_healthy_and_holds_the_written_entries() {
    let mut reclaimed = 0;
    for seed in 0..budget(2, 12) {
        let (fs, model) = history(seed);
        let (full, quick) =
            (verify_fully(&fs), verify(&fs, VerifyOptions::new().quick(true), &mut |_| {}));
        let quick = quick.expect("verify the log");
        for report in [&full, &quick] {
            assert_eq!(
                report.outcome(),
                Outcome::Clean,
                "seed {seed}: {report}\n{:#?}",
                report.findings
            );
            assert!(report.groups.iter().all(|group| group.condition == Condition::Whole));
            assert!(report.groups.iter().all(|group| group.verified != report.quick));
            let windows = report.added().map(|group| (group.key.expect("added"), group.log.window));
            let wanted = model
                .iter()
                .map(|(&key, (first, stored))| (key, Some((*first, first + stored.len() as u64))));
            assert_eq!(windows.collect::<BTreeMap<_, _>>(), wanted.collect(), "seed {seed}");
        }
        for (&key, stored) in &model {
            assert_eq!(&window(&fs, key), stored, "seed {seed}, group {key}");
        }
        let oldest = full.segments.first().expect("the list is not empty").id;
        let needed = full.groups.iter().filter_map(|group| group.oldest).min();
        assert!(needed >= Some(oldest), "live entries are in existing segments");
        reclaimed += u64::from(oldest > 1);
        let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).expect("open the store");
        assert_eq!(groups.list().len(), model.len());
    }
    assert!(reclaimed > budget(0, 3), "segments were deleted in only {reclaimed} histories");
}

#[test]
fn a_corrupt_payload_affects_only_its_group() {
    let (undamaged, model) = history(3);
    let (_, stored) = &model[&900];
    let needle = &stored.last().expect("the list is not empty").1;
    let mut places = undamaged.names(Dir::Root).into_iter().filter_map(|name| {
        let bytes = undamaged.read_file(Dir::Root, &name)?;
        let at = bytes.windows(needle.len()).rposition(|window| window == needle.as_bytes())?;
        Some((name, at as u64))
    });
    let (name, at) = places.next_back().expect("the payload is in a segment");
    undamaged.flip_bit(Dir::Root, &name, at, 3);
    let report = verify_fully(&undamaged);
    assert_eq!(report.outcome(), Outcome::Damaged);
    let errors: Vec<_> = report.findings.iter().filter(|f| f.severity == Severity::Error).collect();
    assert_eq!(errors.len(), 1, "{errors:#?}");
    assert_eq!((errors[0].code, &*errors[0].groups), (Code::W202, &[Some(900)][..]));
    for group in &report.groups {
        let is_faulty = group.key == Some(900);
        assert_eq!(group.condition, if is_faulty { Condition::Lacking } else { Condition::Whole });
    }
}

#[test]
fn a_missing_file_names_the_groups_that_it_held() {
    let fs = SimFs::new(5);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).expect("create the store");
    let mut logs = groups.add_all([1, 2, 3]).expect("add the groups");
    for (round, key) in [(0, 0), (1, 1), (2, 0)] {
        for index in 1..4 {
            let index = index + 3 * (round / 2);
            logs[key].append(&entries(index..index + 1, 1)).expect("append the entries");
        }
        logs[key].rotate_now().expect("rotate the segment");
    }
    drop(logs);
    groups.close().expect("close cleanly");
    let report = verify_fully(&fs);
    assert_eq!(report.outcome(), Outcome::Clean, "{:#?}", report.findings);
    let stored =
        report.groups.iter().find(|group| group.key == Some(2)).and_then(|group| group.oldest);
    fs.remove_file(Dir::Root, &segment_name(stored.expect("it has entries")));
    fs.remove_file(Dir::Root, &index_name(stored.expect("it has entries")));
    let report = verify_fully(&fs);
    let missing =
        report.findings.iter().find(|finding| finding.code == Code::W301).expect("missing");
    assert_eq!(missing.groups, [Some(2)], "{:#?}", report.findings);
    assert_eq!(missing.indexes, Some((1, 3)));
    let corrupt = report.groups.iter().filter(|group| group.condition != Condition::Whole);
    assert_eq!(corrupt.map(|group| group.key).collect::<Vec<_>>(), [Some(2)]);
}

/// Opens a copy of the store and returns whether each group is corrupt, or `None` if it fails.
pub(super) fn opened(fs: &SimFs) -> Option<BTreeMap<Option<u64>, bool>> {
    let opened = Groups::open_on(Arc::new(fs.kill_image()), options());
    let (groups, report) = match opened {
        Ok(opened) => opened,
        Err(crate::Error::Corrupt(_)) => return None,
        Err(e) => panic!("{e}"),
    };
    let default_log =
        report.groups.iter().any(|group| group.key.is_none() && group.damage.is_some());
    let list = groups.list().into_iter().map(|group| (Some(group.key), group.damage.is_some()));
    Some(list.chain([(None, default_log)]).collect())
}

/// Damages a random file and returns a description of the damage.
fn damage_randomly(fs: &SimFs, round: u64) -> String {
    let mut rng = Rng::new(round);
    let names = fs.names(Dir::Root);
    let name = &names[rng.below(names.len())];
    let len = fs.read_file(Dir::Root, name).map_or(0, |bytes| bytes.len() as u64);
    if len == 0 {
        return String::new();
    }
    let at = rng.below(usize::try_from(len).expect("the value fits in usize")) as u64;
    match round % 6 {
        0 | 1 => fs.flip_bit(Dir::Root, name, at, 5),
        2 => fs.zero(Dir::Root, name, at / 512 * 512..(at / 512 * 512 + 512).min(len)),
        3 => fs.zero(Dir::Root, name, at / 4096 * 4096..(at / 4096 * 4096 + 4096).min(len)),
        4 => fs.garble(Dir::Root, name, at..(at + 700).min(len), round),
        _ => fs.remove_file(Dir::Root, name),
    }
    format!("round {round}: {name} at {at:#x}")
}

/// Set `HARDLOG_ROUNDS=N` to run more rounds.
#[test]
fn verify_and_open_agree_on_which_groups_are_corrupt() {
    let rounds = hardlog_effort::setting("HARDLOG_ROUNDS", budget(18, 60));
    let (mut stopped, mut refused, mut healthy) = (0, 0, 0);
    let undamaged: Vec<SimFs> = (0..4).map(|seed| history(seed).0).collect();
    for round in 0..rounds {
        let fs =
            undamaged[usize::try_from(round % 4).expect("the value fits in usize")].kill_image();
        let what = damage_randomly(&fs, round);
        let report =
            verify(&fs, VerifyOptions::new().quick(true), &mut |_| {}).expect("verify the log");
        let details = || format!("{what}: {report}\n{:#?}", report.findings);
        let Some(opened) = opened(&fs) else {
            refused += 1;
            assert_eq!(report.outcome(), Outcome::Damaged, "an open refuses all: {}", details());
            continue;
        };
        let corrupt = report.groups.iter().map(|g| (g.key, g.condition == Condition::Corrupt));
        assert_eq!(corrupt.collect::<BTreeMap<_, _>>(), opened, "{}", details());
        *if opened.values().any(|stopped| *stopped) { &mut stopped } else { &mut healthy } += 1;
    }
    println!(
        "{rounds} rounds: {healthy} healthy, {stopped} with corrupt groups, {refused} refused"
    );
    assert!(stopped > rounds / 20 && healthy > rounds / 4, "{stopped} and {healthy} of {rounds}");
}

/// Once an open has marked the group corrupt, the store no longer verifies as damaged.
#[test]
fn a_group_already_marked_corrupt_is_reported_as_a_note() {
    let (fs, _) = history(3);
    let groups =
        |fs: &SimFs| Groups::open_on(Arc::new(fs.clone()), options()).expect("open the store").0;
    let open = groups(&fs);
    let mut logs =
        [open.get(7).expect("the group exists"), open.get(900).expect("the group exists")];
    for round in 0..6 {
        let log = &mut logs[round % 2];
        let next = log.next_log_index();
        log.append(&entries(next..next + 1, 99)).expect("append the entries");
        log.sync().expect("sync the log");
    }
    drop(logs);
    open.close().expect("close cleanly");
    let mut last = None;
    let of = DumpOptions { group: Some(7), ..DumpOptions::default() };
    dump(&fs, &of, &mut |row| {
        if let DumpRow::Entry(entry) = row {
            last = Some((entry.segment, entry.offset));
        }
        ControlFlow::Continue(())
    })
    .expect("dump the log");
    let (segment, offset) = last.expect("the list is not empty");
    fs.flip_bit(Dir::Root, &segment_name(segment), offset + 9, 1);
    let found = verify_fully(&fs);
    assert_eq!(found.outcome(), Outcome::Damaged, "{:#?}", found.findings);
    let errors = found.findings.iter().filter(|finding| finding.severity == Severity::Error);
    assert!(errors.clone().all(|finding| finding.groups == [Some(7)]), "{:#?}", found.findings);
    assert!(errors.count() > 0);
    groups(&fs).close().expect("close cleanly");
    let found = verify_fully(&fs);
    assert_eq!(found.outcome(), Outcome::Heals, "{:#?}", found.findings);
    let w106 = found.findings.iter().find(|finding| finding.code == Code::W106).expect("W106");
    assert_eq!((w106.severity, &*w106.groups), (Severity::Warning, &[Some(7)][..]));
    let corrupt = found.groups.iter().filter(|group| group.condition == Condition::Corrupt);
    assert_eq!(corrupt.map(|group| group.key).collect::<Vec<_>>(), [Some(7)]);
}

#[test]
fn a_dump_shows_one_group_and_an_unknown_key_is_refused() {
    let (fs, model) = history(4);
    let mut dumped = 0;
    let options = DumpOptions { group: Some(8), ..DumpOptions::default() };
    let report = dump(&fs, &options, &mut |row| {
        match row {
            DumpRow::Entry(entry) => {
                assert!(entry.payload.starts_with(b"8 "), "{entry:?}");
                dumped += 1;
            }
            DumpRow::Damage(finding) => panic!("{finding}"),
            _ => {}
        }
        ControlFlow::Continue(())
    });
    let (first, stored) = &model[&8];
    assert_eq!(report.expect("dumps").summary.window, Some((*first, first + stored.len() as u64)));
    // The segments that held the original appends may have been deleted after a rewrite.
    assert!(dumped <= 60, "{dumped}");
    let unknown = verify(&fs, VerifyOptions::new().group(Some(5)), &mut |_| {});
    assert!(matches!(unknown, Err(crate::Error::Group { key: 5, .. })), "{unknown:?}");
    let single = verify(&healthy(1), VerifyOptions::new().group(Some(0)), &mut |_| {});
    assert!(matches!(single, Err(crate::Error::Group { key: 0, .. })), "{single:?}");
}

/// The successor's State attributes a gap at the end of a sealed segment. A second gap directly
/// after that State must not undo this.
#[test]
fn a_gap_after_the_successors_state_does_not_make_every_group_corrupt() {
    let fs = SimFs::new(5);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).expect("create the store");
    let mut logs = [1, 2, 3].map(|key| groups.add(key).expect("add the group"));
    for log in &mut logs {
        log.append(&entries(1..3, 1)).expect("append the entries");
        log.save_hard_state(HardState { term: 1, vote: None, commit: 0 }).expect("save the term");
    }
    logs[0].append(&entries(3..5, 1)).expect("append the entries");
    logs[0].rotate_now().expect("rotate the segment");
    logs[1].append(&entries(3..5, 1)).expect("append the entries");
    logs[1].append(&entries(5..7, 1)).expect("append the entries");
    drop(logs);
    groups.close().expect("close cleanly");

    let batches_of = |key| {
        let (options, mut all) = (DumpOptions { group: Some(key), ..Default::default() }, vec![]);
        let mut collect = |row: DumpRow<'_>| {
            if let DumpRow::Batch(batch) = row {
                all.push(batch);
            }
            ControlFlow::Continue(())
        };
        dump(&fs, &options, &mut collect).expect("dump the group");
        all
    };
    let (first, second) = (batches_of(1), batches_of(2));
    let last = first.iter().rfind(|row| row.kind == BatchKind::Batch).expect("group 1 wrote");
    let successor: Vec<_> = second.iter().filter(|row| row.segment > last.segment).collect();
    let [state, _marker, batch, ..] = successor[..] else { panic!("{successor:?}") };
    let sealed = segment_name(last.segment);
    let len = fs.read_file(Dir::Root, &sealed).expect("read the segment").len() as u64;
    fs.zero(Dir::Root, &sealed, last.offset..len);
    fs.remove_file(Dir::Root, &crate::layout::index_name(last.segment));
    let after_state = state.offset + state.len..batch.offset + batch.len;
    fs.zero(Dir::Root, &segment_name(state.segment), after_state);

    let report = verify_fully(&fs);
    let (_, opened) = Groups::open_on(Arc::new(fs.clone()), options()).expect("open the store");
    let corrupt = opened.groups.iter().filter(|group| group.damage.is_some());
    assert_eq!(corrupt.map(|group| group.key).collect::<Vec<_>>(), [Some(1), Some(2)]);
    let corrupt = report.groups.iter().filter(|group| group.condition == Condition::Corrupt);
    assert_eq!(corrupt.map(|group| group.key).collect::<Vec<_>>(), [Some(1), Some(2)]);
}
