//! Inspecting randomly damaged files yields a documented exit code, without a panic or a hang.

use hardlog::{
    fs::{
        Dir,
        sim::{Rng, SimFs},
    },
    inspect::{self, VerifyOptions},
    internal::{
        self, DumpOptions,
        layout::{index_name, segment_name, snapshot_name},
    },
};
use hardlog_effort::budget;

use crate::directories::{healthy, segments};

/// Returns a random number below `limit`, or 0 if `limit` is 0.
fn below(random: &mut Rng, limit: u64) -> u64 {
    random.next_u64() % limit.max(1)
}

fn look(disk: &SimFs, what: &str) {
    for quick in [true, false] {
        let report = inspect::verify(disk, VerifyOptions::new().quick(quick), &mut |_| {});
        let report = report.unwrap_or_else(|e| panic!("{what}: {e}"));
        assert!([0, 1, 3, 4, 7].contains(&report.outcome().code()), "{what}");
        assert!(!report.to_string().is_empty());
    }
    let mut rows = 0_u64;
    let dumped = internal::dump(disk, &DumpOptions::default(), &mut |_| {
        rows += 1;
        std::ops::ControlFlow::Continue(())
    });
    dumped.unwrap_or_else(|e| panic!("{what}: {e}"));
    assert!(rows < 100_000, "{what}: {rows} rows");
}

#[test]
fn random_damage_to_any_file_causes_no_panic() {
    let undamaged = healthy();
    let ids = segments(&undamaged);
    let mut names = vec![(Dir::Snapshots, snapshot_name(100, 5))];
    for id in &ids {
        names.extend([(Dir::Root, segment_name(*id)), (Dir::Root, index_name(*id))]);
    }
    names.retain(|(dir, name)| undamaged.read_file(*dir, name).is_some());
    let mut random = Rng::new(1);
    for round in 0..budget(20, 150) {
        let disk = undamaged.kill_image();
        for _ in 0..=random.below(3) {
            let (dir, name) = &names[random.below(names.len())];
            let Some(bytes) = disk.read_file(*dir, name) else { continue };
            let len = bytes.len() as u64;
            let from = below(&mut random, len);
            let to = (from + 1 + below(&mut random, 9000)).min(len);
            match random.below(6) {
                0 => disk.garble(*dir, name, 0..len, round),
                1 | 2 => disk.garble(*dir, name, from..to, round),
                3 => disk.zero(*dir, name, from..to),
                4 => disk.truncate_file(*dir, name, from),
                _ => disk.flip_bit(*dir, name, from, 1),
            }
        }
        look(&disk, &format!("round {round}"));
    }
}

#[test]
fn truncating_the_last_segment_causes_no_panic() {
    let undamaged = healthy();
    let name = segment_name(*segments(&undamaged).last().expect("the list is not empty"));
    let len = undamaged.read_file(Dir::Root, &name).expect("the file exists").len() as u64;
    for cut in
        (0..len).step_by(budget(9 * 911, 911)).chain([0, 1, 135, 4096, 8191, 8192, 8193, 8232])
    {
        let disk = undamaged.kill_image();
        disk.truncate_file(Dir::Root, &name, cut);
        look(&disk, &format!("cut at {cut}"));
    }
}
