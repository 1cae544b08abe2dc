//! Format compatibility for segments with a guarded end: their fixtures in
//! `tests/fixtures/guarded-end/`.
//!
//! `cargo test -p hardlog-tests make_fixtures -- --ignored` writes the missing fixtures.

use std::{fs, sync::Arc};

use hardlog::{
    Groups,
    fs::{Dir, sim::SimFs},
    internal::layout::segment_name,
};
use hardlog_tests::evidence;

use super::{
    FixtureBuilder, append, digests, fixtures, groups, list_fixtures, load, options, store,
};

const BUILDERS: [FixtureBuilder; 9] = [
    ("all-kinds", super::all_kinds),
    ("recycled", super::reused_file),
    ("groups", groups::all_kinds),
    ("packed", super::packed::all_kinds),
    ("encrypted", super::envelopes::encrypted),
    ("tagged-marker", tagged_marker),
    ("lost-last-page", lost_last_page),
    ("cut-at-a-page", cut_at_a_page),
    ("flipped-last-header", flipped_last_header),
];

/// The compatible feature bit, and the offset of its byte.
const GUARDED_END: (u8, usize) = (4, 16);

#[test]
fn the_engine_and_a_second_reader_read_each_fixture_as_it_was_written() {
    for (name, path) in list_fixtures("guarded-end", BUILDERS.len()) {
        let sim = load(&path.join("data"));
        let newest = evidence::segments(&sim).pop().unwrap().name;
        let (bit, at) = GUARDED_END;
        assert_eq!(sim.read_file(Dir::Root, &newest).unwrap()[at] & bit, bit, "{name}");
        digests::check_fixture(&name, &path);
    }
}

#[test]
#[ignore = "writes fixtures that are missing"]
fn make_fixtures() {
    for (name, make) in BUILDERS {
        let dir = fixtures("guarded-end").join(name);
        if !dir.exists() {
            let sim = make();
            store(&sim, &dir.join("data"));
            fs::write(dir.join("expected.txt"), digests::dump(&sim)).unwrap();
        }
    }
}

// ---- fixture generators

/// A killed log in which a batch follows a marker that was written alone.
fn tagged_marker() -> SimFs {
    let sim = SimFs::new(61);
    let groups = Groups::create_on(Arc::new(sim.clone()), options()).unwrap();
    for first in [1, 3] {
        let mut log = groups.default_log().unwrap();
        append(&mut log, first..first + 2, 1, 100);
        if first == 1 { log.close() } else { log.sync() }.unwrap();
    }
    sim.kill_image()
}

fn last_page(sim: &SimFs) -> u64 {
    evidence::end_of_log(sim) as u64 / 4096 * 4096
}

fn lost_last_page() -> SimFs {
    let sim = tagged_marker();
    sim.zero(Dir::Root, &segment_name(1), last_page(&sim)..last_page(&sim) + 4096);
    sim
}

/// Only the missing spare page shows the cut, because a closing marker has no tag.
fn cut_at_a_page() -> SimFs {
    let sim = SimFs::new(62);
    let mut log = hardlog::Log::create_on(Arc::new(sim.clone()), options()).unwrap();
    log.trim_prefix(5).unwrap();
    log.close().unwrap();
    sim.truncate_file(Dir::Root, &segment_name(1), last_page(&sim));
    sim
}

fn flipped_last_header() -> SimFs {
    let sim = tagged_marker();
    let last = evidence::segments(&sim).pop().unwrap().headers.pop().unwrap();
    sim.flip_bit(Dir::Root, &segment_name(1), last.at as u64 + 17, 3);
    sim
}
