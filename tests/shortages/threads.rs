//! Fails the start of each thread that a Raft node needs between its repair and its return to the
//! cluster. `Node::start` has returned by then, so only the node itself can retry.

#![expect(unsafe_code, reason = "the definition of a C function")]

use std::{
    ffi::{c_int, c_void},
    fs,
    io::{self, Read, Write},
    net::TcpListener,
    ops::ControlFlow,
    path::Path,
    sync::{Mutex, mpsc::channel},
    thread,
    time::{Duration, Instant},
};

use hardlog::{
    fs::DiskFs,
    inspect::{self, DumpOptions, Row},
    layout::segment_name,
};
use hardlog_raft::{
    Bytes, Command, FrozenSnapshot, Node, NodeConfig, StateMachine, types::RepairConfig,
};

/// The threads that Raft threads may still start before one fails. `None` after that failure.
static STARTS_LEFT: Mutex<Option<usize>> = Mutex::new(None);

type Pointer = *mut c_void;

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    id: Pointer,
    attributes: Pointer,
    run: Pointer,
    argument: Pointer,
) -> c_int {
    type Function = unsafe extern "C" fn(Pointer, Pointer, Pointer, Pointer) -> c_int;
    if thread::current().name() == Some("raft") {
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
    inspect::dump(&DiskFs::new(dir), &DumpOptions::default(), &mut |row| {
        if let Row::Entry(entry) = row {
            places.push((entry.segment, entry.offset));
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    let (segment, offset) = places[places.len() - 3];
    let path = dir.join(segment_name(segment));
    let mut bytes = fs::read(&path).unwrap();
    bytes[usize::try_from(offset).unwrap() + 17] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Repairs a node, and fails one thread after `count` others. Returns false if it needs no more.
fn repair_with_failure_after(count: usize) -> bool {
    let dir = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let listeners = [1, 2].map(|id| (id, TcpListener::bind("127.0.0.1:0").unwrap()));
    let start = |(id, listener): &(u64, TcpListener)| {
        let peers = listeners.iter().map(|(id, it)| (*id, it.local_addr().unwrap()));
        let mut config = NodeConfig::new(*id, 7, peers, dir.path().join(id.to_string()));
        config.listener = Some(listener.try_clone().unwrap());
        let builder = Node::builder(config.first_start(true)).repair(RepairConfig::default());
        builder.start(Stateless).unwrap()
    };
    let [node, peer] = listeners.each_ref().map(start);
    (0..6).for_each(|_| commit([&node, &peer]));
    node.shutdown().unwrap();
    corrupt_batch_header(&dir.path().join("1"));
    *STARTS_LEFT.lock().unwrap() = Some(count);
    let node = start(&listeners[0]);
    commit([&node, &peer]);
    node.shutdown().unwrap();
    STARTS_LEFT.lock().unwrap().take().is_none()
}

#[test]
fn a_repaired_node_rejoins_after_any_thread_fails_to_start() {
    let mut counts = (0..).step_by(hardlog_effort::budget(6, 1));
    let needed = counts.find(|&count| !repair_with_failure_after(count)).unwrap();
    // Two transports, the log and the node's workers.
    assert!(needed >= 12, "only {needed} threads were started");
}
