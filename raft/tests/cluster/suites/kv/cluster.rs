//! A simulated key-value cluster: servers, clients ("clerks") and the network between them.
//!
//! ```text
//!   test ─▶ KvCluster ─▶ Clerk ── request ──▶ Lab::propose ─▶ Sessions<Store>
//!                          ▲                        │
//!                          └──────── answer ◀───────┘     either may be lost or delayed
//! ```
//! A clerk has one command in flight. It retries on each server in turn, with the same serial
//! number, until it gets a response. Partitions affect only links between servers, and a clerk can
//! reach every server on its list.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use hardlog_raft::{
    Config, ProposeError, StateMachine,
    internal::sim::lab::{Compaction, Lab, Seed},
    sessions::{Limits, Request, SessionReply, Sessions},
};

use super::store::{Command, Reply, Store};
use crate::suites::seeds::Simulated;

/// The time after which a clerk tries another server, in milliseconds.
const RETRY_TIMEOUT: u64 = 300;
/// The delay between a rejection and the next attempt, in milliseconds.
const PAUSE: u64 = 10;
/// The time limit for a command while a majority is available, in milliseconds.
const CALL_MAX: u64 = 30_000;

/// A completed command.
#[derive(Clone, Debug)]
pub(super) struct Done {
    pub(super) clerk: usize,
    pub(super) began: u64,
    pub(super) ended: u64,
    pub(super) command: Command,
    pub(super) reply: Reply,
    /// Whether the command took effect in a different attempt from the one that was answered.
    pub(super) duplicate: bool,
}

#[derive(Default)]
struct Clerk {
    servers: Vec<usize>,
    /// The index in `servers` of the current server.
    at: usize,
    session: Option<u64>,
    serial: u64,
    task: Option<(Command, u64)>,
    /// The id and send time of the attempt in flight.
    attempt: Option<(u64, u64)>,
    next_at: u64,
    done: Option<Done>,
}

/// A server's response to an attempt.
struct Answered {
    server: usize,
    clerk: usize,
    attempt: u64,
    result: Result<Bytes, ProposeError>,
}

enum Packet {
    Request { server: usize, clerk: usize, attempt: u64, bytes: Bytes },
    Answer(Answered),
}

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) servers: usize,
    pub(super) config: Config,
    pub(super) compaction: Compaction,
    /// Whether sessions deduplicate retried commands.
    pub(super) sessions: bool,
}

/// The servers, the clients and the messages in flight between them.
pub(super) struct KvCluster {
    pub(super) lab: Lab,
    clerks: Vec<Clerk>,
    /// Messages in flight, ordered by arrival time.
    packets: BTreeMap<(u64, u64), Packet>,
    answers: Arc<Mutex<Vec<Answered>>>,
    /// The log index at which each attempt was proposed.
    indexes: BTreeMap<u64, u64>,
    numbers: u64,
    unreliable: bool,
    sessions: bool,
    late_answer: Option<(usize, u64)>,
    crash_before_answer: Option<usize>,
    pub(super) history: Vec<Done>,
}

impl Simulated for KvCluster {
    fn lab(&self) -> &Lab {
        &self.lab
    }
}

impl KvCluster {
    pub(super) fn open(setup: Setup, seed: impl Into<Seed>) -> Self {
        let Setup { servers, config, compaction, sessions } = setup;
        let state_machine_factory = Box::new(move |_| match sessions {
            true => Box::new(Sessions::new(Store::default(), Limits::default())),
            false => Box::new(Store::default()) as Box<dyn StateMachine>,
        });
        Self {
            lab: Lab::with_service(servers, config, compaction, seed, state_machine_factory),
            clerks: Vec::new(),
            packets: BTreeMap::new(),
            answers: Arc::default(),
            indexes: BTreeMap::new(),
            numbers: 0,
            unreliable: false,
            sessions,
            late_answer: None,
            crash_before_answer: None,
            history: Vec::new(),
        }
    }

    // ---- faults and cluster state

    /// Makes all links drop and delay messages, both between servers and to clerks.
    pub(super) fn set_unreliable(&mut self, unreliable: bool) {
        self.unreliable = unreliable;
        self.lab.set_unreliable(unreliable);
    }

    /// Delays the server's next successful response by `millis`.
    pub(super) fn delay_next_answer(&mut self, server: usize, millis: u64) {
        self.late_answer = Some((server, millis));
    }

    /// Crashes the server just before it would send its next successful response.
    pub(super) fn crash_before_next_answer(&mut self, server: usize) {
        self.crash_before_answer = Some(server);
    }

    pub(super) fn crash(&mut self, server: usize) {
        self.lab.crash(server);
        // Its unsent responses are lost.
        self.pending_answers().retain(|answered| answered.server != server);
    }

    /// Returns the leader with the highest term among the running, connected servers.
    pub(super) fn leader(&self) -> Option<usize> {
        let states = (0..self.lab.size()).filter_map(|server| {
            let (term, leads) = self.lab.state(server)?;
            (leads && self.lab.is_connected(server)).then_some((term, server))
        });
        states.max().map(|(_, server)| server)
    }

    /// Waits for a leader.
    pub(super) fn await_leader(&mut self) -> usize {
        for _ in 0..5000 {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.step();
        }
        panic!("no leader after five seconds");
    }

    // ---- clerks

    /// Adds a clerk that tries `servers` in order, and returns its number.
    pub(super) fn add_clerk(&mut self, servers: impl IntoIterator<Item = usize>) -> usize {
        let servers = servers.into_iter().collect();
        self.clerks.push(Clerk { servers, ..Clerk::default() });
        self.clerks.len() - 1
    }

    /// Adds a clerk that tries all servers.
    pub(super) fn add_clerk_for_all(&mut self) -> usize {
        self.add_clerk(0..self.lab.size())
    }

    /// Replaces the clerk's list of servers.
    pub(super) fn set_servers(&mut self, clerk: usize, servers: impl IntoIterator<Item = usize>) {
        let clerk = &mut self.clerks[clerk];
        clerk.servers = servers.into_iter().collect();
        clerk.at = 0;
    }

    /// Starts a command without waiting for it.
    pub(super) fn begin(&mut self, clerk: usize, command: Command) {
        let now = self.lab.now();
        let clerk = &mut self.clerks[clerk];
        assert!(clerk.task.is_none(), "a clerk has one command at a time");
        clerk.task = Some((command, now));
        clerk.serial += 1;
        clerk.next_at = now;
        clerk.done = None;
    }

    pub(super) fn is_busy(&self, clerk: usize) -> bool {
        self.clerks[clerk].task.is_some()
    }

    /// Takes the result of the clerk's last command, if it has completed.
    pub(super) fn done(&mut self, clerk: usize) -> Option<Done> {
        self.clerks[clerk].done.take()
    }

    /// Runs a command to completion.
    pub(super) fn call(&mut self, clerk: usize, command: Command) -> Done {
        self.begin(clerk, command);
        self.finish(clerk)
    }

    /// Waits for a clerk's command.
    pub(super) fn finish(&mut self, clerk: usize) -> Done {
        for _ in 0..CALL_MAX {
            if let Some(done) = self.done(clerk) {
                return done;
            }
            self.step();
        }
        panic!("{:?} is not answered", self.clerks[clerk].task);
    }

    /// Runs a command for `ms` milliseconds and then abandons it. Returns whether it completed.
    pub(super) fn is_answered_within(&mut self, clerk: usize, command: Command, ms: u64) -> bool {
        self.begin(clerk, command);
        self.run_for(ms);
        let answered = self.done(clerk).is_some();
        let clerk = &mut self.clerks[clerk];
        (clerk.task, clerk.attempt) = (None, None);
        answered
    }

    // ---- time

    /// Advances time by `millis` milliseconds.
    pub(super) fn run_for(&mut self, millis: u64) {
        (0..millis).for_each(|_| self.step());
    }

    /// Advances time by one millisecond.
    pub(super) fn step(&mut self) {
        self.lab.sleep(1);
        self.collect();
        self.deliver();
        (0..self.clerks.len()).for_each(|clerk| self.poll(clerk));
        self.deliver();
    }

    fn pending_answers(&self) -> std::sync::MutexGuard<'_, Vec<Answered>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the servers' pending responses.
    fn collect(&mut self) {
        let answers = std::mem::take(&mut *self.pending_answers());
        for answered in answers {
            let server = answered.server;
            let applied = answered.result.is_ok();
            if applied && self.crash_before_answer == Some(server) {
                self.crash_before_answer = None;
                self.crash(server);
            }
            if !self.lab.is_up(server) {
                continue;
            }
            let late = self.late_answer.take_if(|(of, _)| applied && *of == server);
            let late = late.map_or(0, |(_, millis)| millis);
            self.post(Packet::Answer(answered), late);
        }
    }

    fn post(&mut self, packet: Packet, late: u64) {
        let lost = self.unreliable && self.lab.random(10) == 0;
        let delay = if self.unreliable { self.lab.random(27) } else { 0 };
        if !lost {
            self.numbers += 1;
            self.packets.insert((self.lab.now() + delay + late, self.numbers), packet);
        }
    }

    fn deliver(&mut self) {
        let later = self.packets.split_off(&(self.lab.now() + 1, 0));
        for (_, packet) in std::mem::replace(&mut self.packets, later) {
            match packet {
                Packet::Request { server, clerk, attempt, bytes } => {
                    self.serve(server, clerk, attempt, &bytes);
                }
                Packet::Answer(answered) => self.answer(answered),
            }
        }
    }

    fn serve(&mut self, server: usize, clerk: usize, attempt: u64, bytes: &Bytes) {
        if !self.lab.is_up(server) {
            return;
        }
        let answers = Arc::clone(&self.answers);
        let done = move |result| {
            let answered = Answered { server, clerk, attempt, result };
            answers.lock().unwrap_or_else(PoisonError::into_inner).push(answered);
        };
        match self.lab.propose(server, bytes, done) {
            Some((index, _)) => drop(self.indexes.insert(attempt, index)),
            None => {
                let result = Err(ProposeError::NotLeader { leader: None });
                self.post(Packet::Answer(Answered { server, clerk, attempt, result }), 0);
            }
        }
    }

    fn poll(&mut self, number: usize) {
        let now = self.lab.now();
        let sessions = self.sessions;
        let clerk = &mut self.clerks[number];
        if clerk.attempt.is_some_and(|(_, sent)| now > sent + RETRY_TIMEOUT) {
            clerk.ask_another(now);
        }
        if clerk.attempt.is_some() || now < clerk.next_at {
            return;
        }
        let Some((command, _)) = &clerk.task else { return };
        let bytes = match clerk.session {
            _ if !sessions => command.encode(),
            None => Request::Open.encode(),
            Some(client) => {
                let (serial, data) = (clerk.serial, command.encode());
                Request::Command { client, serial, answered_below: serial, data }.encode()
            }
        };
        self.numbers += 1;
        let attempt = self.numbers;
        clerk.attempt = Some((attempt, now));
        let server = clerk.servers[clerk.at];
        self.post(Packet::Request { server, clerk: number, attempt, bytes }, 0);
    }

    fn answer(&mut self, answered: Answered) {
        let now = self.lab.now();
        let proposed_at = self.indexes.remove(&answered.attempt);
        let clerk = &mut self.clerks[answered.clerk];
        if clerk.attempt.is_none_or(|(attempt, _)| attempt != answered.attempt) {
            return;
        }
        let bytes = match answered.result {
            Ok(bytes) => bytes,
            Err(_) => return clerk.ask_another(now + PAUSE),
        };
        clerk.attempt = None;
        let bytes = match (self.sessions, SessionReply::decode(&bytes)) {
            (false, _) => bytes,
            (true, Ok(SessionReply::Opened { client })) => {
                clerk.session = Some(client);
                clerk.next_at = now;
                return;
            }
            (true, Ok(SessionReply::Reply(reply))) => reply,
            (true, other) => panic!("unexpected {other:?} for a live session"),
        };
        let reply = Reply::decode(&bytes).expect("the reply should decode");
        let (command, began) = clerk.task.take().expect("a waiting clerk has a task");
        let duplicate = proposed_at.is_some_and(|proposed_at| proposed_at != reply.index);
        let done = Done { clerk: answered.clerk, began, ended: now, command, reply, duplicate };
        clerk.done = Some(done.clone());
        self.history.push(done);
    }
}

impl Clerk {
    fn ask_another(&mut self, at: u64) {
        self.attempt = None;
        self.at = (self.at + 1) % self.servers.len();
        self.next_at = at;
    }
}
