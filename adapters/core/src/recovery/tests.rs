//! The voting rule under a controlled clock. Node 1 recovers, and a log position is a number.
//! Its *target* is the position that a candidate must have reached to get its vote.

use super::*;

struct Fixture {
    rule: Recovery<u64, u64>,
    configs: Vec<BTreeSet<u64>>,
    now: Instant,
}

impl Fixture {
    fn new(configs: &[&[u64]]) -> Self {
        let configs = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        Self { rule: Recovery::new(1, 2), configs, now: Instant::now() }
    }

    /// Polls once per second while the given nodes report the given positions. Returns the target.
    fn run(&mut self, seconds: u64, answers: &[(u64, u64)]) -> Option<u64> {
        for _ in 0..seconds {
            for &(from, last) in answers {
                self.rule.report(from, last, Some(self.rule.round()));
            }
            self.rule.poll(&self.configs, self.now);
            self.now += Duration::from_secs(1);
        }
        (0..100).find(|last| self.rule.accepts(last))
    }
}

#[test]
fn the_second_complete_round_sets_the_target() {
    let mut fixture = Fixture::new(&[&[1, 2, 3]]);
    assert_eq!(fixture.run(1, &[(2, 5), (3, 5)]), None);
    fixture.rule.report(3, 5, Some(0));
    assert_eq!(fixture.run(1, &[(2, 6)]), None, "a late answer to the first round does not count");
    fixture.rule.report(2, 4, None);
    assert_eq!(fixture.run(1, &[(3, 5)]), Some(6));
    assert_eq!(fixture.run(5, &[(2, 9), (3, 9)]), Some(6), "the target never rises");
}

#[test]
fn a_sole_voter_never_waits() {
    assert_eq!(Fixture::new(&[&[1], &[]]).run(1, &[]), Some(0));
}

#[test]
fn a_node_without_a_membership_waits_for_a_leader() {
    let mut fixture = Fixture::new(&[&[], &[]]);
    assert_eq!(fixture.run(100, &[]), None);
    fixture.rule.report_leader(9);
    assert_eq!(fixture.run(100, &[]), Some(9));
}

#[test]
fn a_node_without_a_membership_accepts_the_newest_candidate_after_one_election() {
    let mut fixture = Fixture::new(&[]);
    fixture.rule.set_grace_period(None);
    for _ in 0..3 {
        assert!(!fixture.rule.accepts(&7));
        fixture.rule.report(2, 5, None);
        fixture.rule.report(3, 7, None);
        fixture.run(1, &[]);
    }
    assert_eq!(fixture.run(100, &[]), Some(7));
}

#[test]
fn the_grace_period_runs_only_while_a_majority_is_reachable() {
    let mut fixture = Fixture::new(&[&[1, 2, 3]]);
    assert_eq!(fixture.run(20, &[(2, 5)]), None);
    assert_eq!(fixture.run(100, &[]), None);
    assert_eq!(fixture.run(30, &[(2, 5)]), None);
    assert_eq!(fixture.rule.status().waiting_for, [3]);
    assert_eq!(fixture.run(1, &[(2, 5)]), Some(5));
}

#[test]
fn an_unlimited_grace_period_can_be_ended() {
    let mut fixture = Fixture::new(&[&[1, 2, 3]]);
    fixture.rule.set_grace_period(None);
    assert_eq!(fixture.run(1000, &[(2, 5)]), None);
    fixture.rule.set_grace_period(Some(Duration::ZERO));
    assert_eq!(fixture.run(1, &[(2, 5)]), Some(5));
}

#[test]
fn a_joint_configuration_needs_both_majorities() {
    let mut fixture = Fixture::new(&[&[1, 2, 3], &[1, 4, 5]]);
    assert_eq!(fixture.run(100, &[(2, 5), (3, 5)]), None);
    assert_eq!(fixture.run(31, &[(2, 5), (4, 7)]), Some(7));
}

#[test]
fn a_leaders_target_holds_until_the_leader_has_been_gone_for_the_grace_period() {
    let mut fixture = Fixture::new(&[&[1, 2, 3]]);
    for last in 9..60 {
        fixture.rule.report_leader(last);
        assert_eq!(fixture.run(1, &[(2, 5)]), Some(9));
    }
    assert_eq!(fixture.run(30, &[(2, 5)]), Some(9));
    assert_eq!(fixture.run(3, &[(2, 5)]), Some(5));
}

#[test]
fn after_the_grace_period_each_log_in_turn_gets_a_chance_to_be_elected() {
    let mut fixture = Fixture::new(&[&[1, 2, 3]]);
    let answers = [(2, 9), (3, 5)];
    assert_eq!(fixture.run(3, &answers), Some(9));
    assert!(fixture.rule.status().waiting_for.is_empty());
    assert_eq!(fixture.run(27, &answers), Some(9));
    assert_eq!(fixture.rule.status().waiting_for, [2]);
    assert_eq!(fixture.rule.status().not_elected, [2]);
    assert_eq!(fixture.run(1, &answers), Some(5));
    assert_eq!(fixture.run(2, &answers), Some(5));
    assert_eq!(fixture.run(1, &answers), Some(0));
}

#[test]
fn a_candidate_of_a_newer_membership_starts_the_grace_period() {
    let mut fixture = Fixture::new(&[&[1, 2, 3]]);
    for _ in 0..31 {
        assert!(!fixture.rule.accepts(&7));
        fixture.rule.report(4, 7, None);
        fixture.run(1, &[]);
    }
    assert_eq!(fixture.run(0, &[]), Some(7));
}

#[test]
fn a_former_leaders_answers_do_not_stop_the_grace_period_while_others_campaign() {
    let mut fixture = Fixture::new(&[&[1, 2, 3]]);
    for _ in 0..31 {
        assert!(!fixture.rule.accepts(&5));
        fixture.rule.report(3, 5, None);
        fixture.rule.report_leader(9);
        fixture.run(1, &[(2, 9), (3, 5)]);
    }
    assert_eq!(fixture.run(0, &[]), Some(5));
}
