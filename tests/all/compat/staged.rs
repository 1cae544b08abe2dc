//! Format compatibility for the staged rotations of releases up to 0.1.7, which left the copied
//! batches after the successor's initial synced length. See `tests/fixtures/staged/`.

use std::sync::Arc;

use hardlog::{Groups, Log, OnDamage, fs::Dir};
use hardlog_tests::evidence;

use super::{digests, entry, list_fixtures, load, options};

#[test]
fn the_engine_and_a_second_reader_read_each_fixture_as_it_was_written() {
    for (name, path) in list_fixtures("staged", 2) {
        digests::check_fixture(&name, &path);
    }
}

#[test]
fn a_flipped_bit_in_any_batch_or_its_copy_never_gives_a_wrong_or_missing_entry_silently() {
    let mut read_count = 0;
    for (name, path) in list_fixtures("staged", 2) {
        for segment in evidence::segments(&load(&path.join("data"))) {
            for at in segment.headers.iter().flat_map(|batch| [batch.at + 9, batch.end - 9]) {
                let sim = load(&path.join("data"));
                sim.flip_bit(Dir::Root, &segment.name, at as u64, 2);
                let options = options().on_damage(OnDamage::Faulty);
                let Ok((groups, _)) = Groups::open_on(Arc::new(sim), options) else { continue };
                for log in (1..=3).filter_map(|key| groups.get(key).ok()) {
                    read_count += check(&log, &format!("{name}, {} at {at}", segment.name));
                }
            }
        }
    }
    assert!(read_count > 100, "{read_count}");
}

/// Returns the number of readable entries of a log that had two.
fn check(log: &Log, what: &str) -> usize {
    assert!(log.next_log_index() == 3 || log.data_loss().is_some(), "{what}");
    let read = (1..3).filter_map(|index| log.at(index).ok());
    read.inspect(|found| assert_eq!(*found, entry(found.id.index, 1, 100), "{what}")).count()
}
