//! The place of a node: an address, or a host name that is looked up for each connection.
//!
//! A look-up may take as long as the system likes, and nobody can give it up. So it has a thread of
//! its own, one for each name at a time; who wants to connect waits for it a moment and then takes
//! what was found before.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// How long a connection waits for a look-up.
const PATIENCE: Duration = Duration::from_secs(1);

/// Where a node may be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// There.
    At(SocketAddr),
    /// Wherever the name leads at the moment.
    Named(Host),
}

impl Endpoint {
    /// The addresses to try; none where a name leads nowhere.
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

/// A host name and a port. Cheap to clone; clones share what was found.
#[derive(Clone)]
pub(crate) struct Host(Arc<Inner>);

struct Inner {
    /// `HOST:PORT`.
    name: String,
    look_up: Box<dyn Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync>,
    found: Mutex<Found>,
    done: Condvar,
}

#[derive(Debug, Default)]
struct Found {
    addresses: Vec<SocketAddr>,
    /// A look-up is under way.
    asking: bool,
}

impl Host {
    pub(crate) fn new(name: &str, port: u16) -> Self {
        let host = name.to_owned();
        let look_up = move || Ok((host.as_str(), port).to_socket_addrs()?.collect());
        Self::with_resolver(format!("{name}:{port}"), look_up)
    }

    /// With another way to look it up.
    pub(super) fn with_resolver(
        name: String,
        look_up: impl Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        let (found, done) = Default::default();
        Self(Arc::new(Inner { name, look_up: Box::new(look_up), found, done }))
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        let mut found = self.0.lock();
        if !found.asking {
            let inner = Arc::clone(&self.0);
            let asked =
                thread::Builder::new().name("look-up".to_owned()).spawn(move || inner.ask());
            found.asking = asked.is_ok();
        }
        let waited = self.0.done.wait_timeout_while(found, PATIENCE, |found| found.asking);
        waited.unwrap_or_else(PoisonError::into_inner).0.addresses.clone()
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, Found> {
        // Each change of it is one step.
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ask(&self) {
        let answer = (self.look_up)();
        let mut found = self.lock();
        found.asking = false;
        match answer {
            Ok(addresses) => found.addresses = addresses,
            // Where it was last is better than nowhere: a name server may be away for a while.
            Err(error) => tracing::debug!(name = self.name, %error, "the name leads nowhere"),
        }
        drop(found);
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
    fn a_name_is_looked_up_each_time_and_keeps_what_it_had_while_nobody_knows_it() {
        let (sender, answers) = channel::<io::Result<Vec<SocketAddr>>>();
        let answers = Mutex::new(answers);
        let host =
            Host::with_resolver("h:1".into(), move || answers.lock().unwrap().recv().unwrap());
        let place = Endpoint::Named(host);
        let at = |port: u16| vec![SocketAddr::from(([127, 0, 0, 1], port))];
        for (answer, expected) in [
            (Err(io::ErrorKind::NotFound.into()), vec![]),
            (Ok(at(1)), at(1)),
            (Ok(at(2)), at(2)),
            (Err(io::ErrorKind::NotFound.into()), at(2)),
        ] {
            sender.send(answer).unwrap();
            assert_eq!(place.addresses(), expected);
        }
        // Nobody answers for now: who connects goes on with what is known.
        assert_eq!(place.addresses(), at(2));
        sender.send(Ok(at(3))).unwrap();
        assert_eq!(place.addresses(), at(3), "the same question, answered at last");
    }
}
