//! Injects faults into a running cluster, one at a time.

use std::{collections::BTreeMap, fmt, thread::sleep, time::Duration};

use hardlog::internal::Rng;
use hardlog_kv::local::proxy::{Proxy, Rule};

use crate::harness::{TestCluster, info};

/// The kinds of fault.
const KINDS: [&str; 12] = [
    "leader killed",
    "node killed",
    "all killed",
    "leader stopped",
    "node stopped",
    "leader held",
    "leader cut off",
    "leader cannot send",
    "leader cannot receive",
    "one link cut",
    "slow links",
    "torn frames",
];

#[derive(Debug)]
pub(super) struct Faults {
    rng: Rng,
    /// The kinds that remain in this cycle. Every kind occurs once before any is repeated.
    remaining: Vec<&'static str>,
    counts: BTreeMap<&'static str, u64>,
}

impl Faults {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::new(seed), remaining: Vec::new(), counts: BTreeMap::new() }
    }

    pub(super) fn count(&self) -> u64 {
        self.counts.values().sum()
    }

    /// Injects one fault, undoes it and pauses briefly.
    pub(super) fn one(&mut self, cluster: &mut TestCluster, proxy: &Proxy) {
        if self.remaining.is_empty() {
            self.remaining = KINDS.to_vec();
        }
        let at = self.rng.below(self.remaining.len());
        let kind = self.remaining.swap_remove(at);
        *self.counts.entry(kind).or_default() += 1;
        let any = 1 + self.rng.next_u64() % 3;
        let node = if kind.starts_with("leader") { leader(cluster).unwrap_or(any) } else { any };
        let other = 1 + node % 3;
        match kind {
            "leader killed" | "node killed" => {
                cluster.nodes.kill(node).unwrap();
                self.last();
                cluster.nodes.start(node).unwrap();
            }
            "all killed" => {
                (1..=3).for_each(|id| cluster.nodes.kill(id).unwrap());
                cluster.nodes.start_all().unwrap();
            }
            "leader stopped" | "node stopped" => {
                cluster.signal(node, "-STOP");
                self.last();
                cluster.signal(node, "-CONT");
            }
            "leader held" => proxy.set_around(node, true, true, Rule::Hold),
            "leader cut off" => proxy.set_around(node, true, true, Rule::Cut),
            "leader cannot send" => proxy.set_around(node, true, false, Rule::Hold),
            "leader cannot receive" => proxy.set_around(node, false, true, Rule::Hold),
            "one link cut" => {
                proxy.set(node, other, Rule::Cut);
                proxy.set(other, node, Rule::Cut);
            }
            "slow links" => {
                let pause = Duration::from_millis(5 + self.rng.next_u64() % 40);
                (1..=3).for_each(|id| proxy.set_around(id, true, false, Rule::Slow(pause)));
            }
            _ => (1..=3).for_each(|id| proxy.set_around(id, true, false, Rule::Tear)),
        }
        if !kind.ends_with("killed") && !kind.ends_with("stopped") {
            self.last();
            proxy.heal();
        }
        sleep(Duration::from_millis(100 + self.rng.next_u64() % 400));
    }

    /// Sleeps for the duration of a fault, which may be shorter or longer than an election.
    fn last(&mut self) {
        sleep(Duration::from_millis(200 + self.rng.next_u64() % 1200));
    }
}

fn leader(cluster: &TestCluster) -> Option<u64> {
    (1..=3).find(|id| info(cluster.address(*id), "raft_role").as_deref() == Some("leader"))
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} faults (", self.count())?;
        for (n, (kind, count)) in self.counts.iter().enumerate() {
            write!(f, "{}{kind} {count}", if n == 0 { "" } else { ", " })?;
        }
        write!(f, ")")
    }
}
