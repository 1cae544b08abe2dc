//! Tests of passwords and TLS on the client port, with real clients.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use hardlog_kv::{
    access::Password,
    client::{Client, Connector},
    local::{LocalCluster, NodeOptions},
    resp::Reply,
    tls::{ClientTls, Identity},
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

use crate::{
    harness::{PROGRAM, TIMEOUT, has, printed, redis_cli, temp_dir, until, write_with_retry},
    python::{PYTHON, has_library},
};

const DATA: &str = "data-s3cret";
const ADMIN: &str = "admin-s3cret";
/// The flags with which `hardlog-kv client` completes a handshake.
const TLS: &str = "--tls-authority ca.pem --tls-certificate client.pem --tls-key client.key";

/// Creates a CA, and `NAME.pem` and `NAME.key` for each of `holders`.
fn certify(dir: &Path, authority: &str, holders: &[&str]) {
    let named = |name: &str, hosts: &[&str]| {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let mut params = named(authority, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(dir.join(format!("{authority}.pem")), issuer.pem()).unwrap();
    for holder in holders {
        let key = KeyPair::generate().unwrap();
        let signed = named(holder, &["127.0.0.1", "kv.test"]).signed_by(&key, &issuer).unwrap();
        std::fs::write(dir.join(format!("{holder}.pem")), signed.pem()).unwrap();
        std::fs::write(dir.join(format!("{holder}.key")), key.serialize_pem()).unwrap();
    }
}

/// A cluster that requires TLS, client certificates and passwords.
struct Secured {
    nodes: LocalCluster,
    dir: TempDir,
}

impl Secured {
    fn start(node_count: usize, more: &[&str]) -> Self {
        let dir = temp_dir();
        certify(dir.path(), "ca", &["server", "client"]);
        std::fs::write(dir.path().join("data.txt"), format!("{DATA}\n")).unwrap();
        std::fs::write(dir.path().join("admin.txt"), format!("{ADMIN}\r\n")).unwrap();
        let files = [
            ("password-file", "data.txt"),
            ("admin-password-file", "admin.txt"),
            ("client-tls-certificate", "server.pem"),
            ("client-tls-key", "server.key"),
            ("client-tls-authority", "ca.pem"),
        ];
        let files =
            files.map(|(flag, file)| format!("--{flag}={}", dir.path().join(file).display()));
        let arguments = files.into_iter().chain(more.iter().map(|word| (*word).to_owned()));
        let options = NodeOptions { program: PROGRAM.into(), arguments: arguments.collect() };
        let mut nodes = LocalCluster::open(dir.path(), node_count, options).unwrap();
        nodes.set_traces(dir.path().to_owned());
        nodes.start_all().unwrap();
        Self { nodes, dir }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn connector(&self) -> Connector {
        let (certificate, key) = (&self.file("client.pem"), &self.file("client.key"));
        let tls = ClientTls::from_files(&self.file("ca.pem"), Some(Identity { certificate, key }));
        let connector = Connector::default().with_tls(tls.unwrap());
        connector.with_login("default", Password::new(DATA).unwrap())
    }

    /// Waits until all running nodes agree on a running leader. Returns it and a follower.
    fn roles(&self) -> (u64, u64) {
        let running: Vec<u64> = (1..=3).filter(|id| self.nodes.process_id(*id).is_some()).collect();
        let leader_of = |id: &u64| {
            let mut node = self.connector().open(self.nodes.members().client(*id)?).ok()?;
            let Reply::Array(leader) = node.call(&["RAFT", "LEADER"]).ok()? else { return None };
            let is_leader = |id: &u64| leader[0] == Reply::Integer(id.cast_signed());
            running.iter().copied().find(is_leader)
        };
        let leader = until("a leader", || {
            let leader = leader_of(&running[0])?;
            running.iter().all(|id| leader_of(id) == Some(leader)).then_some(leader)
        });
        (leader, running.into_iter().find(|id| *id != leader).unwrap())
    }

    /// Prepares `hardlog-kv client` for one node.
    fn client(&self, id: u64, arguments: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        let address = self.nodes.members().client(id).unwrap().to_string();
        command.current_dir(self.dir.path()).args(["client", "--connect", &address]);
        command.args(arguments.split(' '));
        command
    }
}

/// Asserts that a program failed and printed `text` on one of its outputs.
fn assert_fails(output: &Output, text: &str) {
    let all = printed(output) + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && all.contains(text), "{text} is not in {all}");
}

#[test]
fn the_built_in_client_authenticates_through_a_redirect_and_a_leader_change() {
    let mut cluster = Secured::start(3, &[]);
    let (leader, follower) = cluster.roles();
    let data = format!("--patience 20 {TLS} --password-file data.txt");
    let run = |arguments: String| cluster.client(follower, &arguments).output().unwrap();
    assert_eq!(printed(&run(format!("{data} SET k v"))), "OK");
    assert_fails(&run(format!("{data} RAFT REMOVE {leader}")), "NOPERM");
    let mut admin = cluster.client(follower, &format!("{TLS} --user admin RAFT TRANSFER"));
    let admin = admin.env("HARDLOG_KV_PASSWORD", DATA).env("HARDLOG_KV_ADMIN_PASSWORD", ADMIN);
    until("a leadership transfer", || admin.output().unwrap().status.success().then_some(()));

    // The value is larger than the buffers of TLS and of the socket.
    let value = "v".repeat(4 << 20);
    let mut client =
        Client::new(cluster.nodes.addresses(), TIMEOUT).with_connector(cluster.connector());
    write_with_retry(&mut client, &["SET", "large", &value]);
    let (leader, follower) = cluster.roles();
    cluster.nodes.kill(leader).unwrap();
    let mut get = cluster.client(follower, &format!("--patience 20 {TLS} GET k"));
    assert_eq!(printed(&get.env("HARDLOG_KV_PASSWORD", DATA).output().unwrap()), "v");
    assert!(client.call(&["GET", "large"]).unwrap() == Reply::text(value));
}

#[test]
fn redis_cli_authenticates_through_a_redirect_and_a_leader_change() {
    if !has("redis-cli") {
        return;
    }
    let mut cluster = Secured::start(3, &[]);
    let [ca, certificate, key] =
        ["ca.pem", "client.pem", "client.key"].map(|name| cluster.file(name).display().to_string());
    let tls = ["-c", "--tls", "--cacert", &ca, "--cert", &certificate, "--key", &key];
    for count in ["1", "2"] {
        let (leader, follower) = cluster.roles();
        let address = cluster.nodes.members().client(follower).unwrap();
        let ask = |words: &[&str]| printed(&redis_cli(address, &[&tls, words].concat(), ""));
        assert_eq!(ask(&["INCR", "n"]), "NOAUTH Authentication required.");
        assert_eq!(ask(&["-a", DATA, "INCR", "n"]), count);
        assert_eq!(ask(&["-3", "--user", "admin", "--pass", ADMIN, "GET", "n"]), count);
        assert!(ask(&["-a", DATA, "RAFT", "SNAPSHOT"]).starts_with("NOPERM"));
        cluster.nodes.kill(leader).unwrap();
    }
}

/// Uses one client before and after the leader changes, which a line on standard input announces.
const SCRIPT: &str = r#"
import sys, redis
from redis.cluster import RedisCluster
port, password = int(sys.argv[1]), sys.argv[2]
tls = dict(ssl=True, ssl_ca_certs="ca.pem", ssl_certfile="client.pem", ssl_keyfile="client.key")
try:
    redis.Redis("127.0.0.1", port, **tls).ping()
except redis.AuthenticationError:
    client = RedisCluster(host="127.0.0.1", port=port, password=password, **tls)
for _ in range(2):
    print(client.incr("n"), client.get_node_from_key("n").port, flush=True)
    sys.stdin.readline()
"#;

#[test]
fn redis_py_authenticates_through_a_redirect_and_a_leader_change() {
    if !has_library() {
        return;
    }
    let cluster = Secured::start(3, &[]);
    let (leader, follower) = cluster.roles();
    let port = |id| cluster.nodes.members().client(id).unwrap().port();
    let mut child = Command::new(PYTHON)
        .args(["-c", SCRIPT, &port(follower).to_string(), DATA])
        .current_dir(cluster.dir.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        // The library logs every redirect to standard error.
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), format!("1 {}", port(leader)));
    let transfer = format!("{TLS} --user admin --password-file admin.txt RAFT TRANSFER {follower}");
    until("a leadership transfer", || {
        cluster.client(leader, &transfer).output().unwrap();
        (cluster.roles().0 == follower).then_some(())
    });
    drop(child.stdin.take());
    assert_eq!(lines.next().unwrap().unwrap(), format!("2 {}", port(follower)));
    assert!(child.wait().unwrap().success());
}

#[test]
fn wrong_credentials_are_explained_and_no_output_shows_a_password() {
    let mut cluster = Secured::start(1, &["--insecure"]);
    certify(cluster.dir.path(), "other-ca", &["other"]);
    let untrusted = "--tls-authority ca.pem --tls-certificate other.pem --tls-key other.key";
    for (flags, why) in [
        ("--password-file data.txt", "only TLS connections"),
        ("--tls-authority other-ca.pem", "certificate was rejected"),
        ("--tls-authority ca.pem --password-file data.txt", "CertificateRequired"),
        (&format!("{untrusted} --password-file data.txt"), "UnknownCA"),
        (&format!("{TLS} --tls-name other.test"), "other.test"),
        (&format!("{TLS} --tls-name kv.test"), "NOAUTH"),
        (&format!("{TLS} --password-file admin.txt"), "WRONGPASS"),
        (&format!("{TLS} --user admin"), "needs a password"),
    ] {
        let mut ping = cluster.client(1, &format!("--patience 0 {flags} PING"));
        assert_fails(&ping.output().unwrap(), why);
    }
    let connector = cluster.connector();
    let mut node = connector.open(cluster.nodes.addresses()[0]).unwrap();
    let mut all_output = format!("{connector:?} {node:?}");
    for words in [&["AUTH", ADMIN, DATA][..], &["INFO"], &["CONFIG", "GET", "requirepass", "*"]] {
        all_output += &format!("{:?}", node.call(words).unwrap());
    }
    for path in ["status", "metrics"] {
        let mut socket = TcpStream::connect(cluster.nodes.http_address(1).unwrap()).unwrap();
        socket.write_all(format!("GET /{path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
        socket.read_to_string(&mut all_output).unwrap();
    }
    for command in ["serve", "client"] {
        let mut help = Command::new(PROGRAM);
        help.args([command, "--help"]).env("HARDLOG_KV_PASSWORD", DATA);
        all_output += &printed(&help.output().unwrap());
    }
    cluster.nodes.stop_all().unwrap();
    for file in [cluster.nodes.node_output(1), cluster.file("node-1.ndjson")] {
        all_output += &std::fs::read_to_string(file).unwrap();
    }
    for expected in [
        "kv_auth_failures_total 2",
        "127.0.0.1 sent a wrong user name or password",
        "warning: insecure is set",
    ] {
        assert!(all_output.contains(expected), "{expected} is not in {all_output}");
    }
    assert!(!all_output.contains("s3cret"), "{all_output}");
}

#[test]
fn unusable_files_prevent_startup() {
    let dir = temp_dir();
    certify(dir.path(), "ca", &["server", "client"]);
    for (flags, why) in [
        ("--password-file=missing.txt", "missing.txt"),
        ("--client-tls-certificate=server.pem --client-tls-key=client.key", "is not the key of"),
    ] {
        let mut serve = Command::new(PROGRAM);
        serve.args(["serve", "--id=1", "--peers=1=127.0.0.1:0@0", "--create", "--dir=node"]);
        serve.arg("--stop-with-stdin").args(flags.split(' ')).current_dir(dir.path());
        assert_fails(&serve.output().unwrap(), why);
        assert!(!dir.path().join("node").exists(), "the directory must not be created");
    }
}
