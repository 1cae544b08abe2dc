//! Clients that read and write a few keys and record a history. Each has one request in flight,
//! follows redirects, moves to another node on errors, and times out after one second.

use std::{
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    thread::Scope,
    time::{Duration, Instant},
};

use super::model::{History, Op, Operation, Outcome};

/// The number of clients.
const WORKERS: usize = 6;
/// The number of operations after which all clients switch to new keys. This bounds the checker's
/// work, which grows with the operations per key.
const EPOCH: u64 = 1200;
/// The number of keys in use at a time.
const KEYS: u64 = 4;

pub(super) mod exchange {
    //! A connection, and the interpretation of its replies.

    use std::{
        io::{self, BufReader, Write},
        net::{SocketAddr, TcpStream},
        time::Duration,
    };

    use hardlog_kv::resp::Reply;

    use super::super::model::{Op, Outcome};

    const TIMEOUT: Duration = Duration::from_secs(1);

    pub(crate) struct Socket(BufReader<TcpStream>);

    impl Socket {
        pub(crate) fn open(address: SocketAddr) -> io::Result<Self> {
            let socket = TcpStream::connect_timeout(&address, Duration::from_millis(300))?;
            socket.set_nodelay(true)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            Ok(Self(BufReader::new(socket)))
        }

        pub(crate) fn call(&mut self, words: &[&str]) -> io::Result<Reply> {
            self.0.get_mut().write_all(format!("{}\r\n", words.join(" ")).as_bytes())?;
            Reply::read(&mut self.0)
        }
    }

    fn number(reply: &Reply) -> Option<Option<u64>> {
        match reply {
            Reply::Null => Some(None),
            Reply::Bulk(text) => Some(Some(std::str::from_utf8(text).ok()?.parse().ok()?)),
            _ => None,
        }
    }

    /// Interprets the reply to an operation.
    pub(crate) fn outcome(op: Op, reply: &Reply) -> Outcome {
        if let Reply::Error(why) = reply {
            let refused = [&b"MOVED"[..], b"CLUSTERDOWN", b"TRYAGAIN"];
            let refused = refused.iter().any(|word| why.starts_with(word));
            assert!(refused || why.starts_with(b"UNKNOWN"), "{op:?}: {reply:?}");
            return if refused { Outcome::Refused } else { Outcome::Unknown };
        }
        let done = match (op, reply) {
            (Op::Write(_), Reply::Simple(_)) => Some(op),
            (Op::Read(_), _) => number(reply).map(Op::Read),
            (Op::Swap { new, .. }, _) => number(reply).map(|old| Op::Swap { new, old: Some(old) }),
            (Op::Cas { expected, new, .. }, Reply::Integer(done @ (0 | 1))) => {
                Some(Op::Cas { expected, new, done: Some(*done == 1) })
            }
            _ => None,
        };
        Outcome::Done(done.unwrap_or_else(|| panic!("{op:?} was answered {reply:?}")))
    }

    /// Interprets the reply to a read.
    pub(crate) fn read_outcome(reply: &Reply) -> Outcome {
        outcome(Op::Read(None), reply)
    }
}

use exchange::Socket;
use hardlog::internal::Rng;

pub(super) struct Workers<'a> {
    addresses: &'a [SocketAddr],
    seed: u64,
    stop: &'a AtomicBool,
    begun: Instant,
    /// The number of operations started, which also makes every written value unique.
    count: AtomicU64,
    done: AtomicUsize,
    history: Mutex<History>,
}

impl<'a> Workers<'a> {
    pub(super) fn new(addresses: &'a [SocketAddr], seed: u64, stop: &'a AtomicBool) -> Self {
        let (count, history) = (AtomicU64::new(0), Mutex::default());
        Self {
            addresses,
            seed,
            stop,
            begun: Instant::now(),
            count,
            done: AtomicUsize::new(0),
            history,
        }
    }

    pub(super) fn begin<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) {
        for worker in 0..WORKERS {
            scope.spawn(move || self.work(worker));
        }
    }

    /// Returns the number of operations that have completed so far.
    pub(super) fn done(&self) -> usize {
        self.done.load(Ordering::Relaxed)
    }

    /// Returns the history and all keys.
    pub(super) fn finish(self) -> (History, Vec<String>) {
        let epochs = self.count.into_inner() / EPOCH;
        let keys = (0..=epochs).flat_map(|epoch| (0..KEYS).map(move |n| key(epoch, n)));
        (self.history.into_inner().unwrap(), keys.collect())
    }

    fn at(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap()
    }

    fn work(&self, worker: usize) {
        let mut rng = Rng::new(self.seed.wrapping_mul(1000) + worker as u64);
        let (mut socket, mut node) = (None, worker);
        let (mut history, mut last) = (History::default(), (String::new(), 0));
        while !self.stop.load(Ordering::Relaxed) {
            let count = self.count.fetch_add(1, Ordering::Relaxed);
            let key = key(count / EPOCH, rng.next_u64() % KEYS);
            let op = choose(&mut rng, count + 1, (last.0 == key).then_some(last.1));
            let called = self.at();
            let outcome = self.attempt(&mut socket, &mut node, &key, op);
            let returned = self.at();
            let mut add = |returned, op| {
                let key = key.clone();
                history.push(Operation { key, called, returned, op });
            };
            match outcome {
                Outcome::Done(op) => {
                    add(Some(returned), op);
                    self.done.fetch_add(1, Ordering::Relaxed);
                    if let Op::Read(Some(value)) | Op::Write(value) = op {
                        last = (key, value);
                    }
                }
                // A read without a reply does not constrain the history.
                Outcome::Unknown if op.written().is_none() => {}
                Outcome::Unknown => add(None, op),
                Outcome::Refused => {
                    history.refused += 1;
                    std::thread::sleep(Duration::from_millis(5));
                }
            }
            // Pause briefly, so that a larger share of the operations overlaps with faults.
            std::thread::sleep(Duration::from_micros(rng.next_u64() % 3000));
        }
        self.history.lock().unwrap().append(history);
    }

    /// Sends an operation once. After a redirect, connects to the leader for the next operation.
    fn attempt(&self, socket: &mut Option<Socket>, node: &mut usize, key: &str, op: Op) -> Outcome {
        let mut open = match socket.take() {
            Some(open) => open,
            None => {
                *node += 1;
                match Socket::open(self.addresses[*node % self.addresses.len()]) {
                    Ok(open) => open,
                    Err(_) => return Outcome::Refused,
                }
            }
        };
        let numbers = [
            op.written().unwrap_or(0),
            if let Op::Cas { expected, .. } = op { expected } else { 0 },
        ];
        let [new, expected] = numbers.map(|number| number.to_string());
        let reply = match op {
            Op::Write(_) => open.call(&["SET", key, &new]),
            Op::Read(_) => open.call(&["GET", key]),
            Op::Swap { .. } => open.call(&["SET", key, &new, "GET"]),
            Op::Cas { .. } => open.call(&["CAS", key, &expected, &new]),
        };
        let Ok(reply) = reply else { return Outcome::Unknown };
        let outcome = exchange::outcome(op, &reply);
        if outcome == Outcome::Refused {
            if let Some(leader) = moved_to(&reply) {
                *socket = Socket::open(leader).ok();
            }
        } else {
            *socket = Some(open);
        }
        outcome
    }
}

fn key(epoch: u64, n: u64) -> String {
    format!("key-{epoch}-{n}")
}

fn choose(rng: &mut Rng, new: u64, last: Option<u64>) -> Op {
    match (rng.below(10), last) {
        (0..=1, Some(expected)) => Op::Cas { expected, new, done: None },
        (0..=4, _) => Op::Read(None),
        (5, _) => Op::Swap { new, old: None },
        (6..=7, _) => Op::Write(new),
        _ => Op::Read(None),
    }
}

fn moved_to(reply: &hardlog_kv::resp::Reply) -> Option<SocketAddr> {
    let hardlog_kv::resp::Reply::Error(text) = reply else { return None };
    std::str::from_utf8(text).ok()?.strip_prefix("MOVED ")?.split(' ').nth(1)?.parse().ok()
}
