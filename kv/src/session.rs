//! Per-connection settings, and the commands that need no access to the log.
//!
//! Besides PING, HELLO and INFO, these include the commands that redis-cli, redis-benchmark and
//! client libraries send when they connect. Each is supported as far as it can be answered
//! truthfully, and rejected otherwise. This state is unrelated to the replicated sessions of the
//! SESSION command.

use bytes::Bytes;

use crate::{
    cluster,
    command::{Local, subcommand, table},
    info, raft_info,
    replica::{Role, Status},
    resp::{Protocol, Reply},
    shared::Shared,
};

/// The settings of one connection.
#[derive(Debug)]
pub(crate) struct Session {
    /// The connection id.
    id: i64,
    /// The name from CLIENT SETNAME.
    name: Bytes,
    /// Version of RESP for replies.
    pub(crate) protocol: Protocol,
    /// Whether READONLY has allowed stale reads from this node.
    pub(crate) read_only: bool,
    /// Whether the connection is closing, after QUIT, an error or a shutdown request.
    pub(crate) quit: bool,
}

impl Session {
    pub(crate) fn new(id: i64) -> Self {
        let protocol = Protocol::default();
        Self { id, name: Bytes::new(), protocol, read_only: false, quit: false }
    }

    /// Executes a command. HELLO changes the protocol, so earlier replies must be encoded first.
    pub(crate) fn answer(&mut self, command: Local, shared: &Shared) -> Reply {
        match command {
            Local::Ping(None) => Reply::Simple(Bytes::from_static(b"PONG")),
            // Copy the text, so that a waiting reply does not keep the receive buffer alive.
            Local::Ping(Some(text)) | Local::Echo(text) => {
                Reply::Bulk(Bytes::copy_from_slice(&text))
            }
            Local::Hello(arguments) => self.hello(&arguments, shared),
            Local::Info(sections) => Reply::Bulk(info::text(&sections, shared).into()),
            Local::Client(arguments) => self.client(&arguments),
            Local::Cluster(arguments) => cluster::answer(&arguments, shared),
            Local::Command(arguments) => described(&arguments),
            Local::Config(arguments) => config(&arguments),
            Local::ReadOnly(read_only) => {
                self.read_only = read_only;
                Reply::OK
            }
            Local::Raft(asked) => raft_info::answer(asked, shared),
            Local::Select(database) if database.as_ref() == b"0" => Reply::OK,
            Local::Select(_) => Reply::error("ERR DB index is out of range; there is only 0"),
            Local::Quit => {
                self.quit = true;
                Reply::OK
            }
        }
    }

    fn hello(&mut self, arguments: &[Bytes], shared: &Shared) -> Reply {
        let (protocol, mut options) = match arguments.split_first() {
            None => (self.protocol, arguments),
            Some((version, rest)) => match version.as_ref() {
                b"2" => (Protocol::Resp2, rest),
                b"3" => (Protocol::Resp3, rest),
                _ => return Reply::error("NOPROTO unsupported protocol version"),
            },
        };
        let mut name = None;
        while let Some((option, rest)) = options.split_first() {
            match (option.to_ascii_uppercase().as_slice(), rest) {
                (b"SETNAME", [given, rest @ ..]) => {
                    name = Some(given.clone());
                    options = rest;
                }
                (b"AUTH", [_, _, ..]) => {
                    return Reply::error("ERR AUTH: this server has no passwords");
                }
                _ => return Reply::error("ERR syntax error in HELLO"),
            }
        }
        if let Some(name) = name
            && let Err(refused) = self.rename(&name)
        {
            return refused;
        }
        self.protocol = protocol;
        let proto = if protocol == Protocol::Resp3 { 3 } else { 2 };
        let role = role_name(&shared.replica.status());
        let pair = |name: &str, value| (Reply::text(name), value);
        Reply::Map(vec![
            pair("server", Reply::text("hardlog-kv")),
            pair("version", Reply::text(info::VERSION)),
            pair("proto", Reply::Integer(proto)),
            pair("id", Reply::Integer(self.id)),
            pair("mode", Reply::text("cluster")),
            pair("role", Reply::text(role)),
            pair("modules", Reply::Array(Vec::new())),
        ])
    }

    fn client(&mut self, arguments: &[Bytes]) -> Reply {
        match (subcommand(arguments).as_slice(), arguments.get(1..).unwrap_or_default()) {
            (b"ID", []) => Reply::Integer(self.id),
            (b"GETNAME", []) if self.name.is_empty() => Reply::Null,
            (b"GETNAME", []) => Reply::Bulk(self.name.clone()),
            (b"SETNAME", [name]) => {
                self.rename(name).map_or_else(|refused| refused, |()| Reply::OK)
            }
            // Accept and ignore the client library's name and version.
            (b"SETINFO", [_, _]) => Reply::OK,
            _ => Reply::error("ERR CLIENT supports only ID, GETNAME, SETNAME and SETINFO"),
        }
    }

    fn rename(&mut self, name: &Bytes) -> Result<(), Reply> {
        if name.len() > 256 || name.iter().any(|byte| !(b'!'..=b'~').contains(byte)) {
            return Err(Reply::error(
                "ERR a client's name is at most 256 printable characters without spaces",
            ));
        }
        // Copy the name, so that it does not keep the receive buffer alive.
        self.name = Bytes::copy_from_slice(name);
        Ok(())
    }
}

/// Executes COMMAND, which lists the commands and their key positions. COMMAND DOCS is empty, so
/// redis-cli shows no hints but reports no error.
fn described(arguments: &[Bytes]) -> Reply {
    let names = arguments.get(1..).unwrap_or_default();
    match (subcommand(arguments).as_slice(), arguments.len()) {
        (_, 0) | (b"INFO", 1) => table::all(),
        (b"INFO", _) => table::some(names.iter().map(Bytes::as_ref)),
        (b"COUNT", 1) => Reply::Integer(i64::try_from(table::COMMANDS.len()).unwrap_or(i64::MAX)),
        (b"LIST", 1) => {
            Reply::Array(table::COMMANDS.iter().map(|entry| Reply::text(entry.name)).collect())
        }
        (b"DOCS", _) => Reply::Map(Vec::new()),
        _ => Reply::error("ERR COMMAND supports only COUNT, DOCS, INFO and LIST"),
    }
}

/// Returns the role for HELLO in Redis's terms, which client libraries expect.
fn role_name(status: &Status) -> &'static str {
    if status.role == Role::Leader { "master" } else { "replica" }
}

/// Executes CONFIG GET, which supports only the two settings that redis-benchmark prints.
fn config(arguments: &[Bytes]) -> Reply {
    let [get, names @ ..] = arguments else {
        return Reply::error("ERR CONFIG supports only GET");
    };
    if !get.eq_ignore_ascii_case(b"GET") || names.is_empty() {
        return Reply::error("ERR CONFIG supports only GET");
    }
    let known = |name: &Bytes| match name.to_ascii_lowercase().as_slice() {
        b"save" => Some((Reply::text("save"), Reply::text(""))),
        // Every write is logged and synced before its reply.
        b"appendonly" => Some((Reply::text("appendonly"), Reply::text("yes"))),
        _ => None,
    };
    Reply::Map(names.iter().filter_map(known).collect())
}
