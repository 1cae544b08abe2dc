//! A cluster of one node of hardlog-raft, which takes no snapshots.

use std::{
    io::{self, Read, Write},
    net::TcpListener,
    path::Path,
    sync::mpsc::{Sender, channel},
    thread,
    time::Duration,
};

use bytes::Bytes;
use hardlog::{Log, Options};
use hardlog_raft::{
    Command, Config, FrozenSnapshot, Node, NodeConfig, RoleName, StateMachine, trace::Tracer,
};

use crate::{BATCH_LEN, Operation, Result, command, ranges};

/// Reports how many commands it has applied.
struct Counter(Sender<usize>);

struct NoState;

impl StateMachine for Counter {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let _ = self.0.send(commands.len());
        vec![Bytes::new(); commands.len()]
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(NoState)
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl FrozenSnapshot for NoState {
    fn write_to(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn node(operation: Operation, dir: &Path, count: u64) -> Result {
    if operation == Operation::Write {
        Log::create(dir, Options::new())?.close()?;
    }
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let config = NodeConfig {
        id: 1,
        cluster: 1,
        peers: [(1, listener.local_addr()?)].into(),
        dir: dir.to_owned(),
        raft: Config::production(),
        log: Options::new(),
        snapshot_every_bytes: u64::MAX,
        keep_behind: 10_000,
        listener: Some(listener),
        security: None,
        tracer: Tracer::off(),
    };
    let (sender, applied) = channel();
    let node = Node::start(config, Counter(sender))?;
    let handle = node.handle();
    let await_applied = |mut left: u64| -> Result {
        while left > 0 {
            left -= applied.recv_timeout(Duration::from_secs(60))? as u64;
        }
        Ok(())
    };
    match operation {
        Operation::Write => {
            while handle.status().role != RoleName::Leader {
                thread::sleep(Duration::from_millis(10));
            }
            for range in ranges(count, BATCH_LEN) {
                range.clone().for_each(|_| handle.propose(command().into(), drop));
                await_applied(range.end - range.start)?;
            }
        }
        Operation::Open => {}
        Operation::Read => await_applied(count)?,
    }
    Ok(node.shutdown()?)
}
