//! The cluster interface that all suites use, and the checks of the MIT labs built on it.

use bytes::Bytes;

/// Index of an entry.
pub(crate) type Index = u64;
/// A term.
pub(crate) type Term = u64;

/// An upper bound for the duration of an election, in milliseconds.
pub(crate) const ELECTION: u64 = 1000;

/// A cluster of servers, numbered from 0. Its state machine stores commands by index, and checks
/// that all servers apply the same commands in the same order.
pub(crate) trait Servers {
    fn size(&self) -> usize;
    /// Milliseconds since the test started.
    fn now(&self) -> u64;
    fn sleep(&mut self, millis: u64);
    /// Returns a random number less than `n`.
    fn random(&mut self, n: u64) -> u64;

    fn connect(&mut self, server: usize);
    fn disconnect(&mut self, server: usize);
    fn is_connected(&self, server: usize) -> bool;
    fn set_unreliable(&mut self, unreliable: bool);
    fn set_reordering(&mut self, reordering: bool);
    /// Drops all messages that `server` sends. `unmute` ends this for all servers.
    fn mute(&mut self, server: usize);
    fn unmute(&mut self);
    /// Returns the number of requests sent so far, and the bytes of all messages.
    fn traffic(&self) -> (u64, u64);
    /// Returns the number of snapshot chunks sent so far.
    fn snapshots_sent(&self) -> u64;

    fn crash(&mut self, server: usize);
    fn restart(&mut self, server: usize);
    fn is_up(&self, server: usize) -> bool;
    /// Returns the server's term and whether it considers itself leader, or `None` if it is down.
    fn state(&self, server: usize) -> Option<(Term, bool)>;
    /// Proposes a command and returns its index and term, or `None` if the server is not a leader.
    fn submit(&mut self, server: usize, command: &[u8]) -> Option<(Index, Term)>;
    fn applied(&self, server: usize, index: Index) -> Option<Bytes>;
    fn last_applied(&self, server: usize) -> Index;
    /// Logical bytes of log and hard state.
    fn state_size(&self, server: usize) -> u64;
    /// Index of the newest snapshot.
    fn snapshot(&self, server: usize) -> Index;

    /// Starts a new server that waits to be added to the cluster, and returns its number.
    fn join(&mut self) -> usize;
    /// Asks `leader` to add `server`, which becomes a voter once it has caught up.
    fn add(&mut self, leader: usize, server: usize);
    /// Asks `leader` to remove `server`, which may be the leader itself.
    fn remove(&mut self, leader: usize, server: usize);
    /// Returns the voters of the newest configuration in the server's log.
    fn voters(&self, server: usize) -> Vec<usize>;
}

/// Servers whose disks can be inspected while they run.
pub(crate) trait Disks: Servers {
    /// Term and vote on a server's disk.
    fn saved(&self, server: usize) -> Option<(Term, Option<usize>)>;
}

/// Encodes a number as a command.
pub(crate) fn command(number: u64) -> [u8; 8] {
    number.to_le_bytes()
}

pub(crate) fn servers<C: Servers>(c: &C) -> std::ops::Range<usize> {
    0..c.size()
}

/// Servers that are up and connected.
pub(crate) fn reachable<C: Servers>(c: &C) -> Vec<usize> {
    servers(c).filter(|server| c.is_up(*server) && c.is_connected(*server)).collect()
}

/// Waits about five seconds at most for a leader, and returns the one with the highest term. Panics
/// if a term has two leaders.
pub(crate) fn check_one_leader<C: Servers>(c: &mut C) -> usize {
    for _ in 0..10 {
        let pause = 450 + c.random(100);
        c.sleep(pause);
        let mut leaders: Vec<(Term, usize)> = Vec::new();
        for server in reachable(c) {
            if let Some((term, true)) = c.state(server) {
                assert!(leaders.iter().all(|(other, _)| *other != term), "two leaders of {term}");
                leaders.push((term, server));
            }
        }
        if let Some((_, leader)) = leaders.into_iter().max() {
            return leader;
        }
    }
    panic!("expected one leader, got none");
}

/// Checks that all reachable servers are in the same term, and returns it.
pub(crate) fn check_terms<C: Servers>(c: &C) -> Term {
    let mut terms: Vec<Term> =
        reachable(c).into_iter().filter_map(|server| Some(c.state(server)?.0)).collect();
    terms.dedup();
    assert_eq!(terms.len(), 1, "servers disagree on the term: {terms:?}");
    terms[0]
}

/// Checks that no reachable server considers itself leader.
pub(crate) fn check_no_leader<C: Servers>(c: &C) {
    for server in reachable(c) {
        assert!(!c.state(server).is_some_and(|(_, leads)| leads), "{server} leads a minority");
    }
}

/// Returns how many servers applied a command at `index`, and that command.
pub(crate) fn committed<C: Servers>(c: &C, index: Index) -> (usize, Option<Bytes>) {
    let found: Vec<Bytes> = servers(c).filter_map(|server| c.applied(server, index)).collect();
    assert!(found.windows(2).all(|pair| pair[0] == pair[1]), "{found:?} are applied at {index}");
    (found.len(), found.into_iter().next())
}

/// A command that is waiting for agreement. It is driven by `poll`, so several can be in flight.
pub(crate) struct One {
    command: Vec<u8>,
    expected: usize,
    retry: bool,
    began: u64,
    /// The index at which it was proposed, and the deadline for it to be applied there.
    waiting: Option<(Index, u64)>,
    next_try: u64,
    first: usize,
}

impl One {
    pub(crate) fn new<C: Servers>(c: &C, command: &[u8], expected: usize, retry: bool) -> Self {
        let now = c.now();
        let command = command.to_vec();
        Self { command, expected, retry, began: now, waiting: None, next_try: now, first: 0 }
    }

    /// Returns the command's index once enough servers have applied it.
    pub(crate) fn poll<C: Servers>(&mut self, c: &mut C) -> Option<Index> {
        let now = c.now();
        assert!(now - self.began < 10_000, "no agreement on {:?} within 10 s", self.command);
        if let Some((index, until)) = self.waiting {
            let (count, found) = committed(c, index);
            if count >= self.expected && found.as_deref() == Some(&self.command) {
                return Some(index);
            }
            if now > until {
                assert!(self.retry, "no agreement on {:?} within 2 s", self.command);
                self.waiting = None;
            }
            return None;
        }
        if now >= self.next_try {
            for at in servers(c) {
                let server = (self.first + at) % c.size();
                if !c.is_up(server) || !c.is_connected(server) {
                    continue;
                }
                if let Some((index, _)) = c.submit(server, &self.command) {
                    self.waiting = Some((index, now + 2000));
                    self.first = server + 1;
                    return None;
                }
            }
            self.next_try = now + 50;
        }
        None
    }
}

/// Submits a command, waits until `expected` servers have applied it, and returns its index.
pub(crate) fn one<C: Servers>(c: &mut C, number: u64, expected: usize, retry: bool) -> Index {
    one_of(c, &command(number), expected, retry)
}

/// Like [`one`], but for arbitrary bytes.
pub(crate) fn one_of<C: Servers>(c: &mut C, command: &[u8], expected: usize, retry: bool) -> Index {
    let mut one = One::new(c, command, expected, retry);
    loop {
        if let Some(index) = one.poll(c) {
            return index;
        }
        c.sleep(20);
    }
}

/// Drives several commands concurrently until all are applied.
pub(crate) fn all_of<C: Servers>(c: &mut C, mut ones: Vec<One>) {
    while !ones.is_empty() {
        ones.retain_mut(|one| one.poll(c).is_none());
        c.sleep(20);
    }
}

/// Waits until `count` servers have applied `index`, and returns the command. Returns `None` if a
/// server moves past `term` first.
pub(crate) fn wait<C: Servers>(
    c: &mut C,
    index: Index,
    count: usize,
    term: Option<Term>,
) -> Option<Bytes> {
    let mut pause = 10;
    for _ in 0..30 {
        if committed(c, index).0 >= count {
            break;
        }
        c.sleep(pause);
        pause = (pause * 2).min(1000);
        let term_increased = |server| c.state(server).is_some_and(|(now, _)| Some(now) > term);
        if term.is_some() && servers(c).any(term_increased) {
            return None;
        }
    }
    let (found, value) = committed(c, index);
    assert!(found >= count, "only {found} of {count} applied index {index}");
    value
}

/// Returns a random server among the first `n`.
pub(crate) fn any_of<C: Servers>(c: &mut C, n: u64) -> usize {
    usize::try_from(c.random(n)).expect("the server number should fit in usize")
}
