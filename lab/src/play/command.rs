//! Parses one line of `play` input into a [`Command`], which `interpreter` executes.
//!
//! An invalid line produces an error that describes the expected input. The numbers 1 to 12 are
//! aliases for the commands that have those numbers in the raft-consensus project's menu.

use std::{num::IntErrorKind, str::FromStr};

use super::world::{Action, CreateArgs};

/// The maximum number of nodes in a cluster.
pub(super) const NODES_MAX: usize = 9;
/// The maximum duration argument, in microseconds.
const WAIT_MAX: u64 = 600_000_000;
/// The maximum line length in bytes.
pub(super) const LINE_MAX: usize = 64 << 10;

/// A parsed command. Node arguments are still unresolved: a number, `leader` or an assigned name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Command {
    Create(CreateArgs),
    Set {
        key: String,
        value: String,
        node: Option<String>,
    },
    Get {
        key: String,
        node: Option<String>,
    },
    /// An action to apply to each of the nodes in order.
    Each(Action, Vec<String>),
    Add(Vec<String>),
    /// Flips one bit of an entry on disk, to simulate bit rot.
    Rot {
        node: String,
        index: String,
    },
    Partition(Vec<Vec<String>>),
    Heal,
    Leader,
    Name {
        name: String,
        node: String,
    },
    Expect(Expect),
    Wait(u64),
    /// Sets how many microseconds the cluster runs after each fault or node command.
    Pace(u64),
    Timeout(u64),
    State,
    Log,
    Write(Option<String>),
    Say(String),
    Shutdown,
    Stop,
    Help,
    Nothing,
}

/// An assertion made with `expect`. The command fails if the assertion does not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Expect {
    /// `leader NODE`, or `leader none`.
    Leader(String),
    /// `value KEY VALUE`, or `value KEY none`.
    Value { key: String, value: String },
    /// `NODE WHAT VALUE`.
    Of { node: String, what: String, value: String },
}

/// The command table: name, raft-consensus number, argument syntax and help text.
pub(super) const COMMANDS: [(&str, Option<u8>, &str, &str); 35] = [
    ("create", Some(1), "N [classic] [seed S] [snapshot BYTES]", "create a cluster of N nodes"),
    ("set", Some(2), "KEY VALUE [NODE]", "write a key, through the leader by default"),
    ("get", Some(3), "KEY [NODE]", "read a key (linearizable)"),
    ("disconnect", Some(4), "NODE…", "cut the node off from the network"),
    ("reconnect", Some(5), "NODE…", "restore the node's network connection"),
    ("crash", Some(6), "NODE…", "kill the process; the page cache survives"),
    ("restart", Some(7), "NODE…", "start the node and recover from its disk"),
    ("shutdown", Some(8), "", "shut down the cluster"),
    ("leader", Some(9), "", "show the leader"),
    ("stop", Some(10), "", "exit (also Ctrl-C or Ctrl-D)"),
    ("add", Some(11), "[NODE…]", "start a new node and add it to the cluster"),
    ("remove", Some(12), "NODE…", "remove the node from the cluster"),
    ("power", None, "NODE…", "cut the power; unsynced data may be lost"),
    ("tear", None, "NODE", "cut the power and tear the node's last write"),
    ("rot", None, "NODE INDEX", "flip one bit of that entry on disk"),
    ("fill", None, "NODE", "make the node's disk full"),
    ("hang", None, "NODE", "stall the disk's syncs (--real: suspend the process)"),
    ("mend", None, "NODE", "undo `fill` and `hang`"),
    ("resume", None, "NODE", "same as `mend`"),
    ("elect", None, "NODE", "make the node start an election"),
    ("transfer", None, "NODE", "transfer leadership to the node"),
    ("partition", None, "A,B C,D,E", "split the network into these groups"),
    ("heal", None, "", "remove the partition"),
    ("wait", None, "TIME", "let the cluster run, e.g. for 500ms or 2s"),
    ("pace", None, "TIME", "set the wait after each fault (default 1s; --real: 300ms)"),
    ("patience", None, "TIME", "set the request timeout (default 3s; --real: 5s)"),
    ("state", None, "", "show the state of every node"),
    ("status", None, "", "same as `state`"),
    ("log", None, "", "show the last entries of every node"),
    ("name", None, "NAME NODE", "name a node, e.g. `name old leader`"),
    ("expect", None, "leader NODE | value KEY VALUE | NODE WHAT VALUE", "assert a condition"),
    ("w", None, "[FILE]", "write the HTML timeline (FILE.ndjson: the raw trace)"),
    ("fails", None, "COMMAND", "assert that the command fails"),
    ("say", None, "WORDS", "print a comment and record it in the trace"),
    ("help", None, "", "show this list"),
];

/// Parses one line.
pub(super) fn parse(line: &str) -> Result<Command, String> {
    if line.len() > LINE_MAX {
        return Err(format!("the line exceeds the limit of {LINE_MAX} bytes"));
    }
    let line = line.trim();
    if let Some(comment) = line.strip_prefix('#') {
        return Ok(match comment.trim() {
            "" => Command::Nothing,
            comment => Command::Say(comment.to_owned()),
        });
    }
    let mut words = line.split_whitespace();
    let Some(first) = words.next() else { return Ok(Command::Nothing) };
    let first = first.to_ascii_lowercase();
    let known = COMMANDS.iter().find(|(word, number, ..)| {
        *word == first || number.is_some_and(|number| first == number.to_string())
    });
    let Some((word, _, usage, _)) = known else {
        return Err(format!("unknown command {first:?}; type `help` for a list"));
    };
    let words: Vec<&str> = words.collect();
    command(word, &words).map_err(|why| match why {
        Some(why) => why,
        None => format!("usage: {word} {usage}"),
    })
}

/// Parses the arguments of command `word`. `Err(None)` tells the caller to print the usage.
fn command(word: &str, words: &[&str]) -> Result<Command, Option<String>> {
    let own = |word: &&str| (*word).to_owned();
    let command = match (word, words) {
        ("create", [size, rest @ ..]) => return create(size, rest),
        ("set", [key, value]) => Command::Set { key: own(key), value: own(value), node: None },
        ("set", [key, value, node]) => {
            Command::Set { key: own(key), value: own(value), node: Some(own(node)) }
        }
        ("get", [key]) => Command::Get { key: own(key), node: None },
        ("get", [key, node]) => Command::Get { key: own(key), node: Some(own(node)) },
        ("add", nodes) => Command::Add(nodes.iter().map(own).collect()),
        ("rot", [node, index]) => Command::Rot { node: own(node), index: own(index) },
        ("partition", [_, _, ..]) => Command::Partition(
            words.iter().map(|group| group.split(',').map(|node| own(&node)).collect()).collect(),
        ),
        ("name", [name, node]) => {
            let letters = name.chars().all(|c| c.is_ascii_alphabetic());
            if !letters || *name == "leader" || *name == "none" {
                return Err(Some(
                    "a name must be ASCII letters, except `leader` and `none`".to_owned(),
                ));
            }
            Command::Name { name: own(name), node: own(node) }
        }
        ("expect", ["leader", node]) => Command::Expect(Expect::Leader(own(node))),
        ("expect", ["value", key, value]) => {
            Command::Expect(Expect::Value { key: own(key), value: own(value) })
        }
        ("expect", [node, what, value]) => {
            Command::Expect(Expect::Of { node: own(node), what: own(what), value: own(value) })
        }
        ("wait", [time]) => Command::Wait(micros(time)?),
        ("pace", [time]) => Command::Pace(micros(time)?),
        ("patience", [time]) => Command::Timeout(micros(time)?),
        ("w", []) => Command::Write(None),
        ("w", [file]) => Command::Write(Some(own(file))),
        ("say", [_, ..]) => Command::Say(words.join(" ")),
        ("heal", []) => Command::Heal,
        ("leader", []) => Command::Leader,
        ("state" | "status", []) => Command::State,
        ("log", []) => Command::Log,
        ("shutdown", []) => Command::Shutdown,
        ("stop", []) => Command::Stop,
        ("help", []) => Command::Help,
        (word, [_, ..]) => {
            let action = parse_action(word).ok_or(None)?;
            Command::Each(action, words.iter().map(own).collect())
        }
        _ => return Err(None),
    };
    Ok(command)
}

fn parse_action(word: &str) -> Option<Action> {
    Some(match word {
        "disconnect" => Action::Disconnect,
        "reconnect" => Action::Reconnect,
        "crash" => Action::Crash,
        "power" => Action::Power,
        "restart" => Action::Restart,
        "remove" => Action::Remove,
        "tear" => Action::Tear,
        "fill" => Action::Fill,
        "hang" => Action::Hang,
        "mend" | "resume" => Action::Mend,
        "elect" => Action::Elect,
        "transfer" => Action::Transfer,
        _ => return None,
    })
}

fn create(size: &str, mut rest: &[&str]) -> Result<Command, Option<String>> {
    let size: usize = number(size)?;
    if !(1..=NODES_MAX).contains(&size) {
        return Err(Some(format!("a cluster must have 1 to {NODES_MAX} nodes")));
    }
    let (mut seed, mut classic, mut snapshot) = (None, false, None);
    loop {
        match rest {
            [] => return Ok(Command::Create(CreateArgs { size, seed, classic, snapshot })),
            ["classic", more @ ..] => (classic, rest) = (true, more),
            ["seed", number_, more @ ..] => (seed, rest) = (Some(number(number_)?), more),
            ["snapshot", bytes, more @ ..] => (snapshot, rest) = (Some(number(bytes)?), more),
            _ => return Err(None),
        }
    }
}

/// Parses an integer argument.
pub(super) fn number<N: FromStr<Err = std::num::ParseIntError>>(
    word: &str,
) -> Result<N, Option<String>> {
    word.parse().map_err(|error: std::num::ParseIntError| {
        Some(match error.kind() {
            IntErrorKind::PosOverflow => format!("{word} is too large"),
            _ => format!("{word:?} is not a non-negative integer"),
        })
    })
}

/// Parses a duration such as `250ms`, `2s`, `1.5s` or `0` into microseconds.
fn micros(word: &str) -> Result<u64, Option<String>> {
    let wrong = || Some(format!("invalid duration {word:?}: use e.g. 250ms or 2s, up to 600s"));
    let (digits, unit) = match word.strip_suffix("ms") {
        Some(digits) => (digits, 1000),
        None => (word.strip_suffix('s').unwrap_or(word), 1_000_000),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let plain = |text: &str| text.bytes().all(|c| c.is_ascii_digit());
    if whole.is_empty() || !plain(whole) || !plain(fraction) || fraction.len() > 6 {
        return Err(wrong());
    }
    let whole: u64 = whole.parse().map_err(|_| wrong())?;
    let scale = u32::try_from(fraction.len()).ok().and_then(|places| 10u64.checked_pow(places));
    let fraction = fraction.parse::<u64>().unwrap_or(0) * unit / scale.ok_or_else(wrong)?;
    let time = whole.checked_mul(unit).and_then(|time| time.checked_add(fraction));
    time.filter(|time| *time <= WAIT_MAX).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_parse_by_name_or_number_ignoring_case() {
        assert_eq!(parse("1 3"), parse("CREATE 3"));
        assert_eq!(parse(" 2 key value 1 "), parse("set key value 1"));
        assert_eq!(parse("9"), Ok(Command::Leader));
        assert_eq!(parse("10"), Ok(Command::Stop));
        assert_eq!(parse("11 4 5"), parse("add 4 5"));
        assert_eq!(parse("6 1 2"), Ok(Command::Each(Action::Crash, vec!["1".into(), "2".into()])));
        assert_eq!(parse("   "), Ok(Command::Nothing));
        assert_eq!(parse("# words"), Ok(Command::Say("words".to_owned())));
        assert_eq!(
            parse("create 5 classic seed 9 snapshot 400"),
            Ok(Command::Create(CreateArgs {
                size: 5,
                seed: Some(9),
                classic: true,
                snapshot: Some(400)
            }))
        );
    }

    #[test]
    fn every_command_handles_missing_and_extra_arguments() {
        for (word, _, usage, _) in COMMANDS {
            let needs = !usage.is_empty() && !usage.starts_with('[');
            assert_eq!(parse(word).is_err(), needs, "{word}");
            let many = parse(&format!("{word} 1 2 3 4 5 6 7 8"));
            assert!(many.is_ok() || many.unwrap_err().contains("usage"), "{word}");
        }
    }

    #[test]
    fn invalid_lines_report_the_reason() {
        for (line, why) in [
            ("frob", "unknown command"),
            ("0", "unknown command"),
            ("create", "usage: create"),
            ("create 0", "1 to 9"),
            ("create 99999999999999999999", "too large"),
            ("create -1", "not a non-negative integer"),
            ("create 3 seed", "usage"),
            ("wait", "usage"),
            ("wait 1e9s", "invalid duration"),
            ("wait 601s", "invalid duration"),
            ("wait .5s", "invalid duration"),
            ("wait 99999999999999999999s", "invalid duration"),
            ("name leader 1", "a name must be ASCII letters"),
            ("set onlykey", "usage: set"),
            ("crash", "usage: crash"),
        ] {
            assert!(parse(line).unwrap_err().contains(why), "{line}");
        }
        assert!(parse(&"x".repeat(LINE_MAX + 1)).is_err());
    }

    #[test]
    fn times_have_units() {
        for (word, time) in [("250ms", 250_000), ("2s", 2_000_000), ("1.5s", 1_500_000), ("0", 0)] {
            assert_eq!(micros(word), Ok(time), "{word}");
        }
    }
}
