//! The command `restore`: one online backup becomes a new cluster beside the running original.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
};

use hardlog::{backup::CopiedFile, fs::DiskFs};
use hardlog_effort::KillOnDrop;
use hardlog_kv::{client::Client, resp::Reply};
use serde_json::json;

use crate::{
    harness::{PROGRAM, TIMEOUT, TestCluster, info, temp_dir, until, write_with_retry},
    members::free,
};

/// Writes a backup in the layout of `wal-tool backup`.
fn backup(from: &Path, to: &Path) -> Vec<CopiedFile> {
    fs::create_dir(to).unwrap();
    let (from, log) = (DiskFs::new(from), DiskFs::new(to.join("log")));
    let files = hardlog::backup::backup(&from, &log, &mut |_| {}).unwrap().files;
    let rows = files.iter().map(|CopiedFile { dir, name, len, crc, .. }| {
        json!({ "dir": dir.name(), "name": name, "len": len, "crc": format!("{crc:08x}") })
    });
    let manifest = json!({ "schema": "wal-tool.manifest/1", "files": rows.collect::<Vec<_>>() });
    fs::write(to.join("manifest.json"), manifest.to_string()).unwrap();
    files
}

fn restore(root: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(PROGRAM);
    command.current_dir(root).args(["restore", "--from=backup"]).args(arguments);
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn serve(root: &Path, arguments: &str) -> KillOnDrop {
    let mut command = Command::new(PROGRAM);
    command.current_dir(root).args(["serve", "--cluster=abc"]).args(arguments.split(' '));
    KillOnDrop(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

#[test]
fn a_deleted_key_is_restored_into_a_new_cluster_that_can_grow() {
    let (cluster, root) = (TestCluster::start(), temp_dir());
    let (root, mut original) = (root.path(), cluster.client());
    write_with_retry(&mut original, &["SET", "precious", "v"]);
    cluster.settle();
    let before = info(cluster.address(cluster.leader()), "applied").unwrap();
    original.call(&["DEL", "precious"]).unwrap();
    write_with_retry(&mut original, &["SET", "later", "v"]);
    cluster.settle();
    let files = backup(&cluster.nodes.node_dir(2), &root.join("backup"));

    let manifest = root.join("backup/manifest.json");
    let marked = format!("\u{feff}{}", fs::read_to_string(&manifest).unwrap());
    fs::File::create(&manifest).unwrap().set_len(65 << 20).unwrap();
    assert!(restore(root, &["--dir=1"]).unwrap_err().contains("longer than"));
    // An editor has saved the manifest as UTF-16.
    let wide: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(&manifest, wide).unwrap();

    // The backup was killed while it moved its files into place.
    let claim = root.join("backup/.partial.lock");
    fs::write(&claim, "").unwrap();
    assert!(restore(root, &["--dir=1"]).unwrap_err().contains("interrupted"));
    fs::remove_file(claim).unwrap();

    let error = restore(root, &["--dir=1", "--index=999"]).unwrap_err();
    assert!(error.contains("earliest reachable index") && !root.join("1").exists(), "{error}");
    let report = restore(root, &["--dir=1", "--cluster=abc", "--index", &before]).unwrap();
    assert!(report.contains("serve --id 1 --dir 1 --cluster abc"), "{report}");
    assert!(restore(root, &["--dir=1"]).unwrap_err().contains("not empty"));

    let addresses = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free())));
    let [one, two] = addresses.map(|address| format!("{address}@{}", free()));
    let _first = serve(root, &format!("--id=1 --dir=1 --peers=1={one}"));
    let _second = serve(root, &format!("--id=2 --dir=2 --create --join --peers=1={one},2={two}"));
    let mut restored = Client::new(vec![addresses[0]], TIMEOUT);
    let both = |client: &mut Client| client.call(&["MGET", "precious", "later"]).unwrap();
    assert_eq!(both(&mut restored), Reply::Array(vec![Reply::text("v"), Reply::Null]));
    until("the second node to get the data", || {
        restored.call(&["RAFT", "ADD", "2", &two]).unwrap();
        info(addresses[1], "db0").filter(|keys| keys.starts_with("keys=1,"))
    });
    assert_eq!(both(&mut original), Reply::Array(vec![Reply::Null, Reply::text("v")]));

    let segment = files.iter().find(|file| file.name.ends_with(".wal")).unwrap();
    let file = fs::File::options().write(true).open(root.join("backup/log").join(&segment.name));
    file.unwrap().set_len(segment.len - 1).unwrap();
    assert!(restore(root, &["--dir=3"]).unwrap_err().contains("differs from the manifest"));
    let arguments = ["restore", "--from=backup/log", "--dir=3"];
    let output = Command::new(PROGRAM).current_dir(root).args(arguments).output().unwrap();
    assert!(String::from_utf8(output.stderr).unwrap().contains("differs from the manifest"));
}
