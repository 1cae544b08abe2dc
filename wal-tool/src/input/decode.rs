//! `--decode` and `--decoder`: display the application commands stored in entry payloads.
//!
//! hardlog-kv stores a command in one of two forms: wrapped in a session request, which identifies
//! the client for exactly-once execution, or bare, if the node does not use sessions.

mod external;

use std::path::PathBuf;

use bytes::Bytes;
use clap::ValueEnum;
use hardlog::Entry;
use hardlog_kv_op::op::{Op, Step};
use hardlog_raft::{
    core::{Payload, UnknownKind},
    membership::Membership,
    sessions::Request,
};

use self::external::Program;
use crate::base::{exit::Failure, number};

/// Maximum number of bytes shown of a key or value.
const DISPLAY_MAX: usize = 60;
/// Maximum number of keys or pairs shown of a command.
const LIST_MAX: usize = 4;

/// The application that wrote the entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Decode {
    /// The key-value server, hardlog-kv.
    RaftKv,
    /// Any service on hardlog-raft: no-ops, membership changes, and commands as text.
    Raft,
}

/// The options that select how payloads are decoded.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct DecodeArgs {
    /// Show decoded entries instead of raw payloads.
    #[arg(long, value_enum)]
    decode: Option<Decode>,
    /// Decode your own commands with this program. It is started once, reads each payload as a line
    /// of hex, and must print and flush one line for it. With --decode, it gets only the commands.
    #[arg(long, value_name = "PROGRAM")]
    decoder: Option<PathBuf>,
}

/// Decodes payloads as [`DecodeArgs`] ask.
pub(crate) struct Decoder {
    built_in: Option<Decode>,
    program: Option<Program>,
}

impl Decoder {
    pub(crate) fn start(args: &DecodeArgs) -> Result<Self, Failure> {
        let program = args.decoder.as_deref().map(Program::start).transpose()?;
        Ok(Self { built_in: args.decode, program })
    }

    /// Describes a payload, or returns `None` if it is to be shown as it is. A damaged one never
    /// reaches the user's program.
    pub(crate) fn decode(
        &mut self,
        payload: &[u8],
        is_sound: bool,
    ) -> Result<Option<String>, Failure> {
        let Some(program) = self.program.as_mut().filter(|_| is_sound) else {
            return Ok(self.built_in.map(|decode| decode.of(payload)));
        };
        let Some(decode) = self.built_in else { return program.decode(payload).map(Some) };
        match raft_payload(payload) {
            Ok(Payload::Command(command)) => program.decode(&command).map(Some),
            _ => Ok(Some(decode.of(payload))),
        }
    }

    /// Fails if the user's program has so far printed more lines than it was given.
    pub(crate) fn check_in_step(&self) -> Result<(), Failure> {
        self.program.as_ref().map_or(Ok(()), Program::check_in_step)
    }

    /// Ends the user's program. Fails if it has printed more lines than it was given.
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        self.program.take().map_or(Ok(()), Program::finish)
    }
}

impl Decode {
    /// Describes a payload in one line, or explains why it cannot be decoded.
    fn of(self, payload: &[u8]) -> String {
        match (raft_payload(payload), self) {
            (Ok(Payload::NoOp), _) => "no-op: begins a leader's term".to_owned(),
            (Ok(Payload::Membership(membership)), _) => describe_membership(&membership),
            (Ok(Payload::Command(command)), Self::RaftKv) => describe_command(&command),
            (Ok(Payload::Command(command)), Self::Raft) => format!("command {}", text(&command)),
            (Err(e), _) => format!("not a hardlog-raft entry: kind {:?}", e.kind),
        }
    }
}

fn raft_payload(payload: &[u8]) -> Result<Payload, UnknownKind> {
    Payload::of(&Entry::new(0, 0, Bytes::copy_from_slice(payload)))
}

fn describe_membership(membership: &Membership) -> String {
    let members = membership.members().iter().map(|(&id, member)| {
        let role = match (membership.is_learner(id), membership.voters().contains(id)) {
            (_, true) => "voter",
            (true, false) => "learner",
            (false, false) => "outgoing voter",
        };
        let address = member.address.map_or(String::new(), |address| format!(" at {address}"));
        format!("{role} {id}{address}")
    });
    let kind = if membership.is_joint() { "joint membership" } else { "membership" };
    format!("{kind}: {}", members.collect::<Vec<_>>().join(", "))
}

/// Describes a command and its session, if it has one.
fn describe_command(bytes: &Bytes) -> String {
    let in_session = match Request::decode(bytes) {
        Ok(Request::Open) => Some("begins a session".to_owned()),
        Ok(Request::Close { client }) => Some(format!("ends session {client}")),
        Ok(Request::Plain(data)) => Op::decode(data).ok().map(|op| describe(&op)),
        Ok(Request::Command { client, serial, data, .. }) => Op::decode(data)
            .ok()
            .map(|op| format!("{}  (session {client}, command {serial})", describe(&op))),
        Err(_) => None,
    };
    // A bare command may start with the same byte as a session request, but it is very
    // unlikely to parse as one in full.
    in_session.unwrap_or_else(|| match Op::decode(bytes.clone()) {
        Ok(op) => describe(&op),
        Err(e) => format!("a command that {e}"),
    })
}

fn describe(op: &Op) -> String {
    match op {
        Op::Set { key, value } => format!("SET {} {}", text(key), text(value)),
        Op::Del { keys } => format!("DEL {}", list(keys, |key| text(key))),
        Op::Incr { key } => format!("INCR {}", text(key)),
        Op::MSet { pairs } => {
            format!("MSET {}", list(pairs, |(key, value)| format!("{} {}", text(key), text(value))))
        }
        Op::Append { key, value } => format!("APPEND {} {}", text(key), text(value)),
        Op::Add { key, by } => format!("INCRBY {} {by}", text(key)),
        Op::GetDel { key } => format!("GETDEL {}", text(key)),
        Op::Exec { steps } => format!("EXEC {}", describe_steps(steps)),
        Op::ExecIf { conditions, steps } => {
            let watched = list(conditions, |(key, _)| text(key));
            format!("WATCH {watched}; EXEC {}", describe_steps(steps))
        }
        // Fall back to `Debug` for conditional and future commands.
        other => shortened(&format!("{other:?}")),
    }
}

/// Shows every step of a transaction, so that a search of the output finds any of its writes.
fn describe_steps(steps: &[Step]) -> String {
    let step = |step: &Step| match step {
        Step::Do(op) => describe(op),
        Step::Ask(query) => shortened(&format!("{query:?}")),
    };
    steps.iter().map(step).collect::<Vec<_>>().join("; ")
}

fn shortened(text: &str) -> String {
    let prefix: String = text.chars().take(DISPLAY_MAX * LIST_MAX).collect();
    if prefix.len() < text.len() { format!("{prefix}…") } else { prefix }
}

fn list<T>(all: &[T], one: impl Fn(&T) -> String) -> String {
    let mut items: Vec<String> = all.iter().take(LIST_MAX).map(one).collect();
    if all.len() > LIST_MAX {
        items.push(format!("… {} more", all.len() - LIST_MAX));
    }
    items.join(" ")
}

fn text(bytes: &[u8]) -> String {
    let front = bytes.get(..DISPLAY_MAX).unwrap_or(bytes);
    let more = if front.len() < bytes.len() { "…" } else { "" };
    format!("\"{}{more}\"", number::text(front))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(op: &Op) -> String {
        Decode::RaftKv.of(&Payload::command(&op.encode()))
    }

    #[test]
    fn kv_commands_are_decoded() {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        let set = Op::Set { key: bytes("x"), value: bytes("1\n") };
        assert_eq!(decoded(&set), r#"SET "x" "1\n""#);
        assert_eq!(decoded(&Op::Incr { key: bytes("n") }), r#"INCR "n""#);
        let keys: Vec<Bytes> = (0..6).map(|i| Bytes::from(format!("k{i}"))).collect();
        let del = decoded(&Op::Del { keys });
        assert_eq!(del, r#"DEL "k0" "k1" "k2" "k3" … 2 more"#);
        let mset = Op::MSet { pairs: vec![(bytes("a"), bytes("1")), (bytes("b"), bytes("2"))] };
        assert_eq!(decoded(&mset), r#"MSET "a" "1" "b" "2""#);
        assert_eq!(Decode::RaftKv.of(&Payload::no_op()), "no-op: begins a leader's term");
    }

    #[test]
    fn every_write_of_a_transaction_is_shown() {
        let mut steps = vec![Step::Do(Op::Incr { key: "n".into() }); 50];
        steps.push(Step::Do(Op::Del { keys: vec!["x".into()] }));
        let all = format!(r#"EXEC {}DEL "x""#, r#"INCR "n"; "#.repeat(50));
        assert_eq!(decoded(&Op::Exec { steps: steps.clone() }), all);
        let conditions = vec![("w".into(), hardlog_kv_op::op::When::Always)];
        assert_eq!(decoded(&Op::ExecIf { conditions, steps }), format!(r#"WATCH "w"; {all}"#));
    }

    /// The server wraps each command in a session request.
    #[test]
    fn commands_are_decoded_with_and_without_a_session() {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        let ops = [
            Op::Set { key: bytes("x"), value: bytes("1") },
            Op::Del { keys: vec![bytes("x")] },
            // INCR has the same tag byte as a session command, so it could be mistaken for one.
            Op::Incr { key: bytes("a key that is longer than a session header") },
        ];
        for op in ops {
            let (bare, data) = (decoded(&op), op.encode());
            let of = |request: Request| Decode::RaftKv.of(&Payload::command(&request.encode()));
            assert_eq!(of(Request::Plain(data.clone())), bare);
            let client = data.len() as u64;
            let request = Request::Command { client, serial: 7, answered_below: 6, data };
            assert_eq!(of(request), format!("{bare}  (session {client}, command 7)"));
        }
        let message = |request: Request| Decode::RaftKv.of(&Payload::command(&request.encode()));
        assert_eq!(message(Request::Open), "begins a session");
        assert_eq!(message(Request::Close { client: 40 }), "ends session 40");
        let odd = message(Request::Plain(bytes("nonsense")));
        assert!(odd.contains("cannot be decoded"), "{odd}");
    }

    #[test]
    fn undecodable_payloads_are_reported() {
        assert!(Decode::RaftKv.of(b"").contains("not a hardlog-raft entry"));
        assert!(Decode::RaftKv.of(&[9, 9]).contains("kind Some(9)"));
        assert!(Decode::RaftKv.of(&[1, 77]).contains("cannot be decoded"));
    }
}
