//! A node's endpoint: a socket address, or a host name that is resolved for each connection.
//!
//! The system resolver can block indefinitely and cannot be cancelled. Each lookup therefore runs
//! on a separate thread, with at most one in flight per name. The connecting thread waits briefly
//! for the result, and then falls back to the last known addresses.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// How long a connection attempt waits for a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A location at which a node may be listening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// A fixed socket address.
    At(SocketAddr),
    /// A host name, resolved for each connection.
    Named(Host),
}

impl Endpoint {
    /// Returns the addresses to try. The list is empty if a host name has not been resolved.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        match self {
            Self::At(address) => vec![*address],
            Self::Named(host) => host.addresses(),
        }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::At(address) => address.fmt(f),
            Self::Named(host) => host.0.name.fmt(f),
        }
    }
}

/// A host name and port. Cheap to clone; clones share the last lookup result.
#[derive(Clone)]
pub(crate) struct Host(Arc<Inner>);

struct Inner {
    /// `HOST:PORT`.
    name: String,
    look_up: Box<dyn Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync>,
    state: Mutex<LookupState>,
    done: Condvar,
}

#[derive(Debug, Default)]
struct LookupState {
    addresses: Vec<SocketAddr>,
    /// Whether a lookup is in flight.
    in_flight: bool,
}

impl Host {
    pub(crate) fn new(name: &str, port: u16) -> Self {
        let host = name.to_owned();
        let look_up = move || Ok((host.as_str(), port).to_socket_addrs()?.collect());
        Self::with_resolver(format!("{name}:{port}"), look_up)
    }

    /// Creates a host with a custom resolver.
    pub(super) fn with_resolver(
        name: String,
        look_up: impl Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        let (state, done) = Default::default();
        Self(Arc::new(Inner { name, look_up: Box::new(look_up), state, done }))
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        let mut state = self.0.lock();
        if !state.in_flight {
            let inner = Arc::clone(&self.0);
            let spawned =
                thread::Builder::new().name("look-up".to_owned()).spawn(move || inner.resolve());
            state.in_flight = spawned.is_ok();
        }
        let waited = self.0.done.wait_timeout_while(state, LOOKUP_TIMEOUT, |state| state.in_flight);
        waited.unwrap_or_else(PoisonError::into_inner).0.addresses.clone()
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, LookupState> {
        // Poisoning is harmless, because no update can panic halfway.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn resolve(&self) {
        let answer = (self.look_up)();
        let mut state = self.lock();
        state.in_flight = false;
        match answer {
            Ok(addresses) => state.addresses = addresses,
            // Keep the previous addresses, because the DNS failure may be temporary.
            Err(error) => tracing::debug!(name = self.name, %error, "cannot resolve the host name"),
        }
        drop(state);
        self.done.notify_all();
    }
}

impl PartialEq for Host {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Host {}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.name.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_name_is_resolved_each_time_and_keeps_its_addresses_if_that_fails() {
        let (sender, answers) = channel::<io::Result<Vec<SocketAddr>>>();
        let answers = Mutex::new(answers);
        let host =
            Host::with_resolver("h:1".into(), move || answers.lock().unwrap().recv().unwrap());
        let endpoint = Endpoint::Named(host);
        let at = |port: u16| vec![SocketAddr::from(([127, 0, 0, 1], port))];
        for (answer, expected) in [
            (Err(io::ErrorKind::NotFound.into()), vec![]),
            (Ok(at(1)), at(1)),
            (Ok(at(2)), at(2)),
            (Err(io::ErrorKind::NotFound.into()), at(2)),
        ] {
            sender.send(answer).unwrap();
            assert_eq!(endpoint.addresses(), expected);
        }
        // The resolver blocks, so the caller falls back to the last known addresses.
        assert_eq!(endpoint.addresses(), at(2));
        sender.send(Ok(at(3))).unwrap();
        assert_eq!(endpoint.addresses(), at(3), "the pending lookup has completed");
    }
}
