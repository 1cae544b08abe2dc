//! Conversions and reverts with the last blocks of ext4, where a directory takes space too.
//!
//! `HARDLOG_LEVELS` sets the number of fill levels above the lowest one that converts.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use hardlog::fs::{DiskFs, Fs, sim::Rng};
use hardlog_effort::Mount;
use hardlog_import::{ImportOptions, revert, revert_stepwise};
use hardlog_raft_engine::convert;
use serde_json::json;

use crate::{
    conversion::{config, settings, write_source},
    fixtures::random_entry,
    revert::options,
    subject::{Op, copy_tree, ours, temp_dir, theirs},
};

const BLOCK_LEN: u64 = 4096;

/// A volume of 8 MiB, which is unmounted on drop.
struct Ext4 {
    mount: Mount,
    _dir: tempfile::TempDir,
}

impl Ext4 {
    /// Returns `None` unless this process may mount one.
    fn mount() -> Option<Self> {
        let dir = temp_dir();
        let mkfs = ["mkfs.ext4", "-q", "-m0", "-b4096", "-O", "^has_journal"];
        Some(Self { mount: Mount::of_image(dir.path(), &mkfs, 8)?, _dir: dir })
    }

    /// Leaves only a copy of `source` on the volume, and returns its path.
    fn reset(&self, source: &Path) -> PathBuf {
        let home = self.mount.path().join("home");
        let _ = fs::remove_dir_all(&home);
        let _ = fs::remove_file(self.mount.path().join("filler"));
        copy_tree(source, &home);
        home
    }

    fn leave(&self, block_count: u64) {
        let path = self.mount.path().join("filler");
        let mut filler = fs::File::options().append(true).create(true).open(path).unwrap();
        let free_len = DiskFs::new(self.mount.path()).free_space().unwrap();
        let len = free_len.saturating_sub(block_count * BLOCK_LEN);
        let _ = filler.write_all(&vec![0; len.try_into().unwrap()]);
        while block_count == 0 && filler.write_all(&[0; 1024]).is_ok() {}
    }
}

#[test]
fn a_disk_that_fills_up_after_a_commit_stops_no_start() {
    let Some(volume) = Ext4::mount() else { return };
    let source = temp_dir();
    let expected = write_source(source.path());
    for count in 0.. {
        let home = volume.reset(source.path());
        let config = config(&home);
        // Another program takes every block that becomes free.
        let mut fill = || {
            if !home.join("raft/LOCK").is_file() {
                volume.leave(0);
            }
            Ok(())
        };
        convert::in_place_stepwise(&config, &config.to_options(), &mut fill).unwrap();
        let mut steps = 0..count;
        let mut step = || steps.next().map(drop).ok_or(io::Error::other("interrupted"));
        let error = revert_stepwise(&home.join("raft"), &options(&home), &mut step).unwrap_err();
        assert!(error.to_string().contains("interrupted"), "{error}");
        volume.leave(0);
        if home.join("raft/hardlog.raftlog").is_dir() {
            revert(&home.join("raft"), &options(&home)).unwrap();
            assert!(theirs::Subject::read_directory(&settings(&home)) == expected);
            break;
        }
        assert!(ours::Subject::read_directory(&settings(&home)) == expected);
    }
}

#[test]
fn a_full_spill_dir_is_predicted_and_stops_a_conversion_but_no_revert() {
    let Some(volume) = Ext4::mount() else { return };
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let spill = volume.reset(&home.join("spill"));
    fs::remove_dir_all(home.join("spill")).unwrap();
    std::os::unix::fs::symlink(spill, home.join("spill")).unwrap();
    volume.leave(0);
    let config = config(home);
    let predicted = convert::check(&config, &config.to_options()).unwrap_err();
    for error in [predicted, ours::Subject::open(&settings(home)).err().unwrap()] {
        assert!(error.to_string().contains("spill is full"), "{error}");
    }
    assert!(theirs::Subject::read_directory(&settings(home)) == expected);
    fs::remove_file(volume.mount.path().join("filler")).unwrap();
    drop(ours::Subject::open(&settings(home)).unwrap());
    volume.leave(0);
    revert(&home.join("raft"), &options(home)).unwrap();
    assert!(theirs::Subject::read_directory(&settings(home)) == expected);
}

#[test]
fn a_conversion_that_just_fits_reverts_without_free_space() {
    let Some(volume) = Ext4::mount() else { return };
    // Noise, text that only the log compresses, tiny entries that a copy would enlarge, and so many
    // files that their directory grows.
    let cases = [
        (256, 1, 8000, false, 1),
        (32, 1, 4000, true, 0),
        (64, 20, 1, true, 1),
        (1, 1, 1100, false, 0),
    ];
    for (file_kib, batch_count, len, compresses, threshold) in cases {
        let settings = |dir: &Path| json!({ "dir": dir, "target-file-size": file_kib << 10 });
        let source = temp_dir();
        let mut old = settings(source.path());
        old["batch-compression-threshold"] = json!(threshold);
        let engine = theirs::Subject::open(&old).unwrap();
        let mut rng = Rng::new(1);
        for first in (0..140).map(|batch| batch * batch_count) {
            let entries = (first..first + batch_count)
                .map(|index| random_entry(&mut rng, index, len, compresses));
            engine.write(&[(1, Op::Append(entries.collect()))], 0, false);
        }
        let expected = engine.contents();
        drop(engine);
        let converts = |block_count: u64| {
            let dir = volume.reset(source.path());
            volume.leave(block_count);
            let has_started = ours::Subject::open(&settings(&dir)).is_ok();
            if has_started {
                volume.leave(0);
                let reverted = revert(&dir, &ImportOptions::new(None));
                assert!(reverted.is_ok(), "{file_kib} KiB, {block_count} blocks: {reverted:?}");
            }
            assert!(theirs::Subject::read_directory(&settings(&dir)) == expected);
            has_started
        };
        let levels: Vec<u64> = (0..1024).collect();
        let lowest = levels[levels.partition_point(|level| !converts(*level))];
        for level in lowest..lowest + hardlog_effort::setting("HARDLOG_LEVELS", 3) {
            converts(level);
        }
    }
}
