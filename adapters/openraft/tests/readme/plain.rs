use std::{path::Path, sync::Arc};

use hardlog_openraft::v0_9::message_pack::LogStore; // or v0_10
use hardlog_openraft::{BoxError, hardlog::Options, open_log};
use openraft::{Config, Raft, RaftNetworkFactory, storage::RaftStateMachine};

async fn start(
    id: u64,
    dir: &Path,
    config: Arc<Config>,
    network: impl RaftNetworkFactory<Types>,
    machine: impl RaftStateMachine<Types>,
) -> Result<Raft<Types>, BoxError> {
    let (log, _report) = open_log(dir, Options::new().create_if_missing(true))?;
    Ok(Raft::new(id, config, network, LogStore::open(log)?, machine).await?)
}
