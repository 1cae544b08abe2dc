//! The log keeps the record of a loss until the application acknowledges it.

use std::sync::Arc;

use hardlog::{
    Batch, DataLoss, Groups, Log, Options, backup,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{self, VerifyOptions},
    repair::{ApplyOptions, RepairOptions},
};
use hardlog_tests::{
    files::find_all,
    mode::{Mode, ModeOptions},
};

const LAST_PAYLOAD: &str = "the payload of the last entry";

/// A directory with one log of interest: the default log, or the group `key`.
struct Directory {
    fs: SimFs,
    options: Options,
    key: Option<u64>,
}

impl Directory {
    /// Writes eleven entries, and kills the process after their sync.
    fn killed(mode: Mode, key: Option<u64>) -> Self {
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(256 << 10).background(false);
        let options = ModeOptions::new(mode, 1).apply(options);
        let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        log.save_vote(1, 1).unwrap();
        log.append_commands(1, ["entry"; 10]).unwrap();
        log.sync().unwrap();
        log.append_commands(1, [LAST_PAYLOAD]).unwrap();
        log.sync().unwrap();
        Self { fs: fs.kill_image(), options, key }
    }

    fn with_loss(loss: DataLoss, key: Option<u64>) -> Self {
        let directory = Self::killed(Mode::Plain, key);
        let fs = &directory.fs;
        let name = fs.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".wal")).unwrap();
        let bytes = fs.read_file(Dir::Root, &name).unwrap();
        let offset = find_all(&bytes, LAST_PAYLOAD.as_bytes()).next().unwrap() as u64;
        match loss {
            DataLoss::UnprovenTail => fs.zero(Dir::Root, &name, offset..offset + 8),
            DataLoss::Vote => fs.truncate_file(Dir::Root, &name, offset + 3),
            _ => directory.truncate_after(10),
        }
        directory
    }

    fn truncate_after(&self, last: u64) {
        self.session(|_| {});
        let fs: Arc<dyn Fs> = Arc::new(self.fs.clone());
        let request = RepairOptions { keep_to: Some(last), ..RepairOptions::default() };
        let options = self.options.clone();
        let how = ApplyOptions { accept: Some(last + 1..=11), options, ..ApplyOptions::default() };
        request.for_group(self.key).apply(&fs, &how).unwrap();
    }

    /// Opens the log, runs `work` and closes it. Returns the loss that the log had at the start.
    fn session(&self, work: impl FnOnce(&mut Log)) -> Option<DataLoss> {
        let options = VerifyOptions::new().group(self.key);
        let predicted = inspect::verify(&self.fs, options, &mut |_| {}).unwrap();
        let (groups, _) = Groups::open_on(Arc::new(self.fs.clone()), self.options.clone()).unwrap();
        let mut log = self.key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap();
        let loss = log.data_loss();
        assert_eq!(predicted.summary.data_loss(), loss, "verify disagrees with the open");
        work(&mut log);
        drop(log);
        groups.close().unwrap();
        loss
    }
}

fn each_loss(test: impl Fn(DataLoss, Directory)) {
    for loss in [DataLoss::UnprovenTail, DataLoss::SyncedData, DataLoss::Vote] {
        for key in [None, Some(7)] {
            test(loss, Directory::with_loss(loss, key));
        }
    }
}

#[test]
fn a_log_that_was_only_killed_has_lost_nothing() {
    assert_eq!(Directory::killed(Mode::Plain, None).session(|_| {}), None);
}

#[test]
fn a_loss_outlasts_restarts_trims_and_rotations_and_takes_no_slot() {
    each_loss(|loss, directory| {
        let replace_everything = |log: &mut Log| {
            assert_eq!(log.metas(), []);
            log.write(Batch::new().reset(log.next_log_index() + 100, None)).unwrap();
            assert_eq!((log.maybe_lost(), log.data_loss()), (None, Some(loss)));
            log.rotate_now().unwrap();
            log.reclaim().unwrap();
        };
        assert_eq!(directory.session(replace_everything), Some(loss));
        assert_eq!(directory.session(|_| {}), Some(loss));
        assert_eq!(directory.session(|_| {}), Some(loss));
    });
}

#[test]
fn a_backup_and_a_recovered_log_keep_the_loss() {
    each_loss(|loss, directory| {
        directory.session(|_| {});
        let Directory { fs, options, key } = directory;
        let recovered = SimFs::new(3);
        let to: Arc<dyn Fs> = Arc::new(recovered.clone());
        RepairOptions::default().for_group(key).recover(&fs, &to, &options).unwrap();
        // The mark of a copy would outweigh any loss.
        hardlog::internal::unmark_copy(&recovered).unwrap();
        let copy = SimFs::new(2);
        backup::backup(&fs, &copy, &mut |_| {}).unwrap();
        let report = inspect::verify(&copy, VerifyOptions::new().group(key), &mut |_| {}).unwrap();
        assert_eq!(report.summary.data_loss(), Some(loss));
        assert_eq!(Directory { fs: recovered, options, key: None }.session(|_| {}), Some(loss));
    });
}

#[test]
fn an_acknowledgement_ends_the_loss() {
    each_loss(|loss, directory| {
        let acknowledge = |log: &mut Log| assert!(log.acknowledge_loss().is_ok());
        assert_eq!(directory.session(acknowledge), Some(loss));
        assert_eq!(directory.session(|_| {}), None);
    });
}

/// The open copies the unproven acknowledgement to the segment that records the new loss.
#[test]
fn an_earlier_acknowledgement_does_not_end_a_later_loss() {
    let directory = Directory::killed(Mode::Plain, None);
    let (mut log, _) =
        Log::open_on(Arc::new(directory.fs.clone()), directory.options.clone()).unwrap();
    log.acknowledge_loss().unwrap();
    log.append_commands(1, [LAST_PAYLOAD; 2]).unwrap();
    log.sync().unwrap();
    let fs = directory.fs.kill_image();
    let name = format!("{:020}.wal", log.incarnation());
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let offset = find_all(&bytes, LAST_PAYLOAD.as_bytes()).last().unwrap() as u64;
    fs.truncate_file(Dir::Root, &name, offset + 3);
    let directory = Directory { fs, ..directory };
    assert_eq!(directory.session(|_| {}), Some(DataLoss::Vote));
    assert_eq!(directory.session(|_| {}), Some(DataLoss::Vote));
}

#[test]
fn the_loss_of_an_encrypted_log_is_visible_without_the_key() {
    let directory = Directory::killed(Mode::Encrypted, None);
    directory.truncate_after(10);
    assert_eq!(directory.session(|_| {}), Some(DataLoss::SyncedData));
}
