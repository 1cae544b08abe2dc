//! The process's limit on open files, which bounds the number of clients.

/// File descriptors reserved for the log, peer connections and HTTP.
pub(crate) const RESERVED: usize = 256;

/// Raises the soft limit as far as the hard limit allows. Child processes inherit it.
#[cfg(unix)]
pub(crate) fn raise() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    /// More than any value of `max-clients` needs.
    const USEFUL_MAX: u64 = 1 << 21;

    let Rlimit { current: Some(soft), maximum } = getrlimit(Resource::Nofile) else { return };
    let mut wanted = maximum.map_or(USEFUL_MAX, |hard| hard.min(USEFUL_MAX));
    // macOS reports no hard limit, but rejects a value above `kern.maxfilesperproc`.
    while wanted > soft
        && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).is_err()
    {
        wanted /= 2;
    }
}

/// On Windows, sockets do not count against a file limit.
#[cfg(windows)]
pub(crate) fn raise() {}

/// Returns how many of the `wanted` clients a node can serve if it keeps `reserved` descriptors,
/// and a warning if that is fewer. Without them the log could not create a segment, and the node
/// would stop.
pub(crate) fn clients_max(wanted: usize, reserved: usize) -> (usize, Option<String>) {
    let needed = wanted.saturating_add(reserved);
    let Some(limit) = current().filter(|limit| *limit < needed) else { return (wanted, None) };
    let clients = wanted.min(limit.saturating_sub(reserved).max(1));
    let warning = format!(
        "max-clients reduced to {clients}, because the hard limit on open files is only {limit}; \
         raise it to {needed} (ulimit -Hn, or LimitNOFILE for systemd)"
    );
    (clients, Some(warning))
}

#[cfg(unix)]
fn current() -> Option<usize> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current.and_then(|soft| usize::try_from(soft).ok())
}

#[cfg(windows)]
fn current() -> Option<usize> {
    None
}
