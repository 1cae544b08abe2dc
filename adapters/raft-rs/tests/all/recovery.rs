//! Three nodes recover from power cuts and lost log tails without an operator.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use hardlog::{
    DataLoss, Groups, Options,
    fs::{
        DiskFs, Fs,
        sim::{Model, Rng, SimFs},
    },
    inspect::{Advice, VerifyOptions, verify},
    repair::{self, ApplyOptions, RepairOptions},
};
use hardlog_raft_rs::{
    Error, LogStorage, Node, SharedStorage, accept_lost_vote, open_groups,
    raft::{Config, RawNode, StateRole, eraftpb::Message},
};

use crate::{
    fixtures::{all_entries, logger, new_storage, open, voters},
    power::{LARGE_LEN, PowerCut, new_disk, open_logs, truncate_newest_segment},
};

#[derive(Default)]
struct Cluster {
    group_count: u64,
    pre_vote: bool,
    disks: BTreeMap<u64, SimFs>,
    /// The groups of each running node.
    nodes: BTreeMap<u64, Vec<Node>>,
    /// The nodes that are driven as a bare `RawNode`.
    bare: Vec<u64>,
}

impl Cluster {
    /// Node 1 leads every group.
    fn new(group_count: u64, pre_vote: bool) -> Self {
        let mut cluster = Self { group_count, pre_vote, ..Self::default() };
        for id in 1..=3 {
            let disk = new_disk(id, group_count);
            for log in open_logs(&disk, group_count) {
                LogStorage::new(log).unwrap().bootstrap(voters(&[1, 2, 3])).unwrap();
            }
            cluster.start(id, disk);
        }
        cluster.nodes.get_mut(&1).unwrap().iter_mut().for_each(|node| node.campaign().unwrap());
        cluster.run(5);
        cluster
    }

    fn start(&mut self, id: u64, disk: SimFs) {
        let config =
            Config { pre_vote: self.pre_vote, check_quorum: self.pre_vote, ..Config::new(id) };
        let start = |log| {
            let mut node = Node::new(&config, LogStorage::new(log).unwrap(), &logger()).unwrap();
            node.set_grace_period(None);
            node
        };
        self.nodes.insert(id, open_logs(&disk, self.group_count).into_iter().map(start).collect());
        self.disks.insert(id, disk);
    }

    fn restart(&mut self, id: u64) {
        self.start(id, self.disks[&id].kill_image());
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes.get_mut(&id).unwrap()[0]
    }

    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            let mut messages = Vec::new();
            for (group, node) in self.nodes.values_mut().flat_map(|all| all.iter_mut().enumerate())
            {
                node.tick();
                messages.extend(save(node).into_iter().map(|message| (group, message)));
            }
            for (group, message) in messages {
                match self.nodes.get_mut(&message.to).map(|groups| &mut groups[group]) {
                    Some(node) if self.bare.contains(&message.to) => {
                        RawNode::step(node, message).unwrap()
                    }
                    Some(node) => node.step(message).unwrap(),
                    None => {}
                }
            }
        }
    }

    fn leaders(&mut self) -> impl Iterator<Item = &mut Node> {
        self.nodes.values_mut().flatten().filter(|node| node.raft.state == StateRole::Leader)
    }

    /// Runs until every group has a leader and no node is recovering.
    fn recover(&mut self) {
        for _ in 0..100 {
            self.run(20);
            let is_clear = |node: &Node| {
                node.recovery().is_none() && node.store().log().maybe_lost().is_none()
            };
            if self.nodes.values().flatten().all(is_clear)
                && self.leaders().count() as u64 == self.group_count
            {
                return self.run(20);
            }
        }
        panic!("no recovery: {:?}", self.nodes);
    }

    /// Commits a large command in group 0, and returns the disks of `ids` with that append torn.
    fn tear<const N: usize>(&mut self, ids: [u64; N]) -> [SimFs; N] {
        let cuts = ids.map(|id| PowerCut::during_next_append(&self.disks[&id]));
        let mut group = self.nodes.values_mut().map(|groups| &mut groups[0]);
        let leader = group.find(|node| node.raft.state == StateRole::Leader).unwrap();
        leader.propose(vec![], LARGE.to_vec()).unwrap();
        self.run(10);
        self.assert_committed(1, LARGE);
        cuts.map(PowerCut::torn_disk)
    }

    fn assert_committed(&self, group_count: usize, command: &[u8]) {
        for node in self.nodes.values().flat_map(|groups| groups.iter().take(group_count)) {
            let found = all_entries(node.store()).into_iter().find(|entry| entry.data == command);
            assert!(
                found.is_some_and(|entry| entry.index <= node.raft.raft_log.committed),
                "{node:?}"
            );
        }
    }
}

const LARGE: &[u8] = &[b'x'; LARGE_LEN];

fn save(node: &mut Node) -> Vec<Message> {
    let mut messages = Vec::new();
    while node.has_ready() {
        let mut ready = node.ready();
        node.mut_store().save(&ready).unwrap();
        messages.extend(ready.take_messages());
        messages.extend(ready.take_persisted_messages());
        let mut light = node.advance(ready);
        node.mut_store().save_light(&light).unwrap();
        messages.extend(light.take_messages());
        node.advance_apply();
    }
    messages
}

#[test]
fn all_nodes_lose_power_repeatedly_and_resume() {
    for (group_count, pre_vote) in [(1, false), (1, true), (100, true)] {
        let mut cluster = Cluster::new(group_count, pre_vote);
        for round in 0..2 {
            cluster.leaders().for_each(|node| node.propose(vec![], vec![round]).unwrap());
            cluster.run(10);
            for (id, disk) in (1..).zip(cluster.tear([1, 2, 3])) {
                cluster.start(id, disk);
            }
            assert!(cluster.nodes.values().flatten().all(|node| node.recovery().is_some()));
            cluster.recover();
            (0..=round).for_each(|round| cluster.assert_committed(usize::MAX, &[round]));
        }
        cluster.restart(1);
        assert_eq!(cluster.node(1).recovery(), None);
    }
}

/// Nodes 1 and 2 committed an entry. Node 2 lost it, node 3 never had it, and node 1 is down.
fn only_copy_is_absent(pre_vote: bool) -> Cluster {
    let mut cluster = Cluster::new(1, pre_vote);
    cluster.nodes.remove(&3);
    let [torn] = cluster.tear([2]);
    cluster.nodes.remove(&1);
    cluster.start(2, torn);
    cluster.restart(3);
    cluster.node(2).campaign().unwrap();
    cluster.run(300);
    assert_eq!(cluster.leaders().count(), 0);
    assert_eq!(cluster.node(2).recovery().unwrap().waiting_for, [1]);
    cluster
}

#[test]
fn the_only_intact_copy_of_a_committed_entry_survives() {
    for pre_vote in [false, true] {
        let mut cluster = only_copy_is_absent(pre_vote);
        cluster.restart(1);
        cluster.recover();
        cluster.assert_committed(1, LARGE);
    }
}

#[test]
fn a_plain_majority_elects_after_the_grace_period() {
    for bare in [vec![], vec![3]] {
        let mut cluster = only_copy_is_absent(true);
        cluster.bare = bare;
        cluster.run(200);
        cluster.node(2).set_grace_period(Some(Duration::ZERO));
        cluster.recover();
        assert_eq!(cluster.leaders().count(), 1);
    }
}

#[test]
fn an_idle_leader_resends_acknowledged_entries_without_an_election() {
    let mut cluster = Cluster::new(1, true);
    cluster.nodes.remove(&3);
    let [torn] = cluster.tear([2]);
    cluster.start(2, torn);
    cluster.recover();
    cluster.assert_committed(1, LARGE);
    assert_eq!(cluster.node(2).raft.term, 2);
}

#[test]
fn a_node_recovers_among_peers_that_do_not_answer_probes() {
    let mut cluster = Cluster::new(1, true);
    cluster.bare = vec![2, 3];
    let [torn] = cluster.tear([1]);
    cluster.start(1, torn);
    cluster.recover();
    cluster.assert_committed(1, LARGE);
}

#[test]
fn a_trim_and_a_restart_do_not_end_a_recovery() {
    let mut cluster = only_copy_is_absent(true);
    let storage = cluster.node(2).mut_store();
    storage.log_mut().append_commands(2, ["a", "b"]).unwrap();
    storage.compact(storage.log().next_log_index()).unwrap();
    cluster.restart(2);
    assert!(cluster.node(2).recovery().is_some());
}

fn options() -> Options {
    Options::new().segment_size(1 << 20)
}

/// Returns a directory with the groups 7 and 8, whose truncation has removed votes of group 8.
fn directory_with_lost_votes() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let groups = Groups::create(&dir, options()).unwrap();
    for (key, ids) in [(7, &[1][..]), (8, &[1, 2, 3])] {
        LogStorage::new(groups.add(key).unwrap()).unwrap().bootstrap(voters(ids)).unwrap();
    }
    let mut log = groups.get(8).unwrap();
    for term in 2..30 {
        log.save_vote(term, 2).unwrap();
        log.sync().unwrap();
    }
    drop(log);
    groups.close().unwrap();
    truncate_newest_segment(dir.path());
    dir
}

#[test]
fn no_node_starts_after_a_repair_that_may_have_lost_a_vote() {
    let dir = directory_with_lost_votes();
    let fs: Arc<dyn Fs> = Arc::new(DiskFs::new(dir.path()));
    let plan = repair::plan(&*fs, &RepairOptions::default()).unwrap();
    let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
    assert!(repair::apply(&fs, &RepairOptions::default(), &how).unwrap().opened.is_some());
    for _ in 0..2 {
        let (groups, report) = open_groups(&dir, options()).unwrap();
        assert!(!report.vote_maybe_lost());
        let storage = LogStorage::new(groups.get(8).unwrap()).unwrap();
        let error = Node::new(&Config::new(1), storage, &logger()).unwrap_err();
        assert!(error.to_string().contains("may have lost a vote"), "{error}");
    }
}

#[test]
fn no_node_starts_on_a_log_that_may_have_lost_a_vote_until_that_is_accepted() {
    let dir = directory_with_lost_votes();
    for is_first_open in [true, false] {
        let (groups, report) = open_groups(&dir, options()).unwrap();
        assert_eq!(report.vote_maybe_lost(), is_first_open);
        assert!(groups.get(8).unwrap().hard_state().term < 29);
        let storage = |key| LogStorage::new(groups.get(key).unwrap()).unwrap();
        let start = |key| Node::new(&Config::new(1), storage(key), &logger());
        for key in [7, 8] {
            assert!(start(key).unwrap_err().to_string().contains("may have lost a vote"));
            let raw = RawNode::new(&Config::new(1), storage(key), &logger());
            assert!(raw.err().unwrap().to_string().contains("may have lost a vote"));
            assert!(matches!(SharedStorage::new(groups.get(key).unwrap()), Err(Error::VoteLost)));
        }
    }
    let (groups, _) = open_groups(&dir, options()).unwrap();
    let mut log = groups.get(7).unwrap();
    accept_lost_vote(&mut log).unwrap();
    let node = Node::new(&Config::new(1), LogStorage::new(log).unwrap(), &logger()).unwrap();
    assert_eq!(node.recovery(), None);
}

/// The record of the lost vote made the default log count as used, and nothing ever cleared it.
#[test]
fn a_directory_is_sound_once_the_groups_that_may_have_lost_a_vote_are_replaced() {
    let dir = directory_with_lost_votes();
    let (groups, _) = open_groups(&dir, options()).unwrap();
    assert_eq!(groups.default_log().unwrap().data_loss(), Some(DataLoss::Vote));
    groups.remove_all([7, 8]).unwrap();
    groups.default_log().unwrap().acknowledge_loss().unwrap();
    LogStorage::new(groups.add(9).unwrap()).unwrap().bootstrap(voters(&[1])).unwrap();
    groups.close().unwrap();
    let report = verify(&DiskFs::new(dir.path()), VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_eq!((report.advice(), report.data_loss()), (Advice::Start, None));
}

#[test]
fn only_a_node_starts_on_a_log_that_has_lost_synced_entries() {
    let disk = SimFs::new(1);
    let mut storage = open(&disk);
    storage.bootstrap(voters(&[1, 2, 3])).unwrap();
    storage.log_mut().append_commands(1, [""; 2]).unwrap();
    storage.close().unwrap();
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let request = RepairOptions { keep_to: Some(1), ..RepairOptions::default() };
    let how = ApplyOptions { accept: Some(2..=3), options: options(), ..ApplyOptions::default() };
    repair::apply(&fs, &request, &how).unwrap();
    let log = || hardlog::Log::open_on(Arc::clone(&fs), options()).unwrap().0;
    assert!(matches!(SharedStorage::new(log()), Err(Error::DataLost)));
    let error = RawNode::new(&Config::new(1), open(&disk), &logger()).err().unwrap();
    assert!(error.to_string().contains("has dropped synced data"), "{error}");
    assert!(Node::new(&Config::new(1), open(&disk), &logger()).unwrap().recovery().is_some());
    let mut accepted = log();
    accepted.acknowledge_loss().unwrap();
    SharedStorage::new(accepted).unwrap();
}

#[test]
fn no_node_starts_on_a_compacted_log_without_a_membership_until_one_is_saved() {
    let disk = SimFs::new(1);
    let mut storage = open(&disk);
    storage.log_mut().reset(2, Some(hardlog::EntryId::new(1, 1))).unwrap();
    storage.log_mut().save_term(1).unwrap();
    let error = Node::new(&Config::new(1), storage, &logger()).unwrap_err();
    assert!(error.to_string().contains("no membership"), "{error}");
    let mut storage = open(&disk);
    storage.save_conf_state(1, &voters(&[1, 2, 3])).unwrap();
    assert!(Node::new(&Config::new(1), storage, &logger()).unwrap().raft.promotable());
}

#[test]
fn the_application_cannot_take_the_slot_that_a_recovery_needs() {
    for is_founder in [true, false] {
        let mut storage = new_storage();
        let fill = |log: &mut hardlog::Log| {
            (10..30)
                .take_while(|&key| log.save_meta(key, hardlog::Class::Ordered, b"x").is_ok())
                .count()
        };
        if is_founder {
            storage.bootstrap(voters(&[1, 2, 3])).unwrap();
            assert_eq!(fill(storage.log_mut()), 14);
        }
        let mut node = Node::new(&Config::new(1), storage, &logger()).unwrap();
        assert_eq!(node.recovery(), None);
        let log = node.mut_store().log_mut();
        fill(log);
        log.save_meta(hardlog_raft_rs::RECOVERY_SLOT, hardlog::Class::Ordered, &[1]).unwrap();
    }
}

/// Restarts node `id` in the middle of a recovery, after `change` has been made to its log.
fn restart_recovering(cluster: &mut Cluster, id: u64, change: impl FnOnce(&mut hardlog::Log)) {
    let log = cluster.node(id).mut_store().log_mut();
    change(log);
    log.save_meta(hardlog_raft_rs::RECOVERY_SLOT, hardlog::Class::Ordered, &[1]).unwrap();
    cluster.restart(id);
    assert!(cluster.node(id).recovery().is_some());
}

#[test]
fn a_recovering_node_with_a_later_term_rejoins() {
    for (pre_vote, is_leader_running) in
        [(false, true), (false, false), (true, true), (true, false)]
    {
        let mut cluster = Cluster::new(1, pre_vote);
        cluster.nodes.remove(&3);
        cluster.node(1).propose(vec![], b"missed".to_vec()).unwrap();
        cluster.run(10);
        cluster.restart(3);
        restart_recovering(&mut cluster, 3, |log| assert!(log.save_vote(5000, 3).is_ok()));
        if !is_leader_running {
            cluster.nodes.remove(&1);
            cluster.node(3).set_grace_period(Some(Duration::ZERO));
        }
        cluster.recover();
        cluster.assert_committed(1, b"missed");
    }
}

/// In its outdated membership, node 3 either cannot campaign or does not know the leader.
#[test]
fn a_node_whose_later_term_no_campaign_would_spread_rejoins() {
    for pre_vote in [false, true] {
        for known_voters in [[1, 2], [3, 4]] {
            let mut cluster = Cluster::new(1, pre_vote);
            let storage = cluster.node(3).mut_store();
            let commit = storage.log().hard_state().commit;
            storage.save_conf_state(commit, &voters(&known_voters)).unwrap();
            storage.log_mut().save_term(5000).unwrap();
            cluster.nodes.remove(&3);
            cluster.node(1).propose(vec![], b"missed".to_vec()).unwrap();
            cluster.run(10);
            cluster.restart(3);
            assert_eq!(cluster.node(3).recovery(), None);
            cluster.run(2000);
            cluster.assert_committed(1, b"missed");
        }
    }
}

#[test]
fn a_leader_that_was_removed_during_a_partition_causes_no_election() {
    let mut cluster = Cluster::new(1, false);
    let removed = cluster.nodes.remove(&1).unwrap();
    cluster.recover();
    for id in [2, 3] {
        let storage = cluster.node(id).mut_store();
        storage.save_conf_state(storage.log().hard_state().commit, &voters(&[2, 3])).unwrap();
        cluster.restart(id);
    }
    cluster.nodes.insert(1, removed);
    cluster.node(2).campaign().unwrap();
    let term = cluster.node(2).raft.term;
    cluster.run(300);
    assert_eq!(cluster.node(2).raft.term, term);
    assert_eq!(cluster.node(2).raft.state, StateRole::Leader);
}

#[test]
fn a_leader_is_elected_after_the_grace_period_if_the_newest_log_cannot_lead() {
    let mut cluster = Cluster::new(1, true);
    // Only node 1 has the last entry, and only it knows that it has been removed.
    let storage = cluster.node(1).mut_store();
    storage.log_mut().append_commands(2, ["newest"]).unwrap();
    storage.save_conf_state(storage.log().hard_state().commit, &voters(&[2, 3])).unwrap();
    cluster.restart(1);
    cluster.restart(2);
    restart_recovering(&mut cluster, 3, |_| {});
    cluster.run(200);
    assert_eq!(cluster.leaders().count(), 0);
    assert_eq!(cluster.node(3).recovery().unwrap().not_elected, [1]);
    cluster.node(3).set_grace_period(Some(Duration::ZERO));
    cluster.recover();
}

#[test]
fn a_recovering_node_learns_the_commit_index_from_an_idle_leader_that_does_not_answer_probes() {
    let mut cluster = Cluster::new(1, true);
    cluster.bare = vec![1, 2];
    cluster.node(1).propose(vec![], b"last".to_vec()).unwrap();
    cluster.run(10);
    // Node 3 has the entry, but a power cut takes the commit index that followed it.
    let mut images = cluster.disks[&3].crash_images(Model::Strict, 1, &mut Rng::new(1));
    cluster.start(3, images.next().unwrap().fs);
    restart_recovering(&mut cluster, 3, |log| {
        assert_eq!(log.last_log_index(), Some(log.hard_state().commit + 1));
    });
    cluster.run(10);
    cluster.assert_committed(1, b"last");
}

#[test]
fn a_joiner_that_lost_its_first_snapshot_receives_it_again() {
    for is_its_vote_needed in [false, true] {
        let mut cluster = Cluster::new(1, true);
        let storage = cluster.node(1).mut_store();
        let commit = storage.log().hard_state().commit;
        let file = storage.begin_snapshot(commit, &voters(&[1, 2, 3])).unwrap();
        storage.mark_snapshot(file.commit().unwrap()).unwrap();
        // The leader still counts on what node 3 has acknowledged.
        cluster.start(3, new_disk(3, 1));
        restart_recovering(&mut cluster, 3, |log| assert!(log.save_term(2).is_ok()));
        if is_its_vote_needed {
            cluster.nodes.remove(&2);
            cluster.restart(1);
        }
        cluster.recover();
        assert!(cluster.node(3).raft.raft_log.committed >= commit);
    }
}
