use std::net::{Shutdown, TcpListener};

use super::*;

fn options() -> NodeOptions {
    NodeOptions { program: "hardlog-kv".into(), arguments: vec!["--extra".into()] }
}

#[test]
fn ports_are_kept_between_starts_and_differ() {
    let dir = tempfile::tempdir().unwrap();
    let first = LocalCluster::open(dir.path(), 3, options()).unwrap().members().clone();
    let again = LocalCluster::open(dir.path(), 3, options()).unwrap();
    assert_eq!(again.members(), &first);
    let mut ports: Vec<u16> =
        first.iter().flat_map(|(_, member)| [member.client_port, member.raft_port]).collect();
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), 6);
}

#[test]
fn a_reserved_port_can_be_listened_on_but_is_not_free() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::open(dir.path(), 1, options()).unwrap();
    let address = cluster.addresses()[0];
    for _ in 0..2 {
        let listener = TcpListener::bind(address).unwrap();
        // Closing is not enough: a child of another test shares the socket until its exec.
        let _only_on_linux = socket2::SockRef::from(&listener).shutdown(Shutdown::Both);
    }
    // Without `SO_REUSEADDR` the port is in use, as it is when the OS looks for a free port.
    let stranger = TcpSocket::new_v4().unwrap();
    stranger.set_reuseaddr(false).unwrap();
    let refused = stranger.bind(address).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
}

#[test]
fn a_port_that_was_taken_meanwhile_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let address = LocalCluster::open(dir.path(), 1, options()).unwrap().addresses()[0];
    let _taken = TcpListener::bind(address).unwrap();
    let cluster = LocalCluster::open(dir.path(), 1, options()).unwrap();
    let now = cluster.addresses()[0];
    assert_ne!(now, address);
    let moved = Moved { id: 1, whom: "clients", from: address.port(), to: now.port() };
    assert_eq!(cluster.moved(), [moved]);
    drop(cluster);
    assert_eq!(LocalCluster::open(dir.path(), 1, options()).unwrap().moved(), []);
}

#[test]
fn a_directory_belongs_to_one_cluster_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let first = LocalCluster::open(dir.path(), 1, options()).unwrap();
    let error = LocalCluster::open(dir.path(), 1, options()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ResourceBusy, "{error}");
    drop(first);
    LocalCluster::open(dir.path(), 1, options()).unwrap();
}

#[test]
fn a_cluster_of_another_size_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(LocalCluster::open(dir.path(), 3, options()).unwrap());
    let error = LocalCluster::open(dir.path(), 5, options()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    assert!(error.to_string().contains("3 nodes"), "{error}");
}

#[test]
fn a_node_that_exits_at_startup_is_reported_with_its_output() {
    let dir = tempfile::tempdir().unwrap();
    let options = NodeOptions { program: "cat".into(), arguments: Vec::new() };
    let mut cluster = LocalCluster::open(dir.path(), 1, options).unwrap();
    let error = cluster.start(1).unwrap_err();
    assert!(error.to_string().contains("node 1 exited"), "{error}");
    assert!(error.to_string().contains("cat:"), "{error}");
    assert_eq!(cluster.running_count(), 0);
}

#[test]
fn node_arguments_include_the_id_and_peers() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::open(dir.path(), 2, options()).unwrap();
    let arguments = cluster.serve_arguments(2);
    assert_eq!(arguments[..2], ["serve", "--id=2"]);
    assert!(arguments.contains(&format!("--peers={}", cluster.members()).into()));
    assert_eq!(arguments.last().unwrap(), "--extra");
}

#[cfg(target_os = "linux")]
#[test]
fn a_directory_whose_name_is_not_utf_8_reaches_the_nodes() {
    use std::os::unix::ffi::OsStrExt;

    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join(OsStr::from_bytes(b"donn\xe9es"));
    let cluster = LocalCluster::open(&dir, 1, options()).unwrap();
    assert!(cluster.serve_arguments(1)[2].as_bytes().ends_with(b"/donn\xe9es/node-1"));
}
