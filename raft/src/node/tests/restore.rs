//! One node's backup becomes a new cluster.

use std::{
    net::TcpListener,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use hardlog::{
    Index, Log, Options,
    fs::{
        Dir, DiskFs,
        sim::{Call, Effect, Fault, Model, Rng, SimFs, When},
    },
};

use super::{
    cluster::{Cluster, Journal, SEGMENT, read, until},
    repair::{corrupt_payload, corrupt_snapshots, segments},
};
use crate::{
    Node, NodeConfig, boot, identity,
    membership::{Member, Membership},
    rescue::{Restore, RestoreError},
    restriction,
    status::VotingRestriction,
};

fn write(cluster: &Cluster, command: &str) -> Index {
    cluster.write(command)[..9].parse().unwrap()
}

fn snapshot(cluster: &Cluster, index: Index) {
    cluster.handle(1).take_snapshot();
    until("the snapshot is taken", || cluster.status(1).snapshot >= index);
}

fn online_backup(cluster: &Cluster) -> PathBuf {
    let to = cluster.dir(100);
    hardlog::backup::backup(&DiskFs::new(cluster.dir(1)), &DiskFs::new(&to), &mut |_| {}).unwrap();
    to
}

/// Restores, starts the new node and returns its state.
fn restored(cluster: &Cluster, restore: &Restore) -> Vec<String> {
    let (dir, journal) = (tempfile::tempdir().unwrap(), Journal::default());
    restore.write_to(dir.path(), cluster.config(1).log).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = NodeConfig {
        cluster: restore.cluster,
        peers: [(1, listener.local_addr().unwrap())].into(),
        dir: dir.path().to_owned(),
        listener: Some(listener),
        ..cluster.config(1)
    };
    let node = Node::start(config, journal.clone()).unwrap();
    until("the node serves reads", || read(&node.handle()).is_ok());
    journal.0.lock().unwrap().clone()
}

#[test]
fn a_restore_to_an_index_before_the_snapshot_replays_the_log_if_it_has_the_entries() {
    let mut cluster = Cluster::start(1);
    cluster.shutdown(1);
    let node = NodeConfig { keep_behind: 100, ..cluster.config(1) };
    let node = Node::start(node, Journal::default()).unwrap();
    let handle = node.handle();
    until("the node serves reads", || read(&handle).is_ok());
    let write = |command| super::cluster::propose(&handle, command).unwrap()[..9].parse().unwrap();
    let (first, second): (Index, Index) = (write("first"), write("second"));
    handle.take_snapshot();
    until("the snapshot is taken", || handle.status().snapshot == second);
    write("third");
    let backup = online_backup(&cluster);
    for (index, count) in [(Some(0), 0), (Some(first), 1), (Some(second), 2), (None, 3)] {
        let state = restored(&cluster, &Restore::plan(&backup, index).unwrap());
        assert_eq!(state, ["first", "second", "third"][..count]);
    }
}

#[test]
fn a_restore_fails_if_the_backup_lacks_the_required_data() {
    let mut cluster = Cluster::start(1);
    let first = write(&cluster, "first");
    snapshot(&cluster, first);
    let [second, _, last] = ["second", "third", "last"].map(|command| write(&cluster, command));
    cluster.shutdown(1);
    let backup = online_backup(&cluster);
    for index in [first - 1, last + 1] {
        let error = Restore::plan(&backup, Some(index)).unwrap_err();
        let RestoreError::OutOfRange { earliest, latest, .. } = error else { panic!("{error}") };
        assert_eq!((earliest, latest), (first, last));
    }
    let mut restore = Restore::plan(&backup, None).unwrap();
    let overwrite = restore.write_to(cluster.dir(1), Options::new());
    assert!(matches!(overwrite, Err(RestoreError::Log(_))), "{overwrite:?}");
    restore.cluster = restore.source_cluster();
    assert!(matches!(
        restore.write_to(cluster.dir(2), Options::new()),
        Err(RestoreError::Identity)
    ));

    corrupt_payload(&backup, "third");
    assert!(matches!(Restore::plan(&backup, None), Err(RestoreError::Corrupt(_))));
    let intact = Restore::plan(&backup, Some(second)).unwrap();
    assert_eq!(restored(&cluster, &intact), ["first", "second"]);
    corrupt_snapshots(&backup);
    assert!(matches!(Restore::plan(&backup, Some(second)), Err(RestoreError::Corrupt(_))));
}

#[test]
fn a_log_that_has_only_a_snapshot_is_restored_if_that_names_members() {
    let mut cluster = Cluster::start(1);
    snapshot(&cluster, write(&cluster, "first"));
    cluster.shutdown(1);
    let (original, _) = Log::open(cluster.dir(1), cluster.config(1).log).unwrap();
    let id = original.snapshot_mark().unwrap().id;
    for is_foreign in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::create(dir.path(), Options::new()).unwrap();
        let mut from = original.snapshots().open(id).unwrap();
        let meta = if is_foreign { "of another program".into() } else { from.offer().meta };
        let mut to = log.snapshots().begin(id, &meta).unwrap();
        std::io::copy(&mut from, &mut to).unwrap();
        let mut batch = hardlog::Batch::new();
        log.write(batch.reset(id.index + 1, Some(id)).mark_snapshot(to.commit().unwrap())).unwrap();
        log.close().unwrap();
        match Restore::plan(dir.path(), None) {
            Ok(restore) if !is_foreign => assert_eq!(restored(&cluster, &restore), ["first"]),
            other => assert!(is_foreign && matches!(other, Err(RestoreError::NotANode))),
        }
    }
}

#[test]
fn a_snapshot_of_a_replaced_entry_is_not_restored() {
    let mut cluster = Cluster::start(1);
    let [first, last] = ["first", "last"].map(|command| write(&cluster, command));
    cluster.shutdown(1);
    let (mut log, _) = Log::open(cluster.dir(1), cluster.config(1).log).unwrap();
    let store = log.snapshots();
    store.begin(hardlog::EntryId::new(first, 99), b"").unwrap().commit().unwrap();
    let mark = store.begin(log.id_at(last).unwrap(), b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    log.close().unwrap();
    assert_eq!(restored(&cluster, &Restore::plan(cluster.dir(1), Some(first)).unwrap()), ["first"]);
}

#[test]
fn a_truncated_backup_is_restored_only_to_an_explicit_index() {
    let mut cluster = Cluster::start(1);
    let kept = write(&cluster, "kept");
    write(&cluster, &"cut".repeat(3000));
    cluster.shutdown(1);
    let newest = segments(&cluster.dir(1)).pop().unwrap();
    let mut bytes = std::fs::read(&newest).unwrap();
    bytes.truncate(bytes.windows(6).position(|bytes| bytes == b"cutcut").unwrap() | 1);
    std::fs::write(newest, bytes).unwrap();
    let error = Restore::plan(cluster.dir(1), None).unwrap_err().to_string();
    assert!(error.ends_with(&format!("restoring to index {kept}")), "{error}");
    assert_eq!(restored(&cluster, &Restore::plan(cluster.dir(1), Some(kept)).unwrap()), ["kept"]);
}

#[test]
fn a_log_whose_node_has_recorded_a_loss_is_restored_only_to_an_explicit_index() {
    let reasons = [
        Some(VotingRestriction::LostVote),
        Some(VotingRestriction::LostTail { term: 1 }),
        Some(VotingRestriction::Abstain),
        None,
    ];
    for reason in reasons {
        let mut cluster = Cluster::start(1);
        let kept = write(&cluster, "kept");
        cluster.shutdown(1);
        let (mut log, _) = Log::open(cluster.dir(1), cluster.config(1).log).unwrap();
        match reason {
            Some(reason) => restriction::record(&mut log, reason).unwrap(),
            None => identity::mark_rejected(&mut log, 2),
        }
        log.close().unwrap();
        let refused = Restore::plan(cluster.dir(1), None);
        assert!(matches!(refused, Err(RestoreError::Truncated { .. })), "{reason:?}: {refused:?}");
        assert_eq!(Restore::plan(cluster.dir(1), Some(kept)).unwrap().index(), kept);
    }
}

#[test]
fn two_restores_of_one_backup_continue_at_distant_indexes() {
    let cluster = Cluster::start(1);
    write(&cluster, "kept");
    let restore = Restore::plan(online_backup(&cluster), None).unwrap();
    let continues_at = || {
        let dir = tempfile::tempdir().unwrap();
        restore.write_to(dir.path(), Options::new()).unwrap();
        let (mut log, _) = Log::open(dir.path(), Options::new()).unwrap();
        let alone = Membership::of([(1, Member::default())]);
        boot::Boot::load(&mut Journal::default(), &mut log, 1, &alone).unwrap().applied
    };
    let indexes = [continues_at(), continues_at()];
    assert!(indexes[0].abs_diff(indexes[1]) > 10_000, "{indexes:?}");
    assert!(indexes.iter().all(|index| (10_u64.pow(12)..10_u64.pow(14)).contains(index)));
}

#[test]
fn after_a_power_cut_a_restored_log_is_complete_or_refused() {
    let cluster = Cluster::start(1);
    snapshot(&cluster, write(&cluster, "first"));
    let last = write(&cluster, "last");
    let restore = Restore::plan(online_backup(&cluster), None).unwrap();
    let (new_cluster, options) = (restore.cluster, || Options::new().segment_size(SEGMENT));
    let starts = move |image: SimFs| {
        let Ok((mut log, _)) = Log::open_on(Arc::new(image), options()) else { return false };
        if identity::establish(&mut log, 1, new_cluster).is_err() {
            return false;
        }
        assert!(log.at(last).unwrap().payload.ends_with(b"last"));
        log.snapshots().verify(log.snapshot_mark().unwrap().id).unwrap();
        assert!(boot::members(|slot| log.meta(slot)).unwrap().is_voter(1));
        true
    };
    let (disk, refused) = (SimFs::new(1), Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&refused);
    disk.on_step(move |disk, step| {
        for image in disk.crash_images(Model::Strict, 4, &mut Rng::new(step.number)) {
            count.fetch_add(usize::from(!starts(image.fs)), Ordering::Relaxed);
        }
    });
    restore.write_on(Arc::new(disk.clone()), options()).unwrap();
    disk.clear_hook();
    assert!(refused.load(Ordering::Relaxed) > 0);
    assert!(disk.crash_images(Model::Strict, 8, &mut Rng::new(0)).all(|image| starts(image.fs)));
}

#[test]
fn an_error_that_shows_no_loss_never_makes_a_backup_corrupt_or_changes_the_plan() {
    const EACCES: i32 = 13;
    const EMFILE: i32 = 24;
    let mut cluster = Cluster::start(1);
    snapshot(&cluster, write(&cluster, "first"));
    let last = write(&cluster, "last");
    cluster.shutdown(1);
    let backup = SimFs::new(1);
    hardlog::backup::backup(&DiskFs::new(cluster.dir(1)), &backup, &mut |_| {}).unwrap();
    assert!(!backup.names(Dir::Snapshots).is_empty());
    for (index, errno) in [(None, EMFILE), (Some(last), EMFILE), (None, EACCES)] {
        let cause = std::io::Error::from_raw_os_error(errno).to_string();
        for open in 0.. {
            let disk = backup.kill_image();
            disk.inject(Fault::once(When::Kind(Call::Open, open), Effect::Fail(errno)));
            match Restore::plan_on(Arc::new(disk.clone()), index, &[]) {
                Ok(restore) => assert_eq!((restore.index(), restore.safeguards), (last, Some(0))),
                Err(error @ RestoreError::Log(_)) => {
                    assert!(error.to_string().contains(&cause), "open {open}: {error}");
                }
                Err(error) => panic!("open {open}: {error}"),
            }
            if disk.faults_triggered() == 0 {
                assert!(open > 3);
                break;
            }
        }
    }
}
