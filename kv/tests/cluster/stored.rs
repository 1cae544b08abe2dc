//! The directories and backups of each release, which `tests/fixtures/releases/write.sh` has made.

use std::{
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
};

use hardlog_effort::{KillOnDrop, unpack_releases};
use hardlog_kv::{client::Client, resp::Reply};

use crate::{
    harness::{PROGRAM, TIMEOUT, temp_dir, write_with_retry},
    members::free,
};

const KEYS: &str = "MGET old swapped counter once new first second";
const VALUES: [&str; 7] = ["snapshot", "after", "42", "ab", "entry", "1", "2"];

/// Starts the node in `home/kv` twice, and writes each time.
fn check_and_write(home: &Path, cluster: &str) {
    let address = SocketAddr::from(([127, 0, 0, 1], free()));
    let arguments = format!("serve --id=1 --dir=kv --tick=10ms --peers=1={address}@{}", free());
    for (key_count, added) in [(8, Reply::Null), (9, Reply::text("v"))] {
        let mut serve = Command::new(PROGRAM);
        serve.args(arguments.split(' ')).arg(cluster).current_dir(home);
        let _node = KillOnDrop(serve.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let mut client = Client::new(vec![address], TIMEOUT);
        let mut call = |line: &str| client.call(&line.split(' ').collect::<Vec<_>>()).unwrap();
        let Reply::Bulk(session) = call("GET session") else { panic!("no session is stored") };
        // The first reply is in the snapshot, and the second comes from an entry.
        for (serial, letter) in [(1, 'a'), (2, 'b')] {
            let retry = format!("SESSION {} {serial} APPEND once {letter}", session.escape_ascii());
            assert_eq!(call(&retry), Reply::Integer(serial));
        }
        assert_eq!(call(KEYS), Reply::Array(VALUES.map(Reply::text).into()));
        assert_eq!((call("DBSIZE"), call("GET added")), (Reply::Integer(key_count), added));
        write_with_retry(&mut client, &["SET", "added", "v"]);
    }
}

#[test]
fn the_directory_of_every_release_is_served() {
    for home in unpack_releases("kv", 9, temp_dir().path()) {
        check_and_write(&home, "--cluster=abc");
    }
}

#[test]
fn the_backup_of_every_release_becomes_a_cluster() {
    for home in unpack_releases("kv-backup", 9, temp_dir().path()) {
        let arguments = ["restore", "--from=kv-backup", "--dir=kv", "--cluster=def"];
        let output = Command::new(PROGRAM).args(arguments).current_dir(&home).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        check_and_write(&home, "--cluster=def");
    }
}
