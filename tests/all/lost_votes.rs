//! A log that may have forgotten a vote gives no new one, and a backup is such a log.

use std::sync::{Arc, Mutex};

use hardlog::{
    Batch, Class, DataLoss, Error, Groups, HardState, Log, Options, backup,
    error::{GroupError, HardStateError},
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
    internal::acknowledge_losses,
};
use hardlog_effort::budget;
use hardlog_tests::evidence;

/// The slot in which the adapters record a loss. It makes the open seal the whole segment.
const RECOVERY_SLOT: u64 = u64::MAX;

fn options() -> Options {
    Options::new().segment_size(128 << 10).background(false)
}

fn open(fs: &SimFs, key: Option<u64>) -> hardlog::Result<Log> {
    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options())?;
    key.map_or_else(|| groups.default_log(), |key| groups.get(key))
}

/// Returns a closed directory whose log has voted for node 1 in term 1.
fn voted(key: Option<u64>, has_slot: bool) -> SimFs {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    log.save_vote(1, 1).unwrap();
    log.save_meta(1, Class::Promise, b"promised").unwrap();
    if has_slot {
        log.save_meta(RECOVERY_SLOT, Class::Ordered, b"").unwrap();
    }
    log.append_commands(1, ["first", "second"]).unwrap();
    groups.close().unwrap();
    fs
}

fn backed_up(original: &SimFs) -> SimFs {
    let copy = SimFs::new(2);
    backup::backup(original, &copy, &mut |_| {}).unwrap();
    copy
}

/// Returns a truncated copy, a backup and a restored one.
fn copies(key: Option<u64>) -> [SimFs; 3] {
    let original = voted(key, false);
    let truncated = original.kill_image();
    let newest = evidence::segments(&original).pop().unwrap().name;
    truncated.truncate_file(Dir::Root, &newest, evidence::end_of_log(&original) as u64 - 8);
    let restored = SimFs::new(3);
    backup::restore(&backed_up(&original), &restored, &mut |_| {}).unwrap();
    [truncated, backed_up(&original), restored]
}

#[test]
fn a_vote_or_a_promise_fails_until_the_loss_is_acknowledged() {
    for (key, fs) in [None, Some(7)].into_iter().flat_map(|key| copies(key).map(|fs| (key, fs))) {
        for _restart in 0..2 {
            let mut log = open(&fs, key).unwrap();
            assert_eq!(log.data_loss(), Some(DataLoss::Vote));
            let before = (log.hard_state(), log.next_log_index());
            let refused = [
                log.save_vote(5, 3),
                log.save_meta(1, Class::Promise, b"another promise"),
                log.save_meta(2, Class::Promise, b"a new one"),
            ];
            for error in refused.map(Result::unwrap_err) {
                assert!(matches!(error, Error::HardState(HardStateError::VoteMaybeLost)));
                assert!(error.to_string().contains("acknowledge-loss"), "{error}");
            }
            assert_eq!((log.hard_state(), log.next_log_index()), before);
            // A follower repeats what it has, learns terms and takes entries.
            let mut batch = Batch::new();
            batch.save_hard_state(HardState { commit: 1, ..log.hard_state() });
            log.write(batch.save_meta(1, Class::Promise, &b"promised"[..])).unwrap();
            log.write(Batch::new().save_hard_state(log.hard_state().with_term(2))).unwrap();
            log.append_commands(2, ["more"]).unwrap();
            log.close().unwrap();
        }
        let mut log = open(&fs, key).unwrap();
        log.acknowledge_loss().unwrap();
        log.save_vote(5, 3).unwrap();
        log.close().unwrap();
        assert_eq!(open(&fs, key).unwrap().data_loss(), None);
    }
}

/// The key may be that of a group which was added, and voted, in the part that is lost.
#[test]
fn no_group_is_added_until_the_loss_is_acknowledged() {
    for fs in copies(Some(7)) {
        let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
        assert!(matches!(groups.add(8), Err(Error::Group { key: 8, why: GroupError::MaybeLost })));
        groups.default_log().unwrap().acknowledge_loss().unwrap();
        groups.add(8).unwrap().save_vote(5, 3).unwrap();
    }
}

#[test]
fn the_tools_acknowledgement_includes_the_loss_that_a_backup_has_not_recorded_yet() {
    for key in [None, Some(7)] {
        let fs = backed_up(&voted(key, false));
        acknowledge_losses(Arc::new(fs.clone()), &options(), &[key]).unwrap();
        open(&fs, key).unwrap().save_vote(5, 3).unwrap();
    }
}

/// Runs `work`, and returns the crash states after each of its calls on `fs`.
fn crash_states(fs: &SimFs, work: impl FnOnce()) -> Vec<SimFs> {
    let states = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&states);
    let mut rng = Rng::new(1);
    fs.on_step(move |fs, _| {
        let images = fs.crash_images(Model::Strict, budget(3, 30), &mut rng);
        found.lock().unwrap().extend(images.map(|image| image.fs));
    });
    work();
    fs.clear_hook();
    std::mem::take(&mut states.lock().unwrap())
}

#[test]
fn no_crash_of_a_restore_or_of_its_first_open_leaves_a_log_that_votes() {
    for (key, has_slot) in [(None, false), (None, true), (Some(7), true)] {
        let copy = backed_up(&voted(key, has_slot));
        let restored = SimFs::new(3);
        let states = crash_states(&restored, || {
            backup::restore(&copy, &restored, &mut |_| {}).unwrap();
            open(&restored, key).unwrap();
        });
        let opened: Vec<_> = states.iter().filter_map(|fs| open(fs, key).ok()).collect();
        assert!(opened.len() > 10);
        assert!(opened.iter().all(|log| log.data_loss() == Some(DataLoss::Vote)));
    }
}

#[test]
fn no_crash_after_an_acknowledgement_brings_the_loss_of_a_backup_back() {
    let fs = backed_up(&voted(None, false));
    let mut log = open(&fs, None).unwrap();
    log.acknowledge_loss().unwrap();
    log.sync().unwrap();
    for image in fs.crash_images(Model::Strict, 50, &mut Rng::new(1)) {
        assert_eq!(open(&image.fs, None).unwrap().data_loss(), None);
    }
}

#[test]
fn a_backup_on_a_full_disk_opens_only_once_it_can_record_the_loss() {
    let fs = backed_up(&voted(None, false));
    fs.set_capacity(Some(fs.used()));
    let error = open(&fs, None).unwrap_err();
    assert!(error.to_string().contains("later votes in the copy"), "{error}");
    fs.set_capacity(None);
    assert_eq!(open(&fs, None).unwrap().data_loss(), Some(DataLoss::Vote));
}
