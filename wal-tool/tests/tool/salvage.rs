//! A repair of the only copy loses no more than the damage.

use std::{fs, path::Path};

use hardlog::{Batch, Class, DataLoss, EntryId, Groups, Log, Options};
use hardlog_effort::{
    files::{copy_dir, newest, tree},
    payloads::Payloads,
};
use hardlog_raft_engine::{
    Config, Engine, LogBatch, MessageExt, ReadableSize, Resolution, ValueCodec,
};

use crate::{
    code,
    drills::{apply, output_of, set_up},
    keys::succeed,
    text, tool,
};

/// How the batch with a payload is damaged.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    FlippedBit,
    /// The page in which the payload starts.
    ZeroedPage,
}

pub(crate) fn options() -> Options {
    Options::new().segment_size(4 << 20).background(false)
}

pub(crate) fn payload(index: u64) -> String {
    format!("<{index:.>498}>")
}

/// Damages the first copy of `stored` in the segments of `dir`.
pub(crate) fn damage(dir: &Path, stored: &str, fault: Fault) {
    let segments = tree(dir).into_iter().filter(|it| it.0.extension().is_some_and(|e| e == "wal"));
    for (path, mut bytes) in segments {
        let found = bytes.windows(stored.len()).position(|part| part == stored.as_bytes());
        let Some(at) = found else { continue };
        match fault {
            Fault::FlippedBit => bytes[at + 9] ^= 1,
            Fault::ZeroedPage => bytes[at / 4096 * 4096..][..4096].fill(0),
        }
        return fs::write(path, bytes).expect("write the segment");
    }
    panic!("no segment has {stored}");
}

/// Appends the entries up to `last`, each in its own batch.
pub(crate) fn append(log: &mut Log, term: u64, last: u64) {
    for index in log.next_log_index()..=last {
        log.append_commands(term, [payload(index)]).expect("append the entry");
    }
    log.sync().expect("sync the log");
}

/// Creates `n1`, whose default log or group `key` is written by `write`.
fn written(key: Option<u64>, write: impl Fn(&mut Log)) -> tempfile::TempDir {
    let home = set_up(&[]);
    let groups = Groups::create(home.path().join("n1"), options()).expect("create the log");
    write(&mut key.map_or_else(|| groups.default_log(), |key| groups.add(key)).expect("get it"));
    groups.close().expect("close cleanly");
    home
}

/// Opens a log, and checks that it has the payloads that [`append`] wrote.
fn open(dir: &Path, key: Option<u64>) -> Log {
    let (groups, _) = Groups::open(dir, options()).expect("open the log");
    let log = key.map_or_else(|| groups.default_log(), |key| groups.get(key)).expect("get it");
    for index in log.first_log_index()..log.next_log_index() {
        assert_eq!(log.at(index).expect("read the entry").payload, payload(index));
    }
    log
}

fn selector(key: Option<u64>) -> String {
    key.map_or(String::new(), |key| format!(" --group {key}"))
}

#[test]
fn a_log_without_terms_is_cut_back_to_the_damaged_batch() {
    for key in [None, Some(7)] {
        let home = written(key, |log| append(log, 0, 200));
        let home = home.path();
        damage(&home.join("n1"), &payload(190), Fault::ZeroedPage);
        tool(home, &format!("recover n1{} --output NEW", selector(key)));
        apply(home, &format!("repair n1{}", selector(key)));
        for (dir, key, loss) in [("NEW", None, DataLoss::Vote), ("n1", key, DataLoss::SyncedData)] {
            let log = open(&home.join(dir), key);
            assert!((182..=190).contains(&log.next_log_index()), "{key:?}: {log:?}");
            assert_eq!((log.data_loss(), log.maybe_lost()), (Some(loss), Some(1)));
        }
    }
}

/// No later entry or commit index confirms those of the first leader.
#[test]
fn a_log_is_cut_back_to_a_lost_change_of_leader() {
    for key in [None, Some(7)] {
        let home = written(key, |log| {
            log.save_vote(1, 1).expect("save the vote");
            append(log, 1, 100);
            log.save_meta(9, Class::Ordered, b"before").expect("save the slot");
            log.save_vote(2, 1).expect("save the vote");
            append(log, 2, 200);
            log.save_meta(9, Class::Ordered, b"after").expect("save the slot");
        });
        damage(&home.path().join("n1"), &payload(101), Fault::ZeroedPage);
        let printed = apply(home.path(), &format!("repair n1{}", selector(key)));
        assert!(printed.contains("keep entries 1..100 as uncommitted"), "{printed}");
        let log = open(&home.path().join("n1"), key);
        assert_eq!((log.next_log_index(), log.maybe_lost()), (101, Some(1)));
        assert_eq!((log.hard_state().term, log.meta(9)), (2, Some("before".into())));
    }
}

#[test]
fn entries_that_a_lost_batch_has_replaced_are_neither_continued_nor_committed() {
    let replaced = |index| hardlog::Entry::new(index, 0, payload(1000 + index));
    let home = written(None, |log| {
        append(log, 0, 20);
        log.save_commit(5).expect("commit");
        // The second entry fills the page in which the next batch starts.
        let padded = hardlog::Entry::new(20, 0, vec![1; 5000]);
        log.write(Batch::new().trim_tail(19).append([replaced(19), padded])).expect("write");
        append(log, 0, 30);
        log.save_commit(30).expect("commit");
    });
    let dir = home.path().join("n1");
    damage(&dir, &payload(1019), Fault::ZeroedPage);
    apply(home.path(), "repair n1");
    let log = open(&dir, None);
    assert!((12..=21).contains(&log.next_log_index()), "{log:?}");
    assert!(log.hard_state().commit <= 5 && log.data_loss() >= Some(DataLoss::SyncedData));
}

#[test]
fn the_plan_offers_a_trim_that_keeps_the_entries_after_the_damage() {
    for (key, term) in [(None, 0), (None, 1), (Some(7), 0), (Some(7), 1)] {
        for fault in [Fault::FlippedBit, Fault::ZeroedPage] {
            let home = written(key, |log| {
                log.save_vote(term, 1).expect("save the vote");
                append(log, term, 200);
            });
            let home = home.path();
            damage(&home.join("n1"), &payload(50), fault);
            let plan = text(&tool(home, &format!("repair n1{}", selector(key))).stdout);
            let trim = plan.lines().find_map(|line| line.trim().strip_prefix("wal-tool trim"));
            apply(home, &format!("trim{}", trim.unwrap_or_else(|| panic!("{plan}"))));
            let log = open(&home.join("n1"), key);
            let first = log.first_log_index();
            assert!((51..=61).contains(&first) && log.next_log_index() == 201, "{log:?}");
            assert_eq!(log.id_at(first - 1).ok(), Some(EntryId::new(first - 1, term)));
        }
    }
}

#[test]
fn a_trim_that_leaves_the_damage_or_needs_a_lost_id_is_refused() {
    let home = written(None, |log| {
        append(log, 1, 200);
        log.save_commit(200).expect("commit");
    });
    damage(&home.path().join("n1"), &payload(50), Fault::ZeroedPage);
    for (before, why) in [(20, "repair it first"), (51, "is lost")] {
        let refused = tool(home.path(), &format!("trim n1 --before {before}"));
        assert!(code(&refused) == 6 && text(&refused.stderr).contains(why), "{refused:?}");
    }
}

#[test]
fn one_plan_cuts_all_damaged_groups() {
    let home = set_up(&[]);
    let (home, dir) = (home.path(), home.path().join("n1"));
    let groups = Groups::create(&dir, options()).expect("create the log");
    let mut logs = groups.add_all(1..=7).expect("add the groups");
    for last in 1..=20 {
        logs.iter_mut().for_each(|log| append(log, 1, last));
    }
    drop(logs);
    groups.close().expect("close cleanly");
    // Each call damages the next group's copy.
    (0..6).for_each(|_| damage(&dir, &payload(10), Fault::FlippedBit));

    assert!(text(&tool(home, "verify n1").stdout).contains("    wal-tool repair n1\n"));
    let plan = text(&tool(home, "repair n1").stdout);
    assert!(plan.contains("LOST  6 groups (1..6)") && plan.contains("-loss 0..\n"), "{plan}");
    apply(home, "repair n1");
    for key in 1..=7 {
        let log = open(&dir, Some(key));
        let expected = if key < 7 { (10, Some(DataLoss::SyncedData)) } else { (21, None) };
        assert_eq!((log.next_log_index(), log.data_loss()), expected);
    }
}

#[test]
fn one_plan_cuts_the_groups_of_a_directory_that_does_not_open() {
    let home = set_up(&[]);
    let (home, dir) = (home.path(), home.path().join("n1"));
    let groups = Groups::create(&dir, options()).expect("create the log");
    let mut logs = groups.add_all(1..=4).expect("add the groups");
    for last in 1..=20 {
        // The other groups stop in the damaged page, so nothing shows whose its batches were.
        logs.iter_mut().take(if last > 10 { 2 } else { 4 }).for_each(|log| append(log, 0, last));
    }
    let disk = tree(&dir);
    drop((logs, groups));
    for (path, bytes) in disk.into_iter().filter(|(path, _)| !path.is_dir()) {
        fs::write(path, bytes).expect("undo the close");
    }
    damage(&dir, &payload(10), Fault::ZeroedPage);
    assert!(Groups::open(&dir, options()).is_err());
    apply(home, "repair n1");
    assert!(code(&tool(home, "verify n1")) < 3);
    (1..=4).for_each(|key| assert!(open(&dir, Some(key)).next_log_index() >= 8));
}

#[test]
fn no_advice_cuts_the_key_values_of_a_region() {
    let home = set_up(&[]);
    let (home, dir) = (home.path(), home.path().join("n1"));
    let mut config = Config { dir: dir.to_string_lossy().into_owned(), ..Config::default() };
    config.batch_compression_threshold = ReadableSize(0);
    let engine = Engine::open(config.clone()).expect("open the engine");
    for (key, value) in (0..50).map(|key| (key, u64::from(key))).chain([(5, 500)]) {
        let mut batch = LogBatch::default();
        batch.put(7, vec![key], payload(value).into()).expect("add the put");
        engine.write(&mut batch, true).expect("write the batch");
    }
    drop(engine);
    damage(&dir, &payload(5), Fault::FlippedBit);

    let advice = text(&tool(home, "verify n1").stdout);
    assert!(advice.contains("    hardlog-resolve n1\n"), "{advice}");
    apply(home, "repair n1");
    let engine = Engine::open(config).expect("open the engine");
    for key in 0..50 {
        let expected = payload(if key == 5 { 500 } else { key.into() });
        assert_eq!(engine.get(7, &[key]), Some(expected.into()));
    }
}

#[test]
fn a_repair_keeps_the_key_values_after_a_lost_batch() {
    let home = set_up(&[]);
    let (home, dir) = (home.path(), home.path().join("n1"));
    let mut config = Config { dir: dir.to_string_lossy().into_owned(), ..Config::default() };
    config.batch_compression_threshold = ReadableSize(0);
    let engine = Engine::open(config.clone()).expect("open the engine");
    for key in 0..100 {
        let mut batch = LogBatch::default();
        batch.put(7, vec![key], payload(key.into()).into()).expect("add the put");
        engine.write(&mut batch, true).expect("write the batch");
    }
    drop(engine);
    damage(&dir, &payload(50), Fault::ZeroedPage);
    let engine = follow_advice(home, &config);
    // A page holds fewer than ten batches.
    for key in (0..40).chain(60..100) {
        assert_eq!(engine.get(7, &[key]), Some(payload(key.into()).into()));
    }
    assert_eq!(engine.get(7, &[50]), None);
}

/// Follows the advice for the only copy `n1` of hardlog-raft-engine, but discards no region.
fn follow_advice(home: &Path, config: &Config) -> Engine {
    for _ in 0..4 {
        let advice = text(&tool(home, "verify n1").stdout);
        let repair = advice.lines().find_map(|line| line.strip_prefix("    wal-tool repair"));
        if let Some(arguments) = repair.filter(|_| !advice.contains("can start as it is")) {
            apply(home, &format!("repair{arguments}"));
        } else if advice.contains("only copy") && advice.contains("hardlog-resolve") {
            let accepted = Resolution { accepts_loss: true, ..Resolution::default() };
            Engine::resolve(config.clone(), config.to_options(), &accepted).expect(&advice);
        } else {
            break;
        }
    }
    Engine::open(config.clone()).expect("open the engine")
}

#[test]
fn the_advice_keeps_the_keys_and_entries_of_a_region_before_any_damage() {
    struct Text;
    impl ValueCodec<(u64, String)> for Text {
        fn encode_to(entry: &(u64, String), buf: &mut Vec<u8>) -> hardlog_raft_engine::Result<()> {
            buf.extend(entry.1.as_bytes());
            Ok(())
        }

        fn decode(_: &[u8]) -> hardlog_raft_engine::Result<(u64, String)> {
            unreachable!("the test reads no entry")
        }
    }
    impl MessageExt<Self> for Text {
        type Entry = (u64, String);

        fn index(entry: &Self::Entry) -> u64 {
            entry.0
        }
    }
    for (fault, at) in
        [Fault::ZeroedPage, Fault::FlippedBit].map(|it| [(it, 20), (it, 39)]).concat()
    {
        let home = set_up(&[]);
        let (home, dir) = (home.path(), home.path().join("n1"));
        let config = Config { dir: dir.to_string_lossy().into_owned(), ..Config::default() };
        let engine = Engine::open(config.clone()).expect("open the engine");
        let value = |index: u64| Payloads::new(1).incompressible(index, 300).to_vec();
        for index in 1..=40_u64 {
            let mut batch = LogBatch::default();
            let entry = (index, format!("entry {index:02} {}", payload(index)));
            batch.add_entries_with::<Text, Text>(7, &[entry]).expect("add the entry");
            batch.put(7, index.to_string().into(), value(index)).expect("add the put");
            engine.write(&mut batch, false).expect("write the batch");
        }
        drop(engine);
        damage(&dir, &format!("entry {at}"), fault);
        let engine = follow_advice(home, &config);
        // A page holds fewer than ten batches.
        let kept = at - 10;
        assert!(engine.last_index(7) >= Some(kept), "{fault:?} at {at}");
        for index in 1..=kept {
            assert_eq!(engine.get(7, index.to_string().as_bytes()), Some(value(index)));
        }
    }
}

#[test]
fn a_damaged_backup_is_restored_before_it_is_repaired() {
    let home = written(None, |log| append(log, 1, 100));
    let home = home.path();
    damage(&home.join("n1"), &payload(80), Fault::FlippedBit);
    assert_eq!(code(&tool(home, "backup n1 saved")), 3);
    assert!(
        text(&tool(home, "verify saved").stdout).contains("    wal-tool restore saved NEW-DIR")
    );
    let before = tree(&home.join("saved"));
    for command in ["repair saved/log", "repair saved/log --apply --plan-digest 0123456789abcdef"] {
        let refused = tool(home, command);
        assert_eq!(code(&refused), 6, "{refused:?}");
        assert!(text(&refused.stderr).contains("part of a backup"), "{refused:?}");
    }
    assert!(tree(&home.join("saved")) == before);
}

/// The adapter resets a new log to index 0, and then appends the first membership.
#[test]
fn entry_zero_of_openraft_is_restored_or_reported_as_lost() {
    [false, true].into_iter().for_each(check_entry_zero);
}

fn check_entry_zero(is_marked: bool) {
    let write = |log: &mut Log| {
        log.write(Batch::new().reset(0, None)).expect("reset the log");
        append(log, 0, 0);
        // Entry 1 starts in another page.
        log.save_meta(3, Class::Ordered, &[0; 4000]).expect("save the slot");
        log.save_meta(1, Class::Promise, &[1, 1, 1]).expect("save the vote");
        append(log, 1, 30);
        if is_marked {
            crate::openraft::mark(log);
        }
        let committed = [30, 1, 0].map(u64::to_le_bytes).concat();
        log.save_meta(2, Class::Ordered, &committed).expect("save the slot");
    };
    let (home, replica) = (written(None, write), written(None, write));
    let (home, dir) = (home.path(), home.path().join("n1"));
    fs::rename(replica.path().join("n1"), home.join("n2")).expect("move the replica");
    let dump = succeed(home, "dump n1 --kind reset --format ndjson");
    let row: serde_json::Value =
        serde_json::from_str(dump.lines().next().expect("a row")).expect("parse the JSON");
    let reset = usize::try_from(row["offset"].as_u64().expect("an offset")).expect("it is small");
    let path = dir.join(hardlog::internal::layout::segment_name(1));
    let mut bytes = fs::read(&path).expect("read the segment");
    bytes[reset..reset + 300].fill(0);
    fs::write(path, bytes).expect("write the segment");

    // Without the mark, only the replica shows that the log had an entry 0.
    assert_eq!(text(&tool(home, "repair n1").stdout).contains("LOST  entries 0..30"), is_marked);
    apply(home, "repair n1 --from-replica n2");
    let log = open(&dir, None);
    assert_eq!((log.first_log_index(), log.next_log_index()), (0, 31));
}

/// An open after a kill seals the segment before its last page, and copies the batches there.
#[test]
fn the_originals_make_up_for_the_copies_in_a_lost_segment() {
    for is_proven in [false, true] {
        let home = set_up(&[]);
        let (home, dir) = (home.path(), home.path().join("n1"));
        let mut log = Log::create(home.join("running"), options()).expect("create the log");
        // The open would replace a short segment.
        (3000..=3020).for_each(|last| append(&mut log, 1, last));
        if is_proven {
            log.marker_now().expect("write a marker");
        }
        copy_dir(&home.join("running"), &dir);
        // Its worker writes the index file, which shows that a newer segment existed.
        let (reopened, _) = Log::open(&dir, options().background(true)).expect("open the log");
        reopened.close().expect("close cleanly");
        fs::remove_file(newest(&dir, "wal")).expect("remove the segment");
        apply(home, "repair n1");
        let log = open(&dir, None);
        assert_eq!(log.last_log_index(), Some(3019 + u64::from(is_proven)));
        assert_eq!(log.data_loss(), Some(DataLoss::Vote));
    }
}

#[test]
fn the_advice_says_that_openraft_has_lost_its_members() {
    for (key, has_entries) in [(None, false), (Some(7), false), (None, true)] {
        let home = written(key, |log| {
            crate::openraft::mark(log);
            log.save_meta(1, Class::Promise, &[1, 1, 1]).expect("save the vote");
            append(log, 1, if has_entries { 30 } else { 0 });
            let committed = [30, 1, 0].map(u64::to_le_bytes).concat();
            log.save_meta(2, Class::Ordered, &committed).expect("save the slot");
        });
        let printed = output_of(home.path(), "verify n1");
        assert_eq!(printed.contains("neither entries nor a snapshot"), !has_entries, "{printed}");
    }
}
