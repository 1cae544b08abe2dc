//! Measures openraft's write throughput with hardlog, an in-memory store and a RocksDB store, for
//! one and three nodes and for one or many clients. See `docs/benchmarking.md`.
//!
//! All three log stores run under the state machine of openraft's in-memory example, so only the
//! log differs. Each round measures every store in turn, so that other load on the machine affects
//! all of them. The median round is reported.

mod cluster;
mod rocks;

use std::{path::Path, sync::Arc, time::Duration};

use cluster::{C, Cluster, Outcome};
use hardlog::{Log, Options};
use hardlog_openraft::v0_10::LogStore;
use openraft_memstore::{BlockConfig, MemLogStore};

const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(3);
const STORES: [&str; 3] = ["memory", "hardlog", "rocksdb"];

/// Runs one round for one store, node count and client count.
async fn measure(store: &str, dir: &Path, nodes: u64, clients: usize) -> Outcome {
    let dir = tempfile::tempdir_in(dir).expect("a temporary directory should be created");
    let path = |id: u64| dir.path().join(format!("n{id}"));
    let cluster = match store {
        "memory" => {
            let log = |_| Arc::new(MemLogStore::new(BlockConfig::default()));
            Cluster::start(nodes, log).await
        }
        "hardlog" => {
            let log = |id| {
                LogStore::<C>::new(
                    Log::create(path(id), Options::new()).expect("the log should open"),
                )
            };
            Cluster::start(nodes, log).await
        }
        _ => Cluster::start(nodes, |id| rocks::RocksLog::open(&path(id))).await,
    };
    let outcome = cluster.write(clients, ROUND).await;
    cluster.stop().await;
    outcome
}

fn main() {
    let dir = std::env::args().nth(1).unwrap_or_else(|| ".".to_owned());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("the runtime should start");
    println!("| nodes | clients | store | writes/s | of memory | p50 ms | p99 ms |");
    println!("|---|---|---|---|---|---|---|");
    for (nodes, clients) in [(1, 1), (1, 64), (1, 512), (3, 1), (3, 64), (3, 512)] {
        let mut outcomes = STORES.map(|_| Vec::new());
        for _ in 0..ROUNDS {
            for (store, outcomes) in STORES.iter().zip(&mut outcomes) {
                let measured = measure(store, Path::new(&dir), nodes, clients);
                outcomes.push(runtime.block_on(measured));
            }
        }
        let medians = outcomes.map(|mut outcomes| {
            outcomes.sort_by(|a, b| a.rate.total_cmp(&b.rate));
            outcomes.swap_remove(ROUNDS / 2)
        });
        for (store, median) in STORES.iter().zip(&medians) {
            println!(
                "| {nodes} | {clients} | {store} | {:.0} | {:.2} | {:.2} | {:.2} |",
                median.rate,
                median.rate / medians[0].rate,
                median.p50.as_secs_f64() * 1e3,
                median.p99.as_secs_f64() * 1e3,
            );
        }
    }
}
