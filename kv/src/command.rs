//! Parses a request's arguments into a [`Command`].
//!
//! Parsing performs no I/O. It validates the name, arity and size limits, and classifies commands
//! by how they execute. An [`Op`] goes through the log. A [`Query`] reads the store after the
//! replica has confirmed that it is up to date. A [`Local`] command needs neither the log nor a
//! read check. Transaction commands change the connection's state.
//!
//! INVARIANT: every parsed command is within [`crate::limits`], so the log and snapshots accept it.

pub(crate) mod operator;
mod reads;
pub(crate) mod table;
mod writes;

use bytes::Bytes;

use crate::{
    limits::KEY_MAX,
    op::Op,
    query::Query,
    replica::Order,
    resp::{Reply, exact_integer},
};

/// A valid request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A write, which is replicated through the log.
    Write {
        /// The operation.
        op: Op,
        /// Hash slot of its first key.
        slot: u16,
    },
    /// A read of the store.
    Read {
        /// The query.
        query: Query,
        /// Hash slot of its first key, 0 if it has none.
        slot: u16,
    },
    /// MULTI: starts queuing commands for a transaction.
    Multi,
    /// EXEC: executes the queued commands.
    Exec,
    /// DISCARD: drops the queued commands.
    Discard,
    /// WATCH: makes the next transaction conditional on these keys' current values.
    Watch {
        /// The keys.
        keys: Vec<Bytes>,
        /// Hash slot of the first key.
        slot: u16,
    },
    /// UNWATCH: clears the watched keys.
    Unwatch,
    /// Opens or closes a session, or performs a deduplicated write in one.
    Session(Session),
    /// A membership change or leadership transfer.
    Order(Order),
    /// A command that this node answers without the log.
    Local(Local),
}

/// A SESSION subcommand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Session {
    /// Opens a session.
    Open,
    /// Closes a session.
    Close {
        /// The session id.
        client: u64,
    },
    /// A write that is applied at most once.
    Write {
        /// The session id.
        client: u64,
        /// The client's sequence number for this write.
        serial: u64,
        /// The operation.
        op: Op,
        /// Hash slot of its first key.
        slot: u16,
    },
}

/// A command that this node answers without the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Local {
    /// PING, with its optional message.
    Ping(Option<Bytes>),
    /// ECHO.
    Echo(Bytes),
    /// HELLO, with its arguments.
    Hello(Vec<Bytes>),
    /// INFO, with the requested sections.
    Info(Vec<Bytes>),
    /// CLIENT, with its subcommand and arguments.
    Client(Vec<Bytes>),
    /// CLUSTER, with its subcommand and arguments.
    Cluster(Vec<Bytes>),
    /// COMMAND, with its subcommand and arguments.
    Command(Vec<Bytes>),
    /// CONFIG with its subcommand and arguments.
    Config(Vec<Bytes>),
    /// READONLY (true) or READWRITE (false): whether the connection accepts stale reads from a
    /// follower.
    ReadOnly(bool),
    /// SELECT, with the number of the database.
    Select(Bytes),
    /// RAFT with INFO, LEADER, PEERS or SNAPSHOT.
    Raft(Raft),
    /// QUIT.
    Quit,
}

impl Local {
    /// Returns whether the command has no side effects, so that inside a transaction its reply can
    /// be computed before EXEC.
    pub(crate) fn has_no_side_effects(&self) -> bool {
        match self {
            Self::Ping(_) | Self::Echo(_) | Self::Select(_) | Self::Info(_) => true,
            Self::Cluster(_) | Self::Command(_) | Self::Config(_) => true,
            Self::Hello(_) | Self::Client(_) | Self::ReadOnly(_) | Self::Raft(_) | Self::Quit => {
                false
            }
        }
    }
}

/// A RAFT subcommand that any node executes locally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Raft {
    /// Reports the node's status.
    Info,
    /// Reports the leader.
    Leader,
    /// Lists the members.
    Peers,
    /// Requests a snapshot.
    Snapshot,
}

impl Command {
    /// Parses a request.
    ///
    /// # Errors
    /// Returns the error reply for an invalid request.
    pub fn parse(mut request: Vec<Bytes>) -> Result<Self, Reply> {
        if request.is_empty() {
            return Err(Reply::error("ERR empty request"));
        }
        let words = request.len();
        let name = request.remove(0);
        let upper = name.get(..name.len().min(16)).unwrap_or_default().to_ascii_uppercase();
        let known = if name.len() == upper.len() { table::find(&upper) } else { None };
        let Some(entry) = known else { return Err(unknown(&name)) };
        if !entry.fits(words) || (entry.name == "PING" && words > 2) {
            return Err(wrong_arity(entry.name));
        }
        let arguments = request;
        Ok(Self::Local(match entry.name {
            "MULTI" => return Ok(Self::Multi),
            "EXEC" => return Ok(Self::Exec),
            "DISCARD" => return Ok(Self::Discard),
            "UNWATCH" => return Ok(Self::Unwatch),
            "WATCH" => {
                arguments.iter().try_for_each(check_key)?;
                let slot = arguments.first().map_or(0, |key| crate::slot::slot(key));
                // Copy the keys, so that a long-lived watch does not keep the receive buffer alive.
                let keys = arguments.iter().map(|key| Bytes::copy_from_slice(key)).collect();
                return Ok(Self::Watch { keys, slot });
            }
            "PING" => Local::Ping(arguments.into_iter().next()),
            "ECHO" => Local::Echo(first(arguments)),
            "SELECT" => Local::Select(first(arguments)),
            "HELLO" => Local::Hello(arguments),
            "INFO" => Local::Info(arguments),
            "CLIENT" => Local::Client(arguments),
            "CLUSTER" => Local::Cluster(arguments),
            "CONFIG" => Local::Config(arguments),
            "COMMAND" => Local::Command(arguments),
            "READONLY" => Local::ReadOnly(true),
            "READWRITE" => Local::ReadOnly(false),
            "QUIT" => Local::Quit,
            // These have no variant, and a connection handles them before it calls this function.
            "AUTH" | "RESET" => {
                return Err(Reply::error("ERR this command is not allowed here"));
            }
            "RAFT" => return operator::raft(&arguments),
            "SESSION" => return operator::session(arguments).map(Self::Session),
            "GET" | "EXISTS" | "MGET" | "DBSIZE" | "STRLEN" | "TYPE" | "SCAN" => {
                return reads::parse(entry.name, arguments);
            }
            "UNLINK" => return writes::parse("DEL", arguments),
            _ => return writes::parse(entry.name, arguments),
        }))
    }
}

/// Returns the subcommand in uppercase, or an empty vector if it is too long to be valid.
pub(crate) fn subcommand(arguments: &[Bytes]) -> Vec<u8> {
    let name = arguments.first().map(Bytes::as_ref).unwrap_or_default();
    if name.len() <= 16 { name.to_ascii_uppercase() } else { Vec::new() }
}

fn check_key(key: &Bytes) -> Result<(), Reply> {
    if key.len() <= KEY_MAX { Ok(()) } else { Err(Reply::error("ERR key longer than 64 KiB")) }
}

fn first(arguments: Vec<Bytes>) -> Bytes {
    arguments.into_iter().next().unwrap_or_default()
}

/// Parses an integer argument by Redis's rules.
fn integer(word: &[u8]) -> Result<i64, Reply> {
    exact_integer(word).ok_or_else(not_an_integer)
}

fn not_an_integer() -> Reply {
    Reply::error("ERR value is not an integer or out of range")
}

fn wrong_arity(name: &str) -> Reply {
    let name = name.to_lowercase();
    Reply::error(format!("ERR wrong number of arguments for '{name}' command"))
}

fn unknown(name: &[u8]) -> Reply {
    let truncated = String::from_utf8_lossy(name.get(..name.len().min(64)).unwrap_or_default());
    Reply::error(format!("ERR unknown command '{truncated}'"))
}

fn syntax() -> Reply {
    Reply::error("ERR syntax error")
}

#[cfg(test)]
mod tests;
