//! Checks which rounds are repeated and kept, and the order of the contenders.

use std::{io, path::Path, sync::Arc};

use super::*;

const IDLE: Conditions = Conditions { raw_rate: 1000.0, raw_p99: 200.0, other_cores: 0.0 };
const SLOW: Conditions = Conditions { raw_rate: 600.0, ..IDLE };
const LONG_TAIL: Conditions = Conditions { raw_p99: 1100.0, ..IDLE };
const BUSY: Conditions = Conditions { other_cores: 0.9, ..IDLE };

/// Asks for three rounds under the given conditions. Returns the numbers of the kept rounds, and
/// how many were repeated and remain disturbed.
fn kept(conditions: &[Conditions], repeats_max: Option<usize>) -> (Vec<usize>, usize, usize) {
    let schedule = Schedule { repeats_max, ..Schedule::new(3, Duration::ZERO) };
    let mut rounds = schedule.repeat(|round| Ok((conditions[round], vec![round]))).unwrap();
    let mut numbers = rounds.by_contender.remove(RAW);
    numbers.sort_unstable();
    (numbers, rounds.disturbance.repeated, rounds.disturbance.remaining)
}

#[test]
fn ordinary_variation_repeats_nothing() {
    let fast = Conditions { raw_rate: 1180.0, raw_p99: 150.0, other_cores: 0.05 };
    let slow = Conditions { raw_rate: 820.0, raw_p99: 400.0, other_cores: 0.2 };
    assert_eq!(kept(&[fast, IDLE, slow], None), (vec![0, 1, 2], 0, 0));
}

#[test]
fn a_slow_baseline_a_long_tail_and_a_busy_machine_each_repeat_a_round() {
    for disturbed in [SLOW, LONG_TAIL, BUSY] {
        assert_eq!(kept(&[IDLE, disturbed, IDLE, IDLE], None), (vec![0, 2, 3], 1, 0));
    }
}

#[test]
fn a_better_baseline_exposes_earlier_rounds() {
    assert_eq!(kept(&[SLOW, SLOW, IDLE, IDLE, IDLE], None), (vec![2, 3, 4], 2, 0));
}

#[test]
fn repeats_are_bounded_and_the_least_disturbed_rounds_remain() {
    assert_eq!(kept(&[BUSY, SLOW, IDLE, BUSY, LONG_TAIL], None), (vec![1, 2, 4], 2, 2));
    assert_eq!(kept(&[BUSY; 3], Some(0)), (vec![0, 1, 2], 0, 3));
}

/// Returns the contenders in the order in which they ran.
fn order(limit: Limit) -> Result<Vec<usize>> {
    let schedule = Schedule { repeats_max: Some(0), limit, ..Schedule::new(2, Duration::ZERO) };
    let mut order = Vec::new();
    let rounds = schedule.run(3, |contender| {
        order.push(contender);
        Trial::run_at_most(Path::new("."), Duration::MAX, contender + 1, || Ok(()))
    })?;
    for (contender, trials) in rounds.by_contender.iter().enumerate() {
        assert!(trials.iter().all(|trial| trial.samples.len() == contender + 1));
    }
    Ok(order)
}

#[test]
fn every_second_round_reverses_the_order() {
    let order = order(Limit::default()).unwrap();
    assert_eq!(order.len(), 6);
    assert!(order.iter().eq(order.iter().rev()), "{order:?}");
}

#[test]
fn one_whole_round_runs_when_the_time_is_up() {
    assert_eq!(order(Limit::new(Duration::ZERO, Arc::default())).unwrap().len(), 3);
}

#[test]
fn an_interrupt_ends_the_rounds_with_an_error() {
    let error = order(Limit::new(Duration::from_secs(60), Arc::new(true.into()))).unwrap_err();
    assert_eq!(error.downcast::<io::Error>().unwrap().kind(), io::ErrorKind::Interrupted);
}
