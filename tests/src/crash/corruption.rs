//! Corrupts one sector of a segment in one of four ways.

use hardlog::fs::{
    Dir,
    sim::{Rng, SimFs},
};

use super::recovery::Fault;
use crate::evidence;

const SECTOR: usize = 512;
/// The offsets of the two copies of a segment header.
const SEGMENT_HEADERS_AT: [usize; 2] = [0, 4096];

/// Returns up to `limit` copies of `base`, each with one corrupt sector. `live` supplies the
/// previous contents of overwritten sectors.
pub(super) fn corrupted(
    base: &SimFs,
    live: &SimFs,
    limit: usize,
    rng: &mut Rng,
) -> Vec<(SimFs, Fault)> {
    let mut picks = Vec::new();
    let names = base.names(Dir::Root);
    let segments = evidence::segments(base);
    for file in names.iter().filter(|name| name.ends_with(".wal")) {
        let bytes = base.read_file(Dir::Root, file).unwrap_or_default();
        for (sector, old) in bytes.chunks(SECTOR).enumerate() {
            if old.iter().any(|byte| *byte != 0) {
                picks.extend([(file, sector, "zero", 0), (file, sector, "flip", 0)]);
            }
        }
        let headers = segments.iter().filter(|s| s.name == *file).flat_map(|s| &s.headers);
        let offsets = headers.map(|header| header.at).chain(SEGMENT_HEADERS_AT);
        picks.extend(offsets.map(|at| (file, at / SECTOR, "bit", at)));
        let replaced = live.replaced(Dir::Root, file).into_iter();
        let sectors = replaced.filter_map(|(sector, old)| {
            let sector = usize::try_from(sector).ok()?;
            let now = bytes.get(sector * SECTOR..(sector + 1) * SECTOR)?;
            (now != old).then_some((file, sector, "stale", 0))
        });
        picks.extend(sectors);
    }
    rng.shuffle(&mut picks);
    picks.truncate(limit);
    let corrupt = |(file, sector, how, at): (&String, usize, &'static str, usize)| {
        let fs = base.kill_image();
        let range = (sector * SECTOR) as u64..((sector + 1) * SECTOR) as u64;
        match how {
            "zero" => fs.zero(Dir::Root, file, range),
            "flip" => fs.garble(Dir::Root, file, range, 7),
            "stale" => {
                let mut bytes = base.read_file(Dir::Root, file).unwrap_or_default();
                let replaced = live.replaced(Dir::Root, file).into_iter();
                let old = replaced.filter(|(of, _)| *of == sector as u64);
                old.for_each(|(_, old)| {
                    bytes[sector * SECTOR..(sector + 1) * SECTOR].copy_from_slice(&old);
                });
                fs.write_file(Dir::Root, file, &bytes);
            }
            _ => fs.flip_bit(Dir::Root, file, at as u64, 0),
        }
        (fs, Fault::Rot { file: file.clone(), sector, how })
    };
    picks.into_iter().map(corrupt).collect()
}
