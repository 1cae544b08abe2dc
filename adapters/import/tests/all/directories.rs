//! Directories as real systems provide them: with other owners, mounts, subvolumes and layers.
//!
//! Most of these tests need root, and say so if they are skipped.

use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use hardlog::fs::sim::Rng;
use hardlog_effort::Mount;
use hardlog_import::{check, convert_in_place, revert, revert_stepwise};
use hardlog_raft_engine::convert;
use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};

use crate::{
    conversion::{config, files, settings, write_source},
    fixtures::{random_entry, run_program},
    revert::{options, switch},
    subject::{Contents, Op, copy_tree, ours, temp_dir, theirs},
    volume::Volume,
};

const SERVICE: u32 = 4321;
const COLLEAGUE: u32 = 4322;
const GROUP: u32 = 4300;

/// Runs `work` on a thread of `user` in [`GROUP`]. Linux keeps the ids for each thread.
fn run_as<T: Send>(user: u32, work: impl FnOnce() -> T + Send) -> T {
    let run = || {
        set_thread_groups(&[]).unwrap();
        set_thread_gid(Gid::from_raw(GROUP)).unwrap();
        set_thread_uid(Uid::from_raw(user)).unwrap();
        work()
    };
    thread::scope(|scope| scope.spawn(run).join().unwrap())
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Lets the service write raft-engine's files into directories of root with this mode.
fn write_as_service(mode: u32) -> Option<(tempfile::TempDir, Contents)> {
    let home = temp_dir();
    set_mode(home.path(), 0o755);
    for dir in ["raft", "spill"].map(|name| home.path().join(name)) {
        fs::create_dir(&dir).unwrap();
        if chown(&dir, Some(0), Some(GROUP)).is_err() {
            eprintln!("no other user is tested, because that needs root");
            return None;
        }
        set_mode(&dir, mode);
    }
    let contents = run_as(SERVICE, || write_source(home.path()));
    set_file_modes(home.path(), 0o644);
    Some((home, contents))
}

fn set_file_modes(home: &Path, mode: u32) {
    for dir in ["raft", "spill"].map(|name| home.join(name)) {
        let names = files(&dir).into_keys().chain(["LOCK".to_owned()]);
        names.for_each(|name| set_mode(&dir.join(name), mode));
    }
}

/// Opens the log, checks it, and writes more than a segment. Returns the new contents.
fn serve(home: &Path, expected: &Contents) -> Contents {
    let engine = ours::Subject::open(&settings(home)).unwrap();
    assert!(engine.contents() == *expected);
    let next = engine.0.last_index(7).map_or(1, |last| last + 1);
    for index in next..next + 5 {
        let entry = random_entry(&mut Rng::new(index), index, 20_000, false);
        engine.write(&[(7, Op::Append(vec![entry]))], 0, true);
    }
    engine.contents()
}

/// Checks that a check and a conversion name the same obstacle, and leave the files as they are.
fn assert_refused(home: &Path, part: &str) {
    let dir = home.join("raft");
    let state = || (files(&dir), fs::read_dir(&dir).unwrap().count());
    let before = state();
    let predicted = check(&dir, &options(home)).expect_err(part).to_string();
    assert!(predicted.contains(part), "{predicted}");
    assert_eq!(convert_in_place(&dir, &options(home)).unwrap_err().to_string(), predicted);
    assert!(state() == before, "{part}");
}

#[test]
fn root_converts_and_reverts_for_the_owner_of_the_files() {
    for mode in [0o2775, 0o775, 0o777, 0o1777] {
        let Some((home, expected)) = write_as_service(mode) else { return };
        let home = home.path();
        let dir = home.join("raft");
        fs::remove_file(dir.join("LOCK")).unwrap();
        convert_in_place(&dir, &options(home)).unwrap();
        let list = dir.join("raft-engine-original/verified");
        assert_eq!(fs::metadata(list).unwrap().uid(), SERVICE);
        let expected = run_as(SERVICE, || serve(home, &expected));
        revert(&dir, &options(home)).unwrap();
        assert!(run_as(SERVICE, || theirs::Subject::read_directory(&settings(home))) == expected);
    }
}

#[test]
fn the_service_finishes_a_conversion_that_root_has_left_at_any_step() {
    [0o2775, 0o1777].into_iter().for_each(finish_after_each_step);
}

fn finish_after_each_step(mode: u32) {
    for failing in 0.. {
        let Some((home, expected)) = write_as_service(mode) else { return };
        let home = home.path();
        let config = config(home);
        let mut numbers = 0..;
        // Unlike an error, a panic leaves what a kill would.
        let mut step = || match numbers.next() < Some(failing) {
            true => Ok(()),
            false => std::panic::resume_unwind(Box::new(())),
        };
        let run = || convert::in_place_stepwise(&config, &config.to_options(), &mut step).unwrap();
        let has_finished = thread::scope(|scope| scope.spawn(run).join().is_ok());
        run_as(SERVICE, || serve(home, &expected));
        if has_finished {
            break;
        }
    }
}

#[test]
fn files_that_a_group_shares_stay_shared() {
    for converter in [0, COLLEAGUE] {
        let Some((home, expected)) = write_as_service(0o2775) else { return };
        let home = home.path();
        set_file_modes(home, 0o664);
        run_as(converter, || convert_in_place(&home.join("raft"), &options(home)).unwrap());
        let expected = run_as(COLLEAGUE + 1, || serve(home, &expected));
        run_as(SERVICE, || serve(home, &expected));
    }
}

#[test]
fn another_user_may_convert_only_for_itself() {
    let Some((home, expected)) = write_as_service(0o2775) else { return };
    let home = home.path();
    run_as(COLLEAGUE, || assert_refused(home, "the data belongs to user 4321"));
    run_as(COLLEAGUE, || serve(home, &expected));
}

#[test]
fn what_the_service_cannot_use_or_move_is_refused() {
    let Some((home, expected)) = write_as_service(0o1777) else { return };
    let home = home.path();
    for (name, mode) in [("tmp", 0o755), ("quarantine", 0o700)] {
        let dir = home.join("raft").join(name);
        fs::create_dir(&dir).unwrap();
        set_mode(&dir, mode);
        assert_refused(home, &format!("{name}: user 4321, who owns the data, lacks access"));
        run_as(SERVICE, || assert_refused(home, &format!("{name}: Permission denied")));
        fs::remove_dir(&dir).unwrap();
    }
    let lock = home.join("raft/LOCK");
    chown(&lock, Some(0), None).unwrap();
    run_as(SERVICE, || assert_refused(home, "sticky directory"));
    chown(&lock, Some(SERVICE), None).unwrap();
    set_mode(&home.join("spill"), 0o755);
    run_as(SERVICE, || assert_refused(home, "spill: Permission denied"));
    set_mode(&home.join("spill"), 0o777);
    run_as(SERVICE, || serve(home, &expected));
}

#[test]
fn a_name_of_the_log_that_has_the_wrong_type_is_refused() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    for (name, target) in [("tmp", "snapshots"), ("quarantine", "missing")] {
        let path = home.join("raft").join(name);
        symlink(target, &path).unwrap();
        assert_refused(home, "symlink");
        fs::remove_file(&path).unwrap();
        fs::write(&path, "the application's").unwrap();
        assert_refused(home, &format!("raft/{name}: "));
        fs::remove_file(&path).unwrap();
    }
    let ballast = home.join("raft/tmp/spare-ballast-1");
    fs::create_dir_all(&ballast).unwrap();
    assert_refused(home, "the log needs this name for a file");
    fs::remove_dir(ballast).unwrap();
    fs::write(home.join("raft/tmp/own"), "the application's").unwrap();
    serve(home, &expected);
    assert!(home.join("raft/tmp/own").exists());
}

#[test]
fn mounts_are_refused_only_where_files_must_move() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let dir = home.join("raft");
    let bind = |path: &Path| Mount::new(&["--bind", path.to_str().unwrap()], path);
    fs::create_dir(dir.join("tmp")).unwrap();
    let file = files(&dir).into_keys().find(|name| name.ends_with(".rewrite")).unwrap();
    for name in ["tmp", "LOCK", &file] {
        let Some(_mount) = bind(&dir.join(name)) else { return };
        assert_refused(home, &format!("{name}: it is a separate mount"));
        assert!(ours::Subject::open(&settings(home)).is_err());
        assert!(theirs::Subject::read_directory(&settings(home)) == expected);
    }
    let _mounts = [bind(&dir), bind(&dir.join("snapshots"))].into_iter().rev().collect::<Vec<_>>();
    serve(home, &expected);
}

#[test]
fn a_conversion_that_is_committed_names_a_mount_that_stops_it() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let config = config(home);
    let tmp = home.join("raft/tmp");
    let mut step = || match home.join("raft/LOCK").is_dir() {
        true => Err(std::io::ErrorKind::Interrupted.into()),
        false => Ok(()),
    };
    convert::in_place_stepwise(&config, &config.to_options(), &mut step).unwrap_err();
    fs::create_dir(&tmp).unwrap();
    let Some(mount) = Mount::new(&["-t", "tmpfs", "tmpfs"], &tmp) else { return };
    let error = ours::Subject::open(&settings(home)).err().unwrap().to_string();
    assert!(error.contains("unmount it"), "{error}");
    drop(mount);
    serve(home, &expected);
}

#[test]
fn subvolumes_of_btrfs_share_their_space() {
    let home = temp_dir();
    let home = home.path();
    let [image, disk, other] = ["image", "disk", "other"].map(|name| home.join(name));
    fs::File::create(&image).unwrap().set_len(200 << 20).unwrap();
    let image = image.to_str().unwrap();
    let run = |program: &str, args: &[&str]| {
        let output = Command::new(program).args(args).current_dir(home).output();
        output.is_ok_and(|output| output.status.success())
    };
    if !run("mkfs.btrfs", &[image]) {
        return eprintln!("btrfs is not tested, because that needs btrfs-progs");
    }
    [&disk, &other].iter().for_each(|dir| fs::create_dir(dir).unwrap());
    let Some(_disk) = Mount::new(&["-o", "loop", image], &disk) else { return };
    for name in ["disk/a", "disk/b"] {
        assert!(run("btrfs", &["subvolume", "create", name]));
        write_source(&home.join(name));
    }
    let _other = Mount::new(&["--bind", disk.join("b").to_str().unwrap()], &other).unwrap();
    let args = "--check disk/a/raft --spill-dir disk/a/spill other/raft --spill-dir other/spill";
    let (_, text) = run_program(home, args);
    assert!(text.contains("space for disk/a/raft and other/raft:"), "{text}");
    assert!(run("btrfs", &["subvolume", "create", "disk/a/raft/tmp"]));
    assert_refused(&disk.join("a"), "tmp: it is a separate mount");
}

#[test]
fn files_outside_the_project_of_their_directory_are_refused() {
    let root = temp_dir();
    let [image, home] = ["image", "disk"].map(|name| root.path().join(name));
    fs::File::create(&image).unwrap().set_len(400 << 20).unwrap();
    let run = |script: &str| {
        let output = Command::new("sh").args(["-c", script]).current_dir(&root).output();
        output.unwrap().status.success()
    };
    if !run("mkdir disk && mkfs.xfs image") {
        return eprintln!("XFS is not tested, because that needs xfsprogs");
    }
    let Some(_disk) = Mount::new(&["-o", "loop", image.to_str().unwrap()], &home) else { return };
    let expected = write_source(&home);
    fs::create_dir(home.join("raft/tmp")).unwrap();
    let join = |paths: &str| {
        let script = "xfs_io -r -c 'chproj 42' $it; [ -f $it ] || xfs_io -r -c 'chattr +P' $it";
        assert!(run(&format!("cd disk; for it in {paths}; do {script}; done")));
    };
    for (paths, part) in
        [("raft", "raft/0"), ("raft/0*", "raft/tmp"), ("raft/tmp spill", "spill/0")]
    {
        join(paths);
        assert_refused(&home, part);
        assert_refused(&home, "project id");
    }
    // `LOCK` is only removed, so its project does not matter.
    join("spill/0*");
    serve(&home, &expected);
}

#[test]
fn root_without_some_capabilities_converts_and_reverts_or_changes_nothing() {
    let sets =
        ["", ",+chown", ",+dac_override", ",+chown,+dac_override", ",+chown,+dac_override,+fowner"];
    for (kept, mode) in sets.into_iter().flat_map(|it| [(it, 0o777), (it, 0o1777)]) {
        let Some((home, expected)) = write_as_service(mode) else { return };
        let home = home.path();
        let names = || ["raft", "spill"].map(|dir| fs::read_dir(home.join(dir)).unwrap().count());
        let run = |form: &str| {
            let before = names();
            let mut command = Command::new("setpriv");
            command.args(["--bounding-set", &format!("-all{kept}")]).current_dir(home);
            command.args([
                env!("CARGO_BIN_EXE_hardlog-import"),
                form,
                "raft",
                "--spill-dir",
                "spill",
            ]);
            let output = command.output().unwrap();
            assert!(output.status.success() || names() == before, "{kept} {mode:o}: {output:?}");
            output.status.success()
        };
        let works = kept.contains("fowner") || kept.contains("chown,+dac") && mode == 0o777;
        assert_eq!([run("--check"), run("--in-place")], [works; 2], "{kept} {mode:o}");
        let expected = run_as(SERVICE, || serve(home, &expected));
        assert_eq!(run("--revert"), works, "{kept} {mode:o}");
        let read = || match works {
            true => theirs::Subject::read_directory(&settings(home)),
            false => ours::Subject::read_directory(&settings(home)),
        };
        assert!(run_as(SERVICE, read) == expected);
    }
}

#[test]
fn a_file_with_an_attribute_that_forbids_its_move_is_refused() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let file = files(&home.join("raft")).into_keys().next().unwrap();
    for (attribute, name) in [("i", &*file), ("a", &*file), ("a", ".")] {
        let change = |sign: &str| {
            let mut command = Command::new("chattr");
            command.arg(format!("{sign}{attribute}")).arg(home.join("raft").join(name));
            command.output().is_ok_and(|output| output.status.success())
        };
        if !change("+") {
            return eprintln!("no attribute is tested, because that needs root and chattr");
        }
        let refused = std::panic::catch_unwind(|| assert_refused(home, "immutable"));
        assert!(change("-") && refused.is_ok());
    }
    serve(home, &expected);
}

/// A container's view of an image. Its changes go to a volume of their own.
struct Container {
    _mount: Mount,
    root: PathBuf,
    upper: Volume,
}

impl Container {
    fn start(image: &Path) -> Option<Self> {
        let upper = Volume::mount(256 << 20)?;
        let [changes, work, root] = ["upper", "work", "root"].map(|name| upper.path().join(name));
        [&changes, &work, &root].iter().for_each(|dir| fs::create_dir(dir).unwrap());
        let [image, changes, work] = [image, &changes, &work].map(Path::display);
        let layers = format!("lowerdir={image},upperdir={changes},workdir={work},redirect_dir=off");
        let mount = Mount::new(&["-t", "overlay", "-o", &layers, "overlay"], &root)?;
        Some(Self { _mount: mount, root, upper })
    }
}

#[test]
fn a_revert_in_an_image_survives_a_kill_at_any_step() {
    let image = temp_dir();
    let expected = switch(image.path());
    // Such originals are kept, so their directory must move too.
    for dir in ["raft", "spill"].map(|name| image.path().join(name)) {
        fs::remove_file(dir.join("raft-engine-original/verified")).unwrap();
    }
    let originals = files(&image.path().join("raft/raft-engine-original"));
    for failing in 0.. {
        let Some(container) = Container::start(image.path()) else { return };
        let home = &container.root;
        let dir = home.join("raft");
        let mut numbers = 0..;
        let mut step = || match numbers.next() < Some(failing) {
            true => Ok(()),
            false => Err(std::io::ErrorKind::Interrupted.into()),
        };
        let result = revert_stepwise(&dir, &options(home), &mut step);
        assert!(result.is_ok() || numbers.start > failing, "{result:?}");
        revert(&dir, &options(home)).unwrap();
        assert!(theirs::Subject::read_directory(&settings(home)) == expected);
        let kept = [1, 2].map(|number| dir.join(format!("raft-engine-original-{number}")));
        let kept = kept.iter().filter(|dir| dir.exists()).flat_map(|dir| files(dir));
        assert!(kept.eq(originals.clone()), "step {failing}");
        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn a_conversion_in_an_image_takes_the_space_for_its_moves_before_the_commit() {
    let image = temp_dir();
    let engine = theirs::Subject::open(&settings(image.path())).unwrap();
    // The first entry keeps every file alive, although the log needs little space.
    engine.write(&[(1, Op::Put(b"vote".to_vec(), vec![1]))], 0, false);
    for index in 1..=32 {
        let entry = random_entry(&mut Rng::new(1), index, 1 << 20, false);
        engine.write(&[(2, Op::Append(vec![entry])), (2, Op::Clean)], 0, false);
    }
    let expected = engine.contents();
    drop(engine);
    let Some(container) = Container::start(image.path()) else { return };
    let home = &container.root;
    let dir = home.join("raft");
    let needed_len = check(&dir, &options(home)).unwrap().unwrap().needed_len;
    container.upper.leave(16 << 20);
    convert_in_place(&dir, &options(home)).unwrap_err();
    let copy = temp_dir();
    copy_tree(home, copy.path());
    assert!(theirs::Subject::read_directory(&settings(copy.path())) == expected);
    drop(container);
    let container = Container::start(image.path()).unwrap();
    container.upper.leave(needed_len);
    assert!(ours::Subject::read_directory(&settings(&container.root)) == expected);
}
