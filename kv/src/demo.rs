//! The `demo` command: kills the leader during writes, later flips a bit in its log, and checks
//! that no acknowledged write is lost.
//!
//! It uses real processes ([`LocalCluster`]), SIGKILL and the real file system. It prints one line
//! per step with the elapsed time, and returns an error if an acknowledged write is missing.

mod corrupt;
mod tear;
mod writer;

use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::Path,
    time::{Duration, Instant},
};

use hardlog::{
    fs::DiskFs,
    inspect::{self, VerifyOptions},
    internal::printable,
};

use self::{
    corrupt::corrupt,
    tear::tear,
    writer::{Outcome, Writer},
};
use crate::{
    client::{Client, Connection},
    local::{LocalCluster, NodeOptions},
    resp::Reply,
};

/// The timeout for elections, catch-up and repair.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the demo in `dir`, or in a temporary directory that is removed on success.
///
/// # Errors
/// Fails if `dir` is not empty or any step fails. The directory is then kept.
pub fn run(dir: Option<&Path>, options: NodeOptions, out: &mut dyn Write) -> io::Result<()> {
    let temporary = std::env::temp_dir().join(format!("hardlog-demo-{}", std::process::id()));
    let place = dir.map_or(temporary, Path::to_owned);
    if place.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(io::Error::other(format!("{} is not empty", printable(&place))));
    }
    let cluster = LocalCluster::open(&place, 3, options)?;
    let (acknowledged, unknown) = (BTreeMap::new(), BTreeMap::new());
    let mut demo = Demo { out, begun: Instant::now(), cluster, acknowledged, unknown };
    demo.all().map_err(|error| {
        io::Error::new(error.kind(), format!("{error}; see {}", printable(&place)))
    })?;
    if dir.is_none() {
        drop(demo);
        std::fs::remove_dir_all(&place)?;
    }
    Ok(())
}

struct Demo<'a> {
    out: &'a mut dyn Write,
    begun: Instant,
    cluster: LocalCluster,
    /// Acknowledged writes, which must survive.
    acknowledged: BTreeMap<String, String>,
    /// Writes with an unknown outcome, which may or may not survive.
    unknown: BTreeMap<String, String>,
}

impl Demo<'_> {
    fn all(&mut self) -> io::Result<()> {
        self.cluster.start_all()?;
        for (id, member) in self.cluster.members().clone().iter() {
            let process = self.cluster.process_id(id).unwrap_or(0);
            self.print_step(&format!("node {id} started: process {process}, {}", member.client()))?;
        }
        let leader = self.await_leader(None)?;
        self.print_step(&format!("node {leader} was elected leader"))?;
        self.write_some()?;
        self.crash(leader)?;
        self.restart(leader)?;
        self.corrupt_and_repair(leader)?;
        self.read_back()?;
        self.cluster.stop_all()?;
        self.print_step("all nodes stopped; verifying their logs as wal-tool does:")?;
        self.inspect()
    }

    fn print_step(&mut self, text: &str) -> io::Result<()> {
        writeln!(self.out, "{:5.1} s  {text}", self.begun.elapsed().as_secs_f32())?;
        self.out.flush()
    }

    /// Writes for one second without faults.
    fn write_some(&mut self) -> io::Result<()> {
        let mut writer = Writer::start(self.client(), "quiet");
        std::thread::sleep(Duration::from_secs(1));
        let outcome = writer.stop()?;
        let count = outcome.acknowledged.len();
        self.record_outcome(outcome);
        self.print_step(&format!("{count} writes, each durable on a majority when acknowledged"))
    }

    /// Kills the leader during writes and waits for a new leader.
    fn crash(&mut self, leader: u64) -> io::Result<()> {
        let mut writer = Writer::start(self.client(), "crash");
        std::thread::sleep(Duration::from_millis(500));
        let process = self.cluster.process_id(leader).unwrap_or(0);
        self.cluster.kill(leader)?;
        let killed = Instant::now();
        self.print_step(&format!(
            "node {leader} (process {process}) killed with SIGKILL while writing"
        ))?;
        let torn = tear(&self.cluster.node_dir(leader))?;
        let new = self.await_leader(Some(leader))?;
        let took = killed.elapsed().as_millis();
        self.print_step(&format!(
            "simulated a torn write: {} bytes of an incomplete batch at {:#x} of {}",
            torn.len,
            torn.offset,
            printable(torn.file.file_name().unwrap_or_default())
        ))?;
        self.print_step(&format!("node {new} was elected {took} ms later; writes continue"))?;
        std::thread::sleep(Duration::from_secs(1));
        let outcome = writer.stop()?;
        let (acknowledged, unknown) = (outcome.acknowledged.len(), outcome.unknown.len());
        let pause = outcome.longest_pause.as_millis();
        self.record_outcome(outcome);
        self.print_step(&format!(
            "{acknowledged} writes acknowledged before and after, {unknown} without a reply, \
             {pause} ms without a leader"
        ))
    }

    fn restart(&mut self, id: u64) -> io::Result<()> {
        let output = self.cluster.node_output(id);
        let before = std::fs::metadata(&output)?.len();
        self.cluster.start(id)?;
        let process = self.cluster.process_id(id).unwrap_or(0);
        self.print_step(&format!(
            "node {id} restarted as process {process}; its recovery report:"
        ))?;
        let printed = std::fs::read(&output)?;
        let printed = printed.get(usize::try_from(before).unwrap_or(0)..).unwrap_or_default();
        for line in String::from_utf8_lossy(printed).lines() {
            writeln!(self.out, "         | {line}")?;
        }
        let leader = self.await_leader(None)?;
        let wanted = self.info(leader, "commit")?;
        let deadline = Instant::now() + TIMEOUT;
        while self.info(id, "applied")? < wanted {
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("node {id} did not catch up")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        self.print_step(&format!("node {id} has caught up: entry {wanted} is applied"))
    }

    /// Corrupts an entry in a node's log and waits until the node has repaired it from its peers.
    fn corrupt_and_repair(&mut self, id: u64) -> io::Result<()> {
        self.cluster.kill(id)?;
        let dir = self.cluster.node_dir(id);
        let (_, value) = self.acknowledged.first_key_value().ok_or(io::ErrorKind::NotFound)?;
        let corruption = corrupt(&dir, value)?;
        self.print_step(&format!(
            "flipped a bit of entry {} on the disk of node {id}, at {:#x} of {}",
            corruption.index, corruption.offset, corruption.file
        ))?;
        self.cluster.start(id)?;
        let started = Instant::now();
        while !self.is_healthy(id)? {
            if started.elapsed() > TIMEOUT {
                return Err(io::Error::other(format!("node {id} did not repair its log")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let took = started.elapsed().as_millis();
        self.print_step(&format!("node {id} repaired the entry from a peer within {took} ms"))
    }

    /// Returns whether the node's log is free of damage that would need an operator.
    fn is_healthy(&self, id: u64) -> io::Result<bool> {
        let fs = DiskFs::new(self.cluster.node_dir(id));
        let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {});
        let report = report.map_err(io::Error::other)?;
        Ok(report.outcome().code() <= inspect::Outcome::Heals.code())
    }

    /// Reads every write back, on every node.
    fn read_back(&mut self) -> io::Result<()> {
        let leader = self.await_leader(None)?;
        let wanted = self.info(leader, "commit")?;
        for (id, member) in self.cluster.members().clone().iter() {
            let deadline = Instant::now() + TIMEOUT;
            while self.info(id, "applied")? < wanted && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
            }
            let mut node = Connection::open(member.client())?;
            node.call(&["READONLY"])?;
            for (key, value) in &self.acknowledged {
                let found = node.call(&["GET", key])?;
                if found != Reply::text(value.as_str()) {
                    return Err(io::Error::other(format!(
                        "node {id} has {found:?} for {key}, which was acknowledged as {value:?}"
                    )));
                }
            }
            let count = self.acknowledged.len();
            self.print_step(&format!("node {id} has all {count} acknowledged writes"))?;
        }
        let found = self.unknown.iter().filter(|(key, value)| {
            self.client()
                .call(&["GET", key])
                .is_ok_and(|found| found == Reply::text(value.as_str()))
        });
        let (found, all) = (found.count(), self.unknown.len());
        self.print_step(&format!(
            "{found} of the {all} writes without a reply took effect; either outcome is valid"
        ))
    }

    /// Verifies each log with the same code as `wal-tool verify`.
    fn inspect(&mut self) -> io::Result<()> {
        for (id, _) in self.cluster.members().clone().iter() {
            let fs = DiskFs::new(self.cluster.node_dir(id));
            let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {});
            let report = report.map_err(io::Error::other)?;
            writeln!(self.out, "         | node {id}: {report}")?;
            if report.outcome().code() > inspect::Outcome::Heals.code() {
                return Err(io::Error::other(format!("the log of node {id} did not verify")));
            }
        }
        Ok(())
    }

    fn record_outcome(&mut self, outcome: Outcome) {
        self.acknowledged.extend(outcome.acknowledged);
        self.unknown.extend(outcome.unknown);
    }

    fn client(&self) -> Client {
        Client::new(self.cluster.addresses(), TIMEOUT)
    }

    /// Waits for a leader that is not `former`.
    fn await_leader(&self, former: Option<u64>) -> io::Result<u64> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            for (id, _) in self.cluster.members().iter() {
                let leads = Some(id) != former
                    && self.cluster.process_id(id).is_some()
                    && self.info(id, "leader").is_ok_and(|leader| leader == id);
                if leads {
                    return Ok(id);
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(io::Error::other("no leader was elected"))
    }

    /// Returns a numeric field of a node's INFO.
    fn info(&self, id: u64, name: &str) -> io::Result<u64> {
        let address = self.cluster.members().client(id);
        let address = address.ok_or_else(|| io::Error::other("no such node"))?;
        let reply = Connection::open(address)?.call(&["INFO"])?;
        let Reply::Bulk(text) = reply else {
            return Err(io::Error::other(format!("unexpected reply to INFO: {reply:?}")));
        };
        let text = String::from_utf8_lossy(&text).into_owned();
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok())
            .ok_or_else(|| io::Error::other(format!("INFO has no {name}")))
    }
}
