// Runs three nodes of the README's example in one process. Included once for each openraft version.

use std::time::Duration;

const IDS: [u64; 3] = [1, 2, 3];
const WRITE_COUNT: usize = 12;
/// Only ends a test that would otherwise hang.
const DEADLINE: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The running nodes. A node's address is its id.
#[derive(Clone, Default)]
struct Cluster(Arc<std::sync::Mutex<BTreeMap<String, Server>>>);

impl Transport for Cluster {
    async fn call(&self, addr: &str, request: &[u8]) -> io::Result<Vec<u8>> {
        let server = self.server(addr).ok_or(io::ErrorKind::ConnectionRefused)?;
        handle(&server, request).await.map_err(io::Error::other)
    }
}

impl Cluster {
    fn server(&self, addr: &str) -> Option<Server> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(addr).cloned()
    }

    /// Starts a node that takes snapshots often and sends them in small chunks.
    async fn start(&self, id: u64, root: &Path) -> Result<Server, BoxError> {
        let config = Config {
            heartbeat_interval: 100,
            election_timeout_min: 200,
            election_timeout_max: 400,
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(5),
            max_in_snapshot_log_to_keep: 0,
            snapshot_max_chunk_size: 16,
            ..config()
        };
        let server = start(id, &root.join(id.to_string()), config, self.clone()).await?;
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(id.to_string(), server.clone());
        if id == IDS[0] {
            form_cluster(&server, IDS.map(|id| (id, BasicNode::new(id))).into()).await?;
        }
        Ok(server)
    }

    async fn stop(&self) -> Result<(), BoxError> {
        let servers = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        for server in servers.values() {
            server.node.close().await?;
        }
        Ok(())
    }

    /// Repeats a request to one node until it succeeds. A follower must redirect it.
    async fn insist<R: DeserializeOwned>(&self, id: u64, request: &Request) -> R {
        loop {
            match ask(self, &id.to_string(), request).await {
                Ok(response) => return response,
                Err(error) => eprintln!("node {id}: {error}"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn write_catch_up_and_restart(root: &Path) -> Result<(), BoxError> {
    let cluster = Cluster::default();
    assert!(cluster.start(1, root).await.is_err(), "a node must not start without a log");
    for id in IDS {
        init(&root.join(id.to_string()))?;
    }

    let first_two = [cluster.start(2, root).await?, cluster.start(1, root).await?];
    let mut names = BTreeSet::new();
    for number in 0..WRITE_COUNT {
        let name = format!("name {number}");
        names.insert(name.clone());
        assert_eq!(cluster.insist::<usize>(2, &Request::Write(name)).await, names.len());
    }

    // Once the first entries are gone from both logs, node 3 can only catch up from a snapshot.
    for server in &first_two {
        server.node.wait(None).metrics(|metrics| metrics.purged.is_some(), "purged").await?;
    }
    let late = cluster.start(3, root).await?;
    while late.state.read().unwrap_or_else(PoisonError::into_inner).0 != names {
        tokio::time::sleep(RETRY_DELAY).await;
    }

    cluster.stop().await?;
    for id in IDS {
        cluster.start(id, root).await?;
    }
    for id in IDS {
        assert_eq!(cluster.insist::<BTreeSet<String>>(id, &Request::Read).await, names);
    }
    cluster.stop().await
}

#[tokio::test]
async fn three_nodes_keep_their_writes_through_a_snapshot_and_a_restart() -> Result<(), BoxError> {
    let root = tempfile::tempdir()?;
    tokio::time::timeout(DEADLINE, write_catch_up_and_restart(root.path())).await?
}
