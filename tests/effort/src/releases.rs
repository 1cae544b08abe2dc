//! Unpacks the data that each release has written. `tests/fixtures/releases/write.sh` lists it.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

/// Unpacks the file or directory `name` of each release that has it into `root/VERSION-COMMIT`.
/// Yields those directories, and prints each one for the report of a failed test.
///
/// # Panics
/// Unless exactly `count` releases have it.
pub fn unpack_releases(name: &str, count: usize, root: &Path) -> impl Iterator<Item = PathBuf> {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures/releases");
    let unpack = |file: fs::DirEntry| {
        let home = root.join(file.file_name().to_str()?.strip_suffix(".tar.gz")?);
        fs::create_dir_all(&home).expect("create a directory");
        let archive = File::open(file.path()).expect("open the archive");
        let mut tar = Command::new("tar");
        tar.args(["-xzof", "-", name]).stdin(archive).current_dir(&home);
        tar.output().expect("run tar").status.success().then_some(home)
    };
    let files = fs::read_dir(stored).expect("list the archives").flatten();
    let homes: Vec<_> = files.filter_map(unpack).collect();
    assert_eq!(homes.len(), count, "tar has unpacked {name} into {homes:?}");
    homes.into_iter().inspect(move |home| eprintln!("{}", home.join(name).display()))
}
