//! One node: a Raft instance per shard, and the log directory that they share.
//!
//! For brevity, this example takes no snapshots. Its logs grow without limit, and each start
//! rebuilds the maps from them. The single-group example in `../src` shows snapshots.

use std::{
    collections::BTreeMap,
    error::Error,
    mem,
    net::SocketAddr,
    ops::Range,
    path::Path,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use hardlog::{Batch, Class, Groups, Log, Options, error::GroupError};
use hardlog_openraft::{
    MessagePack, SharedLog, open_groups,
    v0_10::{self, LogStore, StateMachine},
};
use openraft::{
    BasicNode, Config, Membership, RaftTypeConfig, ReadPolicy, SnapshotPolicy,
    entry::RaftEntry,
    raft::StreamAppendError,
    type_config::alias::{EntryOf, LogIdOf},
    vote::RaftLeaderIdExt,
};
use serde_json::{Value, to_value as json, to_vec};
use tokio::{
    io::BufStream,
    net::{TcpSocket, TcpStream},
    time::sleep,
};

use crate::{
    network::{Network, Request, Router, receive, send},
    store::{C, Command, Split, Store},
};

type Raft = v0_10::Node<C, StateMachine<C, Store, MessagePack>>;
type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The initial shards and their key ranges.
const SHARDS: [(u64, Range<&str>); 3] = [(1, "".."i"), (2, "i".."r"), (3, "r".."~")];
/// The metadata slot that stores a shard's key range. The adapter uses slots 1 and 2.
const RANGE: u64 = 3;

struct Node {
    id: u64,
    groups: Groups,
    router: Router,
    shards: RwLock<BTreeMap<u64, Shard>>,
}

#[derive(Clone)]
struct Shard {
    raft: Raft,
    store: Arc<RwLock<Store>>,
    log: SharedLog,
}

impl Shard {
    fn begins_at(&self, key: &str) -> bool {
        self.store.read().unwrap_or_else(PoisonError::into_inner).range.start == key
    }
}

/// Creates the log directory and the first shards of a new node. Run it once: a node that recreated
/// a missing log could vote twice. If the call is interrupted, delete the directory and repeat it.
pub(crate) fn init(dir: &Path) -> Result {
    let groups = Groups::create(dir, Options::new())?;
    groups.add_all(SHARDS.map(|(shard, _)| shard))?;
    for (shard, Range { start, end }) in SHARDS {
        let range = start.to_owned()..end.to_owned();
        groups.get(shard)?.write(&initial_batch(&range, &BTreeMap::new())?)?;
    }
    Ok(groups.close()?)
}

pub(crate) async fn run(id: u64, dir: &str, addrs: &[SocketAddr]) -> Result {
    let (groups, _) = open_groups(dir, Options::new())?;
    let node = Node { id, groups, router: Router::new(addrs), shards: RwLock::default() };
    let node = Arc::new(node);
    for group in node.groups.list() {
        let log = node.groups.get(group.key)?;
        // A log without a range is left from an interrupted split, which the parent will replay.
        if let Some(range) = log.meta(RANGE) {
            node.start(group.key, log, serde_json::from_slice(&range)?).await?;
        }
    }
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(*addrs.get(usize::try_from(id)?.wrapping_sub(1)).ok_or("no such node")?)?;
    let listener = socket.listen(64)?;
    let serving = Arc::clone(&node);
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(Arc::clone(&serving).serve(BufStream::new(connection)));
        }
    });
    loop {
        node.make_shards().await?;
        sleep(Duration::from_millis(10)).await;
    }
}

impl Node {
    /// The log for the child of a split. The parent still owns the range, so the child has never
    /// run or voted here; a crash may only have left its empty log behind.
    fn child_log(&self, shard: u64) -> hardlog::Result<Log> {
        match self.groups.add(shard) {
            Err(hardlog::Error::Group { why: GroupError::Exists, .. }) => self.groups.get(shard),
            added => added,
        }
    }

    async fn start(&self, shard: u64, log: Log, range: Range<String>) -> Result {
        let log = LogStore::open(log)?;
        let store = Store { range, map: BTreeMap::new(), splits: Vec::new() };
        let machine = StateMachine::open(&log, store)?;
        let (store, shared) = (machine.app(), log.log());
        let config = Config {
            heartbeat_interval: 100,
            election_timeout_min: 400,
            election_timeout_max: 800,
            snapshot_policy: SnapshotPolicy::Never,
            ..Config::default()
        };
        let network = Network { router: self.router.clone(), shard };
        let raft =
            Raft::start(self.id, Arc::new(config.validate()?), network, log, machine).await?;
        let mut shards = self.shards.write().unwrap_or_else(PoisonError::into_inner);
        shards.insert(shard, Shard { raft, store, log: shared });
        Ok(())
    }

    fn shards(&self) -> Vec<Shard> {
        let shards = self.shards.read().unwrap_or_else(PoisonError::into_inner);
        shards.values().cloned().collect()
    }

    /// Creates and starts a shard for each applied split.
    async fn make_shards(&self) -> Result {
        for parent in self.shards() {
            let splits = {
                let mut store = parent.store.write().unwrap_or_else(PoisonError::into_inner);
                mem::take(&mut store.splits)
            };
            for Split { child, given, kept, map } in splits {
                let mut log = self.child_log(child)?;
                let mut shrink = Batch::new();
                shrink.save_meta(RANGE, Class::Ordered, to_vec(&kept)?);
                let fill = initial_batch(&given, &map)?;
                // The write is atomic, so every key belongs to exactly one shard even after a
                // crash.
                self.groups.write([(&mut *parent.log.lock(), &shrink), (&mut log, &fill)])?;
                self.start(child, log, given).await?;
            }
        }
        Ok(())
    }

    /// Serves one connection until it closes or sends an invalid request.
    async fn serve(self: Arc<Self>, mut connection: BufStream<TcpStream>) {
        while let Ok(request) = receive(&mut connection).await {
            let answer = self.answer(request).await.map_err(|e| e.to_string());
            if send(&mut connection, &answer).await.is_err() {
                return;
            }
        }
    }

    async fn answer(&self, request: Request) -> Result<Value> {
        Ok(match request {
            Request::Append(shard, request) => {
                let result = self.raft(shard)?.append_entries(request).await?;
                json(result.map_err(StreamAppendError::from))?
            }
            Request::Vote(shard, request) => json(self.raft(shard)?.vote(request).await?)?,
            Request::PreVote(shard, request) => json(self.raft(shard)?.pre_vote(request).await?)?,
            Request::Do(command) => {
                let (Command::Set { key, .. } | Command::Split { at: key, .. }) = &command;
                let shard = self.owner(key)?;
                // Shard numbers must be unique. This check does not cover concurrent splits, so a
                // production system needs a central allocator.
                if let Command::Split { at, child } = &command
                    && self.raft(*child).is_ok()
                    && !shard.begins_at(at)
                {
                    return Err("a shard with this number exists".into());
                }
                shard.raft.check(&command).await?;
                let done = shard.raft.client_write(command).await?;
                if !*done.response() {
                    return Err("the key has moved".into());
                }
                Value::Null
            }
            Request::Get(key) => {
                let shard = self.owner(&key)?;
                shard.raft.ensure_linearizable(ReadPolicy::ReadIndex).await?;
                let store = shard.store.read().unwrap_or_else(PoisonError::into_inner);
                if !store.range.contains(&key) {
                    return Err("the key has moved".into());
                }
                json(store.map.get(&key))?
            }
        })
    }

    /// This node's member of a shard. It does not exist until this node has applied the split that
    /// creates it.
    fn raft(&self, shard: u64) -> Result<Raft> {
        let shards = self.shards.read().unwrap_or_else(PoisonError::into_inner);
        Ok(shards.get(&shard).ok_or("no such shard")?.raft.clone())
    }

    /// The shard that owns the key.
    fn owner(&self, key: &String) -> Result<Shard> {
        let has = |shard: &Shard| {
            shard.store.read().unwrap_or_else(PoisonError::into_inner).range.contains(key)
        };
        Ok(self.shards().into_iter().find(has).ok_or("no shard has this key")?)
    }
}

/// The initial membership, range and contents of a new shard. They are identical on every node.
fn initial_batch(range: &Range<String>, map: &BTreeMap<String, String>) -> Result<Batch> {
    let id = |index| LogIdOf::<C>::new(<C as RaftTypeConfig>::LeaderId::new_committed(0, 0), index);
    let members: BTreeMap<u64, BasicNode> = (1..=3).map(|id| (id, BasicNode::default())).collect();
    let mut entries = vec![EntryOf::<C>::new_membership(id(0), Membership::from(members))];
    for (index, (key, value)) in (1..).zip(map) {
        let set = Command::Set { key: key.clone(), value: value.clone() };
        entries.push(EntryOf::<C>::new_normal(id(index), set));
    }
    let entries = entries.iter().map(LogStore::<C, MessagePack>::encode);
    let mut batch = Batch::new();
    batch.reset(0, None).save_meta(RANGE, Class::Ordered, to_vec(range)?);
    batch.append(entries.collect::<std::result::Result<Vec<_>, _>>()?);
    Ok(batch)
}
