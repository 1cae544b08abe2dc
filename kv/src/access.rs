//! Passwords, and the access level that each request needs.
//!
//! There are two users. [`DEFAULT_USER`] reads and writes data, and [`ADMIN_USER`] can also change
//! the cluster. Without an administration password, the default user can do both.
//!
//! | passwords set | a new connection | after AUTH as `default` | after AUTH as `admin` |
//! |---|---|---|---|
//! | none | `Admin` | error | error |
//! | data | `Anonymous` | `Admin` | error |
//! | administration | `Data` | `Data`, with any password | `Admin` |
//! | both | `Anonymous` | `Data` | `Admin` |
//!
//! INVARIANT: a connection checks every request against its level before it parses the request's
//! arguments. A command needs the `Data` level unless this module lists it.

pub(crate) mod pending;
pub(crate) mod throttle;

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use bytes::Bytes;
use hardlog_raft::types::Safeguards;
use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq;

use crate::{limits::PASSWORD_MAX, resp::Reply, tls::ServerTls};

/// The user for data commands. AUTH without a user name selects it.
pub const DEFAULT_USER: &str = "default";
/// The user that may also run administrative commands.
pub const ADMIN_USER: &str = "admin";

/// The bits of [`Access::safeguards`], with their settings. Nodes exchange and store the bits, so
/// none may change its meaning.
const SAFEGUARDS: [(u32, &str); 3] =
    [(1, "password-file"), (2, "admin-password-file"), (4, "client-tls-authority")];

/// All bits of [`Access::safeguards`].
pub const ALL_SAFEGUARDS: u32 = SAFEGUARDS[0].0 | SAFEGUARDS[1].0 | SAFEGUARDS[2].0;

/// Returns the names of the settings that provide `safeguards`.
#[must_use]
pub fn safeguard_settings(safeguards: Safeguards) -> Vec<&'static str> {
    let checks = SAFEGUARDS.iter().filter(|(bit, _)| safeguards.application & bit != 0);
    let key = safeguards.encryption.then_some("encryption-key-file");
    key.into_iter().chain(checks.map(|(_, name)| *name)).collect()
}

/// How clients connect and authenticate. The default requires neither TLS nor a password.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Access {
    /// The password of [`DEFAULT_USER`]. Without it, clients need not authenticate.
    pub password: Option<Password>,
    /// The password of [`ADMIN_USER`]. If it is set, only that user can change the cluster.
    pub admin_password: Option<Password>,
    /// A second password of [`DEFAULT_USER`], for a rotation. Ignored without `password`.
    pub previous_password: Option<Password>,
    /// A second password of [`ADMIN_USER`], for a rotation. Ignored without `admin_password`.
    pub previous_admin_password: Option<Password>,
    /// If set, the port accepts only TLS connections.
    pub tls: Option<ServerTls>,
    /// How long a client may take for the TLS handshake and authentication together.
    pub timeout: Duration,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            password: None,
            admin_password: None,
            previous_password: None,
            previous_admin_password: None,
            tls: None,
            timeout: Duration::from_secs(10),
        }
    }
}

impl Access {
    /// Returns whether a new connection must complete a handshake or AUTH to become a client.
    #[must_use]
    pub fn is_restricted(&self) -> bool {
        self.password.is_some() || self.tls.is_some()
    }

    /// Returns the checks of clients that are in use, as bits for
    /// [`NodeBuilder::safeguards`](hardlog_raft::NodeBuilder::safeguards).
    #[must_use]
    pub fn safeguards(&self) -> u32 {
        let has_authority = self.tls.as_ref().is_some_and(|tls| !tls.authorities().is_empty());
        let in_use = [self.password.is_some(), self.admin_password.is_some(), has_authority];
        in_use
            .into_iter()
            .zip(SAFEGUARDS)
            .filter(|(is_used, _)| *is_used)
            .map(|(_, (bit, _))| bit)
            .sum()
    }

    /// Returns whether any password is set.
    pub(crate) fn has_passwords(&self) -> bool {
        self.password.is_some() || self.admin_password.is_some()
    }

    /// Returns the level of a connection that has not authenticated.
    pub(crate) fn initial_level(&self) -> Level {
        if self.password.is_some() { Level::Anonymous } else { self.default_user_level() }
    }

    /// Returns the user's level, or `None` if the user or the password is wrong.
    pub(crate) fn verify(&self, user: &[u8], given: &[u8]) -> Option<Level> {
        // Both comparisons always run, so the time does not reveal which password matched.
        let matches = |current: &Password, previous: Option<&Password>| {
            current.matches(given) | previous.is_some_and(|previous| previous.matches(given))
        };
        if user == DEFAULT_USER.as_bytes() {
            let previous = self.previous_password.as_ref();
            let is_right = self.password.as_ref().is_none_or(|current| matches(current, previous));
            is_right.then(|| self.default_user_level())
        } else if user == ADMIN_USER.as_bytes() {
            let previous = self.previous_admin_password.as_ref();
            let is_right =
                self.admin_password.as_ref().is_some_and(|current| matches(current, previous));
            is_right.then_some(Level::Admin)
        } else {
            None
        }
    }

    fn default_user_level(&self) -> Level {
        if self.admin_password.is_some() { Level::Data } else { Level::Admin }
    }
}

/// A password. It is compared in constant time, and `Debug` does not show it.
#[derive(Clone)]
pub struct Password(String);

/// The reason why a text cannot be a password. It does not include the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the password {0}; expected one line of 1 to {PASSWORD_MAX} bytes")]
pub struct PasswordError(&'static str);

impl Password {
    /// Creates a password from `text` without its leading and trailing whitespace.
    ///
    /// # Errors
    /// Fails if the rest is empty, is longer than [`PASSWORD_MAX`] or has a control character.
    pub fn new(text: &str) -> Result<Self, PasswordError> {
        match text.trim() {
            "" => Err(PasswordError("is empty")),
            text if text.contains(['\r', '\n']) => Err(PasswordError("has several lines")),
            text if text.contains(char::is_control) => {
                Err(PasswordError("contains a control character"))
            }
            text if text.len() > PASSWORD_MAX => Err(PasswordError("is too long")),
            text => Ok(Self(text.to_owned())),
        }
    }

    /// Returns the password itself, for a client to send.
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }

    /// Compares digests, because a comparison of slices returns early if their lengths differ.
    fn matches(&self, given: &[u8]) -> bool {
        let (own, given) = (digest(&SHA256, self.0.as_bytes()), digest(&SHA256, given));
        own.as_ref().ct_eq(given.as_ref()).into()
    }
}

impl PartialEq for Password {
    fn eq(&self, other: &Self) -> bool {
        self.matches(other.0.as_bytes())
    }
}

impl Eq for Password {}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Password").finish_non_exhaustive()
    }
}

/// The commands that a connection may run. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// Only AUTH, HELLO, QUIT and RESET.
    Anonymous,
    /// All commands except those that change the cluster.
    Data,
    Admin,
}

impl Level {
    /// Checks that this level permits a request, and otherwise returns the error reply.
    pub(crate) fn check(self, request: &[Bytes]) -> Result<(), Reply> {
        match self {
            Self::Admin => Ok(()),
            _ if self >= Self::required_for(request) => Ok(()),
            Self::Anonymous => Err(Reply::error("NOAUTH Authentication required.")),
            Self::Data => Err(Reply::error(
                "NOPERM this user has no permissions to run this 'raft' subcommand; authenticate \
                 as the user admin",
            )),
        }
    }

    fn required_for(request: &[Bytes]) -> Self {
        let is = |position: usize, names: &[&str]| {
            let word = request.get(position).map(Bytes::as_ref).unwrap_or_default();
            names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
        };
        if is(0, &["AUTH", "HELLO", "QUIT", "RESET"]) {
            Self::Anonymous
        } else if is(0, &["RAFT"]) && !is(1, &["INFO", "LEADER", "PEERS"]) {
            Self::Admin
        } else {
            Self::Data
        }
    }
}

/// Returns the key under which limits count a client: its IPv4 address, or its IPv6 /64 network,
/// because one host can use all addresses of such a network.
fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_password_matches() {
        let password = Password::new(" open sesame\r\n").unwrap();
        assert!(password.matches(b"open sesame"));
        for wrong in ["", "open", "open sesame ", "open sesame\0", "Open sesame"] {
            assert!(!password.matches(wrong.as_bytes()), "{wrong:?}");
        }
        assert!(!format!("{password:?}").contains("sesame"));
    }

    #[test]
    fn addresses_of_one_host_are_one_source() {
        let source = |text: &str| source(text.parse().unwrap());
        assert_eq!(source("::ffff:192.0.2.1"), source("192.0.2.1"));
        assert_ne!(source("::ffff:192.0.2.1"), source("::ffff:192.0.2.2"));
        assert_eq!(source("2001:db8:0:1::1"), source("2001:db8:0:1:ffff::2"));
        assert_ne!(source("2001:db8:0:1::1"), source("2001:db8:0:2::1"));
    }
}
