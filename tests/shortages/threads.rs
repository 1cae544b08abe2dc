//! Fails the start of each thread that a Raft node needs between its repair and its return to the
//! cluster, and of those after its rejection. `Node::start` has returned by then, so only the node
//! itself can retry. Also fails the start of the log's sync thread.

#![expect(unsafe_code, reason = "the definition of a C function")]

use std::{
    collections::BTreeMap,
    ffi::{c_int, c_void},
    io::{self, Read, Write},
    net::TcpListener,
    ops::ControlFlow,
    path::Path,
    sync::{Mutex, mpsc::channel},
    thread,
    time::{Duration, Instant},
};

use hardlog::{
    Class, Log, Options,
    fs::DiskFs,
    internal::{self, DumpOptions, DumpRow as Row, layout::segment_name, slots::NUMBERS_SLOT},
};
use hardlog_effort::files::flip;
use hardlog_raft::{
    Bytes, Command, FrozenSnapshot, Handle, Node, NodeConfig, StateMachine, types::RepairConfig,
};

/// The threads that Raft threads may still start before one fails. `None` after that failure.
static STARTS_LEFT: Mutex<Option<usize>> = Mutex::new(None);
/// Once this node has been rejected, Raft threads fail to start the given number of threads.
static AFTER_REJECTION: Mutex<Option<(Handle, usize)>> = Mutex::new(None);
/// Held by each test, because they share the state above.
static ONE_TEST: Mutex<()> = Mutex::new(());

/// A thread with this name can start no other.
const WITHOUT_THREADS: &str = "without threads";

type Pointer = *mut c_void;

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    id: Pointer,
    attributes: Pointer,
    run: Pointer,
    argument: Pointer,
) -> c_int {
    type Function = unsafe extern "C" fn(Pointer, Pointer, Pointer, Pointer) -> c_int;
    if thread::current().name() == Some(WITHOUT_THREADS) {
        return libc::EAGAIN;
    }
    if thread::current().name() == Some("raft") {
        if let Some((node, left @ 1..)) = &mut *AFTER_REJECTION.lock().unwrap()
            && node.status().disowned_by.is_some()
        {
            *left -= 1;
            return libc::EAGAIN;
        }
        let mut left = STARTS_LEFT.lock().unwrap();
        match left.take() {
            Some(0) => return libc::EAGAIN,
            count => *left = count.map(|count| count - 1),
        }
    }
    // SAFETY: the name ends with a null byte.
    let address = unsafe { libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr()) };
    assert!(!address.is_null());
    // SAFETY: the original takes four pointers.
    let original = unsafe { std::mem::transmute::<Pointer, Function>(address) };
    // SAFETY: the caller meets the requirements of the original.
    unsafe { original(id, attributes, run, argument) }
}

struct Stateless;

impl StateMachine for Stateless {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        vec![Bytes::new(); commands.len()]
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Self)
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl FrozenSnapshot for Stateless {
    fn write_to(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

fn listen() -> BTreeMap<u64, TcpListener> {
    (1..=2).map(|id| (id, TcpListener::bind("127.0.0.1:0").unwrap())).collect()
}

fn start(id: u64, listeners: &BTreeMap<u64, TcpListener>, parent: &Path) -> Node {
    let peers = listeners.iter().map(|(id, it)| (*id, it.local_addr().unwrap()));
    let mut config = NodeConfig::new(id, 7, peers, parent.join(id.to_string()));
    config.listener = Some(listeners[&id].try_clone().unwrap());
    let is_new = !config.dir.exists();
    let builder = Node::builder(config.first_start(is_new)).repair(RepairConfig::default());
    builder.start(Stateless).unwrap()
}

/// Commits a command, which takes both nodes.
fn commit(nodes: [&Node; 2]) {
    let deadline = Instant::now() + Duration::from_secs(60);
    for node in nodes.iter().cycle() {
        let (sender, reply) = channel();
        node.handle().propose(Bytes::from("command"), move |result| drop(sender.send(result)));
        if reply.recv().unwrap().is_ok() {
            return;
        }
        let status = node.handle().status();
        assert!(status.error.is_none() && Instant::now() < deadline, "{status:?}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Corrupts the header of the batch with the third last entry.
fn corrupt_batch_header(dir: &Path) {
    let mut places = Vec::new();
    internal::dump(&DiskFs::new(dir), &DumpOptions::default(), &mut |row| {
        if let Row::Entry(entry) = row {
            places.push((entry.segment, entry.offset));
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    let (segment, offset) = places[places.len() - 3];
    flip(&dir.join(segment_name(segment)), offset + 17);
}

/// Makes the node in `dir` recall a higher rollback counter than node 1 has ever sent.
fn raise_received_counter(dir: &Path) {
    let (mut log, _) = Log::open(dir, Options::new()).unwrap();
    // The floor, and one row: the peer, the node's own counter and the received one.
    let value = [0, 1, 1 << 40, 1 << 40].map(u64::to_le_bytes).concat();
    log.save_meta(NUMBERS_SLOT, Class::Promise, &value).unwrap();
    log.close().unwrap();
}

/// Repairs a node, and fails one thread after `count` others. Returns false if it needs no more.
fn repair_with_failure_after(count: usize) -> bool {
    let dir = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let listeners = listen();
    let [node, peer] = [1, 2].map(|id| start(id, &listeners, dir.path()));
    (0..6).for_each(|_| commit([&node, &peer]));
    node.shutdown().unwrap();
    corrupt_batch_header(&dir.path().join("1"));
    *STARTS_LEFT.lock().unwrap() = Some(count);
    let node = start(1, &listeners, dir.path());
    commit([&node, &peer]);
    node.shutdown().unwrap();
    STARTS_LEFT.lock().unwrap().take().is_none()
}

#[test]
fn a_repaired_node_rejoins_after_any_thread_fails_to_start() {
    let _alone = ONE_TEST.lock();
    let mut counts = (0..).step_by(hardlog_effort::budget(6, 1));
    let needed = counts.find(|&count| !repair_with_failure_after(count)).unwrap();
    // Two transports, the log and the node's workers.
    assert!(needed >= 12, "only {needed} threads were started");
}

#[test]
fn a_rejected_node_retries_after_a_thread_fails_to_start() {
    let _alone = ONE_TEST.lock();
    let dir = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let listeners = listen();
    let nodes = [1, 2].map(|id| start(id, &listeners, dir.path()));
    // Only a peer with committed entries can make a node leave Raft.
    (0..6).for_each(|_| commit(nodes.each_ref()));
    drop(nodes);
    raise_received_counter(&dir.path().join("2"));
    let node = start(1, &listeners, dir.path());
    // One attempt to start the transport fails twice, so only a retry causes the third failure.
    *AFTER_REJECTION.lock().unwrap() = Some((node.handle(), 3));
    let _peer = start(2, &listeners, dir.path());
    let deadline = Instant::now() + Duration::from_secs(60);
    while AFTER_REJECTION.lock().unwrap().take_if(|(_, left)| *left == 0).is_none() {
        let status = node.handle().status();
        assert!(status.error.is_none() && Instant::now() < deadline, "{status:?}");
        thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(node.handle().status().error, None);
}

#[test]
fn a_callback_runs_on_another_thread_although_none_can_be_started() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::create(dir.path().join("log"), Options::new()).unwrap();
    let notify_twice = move || {
        let (ticket, syncer) = (log.append_commands(1, ["command"]).unwrap(), log.syncer());
        let notify = || {
            let (sender, outcome) = channel();
            syncer.notify(ticket, move |result| drop(sender.send((result, thread::current()))));
            let (result, thread) = outcome.recv_timeout(Duration::from_mins(1)).unwrap();
            result.unwrap();
            assert_ne!(thread.id(), thread::current().id());
        };
        notify();
        drop(log);
        notify();
    };
    thread::Builder::new()
        .name(WITHOUT_THREADS.into())
        .spawn(notify_twice)
        .unwrap()
        .join()
        .unwrap();
}
