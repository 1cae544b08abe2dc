//! The command table: name, arity, flags and key positions.
//!
//! [`crate::command`] validates arity against it. COMMAND returns it to clients, and cluster-aware
//! clients use it to find a command's keys.

use crate::resp::Reply;

/// One command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The name in uppercase.
    pub(crate) name: &'static str,
    /// The number of arguments, including the name. A negative value is a minimum.
    arity: i64,
    /// Redis's command flags, separated by spaces.
    flags: &'static str,
    keys: KeyPositions,
}

/// The arguments of a command that are keys. All fields are 0 if the command has no keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeyPositions {
    /// The position of the first key. The command's name is at position 0.
    first: i64,
    /// The position of the last key. A negative position counts from the end.
    last: i64,
    /// The distance from one key to the next.
    step: i64,
}

const fn entry(name: &'static str, arity: i64, flags: &'static str, keys: KeyPositions) -> Entry {
    Entry { name, arity, flags, keys }
}

const ONE_KEY: KeyPositions = KeyPositions { first: 1, last: 1, step: 1 };
const ALL_KEYS: KeyPositions = KeyPositions { first: 1, last: -1, step: 1 };
const KEY_VALUE_PAIRS: KeyPositions = KeyPositions { first: 1, last: -1, step: 2 };
const NO_KEYS: KeyPositions = KeyPositions { first: 0, last: 0, step: 0 };
const FAST_READ: &str = "readonly fast";
const WRITE: &str = "write denyoom";

/// All commands, sorted by name.
pub(crate) const COMMANDS: [Entry; 41] = [
    entry("APPEND", 3, WRITE, ONE_KEY),
    entry("AUTH", -2, "noscript loading stale fast no_auth", NO_KEYS),
    entry("CAS", 4, WRITE, ONE_KEY),
    entry("CLIENT", -2, "noscript", NO_KEYS),
    entry("CLUSTER", -2, "stale", NO_KEYS),
    entry("COMMAND", -1, "loading stale", NO_KEYS),
    entry("CONFIG", -2, "admin noscript", NO_KEYS),
    entry("DBSIZE", 1, FAST_READ, NO_KEYS),
    entry("DECR", 2, WRITE, ONE_KEY),
    entry("DECRBY", 3, WRITE, ONE_KEY),
    entry("DEL", -2, "write", ALL_KEYS),
    entry("DISCARD", 1, "noscript fast", NO_KEYS),
    entry("ECHO", 2, "fast", NO_KEYS),
    entry("EXEC", 1, "noscript", NO_KEYS),
    entry("EXISTS", -2, FAST_READ, ALL_KEYS),
    entry("GET", 2, FAST_READ, ONE_KEY),
    entry("GETDEL", 2, "write fast", ONE_KEY),
    entry("GETSET", 3, WRITE, ONE_KEY),
    entry("HELLO", -1, "noscript loading stale fast", NO_KEYS),
    entry("INCR", 2, WRITE, ONE_KEY),
    entry("INCRBY", 3, WRITE, ONE_KEY),
    entry("INFO", -1, "loading stale", NO_KEYS),
    entry("MGET", -2, FAST_READ, ALL_KEYS),
    entry("MSET", -3, WRITE, KEY_VALUE_PAIRS),
    entry("MULTI", 1, "noscript fast", NO_KEYS),
    entry("PING", -1, "fast", NO_KEYS),
    entry("QUIT", -1, "loading stale fast", NO_KEYS),
    entry("RAFT", -2, "admin noscript", NO_KEYS),
    entry("READONLY", 1, "loading stale fast", NO_KEYS),
    entry("READWRITE", 1, "loading stale fast", NO_KEYS),
    entry("RESET", 1, "noscript loading stale fast no_auth", NO_KEYS),
    entry("SCAN", -2, "readonly", NO_KEYS),
    entry("SELECT", 2, "loading stale fast", NO_KEYS),
    entry("SESSION", -2, "write", NO_KEYS),
    entry("SET", -3, WRITE, ONE_KEY),
    entry("SETNX", 3, WRITE, ONE_KEY),
    entry("STRLEN", 2, FAST_READ, ONE_KEY),
    entry("TYPE", 2, FAST_READ, ONE_KEY),
    entry("UNLINK", -2, "write fast", ALL_KEYS),
    entry("UNWATCH", 1, "noscript fast", NO_KEYS),
    entry("WATCH", -2, "noscript fast", ALL_KEYS),
];

/// Looks up a command by its uppercase name.
pub(crate) fn find(name: &[u8]) -> Option<&'static Entry> {
    COMMANDS.iter().find(|entry| entry.name.as_bytes() == name)
}

impl Entry {
    /// Returns whether the command accepts this many arguments, including its name.
    pub(crate) fn fits(&self, words: usize) -> bool {
        let words = i64::try_from(words).unwrap_or(i64::MAX);
        if self.arity < 0 { words >= -self.arity } else { words == self.arity }
    }

    /// Describes the command in the format of COMMAND.
    fn reply(&self) -> Reply {
        let flags = self.flags.split(' ').map(|flag| Reply::Simple(flag.into())).collect();
        let KeyPositions { first, last, step } = self.keys;
        let nothing = || Reply::Array(Vec::new());
        Reply::Array(vec![
            Reply::text(self.name.to_ascii_lowercase()),
            Reply::Integer(self.arity),
            Reply::Array(flags),
            Reply::Integer(first),
            Reply::Integer(last),
            Reply::Integer(step),
            nothing(),
            nothing(),
            nothing(),
            nothing(),
        ])
    }
}

/// The reply to COMMAND, and to COMMAND INFO without names.
pub(crate) fn all() -> Reply {
    Reply::Array(COMMANDS.iter().map(Entry::reply).collect())
}

/// The reply to COMMAND INFO: one description per name, or null for an unknown name.
pub(crate) fn some<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> Reply {
    let describe = |name: &[u8]| find(&name.to_ascii_uppercase()).map_or(Reply::Null, Entry::reply);
    Reply::Array(names.into_iter().map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_has_no_duplicates() {
        assert!(COMMANDS.windows(2).all(|pair| pair[0].name < pair[1].name));
        assert_eq!(find(b"GET").map(|entry| entry.name), Some("GET"));
        assert_eq!(find(b"get"), None);
    }

    #[test]
    fn arity_is_exact_or_a_minimum() {
        let (get, del) = (find(b"GET").unwrap(), find(b"DEL").unwrap());
        assert!(get.fits(2) && !get.fits(1) && !get.fits(3));
        assert!(del.fits(2) && del.fits(9) && !del.fits(1));
    }
}
