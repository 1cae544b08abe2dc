//! The states, steps and properties of the search.
//!
//! A step is an event on one node, or an exchange of one kind of message between two. All other
//! messages are lost, so the search covers any order of exchanges but no delayed message.

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use hardlog::Term;
use stateright::{Model, Property};

use super::{
    node::{BrokenRule, IDS, Image, Input, Node},
    progress,
};
use crate::{
    RoleName,
    core::tests::net::Memory,
    message::{Body, NodeId},
};

pub(super) const SAFETY: &str = "a term has one leader, and no committed entry is lost";
pub(super) const PROGRESS: &str = "a command commits once a majority is free of faults";

/// Heartbeats after which a leader has resent lost entries.
const RESEND_HEARTBEATS: usize = 2;

/// How many events of each kind may happen. Exchanges are unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(super) struct Bounds {
    pub(super) elections: u8,
    pub(super) commands: u8,
    pub(super) torn_tails: u8,
    pub(super) lost_entries: u8,
    pub(super) full_disks: u8,
    pub(super) removals: u8,
    /// If set, only this many states are expanded, those with the shortest histories first.
    pub(super) expansions: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    Event(NodeId, Event),
    Exchange(NodeId, NodeId, Exchange),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    Campaign,
    Propose,
    Remove(NodeId),
    TornTail,
    LostEntry,
    FullDisk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Exchange {
    Vote,
    Heartbeat,
    Entries,
    LogReport,
    LastIndex,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct State {
    nodes: [Arc<Image>; 3],
    left: Bounds,
    /// For each committed entry, its term and the term in which it was committed.
    committed: Vec<(Term, Term)>,
    leaders: BTreeSet<(Term, NodeId)>,
}

/// The nodes after a step, by the step and their fingerprints before it.
type StepCache = HashMap<(Step, [u64; 2]), [Arc<Image>; 2]>;

/// By a node's fingerprint, the inputs that exchanges have given it, and the node after them.
type InputCache = HashMap<u64, Vec<(Vec<Input>, Arc<Image>)>>;

/// The result of the progress check, by the nodes' fingerprints and the committed terms.
type ProgressCache = HashMap<([u64; 3], Vec<Term>), bool>;

pub(super) struct Search {
    bounds: Bounds,
    broken: Option<BrokenRule>,
    properties: Vec<&'static str>,
    cache: Mutex<StepCache>,
    /// Different peers often send the same messages, and a fingerprint is expensive.
    successors: Mutex<InputCache>,
    expanded: AtomicUsize,
    /// States that differ only in their history share one progress check.
    progress: Mutex<ProgressCache>,
}

impl Search {
    pub(super) fn new(
        bounds: Bounds,
        broken: Option<BrokenRule>,
        properties: &[&'static str],
    ) -> Self {
        Self {
            bounds,
            broken,
            properties: properties.to_vec(),
            cache: Mutex::default(),
            successors: Mutex::default(),
            expanded: AtomicUsize::new(0),
            progress: Mutex::default(),
        }
    }

    fn makes_progress(&self, state: &State) -> bool {
        let nodes = state.nodes.each_ref();
        let terms = state.committed.iter().map(|(term, _)| *term).collect();
        let mut known = self.progress.lock().unwrap();
        *known
            .entry((nodes.map(|image| image.fingerprint), terms))
            .or_insert_with(|| progress::holds(nodes.map(|image| &image.node), &state.committed))
    }

    fn take(&self, state: &mut State, step: Step) {
        let ids = match step {
            Step::Event(id, _) => [id, id],
            Step::Exchange(from, to, _) => [from, to],
        };
        let before = ids.map(|id| &*state.nodes[id as usize - 1]);
        let key = (step, before.map(|node| node.fingerprint));
        let mut cache = self.cache.lock().unwrap();
        let after = cache
            .entry(key)
            .or_insert_with(|| run(step, before, &mut self.successors.lock().unwrap()));
        for (id, node) in ids.into_iter().zip(after) {
            let newly_committed = node.terms.iter().take(node.commit).skip(state.committed.len());
            state.committed.extend(newly_committed.map(|term| (*term, node.term)));
            if node.role == RoleName::Leader {
                state.leaders.insert((node.term, id));
            }
            state.nodes[id as usize - 1] = Arc::clone(node);
        }
    }
}

impl Model for Search {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let nodes = IDS.map(|id| Node::start(id, Memory::default(), self.broken).into_image());
        let mut state =
            State { nodes, left: self.bounds, committed: Vec::new(), leaders: BTreeSet::new() };
        self.take(&mut state, Step::Event(1, Event::Campaign));
        for exchange in [Exchange::Vote, Exchange::Entries, Exchange::Heartbeat] {
            self.take(&mut state, Step::Exchange(1, 2, exchange));
            self.take(&mut state, Step::Exchange(1, 3, exchange));
        }
        assert!(state.nodes.iter().all(|node| node.commit == 1));
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let expanded = self.expanded.fetch_add(1, Ordering::Relaxed);
        if self.bounds.expansions.is_some_and(|max| expanded >= max) {
            return;
        }
        for (id, node) in IDS.into_iter().zip(&state.nodes) {
            let mut events = vec![Event::TornTail, Event::FullDisk];
            let mut exchanges = Vec::new();
            if node.may_lose_entry {
                events.push(Event::LostEntry);
            }
            if node.role == RoleName::Leader {
                events.push(Event::Propose);
                events.extend(IDS.map(Event::Remove));
                exchanges.extend([Exchange::Heartbeat, Exchange::Entries]);
            } else {
                events.push(Event::Campaign);
                if node.role == RoleName::Candidate {
                    exchanges.push(Exchange::Vote);
                }
            }
            if node.is_restricted {
                exchanges.extend([Exchange::LogReport, Exchange::LastIndex]);
            }
            steps.extend(events.into_iter().map(|event| Step::Event(id, event)));
            for peer in IDS.into_iter().filter(|peer| *peer != id) {
                steps.extend(exchanges.iter().map(|exchange| Step::Exchange(id, peer, *exchange)));
            }
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut left = state.left;
        if let Step::Event(_, event) = step {
            let count = match event {
                Event::Campaign => &mut left.elections,
                Event::Propose => &mut left.commands,
                Event::Remove(_) => &mut left.removals,
                Event::TornTail => &mut left.torn_tails,
                Event::LostEntry => &mut left.lost_entries,
                Event::FullDisk => &mut left.full_disks,
            };
            *count = count.checked_sub(1)?;
        }
        let mut next = State { left, ..state.clone() };
        self.take(&mut next, step);
        (next.nodes != state.nodes).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(SAFETY, |search: &Self, state: &State| {
                state.is_safe()
                    && state.is_replicated(search.bounds.lost_entries - state.left.lost_entries)
            }),
            Property::always(PROGRESS, Self::makes_progress),
        ];
        all.retain(|property| self.properties.contains(&property.name));
        all
    }
}

impl State {
    /// Whether each committed entry has reached two disks, given that `lost` copies were destroyed.
    fn is_replicated(&self, lost: u8) -> bool {
        self.committed.iter().enumerate().all(|(at, (term, _))| {
            let holders = self.nodes.iter().filter(|node| node.terms.get(at) == Some(term));
            holders.count() + usize::from(lost) >= 2
        })
    }

    fn is_safe(&self) -> bool {
        let led_terms: BTreeSet<_> = self.leaders.iter().map(|(term, _)| term).collect();
        let holds_committed = |node: &Image| {
            self.committed.iter().enumerate().all(|(at, (term, committed_in))| {
                let must_hold =
                    at < node.commit || node.role == RoleName::Leader && node.term >= *committed_in;
                !must_hold || node.terms.get(at) == Some(term)
            })
        };
        led_terms.len() == self.leaders.len()
            && self.nodes.iter().all(|node| !node.has_violation && holds_committed(node))
    }
}

fn run(step: Step, [first, second]: [&Image; 2], cache: &mut InputCache) -> [Arc<Image>; 2] {
    let mut node = first.node.clone();
    match step {
        Step::Event(_, event) => {
            match event {
                Event::Campaign => drop(node.handle(Input::Campaign)),
                Event::Propose => drop(node.handle(Input::Propose)),
                Event::Remove(id) => drop(node.handle(Input::Remove(id))),
                Event::FullDisk => drop(node.handle(Input::FillDisk)),
                Event::TornTail => node.cut_power(false),
                Event::LostEntry => node.cut_power(true),
            }
            let image = node.into_image();
            [Arc::clone(&image), image]
        }
        Step::Exchange(_, _, kind) => {
            let mut pair = [node, second.node.clone()];
            exchange(kind, &mut pair);
            let [sender, receiver] = pair;
            [successor(first, sender, cache), successor(second, receiver, cache)]
        }
    }
}

/// Returns the image of `node`, which differs from `before` only by the inputs that it has handled.
fn successor(before: &Image, mut node: Node, cache: &mut InputCache) -> Arc<Image> {
    let inputs = std::mem::take(&mut node.inputs);
    let known = cache.entry(before.fingerprint).or_default();
    if let Some((_, image)) = known.iter().find(|(handled, _)| *handled == inputs) {
        return Arc::clone(image);
    }
    let image = node.into_image();
    known.push((inputs, Arc::clone(&image)));
    image
}

fn exchange(kind: Exchange, pair: &mut [Node; 2]) {
    let [from, to] = pair.each_ref().map(|node| node.core.id());
    match kind {
        Exchange::Vote => {
            deliver(pair, |body| matches!(body, Body::Vote { .. } | Body::VoteReply { .. }))
        }
        Exchange::Heartbeat => deliver(pair, |body| matches!(body, Body::Heartbeat { .. })),
        Exchange::Entries => {
            for _ in 0..RESEND_HEARTBEATS {
                deliver(pair, |body| *body != Body::TimeoutNow);
            }
        }
        Exchange::LogReport => {
            let requests = pair[0].handle(Input::SendPeerStates).states;
            let Some((_, request)) = requests.into_iter().find(|(id, _)| *id == to) else { return };
            let replies = pair[1].handle(Input::PeerState(from, request)).states;
            for (_, reply) in replies.into_iter().filter(|(id, _)| *id == from) {
                pair[0].handle(Input::PeerState(to, reply));
            }
        }
        Exchange::LastIndex if pair[0].core.leader() == Some(to) => {
            let term = pair[0].core.term();
            let request =
                Input::LastIndexRequest { from, term, trusted: pair[0].core.trusted_index() };
            if let Some(last) = pair[1].handle(request).last_index {
                pair[0].handle(Input::LastIndex { term, last });
            }
        }
        Exchange::LastIndex => {}
    }
}

/// Has the first node resend, and delivers the selected messages between the two until none is left.
fn deliver(pair: &mut [Node; 2], arrives: fn(&Body) -> bool) {
    let mut wire = VecDeque::from(pair[0].handle(Input::Resend).messages);
    while let Some(message) = wire.pop_front() {
        let receiver = pair.iter_mut().find(|node| node.core.id() == message.to);
        if let Some(receiver) = receiver
            && arrives(&message.body)
        {
            wire.extend(receiver.handle(Input::Message(message)).messages);
        }
    }
}
