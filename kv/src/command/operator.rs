//! Parses the arguments of RAFT (administration) and SESSION (deduplicated writes).

use bytes::Bytes;

use super::{Command, Local, Raft, Session, not_an_integer, syntax};
use crate::{
    members::Member,
    replica::Order,
    resp::{Reply, integer},
};

/// `INFO | LEADER | PEERS | SNAPSHOT | ADD id IP:PORT@RAFTPORT [LEARNER] [FORCE] |
/// REMOVE id [FORCE] | TRANSFER [id]`.
pub(super) fn raft(arguments: &[Bytes]) -> Result<Command, Reply> {
    let (name, rest) = arguments.split_first().ok_or_else(syntax)?;
    let ask = |raft| Ok(Command::Local(Local::Raft(raft)));
    let order = match (name.to_ascii_uppercase().as_slice(), rest) {
        (b"INFO", []) => return ask(Raft::Info),
        (b"LEADER", []) => return ask(Raft::Leader),
        (b"PEERS", []) => return ask(Raft::Peers),
        (b"SNAPSHOT", []) => return ask(Raft::Snapshot),
        // `Order` has no field for FORCE, so the exchange checks `is_forced`.
        (b"ADD", [id, address, flags @ ..]) if is_force_or_nothing(flags) => {
            add(id, address, true)?
        }
        (b"ADD", [id, address, learner, flags @ ..])
            if learner.eq_ignore_ascii_case(b"LEARNER") && is_force_or_nothing(flags) =>
        {
            add(id, address, false)?
        }
        (b"REMOVE", [id, flags @ ..]) if is_force_or_nothing(flags) => {
            Order::Remove { id: number(id)? }
        }
        (b"TRANSFER", []) => Order::Transfer { to: None },
        (b"TRANSFER", [id]) => Order::Transfer { to: Some(number(id)?) },
        _ => {
            return Err(Reply::error(
                "ERR RAFT supports only INFO, LEADER, PEERS, SNAPSHOT, ADD id IP:PORT@RAFTPORT \
                 [LEARNER] [FORCE], REMOVE id [FORCE], TRANSFER [id] and ENDGRACE",
            ));
        }
    };
    Ok(Command::Order(order))
}

/// Returns whether a request is a RAFT command with FORCE. [`Order`] cannot carry that option,
/// because adding a field or variant to that released, exhaustive enum would break its users.
pub(crate) fn is_forced(request: &[Bytes]) -> bool {
    matches!(request, [raft, _, _, .., force] if raft.eq_ignore_ascii_case(b"RAFT") && is_force(force))
}

/// Whether a request is `RAFT ENDGRACE`. [`Command`] is exhaustive and has no variant for it.
pub(crate) fn is_end_grace(request: &[Bytes]) -> bool {
    let [raft, name] = request else { return false };
    raft.eq_ignore_ascii_case(b"RAFT") && name.eq_ignore_ascii_case(b"ENDGRACE")
}

fn is_force(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"FORCE")
}

fn is_force_or_nothing(words: &[Bytes]) -> bool {
    words.len() <= 1 && words.iter().all(|word| is_force(word))
}

fn add(id: &[u8], address: &[u8], votes: bool) -> Result<Order, Reply> {
    let text = std::str::from_utf8(address).ok();
    let member = text.and_then(Member::parse);
    let member =
        member.ok_or_else(|| Reply::error("ERR invalid address: expected IP:PORT@RAFTPORT"))?;
    Ok(Order::Add { id: number(id)?, member, votes })
}

/// `OPEN | CLOSE session | session serial command…`.
pub(super) fn session(mut arguments: Vec<Bytes>) -> Result<Session, Reply> {
    let first = arguments.first().map(|word| word.to_ascii_uppercase()).unwrap_or_default();
    match (first.as_slice(), arguments.as_slice()) {
        (b"OPEN", [_]) => Ok(Session::Open),
        (b"CLOSE", [_, client]) => Ok(Session::Close { client: number(client)? }),
        (_, [client, serial, name, ..]) => {
            let (client, serial) = (number(client)?, number(serial)?);
            let not_a_write = || Reply::error("ERR SESSION accepts only a single write command");
            // Parsing a nested SESSION would recurse as deeply as the client chooses.
            if name.eq_ignore_ascii_case(b"SESSION") {
                return Err(not_a_write());
            }
            match Command::parse(arguments.split_off(2))? {
                Command::Write { op, slot } => Ok(Session::Write { client, serial, op, slot }),
                _ => Err(not_a_write()),
            }
        }
        _ => Err(Reply::error(
            "ERR SESSION supports only OPEN, CLOSE session, and session serial command ...",
        )),
    }
}

/// Parses a node id, session id or serial. Leading zeros are allowed.
fn number(word: &[u8]) -> Result<u64, Reply> {
    let number = integer(word).ok_or_else(not_an_integer)?;
    u64::try_from(number).map_err(|_| Reply::error("ERR the number must not be negative"))
}
