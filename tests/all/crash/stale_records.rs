//! Power cuts in a steady log of equally long records that contain their own CRC-32.
//!
//! Every segment of such a log has the same layout. In a recycled file, a sector that a torn write
//! has missed then holds an old record with the position, length and CRC of the new one. The other
//! searches vary the lengths of their batches, and so never meet this.

use std::sync::Arc;

use hardlog::{
    Batch, Class, Entry, Log, Options,
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
    layout::segment_name,
};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_tests::{
    evidence,
    mode::{Mode, ModeOptions},
};

const SLOT: u64 = 1;
/// A payload has several records, so that a sector often starts with one.
const RECORD_LEN: usize = 16;
const RECORD_COUNT: u64 = 8;
/// From this segment on, a recycled file has had the same layout before.
const FIRST_CHECKED_SEGMENT: u64 = 9;

fn payload(index: u64) -> Vec<u8> {
    let ids = index * RECORD_COUNT..(index + 1) * RECORD_COUNT;
    ids.flat_map(|id| Payloads::colliding(1).incompressible(id, RECORD_LEN)).collect()
}

struct Outcome {
    wrong_count: usize,
    has_recycled: bool,
}

fn cut_power_during_steady_writes(options: Options) -> Outcome {
    let options = options.segment_size(32 << 10).background(false).write_through(true);
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    let mut wrong_count = 0;
    let mut writes_left = budget(24, 200);
    while writes_left > 0 {
        let index = log.next_log_index();
        let mut batch = Batch::new();
        batch.trim_prefix(index).append([Entry::new(index, 1, payload(index))]);
        log.write(batch.meta(SLOT, Class::Ordered, payload(index))).unwrap();
        if log.incarnation() >= FIRST_CHECKED_SEGMENT {
            writes_left -= 1;
            let images = fs.crash_images(Model::Journal, 12, &mut Rng::new(index));
            for image in images.filter(|image| image.harmed.is_none()) {
                let (found, _) = Log::open_on(Arc::new(image.fs), options.clone()).unwrap();
                let last = found.last_log_index().unwrap();
                assert!(last + 1 >= index, "the synced entry {} is lost", index - 1);
                let values = [found.at(last).unwrap().payload, found.meta(SLOT).unwrap()];
                wrong_count += values.iter().filter(|value| **value != payload(last)).count();
            }
        }
        log.sync().unwrap();
    }
    let active = fs.read_file(Dir::Root, &segment_name(log.incarnation())).unwrap();
    Outcome { wrong_count, has_recycled: evidence::is_recycled(&active) }
}

#[test]
fn with_default_options_a_torn_write_never_brings_back_an_old_record() {
    for mode in [Mode::Plain, Mode::Compressed, Mode::Encrypted] {
        let outcome =
            cut_power_during_steady_writes(ModeOptions::new(mode, 0).apply(Options::new()));
        assert_eq!(outcome.wrong_count, 0, "{mode}");
        assert_eq!(outcome.has_recycled, mode.is_encrypted(), "{mode}");
    }
}

/// The negative control, and the reason for the condition on `Options::reuse_files`.
#[test]
fn the_search_finds_old_records_if_a_plain_log_recycles_its_files() {
    assert!(cut_power_during_steady_writes(Options::new().reuse_files(2)).wrong_count > 0);
}
