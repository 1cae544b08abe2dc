//! Tests of TLS between nodes, with certificates from files.

use std::{path::Path, process::Command};

use hardlog_kv::resp::Reply;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use crate::harness::{PROGRAM, TestCluster, temp_dir};

fn files(dir: &Path) -> [String; 3] {
    let argument = |name: &str, file: &str| format!("--tls-{name}={}", dir.join(file).display());
    [
        argument("authority", "ca.pem"),
        argument("certificate", "node.pem"),
        argument("key", "key.pem"),
    ]
}

/// Creates a CA and one certificate that is valid for all three nodes of the cluster in `dir`.
fn certify(dir: &Path) {
    let cluster = std::fs::read_to_string(dir.join("cluster")).unwrap();
    let cluster = cluster.lines().find_map(|line| line.strip_prefix("cluster ")).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let names: Vec<String> =
        (1..=3).map(|id| format!("node-{id}.cluster-{cluster}.hardlog")).collect();
    let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &authority).unwrap();
    std::fs::write(dir.join("ca.pem"), authority.pem()).unwrap();
    std::fs::write(dir.join("node.pem"), certificate.pem()).unwrap();
    std::fs::write(dir.join("key.pem"), key.serialize_pem()).unwrap();
}

#[test]
fn a_cluster_over_tls_serves_and_survives_its_leader() {
    let mut cluster =
        TestCluster::start_prepared(temp_dir(), |dir| files(dir).to_vec(), |dir, _| certify(dir));
    let mut client = cluster.client();
    assert_eq!(client.call(&["SET", "foo", "1"]).unwrap(), Reply::OK);
    let leader = cluster.leader();
    cluster.nodes.kill(leader).unwrap();
    assert_eq!(client.call(&["GET", "foo"]).unwrap(), Reply::text("1"));
    cluster.nodes.start(leader).unwrap();
    cluster.settle();
}

#[test]
fn missing_certificates_are_reported_at_startup() {
    let dir = temp_dir();
    let node = dir.path().join("node");
    let out = Command::new(PROGRAM)
        .args(["serve", "--id=1", "--peers=1=127.0.0.1:1@2", "--create", "--dir"])
        .arg(&node)
        .args(files(dir.path()))
        .output()
        .unwrap();
    let printed = String::from_utf8(out.stderr).unwrap();
    assert!(!out.status.success() && printed.contains("ca.pem"), "{printed}");
    assert!(!node.exists(), "the directory must not be created");
}

#[test]
fn a_certificate_for_another_node_prevents_startup() {
    let dir = temp_dir();
    std::fs::write(dir.path().join("cluster"), "cluster 000000000000002a\n").unwrap();
    certify(dir.path());
    let node = dir.path().join("node");
    let out = Command::new(PROGRAM)
        .args(["serve", "--id=4", "--peers=4=127.0.0.1:0@0", "--cluster=2a", "--create", "--dir"])
        .arg(&node)
        .args(files(dir.path()))
        .output()
        .unwrap();
    let printed = String::from_utf8(out.stderr).unwrap();
    assert!(!out.status.success() && printed.contains("node.pem is for node-1."), "{printed}");
    assert!(printed.contains("not for node-4.cluster-000000000000002a.hardlog"), "{printed}");
    assert!(!node.exists(), "the directory must not be created");
}

#[cfg(unix)]
#[test]
fn a_certificate_can_come_from_a_pipe() {
    use std::io::Write;

    let dir = temp_dir();
    std::fs::write(dir.path().join("cluster"), "cluster 000000000000002a\n").unwrap();
    certify(dir.path());
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(&std::fs::read(dir.path().join("node.pem")).unwrap()).unwrap();
    drop(writer);
    let [authority, _, key] = files(dir.path());
    // Without --create, the start ends at the log, which is opened after all certificates are read.
    let out = Command::new(PROGRAM)
        .args(["serve", "--id=1", "--peers=1=127.0.0.1:0@0", "--cluster=2a", "--dir"])
        .arg(dir.path().join("node"))
        .args([&authority, &key, "--tls-certificate=/dev/stdin"])
        .stdin(reader)
        .output()
        .unwrap();
    let printed = String::from_utf8(out.stderr).unwrap();
    assert!(printed.contains("use --create"), "{printed}");
}
