//! Bounds the peak heap, the read calls and the bytes read of each operation on a whole directory.
//!
//! The table crosses plain and compressed logs, tiny and large entries, 1 to 10,000 groups, and each
//! [`Past`]. `HARDLOG_COST_STRIDE=1` runs all of its rows, and `HARDLOG_COST_SCALE=10` makes the
//! logs and their segments ten times as long. `--ignored --nocapture` shows the figures.
//!
//! This is a binary with one test, because it measures the whole process.

#![cfg(test)]
#![cfg(target_os = "linux")]

mod logs;
mod meter;
mod scattered;

use std::{ops::ControlFlow, path::Path, sync::Arc};

use hardlog::{
    backup::backup,
    fs::{DiskFs, Fs},
    inspect::{self, LiveEntries, Outcome, VerifyOptions},
    repair::{self, ApplyOptions, RepairOptions},
};
use hardlog_effort::{budget, setting};

use self::{
    logs::{Past, Shape},
    meter::{Cost, measure},
};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The number of groups, the length of an entry, and the number of entries of each group.
const SIZES: [(u64, usize, u64); 5] =
    [(1000, 32, 60), (1, 32, 30_000), (10_000, 32, 6), (1, 16 << 10, 400), (100, 8 << 10, 8)];

/// The bound of one operation, for every directory.
struct Bound {
    name: &'static str,
    /// The heap for buffers.
    heap: u64,
    heap_per_group: u64,
    heap_per_entry: u64,
    /// The batches of rewritten entries that it may hold beside those buffers.
    rewritten_batches: u64,
    /// How often it may read the length of the segments and index files.
    passes: u64,
}

const fn bound(name: &'static str, [heap, per_group, per_entry]: [u64; 3], passes: u64) -> Bound {
    Bound {
        name,
        heap,
        heap_per_group: per_group,
        heap_per_entry: per_entry,
        rewritten_batches: 0,
        passes,
    }
}

/// Like a rotation, it takes up to 128 bytes for each index row of the segment that it seals. That
/// segment has at most half of the entries.
const OPEN: Bound = bound("open", [2 * MIB, 6 * KIB, 64], 3);
/// A scan holds a whole batch, and also its entries or the buffer that it has outgrown.
const REPLAY: Bound = Bound { rewritten_batches: 2, ..bound("replay", [2 * MIB, KIB, 24], 2) };
const SCRUB: Bound = Bound { name: "scrub", ..REPLAY };
const STATUS: Bound = bound("status", [2 * MIB, 4 * KIB, 40], 2);
const VERIFY: Bound = bound("verify", [16 * MIB, 4 * KIB, 40], 2);
/// One pass copies. A damaged log is also verified three times, with up to two passes each.
const BACKUP: Bound = bound("backup", [16 * MIB, 6 * KIB, 40], 7);
/// These two sort up to 64 MiB of entries in memory.
const EXPORT: Bound = bound("export", [72 * MIB, 6 * KIB, 40], 6);
const REPAIR: Bound = bound("repair", [80 * MIB, 12 * KIB, 80], 16);

/// Reads average at least this length, apart from those of damaged entries.
const READ_LEN: u64 = 32 * KIB;
/// The calls and bytes for the entries of the damaged pages, which are read one by one.
const DAMAGE_CALLS: u64 = 4000;
const DAMAGE_BYTES: u64 = 16 * MIB;

#[test]
#[ignore = "slow"]
fn each_operation_stays_within_its_bound() {
    let scale: u64 = setting("HARDLOG_COST_SCALE", 1);
    let mut shapes = Vec::new();
    for (group_count, entry_len, rounds) in SIZES {
        for is_compressed in [true, false] {
            for past in [Past::Fresh, Past::Rewritten, Past::Damaged, Past::Refilled] {
                let rounds = rounds * scale;
                let segment_size = if group_count > 1000 { 8 } else { 4 } * MIB * scale;
                shapes.push(Shape {
                    group_count,
                    entry_len,
                    rounds,
                    segment_size,
                    is_compressed,
                    past,
                });
            }
        }
    }
    let rows = shapes.into_iter().step_by(setting("HARDLOG_COST_STRIDE", budget(35, 7)));
    let excesses: Vec<_> = rows.flat_map(run).collect();
    assert!(excesses.is_empty(), "{}", excesses.join("\n"));
    scattered::check_replay();
}

/// Measures the operations on one directory.
struct Row {
    shape: Shape,
    files_len: u64,
    excesses: Vec<String>,
}

impl Row {
    fn check<T>(&mut self, bound: &Bound, work: impl FnOnce() -> T) -> T {
        let shape = self.shape;
        let is_damaged = u64::from(matches!(shape.past, Past::Damaged | Past::Refilled));
        let read_bytes = bound.passes * self.files_len;
        let max = Cost {
            heap: bound.heap
                + bound.rewritten_batches * shape.rewritten_batch_len()
                + bound.heap_per_group * shape.group_count
                + bound.heap_per_entry * shape.entry_count(),
            read_calls: read_bytes / READ_LEN + is_damaged * DAMAGE_CALLS,
            read_bytes: read_bytes + is_damaged * DAMAGE_BYTES,
        };
        let (result, cost) = measure(work);
        let Cost { heap, read_calls, read_bytes } = cost;
        print!(" {} {}/{read_calls}/{}", bound.name, heap / MIB, read_bytes / MIB);
        if heap > max.heap || read_calls > max.read_calls || read_bytes > max.read_bytes {
            self.excesses.push(format!("{} of {shape:?}: {cost:?} exceeds {max:?}", bound.name));
        }
        result
    }
}

fn run(shape: Shape) -> Vec<String> {
    let home = tempfile::tempdir().unwrap();
    let [dir, replica, copy] = ["log", "replica", "copy"].map(|name| home.path().join(name));
    let fs = DiskFs::new(&dir);
    let replica = DiskFs::new(replica);
    shape.write(&dir);
    if shape.past == Past::Damaged {
        backup(&fs, &replica, &mut |_| {}).unwrap();
    }
    shape.damage(&dir);
    let files_len = logs::files(&dir).iter().map(|file| file.metadata().unwrap().len()).sum();
    print!("{shape:?}, {} MiB; MiB of heap/read calls/MiB read:\n ", files_len / MIB);
    let mut row = Row { shape, files_len, excesses: Vec::new() };
    let verify = |options| inspect::verify(&fs, options, &mut |_| {}).unwrap().outcome();
    let quick = row.check(&STATUS, || verify(VerifyOptions::new().quick(true)));
    let full = row.check(&VERIFY, || verify(VerifyOptions::new().threads(8)));
    assert_eq!([quick, full].map(|it| it == Outcome::Damaged), [shape.past == Past::Damaged; 2]);
    row.check(&BACKUP, || backup(&fs, &DiskFs::new(copy), &mut |_| {}).unwrap());
    let exported = row.check(&EXPORT, || export(&fs, home.path()));
    let groups = row.check(&OPEN, || shape.open(&dir));
    let starts = (0..shape.group_count).map(|key| (key, 1));
    let replayed = row.check(&REPLAY, || groups.replay(starts).count() as u64);
    assert!(shape.past == Past::Damaged || [exported, replayed] == [shape.entry_count(); 2]);
    row.check(&SCRUB, || groups.default_log().unwrap().scrub_now());
    groups.close().unwrap();
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let how = ApplyOptions { options: shape.options(), ..ApplyOptions::default() };
    let fs: Arc<dyn Fs> = Arc::new(fs);
    let applied = row.check(&REPAIR, || repair::apply(&fs, &request, &how).unwrap());
    assert_ne!(applied.report.outcome(), Outcome::Damaged, "{}", applied.report);
    println!();
    row.excesses
}

/// Reads all logs as `wal-tool export --all-groups` does, and returns the number of items.
fn export(fs: &DiskFs, scratch: &Path) -> u64 {
    let view = LiveEntries::new(fs).unwrap();
    let all = view.all_logs(fs).unwrap();
    let groups: Vec<_> = view.report().groups.iter().collect();
    let mut logs = all.in_order(&groups, Some(&DiskFs::new(scratch)));
    let mut count = 0;
    for _ in &groups {
        logs.next_log(&mut |_| {
            count += 1;
            ControlFlow::Continue(())
        })
        .unwrap();
    }
    count
}
