//! Executes parsed commands on a cluster, which is either simulated or made of real processes.
//!
//! A command that cannot be executed returns an error message with the reason.

use std::{collections::BTreeMap, fmt::Write};

use super::{
    command::{self, COMMANDS, Command, Expect, NODES_MAX},
    real::{self, RealCluster},
    show,
    simulated::SimulatedCluster,
    world::{CreateArgs, View, World},
};

/// How long the simulated cluster runs after a fault or node command by default, in microseconds.
const SIMULATED_PACE: u64 = 1_000_000;
/// The same delay for real processes. It is shorter, because the user has to wait for it.
const REAL_PACE: u64 = 300_000;

/// The result of a successful command.
pub(super) enum Outcome {
    /// The text to print, which may be empty.
    Done(String),
    /// The caller must write the timeline or trace, to this path or to the default one.
    Write(Option<String>),
    /// The caller must stop reading commands.
    Stop,
}

/// Selects how clusters are run.
pub(super) enum Backend {
    /// In the simulator, with this seed.
    Simulator(u64),
    /// As processes on this machine.
    Processes(real::LaunchOptions),
}

/// The state of a `play` session: the current cluster, the pace and the assigned node names.
pub(super) struct Interpreter {
    backend: Backend,
    world: Option<Box<dyn World>>,
    /// How long the cluster runs after a fault or node command, in microseconds.
    pace: u64,
    names: BTreeMap<String, usize>,
}

impl Interpreter {
    pub(super) fn new(backend: Backend) -> Self {
        let pace = match backend {
            Backend::Simulator(_) => SIMULATED_PACE,
            Backend::Processes(_) => REAL_PACE,
        };
        Self { backend, world: None, pace, names: BTreeMap::new() }
    }

    /// Returns the trace recorded so far.
    pub(super) fn trace(&self) -> Result<Vec<u8>, String> {
        self.world.as_ref().map_or(Ok(Vec::new()), |world| world.trace())
    }

    /// Returns the trace lines recorded since the previous call.
    pub(super) fn new_events(&mut self) -> Vec<u8> {
        self.world.as_mut().map(|world| world.new_events()).unwrap_or_default()
    }

    /// Returns the names assigned with `name`, for completion.
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.names.keys()
    }

    /// Returns the number of nodes, or 0 if there is no cluster.
    pub(super) fn size(&self) -> usize {
        self.world.as_ref().map_or(0, |world| world.size())
    }

    /// Returns the current state of every node, including its last entries.
    pub(super) fn views(&mut self) -> Vec<View> {
        self.world.as_mut().map(|world| world.views(true)).unwrap_or_default()
    }

    /// Returns the microseconds since the cluster was created.
    pub(super) fn micros(&self) -> u64 {
        self.world.as_ref().map_or(0, |world| world.micros())
    }

    /// Returns whether the nodes are real processes, which run in wall-clock time.
    pub(super) fn is_real(&self) -> bool {
        matches!(self.backend, Backend::Processes(_))
    }

    /// Lets the cluster run for `micros` microseconds.
    pub(super) fn run_for(&mut self, micros: u64) -> Result<(), String> {
        self.world()?.run_for(micros)
    }

    /// Shuts down the cluster, if there is one.
    pub(super) fn end(&mut self) -> Result<(), String> {
        self.names.clear();
        self.world.take().map_or(Ok(()), |world| world.end())
    }

    pub(super) fn run(&mut self, command: Command) -> Result<Outcome, String> {
        let text = match command {
            Command::Nothing => String::new(),
            Command::Help => help(),
            Command::Stop => return Ok(Outcome::Stop),
            Command::Write(to) => {
                self.world()?;
                return Ok(Outcome::Write(to));
            }
            Command::Create(create_args) => self.create(create_args)?,
            Command::Shutdown => {
                self.world()?;
                self.end()?;
                "the cluster was shut down\n".to_owned()
            }
            Command::Pace(pace) => {
                self.pace = pace;
                String::new()
            }
            Command::Timeout(timeout) => {
                self.world()?.set_timeout(timeout);
                String::new()
            }
            Command::Say(comment) => {
                if let Some(world) = &self.world {
                    world.note(&comment);
                }
                format!("# {comment}\n")
            }
            Command::Expect(expect) => self.expect(expect)?,
            Command::Name { name, node } => {
                let node = self.node(&node)?;
                self.names.insert(name.clone(), node);
                format!("{name} is node {}\n", node + 1)
            }
            Command::Leader => match self.world()?.leader() {
                Some(leader) => format!("node {} is the leader\n", leader + 1),
                None => "there is no leader\n".to_owned(),
            },
            Command::Log => show::logs(&self.world()?.views(true)),
            other => self.play(other)?,
        };
        Ok(Outcome::Done(text))
    }

    /// Executes a command whose output ends with the node table.
    fn play(&mut self, command: Command) -> Result<String, String> {
        let pace = self.pace;
        let full_reports = command == Command::State;
        let text = match command {
            Command::Set { key, value, node } => {
                let node = node.map(|node| self.node(&node)).transpose()?;
                self.world()?.set(&key, &value, node)?
            }
            Command::Get { key, node } => {
                let node = node.map(|node| self.node(&node)).transpose()?;
                match self.world()?.get(&key, node)? {
                    Some(value) => format!("{key} = {value}\n"),
                    None => format!("{key} has no value\n"),
                }
            }
            Command::Each(action, nodes) => {
                let nodes = self.nodes(&nodes)?;
                let world = self.world()?;
                let mut output = String::new();
                for node in nodes {
                    output.push_str(&world.apply(action, node)?);
                }
                world.run_for(pace)?;
                output
            }
            Command::Rot { node, index } => {
                let node = self.node(&node)?;
                let index = command::number(&index).map_err(|why| {
                    why.unwrap_or_else(|| "the index must be a number".to_owned())
                })?;
                let world = self.world()?;
                let output = world.rot(node, index)?;
                world.run_for(pace)?;
                output
            }
            Command::Add(nodes) => self.add(&nodes)?,
            Command::Partition(groups) => {
                let groups = groups.iter().map(|group| self.nodes(group));
                let groups: Vec<Vec<usize>> = groups.collect::<Result<_, String>>()?;
                let world = self.world()?;
                world.partition(&groups)?;
                world.run_for(pace)?;
                String::new()
            }
            Command::Heal => {
                let world = self.world()?;
                world.heal()?;
                world.run_for(pace)?;
                String::new()
            }
            Command::Wait(time) => {
                self.world()?.run_for(time)?;
                String::new()
            }
            _ => String::new(),
        };
        let world = self.world()?;
        let views = world.views(false);
        Ok([text, show::table(world.micros(), &views, full_reports)].concat())
    }

    fn create(&mut self, create_args: CreateArgs) -> Result<String, String> {
        if self.world.is_some() {
            return Err("a cluster is already running; use `shutdown` first".to_owned());
        }
        let mut world: Box<dyn World> = match &mut self.backend {
            Backend::Simulator(seed) => {
                *seed = create_args.seed.unwrap_or(*seed);
                Box::new(SimulatedCluster::create(create_args, *seed)?)
            }
            Backend::Processes(launch) => Box::new(RealCluster::create(create_args, launch)?),
        };
        let views = world.views(false);
        let text = show::table(world.micros(), &views, false);
        self.world = Some(world);
        Ok(text)
    }

    fn add(&mut self, nodes: &[String]) -> Result<String, String> {
        let world = self.world()?;
        let next = (world.size() + 1).to_string();
        let nodes = if nodes.is_empty() { std::slice::from_ref(&next) } else { nodes };
        let mut output = String::new();
        for word in nodes {
            let next = world.size() + 1;
            if *word != next.to_string() {
                return Err(format!("nodes must be added in order; the next ID is {next}"));
            }
            if next > NODES_MAX {
                return Err(format!("a cluster has at most {NODES_MAX} nodes"));
            }
            output.push_str(&world.add()?);
        }
        Ok(output)
    }

    fn world(&mut self) -> Result<&mut dyn World, String> {
        match &mut self.world {
            Some(world) => Ok(world.as_mut()),
            None => Err("there is no cluster yet; start one with `create 3`".to_owned()),
        }
    }

    fn nodes(&mut self, words: &[String]) -> Result<Vec<usize>, String> {
        words.iter().map(|word| self.node(word)).collect()
    }

    /// Resolves a node number or name to a zero-based node index.
    fn node(&mut self, word: &str) -> Result<usize, String> {
        let named = self.names.get(word).copied();
        let world = self.world()?;
        if word == "leader" {
            return world.leader().ok_or_else(|| "there is no leader".to_owned());
        }
        if let Some(node) = named {
            return Ok(node);
        }
        let size = world.size();
        let known = word.parse::<usize>().ok().filter(|node| (1..=size).contains(node));
        known
            .map(|node| node - 1)
            .ok_or_else(|| format!("unknown node {word:?}; valid IDs are 1 to {size}"))
    }

    fn expect(&mut self, expect: Expect) -> Result<String, String> {
        let (what, expected, found) = match expect {
            Expect::Leader(node) => {
                let expected = match node.as_str() {
                    "none" => "none".to_owned(),
                    node => format!("node {}", self.node(node)? + 1),
                };
                let found = self.world()?.leader();
                let found = found.map_or("none".to_owned(), |node| format!("node {}", node + 1));
                ("the leader".to_owned(), expected, found)
            }
            Expect::Value { key, value } => {
                let found = self.world()?.get(&key, None)?.unwrap_or_else(|| "none".to_owned());
                (key, value, found)
            }
            Expect::Of { node, what, value } => {
                let node = self.node(&node)?;
                let view = self.world()?.views(false).into_iter().nth(node);
                let view = view.ok_or("no such node")?;
                let found = match what.as_str() {
                    "role" => view.role.name().to_owned(),
                    "term" => view.term.to_string(),
                    "commit" => view.commit.to_string(),
                    "applied" => view.applied.to_string(),
                    "last" => view.index_range.1.to_string(),
                    "first" => view.index_range.0.to_string(),
                    "segments" => view.files.len().to_string(),
                    "snapshot" => if view.snapshot > 0 { "some" } else { "none" }.to_owned(),
                    "verdict" => view.verdict.0,
                    _ => return Err(format!("unknown node property {what:?}")),
                };
                (format!("node {}: {what}", node + 1), value, found)
            }
        };
        if expected == found {
            return Ok(format!("✓ {what} is {found}\n"));
        }
        Err(format!("✗ {what} is {found}, expected {expected}"))
    }
}

fn help() -> String {
    let mut text = String::new();
    for (word, number, usage, what) in COMMANDS {
        let number = number.map(|number| number.to_string()).unwrap_or_default();
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{number:>3} {:<46} {what}", format!("{word} {usage}"));
    }
    text.push_str(
        "    NODE is a number, `leader`, or a name set with `name`; # starts a comment\n",
    );
    text
}
