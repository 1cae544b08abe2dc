//! `DIR/cluster`: the persistent configuration of a local cluster.
//!
//! ```text
//! cluster 00d1c5f0a2b3e4d5
//! begun yes
//! nodes 1=127.0.0.1:40001@40002,2=127.0.0.1:40003@40004
//! http 40005,40006
//! ```
//! HTTP ports are listed in node order. Files from older versions have none.

use std::{
    fs::File,
    hash::{BuildHasher, Hasher, RandomState},
    io::{self, Write},
    path::Path,
};

use hardlog::{
    fs::{Dir, DiskFs, Fs},
    internal::printable,
};

use crate::members::Members;

const NAME: &str = "cluster";

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClusterFile {
    /// The cluster id. Nodes reject peers with a different one.
    pub(super) id: u64,
    /// Whether all nodes have started once. From then on, they are started without `--create`.
    pub(super) has_started: bool,
    /// The nodes' addresses.
    pub(super) members: Members,
    /// Each node's HTTP port in the order of `members`, or empty.
    pub(super) http_ports: Vec<u16>,
}

/// Returns a random cluster id.
pub(super) fn fresh_id() -> u64 {
    // `RandomState` is seeded from the OS's random source.
    RandomState::new().build_hasher().finish()
}

/// Fails if this process is root and the cluster in `dir` belongs to another user.
pub(super) fn check_owner(dir: &Path) -> io::Result<()> {
    crate::owner::check(&dir.join(NAME))
}

/// Reads the cluster file, or returns `None` if it does not exist.
pub(super) fn load(dir: &Path) -> io::Result<Option<ClusterFile>> {
    let path = dir.join(NAME);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    parse(&text).map(Some).ok_or_else(|| {
        let text = format!("{} is not a valid cluster file", printable(&path));
        io::Error::new(io::ErrorKind::InvalidData, text)
    })
}

/// Replaces the cluster file atomically and durably.
pub(super) fn save(dir: &Path, file: &ClusterFile) -> io::Result<()> {
    let (path, new) = (dir.join(NAME), dir.join("cluster.new"));
    let mut to = File::create(&new)?;
    to.write_all(render(file).as_bytes())?;
    // DURABILITY: the nodes' logs store the cluster id, so the cluster could not restart if this
    // file were lost. Sync the contents before the rename.
    to.sync_all()?;
    std::fs::rename(&new, &path)?;
    // DURABILITY: sync the rename before any node starts.
    DiskFs::new(dir).sync_dir(Dir::Root)
}

fn render(file: &ClusterFile) -> String {
    let has_started = if file.has_started { "yes" } else { "no" };
    let ports: Vec<String> = file.http_ports.iter().map(u16::to_string).collect();
    let (id, members, ports) = (file.id, &file.members, ports.join(","));
    format!("cluster {id:016x}\nbegun {has_started}\nnodes {members}\nhttp {ports}\n")
}

fn parse(text: &str) -> Option<ClusterFile> {
    let mut lines = text.lines();
    let mut value = |name| lines.next()?.strip_prefix(name)?.strip_prefix(' ');
    let id = u64::from_str_radix(value("cluster")?, 16).ok()?;
    let has_started = match value("begun")? {
        "yes" => true,
        "no" => false,
        _ => return None,
    };
    let members: Members = value("nodes")?.parse().ok()?;
    let http_ports = match lines.next() {
        None => Vec::new(),
        Some(line) => {
            let ports = line.strip_prefix("http ")?.split(',').map(|port| port.parse().ok());
            ports.collect::<Option<Vec<u16>>>()?
        }
    };
    let ports_match_nodes = http_ports.is_empty() || http_ports.len() == members.len();
    ports_match_nodes.then_some(ClusterFile { id, has_started, members, http_ports })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_round_trips_and_malformed_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
        let members: Members = "1=127.0.0.1:1@2,2=127.0.0.1:3@4".parse().unwrap();
        for has_started in [false, true] {
            let (members, http_ports) = (members.clone(), vec![5, 6]);
            let file = ClusterFile { id: fresh_id(), has_started, members, http_ports };
            save(dir.path(), &file).unwrap();
            assert_eq!(load(dir.path()).unwrap(), Some(file));
        }
        let whole = std::fs::read_to_string(dir.path().join(NAME)).unwrap();
        let old = whole.replace("http 5,6\n", "");
        std::fs::write(dir.path().join(NAME), old).unwrap();
        assert_eq!(load(dir.path()).unwrap().unwrap().http_ports, Vec::<u16>::new());
        let (maybe, one) = (whole.replace("yes", "maybe"), whole.replace("5,6", "5"));
        for bad in ["", "cluster x", &whole[..30], &maybe, &one] {
            std::fs::write(dir.path().join(NAME), bad).unwrap();
            let error = load(dir.path()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{bad:?}");
        }
    }

    #[test]
    fn fresh_cluster_ids_differ() {
        assert_ne!(fresh_id(), fresh_id());
    }
}
