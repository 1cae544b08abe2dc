//! Per-connection settings and authentication, and the commands that need no access to the log.
//!
//! Besides PING, HELLO and INFO, these include the commands that redis-cli, redis-benchmark and
//! client libraries send when they connect. Each is supported as far as it can be answered
//! truthfully, and rejected otherwise. This state is unrelated to the replicated sessions of the
//! SESSION command.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use bytes::Bytes;

use crate::{
    access::{DEFAULT_USER, Level, pending::Slot},
    cluster,
    command::{Local, subcommand, table},
    info, raft_info,
    replica::{Role, Status},
    resp::{Protocol, Reply},
    shared::Shared,
};

/// The settings of one connection.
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
    /// The client's address.
    pub(crate) peer: Option<SocketAddr>,
    /// The commands that the connection may run.
    pub(crate) level: Level,
    /// The time by which the connection must authenticate, or `None` if it need not.
    pub(crate) deadline: Option<Instant>,
    /// How long the connection must pause before it sends the reply to the latest AUTH.
    pub(crate) delay: Option<Duration>,
    /// The connection's place among the pending connections or within `max-clients`.
    pub(crate) slot: Option<Slot>,
}

impl Session {
    pub(crate) fn new(id: i64, shared: &Shared) -> Self {
        let level = shared.access.initial_level();
        Self {
            id,
            name: Bytes::new(),
            protocol: Protocol::default(),
            read_only: false,
            quit: false,
            peer: None,
            level,
            deadline: (level == Level::Anonymous).then(|| Instant::now() + shared.access.timeout),
            delay: None,
            slot: None,
        }
    }

    /// Counts the connection as a client. At the client limit, ends the session and returns the
    /// error reply.
    pub(crate) fn admit(&mut self, shared: &Shared) -> Result<(), Reply> {
        if !matches!(self.slot, Some(Slot::Client { .. })) {
            self.slot = Some(shared.admit().inspect_err(|_| self.quit = true)?);
        }
        Ok(())
    }

    /// Executes `AUTH [user] password`.
    pub(crate) fn auth(&mut self, arguments: &[Bytes], shared: &Shared) -> Reply {
        let result = match arguments {
            // As in Redis, only the form with a user name succeeds for a user without a password.
            [_] if shared.access.password.is_none() => Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user",
            )),
            [password] => self.authenticate(DEFAULT_USER.as_bytes(), password, shared),
            [user, password] => self.authenticate(user, password, shared),
            _ => Err(Reply::error("ERR syntax error")),
        };
        result.map_or_else(|refused| refused, |()| Reply::OK)
    }

    /// Executes RESET, which restores the settings and the level of a new connection.
    pub(crate) fn reset(&mut self, shared: &Shared) -> Reply {
        let new = Self::new(self.id, shared);
        // Keep a running deadline, so that RESET cannot extend it.
        let deadline = self.deadline.or(new.deadline);
        *self = Self { deadline, quit: self.quit, peer: self.peer, slot: self.slot.take(), ..new };
        Reply::Simple(Bytes::from_static(b"RESET"))
    }

    /// Switches to a user. As in Redis, a failure leaves the connection at its current level.
    fn authenticate(&mut self, user: &[u8], password: &[u8], shared: &Shared) -> Result<(), Reply> {
        if !shared.access.has_passwords() {
            return Err(Reply::error("ERR AUTH: this server has no passwords"));
        }
        let level = shared.access.verify(user, password);
        let address = self.peer.map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.ip());
        self.delay = shared.throttle.record(address, level.is_none(), Instant::now());
        let Some(level) = level else {
            shared.meters.auth_failed();
            // Omit the user name, because a client may have sent its password in that position.
            tracing::warn!("a client at {address} sent a wrong user name or password");
            return Err(Reply::error("WRONGPASS invalid username-password pair"));
        };
        self.admit(shared)?;
        (self.level, self.deadline) = (level, None);
        Ok(())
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
            Local::Command(arguments) => command_reply(&arguments),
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
        let (mut name, mut login) = (None, None);
        while let Some((option, rest)) = options.split_first() {
            match (option.to_ascii_uppercase().as_slice(), rest) {
                (b"SETNAME", [given, rest @ ..]) => {
                    name = Some(given.clone());
                    options = rest;
                }
                (b"AUTH", [user, password, rest @ ..]) => {
                    login = Some((user, password));
                    options = rest;
                }
                _ => return Reply::error("ERR syntax error in HELLO"),
            }
        }
        if let Some((user, password)) = login
            && let Err(refused) = self.authenticate(user, password, shared)
        {
            return refused;
        }
        if self.level == Level::Anonymous {
            return Reply::error(
                "NOAUTH send AUTH before HELLO, or use HELLO <version> AUTH <user> <password>",
            );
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
fn command_reply(arguments: &[Bytes]) -> Reply {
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
