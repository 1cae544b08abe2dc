//! Three nodes recover from power cuts and lost log tails, on simulated disks and in virtual time.
//! The parent module supplies the types of one openraft version.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hardlog::{
    Groups, Log, LogReader, Options,
    fs::sim::{Model, Rng, SimFs},
};
use hardlog_openraft::{Error, MessagePack, accept_lost_vote, open_log};
use tokio::time::sleep;

use super::{BasicNode, C, Config, LogStore, Node, Raft, RaftNetworkFactory, StateMachine};
use crate::{
    app::Lines,
    power::{LARGE_LEN, PowerCut, new_disk, open_logs, truncate_newest_segment},
};

#[derive(Clone)]
struct Replica {
    node: Node,
    notes: Arc<RwLock<Lines>>,
    log: LogReader,
    client_count: Arc<AtomicU64>,
}

/// The groups of each running node. Requests to a node without groups are never answered.
type Running = Arc<Mutex<BTreeMap<u64, Vec<Replica>>>>;

#[derive(Clone, Default)]
pub(crate) struct Link {
    running: Running,
    group: usize,
    to: u64,
    /// The number of calls to `new_client`.
    client_count: Arc<AtomicU64>,
}

impl Link {
    pub(super) async fn peer(&self) -> io::Result<Node> {
        sleep(Duration::from_millis(1)).await;
        let replica = {
            let running = self.running.lock().unwrap();
            running.get(&self.to).ok_or(io::ErrorKind::NotConnected)?.get(self.group).cloned()
        };
        match replica {
            Some(replica) => Ok(replica.node),
            None => std::future::pending().await,
        }
    }
}

impl RaftNetworkFactory<C> for Link {
    type Network = Self;

    async fn new_client(&mut self, to: u64, _: &BasicNode) -> Self {
        self.client_count.fetch_add(1, Ordering::Relaxed);
        Self { to, ..self.clone() }
    }
}

#[derive(Default)]
struct Cluster {
    group_count: u64,
    disks: BTreeMap<u64, SimFs>,
    running: Running,
}

impl Cluster {
    /// Node 1 leads every group, and each has committed "first".
    async fn new(group_count: u64, ids: &[u64]) -> Self {
        let mut cluster = Self { group_count, ..Self::default() };
        for &id in ids {
            cluster.start(id, new_disk(id, group_count)).await;
        }
        let founders = cluster.running.lock().unwrap()[&1].clone();
        for replica in founders {
            replica.node.initialize(members(ids)).await.unwrap();
        }
        cluster.write_everywhere("first").await;
        cluster
    }

    async fn start(&mut self, id: u64, disk: SimFs) {
        // openraft 0.9 draws its timeout only once, so equal draws could split votes forever.
        let timeout = 300 + 200 * id;
        let config = Arc::new(Config {
            heartbeat_interval: 100,
            election_timeout_min: timeout,
            election_timeout_max: timeout + 1,
            ..Config::default()
        });
        let mut replicas = Vec::new();
        for (group, log) in open_logs(&disk, self.group_count).into_iter().enumerate() {
            let (log, store) = (log.reader(), LogStore::inline(log));
            let machine = StateMachine::open(&store, Lines::default()).unwrap();
            let link = Link { running: self.running.clone(), group, ..Link::default() };
            let (notes, client_count) = (machine.app(), link.client_count.clone());
            let node = Node::start(id, config.clone(), link, store, machine).await.unwrap();
            node.set_grace_period(None);
            replicas.push(Replica { node, notes, log, client_count });
        }
        self.running.lock().unwrap().insert(id, replicas);
        self.disks.insert(id, disk);
    }

    /// Kills a node and returns its disk.
    async fn kill(&self, id: u64) -> SimFs {
        let replicas = self.running.lock().unwrap().remove(&id).unwrap();
        for replica in replicas {
            replica.node.shutdown().await.unwrap();
        }
        self.disks[&id].kill_image()
    }

    fn node(&self, id: u64) -> Node {
        self.running.lock().unwrap()[&id][0].node.clone()
    }

    /// Whether any node of the group commits the line.
    async fn try_write(&self, group: usize, line: &str) -> bool {
        let node_of_group = |all: &Vec<Replica>| Some(all.get(group)?.node.clone());
        let nodes: Vec<_> =
            self.running.lock().unwrap().values().filter_map(node_of_group).collect();
        for node in nodes {
            let write =
                tokio::time::timeout(Duration::from_secs(10), node.client_write(line.to_owned()));
            if matches!(write.await, Ok(Ok(_))) {
                return true;
            }
        }
        false
    }

    async fn write_everywhere(&self, line: &str) {
        for group in 0..usize::try_from(self.group_count).unwrap() {
            eventually("a leader commits the write", async || self.try_write(group, line).await)
                .await;
        }
        self.expect_everywhere(line).await;
    }

    /// Waits until all replicas have applied the line and finished their recovery.
    async fn expect_everywhere(&self, line: &str) {
        let is_done = |Replica { node, notes, log, .. }: &Replica| {
            let is_applied = notes.read().unwrap().0.iter().any(|note| note == line);
            is_applied && node.recovery().is_none() && log.maybe_lost().is_none()
        };
        eventually("all nodes catch up", async || {
            self.running.lock().unwrap().values().flatten().all(is_done)
        })
        .await;
    }

    /// Commits a large line in group 0, and restarts the nodes `ids` with that append torn. The
    /// node `absent` is killed before they return.
    async fn tear(&mut self, ids: &[u64], absent: Option<u64>) {
        let cuts: Vec<_> =
            ids.iter().map(|id| PowerCut::during_next_append(&self.disks[id])).collect();
        assert!(self.try_write(0, &large()).await);
        sleep(Duration::from_millis(200)).await;
        for id in ids.iter().copied().chain(absent) {
            self.kill(id).await;
        }
        for (id, cut) in ids.iter().zip(cuts) {
            let disk = cut.torn_disk();
            let logs = open_logs(&disk.kill_image(), self.group_count);
            assert!(logs.iter().all(|log| log.maybe_lost().is_some()));
            self.start(*id, disk).await;
        }
    }
}

fn members(ids: &[u64]) -> BTreeMap<u64, BasicNode> {
    ids.iter().map(|id| (*id, BasicNode::default())).collect()
}

fn large() -> String {
    "x".repeat(LARGE_LEN)
}

async fn eventually(what: &str, is_done: impl AsyncFn() -> bool) {
    for _ in 0..600 {
        if is_done().await {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
    panic!("timed out waiting until {what}");
}

#[tokio::test(start_paused = true)]
async fn all_nodes_lose_power_repeatedly_and_resume() {
    for ids in [&[1][..], &[1, 2, 3]] {
        let mut cluster = Cluster::new(1, ids).await;
        for [before, after] in [["first", "second"], ["second", "third"]] {
            cluster.tear(ids, None).await;
            cluster.write_everywhere(after).await;
            cluster.expect_everywhere(before).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn all_nodes_lose_power_with_100_groups_and_resume() {
    let mut cluster = Cluster::new(100, &[1, 2, 3]).await;
    cluster.tear(&[1, 2, 3], None).await;
    cluster.write_everywhere("second").await;
    cluster.expect_everywhere("first").await;
}

/// Nodes 1 and 2 committed a line. One of them lost it, the other is down, and node 3 never had it.
async fn only_copy_is_absent(loser: u64, holder: u64) -> Cluster {
    let mut cluster = Cluster::new(1, &[1, 2, 3]).await;
    let outdated = cluster.kill(3).await;
    cluster.tear(&[loser], Some(holder)).await;
    cluster.start(3, outdated).await;
    sleep(Duration::from_secs(10)).await;
    assert!(!cluster.try_write(0, "overwrites the committed line").await);
    assert_eq!(cluster.node(loser).recovery().unwrap().waiting_for, [holder]);
    cluster
}

#[tokio::test(start_paused = true)]
async fn the_only_intact_copy_of_a_committed_entry_survives() {
    for (loser, holder) in [(2, 1), (1, 2)] {
        let mut cluster = only_copy_is_absent(loser, holder).await;
        cluster.start(holder, cluster.disks[&holder].kill_image()).await;
        cluster.write_everywhere("second").await;
        cluster.expect_everywhere(&large()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_plain_majority_elects_after_the_grace_period() {
    let cluster = only_copy_is_absent(2, 1).await;
    cluster.node(2).set_grace_period(Some(Duration::ZERO));
    cluster.write_everywhere("second").await;
}

#[tokio::test(start_paused = true)]
async fn probes_that_time_out_do_not_prolong_the_wait_for_a_voter_that_cannot_lead() {
    let mut cluster = Cluster::new(1, &[1, 2, 3, 4, 5]).await;
    let outdated = [(3, cluster.kill(3).await), (4, cluster.kill(4).await)];
    cluster.node(2).runtime_config().elect(false);
    cluster.tear(&[5], Some(1)).await;
    cluster.running.lock().unwrap().insert(1, Vec::new());
    for (id, disk) in outdated {
        cluster.start(id, disk).await;
    }
    cluster.node(5).set_grace_period(Some(Duration::ZERO));
    eventually("nodes 3 to 5 elect a leader", async || cluster.try_write(0, "second").await).await;
}

/// A client usually owns a connection, and many groups may probe for the whole grace period.
#[tokio::test(start_paused = true)]
async fn a_recovering_node_creates_one_client_per_peer() {
    let cluster = only_copy_is_absent(2, 1).await;
    assert_eq!(cluster.running.lock().unwrap()[&2][0].client_count.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_resends_acknowledged_entries() {
    let mut cluster = Cluster::new(1, &[1, 2, 3]).await;
    cluster.kill(3).await;
    cluster.tear(&[2], None).await;
    cluster.expect_everywhere(&large()).await;
}

#[tokio::test(start_paused = true)]
async fn a_recovering_node_closes_and_resumes_its_recovery_after_a_trim() {
    let mut cluster = only_copy_is_absent(2, 1).await;
    let node = cluster.node(2);
    node.trigger().snapshot().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    node.close().await.unwrap();
    open_logs(&cluster.disks[&2], 1)[0].trim_prefix(2).unwrap();
    cluster.start(2, cluster.disks[&2].clone()).await;
    assert!(cluster.node(2).recovery().is_some());
}

#[tokio::test(start_paused = true)]
async fn check_accepts_only_commands_that_fit_the_log() {
    let options = Options::new().segment_size(1 << 20).background(false);
    for (options, is_limited) in [(options.clone(), false), (options.batch_max(64 << 10), true)] {
        let store = LogStore::inline(Log::create_on(Arc::new(SimFs::new(1)), options).unwrap());
        let handle = store.handle();
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        let node = Node::start(1, Arc::default(), Link::default(), store, machine).await.unwrap();
        node.initialize(members(&[1])).await.unwrap();
        node.wait(None).current_leader(1, "elected").await.unwrap();
        let mut largest = "x".repeat(2 << 20);
        assert_eq!(handle.check(&largest).await.is_err(), is_limited);
        if let Err(Error::Log(hardlog::Error::TooLarge { max, .. })) = node.check(&largest).await {
            // The encoding of this string adds three bytes.
            largest.truncate(usize::try_from(max).unwrap() - 3);
        }
        assert_eq!(largest.len() < 2 << 20, is_limited);
        handle.check(&largest).await.unwrap();
        node.client_write(largest).await.unwrap();
        node.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_group_can_be_removed_after_close_while_the_node_is_still_held() {
    let options = Options::new().segment_size(1 << 20);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let store = LogStore::open(groups.add(7).unwrap()).unwrap();
    let machine = StateMachine::open(&store, Lines::default()).unwrap();
    let node = Node::start(1, Arc::default(), Link::default(), store, machine).await.unwrap();
    node.initialize(members(&[1])).await.unwrap();
    node.wait(None).applied_index_at_least(Some(1), "leads").await.unwrap();
    node.trigger().snapshot().await.unwrap();
    let clone = node.clone();
    tokio::spawn(async move { clone.close().await }).await.unwrap().unwrap();
    groups.remove(7).unwrap();
    node.close().await.unwrap();
}

#[tokio::test]
async fn no_node_starts_on_a_log_that_may_have_lost_a_vote_until_that_is_accepted() {
    let options = || Options::new().segment_size(1 << 20);
    let start = async |log| {
        let store = LogStore::open(log).unwrap();
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        Node::start(1, Arc::default(), Link::default(), store, machine).await
    };
    for ids in [&[1][..], &[1, 2, 3]] {
        let dir = tempfile::tempdir().unwrap();
        let node = start(Log::create(&dir, options()).unwrap()).await.unwrap();
        node.initialize(members(ids)).await.unwrap();
        node.wait(None).log_index_at_least(Some(0), "initialized").await.unwrap();
        node.close().await.unwrap();
        // Moves the cut past the membership.
        let (mut log, _) = open_log(&dir, options()).unwrap();
        let mark = hardlog::internal::Client::Openraft.mark(false);
        assert_eq!(log.meta(u64::MAX), Some(mark.into()), "the recovery slot is reserved");
        for filler in 0..30 {
            log.save_meta(3, hardlog::Class::Promise, &[filler; 1000]).unwrap();
            log.sync().unwrap();
        }
        log.close().unwrap();
        truncate_newest_segment(dir.path());
        for is_first_open in [true, false] {
            let (log, report) = open_log(&dir, options()).unwrap();
            assert_eq!(report.vote_maybe_lost(), is_first_open);
            assert!(matches!(start(log).await, Err(Error::VoteLost)));
        }
        let store = LogStore::<C, MessagePack>::open(open_log(&dir, options()).unwrap().0).unwrap();
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        let plain = Raft::new(1, Arc::default(), Link::default(), store, machine).await;
        assert!(plain.err().unwrap().to_string().contains("add one with a new id"));
        let (mut log, _) = open_log(&dir, options()).unwrap();
        accept_lost_vote(&mut log).unwrap();
        start(log).await.unwrap().close().await.unwrap();
    }
}

#[tokio::test]
async fn only_a_node_starts_on_a_log_that_has_lost_synced_entries() {
    use hardlog::repair::{self, ApplyOptions, RepairOptions};

    let options = || Options::new().segment_size(1 << 20);
    let dir = tempfile::tempdir().unwrap();
    let parts = |log| {
        let store = LogStore::<C, MessagePack>::open(log).unwrap();
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        (store, machine)
    };
    let (store, machine) = parts(Log::create(&dir, options()).unwrap());
    let node = Node::start(1, Arc::default(), Link::default(), store, machine).await.unwrap();
    node.initialize(members(&[1, 2, 3])).await.unwrap();
    node.wait(None).log_index_at_least(Some(0), "initialized").await.unwrap();
    node.close().await.unwrap();
    let (mut log, _) = open_log(&dir, options()).unwrap();
    log.append_commands(log.hard_state().term, ["dropped"]).unwrap();
    log.close().unwrap();
    let fs: Arc<dyn hardlog::fs::Fs> = Arc::new(hardlog::fs::DiskFs::new(dir.path()));
    let request = RepairOptions { keep_to: Some(0), ..RepairOptions::default() };
    let how = ApplyOptions { accept: Some(1..=1), options: options(), ..ApplyOptions::default() };
    repair::apply(&fs, &request, &how).unwrap();

    let (store, machine) = parts(open_log(&dir, options()).unwrap().0);
    let handle = store.log();
    let plain = Raft::new(1, Arc::default(), Link::default(), store, machine).await;
    assert!(plain.err().unwrap().to_string().contains("has dropped synced data"));
    handle.close().await.unwrap();
    let (store, machine) = parts(open_log(&dir, options()).unwrap().0);
    let node = Node::start(1, Arc::default(), Link::default(), store, machine).await.unwrap();
    assert!(node.recovery().is_some());
    node.close().await.unwrap();
}

/// Returns what a power cut leaves of a leader whose last commit is not yet synced.
async fn leader_without_its_last_commit() -> SimFs {
    let cluster = Cluster::new(1, &[1, 2, 3]).await;
    cluster.write_everywhere("second").await;
    let mut images = cluster.disks[&1].crash_images(Model::Strict, 1, &mut Rng::new(1));
    images.next().unwrap().fs
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_lost_its_committed_id_does_not_resume_its_term() {
    let disk = leader_without_its_last_commit().await;
    let config = Arc::new(Config { enable_elect: false, ..Config::default() });
    for is_bare in [false, true] {
        let store = LogStore::inline(open_logs(&disk.kill_image(), 1).remove(0));
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        let (notes, link) = (machine.app(), Link::default());
        let raft = if is_bare {
            Raft::new(1, config.clone(), link, store, machine).await.unwrap()
        } else {
            Raft::clone(&Node::start(1, config.clone(), link, store, machine).await.unwrap())
        };
        sleep(Duration::from_millis(100)).await;
        assert_eq!(notes.read().unwrap().0, ["first"]);
        assert_eq!(raft.current_leader().await, None, "bare: {is_bare}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_raft_that_outlives_its_recovering_node_campaigns() {
    let cluster = Cluster::new(1, &[1]).await;
    let cut = PowerCut::during_next_append(&cluster.disks[&1]);
    assert!(cluster.try_write(0, &large()).await);
    let store = LogStore::inline(open_logs(&cut.torn_disk(), 1).remove(0));
    let machine = StateMachine::open(&store, Lines::default()).unwrap();
    let node = Node::start(1, Arc::default(), Link::default(), store, machine).await.unwrap();
    assert!(node.recovery().is_some());
    let raft = Raft::clone(&node);
    drop(node);
    eventually("it leads", async || raft.client_write("next".to_owned()).await.is_ok()).await;
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_recovery_does_not_disable_elections_that_the_application_enabled() {
    for is_node_dropped in [false, true] {
        let cluster = Cluster::new(1, &[1]).await;
        let cut = PowerCut::during_next_append(&cluster.disks[&1]);
        assert!(cluster.try_write(0, &large()).await);
        let store = LogStore::inline(open_logs(&cut.torn_disk(), 1).remove(0));
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        let config = Arc::new(Config { enable_elect: false, ..Config::default() });
        let node = Node::start(1, config, Link::default(), store, machine).await.unwrap();
        assert!(node.recovery().is_some());
        let raft = Raft::clone(&node);
        raft.runtime_config().elect(true);
        if is_node_dropped {
            drop(node);
        }
        eventually("it leads", async || raft.client_write("next".to_owned()).await.is_ok()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_grace_period_follows_the_clock_of_the_runtime() {
    let cluster = only_copy_is_absent(2, 1).await;
    cluster.node(2).set_grace_period(Some(Duration::from_secs(40)));
    sleep(Duration::from_secs(20)).await;
    assert!(!cluster.try_write(0, "too early").await);
    cluster.write_everywhere("second").await;
}

#[tokio::test(start_paused = true)]
async fn a_log_that_ends_before_its_snapshot_in_a_later_term_is_purged_at_the_start() {
    let mut cluster = Cluster::new(1, &[1]).await;
    cluster.node(1).trigger().snapshot().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let source = open_logs(&cluster.kill(1).await, 1).remove(0);
    let mark = source.snapshot_mark().unwrap();
    let mut file = source.snapshots().open(mark.id).unwrap();

    // A power cut has kept the mark of the leader's snapshot, and lost the purge after it.
    let disk = new_disk(2, 1);
    let mut log = open_logs(&disk, 1).remove(0);
    let mut stale = source.at(0).unwrap();
    stale.id.term = mark.id.term + 1;
    log.reset(0, None).unwrap();
    log.append(&[stale]).unwrap();
    log.save_meta(1, hardlog::Class::Promise, &source.meta(1).unwrap()).unwrap();
    let mut copy = log.snapshots().begin(mark.id, file.meta()).unwrap();
    io::copy(&mut file, &mut copy).unwrap();
    log.mark_snapshot(copy.commit().unwrap()).unwrap();
    log.close().unwrap();

    cluster.start(1, disk.kill_image()).await;
    assert_eq!(cluster.running.lock().unwrap()[&1][0].log.prev_id(), Some(mark.id));
    cluster.write_everywhere("second").await;
}

#[tokio::test(start_paused = true)]
async fn new_nodes_that_lost_their_initial_membership_can_be_initialized() {
    for ids in [&[1][..], &[1, 2, 3]] {
        let mut cluster = Cluster { group_count: 1, ..Cluster::default() };
        for &id in ids {
            let disk = new_disk(id, 1);
            let mut log = open_logs(&disk, 1).remove(0);
            log.save_meta(u64::MAX, hardlog::Class::Ordered, &[1]).unwrap();
            log.close().unwrap();
            cluster.start(id, disk.kill_image()).await;
        }
        sleep(Duration::from_secs(60)).await;
        assert!(cluster.node(1).recovery().is_some());
        cluster.node(1).initialize(members(ids)).await.unwrap();
        cluster.write_everywhere("first").await;
    }
}

/// A network factory that is not `Clone`.
struct Exclusive(Link);

impl RaftNetworkFactory<C> for Exclusive {
    type Network = Link;

    async fn new_client(&mut self, to: u64, node: &BasicNode) -> Link {
        self.0.new_client(to, node).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_has_lost_purged_entries_is_refused_with_the_reason() {
    let cluster = Cluster::new(1, &[1]).await;
    let mut log = open_logs(&cluster.kill(1).await, 1).remove(0);
    log.trim_prefix(2).unwrap();
    let other_store = LogStore::<C, MessagePack>::inline(open_logs(&new_disk(2, 1), 1).remove(0));
    let machine = StateMachine::open(&other_store, Lines::default()).unwrap();
    let network = Exclusive(Link::default());
    let started = Node::start(1, Arc::default(), network, LogStore::inline(log), machine).await;
    assert!(matches!(started, Err(Error::MachineBehind { needed: 0, purged: 1 })), "{started:?}");
}
