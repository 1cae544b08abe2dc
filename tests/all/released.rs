//! Programs written against the first release, which must still compile and behave the same.
//!
//! Only add to this code. If it stops compiling, so will users' programs: restore the old name as
//! an alias. `compat` covers the on-disk formats of each release.

mod names;
mod raft_names;

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::TcpListener,
    path::Path,
    sync::{Arc, mpsc},
    time::Duration,
};

use bytes::Bytes;
use hardlog::{
    Batch, Class, Entries, Entry, EntryId, Error, HardState, Index, Log, LogReader, OnDamage,
    Options, ReadMode, RecoveryReport, Result, SnapshotMark, SnapshotStore, Syncer, Term, Ticket,
    fs::disk::DiskFs,
};
use hardlog_raft::{
    Command, Config, FrozenSnapshot, Handle, Node, NodeConfig, ProposeError, RoleName,
    StateMachine, trace::Tracer,
};

#[test]
fn a_program_of_the_first_release_keeps_its_log() -> Result<()> {
    let dir = tempfile::tempdir().expect("a temporary directory should be created");
    let dir = dir.path().join("log");
    let options = Options::new()
        .segment_size(1 << 20)
        .batch_max(256 << 10)
        .write_window(256 << 10)
        .recent_max(1 << 20)
        .snapshot_chunk(64 << 10)
        .snapshots_kept(1)
        .scrub_rate(0)
        .reuse_files(1)
        .idle_marker(Duration::from_millis(50))
        .read_mode(ReadMode::Mapped)
        .on_damage(OnDamage::Refuse)
        .background(true)
        .first_index(1);
    let mut log = Log::create(&dir, options.clone())?;
    let _: Ticket = log.append(&[Entry::new(1, 1, "a"), Entry::new(2, 1, "b")])?;
    log.trim_tail(2)?;
    log.save_hard_state(HardState { term: 2, vote: Some(3), commit: 1 })?;
    log.save_meta(7, Class::Promise, b"slot")?;
    let mut batch = Batch::new();
    batch
        .hard_state(HardState { term: 2, vote: Some(3), commit: 1 })
        .truncate_from(2)
        .append((2..6).map(|index| Entry::new(index, 2, format!("entry {index}"))))
        .meta(8, Class::Ordered, "other");
    let ticket = log.try_write(&batch).or_else(|_| log.write(&batch))?;
    let syncer: Syncer = log.syncer();
    let (sender, receiver) = mpsc::channel();
    syncer.notify(ticket, move |result| {
        sender.send(result.is_ok()).expect("the receiver should still exist")
    });
    syncer.wait(ticket)?;
    assert!(receiver.recv().expect("the callback should run") && log.durable() >= ticket);

    let store: SnapshotStore = log.snapshots();
    let id: EntryId = log.id_at(3)?;
    let mut writer = store.begin(id, b"about it")?;
    writer.write_all(b"the state").expect("the snapshot write should succeed");
    let mark: SnapshotMark = writer.commit()?;
    let mut batch = Batch::new();
    log.write(batch.snapshot_mark(mark).trim_before(3))?;
    log.trim_prefix(4)?;
    log.reclaim()?;
    log.sync()?;
    log.close()?;

    let (log, report): (Log, RecoveryReport) = Log::open(&dir, options)?;
    assert_eq!((report.maybe_lost, log.maybe_lost()), (None, None));
    let reader: LogReader = log.reader();
    let window: (Index, Option<Index>) = (reader.first_log_index(), reader.last_log_index());
    assert_eq!((window, reader.prev_id()), ((4, Some(5)), Some(EntryId::new(3, 2))));
    let entries: Entries = reader.entries(4..log.next_log_index(), u64::MAX);
    let entries = entries.map(|entry| entry.map(|entry| entry.payload)).collect::<Result<Vec<_>>>();
    assert_eq!(entries?, ["entry 4", "entry 5"]);
    assert!(matches!(log.at(3), Err(Error::Trimmed { first: 4, .. })));
    let term: Term = log.term_at(3)?;
    assert_eq!((term, log.hard_state().vote), (2, Some(3)));
    assert_eq!((log.meta(7), log.meta(8)), (Some("slot".into()), Some("other".into())));
    let mut state = String::new();
    log.snapshots().open(id)?.read_to_string(&mut state).expect("the snapshot should be readable");
    assert_eq!((state.as_str(), log.snapshot_mark()), ("the state", Some(mark)));
    log.close()?;
    tools(&dir);
    Ok(())
}

/// Uses the inspection and repair API.
fn tools(dir: &Path) {
    use hardlog::{inspect, repair};

    let fs = Arc::new(DiskFs::new(dir));
    let plan = repair::plan(&*fs, &repair::Ask::default()).expect("the log should be readable");
    assert_eq!(plan.loss, None);
    let report = inspect::verify(&*fs, inspect::VerifyOptions::default(), &mut |_| {})
        .expect("the log should be readable");
    assert!(matches!(report.outcome(), inspect::Outcome::Clean | inspect::Outcome::Heals));
}

/// Adds up the lengths of its commands.
struct Sum(u64);

impl StateMachine for Sum {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let mut add = |command: &Command| {
            self.0 += command.data.len() as u64;
            Bytes::from(self.0.to_string())
        };
        commands.iter().map(&mut add).collect()
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Frozen(self.0))
    }

    fn restore(&mut self, from: &mut dyn Read) -> std::io::Result<()> {
        let mut text = String::new();
        from.read_to_string(&mut text)?;
        self.0 = text.parse().map_err(std::io::Error::other)?;
        Ok(())
    }
}

struct Frozen(u64);

impl FrozenSnapshot for Frozen {
    fn write_to(&self, to: &mut dyn Write) -> std::io::Result<()> {
        write!(to, "{}", self.0)
    }
}

#[test]
fn a_service_of_the_first_release_continues_after_a_restart() {
    // A node whose disk stalls fails its proposals and reports itself as a follower.
    let dir = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir())
        .expect("a temporary directory should be created");
    for wanted in ["5", "10"] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a loopback port should be free");
        let address = listener.local_addr().expect("the listener should have an address");
        let config = NodeConfig {
            id: 1,
            cluster: 42,
            peers: BTreeMap::from([(1, address)]),
            dir: dir.path().join("node"),
            raft: Config { tick: Duration::from_millis(10), ..Config::default() },
            log: Options::new().create_if_missing(true),
            snapshot_every_bytes: 1 << 20,
            keep_behind: 100,
            listener: Some(listener),
            tracer: Tracer::off(),
            security: None,
        };
        let node = Node::start(config, Sum(0)).expect("the node should start");
        let handle: Handle = node.handle();
        let answer = loop {
            let (sender, receiver) = mpsc::channel();
            handle.propose(Bytes::from_static(b"12345"), move |result| {
                sender.send(result).expect("the receiver should still exist");
            });
            match receiver.recv().expect("the callback should run") {
                Err(ProposeError::NotLeader { .. }) => std::thread::sleep(Duration::from_millis(5)),
                answer => break answer.expect("the command should be committed"),
            }
        };
        assert_eq!(answer, wanted);
        assert_eq!(handle.status().role, RoleName::Leader);
        node.shutdown().expect("the node should shut down cleanly");
    }
}
