//! What a repair drops stays dropped, and it drops nothing without reporting it.

use super::*;
use crate::Groups;

fn shared(fs: &SimFs) -> Arc<dyn Fs> {
    Arc::new(fs.clone())
}

fn open(fs: &SimFs) -> Groups {
    Groups::open_on(shared(fs), options()).unwrap().0
}

fn log_of(groups: &Groups, key: Option<u64>) -> Log {
    key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap()
}

fn segments(fs: &SimFs) -> Vec<String> {
    let mut names = fs.names(Dir::Root);
    names.retain(|name| name.ends_with(".wal"));
    names.sort();
    names
}

fn mark_snapshot(log: &mut Log, index: Index) {
    let writer = log.snapshots().begin(log.id_at(index).unwrap(), b"").unwrap();
    log.mark_snapshot(writer.commit().unwrap()).unwrap();
}

/// Applies a request, and accepts any loss.
fn run(fs: &SimFs, request: RepairRequest<'_>) -> Result<Applied, RepairError> {
    let planned = request.plan(fs)?;
    let accept = planned.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    request.apply(&shared(fs), &ApplyOptions { accept, options: options(), ..Default::default() })
}

/// Returns a log whose committed entries 6 to 10 were truncated, and then replaced in `term`.
fn truncated_and_regrown(key: Option<u64>, term: u64, block: u64) -> SimFs {
    let fs = SimFs::new(1);
    fs.set_block(block, block);
    let groups = Groups::create_on(shared(&fs), options()).unwrap();
    if let Some(key) = key {
        groups.add(key).unwrap();
        // This entry keeps the older segments in the chain.
        groups.add(8).unwrap().append_commands(1, ["other"]).unwrap();
    }
    let mut log = log_of(&groups, key);
    log.save_term(1).unwrap();
    for (count, commit) in [(3, 3), (7, 10)] {
        log.append_commands(1, vec!["old"; count]).unwrap();
        log.save_commit(commit).unwrap();
        log.rotate_now().unwrap();
    }
    drop(log);
    groups.close().unwrap();
    run(&fs, RepairOptions { keep_to: Some(5), ..Default::default() }.for_group(key)).unwrap();
    let groups = open(&fs);
    let mut log = log_of(&groups, key);
    log.acknowledge_loss().unwrap();
    log.save_term(term).unwrap();
    for _ in 0..7 {
        log.append_commands(term, [vec![b'n'; 1500]]).unwrap();
        log.sync().unwrap();
    }
    drop(log);
    groups.close().unwrap();
    fs
}

#[test]
fn truncated_entries_do_not_come_back_after_damage_to_the_start_of_a_segment() {
    let single = [(None, 1, 4096), (None, 2, 4096)];
    let grouped = [(Some(7), 1, 4096), (Some(7), 2, 4096), (Some(7), 1, 16 << 10)];
    for (key, term, block) in single.into_iter().chain(grouped) {
        let healthy = truncated_and_regrown(key, term, block);
        let names = segments(&healthy);
        for name in &names[names.len() - 2..] {
            for len in [512, 8 << 10, 12 << 10, 16 << 10, 20 << 10] {
                let fs = healthy.kill_image();
                let file_len = fs.read_file(Dir::Root, name).unwrap().len() as u64;
                fs.zero(Dir::Root, name, BATCHES_OFFSET..file_len.min(BATCHES_OFFSET + len));
                run(&fs, RepairOptions::default().for_group(key)).unwrap();
                let log = log_of(&open(&fs), key);
                for index in log.first_log_index().max(6)..log.next_log_index() {
                    assert_ne!(log.at(index).unwrap().payload, "old", "{key:?} {name} {len}");
                }
            }
        }
    }
}

#[test]
fn a_group_whose_key_is_lost_is_dropped_only_with_consent() {
    for has_snapshot in [false, true] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(shared(&fs), options()).unwrap();
        let mut known = groups.add(7).unwrap();
        known.append_commands(1, ["x"]).unwrap();
        known.rotate_now().unwrap();
        let start = known.wal().writer().stream.offsets().end();
        let mut log = groups.add(8).unwrap();
        log.save_vote(1, 1).unwrap();
        let end = log.wal().writer().stream.offsets().end();
        for _ in 0..8 {
            log.append_commands(1, [vec![1; 1500]]).unwrap();
            log.sync().unwrap();
        }
        if has_snapshot {
            mark_snapshot(&mut log, 2);
        }
        let replica = fs.kill_image();
        let fs = fs.kill_image();
        let newest = segments(&fs).pop().unwrap();
        fs.zero(Dir::Root, &newest, start..end);

        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        let refused = apply(&shared(&fs), &request, &ApplyOptions::default());
        let Err(RepairError::Refused(refusal)) = refused else { panic!("{refused:?}") };
        assert_eq!(refusal, Refusal::LossNotAccepted("0..".to_owned()));
        let planned = run(&fs, request.for_group(None)).unwrap().plan;
        assert!(planned.steps.contains(&Step::DropGroup(2)), "{:?}", planned.steps);
        assert_eq!(planned.replica_only_groups, [8]);
        let quarantined = fs.names(Dir::Quarantine);
        assert_eq!(quarantined.iter().any(|name| name.ends_with(".snap")), has_snapshot);
        assert!(fs.names(Dir::Snapshots).is_empty());
    }
}

#[test]
fn a_repair_continues_the_snapshot_of_lost_entries() {
    let (fs, mut log) = committed_up_to_4(1, 1);
    log.rotate_now().unwrap();
    log.append_commands(1, ["lost"; 4]).unwrap();
    mark_snapshot(&mut log, 8);
    log.close().unwrap();
    fs.zero(Dir::Root, &segments(&fs).pop().unwrap(), 0..BATCHES_OFFSET);
    let planned = run(&fs, RepairOptions::default().for_group(None)).unwrap().plan;
    assert_eq!(planned.after, Some((9, 9)));
    assert!(planned.steps.contains(&Step::FallBack(Some(EntryId::new(8, 1)))));
}

/// No batch is lost, so the log shows that it never marked the file.
#[test]
fn a_repair_quarantines_an_unmarked_snapshot_of_dropped_entries() {
    let (fs, mut log) = committed_up_to_4(1, 1);
    log.append_commands(1, ["corrupt", "b", "c", "d"]).unwrap();
    let _unmarked = log.snapshots().begin(EntryId::new(8, 1), b"").unwrap().commit().unwrap();
    log.close().unwrap();
    let bytes = fs.read_file(Dir::Root, FILE).unwrap();
    let offset = bytes.windows(7).position(|window| window == b"corrupt").unwrap();
    fs.flip_bit(Dir::Root, FILE, offset as u64, 0);
    let planned = run(&fs, RepairOptions::default().for_group(None)).unwrap().plan;
    assert_eq!(planned.after, Some((1, 5)));
    assert!(fs.names(Dir::Snapshots).is_empty());
    assert!(fs.names(Dir::Quarantine).contains(&crate::layout::snapshot_name(8, 1)));
}

#[test]
fn an_empty_log_that_starts_at_index_0_has_no_entry_to_lose() {
    let fs = SimFs::new(1);
    Log::create_on(shared(&fs), options().first_index(0)).unwrap().close().unwrap();
    let request = RepairOptions::default().for_group(None);
    let planned = request.recover(&fs, &shared(&SimFs::new(2)), &options()).unwrap().plan;
    assert_eq!((planned.loss, planned.maybe_lost), (None, None));
}
