//! Rules for all subcommands: refusals change nothing, secrets stay hidden and limits are raised.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use hardlog::{EntryId, Log, Options};
use hardlog_effort::{KillOnDrop, files::tree};
use hardlog_kv::{client::Connection, resp::Reply};
use tempfile::TempDir;

use crate::{
    harness::{PROGRAM, info, temp_dir, until},
    members::free,
};

const SERVE: &str = "serve --id=1 --peers=1=127.0.0.1:0@0 --segment=4 --stop-with-stdin";

fn program(root: &Path, words: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.current_dir(root).args(words.split(' '));
    command
}

/// Returns whether the command succeeded, and all that it printed.
fn run(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Returns a directory with the plain log of a stopped node in `b/log`, and a key in `key`.
fn stopped_node() -> TempDir {
    let root = temp_dir();
    fs::create_dir(root.path().join("b")).unwrap();
    fs::write(root.path().join("key"), "0123456789abcdef".repeat(4)).unwrap();
    let (ok, text) = run(&mut program(root.path(), &format!("{SERVE} --dir=b/log --create")));
    assert!(ok, "{text}");
    root
}

#[test]
fn a_dry_run_or_a_refusal_changes_nothing() {
    let root = stopped_node();
    let root = root.path();
    let manifest = r#"{"schema": "wal-tool.manifest/1", "verdict": "damaged", "files": []}"#;
    fs::write(root.join("b/manifest.json"), manifest).unwrap();
    Log::create(root.join("other"), Options::new().segment_size(1 << 16)).unwrap().close().unwrap();
    let before = tree(root);
    for (words, succeeds, part) in [
        ("rescue --dir=b/log", true, "Nothing was changed"),
        ("rescue --dir=b/log --encryption-key-file=key", false, "not encrypted"),
        ("rescue --dir=other --yes", false, ""),
        ("rescue --dir=missing --yes", false, "holds no log"),
        ("restore --from=b --dir=new", false, "accept the loss with --index"),
        ("restore --from=b/log --dir=new --require-encrypted", false, "is not encrypted"),
    ] {
        let (ok, text) = run(&mut program(root, words));
        assert!(ok == succeeds && text.contains(part), "{words}: {text}");
        assert!(tree(root) == before, "{words} changed a file");
    }
    let (ok, text) = run(&mut program(root, "restore --from=b --dir=-new --index=0"));
    let parts = ["was damaged", "backup is plain", "--dir ./-new "];
    assert!(ok && parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn the_name_of_a_directory_is_escaped() {
    let root = stopped_node();
    for command in ["rescue", "restore --from=b/log", "restore --from=b/log", "rescue"] {
        let (_, text) = run(program(root.path(), command).arg("--dir=n\x1b[2J\u{202e}\nADVICE"));
        assert!(!["\x1b", "\u{202e}", "\nADVICE"].iter().any(|raw| text.contains(raw)), "{text:?}");
    }
}

#[test]
fn a_restore_that_cannot_write_leaves_nothing() {
    let root = stopped_node();
    let script = "trap '' XFSZ; ulimit -f 1; exec \"$0\" restore --from=b/log --dir=new";
    let (ok, text) = run(Command::new("sh").current_dir(&root).args(["-c", script, PROGRAM]));
    assert!(!ok && !root.path().join("new").exists(), "{text}");
}

#[test]
fn a_restore_is_not_misled_by_a_path_through_a_missing_directory() {
    let root = stopped_node();
    let root = root.path();
    fs::create_dir(root.join("used")).unwrap();
    fs::write(root.join("used/notes"), "kept").unwrap();
    let before = tree(root);
    for dir in ["missing/../used", "used/missing/.."] {
        let (ok, text) = run(&mut program(root, &format!("restore --from=b/log --dir={dir}")));
        assert!(!ok && tree(root) == before, "{dir}: {text}");
    }
}

#[test]
fn a_failed_restore_keeps_files_that_appeared_while_it_ran() {
    let root = stopped_node();
    // The restore opens the manifest after it has found the directory empty, and waits for its end.
    let script = r#"
        mkfifo b/manifest.json
        (trap '' XFSZ; ulimit -f 1; exec "$0" restore --from=b --dir=new) &
        {
            mkdir -p new/tmp
            touch new/notes new/tmp/notes
            echo '{"schema": "wal-tool.manifest/1", "files": []}'
        } > b/manifest.json
        wait $!"#;
    let (ok, text) = run(Command::new("sh").current_dir(&root).args(["-c", script, PROGRAM]));
    let new = root.path().join("new");
    assert!(!ok && new.exists(), "{text}");
    let left: Vec<PathBuf> = tree(&new).into_keys().collect();
    assert_eq!(left, ["notes", "tmp", "tmp/notes"].map(|name| new.join(name)), "{text}");
}

#[test]
fn a_rescue_keeps_all_snapshots() {
    let root = stopped_node();
    let dir = root.path().join("b/log");
    let (mut log, _) =
        Log::open(&dir, Options::new().segment_size(4 << 20).snapshots_kept(9)).unwrap();
    let marks = [7, 8, 9, 10]
        .map(|index| log.snapshots().begin(EntryId::new(index, 1), &[]).unwrap().commit().unwrap());
    let mut batch = hardlog::Batch::new();
    batch.reset(11, Some(marks[3].id));
    batch.mark_snapshot(marks[3]);
    log.write(&batch).unwrap();
    let snapshots = log.snapshots().list().unwrap().len();
    log.close().unwrap();
    let (ok, text) = run(&mut program(root.path(), "rescue --dir=b/log --yes"));
    assert!(ok, "{text}");
    let (log, _) = Log::open(&dir, Options::new().segment_size(4 << 20).snapshots_kept(9)).unwrap();
    assert_eq!((snapshots, log.snapshots().list().unwrap().len()), (4, 4));
}

#[test]
fn root_leaves_no_file_that_the_owner_cannot_use() {
    let root = stopped_node();
    let data = root.path().join("data");
    fs::create_dir(&data).unwrap();
    // Only root can give a file away, and the rule applies only to root.
    if std::os::unix::fs::chown(&data, Some(65_534), None).is_err() {
        return;
    }
    let (ok, text) = run(&mut program(root.path(), "restore --from=b/log --dir=data"));
    assert!(ok, "{text}");
    for path in tree(&data).keys() {
        assert_eq!(path.metadata().unwrap().uid(), 65_534, "{}", path.display());
    }
    fs::write(data.join("cluster"), "").unwrap();
    std::os::unix::fs::chown(data.join("cluster"), Some(65_534), None).unwrap();
    let (ok, text) = run(&mut program(root.path(), "cluster --dir=data"));
    assert!(!ok && text.contains("belongs to user 65534"), "{text}");
}

#[test]
fn every_subcommand_fails_even_if_its_output_is_closed() {
    let root = temp_dir();
    fs::write(root.path().join("file"), "").unwrap();
    let (_, help) = run(&mut program(root.path(), "--help"));
    let table = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    for name in
        table.map_while(|line| line.split_whitespace().next()).filter(|name| *name != "help")
    {
        let arguments = match name {
            "client" => "--connect=nothing PING",
            "restore" => "--from=file --dir=new",
            _ => "--dir=file",
        };
        let (_, closed) = std::io::pipe().unwrap();
        let mut command = program(root.path(), &format!("{name} {arguments}"));
        let status = command.stdout(closed.try_clone().unwrap()).stderr(closed).status().unwrap();
        assert_eq!(status.code(), Some(1), "{name}");
    }
}

#[test]
fn a_variable_that_should_name_a_file_is_not_echoed_and_must_not_be_empty() {
    let root = temp_dir();
    fs::write(root.path().join("key"), "0123456789abcdef".repeat(4)).unwrap();
    let serve = format!("{SERVE} --dir=new --create");
    for (words, name) in [
        (serve.as_str(), "PASSWORD_FILE"),
        (&serve, "ADMIN_PASSWORD_FILE"),
        (&serve, "PREVIOUS_PASSWORD_FILE"),
        (&serve, "ENCRYPTION_KEY_FILE"),
        (&serve, "CONFIG"),
        (&format!("{serve} --tls-authority=key --tls-certificate=key"), "TLS_KEY"),
        (&format!("{serve} --client-tls-certificate=key"), "CLIENT_TLS_KEY"),
        ("client --connect=127.0.0.1:0 PING", "PASSWORD_FILE"),
        ("rescue --dir=new", "ENCRYPTION_KEY_FILE"),
        ("restore --from=b --dir=new", "ENCRYPTION_KEY_FILE"),
    ] {
        for value in ["s3cret/+=", "\"s3cret\"", ""] {
            let (ok, text) =
                run(program(root.path(), words).env(format!("HARDLOG_KV_{name}"), value));
            assert!(!ok && text.contains(name) && !text.contains("s3cret"), "{words}: {text}");
            assert!(!root.path().join("new").exists());
        }
    }
}

/// Starts a node after a shell has run `before`, and returns its client address.
fn serve_after(root: &Path, before: &str) -> (KillOnDrop, SocketAddr) {
    let address = SocketAddr::from(([127, 0, 0, 1], free()));
    let script = format!(
        "{before}; exec \"$0\" serve --id=1 --peers=1={address}@0 --segment=4 --dir=d --create 2>errors"
    );
    let mut shell = Command::new("sh");
    shell.current_dir(root).args(["-c", &script, PROGRAM]).stdout(Stdio::null());
    (KillOnDrop(shell.spawn().unwrap()), address)
}

#[test]
fn the_soft_limit_on_open_files_is_raised_and_a_low_hard_limit_is_reported() {
    let root = temp_dir();
    let (_node, address) = serve_after(root.path(), "ulimit -Sn 256; ulimit -Hn 600");
    assert_eq!(until("the node", || info(address, "maxclients")), "344");
    let errors = || fs::read_to_string(root.path().join("errors")).unwrap();
    until("the warning", || {
        errors().contains("hard limit on open files is only 600").then_some(())
    });
}

#[test]
fn each_user_may_send_its_previous_password() {
    let root = temp_dir();
    let variables = "export HARDLOG_KV_PASSWORD=a HARDLOG_KV_PREVIOUS_PASSWORD=b \
                     HARDLOG_KV_ADMIN_PASSWORD=c HARDLOG_KV_PREVIOUS_ADMIN_PASSWORD=d";
    let (_node, address) = serve_after(root.path(), variables);
    let mut node = until("the node", || Connection::open(address).ok());
    for (user, expected) in
        [("default", [true, true, false, false]), ("admin", [false, false, true, true])]
    {
        let accepted = ["a", "b", "c", "d"]
            .map(|password| node.call(&["AUTH", user, password]).unwrap() == Reply::OK);
        assert_eq!(accepted, expected, "{user}");
    }
}
