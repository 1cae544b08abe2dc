//! Checks the metric names, and that a running cluster reports each metric.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io::Write as _,
    net::TcpStream,
    sync::{Arc, Mutex},
};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};

use super::{
    cluster::{Cluster, until},
    repair,
};
use crate::{Config, metrics::NAMES};

/// The recorded values and labels, by metric name.
#[derive(Default)]
struct Seen {
    values: BTreeMap<String, f64>,
    labels: BTreeMap<String, BTreeSet<String>>,
}

struct All(Arc<Mutex<Seen>>);

struct One(Arc<Mutex<Seen>>, String);

impl One {
    fn add(&self, value: f64) {
        *self.0.lock().unwrap().values.entry(self.1.clone()).or_default() += value;
    }
}

impl CounterFn for One {
    fn increment(&self, value: u64) {
        self.add(f64::from(u32::try_from(value).unwrap_or(u32::MAX)));
    }
    fn absolute(&self, _: u64) {
        unreachable!("no metric sets a counter to an absolute value");
    }
}

impl GaugeFn for One {
    fn increment(&self, value: f64) {
        self.add(value);
    }
    fn decrement(&self, value: f64) {
        self.add(-value);
    }
    fn set(&self, value: f64) {
        // Record whether it was ever nonzero, because gauges fall again.
        self.add(value);
    }
}

impl HistogramFn for One {
    fn record(&self, value: f64) {
        assert!((0.0..1000.0).contains(&value), "seconds");
        self.add(1.0);
    }
}

impl All {
    fn one(&self, key: &Key) -> Arc<One> {
        let name = key.name().to_owned();
        let labels = key.labels().map(|label| label.key().to_owned()).collect::<Vec<_>>().join(",");
        self.0.lock().unwrap().labels.entry(name.clone()).or_default().insert(labels);
        Arc::new(One(Arc::clone(&self.0), name))
    }
}

impl Recorder for All {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.one(key))
    }
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.one(key))
    }
    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.one(key))
    }
}

#[test]
fn metric_names_match_the_fixture_and_are_documented() {
    let mut lines = String::new();
    for (name, kind, label, _) in NAMES {
        let labels = if label.is_empty() { String::new() } else { format!("{{{label}}}") };
        writeln!(lines, "{name}{labels} {}", format!("{kind:?}").to_lowercase()).unwrap();
    }
    assert_eq!(
        lines,
        include_str!("../../../metrics.txt"),
        "metric names are part of the public interface"
    );
    let page = include_str!("../../metrics.rs");
    for line in lines.lines() {
        let name = line.split(' ').next().unwrap();
        assert!(page.contains(&format!("//! | `{name}` |")), "{name} is not documented");
    }
}

#[test]
fn a_running_cluster_reports_exactly_the_listed_metrics() {
    let seen = Arc::<Mutex<Seen>>::default();
    assert!(::metrics::set_global_recorder(All(Arc::clone(&seen))).is_ok(), "the only one");
    let config = Config { snapshot_chunk_bytes: 512, ..Config::production() };
    let mut cluster = Cluster::with(3, config, 1000);
    cluster.write("x");
    let lagging = 1 + cluster.leader() % 3;
    cluster.kill(lagging);
    (0..100).for_each(|i| drop(cluster.write(&format!("command number {i}"))));
    cluster.trim_through(50);
    let is_reported =
        |name: &str| seen.lock().unwrap().values.get(name).is_some_and(|value| *value > 0.0);
    until("the stopped node shows in the metrics", || {
        is_reported("raft_server_follower_lag_entries")
            && is_reported("raft_network_peer_sent_failures_total")
    });
    let address = cluster.peers[&cluster.leader()];
    TcpStream::connect(address).unwrap().write_all(&[b'G'; 70]).unwrap();
    cluster.restart(lagging);
    cluster.write("y");
    cluster.agree();
    drop(repair::healed());
    let expected: BTreeSet<_> = NAMES.iter().map(|(name, ..)| (*name).to_owned()).collect();
    // These stay at zero in a healthy cluster.
    let quiet = [
        "raft_server_slow_apply_total",
        "raft_server_removed",
        "raft_server_disk_hangs",
        "raft_server_is_learner",
        "raft_server_unsaved_bytes",
        "raft_heal_lacking",
        "raft_heal_waiting_seconds",
    ];
    until("every metric was reported", || {
        expected.iter().all(|name| quiet.contains(&name.as_str()) || is_reported(name))
    });
    // Take a copy, because other tests in this process keep recording metrics.
    let labels = seen.lock().unwrap().labels.clone();
    // A workspace build may enable the engine's metrics, which the engine tests itself.
    let ours = labels.keys().filter(|name| !name.starts_with("raft_wal_")).cloned();
    assert_eq!(ours.collect::<BTreeSet<_>>(), expected);
    for (name, _, label, _) in NAMES {
        assert_eq!(labels[name], BTreeSet::from([label.to_owned()]), "{name}");
    }
}
