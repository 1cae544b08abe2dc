//! Checks that the trace of a simulated run is complete, accurate and causally ordered.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use hardlog_effort::{budget, is_full};
use hardlog_raft::{
    internal::sim::{
        plan::Bug,
        play::{Outcome, RunOptions, run},
    },
    trace::{Event, EventKind, Reader, Role, Tracer},
};

/// The traced runs that the tests share, each with its seed.
static RUNS: LazyLock<Vec<(u64, Outcome, Vec<Event>)>> = LazyLock::new(|| {
    let run = |seed| {
        let (outcome, events) = traced(seed);
        (seed, outcome, events)
    };
    (500..budget(501, 540)).map(run).collect()
});

fn traced(seed: u64) -> (Outcome, Vec<Event>) {
    let outcome = run(seed, &RunOptions { events: true, text: true, ..RunOptions::default() });
    let reader = Reader::new(outcome.events.as_slice()).expect("the trace should have a header");
    assert_eq!(reader.header().seed, Some(seed));
    let events = reader.map(|event| event.expect("the event should parse")).collect();
    (outcome, events)
}

#[test]
fn traces_are_deterministic_and_tracing_does_not_affect_the_run() {
    for &(seed, ref first, ref events) in RUNS.iter().take(4) {
        assert!(events.len() > 100, "{} events", events.len());
        assert!(first.events == traced(seed).0.events, "seed {seed} is not deterministic");
        let silent = run(seed, &RunOptions::default());
        assert_eq!((silent.trace, silent.events.len()), (first.trace, 0));
    }
}

#[test]
fn event_numbers_are_consecutive_and_time_never_decreases() {
    for (_, _, events) in &*RUNS {
        for (number, event) in (1..).zip(events) {
            assert_eq!(event.number, number);
        }
        assert!(events.is_sorted_by_key(|event| event.at));
    }
}

#[test]
fn every_received_or_lost_message_was_sent_earlier() {
    let (mut arrived, mut lost) = (0, 0);
    for (seed, _, events) in &*RUNS {
        let mut sent = BTreeMap::new();
        for Event { node, what, .. } in events {
            match what {
                EventKind::Send(message) => {
                    let before = sent.insert(message.m, (*node, message.to, message.kind.clone()));
                    assert_eq!(before, None, "message {} leaves twice", message.m);
                }
                EventKind::Recv { m, from, kind } => {
                    assert_eq!(sent.get(m), Some(&(*from, *node, kind.clone())), "seed {seed}");
                    arrived += 1;
                }
                EventKind::Lost { m, to, .. } => {
                    let (from, recipient, _) = &sent[m];
                    assert_eq!((from, recipient), (node, to), "seed {seed}");
                    lost += 1;
                }
                _ => {}
            }
        }
    }
    let is_enough = arrived > budget(0, 10_000) && (lost > 1000 || !is_full());
    assert!(is_enough, "{arrived} arrived, {lost} lost");
}

#[test]
fn commit_and_applied_indexes_never_decrease_between_restarts() {
    let mut seen = 0;
    for (seed, _, events) in &*RUNS {
        let (mut commits, mut applies) = (BTreeMap::new(), BTreeMap::new());
        for Event { node, what, .. } in events {
            match what {
                EventKind::Recover { .. } => {
                    commits.remove(node);
                    applies.remove(node);
                }
                EventKind::Commit { index, .. } => {
                    let before = commits.insert(*node, *index).unwrap_or(0);
                    assert!(before < *index, "seed {seed}, node {node}: {before} to {index}");
                    seen += 1;
                }
                EventKind::Apply { first, last } => {
                    assert!(first <= last && commits.get(node).is_some_and(|c| last <= c));
                    let next = applies.insert(*node, last + 1).unwrap_or(*first);
                    assert!(next <= *first, "seed {seed}, node {node}: {first} after {next}");
                }
                _ => {}
            }
        }
    }
    assert!(seen > budget(0, 2000), "{seen} commits");
}

/// Returns `(node, role, term)` after each step, parsed from the simulator's text output.
fn roles_in_text(outcome: &Outcome) -> Vec<(u64, Role, u64)> {
    let parse = |line: &String| {
        let words: Vec<_> = line.split_whitespace().collect();
        let ["node", id, role, "term", term, ..] = words.get(1..)? else { return None };
        let role_name = match *role {
            "Follower" => Role::Follower,
            "PreCandidate" => Role::PreCandidate,
            "Candidate" => Role::Candidate,
            "Leader" => Role::Leader,
            _ => return None,
        };
        Some((id.parse().ok()?, role_name, term.parse().ok()?))
    };
    outcome.lines.iter().filter_map(parse).collect()
}

#[test]
fn every_role_change_is_traced() {
    let mut led = 0;
    for (seed, outcome, events) in &*RUNS {
        let mut recorded: BTreeMap<u64, Vec<(Role, u64)>> = BTreeMap::new();
        let mut leaders = BTreeSet::new();
        for Event { node, what, .. } in events {
            let EventKind::Role { term, role, .. } = what else { continue };
            if *role == Role::Leader {
                assert!(leaders.insert(*term), "seed {seed}: two leaders of term {term}");
            }
            let role_name = if *role == Role::Learner { Role::Follower } else { *role };
            recorded.entry(*node).or_default().push((role_name, *term));
        }
        led += leaders.len() as u64;
        assert!(leaders.len() as u64 >= outcome.tally.terms, "seed {seed}: {leaders:?}");
        // Every role in the text output must appear in the trace, in the same order.
        let mut at: BTreeMap<u64, usize> = BTreeMap::new();
        for (node, role_name, term) in roles_in_text(outcome) {
            let recorded = &recorded[&node];
            let from = at.entry(node).or_default();
            let found =
                recorded[*from..].iter().position(|recorded| *recorded == (role_name, term));
            let skip =
                found.unwrap_or_else(|| panic!("seed {seed}: {node} {role_name:?} in {term}"));
            *from += skip;
        }
    }
    assert!(led > budget(0, 40), "{led} leaders");
}

#[test]
fn a_violation_is_traced_with_its_rule_number() {
    let (_, bug) = *Bug::ALL
        .iter()
        .find(|(name, _)| *name == "ack-before-sync")
        .expect("the bug name should be known");
    let runs = (0..10).map(|seed| {
        run(seed, &RunOptions { bug: Some(bug), events: true, ..RunOptions::default() })
    });
    let outcome = runs
        .into_iter()
        .find(|outcome| outcome.breach.is_some())
        .expect("a seed should detect the bug");
    let violation = outcome.breach.expect("the run should have a violation");
    let events = Reader::new(outcome.events.as_slice())
        .expect("the trace should have a header")
        .map(Result::unwrap);
    let as_violation = |event: &Event| match &event.what {
        EventKind::Violation { rule, text } => Some((rule.to_string(), text.to_string())),
        _ => None,
    };
    let recorded: Vec<_> = events.filter_map(|event| as_violation(&event)).collect();
    assert_eq!(recorded.first(), Some(&(violation.rule.to_string(), violation.what)));
}

#[test]
fn a_disabled_tracer_builds_no_event() {
    Tracer::off().note(1, || unreachable!("the event was built"));
}

#[test]
#[ignore = "slow"]
fn simulated_runs_emit_every_expected_kind_of_event() {
    let (mut kinds, mut synced) = (BTreeSet::new(), 0);
    for seed in 500..540 {
        let (_, events) = traced(seed);
        for Event { what, .. } in events {
            if let EventKind::Sync { us } = what {
                synced += us;
            }
            let line = serde_json::to_value(&what).expect("the event should serialize to JSON");
            kinds.insert(line["e"].as_str().expect("the event should have a kind").to_owned());
        }
    }
    let expected = [
        "role",
        "ask-vote",
        "vote",
        "send",
        "recv",
        "lost",
        "commit",
        "apply",
        "snapshot",
        "members",
        "write",
        "sync",
        "rotate",
        "trim-tail",
        "trim-prefix",
        "recover",
        "fault",
        "call",
        "return",
        "mark",
    ];
    assert_eq!(kinds, expected.map(str::to_owned).into());
    assert!(synced > 1_000_000, "virtual time passes until a batch is durable: {synced} µs");
}
