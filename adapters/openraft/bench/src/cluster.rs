//! One trial: starts a new cluster of three nodes in this process, and runs clients against it.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use hardlog::{Log, Options};
use hardlog_benches::{
    data::Rng,
    stats::Samples,
    store::Result,
    trial::{Start, Trial},
};
use hardlog_openraft::v0_10::message_pack::{LogStore, Node};
use openraft::{BasicNode, Config, Raft, SnapshotPolicy};
use tempfile::TempDir;

use crate::{
    C,
    databend::DatabendLog,
    machine::Counter,
    network::{Member, Network},
};

/// The size of a command in bytes.
pub const COMMAND_LEN: usize = 256;
/// The size of the cluster.
pub const NODES: usize = 3;
const LEADER: u64 = 0;
/// The clients first write for this fraction of a trial without being measured.
const WARM_UP_DIVISOR: u32 = 10;
const TIMEOUT: Duration = Duration::from_secs(20);

/// A log store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    Hardlog,
    /// hardlog without `Node`.
    Plain,
    /// With this delay before each sync, or with its default.
    RaftLog(Option<Duration>),
}

/// Clients that each write one command at a time.
#[derive(Clone, Copy)]
pub struct Load {
    pub clients: usize,
    /// The writes per second of all clients together. `None` means as many as possible.
    pub rate: Option<usize>,
}

/// Measures `load` for `span`. There is one node for each of `dirs`.
pub async fn trial(store: Store, dirs: &[TempDir], load: Load, span: Duration) -> Result<Trial> {
    let network = Network::default();
    for (id, dir) in (0..).zip(dirs) {
        let member = start(store, id, &dir.path().join("log"), network.clone()).await?;
        network.members().insert(id, member);
    }
    let leader = network.members()[&LEADER].raft().clone();
    let nodes: BTreeMap<_, _> =
        (0..dirs.len() as u64).map(|id| (id, BasicNode::default())).collect();
    leader.initialize(nodes).await?;
    // The second entry is the new leader's blank one.
    leader.wait(Some(TIMEOUT)).applied_index_at_least(Some(1), "the first election").await?;

    let warm_up = write(&leader, load, span / WARM_UP_DIVISOR).await?;
    let start = Start::now(dirs[0].path());
    let trial = start.finish(write(&leader, load, span).await?);

    let last = leader.client_write(String::new()).await?;
    let acknowledged = warm_up.len() + trial.samples.len() + 1;
    if last.data != acknowledged as u64 {
        return Err(format!("{store:?} applied {} of {acknowledged} commands", last.data).into());
    }
    stop(&network, last.log_id.index).await?;
    Ok(trial)
}

async fn start(store: Store, id: u64, dir: &Path, network: Network) -> Result<Member> {
    // An append must be synced within the heartbeat interval, and a stall must not cause an election.
    let config = Config {
        heartbeat_interval: 500,
        election_timeout_min: 3000,
        election_timeout_max: 6000,
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);
    let machine = Counter::default();
    Ok(match store {
        Store::Hardlog => {
            let log = LogStore::open(Log::create(dir, Options::new())?)?;
            Member::Hardlog(Node::start(id, config, network, log, machine).await?)
        }
        Store::Plain => {
            let log = LogStore::open(Log::create(dir, Options::new())?)?;
            let handle = log.log();
            Member::Plain(Raft::new(id, config, network, log, machine).await?, handle)
        }
        Store::RaftLog(delay) => {
            let log = DatabendLog::open(dir, delay)?;
            Member::Other(Raft::new(id, config, network, log, machine).await?)
        }
    })
}

/// Returns the latency of every write. A rejected write is an error, because a result that
/// includes an election would not be valid.
async fn write(leader: &Raft<C, Counter>, load: Load, span: Duration) -> Result<Samples> {
    let Load { clients, rate } = load;
    let begin = Instant::now();
    let end = begin + span;
    let client = |seed: usize| {
        let leader = leader.clone();
        let letters = Rng::new(seed as u64).bytes(COMMAND_LEN);
        let command: String = letters.iter().map(|byte| char::from(b'a' + byte % 26)).collect();
        tokio::spawn(async move {
            let mut samples = Samples::default();
            while samples.is_empty() || Instant::now() < end {
                if let Some(rate) = rate {
                    // The clients take turns. One that is late catches up, so the load stays equal.
                    let turn = samples.len() * clients + seed;
                    let due = begin + Duration::from_secs_f64(turn as f64 / rate as f64);
                    tokio::time::sleep_until(due.into()).await;
                }
                let started = Instant::now();
                leader.client_write(command.clone()).await?;
                samples.push(started.elapsed());
            }
            Result::<_>::Ok(samples)
        })
    };
    let tasks: Vec<_> = (0..clients).map(client).collect();
    let mut samples = Samples::default();
    for task in tasks {
        samples.extend(task.await??);
    }
    Ok(samples)
}

/// Checks that every node applies the log up to `last_index`, and shuts the nodes down.
async fn stop(network: &Network, last_index: u64) -> Result<()> {
    let members = network.members().clone();
    for member in members.values() {
        let wait = member.raft().wait(Some(TIMEOUT));
        wait.applied_index_at_least(Some(last_index), "the end of the trial").await?;
    }
    network.members().clear();
    for member in members.into_values() {
        match member {
            Member::Hardlog(node) => node.close().await?,
            Member::Plain(raft, log) => {
                raft.shutdown().await?;
                log.close().await?;
            }
            Member::Other(raft) => raft.shutdown().await?,
        }
    }
    Ok(())
}
