//! Which directories a repair accepts for its backup.

use super::*;

fn log(seed: u64) -> SimFs {
    let (fs, log) = committed_up_to_4(seed, 1);
    log.close().unwrap();
    fs
}

/// Plans and applies a truncation after the entry `last`.
fn truncate(fs: &SimFs, last: Index, backup: &SimFs) -> Result<Applied, RepairError> {
    let request = RepairOptions { keep_to: Some(last), ..RepairOptions::default() };
    let accept = plan(fs, &request)?.to_accept().map(|loss| loss.first..=loss.last.unwrap());
    let how =
        ApplyOptions { accept, backup: Some(backup), options: options(), ..Default::default() };
    apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &request, &how)
}

#[test]
fn a_backup_is_refused_in_the_log_itself_and_in_a_directory_with_other_data() {
    let (fs, earlier) = (log(1), SimFs::new(2));
    truncate(&fs, 3, &earlier).unwrap();
    let notes = SimFs::new(3);
    notes.make_dirs().unwrap();
    notes.write_file(Dir::Root, "notes", b"text");
    for backup in [&fs, &earlier, &log(4), &notes] {
        let refused = truncate(&fs, 2, backup);
        assert!(
            matches!(refused, Err(RepairError::Refused(Refusal::PlaceTaken(_)))),
            "{refused:?}"
        );
    }
    // Another node's log with the same file names must not become a backup.
    let (fs, twin) = (log(5), log(6));
    truncate(&fs, 2, &twin).unwrap_err();
    assert_eq!(Log::open_on(Arc::new(twin), options()).unwrap().0.data_loss(), None);
}

#[test]
fn an_interrupted_repair_is_finished_with_its_own_backup_which_keeps_the_old_log() {
    let original = log(1);
    for cut in 0.. {
        let (fs, backup) = (original.kill_image(), SimFs::new(2));
        fs.cut_at(cut);
        if truncate(&fs, 2, &backup).is_ok() {
            break;
        }
        truncate(&fs.kill_image(), 2, &backup).unwrap();
        let (log, _) = Log::open_on(Arc::new(backup), options()).unwrap();
        assert_eq!(log.last_log_index(), Some(4), "cut at {cut}");
    }
}

#[test]
fn a_backup_copy_stays_marked_wherever_its_repair_is_interrupted() {
    let original = log(1);
    crate::internal::mark_as_copy(&original).unwrap();
    for cut in 0.. {
        let fs = original.kill_image();
        fs.cut_at(cut);
        let is_done = truncate(&fs, 2, &SimFs::new(2)).is_ok();
        let found = crate::directory::list_files(&fs.kill_image()).unwrap();
        assert!(found.is_backup_copy, "cut at {cut}");
        if is_done {
            break;
        }
    }
}
