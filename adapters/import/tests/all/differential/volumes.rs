//! Runs one application with both crates on equal volumes: twice raft-engine's peak, plus 128 MiB.

use std::os::unix::fs::MetadataExt;

use super::*;
use crate::{fixtures::random_entry, volume::Volume};

/// An application that compacts what a purge names, and stops at the first error.
#[derive(Debug)]
struct Workload {
    file_mib: usize,
    threshold_mib: usize,
    total_mib: usize,
    region_count: usize,
    entry_len: usize,
    compresses: bool,
}

fn used(path: &Path) -> u64 {
    let inner = fs::read_dir(path).into_iter().flatten().flatten().map(|it| used(&it.path()));
    fs::metadata(path).map_or(0, |it| it.blocks() * 512) + inner.sum::<u64>()
}

/// Runs the workload on a new thread, because of raft-engine's cache. Returns the peak disk usage.
macro_rules! run {
    ($library:ident, $workload:expr, $volume:expr) => {{
        let workload = &$workload;
        let dir = $volume.path();
        let run = || {
            let engine = $library::Subject::open(&workload.config(dir)).unwrap();
            let next = |id| engine.0.last_index(id).map_or(1, |last| last + 1);
            let purge = || engine.0.purge_expired_files().unwrap();
            workload.run(dir, &|ops| engine.write(ops, 0, false), &next, &purge)
        };
        thread::scope(|scope| scope.spawn(run).join().unwrap())
    }};
}

impl Workload {
    fn random(rng: &mut Rng) -> Self {
        let sizes = [(128, 10_240, 30), (128, 256, 600), (16, 64, 300), (4, 32, 200)];
        let (file_mib, threshold_mib, total_mib) = sizes[rng.below(sizes.len())];
        Self {
            file_mib,
            threshold_mib,
            total_mib,
            region_count: [1, 30, 1000, 3000][rng.below(4)],
            entry_len: [6000, 30_000][rng.below(2)],
            compresses: rng.below(2) == 0,
        }
    }

    fn config(&self, dir: &Path) -> Value {
        let [file, threshold] = [self.file_mib, self.threshold_mib].map(|mib| mib << 20);
        json!({ "dir": dir, "target-file-size": file, "purge-threshold": threshold })
    }

    fn run(
        &self,
        dir: &Path,
        write: &impl Fn(&[(u64, Op)]),
        next: &impl Fn(u64) -> u64,
        purge: &impl Fn() -> Vec<u64>,
    ) -> u64 {
        let mut rng = Rng::new(1);
        let samples =
            [(); 101].map(|()| random_entry(&mut rng, 1, self.entry_len, self.compresses));
        let mut samples = samples.iter().cycle();
        let mut peak = 0;
        for _ in 0..self.total_mib / 4 {
            for _ in 0..(1 << 20) / self.entry_len {
                let limit = 1 + rng.below(self.region_count);
                let id = rng.below(limit) as u64;
                let first = next(id);
                let entry = |index| Entry { index, ..samples.next().unwrap().clone() };
                let mut ops = vec![(id, Op::Append((first..first + 4).map(entry).collect()))];
                ops.push((id, Op::PutMessage(vec![1], hard_state(1, 1, first))));
                if first == 1 {
                    ops.push((id, Op::Put(vec![2], vec![7; 300])));
                }
                write(&ops);
            }
            peak = peak.max(used(dir));
            purge().into_iter().for_each(|id| write(&[(id, Op::Compact(next(id) - 1))]));
        }
        peak
    }
}

#[test]
#[ignore = "it mounts file systems, which needs root"]
fn no_write_fails_on_a_volume_that_suffices_for_raft_engine() {
    let deadline = Instant::now() + Duration::from_secs(setting("HARDLOG_SECONDS", 0));
    let first = setting("HARDLOG_SEED", 0);
    for seed in (first..).take_while(|seed| *seed == first || Instant::now() < deadline) {
        let workload = Workload::random(&mut Rng::new(seed));
        let ample = Volume::mount(4 << 30).unwrap();
        let peak = run!(theirs, workload, ample);
        drop(ample);
        println!("seed {seed}: {workload:?} takes {} MiB with raft-engine", peak >> 20);
        let [switched, new] = [(); 2].map(|()| Volume::mount(2 * peak + (128 << 20)).unwrap());
        run!(theirs, workload, switched);
        let peaks = [switched, new].map(|volume| run!(ours, workload, volume) >> 20);
        println!("seed {seed}: {peaks:?} MiB after a switch and in a new directory");
    }
}
