use std::{path::Path, sync::Arc};

use hardlog_openraft::hardlog::{Log, Options};
use hardlog_openraft::v0_9::message_pack::LogStore; // or v0_10
use hardlog_openraft::{BoxError, StoreHandle, open_log};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{Config, Raft, RaftNetworkFactory, storage::RaftStateMachine};

type Handle = StoreHandle<String>; // the type of your commands

/// Run once for a new member, from a separate command. Never call it because the log is missing.
fn init(dir: &Path) -> Result<(), BoxError> {
    Ok(Log::create(dir, Options::new())?.close()?)
}

async fn start(
    id: u64,
    dir: &Path,
    config: Arc<Config>,
    network: impl RaftNetworkFactory<Types>,
    machine: impl RaftStateMachine<Types>,
) -> Result<(Raft<Types>, Handle), BoxError> {
    let (log, _report) = open_log(dir, Options::new())?;
    let store = LogStore::open(log)?;
    let handle = store.handle();
    Ok((Raft::new(id, config, network, store, machine).await?, handle))
}

async fn write(raft: &Raft<Types>, handle: &Handle, command: String) -> Result<(), BoxError> {
    handle.check(&command).await?; // openraft stops a node whose log rejects a command
    raft.client_write(command).await?;
    Ok(())
}

async fn serve_append(
    raft: &Raft<Types>,
    handle: &Handle,
    request: AppendEntriesRequest<Types>,
) -> Result<AppendEntriesResponse<u64>, BoxError> {
    handle.admit_append(&request.entries).await?; // bounds the memory while the disk is full
    Ok(raft.append_entries(request).await?)
}

async fn stop(raft: &Raft<Types>, handle: &Handle) -> Result<(), BoxError> {
    handle.stop_waiting();
    raft.shutdown().await?;
    Ok(handle.close().await?)
}
