//! The state machine of all clusters. It only counts commands, so that the log dominates the cost.
//! The benchmark disables snapshots.

use std::io;

use futures_util::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, StoredMembership,
    entry::RaftEntry,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf},
};

use crate::C;

#[derive(Default)]
pub struct Counter {
    applied: Option<LogIdOf<C>>,
    membership: StoredMembershipOf<C>,
    commands: u64,
}

impl RaftStateMachine<C> for Counter {
    type SnapshotData = ();
    type SnapshotBuilder = NoSnapshots;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        Ok((self.applied, self.membership.clone()))
    }

    /// Responds with the number of commands applied so far.
    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + OptionalSend,
    {
        while let Some((entry, client)) = entries.try_next().await? {
            self.applied = Some(entry.log_id());
            self.commands += u64::from(matches!(entry.payload, EntryPayload::Normal(_)));
            if let Some(membership) = entry.get_membership() {
                self.membership = StoredMembership::new(self.applied, membership);
            }
            if let Some(client) = client {
                client.send(self.commands);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> NoSnapshots {
        NoSnapshots
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, (): ()) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, ()>>> {
        Ok(None)
    }
}

pub struct NoSnapshots;

impl RaftSnapshotBuilder<C> for NoSnapshots {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, ()>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
