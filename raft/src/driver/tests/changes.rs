//! Random runs with membership changes, transfers and power cuts on real logs. The membership must
//! match the log, and no acknowledged command may be lost.

use hardlog::fs::sim::Model;
use hardlog_effort::{budget, is_full};

use super::cluster::TestCluster;
use crate::{RoleName, core::Change, membership::Member};

struct Run {
    cluster: TestCluster,
    model: Model,
    changed: usize,
    transferred: usize,
    cuts: usize,
}

impl Run {
    fn step(&mut self, step: u32) {
        let cluster = &mut self.cluster;
        let id = 1 + cluster.rng.below(3) as u64;
        match cluster.rng.below(100) {
            0..50 if !cluster.wire.is_empty() => cluster.deliver_or_drop_one(),
            0..65 => cluster.tick(id),
            65..80 => cluster.sync(id),
            80..86 => {
                let leader = cluster.leader().unwrap_or(id);
                cluster.propose(leader, format!("command {step}"));
            }
            86..93 => self.change(id),
            93 => {
                let leader = cluster.leader().unwrap_or(id);
                self.transferred += usize::from(cluster.transfer(leader, id));
            }
            94..97 => {
                cluster.power_cut(id, self.model);
                self.cuts += 1;
            }
            97 => cluster.kill(id),
            98 => cluster.cut = vec![id],
            _ => cluster.cut.clear(),
        }
    }

    fn change(&mut self, id: u64) {
        let cluster = &mut self.cluster;
        let change = match cluster.rng.below(4) {
            0 | 1 => Change::AddLearner { id, member: Member::default(), promote: true },
            2 => Change::Remove { id },
            _ => Change::Voters { ids: (1..=3).filter(|_| cluster.rng.below(3) > 0).collect() },
        };
        if let Some(leader) = cluster.leader() {
            self.changed += usize::from(cluster.change(leader, &change));
        }
    }

    /// Makes all three nodes voters again, one at a time.
    fn gather(&mut self) {
        for _ in 0..60 {
            self.cluster.rounds(20);
            let Some(leader) = self.cluster.leader() else { continue };
            let membership = self.cluster.machine(leader).core().membership().clone();
            let Some(id) = (1..=3).find(|id| !membership.is_voter(*id)) else { return };
            let add = match membership.is_learner(id) {
                true => Change::Promote { id },
                false => Change::AddLearner { id, member: Member::default(), promote: true },
            };
            self.cluster.change(leader, &add);
            // A leader can change the membership only after committing an entry in its term.
            self.cluster.propose(leader, "resumed".to_owned());
        }
        panic!("not all nodes became voters again");
    }
}

#[test]
fn after_a_power_cut_the_membership_matches_the_recovered_entries() {
    let (mut changed, mut transferred, mut cuts) = (0, 0, 0);
    for seed in 301..301 + budget(2, 50) {
        println!("seed {seed}");
        let model = if seed % 2 == 0 { Model::Strict } else { Model::Journal };
        let cluster = TestCluster::new(3, seed, 600);
        let mut run = Run { cluster, model, changed: 0, transferred: 0, cuts: 0 };
        for step in 0..600 {
            run.step(step);
            if step % 100 == 99 {
                run.cluster.cut.clear();
                run.cluster.rounds(40);
            }
        }
        run.cluster.cut.clear();
        run.gather();
        run.cluster.settle("the last");
        run.cluster.check();
        let leaders = run.cluster.machines.values().filter(|m| m.core().role() == RoleName::Leader);
        assert_eq!(leaders.count(), 1);
        changed += run.changed;
        transferred += run.transferred;
        cuts += run.cuts;
    }
    println!("{changed} changes, {transferred} transfers, {cuts} cuts");
    // A run in which nothing happens proves nothing.
    assert!(changed > budget(0, 100), "{changed} changes");
    assert!(cuts > budget(3, 100), "{cuts} cuts");
    assert!(transferred > 20 || !is_full(), "{transferred} transfers");
}
