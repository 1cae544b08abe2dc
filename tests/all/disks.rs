//! Fills real file systems on loop devices, to cover behavior that the simulated disk lacks.
//!
//! Mounting requires root. For other users these tests report that they were skipped.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
};

use hardlog::{
    Entry, Error, HardState, Log, Options,
    fs::{Dir, DiskFs, Fs},
    options::ReadMode,
};
use hardlog_effort::Mount;

const EXT4: &[&str] = &["mkfs.ext4", "-q", "-F", "-b", "4096"];
const XFS: &[&str] = &["mkfs.xfs", "-q"];

/// Uses up all free space, as another program might.
fn fill(at: &Path) {
    hardlog_tests::files::take_free_space(&at.join("filler")).unwrap();
}

fn options() -> Options {
    Options::new().segment_size(1 << 20)
}

fn append(log: &mut Log) -> hardlog::Result<()> {
    let next = log.next_log_index();
    log.append(&[Entry::new(next, 1, vec![7; 20_000])])?;
    log.sync()
}

/// Appends until the disk is full.
fn append_all(log: &mut Log) {
    loop {
        match append(log) {
            Ok(()) => {}
            Err(Error::Full { .. }) => return,
            Err(e) => panic!("expected Error::Full, got {e}"),
        }
    }
}

/// The log fills its disk and then votes across restarts, while another file takes the remaining
/// space. A trim must then allow appends again.
fn check_full_disk(mkfs: &[&str], mebibytes: u64) {
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::of_image(temp_dir.path(), mkfs, mebibytes) else { return };
    check_full(&mount);
}

fn check_full(mount: &Mount) {
    let path = mount.path().join("log");
    let mut log = Log::create(&path, options()).unwrap();
    append_all(&mut log);
    log.close().unwrap();
    for term in 2..12 {
        let (mut log, report) = Log::open(&path, options()).unwrap();
        assert!(report.is_clean(), "term {term}: {report}");
        let vote = HardState { term, vote: Some(1), commit: 0 };
        log.save_hard_state(vote).unwrap();
        log.sync().unwrap();
        if term % 2 == 0 {
            log.close().unwrap();
        }
        if term == 3 {
            fill(mount.path());
        }
    }
    let (mut log, report) = Log::open(&path, options()).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_eq!(log.hard_state().term, 11);
    let last = log.last_log_index().unwrap();
    log.trim_prefix(last).unwrap();
    log.reclaim().unwrap();
    append(&mut log).unwrap();
    log.close().unwrap();
}

/// Regression test: a failed preallocation left a file length that was not a multiple of the page
/// size. The next open took the file for truncated and reported that all entries might be lost.
#[test]
#[ignore = "slow"]
fn a_log_on_small_blocks_recovers_from_a_full_disk() {
    check_full_disk(&["mkfs.ext4", "-q", "-F", "-b", "1024"], 24);
}

#[test]
#[ignore = "slow"]
fn a_log_on_ext4_recovers_from_a_full_disk() {
    check_full_disk(EXT4, 24);
}

/// On btrfs each overwrite allocates space, unless copy-on-write is disabled for the file.
#[test]
#[ignore = "slow"]
fn a_log_on_btrfs_recovers_from_a_full_disk() {
    check_full_disk(&["mkfs.btrfs", "-q", "-f"], 160);
}

/// Runs a program on a path, which must succeed.
fn run(command: &[&str], path: &Path) -> String {
    let output = Command::new(command[0]).args(&command[1..]).arg(path).output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Both settings of compression are inherited, and exclude the flag that disables copy-on-write.
#[test]
#[ignore = "slow"]
fn a_log_on_btrfs_keeps_its_reserve_below_a_setting_of_compression() {
    for attribute in ["+c", "+m"] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mkfs = ["mkfs.btrfs", "-q", "-f"];
        let Some(mount) = Mount::of_image(temp_dir.path(), &mkfs, 160) else { return };
        run(&["chattr", attribute], mount.path());
        check_full(&mount);
        let listed = run(&["lsattr", "-d"], &mount.path().join("log/tmp"));
        assert!(listed.split(' ').next().unwrap().contains('C'), "{attribute}: {listed}");
    }
}

#[test]
#[ignore = "slow"]
fn a_project_quota_on_a_part_of_the_directory_is_named() {
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::of_image(temp_dir.path(), XFS, 320) else { return };
    let path = mount.path().join("log");
    append(&mut Log::create(&path, options()).unwrap()).unwrap();
    run(&["xfs_io", "-c", "chproj 42", "-c", "chattr +P"], &path);
    let error = Log::open(&path, options()).unwrap_err().to_string();
    assert!(error.contains("project quota"), "{error}");
}

/// On overlayfs, the lock that shows a mapping ends with its descriptor.
#[test]
#[ignore = "slow"]
fn mapped_payloads_on_overlayfs_outlive_a_reopen_and_a_trim() {
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(below) = Mount::of_image(temp_dir.path(), EXT4, 24) else { return };
    let [lower, upper, work, top] = ["lower", "upper", "work", "top"].map(|name| {
        fs::create_dir(below.path().join(name)).unwrap();
        below.path().join(name).display().to_string()
    });
    let layers = format!("lowerdir={lower},upperdir={upper},workdir={work}");
    let arguments = ["-t", "overlay", "overlay", "-o", &layers];
    let Some(mount) = Mount::new(&arguments, top.as_ref()) else { return };
    let (path, options) = (mount.path().join("log"), options().background(false));
    let mut log = Log::create(&path, options.clone().read_mode(ReadMode::Mapped)).unwrap();
    (0..150).for_each(|_| append(&mut log).unwrap());
    log.scrub_now();
    let held = log.at(1).unwrap();
    assert!(fs::read_to_string("/proc/self/maps").unwrap().contains(&*path.to_string_lossy()));
    log.close().unwrap();
    let (mut log, _) = Log::open(&path, options).unwrap();
    log.trim_prefix(150).unwrap();
    log.reclaim().unwrap();
    log.close().unwrap();
    assert!(held.payload == vec![7; 20_000]);
}

/// Fills the disk at each number of segments, so that a standby file's rename hits each size at
/// which the directory needs another block.
fn check_full_directory(mkfs: &[&str], mebibytes: u64, counts: &[u64]) {
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::of_image(temp_dir.path(), mkfs, mebibytes) else { return };
    let options = || Options::new().segment_size(64 << 10).background(false);
    for &count in counts {
        let path = mount.path().join("log");
        let mut log = Log::create(&path, options()).unwrap();
        while log.incarnation() < count {
            append(&mut log).unwrap();
        }
        fill(mount.path());
        append_all(&mut log);
        for term in 2..62 {
            if term % 5 == 0 {
                fill(mount.path());
            }
            if term >= 40 && term % 5 == 0 {
                drop(log);
                log = Log::open(&path, options()).unwrap().0;
            }
            let voted = log.save_vote(term, 1).and_then(|ticket| log.syncer().wait(ticket));
            voted.unwrap_or_else(|e| panic!("{count} segments, term {term}: {e}"));
        }
        fs::remove_file(mount.path().join("filler")).unwrap();
        append(&mut log).unwrap();
        log.close().unwrap();
        fs::remove_dir_all(&path).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn votes_fit_when_the_directory_needs_a_block_on_a_full_disk() {
    let counts: Vec<u64> = (1..=6).chain(38..=43).collect();
    check_full_directory(XFS, 320, &counts);
    let counts: Vec<u64> = (60..=66).collect();
    check_full_directory(EXT4, 24, &counts);
}

#[test]
#[ignore = "slow"]
fn a_file_on_xfs_can_grow_by_less_than_the_free_space() {
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::of_image(temp_dir.path(), XFS, 320) else { return };
    let fs = DiskFs::new(mount.path());
    let free = fs.free_space().unwrap();
    let file = fs.create(Dir::Root, "file").unwrap();
    for eighths in [6, 7, 7] {
        file.allocate(free / 8 * eighths).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn a_refused_allocation_on_ext4_takes_no_space_from_other_files() {
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::of_image(temp_dir.path(), EXT4, 64) else { return };
    let fs = DiskFs::new(mount.path());
    let file = fs.create(Dir::Root, "file").unwrap();
    let is_done = AtomicBool::new(false);
    let mut least = u64::MAX;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let refused = (0..2000).filter(|_| file.allocate(64 << 20).is_err()).count();
            is_done.store(true, Ordering::SeqCst);
            assert_eq!(refused, 2000);
        });
        while !is_done.load(Ordering::SeqCst) {
            least = least.min(fs.free_space().unwrap());
        }
    });
    assert!(least > 32 << 20, "only {least} bytes were free");
}

#[test]
#[ignore = "slow"]
fn root_can_receive_a_snapshot_into_the_reserved_blocks_of_ext4() {
    let mkfs = [EXT4, &["-m", "40"]].concat();
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::of_image(temp_dir.path(), &mkfs, 64) else { return };
    let filler = fs::File::create(mount.path().join("filler")).unwrap();
    let available = fs2::available_space(mount.path()).unwrap();
    fs2::FileExt::allocate(&filler, available - (2 << 20)).unwrap();
    let log = Log::create(mount.path().join("log"), options()).unwrap();
    let id = hardlog::EntryId::new(1, 1);
    let offer =
        |len| hardlog::snapshot::SnapshotOffer { id, meta: bytes::Bytes::new(), len, crc: None };
    let mut receiver = log.snapshots().receive(offer(8 << 20)).unwrap();
    receiver.write_chunk(0, &vec![7; 8 << 20]).unwrap();
    receiver.commit().unwrap();
    assert!(matches!(log.snapshots().receive(offer(64 << 20)), Err(Error::Full { .. })));
}

#[test]
#[ignore = "slow"]
fn a_received_snapshot_keeps_its_space_on_btrfs() {
    let temp_dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::of_image(temp_dir.path(), &["mkfs.btrfs", "-q"], 200) else { return };
    let log = Log::create(mount.path().join("log"), options()).unwrap();
    let (id, meta) = (hardlog::EntryId::new(1, 1), bytes::Bytes::new());
    let offer = hardlog::snapshot::SnapshotOffer { id, meta, len: 30 << 20, crc: None };
    let mut receiver = log.snapshots().receive(offer).unwrap();
    fill(mount.path());
    receiver.write_chunk(0, &vec![7; 30 << 20]).unwrap();
    receiver.commit().unwrap();
}
