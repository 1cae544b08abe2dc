//! Tests of encrypted and compressed logs, and of the manual's procedures for them.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use hardlog::{
    Class, Log, MasterKey, Options,
    internal::slots::{NODE_SLOT, SAFEGUARDS_SLOT},
};
use hardlog_effort::{
    KillOnDrop,
    files::{contains, tree},
};
use hardlog_kv::{
    client::{Client, Connection},
    local::{LocalCluster, NodeOptions},
    members::{Member, Members},
    resp::Reply,
};
use tempfile::TempDir;

use crate::harness::{PROGRAM, TIMEOUT, info, temp_dir, until, write_with_retry};

const CANARY: &str = "canary-4f1c";

/// Nodes that each get their own flags. They run in one directory, which also holds the key files
/// `old.key` and `new.key`.
struct Nodes {
    running: BTreeMap<u64, KillOnDrop>,
    /// Only reserves the ports.
    ports: LocalCluster,
    dir: TempDir,
}

impl Nodes {
    /// Prepares nodes 1 to `count`.
    fn new(count: usize) -> Self {
        let dir = temp_dir();
        fs::write(dir.path().join("old.key"), "a1".repeat(32) + "\n").unwrap();
        fs::write(dir.path().join("new.key"), [7; 32]).unwrap();
        let options = NodeOptions { program: PROGRAM.into(), arguments: Vec::new() };
        let ports = LocalCluster::open(&dir.path().join("ports"), count, options).unwrap();
        Self { running: BTreeMap::new(), ports, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn key_id(&self, name: &str) -> String {
        MasterKey::from_file(self.path(name)).unwrap().id().to_string()
    }

    fn member(&self, id: u64) -> Member {
        self.ports.members().get(id).unwrap()
    }

    fn program(&self, arguments: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.current_dir(&self.dir).args(arguments.split_whitespace());
        command
    }

    /// Runs the program to its end. Returns its standard output, or its standard error if it fails.
    fn run(&self, arguments: &str) -> Result<String, String> {
        let output = self.program(arguments).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// The arguments that start node `id` in the directory `ID`.
    fn serve(&self, id: u64, peers: &[u64], flags: &str) -> String {
        let peers = Members::new(peers.iter().map(|id| (*id, self.member(*id)))).unwrap();
        let http = self.ports.http_address(id).unwrap();
        format!(
            "serve --id {id} --dir {id} --peers {peers} --http {http} --segment 4 --tick 20 \
             --trace {id}.trace --stop-with-stdin {flags}"
        )
    }

    fn start(&mut self, id: u64, peers: &[u64], flags: &str) {
        let output = fs::File::create(self.path(&format!("{id}.out"))).unwrap();
        let mut command = self.program(&self.serve(id, peers, flags));
        command.stdin(Stdio::piped()).stdout(output.try_clone().unwrap()).stderr(output);
        self.running.insert(id, KillOnDrop(command.spawn().unwrap()));
        until("the node to listen", || {
            let ended = self.running.get_mut(&id).unwrap().0.try_wait().unwrap();
            assert!(ended.is_none(), "{}", self.output(id));
            self.info(id, "mode")
        });
    }

    fn stop(&mut self, id: u64) {
        let mut node = self.running.remove(&id).unwrap();
        drop(node.0.stdin.take());
        assert!(node.0.wait().unwrap().success(), "{}", self.output(id));
    }

    fn output(&self, id: u64) -> String {
        fs::read_to_string(self.path(&format!("{id}.out"))).unwrap()
    }

    fn info(&self, id: u64, name: &str) -> Option<String> {
        info(self.member(id).client(), name)
    }

    fn http(&self, id: u64, path: &str) -> String {
        let mut socket = TcpStream::connect(self.ports.http_address(id).unwrap()).unwrap();
        socket.write_all(format!("GET /{path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response
    }

    fn await_ready(&self, id: u64) {
        until("the node to be ready", || self.http(id, "readyz").ends_with("\nok\n").then_some(()));
    }

    fn client(&self) -> Client {
        Client::new(self.running.keys().map(|id| self.member(*id).client()).collect(), TIMEOUT)
    }

    /// Sends a RAFT command until it succeeds.
    fn order(&self, words: &[&str]) {
        let succeeds = || matches!(self.client().call(words), Ok(Reply::Integer(_)));
        until("the RAFT command to succeed", || succeeds().then_some(()));
    }

    /// Stores the canary in a key and its value, in both the snapshot and the log of node `id`.
    fn write_canaries(&self, id: u64) {
        write_with_retry(&mut self.client(), &["SET", &format!("{CANARY}-1"), &value()]);
        until("a snapshot with the key", || {
            self.info(id, "db0").filter(|keys| keys.starts_with("keys=1,"))?;
            Connection::open(self.member(id).client()).ok()?.call(&["RAFT", "SNAPSHOT"]).ok()?;
            (self.info(id, "snapshot")? == self.info(id, "applied")?).then_some(())
        });
        write_with_retry(&mut self.client(), &["SET", &format!("{CANARY}-2"), &value()]);
    }

    fn assert_canaries_are_readable(&self) {
        let reply = self.client().call(&["MGET", &format!("{CANARY}-1"), &format!("{CANARY}-2")]);
        assert_eq!(reply.unwrap(), Reply::Array(vec![Reply::text(value()); 2]));
    }
}

fn value() -> String {
    CANARY.repeat(100)
}

fn has_canary(dir: &Path) -> bool {
    contains(dir, CANARY)
}

#[test]
fn a_running_cluster_is_encrypted_by_replacing_one_member_at_a_time() {
    let (mut nodes, mut members) = (Nodes::new(6), vec![1, 2, 3]);
    (1..=3).for_each(|id| nodes.start(id, &members, "--create --keep-behind 0"));
    nodes.write_canaries(1);
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        let key = if new == 6 { "new.key --compression" } else { "old.key" };
        members.push(new);
        nodes.start(new, &members, &format!("--create --join --encryption-key-file {key}"));
        assert_eq!(nodes.info(new, "mode").unwrap(), "encrypted");
        let address = format!("{}@{}", nodes.member(new).client(), nodes.member(new).raft_port);
        nodes.order(&["RAFT", "ADD", &new.to_string(), &address]);
        until("the new node to be a voter", || {
            let peers = format!("{:?}", nodes.client().call(&["RAFT", "PEERS"]).ok()?);
            let raft = nodes.member(new).raft().to_string();
            (peers.contains(&raft) && !peers.contains("learner")).then_some(())
        });
        nodes.await_ready(new);
        nodes.order(&["RAFT", "REMOVE", &old.to_string()]);
        nodes.stop(old);
        members.remove(0);
        assert!(has_canary(&nodes.path(&old.to_string())));
        fs::remove_dir_all(nodes.path(&old.to_string())).unwrap();
        write_with_retry(&mut nodes.client(), &["SET", &format!("after-{old}"), CANARY]);
    }
    (4..=6).for_each(|id| nodes.stop(id));
    // This covers the output and the traces too.
    assert!(!has_canary(nodes.dir.path()));
    for (id, key) in [(4, "old.key"), (5, "old.key"), (6, "new.key")] {
        nodes.start(id, &members, &format!("--encryption-key-file {key}"));
    }
    nodes.assert_canaries_are_readable();
    assert_eq!(nodes.client().call(&["GET", "after-3"]).unwrap(), Reply::text(CANARY));
}

#[test]
fn a_node_without_the_clusters_key_or_passwords_is_added_only_by_force() {
    let mut nodes = Nodes::new(5);
    fs::write(nodes.path("data"), "one").unwrap();
    fs::write(nodes.path("admin"), "two").unwrap();
    let all =
        ["--encryption-key-file old.key", "--password-file data", "--admin-password-file admin"];
    let spawn = |nodes: &mut Nodes, id, peers: &[u64], flags: String| {
        let mut command = nodes.program(&nodes.serve(id, peers, &flags));
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        nodes.running.insert(id, KillOnDrop(command.spawn().unwrap()));
    };
    // Repeats the command until it succeeds or fails with `refusal`. Returns whether it succeeded.
    let add = |nodes: &Nodes, id: u64, flags: &str, refusal: &str| {
        let address = format!("{}@{}", nodes.member(id).client(), nodes.member(id).raft_port);
        let request = format!("RAFT ADD {id} {address} {flags}");
        until("the reply to RAFT ADD", || {
            let mut leader = Connection::open(nodes.member(1).client()).ok()?;
            leader.call(&["AUTH", "admin", "two"]).ok()?;
            let reply = leader.call(&request.split_whitespace().collect::<Vec<_>>()).ok()?;
            let is_refused = format!("{reply:?}").contains(refusal);
            (is_refused || matches!(reply, Reply::Integer(_))).then_some(!is_refused)
        })
    };
    spawn(&mut nodes, 1, &[1], format!("--create {}", all.join(" ")));
    for (id, lacking) in (2..).zip(all) {
        let others: Vec<_> = all.into_iter().filter(|flag| *flag != lacking).collect();
        spawn(&mut nodes, id, &[1, id], format!("--create --join {}", others.join(" ")));
        let setting = format!("({})", lacking[2..].split(' ').next().unwrap());
        assert!(!add(&nodes, id, "LEARNER", &setting), "added without {lacking}");
        assert!(add(&nodes, id, "LEARNER FORCE", &setting));
    }
    assert!(!add(&nodes, 5, "", "has not told"), "added although it does not run");
    spawn(&mut nodes, 5, &[1, 5], format!("--create --join {}", all.join(" ")));
    assert!(add(&nodes, 5, "LEARNER", "would expose"));
}

#[test]
fn a_node_runs_without_the_clusters_password_only_if_it_is_told_to_drop_it() {
    let (mut nodes, all) = (Nodes::new(3), [1, 2, 3]);
    fs::write(nodes.path("admin"), "two").unwrap();
    let password = "--admin-password-file admin";
    [1, 2].into_iter().for_each(|id| nodes.start(id, &all, &format!("--create {password}")));
    nodes.await_ready(1);
    let stops = |nodes: &Nodes, flags: &str, why: &str| {
        let mut command = nodes.program(&nodes.serve(3, &all, flags));
        let output = fs::File::create(nodes.path("3.out")).unwrap();
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(output);
        let mut node = KillOnDrop(command.spawn().unwrap());
        assert!(!until("the node to stop", || node.0.try_wait().unwrap()).success());
        assert!(nodes.output(3).contains(why), "{}", nodes.output(3));
    };
    let runs = |nodes: &mut Nodes, flags: &str| {
        nodes.start(3, &all, flags);
        nodes.await_ready(3);
        nodes.stop(3);
    };
    stops(&nodes, "--create", "lacks that node's passwords");
    runs(&mut nodes, &format!("--create {password}"));
    let drop = "--drop-safeguards admin-password-file";
    stops(&nodes, "", drop);
    stops(
        &nodes,
        "--drop-safeguards password-file",
        "safeguards password-file,admin-password-file",
    );
    stops(&nodes, &format!("{password} {drop}"), "both in use and dropped");

    let report = nodes.run("restore --from 3 --dir restored").unwrap();
    assert!(report.contains("--peers 1=ADDRESS --admin-password-file FILE\n"), "{report}");

    // The last start is that of a member whose turn in a rolling restart has not come yet.
    for flags in [drop, drop, ""] {
        runs(&mut nodes, flags);
    }
}

#[test]
fn a_restore_does_not_take_unknown_safeguards_for_none() {
    let mut nodes = Nodes::new(1);
    fs::write(nodes.path("admin"), "two").unwrap();
    nodes.start(1, &[1], "--create --admin-password-file admin");
    nodes.await_ready(1);
    nodes.stop(1);
    let erase = |nodes: &Nodes, slot| {
        let (mut log, _) = Log::open(nodes.path("1"), Options::new()).unwrap();
        let class = if slot == SAFEGUARDS_SLOT { Class::Promise } else { Class::Ordered };
        log.save_meta(slot, class, &[]).unwrap();
        log.close().unwrap();
    };
    erase(&nodes, SAFEGUARDS_SLOT);
    let report = nodes.run("restore --from 1 --dir earlier").unwrap();
    assert!(report.contains("safeguards are unknown, because release 0.2.0"), "{report}");

    // Like an imported snapshot, this log has no owner either.
    nodes.start(1, &[1], "--admin-password-file admin");
    nodes.await_ready(1);
    let mut client = Connection::open(nodes.member(1).client()).unwrap();
    client.call(&["AUTH", "admin", "two"]).unwrap();
    client.call(&["RAFT", "SNAPSHOT"]).unwrap();
    until("the snapshot", || fs::read_dir(nodes.path("1/snapshots")).ok()?.next()?.ok());
    nodes.stop(1);
    [SAFEGUARDS_SLOT, NODE_SLOT].into_iter().for_each(|slot| erase(&nodes, slot));
    let report = nodes.run("restore --from 1 --dir imported --cluster 2b").unwrap();
    assert!(report.contains("safeguards are unknown, so the node needs all"), "{report}");
    let serve = nodes.serve(1, &[1], "--cluster 2b").replace("--dir 1", "--dir imported");
    let refused = nodes.run(&serve).unwrap_err();
    let all = "password-file,admin-password-file,client-tls-authority";
    assert!(refused.contains(&format!("HARDLOG_KV_DROP_SAFEGUARDS={all}")), "{refused}");
}

#[test]
fn the_master_key_is_rotated_with_a_rolling_restart() {
    let (mut nodes, all) = (Nodes::new(3), [1, 2, 3]);
    all.iter().for_each(|id| nodes.start(*id, &all, "--create --encryption-key-file old.key"));
    nodes.write_canaries(1);
    assert_eq!(nodes.info(1, "key_id").unwrap(), nodes.key_id("old.key"));
    for id in all {
        nodes.stop(id);
        let both = "--encryption-key-file new.key --previous-encryption-key-file old.key";
        nodes.start(id, &all, both);
        nodes.await_ready(id);
        assert_eq!(nodes.info(id, "key_id").unwrap(), nodes.key_id("new.key"));
    }
    let status = nodes.http(1, "status");
    let key_id = format!("\"key_id\":\"{}\"", nodes.key_id("new.key"));
    assert!(status.contains("\"mode\":\"encrypted\"") && status.contains(&key_id), "{status}");
    assert!(nodes.output(1).contains("warning: the log is encrypted, but traffic between nodes"));
    all.iter().for_each(|id| nodes.stop(*id));
    assert!(!has_canary(nodes.dir.path()));
    nodes.run(&nodes.serve(1, &all, "--encryption-key-file old.key")).unwrap_err();
    all.iter().for_each(|id| nodes.start(*id, &all, "--encryption-key-file new.key"));
    nodes.assert_canaries_are_readable();
}

#[test]
fn every_subcommand_refuses_a_wrong_key_and_changes_nothing() {
    let mut nodes = Nodes::new(1);
    nodes.start(1, &[1], "--create --encryption-key-file old.key");
    nodes.write_canaries(1);
    nodes.stop(1);
    let before = tree(&nodes.path("1"));
    for command in [&nodes.serve(1, &[1], ""), "rescue --dir 1 --yes", "restore --from 1 --dir 2"] {
        for flags in ["", "--encryption-key-file new.key"] {
            let error = nodes.run(&format!("{command} {flags}")).unwrap_err();
            let parts = [&nodes.key_id("old.key"), "--encryption-key-file"];
            assert!(parts.iter().all(|part| error.contains(part)), "{error}");
            assert!(tree(&nodes.path("1")) == before && !nodes.path("2").exists(), "{error}");
        }
    }
    let mut rescue = nodes.program("rescue --dir 1 --yes");
    assert!(
        rescue.env("HARDLOG_KV_ENCRYPTION_KEY_FILE", "old.key").output().unwrap().status.success()
    );
    nodes.start(1, &[1], "--encryption-key-file old.key");
    nodes.assert_canaries_are_readable();
}

#[test]
fn a_restore_encrypts_under_the_given_key_whatever_the_backups_mode() {
    let mut nodes = Nodes::new(4);
    nodes.start(1, &[1], "--create --compression");
    nodes.write_canaries(1);
    assert!(!nodes.output(1).contains("warning: the log is encrypted"));
    nodes.stop(1);
    let error = nodes.run(&nodes.serve(1, &[1], "--encryption-key-file old.key")).unwrap_err();
    assert!(error.contains("encrypt"), "{error}");
    let previous = "--previous-encryption-key-file old.key";
    for (id, flags, more, mode) in [
        (2, "--compression", "", "compressed"),
        (3, "--encryption-key-file old.key --compression", "", "encrypted"),
        (4, "--encryption-key-file new.key", previous, "encrypted"),
    ] {
        let keys = flags.trim_end_matches("--compression");
        let from = id - 1;
        let restore =
            format!("restore --from {from} --dir {id} --id {id} --cluster {id} {keys} {more}");
        let report = nodes.run(&restore).unwrap();
        assert!(report.contains(&format!("--peers {id}=ADDRESS {flags}\n")), "{report}");
        assert_eq!(has_canary(&nodes.path(&id.to_string())), mode == "compressed");
        nodes.start(id, &[id], &format!("--cluster {id} {flags}"));
        assert_eq!(nodes.info(id, "mode").unwrap(), mode);
        nodes.assert_canaries_are_readable();
        nodes.stop(id);
    }
}

#[test]
fn an_unusable_key_file_prevents_startup() {
    let nodes = Nodes::new(1);
    fs::write(nodes.path("short.key"), "s3cret\n").unwrap();
    let refused = |flags: &str, why: &str| {
        let error = nodes.run(&nodes.serve(1, &[1], &format!("--create {flags}"))).unwrap_err();
        assert!(error.contains(why) && !error.contains("s3cret"), "{error}");
    };
    refused("--encryption-key-file missing.key", "missing.key");
    refused("--encryption-key-file short.key", "base64");
    refused("--encryption-key-file old.key --previous-encryption-key-file short.key", "short.key");
    refused("--previous-encryption-key-file old.key", "needs encryption-key-file");
    assert!(!nodes.path("1").exists(), "the directory must not be created");
    fs::create_dir(nodes.path("1")).unwrap();
    fs::copy(nodes.path("old.key"), nodes.path("1/old.key")).unwrap();
    refused("--encryption-key-file 1/old.key", "is inside the log directory");
}
