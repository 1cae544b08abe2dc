//! Malformed directories and inputs must not cause a panic, a hang or excessive memory use.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    os::unix::{ffi::OsStrExt, fs::symlink, net::UnixListener},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use hardlog::{
    fs::sim::Rng,
    internal::layout::{index_name, segment_name, snapshot_name},
};

use crate::{code, directories as logs, text, tool};

/// The time after which a command on a small directory is considered to hang.
const LONG: Duration = Duration::from_secs(300);

#[test]
fn special_files_and_symlinks_are_never_opened() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    logs::write_to(&logs::healthy(), &dir);
    fs::write(home.path().join("elsewhere"), vec![0; 9000]).expect("write the file");
    symlink(home.path().join("elsewhere"), dir.join(segment_name(6))).expect("create the symlink");
    symlink("/dev/zero", dir.join(index_name(7))).expect("create the symlink");
    symlink(&dir, dir.join("snapshots/loop")).expect("create the symlink");
    fs::create_dir(dir.join(segment_name(8))).expect("create the directory");
    let fifo =
        Command::new("mkfifo").arg(dir.join(segment_name(9))).status().expect("run the command");
    assert!(fifo.success());
    fs::remove_file(dir.join("LOCK")).ok();
    let lock = Command::new("mkfifo").arg(dir.join("LOCK")).status().expect("run the command");
    assert!(lock.success());
    fs::write(dir.join("\u{fffd}name \n of nobody"), "x").expect("write the file");
    let start = Instant::now();
    for command in ["verify", "status", "ls", "stats", "dump", "export"] {
        let output = tool(home.path(), &format!("{command} n1"));
        assert!([0, 3, 4].contains(&code(&output)), "{command}: {output:?}");
    }
    let output = text(&tool(home.path(), "verify n1").stdout);
    assert!(output.contains("not a regular file"), "{output}");
    assert!(start.elapsed() < LONG);
}

#[test]
fn empty_and_terabyte_sized_files_do_not_hang_the_tool() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    logs::write_to(&logs::healthy(), &dir);
    File::create(dir.join(segment_name(6))).expect("create the file");
    File::create(dir.join(index_name(6))).expect("create the file");
    File::create(dir.join("snapshots").join(snapshot_name(500, 6))).expect("create the file");
    for (name, len) in [
        (segment_name(7), 1_u64 << 40),
        (index_name(1), 1 << 28),
        (index_name(3), 1 << 40),
        (format!("snapshots/{}", snapshot_name(600, 6)), 1 << 40),
        // Valid contents followed by a sparse region, of which the tool reads up to 4 GiB.
        (segment_name(5), hardlog_effort::budget(1 << 21, 1 << 40)),
    ] {
        let file =
            fs::OpenOptions::new().create(true).truncate(false).write(true).open(dir.join(name));
        let Ok(()) = file.expect("open the file").set_len(len) else {
            eprintln!("SKIPPED: this file system does not support a sparse file of {len} bytes");
            return;
        };
    }
    let start = Instant::now();
    for command in ["status n1", "verify n1", "dump n1 --tail 1"] {
        let child = Command::new("sh")
            .args(["-c", &format!("ulimit -v 3000000; exec \"$0\" {command}")])
            .arg(env!("CARGO_BIN_EXE_wal-tool"))
            .current_dir(home.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .output()
            .expect("run the command");
        assert!([1, 3].contains(&code(&child)), "{command}: {child:?}");
    }
    assert!(start.elapsed() < LONG, "{:?}", start.elapsed());
}

#[test]
fn a_log_with_a_truncated_newest_segment_can_be_listed() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    logs::write_to(&logs::healthy(), &dir);
    let newest =
        OpenOptions::new().write(true).open(dir.join(segment_name(5))).expect("open the file");
    newest.set_len(8300).expect("truncates within the State batch");
    let output = tool(home.path(), "ls n1");
    let printed = text(&output.stdout);
    assert_eq!(code(&output), 3, "{output:?}");
    assert!(printed.contains("an unknown number of live entries; damaged"), "{printed}");
}

/// The segment ids that [`mutate`] may target.
pub(crate) const SEGMENTS: std::ops::Range<u64> = 1..9;

/// Returns a random path that the engine might use, whether or not it exists.
fn random_path(dir: &Path, rng: &mut Rng) -> PathBuf {
    let id = SEGMENTS.start + rng.below(8) as u64;
    dir.join(match rng.below(9) {
        0..=3 => segment_name(id),
        4 => index_name(id),
        5 => format!("snapshots/{}", snapshot_name(100 * (rng.below(3) as u64), 5)),
        6 => format!("tmp/{}", segment_name(id)),
        7 => format!("quarantine/{}.2", segment_name(id)),
        _ => "LOCK".to_owned(),
    })
}

fn byte(rng: &mut Rng) -> u8 {
    rng.next_u64().to_le_bytes()[0]
}

/// Removes any file or directory at `path`.
fn clear(path: &Path) {
    if fs::remove_file(path).is_err() {
        fs::remove_dir_all(path).ok();
    }
}

/// Applies one random mutation to the log in `dir` and returns its description. Mutations that the
/// system refuses, such as creating a device without permission, are skipped.
pub(crate) fn mutate(dir: &Path, rng: &mut Rng) -> String {
    let (path, other) = (random_path(dir, rng), random_path(dir, rng));
    let kind = rng.below(16);
    match kind {
        0 => {
            let to = ["/dev/zero", "/proc/self/mem", "loop", ".", "/nowhere", "/dev/full"];
            clear(&path);
            symlink(to[rng.below(to.len())], &path).ok();
        }
        1 => {
            clear(&path);
            symlink(&other, &path).ok();
        }
        2 => {
            clear(&path);
            Command::new("mkfifo").arg(&path).status().ok();
        }
        3 => {
            clear(&path);
            drop(UnixListener::bind(&path));
        }
        4 => {
            clear(&path);
            Command::new("mknod").arg(&path).args(["c", "1", "5"]).output().ok();
        }
        5 => {
            clear(&path);
            fs::create_dir_all(path.join("deeper")).ok();
        }
        6 => {
            clear(&path);
            drop(File::create(&path));
        }
        7 | 8 => {
            // Keep existing segments, which are read in full, short. Other files grow to as much as
            // 1 TiB.
            let sealed = path.extension() == Some(OsStr::new("wal"));
            let len = if sealed && path.exists() { 1 << rng.below(26) } else { 1 << rng.below(41) };
            if !fs::symlink_metadata(&path).is_ok_and(|meta| meta.is_file()) {
                clear(&path);
            }
            let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
            file.and_then(|file| file.set_len(len)).ok();
        }
        9 => {
            let mut name: Vec<u8> = (0..=rng.below(80)).map(|_| byte(rng)).collect();
            name.retain(|byte| !matches!(byte, b'/' | 0));
            let sub = ["", "snapshots", "tmp", "quarantine"][rng.below(4)];
            fs::write(dir.join(sub).join(OsStr::from_bytes(&name)), b"nobody's").ok();
        }
        10 => {
            clear(&path);
            fs::hard_link(&other, &path).ok();
        }
        11 => drop(fs::rename(&other, &path)),
        12 => {
            let sub = dir.join(["snapshots", "tmp", "quarantine"][rng.below(3)]);
            fs::remove_dir_all(&sub).ok();
            match rng.below(3) {
                0 => drop(File::create(&sub)),
                1 => drop(symlink("/proc", &sub)),
                _ => {}
            }
        }
        13 => header(&path, rng),
        14 => clear(&path),
        _ => garble(&path, rng),
    }
    format!("{kind} {path:?} {other:?}")
}

/// Sets a header field to an extreme value in both copies, with valid checksums.
fn header(path: &Path, rng: &mut Rng) {
    const VALUES: [u64; 7] = [0, 1, 3, 1 << 31, 1 << 40, u64::MAX - 1, u64::MAX];
    let Some(mut bytes) = read_if_file(path) else { return };
    let (field, value) = (8 * (1 + rng.below(15)), VALUES[rng.below(VALUES.len())]);
    for copy in [0, 4096] {
        let Some(copy) = bytes.get_mut(copy..copy + 132) else { return };
        copy[field..field + 8].copy_from_slice(&value.to_le_bytes());
        let crc = crc32fast::hash(&copy[..128]);
        copy[128..].copy_from_slice(&crc.to_le_bytes());
    }
    write_if_file(path, &bytes);
}

fn garble(path: &Path, rng: &mut Rng) {
    let Some(mut bytes) = read_if_file(path) else { return };
    if bytes.is_empty() {
        return;
    }
    let from = rng.below(bytes.len());
    let to = (from + 1 + rng.below(9000)).min(bytes.len());
    match rng.below(3) {
        0 => bytes.truncate(from),
        1 => bytes[from..to].fill(0),
        _ => bytes[from..to].fill_with(|| byte(rng)),
    }
    write_if_file(path, &bytes);
}

/// Writes only to a regular file, never to a symlink, pipe or device.
fn write_if_file(path: &Path, bytes: &[u8]) {
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.is_file()) {
        fs::write(path, bytes).ok();
    }
}

/// Reads `path` if it is a regular file smaller than 64 MiB.
fn read_if_file(path: &Path) -> Option<Vec<u8>> {
    let meta = fs::symlink_metadata(path).ok()?;
    if meta.is_file() && meta.len() < 1 << 26 { fs::read(path).ok() } else { None }
}

#[test]
fn oversized_import_lines_are_refused_within_a_memory_cap() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    fs::write(home.join("long"), vec![b'x'; 49 << 20]).expect("write the file");
    let long = File::options().write(true).open(home.join("long")).expect("open the file");
    long.set_len(3 << 30).expect("set the file length");
    fs::write(home.join("wide"), format!("[{}0]\n", "[0],".repeat(8 << 20)))
        .expect("write the file");
    for command in ["import", "snapshot import"] {
        for (input, limit) in [("long", "limit of 48 MiB"), ("wide", "limit of 4096 JSON values")] {
            let script = format!(r#"ulimit -v 1048576; exec "$0" {command} new {input}"#);
            let output =
                Command::new("sh").args(["-c", &script, crate::TOOL]).current_dir(home).output();
            let output = output.expect("run the command");
            assert!(code(&output) == 6 && text(&output.stderr).contains(limit), "{output:?}");
            assert!(!home.join("new").exists() && !home.join("new.partial").exists());
        }
    }
}
