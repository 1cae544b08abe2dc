//! Sealing the active segment to free its space.

use super::*;
use crate::{
    fs::sim::{Model, Rng},
    layout::segment_name,
};

#[test]
fn a_power_cut_during_a_seal_loses_nothing_and_only_an_empty_log_frees_the_segment() {
    let options = Options::new().segment_size(256 << 10).background(false);
    let mut rng = Rng::new(1);
    for first in [4, 6] {
        for cut in 0.. {
            let fs = SimFs::new(1);
            let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
            log.save_vote(3, 7).unwrap();
            log.append_commands(3, ["entry"; 5]).unwrap();
            log.trim_prefix(first).unwrap();
            log.sync().unwrap();
            let captured = Arc::new(Mutex::new(None));
            let image = Arc::clone(&captured);
            let mut steps = 0..cut;
            let mut image_rng = Rng::new(rng.next_u64());
            fs.on_step(move |fs, _| {
                if steps.next().is_none() {
                    let all = || Vec::from_iter(fs.crash_images(Model::Strict, 4, &mut image_rng));
                    image.lock().unwrap().get_or_insert_with(all);
                }
            });
            log.syncer().seal_segment().unwrap();
            fs.clear_hook();
            let Some(images) = captured.lock().unwrap().take() else {
                assert!(cut > 0, "the seal has made no call");
                assert_eq!(fs.names(Dir::Root).contains(&segment_name(1)), first < 6);
                break;
            };
            for image in images.into_iter().filter(|image| image.harmed.is_none()) {
                let (log, _) = Log::open_on(Arc::new(image.fs), options.clone()).unwrap();
                let state = log.hard_state();
                assert_eq!((state.term, state.vote), (3, Some(7)), "cut {cut}");
                assert_eq!((log.first_log_index(), log.next_log_index()), (first, 6), "cut {cut}");
                assert!((first..6).all(|index| log.at(index).unwrap().payload == "entry"));
            }
        }
    }
}
